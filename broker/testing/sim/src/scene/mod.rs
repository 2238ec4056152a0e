//! A broker with a few shards on one thread. Its disk completes requests immediately unless it is held, and its clients
//! are plain byte buffers. Nothing here is random; use the simulator for randomized testing.

mod disk;
mod frames;
mod kafka;
mod links;
mod login;

use std::collections::{BTreeMap, VecDeque};

use corelog_base::io::bucket::{BucketRequest, BucketResult};
use corelog_base::io::disk::{DiskDone, DiskPath, DiskRequest, FileId, OpId};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::io::random::Random;
use corelog_base::io::task::Task;
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_base::limits::RECEIVE_BYTES;
use corelog_controller::nodes::NodeLayout;
use corelog_health::observation::Depth;
use corelog_health::report::Fault;
use corelog_protocol::ids::{ClusterId, Incarnation, LaneId, ShardId};
use corelog_protocol::scram::Mechanism;
use corelog_remote_log::PendingRequest;
use corelog_shard::audit::AuditEvent;
use corelog_shard::effect::{Effect, Effects};
use corelog_shard::event::Event;
use corelog_shard::test_access::Intervention;
use corelog_shard::{Shard, ShardConfig};
use corelog_testkit::SimMemory;
pub use frames::{Frame, batch, batch_of, codes, frame, produce, produce_with, topic_create};
pub use kafka::{kafka_fetch, kafka_produce};
pub use links::{CLIENT_ADDRESS, Client, Dial, Link};
pub use login::{ADMIN, PASSWORD, respond, security, token, verifier};

use crate::bucket::SimBucket;
use crate::kafka::endpoint;

pub const CLUSTER: ClusterId = ClusterId(0xc0de);
pub const INCARNATION: Incarnation = Incarnation(7);

pub type Files = BTreeMap<DiskPath, Vec<u8>>;

/// Returns the result of a bucket request, or `None` to let the bucket execute the request.
pub type BucketFault = Box<dyn FnMut(&BucketRequest) -> Option<BucketResult>>;

pub struct Node {
    pub shard: Shard,
    pub memory: SimMemory,
    effects: Effects,
    receive: Slot,
    pub links: Vec<Link>,
    files: BTreeMap<FileId, DiskPath>,
    turn: bool,
    pub wake: Option<Monotonic>,
    pub is_ready: bool,
    pub is_stopped: bool,
}

pub struct World {
    pub now: Now,
    pub nodes: Vec<Node>,
    /// The disk. A test may change it while no process runs.
    pub files: Files,
    events: VecDeque<(usize, Event)>,
    /// Whether the disk is held, which delays its completions.
    pub is_disk_held: bool,
    /// If set, a held disk holds back only the requests for this lane's files.
    pub held_lane: Option<LaneId>,
    held: VecDeque<(usize, OpId, DiskRequest)>,
    /// Duration of each fsync. It lets a test count how many consecutive fsyncs a request waits for.
    pub flush_time: Nanos,
    /// The fsyncs in progress with their completion times, oldest first.
    flushes: VecDeque<(Monotonic, usize, OpId)>,
    pub fail_writes: bool,
    /// Capacity of the disk. If it is below the current usage, nothing more can be written.
    pub disk_bytes_max: u64,
    config: Box<dyn Fn(&mut ShardConfig)>,
    /// Whether the owner of this world handles its connection attempts.
    pub is_networked: bool,
    dials: Vec<Dial>,
    /// If set, the results of `Effect::Verify` are held here, each with its shard.
    pub held_verdicts: Option<Vec<(usize, Event)>>,
    /// The mechanism of each password check.
    pub password_checks: Vec<Mechanism>,
    /// The events that the shards have reported for the audit log.
    pub audit: Vec<AuditEvent>,
    /// If set, the tasks of `Effect::Offload` are held here, each with its shard.
    pub held_tasks: Option<Vec<(usize, Task)>>,
    pub bucket: SimBucket,
    /// If set, bucket requests are held here, each with its shard.
    pub held_bucket_requests: Option<Vec<(usize, PendingRequest)>>,
    /// If set, this hook intercepts the bucket requests.
    pub bucket_fault: Option<BucketFault>,
    /// The most work that a shard has counted in one step.
    pub step_work_max: u64,
    /// How many processes the broker has had.
    starts: u8,
}

impl World {
    /// A broker that has started for the first time and is ready.
    pub fn new(shards: u16) -> Self {
        Self::with(shards, |_| {})
    }

    pub fn with(shards: u16, config: impl Fn(&mut ShardConfig) + 'static) -> Self {
        let mut world = Self::unstarted(shards, config);
        world.start();
        assert!(world.nodes.iter().all(|node| node.is_ready));
        world
    }

    pub fn unstarted(shards: u16, config: impl Fn(&mut ShardConfig) + 'static) -> Self {
        let now = Now { monotonic: Monotonic(1_000_000_000), wall: Wall(1_700_000_000_000) };
        let mut world = Self {
            now,
            nodes: Vec::new(),
            files: Files::new(),
            events: VecDeque::new(),
            is_disk_held: false,
            held_lane: None,
            held: VecDeque::new(),
            flush_time: Nanos(0),
            flushes: VecDeque::new(),
            fail_writes: false,
            disk_bytes_max: 1 << 40,
            config: Box::new(config),
            is_networked: false,
            dials: Vec::new(),
            held_verdicts: None,
            password_checks: Vec::new(),
            audit: Vec::new(),
            held_tasks: None,
            bucket: SimBucket::default(),
            held_bucket_requests: None,
            bucket_fault: None,
            step_work_max: 0,
            starts: 0,
        };
        world.make_nodes(shards);
        world
    }

    fn make_nodes(&mut self, shards: u16) {
        self.starts = self.starts.wrapping_add(1);
        for shard in 0..shards {
            let mut config = ShardConfig::new(ShardId(shard), shards, CLUSTER, INCARNATION);
            // As in a real broker, each process has its own secret, and so its own journal ids.
            config.secret = corelog_protocol::secret::Secret::new([self.starts; 32]);
            config.lends_idle_memory = false;
            config.log.segment_bytes = 1 << 20;
            config.has_small_metadata = true;
            config.frame_bytes_max = 256 << 10;
            config.kafka_endpoint = Some(endpoint(0, NodeLayout::Brokers));
            (self.config)(&mut config);
            // A restarted process must not repeat its random numbers, because they make object names unique.
            let process =
                u64::from(config.broker.0 - 1) + 1_000 * u64::from(self.starts.wrapping_sub(1));
            let seed = 100 + u64::from(shard) + 1_000 * process;
            let mut memory = SimMemory::new(u64::from(shard));
            let receive = memory.allocate(RECEIVE_BYTES);
            self.nodes.push(Node {
                shard: Shard::new(config, Random::new(seed)),
                memory,
                effects: Effects::default(),
                receive,
                links: Vec::new(),
                files: BTreeMap::new(),
                turn: false,
                wake: None,
                is_ready: false,
                is_stopped: false,
            });
        }
    }

    pub fn start(&mut self) {
        for shard in 0..self.nodes.len() {
            self.events.push_back((shard, Event::Start));
        }
        self.run();
    }

    /// Kills the process, and starts a new one with this many shards.
    pub fn crash_and_restart(&mut self, shards: u16) {
        self.crash();
        self.make_nodes(shards);
        self.start();
    }

    /// Kills the process. Whatever the disk has completed is kept.
    pub fn crash(&mut self) {
        self.nodes.clear();
        self.events.clear();
        self.held.clear();
        self.flushes.clear();
        self.dials.clear();
        self.held_bucket_requests.iter_mut().for_each(Vec::clear);
    }

    /// Erases the disk. The broker must not be running.
    pub fn wipe(&mut self) {
        assert!(self.nodes.is_empty());
        self.files.clear();
    }

    pub fn tell(&mut self, shard: usize, event: Event) {
        self.events.push_back((shard, event));
        self.run();
    }

    /// Delivers everything that can happen without time passing.
    pub fn run(&mut self) {
        self.run_until(|_| false);
    }

    /// Like [`run`](Self::run), but stops after the step that makes a condition true.
    pub fn run_until(&mut self, mut is_reached: impl FnMut(&mut Self) -> bool) {
        for _ in 0..1_000_000 {
            if is_reached(self) {
                return;
            }
            if let Some((shard, event)) = self.events.pop_front() {
                self.step(shard, event);
            } else if !self.deliver_bytes() && !self.deliver_turn() {
                return;
            }
        }
        panic!("the shards never come to rest");
    }

    /// Advances time, waking each shard at the time that it requested.
    pub fn pass(&mut self, length: Nanos) {
        let end = self.now.monotonic + length;
        self.run();
        while let Some(at) = self.next_wake().filter(|at| *at <= end) {
            self.advance(at - self.now.monotonic);
            self.wake();
        }
        self.advance(end - self.now.monotonic);
    }

    /// The earliest time at which a shard wants to be woken or an fsync completes.
    pub fn next_wake(&self) -> Option<Monotonic> {
        let flush = self.flushes.front().map(|(at, ..)| *at);
        self.nodes.iter().filter_map(|node| node.wake).chain(flush).min()
    }

    /// Wakes the shard with the earliest requested wake time, if any.
    pub fn wake(&mut self) {
        let now = self.now.monotonic;
        if let Some((_, shard, op)) = self.flushes.pop_front_if(|(at, ..)| *at <= now) {
            return self.tell(shard, Event::Disk { op, done: DiskDone::Done });
        }
        let wakes = self.nodes.iter().enumerate().filter_map(|(at, node)| Some((node.wake?, at)));
        let Some((_, shard)) = wakes.min() else { return };
        self.nodes[shard].wake = None;
        self.tell(shard, Event::Woken);
    }

    pub fn advance(&mut self, length: Nanos) {
        self.now.monotonic = self.now.monotonic + length;
        self.now.wall.0 += length.as_millis() as i64;
    }

    fn deliver_turn(&mut self) -> bool {
        let Some(shard) = self.nodes.iter().position(|node| node.turn) else { return false };
        self.nodes[shard].turn = false;
        self.step(shard, Event::Turn);
        true
    }

    fn step(&mut self, shard: usize, event: Event) {
        self.now.monotonic.0 += 1_000;
        let node = &mut self.nodes[shard];
        if node.is_stopped {
            return;
        }
        let mut effects = std::mem::take(&mut node.effects);
        let work_before = node.shard.work().total();
        node.shard.step(self.now, event, &mut node.memory, &mut effects);
        self.step_work_max = self.step_work_max.max(node.shard.work().total() - work_before);
        self.carry_out_all(shard, effects);
    }

    fn carry_out_all(&mut self, shard: usize, mut effects: Effects) {
        let list = std::mem::take(&mut effects.list);
        let pieces: Vec<Piece> = effects.pieces.clone();
        effects.clear();
        self.nodes[shard].effects = effects;
        for effect in list {
            self.carry_out(shard, effect, &pieces);
        }
    }

    fn carry_out(&mut self, shard: usize, effect: Effect, pieces: &[Piece]) {
        let node = &mut self.nodes[shard];
        match effect {
            Effect::Receive { conn, target } => {
                let link = &mut node.links[conn.index as usize];
                link.is_shared = target.is_none();
                link.target = target;
            }
            Effect::Pause { conn } => {
                let link = &mut node.links[conn.index as usize];
                link.is_shared = false;
                link.target = None;
            }
            Effect::Send { conn, pieces: range } => {
                let pieces = pieces[range.start as usize..range.end as usize].to_vec();
                let link = &mut node.links[conn.index as usize];
                if link.is_stalled {
                    pieces.iter().for_each(|piece| node.memory.pin_piece(*piece));
                    link.stalled.push_back(pieces);
                } else {
                    link.inbox.extend(node.memory.take_pieces(pieces));
                    self.events.push_back((shard, Event::Sent { conn }));
                }
            }
            Effect::Prioritize { .. } | Effect::ResetOnClose { .. } => {}
            Effect::Close { conn, after_sends } => {
                let link = &mut node.links[conn.index as usize];
                if !link.is_closed && (link.stalled.is_empty() || !after_sends) {
                    self.hang_up_at(shard, conn.index as usize);
                }
            }
            Effect::Dial { dial, address, shard: wanted, .. } => match self.is_networked {
                true => self.dials.push(Dial { shard, dial, address, wanted }),
                // A standalone world has no other brokers.
                false => self.events.push_back((shard, Event::Dialed { dial, conn: None })),
            },
            Effect::Verify { conn, credential, .. } => self.verify(shard, conn, &credential),
            Effect::Disk { op, request } => {
                if self.is_disk_held && self.is_held(shard, &request) {
                    self.held.push_back((shard, op, request));
                } else if self.flush_time > Nanos(0) && matches!(request, DiskRequest::Flush { .. })
                {
                    self.flushes.push_back((self.now.monotonic + self.flush_time, shard, op));
                } else {
                    self.complete(shard, op, request);
                }
            }
            Effect::SendToShard { to, message } => {
                let from = ShardId(shard as u16);
                self.events.push_back((usize::from(to.0), Event::FromShard { from, message }));
            }
            Effect::Offload(task) => match &mut self.held_tasks {
                Some(held) => held.push((shard, task)),
                None => self.run_task(shard, task),
            },
            Effect::Bucket(pending) => match &mut self.held_bucket_requests {
                Some(held) => held.push((shard, *pending)),
                None => self.complete_bucket_request(shard, &pending),
            },
            Effect::Audit(event) => self.audit.push(*event),
            Effect::FlushAudit => self.events.push_back((shard, Event::AuditFlushed)),
            Effect::Turn => node.turn = true,
            Effect::Wake { at } => node.wake = Some(at),
            Effect::Ready => node.is_ready = true,
            Effect::Stopped => node.is_stopped = true,
        }
    }

    /// Does the work of a shard's helper thread. The shard is notified at the next [`run`](Self::run).
    pub fn run_task(&mut self, shard: usize, task: Task) {
        task.run();
        self.events.push_back((shard, Event::Offloaded));
    }

    /// The shard receives the result at the next [`run`](Self::run).
    pub fn complete_bucket_request(&mut self, shard: usize, pending: &PendingRequest) {
        let faulty = self.bucket_fault.as_mut().and_then(|fault| fault(&pending.request));
        let result = faulty.unwrap_or_else(|| self.bucket.execute(&pending.request, self.now.wall));
        self.events.push_back((shard, Event::Bucket { op: pending.op, result: Box::new(result) }));
    }

    /// Modifies a shard without an event, and executes its effects. Returns false if a message could not be sent.
    pub fn intervene(&mut self, shard: usize, intervention: Intervention<'_>) -> bool {
        let node = &mut self.nodes[shard];
        let mut effects = std::mem::take(&mut node.effects);
        let is_sent = node.shard.intervene(self.now, intervention, &mut node.memory, &mut effects);
        self.carry_out_all(shard, effects);
        self.run();
        is_sent
    }

    /// Returns the lane and cluster faults that the shards report to the broker's health checks.
    pub fn faults(&mut self) -> Vec<Fault> {
        let now = self.now;
        let faults_of =
            |node: &mut Node| node.shard.observe(now, &mut node.memory, Depth::Lanes).faults;
        self.nodes.iter_mut().flat_map(faults_of).collect()
    }

    /// Returns the group, queue and transaction faults that the shards report to the broker's health checks.
    pub fn consumer_faults(&mut self) -> Vec<Fault> {
        let mut faults = Vec::new();
        for node in &mut self.nodes {
            let depth = Depth::Inventory { groups_max: 0 };
            let observation = node.shard.observe(self.now, &mut node.memory, depth);
            faults.extend(observation.inventory.expect("a complete inventory").consumer_faults);
        }
        faults
    }

    pub fn counter(&self, shard: usize, name: &str) -> u64 {
        let mut found = None;
        self.nodes[shard].shard.counters().each(|known, value| {
            if known == name {
                found = Some(value);
            }
        });
        found.expect("a counter of this name")
    }

    /// Number of write groups and fragments across all of the shard's lanes.
    pub fn commits(&self, shard: usize) -> u64 {
        let lanes = self.nodes[shard].shard.lane_counters();
        lanes.map(|(_, counters)| counters.commits + counters.fragments).sum()
    }
}
