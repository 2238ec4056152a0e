//! Draws the sizes, the workload and the faults for a seed, for a single broker or a cluster. The sizes are small so
//! that limits are reached quickly.

mod bucket;
mod clocks;
pub mod empty_disk;
mod faults;
mod growth;
mod healing;
mod lost_files;
mod silence;
mod slow_brokers;
mod workload;

use std::fmt;

pub use bucket::BucketPlan;
use corelog_base::io::random::Random;
use corelog_base::limits;
use corelog_base::limits::PRODUCER_IMAGE_BYTES;
use corelog_controller::nodes::NodeLayout;
use faults::Faults;
pub use healing::{Healing, Trial};

use self::empty_disk::BackupStep;
use crate::check::history::Kept;
use crate::check::reserve::reserve_bytes;
use crate::disk::loss::Loss;

const MILLIS: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLIS;
const LOGIN_DEADLINE: u64 = limits::LOGIN_TICKS_MAX as u64 * limits::TICK_MS * MILLIS;

/// How a power cut treats bytes, names and sizes that have not been fsynced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CutStyle {
    /// All of it is lost.
    Bare,
    /// Each sector, name and size survives with this probability, in percent.
    Torn(u64),
}

/// The main focus of a seed. A single broker draws from the first group and `Mixed`, and a cluster from the second
/// group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Theme {
    /// Every kind of fault.
    Mixed,
    /// Power cuts in quick succession, also during recovery.
    Power,
    /// Only silent connections and address changes, so that the length of producer stalls can be checked.
    Silence,
    /// Small segments that expire quickly, so that their files are reused while still full of old bytes.
    Recycling,
    /// More requests than fit in a shard's memory.
    Flood,
    /// A disk that acknowledges writes but loses or misdirects them, or that flips bits.
    Medium,

    /// No faults.
    Calm,
    /// Network partitions in one or both directions, resets, pauses.
    Network,
    /// Kills and restarts, also during a failover.
    Kills,
    /// Power cuts right after a promise that must survive them.
    Aimed,
    /// Every kind of fault, and corruption on one of the disks.
    Corruption,
    /// All brokers lose power at the same instant. Only runs when requested explicitly.
    Blackout,
    /// Corruption on several disks, including every copy of some batches. Only runs when requested explicitly.
    Decay,
}

/// The trigger of a targeted power cut: a message whose promise must already be durable, or a step after which a broker
/// must be able to find its files again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Moment {
    /// A replica responds to a fence, and so has promised an epoch.
    Answered,
    /// A leader announces itself.
    Led,
    /// A follower has matched its log with the leader's.
    Followed,
    /// A follower acknowledges entries.
    Acknowledged,
    /// A member of the metadata group votes.
    Voted,
    /// A member of the metadata group acknowledges records.
    Recorded,
    /// Not a message: a broker learns that the location or the replication factor of one of its replicas is changing.
    Placed,
    /// Not a message: a broker submits a disk request to copy a replica to another disk.
    Copying,
    /// Not a message: a broker removes one of a lane's files.
    Freeing,
    /// Not a message: a shard learns that a move of partitions has been sealed.
    Sealed,
    /// Not a message: a shard learns of any other step of such a move.
    MoveStepped,
}

/// The brokers that lose power after such a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Victim {
    Sender,
    Receiver,
    Both,
    All,
}

/// A power cut that waits for a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Aimed {
    pub moment: Moment,
    /// Number of matching messages to skip first.
    pub skips: u32,
    pub victim: Victim,
    pub style: CutStyle,
    /// Disk completions between the message and the power cut.
    pub after: u32,
    pub down: u64,
}

/// The directions of a network partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CutWay {
    Both,
    /// Only the direction from the first host to the second.
    OneWay,
}

/// A fault in a single disk request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    RefuseWrite,
    RefuseFlush,
    RefuseRead,
    /// The write reports success, but nothing is stored.
    Lose,
    /// The write reports success and lands elsewhere in its file.
    Misdirect,
}

/// A fault and its target. Durations are in ns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FaultKind {
    /// The process dies without a shutdown, while its machine keeps running.
    Kill {
        broker: usize,
        down: u64,
        shards: u16,
    },
    /// The machine loses power after `after` more disk completions.
    PowerCut {
        broker: usize,
        style: CutStyle,
        after: u32,
        down: u64,
        shards: u16,
        /// Another power cut hits the recovery.
        again: bool,
        /// When power returns, the disk has flipped bits or moved sectors.
        damage: bool,
    },
    /// Power cuts right after a message.
    AimedCut(Aimed),
    /// Corrupts bytes of the data lanes on the broker's disk.
    Corrupt {
        broker: usize,
        places: u32,
    },
    /// A backup of the broker's files is made.
    CopyFiles {
        broker: usize,
    },
    /// The broker stops or loses power, and one of its files or folders is changed.
    LoseFiles {
        broker: usize,
        loss: Loss,
        after_stop: bool,
    },
    /// The machine loses power, and starts with its other disk. The first time, that disk is empty.
    SwapDisk {
        broker: usize,
    },
    /// A step of `world/backups.rs`.
    Backup {
        broker: usize,
        step: BackupStep,
    },
    /// Every copy of a committed batch is corrupted.
    CorruptEverywhere,
    /// Some committed batches are corrupted on each disk, different ones on each.
    CorruptApart,
    /// All machines lose power at once.
    PowerCutAll {
        style: CutStyle,
        down: u64,
    },
    /// The process is suspended, and later resumes.
    Pause {
        broker: usize,
        length: u64,
    },
    /// A clean shutdown, followed by a startup.
    Restart {
        broker: usize,
        shards: u16,
    },
    /// No disk request completes for this duration.
    StallDisk {
        broker: usize,
        length: u64,
    },
    /// Every disk request takes `times` times as long.
    SlowDisk {
        broker: usize,
        times: u64,
        length: u64,
    },
    /// Only `room` bytes are left on the disk.
    FullDisk {
        broker: usize,
        room: u64,
        length: u64,
    },
    /// The next disk request of this kind fails.
    Disk {
        broker: usize,
        fault: DiskFault,
    },
    /// Cuts the network between two brokers.
    Cut {
        from: usize,
        to: usize,
        way: CutWay,
        length: u64,
    },
    /// Cuts the network between one broker and all other brokers.
    Isolate {
        broker: usize,
        way: CutWay,
        /// Whether a one-way cut blocks traffic toward the broker, rather than away from it.
        is_inward: bool,
        with_clients: bool,
        length: u64,
    },
    /// Cuts the network between one broker and the clients.
    CutClients {
        broker: usize,
        length: u64,
    },
    /// Resets each of the broker's connections with this probability, in percent.
    Reset {
        broker: usize,
        share: u64,
    },
    /// Half of the client connections stop passing bytes to the broker, from it, or both. Neither end is notified.
    HalfOpen([bool; 2]),
    /// The broker's name resolves to a new address, and nothing responds at the old one.
    NewAddress {
        broker: usize,
    },
    /// One bit flips in the next bytes that half of the clients send.
    CorruptUp,
    /// Half of the connection attempts to the broker fail.
    FailDials {
        broker: usize,
        length: u64,
    },
    /// Sets a broker's clock this many ms ahead of the true time. Records must still not expire early.
    WrongClock {
        broker: usize,
        ahead_ms: i64,
    },
    WallJump {
        broker: usize,
        millis: i64,
    },
}

impl FaultKind {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Kill { .. } => "fault kill",
            Self::PowerCut { .. } => "fault power cut",
            Self::PowerCutAll { .. } => "fault power cut of all",
            Self::AimedCut(aimed) => match aimed.moment {
                Moment::Answered => "fault power cut at a promise",
                Moment::Led => "fault power cut at a leader's first word",
                Moment::Followed => "fault power cut at a follower's first word",
                Moment::Acknowledged => "fault power cut at an acknowledgment",
                Moment::Voted => "fault power cut at a vote",
                Moment::Recorded => "fault power cut at a record",
                Moment::Placed => "fault power cut at a new placement",
                Moment::Copying => "fault power cut in a move to another disk",
                Moment::Freeing => "fault power cut at the removal of a file",
                Moment::Sealed => "fault power cut at a seal",
                Moment::MoveStepped => "fault power cut at a step of a move",
            },
            Self::Corrupt { .. } => "fault rot",
            Self::CorruptEverywhere => "fault rot on all disks",
            Self::CorruptApart => "fault rot on each disk",
            Self::CopyFiles { .. } => ".backups made",
            Self::LoseFiles { .. } => ".fault lost files planned",
            Self::SwapDisk { .. } => "fault swapped disk",
            Self::Backup { .. } => "fault backup",
            Self::Pause { .. } => "fault pause",
            Self::Restart { .. } => "fault restart",
            Self::StallDisk { .. } => "fault stalled disk",
            Self::SlowDisk { .. } => "fault slow disk",
            Self::FullDisk { .. } => "fault full disk",
            Self::Disk { fault, .. } => match fault {
                DiskFault::RefuseWrite => "fault write refused",
                DiskFault::RefuseFlush => "fault flush refused",
                DiskFault::RefuseRead => "fault read refused",
                DiskFault::Lose => ".fault lost write planned",
                DiskFault::Misdirect => ".fault misdirected write planned",
            },
            Self::Cut { way: CutWay::Both, .. } => "fault cut",
            Self::Cut { way: CutWay::OneWay, .. } => "fault one-way cut",
            Self::Isolate { way: CutWay::Both, .. } => "fault isolation",
            Self::Isolate { way: CutWay::OneWay, .. } => "fault one-way isolation",
            Self::CutClients { .. } => "fault clients cut off",
            Self::Reset { .. } => "fault links reset",
            Self::HalfOpen([true, true]) => "fault links half open",
            Self::HalfOpen(_) => "fault links silent in one direction",
            Self::NewAddress { .. } => "fault new address",
            Self::CorruptUp => "fault bit flipped on the network",
            Self::FailDials { .. } => "fault dials failing",
            Self::WrongClock { .. } => "fault wrong clock",
            Self::WallJump { .. } => "fault wall clock jump",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TopicPlan {
    pub partitions: u32,
    /// Number of partitions when the topic is created. The rest are added later.
    pub begins: u32,
    pub kept: Kept,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerPlan {
    pub records: u32,
    /// Maximum number of records in one burst.
    pub burst: u64,
    /// Maximum time between bursts, ns.
    pub pause: u64,
    pub value_bytes_max: usize,
    pub window: usize,
    pub linger: u64,
    pub delivery: u64,
    pub batch_bytes: usize,
    /// Connects to one shard only, which forwards requests.
    pub insists_on_shard: bool,
    /// Percentage of records at each durability level: none, leader_memory, leader_durable, quorum_memory. The rest use
    /// quorum_durable.
    pub levels: [u64; 4],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConsumerPlan {
    pub ahead_bytes: usize,
    pub wait_ms: u32,
    pub bytes_min: u32,
    /// Maximum time that a batch waits in the client, ns.
    pub slowness: u64,
    pub from_end: bool,
    /// Reads from followers in this rack.
    pub rack: Option<u64>,
    /// Maximum bytes of a partition in one fetch. `None`: the client's default.
    pub partition_bytes: Option<u32>,
    /// Seeks or pauses a partition after one in this many batches. `None` means never.
    pub seeks_one_in: Option<u64>,
}

/// The brokers that stay broken while the rest of the cluster must make progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Left {
    Nothing,
    Down(usize),
    /// Cut off from all hosts.
    CutOff(usize),
    Paused(usize),
    /// Their disks never complete a request.
    Hung(usize),
}

/// Everything that a seed has decided. It is a plain list, hence the many fields.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    pub seed: u64,
    pub theme: Theme,
    /// Number of brokers, including those that join later.
    pub brokers: usize,
    /// Start times of the joining brokers, which have the highest indexes.
    pub joins: Vec<u64>,
    /// Each broker's number of shards at its first startup.
    pub shards: Vec<u16>,
    /// The rack of each broker, if it has one.
    pub racks: Vec<Option<u64>>,
    pub replicas: usize,
    pub lanes_per_shard: u16,
    pub directories: u16,
    pub segment_bytes: u64,
    /// Interval of retention and the cleaner, ns.
    pub retention_every: u64,
    /// An operator changes the replication factor, moves replicas between disks, and erases deleted topics.
    pub grows: bool,
    /// The cluster moves replicas on its own, instead of that operator.
    pub healing: Option<Healing>,
    /// The run measures its disk space: see [`super::month`].
    pub is_month: bool,
    pub gather_bytes: usize,
    pub memory_bytes: usize,
    pub frame_bytes: usize,
    pub topics: Vec<TopicPlan>,
    /// An additional client creates, fills and deletes topics.
    pub churns: bool,
    /// Number of connections made by a client that violates the protocol.
    pub hostile: u32,
    /// Capacity of each disk until the faults end.
    pub disk_bytes: u64,
    pub producers: Vec<ProducerPlan>,
    pub consumers: Vec<ConsumerPlan>,
    /// Number of consumer groups, up to 3.
    pub groups: usize,
    /// Number of work queues, excluding the dead-letter queue.
    pub queues: usize,
    /// How the brokers appear to Kafka clients. `None` if the run has no Kafka clients.
    pub kafka: Option<NodeLayout>,
    /// The brokers have a cluster key, so every client logs in.
    pub is_secured: bool,
    /// Half of the producers' records have their own deadline.
    pub has_deadlines: bool,
    /// An additional producer hides forged log structures in its records.
    pub has_forger: bool,
    /// Operators move partitions to other lanes.
    pub has_moves: bool,
    /// Each broker startup draws pools of reserved cores.
    pub has_pools: bool,
    /// Transactional producers of all kinds run alongside the other clients.
    pub has_transactions: bool,
    pub bucket: Option<BucketPlan>,
    /// Maximum latency of an ordinary disk request, and of a network hop, in ns.
    pub disk_latency: u64,
    pub net_latency: u64,
    /// Largest chunk of a stream that arrives in one piece.
    pub chunk_bytes: usize,
    pub socket_bytes: usize,
    pub faults: Vec<(u64, FaultKind)>,
    pub left: Left,
    /// The controller transfers leadership to balance load.
    pub balances: bool,
    /// The time at which the faults end.
    pub end: u64,
}

/// Capacity of a disk that never fills.
pub const ROOMY_BYTES: u64 = 1 << 40;

pub const RACKS: u64 = 3;

pub fn rack_name(rack: u64) -> String {
    format!("rack-{rack}")
}

/// Fault-free time at the start of a run, in which the cluster forms.
pub const QUIET_START: u64 = 1_500 * MILLIS;

/// Number of connections that each hold most of a large frame. Together they exceed a shard's memory.
const CROWD: u32 = 200;

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

/// The default length of a seed's workload, in virtual ns. Startup and the final phase are not included.
pub fn length_default(brokers: usize) -> u64 {
    if brokers == 1 { 2 * SECOND } else { 6 * SECOND }
}

impl Plan {
    /// Whether a broker may forget a producer, either because its batches get damaged or because a lane with tiny
    /// segments has more producers than fit in a checkpoint.
    pub fn may_forget_producers(&self) -> bool {
        self.spare_sequences().is_none()
    }

    /// Number of additional producer entries that a lane can remember. `None` if it may forget some anyway.
    pub fn spare_sequences(&self) -> Option<usize> {
        let partitions: usize = self.topics.iter().map(|topic| topic.partitions as usize).sum();
        // The probe writes too, and so does the client that creates and deletes topics.
        let kafka = self.kafka.map_or(0, |_| crate::workload::kafka::PRODUCERS);
        let entries = (self.producers.len() + kafka + usize::from(self.has_forger) + 1)
            * partitions
            + if self.churns { 24 } else { 0 }
            + if self.has_transactions { 48 } else { 0 };
        let is_damaging = matches!(self.theme, Theme::Medium | Theme::Corruption | Theme::Decay);
        let room = self.segment_bytes as usize / 8 / PRODUCER_IMAGE_BYTES;
        room.checked_sub(entries).filter(|_| !is_damaging && !self.has_few_epochs())
    }

    /// Adds transactional producers, and readers of their records.
    pub fn with_transactions(self) -> Self {
        // One of their topics keeps everything.
        Self { has_transactions: true, disk_bytes: ROOMY_BYTES, ..self }.with_full_disks()
    }

    /// Whether the disks are so large that no workload can fill them.
    pub fn has_roomy_disks(&self) -> bool {
        self.disk_bytes >= ROOMY_BYTES
    }

    /// The layout of the brokers' Kafka listeners, if any client needs them.
    pub fn kafka_listeners(&self) -> Option<NodeLayout> {
        self.kafka.or(self.has_transactions.then_some(NodeLayout::Brokers))
    }

    /// Whether a transactional producer id has only three epochs.
    pub fn has_few_epochs(&self) -> bool {
        self.has_transactions && self.seed.is_multiple_of(5)
    }

    pub fn has_clock_jumps(&self) -> bool {
        self.faults.iter().any(|(_, fault)| {
            matches!(fault, FaultKind::WallJump { .. } | FaultKind::WrongClock { .. })
        })
    }

    /// Number of brokers that form the cluster.
    pub fn first(&self) -> usize {
        self.brokers - self.joins.len()
    }

    /// Draws the run of a seed with one broker, or with 3 or more, and a workload of `length` ns.
    pub fn draw(seed: u64, brokers: usize, length: u64) -> Self {
        if seed % 16 == 15 {
            return Self::silence(seed, brokers, length);
        }
        if seed % 16 == 14 {
            return Self::lost_files(seed, brokers, length);
        }
        if seed % 16 == 13 && brokers > 1 {
            return Self::empty_disk(seed, brokers, length);
        }
        let mut random = Random::new(seed ^ 0x000f_1ee7 ^ ((brokers as u64) << 56));
        if brokers == 1 {
            let theme = match random.below(16) {
                0..=2 => Theme::Power,
                3..=5 => Theme::Recycling,
                6 => Theme::Flood,
                7..=8 => Theme::Medium,
                _ => Theme::Mixed,
            };
            return Self::draw_single(seed, length, theme, &mut random);
        }
        let theme = match random.below(16) {
            0 => Theme::Calm,
            1..=4 => Theme::Mixed,
            5..=7 => Theme::Power,
            8..=9 => Theme::Network,
            10..=11 => Theme::Kills,
            12..=13 => Theme::Corruption,
            _ => Theme::Aimed,
        };
        Self::draw_cluster(seed, brokers, length, theme, &mut random)
    }

    /// Draws a run in which all brokers lose power at once, one to three times.
    pub fn blackout(seed: u64, brokers: usize, length: u64) -> Self {
        let mut random = Random::new(seed ^ 0x0b1a_c0e7 ^ ((brokers as u64) << 56));
        Self::draw_cluster(seed, brokers, length, Theme::Blackout, &mut random)
    }

    /// Draws a run with corruption on several disks, while brokers stop and start.
    pub fn decay(seed: u64, brokers: usize, length: u64) -> Self {
        let mut random = Random::new(seed ^ 0x000d_eca7 ^ ((brokers as u64) << 56));
        Self::draw_cluster(seed, brokers, length, Theme::Decay, &mut random)
    }

    /// Lets the disks fill up to the disk reserve in some runs, so that groups and queues have to run on the reserve.
    pub(crate) fn with_full_disks(mut self) -> Self {
        let is_chosen = self.seed % 5 == 3 && !matches!(self.theme, Theme::Calm | Theme::Silence);
        let is_full = |(_, fault): &(u64, FaultKind)| matches!(fault, FaultKind::FullDisk { .. });
        if is_chosen && !self.faults.iter().any(is_full) {
            let (room, at) = (reserve_bytes(self.segment_bytes), self.end / 4);
            let fault = |broker| (at, FaultKind::FullDisk { broker, room, length: self.end / 2 });
            self.faults.extend((0..self.brokers).map(fault));
        }
        self
    }

    /// Draws a run without faults.
    pub fn calm(seed: u64, brokers: usize, length: u64) -> Self {
        Self::draw_cluster(seed, brokers, length, Theme::Calm, &mut Random::new(seed))
    }

    pub(super) fn draw_single(seed: u64, length: u64, theme: Theme, random: &mut Random) -> Self {
        let is_small = matches!(theme, Theme::Power | Theme::Recycling);
        let segment_bytes = match theme {
            Theme::Flood => 1 << 20,
            _ if is_small => pick(random, &[64 << 10, 64 << 10, 96 << 10]),
            _ => pick(random, &[64 << 10, 96 << 10, 128 << 10, 256 << 10, 1 << 20]),
        };
        let frame_bytes = match theme {
            Theme::Flood => 128 << 10,
            _ => (segment_bytes as usize / 2).min(pick(random, &[16 << 10, 32 << 10, 128 << 10])),
        };
        let topics = (0..1 + random.below(3)).map(|_| TopicPlan::draw_single(random, theme));
        let topics = topics.collect();
        let producers = 1 + random.below(4);
        let mut producers: Vec<_> = (0..producers)
            .map(|_| ProducerPlan::draw_single(random, theme, frame_bytes, length))
            .collect();
        if theme == Theme::Flood {
            producers.extend([ProducerPlan::flood(frame_bytes, length); 3]);
        }
        let consumers = (0..1 + random.below(3)).map(|_| ConsumerPlan::draw(random)).collect();
        // Occasionally make the run long enough for the broker's own timeouts to fire.
        let end = if random.chance(1, 12) { 4 * length } else { length };
        let count = match theme {
            Theme::Power | Theme::Medium => 4 + random.below(6),
            Theme::Recycling => 2 + random.below(5),
            // In floods with an odd seed, the broker also rejects well-behaved clients (see `source_address`). Half of
            // these runs have no faults, since a fault would close the connections before a missing rejection is
            // noticed.
            Theme::Flood if seed % 4 == 3 => 0,
            _ => 1 + random.below(6),
        };
        let mut faults = Faults { random, brokers: 1, theme, corrupted_broker: 0 };
        // In some long runs, hostile connections reach the login deadline before the first fault closes them.
        let has_late_faults = end > length && seed.is_multiple_of(4);
        let end = if has_late_faults { end.max(LOGIN_DEADLINE + 2 * length) } else { end };
        let first_fault = if has_late_faults { end - length / 2 } else { length / 10 };
        let faults = faults.draw_some(count, first_fault, end - first_fault);
        Self {
            seed,
            theme,
            brokers: 1,
            joins: Vec::new(),
            shards: vec![if is_small {
                pick(random, &[1, 1, 2])
            } else {
                pick(random, &[1, 2, 2])
            }],
            racks: vec![None],
            replicas: 1,
            lanes_per_shard: if is_small { 1 } else { pick(random, &[1, 1, 2]) },
            directories: pick(random, &[1, 1, 2]),
            segment_bytes,
            retention_every: SECOND >> (seed % 3 * 2),
            grows: false,
            healing: None,
            is_month: false,
            gather_bytes: pick(random, &[1, 1, 4 << 10, 128 << 10]),
            memory_bytes: match theme {
                Theme::Flood => 8 << 20,
                _ => pick(random, &[8 << 20, 8 << 20, 16 << 20]),
            },
            frame_bytes,
            topics,
            churns: random.chance(1, 2),
            hostile: match theme {
                Theme::Flood => CROWD,
                _ if has_late_faults => 40,
                _ => pick(random, &[0, 0, 0, 5, 40]),
            },
            disk_bytes: ROOMY_BYTES,
            producers,
            consumers,
            disk_latency: pick(random, &[100_000, 300_000, 2 * MILLIS, 10 * MILLIS]),
            net_latency: pick(random, &[20_000, 100_000, MILLIS, 20 * MILLIS]),
            chunk_bytes: pick(random, &[64 << 10, 64 << 10, 4096, 1400, 300]),
            socket_bytes: pick(random, &[8 << 10, 64 << 10, 256 << 10]),
            faults,
            left: Left::Nothing,
            balances: false,
            groups: 0,
            queues: 0,
            kafka: None,
            is_secured: false,
            has_deadlines: false,
            has_forger: false,
            has_moves: false,
            has_pools: false,
            has_transactions: false,
            bucket: None,
            end,
        }
    }

    pub(super) fn draw_cluster(
        seed: u64,
        brokers: usize,
        length: u64,
        theme: Theme,
        random: &mut Random,
    ) -> Self {
        let spares = if random.chance(1, 3) { 1 + random.below(2) } else { 0 };
        let joins: Vec<u64> =
            (0..spares).map(|_| QUIET_START + random.below(length.max(1))).collect();
        let first = brokers;
        let brokers = first + joins.len();
        let replicas = if first >= 5 && random.chance(1, 2) { 5 } else { 3 };
        let shards: Vec<u16> = (0..brokers).map(|_| 1 + random.below(2) as u16).collect();
        // The corruption checks cover every committed entry, and in a calm run no record may fail because its topic is
        // missing.
        let may_expire = !matches!(theme, Theme::Calm | Theme::Corruption | Theme::Decay);
        let bytes = (may_expire && random.chance(1, 4)).then(|| (8 << 10) << random.below(6));
        let topics = (0..1 + random.below(2))
            .map(|_| TopicPlan::draw(random, Kept { bytes, ..Kept::default() }))
            .collect();
        let producers = (0..1 + random.below(3)).map(|_| ProducerPlan::draw(length, random));
        let producers = producers.collect();
        let consumers = (0..1 + random.below(2)).map(|_| {
            let rack = random.chance(3, 4).then(|| random.below(RACKS));
            ConsumerPlan { rack, ..ConsumerPlan::draw(random) }
        });
        let consumers = consumers.collect();
        let corrupted_broker = random.below(brokers as u64) as usize;
        let faults = Faults { random, brokers, theme, corrupted_broker }.draw(length);
        let some = 1 + random.below((replicas as u64 - 1) / 2) as usize;
        let left = match random.below(10) {
            _ if theme == Theme::Calm => Left::Nothing,
            0..=3 => Left::Nothing,
            4 | 5 => Left::Down(some),
            6 | 7 => Left::CutOff(some),
            8 => Left::Hung(some),
            _ => Left::Paused(some),
        };
        let segment_bytes = (128 << 10) << if bytes.is_some() { 0 } else { random.below(4) };
        let lanes_per_shard = 1 + random.below(2) as u16;
        let lanes = u64::from(shards[..first].iter().sum::<u16>() * lanes_per_shard);
        let disk_bytes = match bytes.is_some() && random.chance(1, 2) {
            true => segment_bytes * (8 + lanes * (4 + random.below(6))),
            false => ROOMY_BYTES,
        };
        let racks = (0..brokers as u64).map(|broker| random.chance(7, 8).then_some(broker % RACKS));
        let racks = racks.collect();
        Self {
            seed,
            theme,
            brokers,
            joins,
            shards,
            racks,
            replicas,
            lanes_per_shard,
            directories: 1,
            segment_bytes,
            retention_every: SECOND >> (seed % 3 * 2),
            grows: false,
            healing: None,
            is_month: false,
            gather_bytes: limits::GATHER_BYTES_DEFAULT,
            memory_bytes: 16 << 20,
            frame_bytes: limits::FRAME_BYTES_DEFAULT,
            topics,
            churns: bytes.is_some(),
            hostile: 0,
            disk_bytes,
            producers,
            consumers,
            disk_latency: pick(random, &[400_000, 4 * MILLIS]),
            net_latency: pick(random, &[100_000, 3 * MILLIS]),
            chunk_bytes: 1 << (8 + random.below(9)),
            socket_bytes: 1 << (14 + random.below(5)),
            faults,
            left,
            balances: random.chance(1, 2),
            groups: 0,
            queues: 0,
            kafka: None,
            is_secured: false,
            has_deadlines: false,
            has_forger: false,
            has_moves: false,
            has_pools: false,
            has_transactions: false,
            bucket: None,
            end: QUIET_START + length,
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:#?}", Self { faults: Vec::new(), ..self.clone() })?;
        for (at, fault) in &self.faults {
            writeln!(f, "{:>8} ms  {fault:?}", at / MILLIS)?;
        }
        Ok(())
    }
}
