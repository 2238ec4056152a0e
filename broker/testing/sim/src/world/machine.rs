//! A machine: its disk, its clock, and the broker's process if there is one.

use std::net::{Ipv4Addr, SocketAddr};

use corelog_base::io::connection::Conn;
use corelog_base::io::disk::{DirectoryId, OpId};
use corelog_base::io::memory::{Memory, Slot};
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_base::limits::RECEIVE_BYTES;
use corelog_controller::Placement;
use corelog_controller::balance::BalanceConfig;
use corelog_controller::moves::Moves;
use corelog_protocol::ids::{BrokerId, ClusterId, Incarnation, ShardId};
use corelog_protocol::pool::Pool;
use corelog_shard::effect::Effects;
use corelog_shard::event::Event;
use corelog_shard::{Shard, ShardConfig};
use corelog_testkit::SimMemory;

use super::backups::Backup;
use super::lost_files::FileLoss;
use super::plan::{CutStyle, DiskFault, Theme, rack_name};
use super::security::{secret_of, security_config};
use super::swapped_disks::OtherDisk;
use super::{Action, World};
use crate::disk::SimDisk;

/// Fast enough to find corruption within a run.
const SCRUB_BYTES_PER_SECOND: u64 = 4 << 20;

/// Balances often and on small differences, so that lanes move within a run of a few seconds.
const BALANCE: BalanceConfig = BalanceConfig { every: Nanos::from_millis(250), noise: 0 };

pub struct ShardSim {
    pub shard: Shard,
    pub memory: SimMemory,
    pub receive: Slot,
    pub effects: Effects,
    pub wake_at: Option<Monotonic>,
    /// The stream and stream end of each connection, by connection index. `None` marks a free slot.
    pub conns: Vec<Option<(usize, usize)>>,
    pub generations: Vec<u32>,
    pub is_ready: bool,
    pub is_stopped: bool,
    /// The metadata version that was last compared.
    pub version_seen: u64,
    /// The placement of each lane on this broker, in that version.
    pub placements: Vec<Option<Placement>>,
    /// The moves of partitions in the shard's last view.
    pub moves: Moves,
}

pub struct Process {
    pub life: u64,
    pub shards: Vec<ShardSim>,
    /// Arrival time of the last message between each pair of shards, which keeps the messages in order.
    pub message_arrives_at: Vec<u64>,
    pub is_stopping: bool,
}

impl Process {
    /// Number of shards that listen on shared ports.
    pub fn ordinary_shards(&self) -> u64 {
        self.shards[0].shard.config().layout().ordinary_shards().into()
    }

    pub fn is_ready(&self) -> bool {
        !self.is_stopping && self.shards.iter().all(|shard| shard.is_ready)
    }

    pub fn is_stopped(&self) -> bool {
        self.shards.iter().all(|shard| shard.is_stopped)
    }

    /// Whether the broker accepts connections. It does so until its shutdown is complete, because followers acknowledge
    /// over new connections.
    pub fn is_open(&self) -> bool {
        self.shards.iter().all(|shard| shard.is_ready && !shard.is_stopped)
    }
}

/// A power cut that comes after `left` more disk completions.
#[derive(Clone, Copy, Debug)]
pub struct DueCut {
    pub left: u32,
    pub style: CutStyle,
    pub down: u64,
    /// Whether another power cut hits the recovery.
    pub again: bool,
    /// Whether the medium corrupts some of its bytes.
    pub damage: bool,
}

impl DueCut {
    pub fn once(left: u32, style: CutStyle, down: u64) -> Self {
        Self { left, style, down, again: false, damage: false }
    }
}

pub struct Machine {
    pub disk: SimDisk,
    pub incarnation: Incarnation,
    pub other_disk: Option<OtherDisk>,
    pub backup: Option<Backup>,
    pub process: Option<Process>,
    pub is_on: bool,
    pub paused_until: Option<u64>,
    /// Actions that are held until the process resumes.
    pub held: Vec<Action>,
    pub wall_offset_ms: i64,
    pub trouble: DiskTrouble,
    pub file_loss: FileLoss,
    pub shards_next: u16,
    pub due_cut: Option<DueCut>,
    /// Whether the broker is deliberately kept down.
    pub stays_down: bool,
    lives: u64,
}

/// The current faults of a machine's disk, and the effects of past ones.
#[derive(Default)]
pub struct DiskTrouble {
    pub stalled_until: u64,
    /// The factor by which disk requests are slowed down, and the time until which it applies.
    pub slow: (u64, u64),
    pub full_until: u64,
    /// Number of client requests that all brokers had rejected when the disk became full.
    pub refusals_before: Option<u64>,
    /// Pending faults, each of which hits the next disk request that it applies to.
    pub faults: Vec<DiskFault>,
    /// Whether a write or fsync has failed. The machine is then restarted soon.
    pub has_failed: bool,
    /// Set while the disk is hung, and holds its pending requests.
    pub hung: Option<Vec<(usize, OpId)>>,
    /// Whether a power cut has kept some of the bytes that were not yet fsynced.
    pub was_torn: bool,
    /// Whether bits on the disk have been corrupted.
    pub has_corruption: bool,
}

impl Machine {
    pub fn new(broker: usize, wall_offset_ms: i64) -> Self {
        Self {
            disk: SimDisk::new(),
            incarnation: incarnation(broker),
            other_disk: None,
            backup: None,
            process: None,
            is_on: true,
            paused_until: None,
            held: Vec::new(),
            wall_offset_ms,
            trouble: DiskTrouble::default(),
            file_loss: FileLoss::None,
            shards_next: 1,
            due_cut: None,
            stays_down: false,
            lives: 0,
        }
    }

    /// The age of the disk in use. It increases with each startup, unless the disk is a copy.
    pub fn age(&self) -> u32 {
        self.backup.as_ref().and_then(Backup::age_in_use).unwrap_or(self.lives as u32)
    }

    pub fn life(&self) -> Option<u64> {
        self.process.as_ref().map(|process| process.life)
    }

    pub fn shard(&mut self, shard: usize) -> Option<&mut ShardSim> {
        self.process.as_mut()?.shards.get_mut(shard)
    }

    pub fn is_ready(&self) -> bool {
        self.process.as_ref().is_some_and(Process::is_ready)
    }

    /// Whether one of the logs may have a torn tail, so that the replica cannot tell which entries it has acknowledged.
    pub fn may_be_torn(&self) -> bool {
        let is_whole = |process: &Process| {
            process.is_ready() && process.shards.iter().all(|sim| sim.shard.are_logs_intact())
        };
        self.trouble.was_torn && !self.process.as_ref().is_some_and(is_whole)
    }
}

/// The initial listen address of a broker.
pub fn address(broker: usize) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(10, 0, 0, broker as u8 + 1), 7420))
}

pub fn incarnation(broker: usize) -> Incarnation {
    Incarnation(100 + broker as u64)
}

pub fn number(broker: usize) -> BrokerId {
    BrokerId(broker as u32 + 1)
}

impl World {
    pub(super) fn start_broker(&mut self, broker: usize) {
        let machine = &mut self.machines[broker];
        if machine.process.is_some() || machine.stays_down {
            return;
        }
        let was_off = !std::mem::replace(&mut machine.is_on, true);
        machine.lives += 1;
        let (life, count) = (machine.lives, machine.shards_next.max(1));
        let pools = self.draw_pools();
        let count = count + pools.iter().map(|pool| pool.shards).sum::<u16>();
        self.counts.one("broker starts");
        self.checks.access.on_start(broker);
        self.line(|| format!("broker {broker} starts its life {life} with {count} shards"));
        let seed = self.random.next_u64();
        let shards =
            (0..count).map(|shard| self.make_shard(broker, shard, count, &pools, seed)).collect();
        let message_arrives_at = vec![0; usize::from(count) * usize::from(count)];
        let is_full = self.machines[broker].trouble.full_until > self.now;
        self.limit_disk(broker, if is_full { 0 } else { u64::MAX });
        self.machines[broker].process =
            Some(Process { life, shards, message_arrives_at, is_stopping: false });
        for shard in 0..usize::from(count) {
            self.step(broker, shard, Event::Start);
            if self.plan.grows {
                self.plan_measure(broker, shard);
            }
        }
        if was_off {
            self.pump_everything();
        }
    }

    /// Leaves `room` bytes free in each directory, or less if the plan allows less.
    pub(super) fn limit_disk(&mut self, broker: usize, room: u64) {
        let disk = &mut self.machines[broker].disk;
        for directory in (0..self.plan.directories).map(DirectoryId) {
            let used = disk.files().used_bytes(directory);
            disk.set_capacity(directory, self.plan.disk_bytes.min(used.saturating_add(room)));
        }
    }

    fn make_shard(
        &self,
        broker: usize,
        shard: u16,
        shards: u16,
        pools: &[Pool],
        seed: u64,
    ) -> ShardSim {
        let mut config = ShardConfig::new(
            ShardId(shard),
            shards,
            ClusterId(77),
            self.machines[broker].incarnation,
        );
        // A write that the disk has lost looks like an old copy of its file.
        config.accepts_lost_files = self.plan.theme == Theme::Medium;
        config.directories = self.plan.directories;
        config.options.pools = pools.to_vec();
        config.log.lanes_per_shard = self.plan.lanes_per_shard.into();
        config.log.segment_bytes = self.plan.segment_bytes;
        // Some grace periods end during the run, so that expiry races with undeletes.
        if self.plan.seed.is_multiple_of(3) {
            config.log.delete_grace_ms = 400;
        }
        // The smallest journal wraps around every few writes. The largest has room for the forger's records.
        config.journal_bytes = match self.plan.seed % 11 {
            0 => None,
            // Without a journal, the forger's batch often begins a write group, so it can align its bytes with the blocks.
            1..=4 if self.plan.has_forger => None,
            1..=4 => Some(64 << 10),
            5..=7 => Some(256 << 10),
            _ => Some(512 << 10),
        };
        config.retention_every = Nanos(self.plan.retention_every);
        config.has_small_metadata = true;
        config.producer_retry_ms = 0;
        config.groups = crate::workload::groups::SETTINGS;
        if self.plan.has_few_epochs() {
            config.transactions.epoch_max = 2;
        }
        if self.plan.seed.is_multiple_of(3) {
            config.transactions.lane_items_max = 24;
        }
        // In some runs, ordinary batches take the code path for expensive ones.
        if self.plan.seed % 7 == 3 {
            config.batch_work_max = 300;
        }
        config.gather_bytes = self.plan.gather_bytes;
        config.memory_bytes = self.plan.memory_bytes;
        // Most runs keep their caches small, so that their few records are read from the disk.
        config.lends_idle_memory = self.plan.seed % 5 == 2;
        config.frame_bytes_max = self.plan.frame_bytes;
        config.broker = number(broker);
        config.advertise = self.address_of(broker);
        config.kafka_endpoint =
            self.plan.kafka_listeners().map(|layout| crate::kafka::endpoint(broker, layout));
        config.security = self.plan.is_secured.then(security_config);
        config.secret = secret_of(seed);
        config.life = seed | 1;
        config.age = self.machines[broker].age();
        if broker > 0 || !self.plan.is_alone_at(self.now) {
            config.log.scrub_bytes_per_second = SCRUB_BYTES_PER_SECOND;
            let first = 0..self.plan.first();
            config.join = !first.contains(&broker);
            let knows = first.chain(config.join.then_some(broker));
            config.cluster_brokers =
                knows.map(|other| (number(other), Some(self.address_of(other)))).collect();
            config.rack = self.plan.racks[broker].map(rack_name).unwrap_or_default().into();
            config.replicas_default = self.plan.replicas as u8;
            config.balance = self.plan.balances.then_some(BALANCE);
            config.replace_after = self.plan.healing.map(|healing| Nanos(healing.replace_after));
        }
        let seed = seed.wrapping_add(u64::from(shard));
        let mut memory = SimMemory::new(seed);
        let receive = memory.allocate(RECEIVE_BYTES);
        ShardSim {
            shard: Shard::new(config, Random::new(seed)),
            memory,
            receive,
            effects: Effects::default(),
            wake_at: None,
            conns: Vec::new(),
            generations: Vec::new(),
            is_ready: false,
            is_stopped: false,
            version_seen: 0,
            placements: Vec::new(),
            moves: Moves::default(),
        }
    }

    pub(super) fn wall_ms(&self, broker: usize) -> i64 {
        self.machines[broker].wall_offset_ms + (self.now / 1_000_000) as i64
    }

    pub(super) fn broker_now(&self, broker: usize) -> Now {
        Now { monotonic: Monotonic(self.now), wall: Wall(self.wall_ms(broker)) }
    }

    /// Assigns a connection number to one end of a stream.
    pub(super) fn new_conn(
        &mut self,
        broker: usize,
        shard: usize,
        stream: (usize, usize),
    ) -> Option<Conn> {
        let sim = self.machines[broker].shard(shard)?;
        let index = sim.conns.iter().position(Option::is_none).unwrap_or_else(|| {
            sim.conns.push(None);
            sim.generations.push(0);
            sim.conns.len() - 1
        });
        sim.conns[index] = Some(stream);
        sim.generations[index] += 1;
        Some(Conn { index: index as u32, generation: sim.generations[index] })
    }

    /// Returns the stream and stream end of a connection, unless the connection has closed.
    pub(super) fn stream_of(
        &self,
        broker: usize,
        shard: usize,
        conn: Conn,
    ) -> Option<(usize, usize)> {
        let sim = self.machines[broker].process.as_ref()?.shards.get(shard)?;
        let index = conn.index as usize;
        if sim.generations.get(index) != Some(&conn.generation) {
            return None;
        }
        sim.conns[index]
    }

    /// Adds the counters of the exiting process to the run's totals.
    pub(super) fn count_broker(&mut self, broker: usize) {
        let Some(process) = &self.machines[broker].process else { return };
        for sim in &process.shards {
            sim.shard.counters().each(|name, count| self.counts.add(name, count));
            for (_, log) in sim.shard.lane_counters() {
                log.list().into_iter().for_each(|(name, count)| self.counts.add(name, count));
            }
        }
    }
}
