//! A broker of a few shards on one thread, with a disk that works at once unless it is held, and
//! clients that are lists of bytes. No chance in it: for that there is the simulator.

mod disk;
mod frames;
mod kafka;
mod links;
mod login;

use std::collections::{BTreeMap, VecDeque};

use corelog_base::io::bucket::{BucketOrder, BucketResult};
use corelog_base::io::disk::{DiskDone, DiskOrder, DiskPath, FileId, OpId};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::io::random::Random;
use corelog_base::io::task::Task;
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_base::limits::RECEIVE_BYTES;
use corelog_controller::nodes::NodeLayout;
use corelog_health::observation::Depth;
use corelog_health::report::Fault;
use corelog_history::PendingOrder;
use corelog_protocol::ids::{ClusterId, Incarnation, LaneId, ShardId};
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

/// Returns the result of an order to the bucket, or `None` to let the bucket carry it out.
pub type BucketFault = Box<dyn FnMut(&BucketOrder) -> Option<BucketResult>>;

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
    /// Completions wait here while the disk is held.
    pub is_disk_held: bool,
    /// While the disk is held: holds only orders for files of this lane.
    pub held_lane: Option<LaneId>,
    held: VecDeque<(usize, OpId, DiskOrder)>,
    /// Duration of each flush. With it, a test can count the flushes that a request waits for in a row.
    pub flush_time: Nanos,
    /// The flushes in progress, each with the time of its completion. Oldest first.
    flushes: VecDeque<(Monotonic, usize, OpId)>,
    pub fail_writes: bool,
    /// Capacity of the disk. Less than its present content means that nothing more fits.
    pub disk_bytes_max: u64,
    config: Box<dyn Fn(&mut ShardConfig)>,
    /// The owner of this world answers its dials.
    pub is_networked: bool,
    dials: Vec<Dial>,
    /// While present, the results of `Effect::Verify` wait here, each with its shard.
    pub held_verdicts: Option<Vec<(usize, Event)>>,
    /// The events that the shards have reported for the audit log.
    pub audit: Vec<AuditEvent>,
    /// While present, the tasks of `Effect::Offload` wait here, each with its shard.
    pub held_tasks: Option<Vec<(usize, Task)>>,
    pub bucket: SimBucket,
    /// While present, orders to the bucket wait here, each with its shard.
    pub held_bucket_orders: Option<Vec<(usize, PendingOrder)>>,
    /// If present, this carries out the orders to the bucket.
    pub bucket_fault: Option<BucketFault>,
    /// The most work that a shard has counted in one step.
    pub step_work_max: u64,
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
            audit: Vec::new(),
            held_tasks: None,
            bucket: SimBucket::default(),
            held_bucket_orders: None,
            bucket_fault: None,
            step_work_max: 0,
        };
        world.make_nodes(shards);
        world
    }

    fn make_nodes(&mut self, shards: u16) {
        for shard in 0..shards {
            let mut config = ShardConfig::new(ShardId(shard), shards, CLUSTER, INCARNATION);
            config.lends_idle_memory = false;
            config.log.segment_bytes = 1 << 20;
            config.has_small_metadata = true;
            config.frame_bytes_max = 256 << 10;
            config.kafka_endpoint = Some(endpoint(0, NodeLayout::Brokers));
            (self.config)(&mut config);
            let seed = 100 + u64::from(shard) + 1_000 * u64::from(config.broker.0 - 1);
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

    /// The process ends without a word, and another starts with this many shards.
    pub fn crash_and_restart(&mut self, shards: u16) {
        self.crash();
        self.make_nodes(shards);
        self.start();
    }

    /// The process ends without a word. What the disk has done stays.
    pub fn crash(&mut self) {
        self.nodes.clear();
        self.events.clear();
        self.held.clear();
        self.flushes.clear();
        self.dials.clear();
        self.held_bucket_orders.iter_mut().for_each(Vec::clear);
    }

    /// The disk is empty from now on. Of a broker that does not run.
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

    /// As [`run`](Self::run), but stops after the step that makes a condition true.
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

    /// Lets time pass, waking the shards when they asked to be.
    pub fn pass(&mut self, length: Nanos) {
        let end = self.now.monotonic + length;
        self.run();
        while let Some(at) = self.next_wake().filter(|at| *at <= end) {
            self.advance(at - self.now.monotonic);
            self.wake();
        }
        self.advance(end - self.now.monotonic);
    }

    /// When the first of the shards asked to be woken, or a flush completes.
    pub fn next_wake(&self) -> Option<Monotonic> {
        let flush = self.flushes.front().map(|(at, ..)| *at);
        self.nodes.iter().filter_map(|node| node.wake).chain(flush).min()
    }

    /// Wakes the one that asked for the earliest time, if any did.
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
        let list: Vec<Effect> = effects.list.drain(..).collect();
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
                    pieces.iter().for_each(|piece| node.memory.pin(piece.slot));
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
                // A world of its own has no other broker.
                false => self.events.push_back((shard, Event::Dialed { dial, conn: None })),
            },
            Effect::Verify { conn, credential, .. } => self.verify(shard, conn, &credential),
            Effect::Disk { op, order } => {
                if self.is_disk_held && self.is_held(shard, &order) {
                    self.held.push_back((shard, op, order));
                } else if self.flush_time > Nanos(0) && matches!(order, DiskOrder::Flush { .. }) {
                    self.flushes.push_back((self.now.monotonic + self.flush_time, shard, op));
                } else {
                    self.complete(shard, op, order);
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
            Effect::Bucket(pending) => match &mut self.held_bucket_orders {
                Some(held) => held.push((shard, *pending)),
                None => self.complete_bucket_order(shard, &pending),
            },
            Effect::Audit(event) => self.audit.push(*event),
            Effect::Turn => node.turn = true,
            Effect::Wake { at } => node.wake = Some(at),
            Effect::Ready => node.is_ready = true,
            Effect::Stopped => node.is_stopped = true,
        }
    }

    /// Does the work of a shard's helper thread. The shard learns of it at the next [`run`](Self::run).
    pub fn run_task(&mut self, shard: usize, task: Task) {
        task.run();
        self.events.push_back((shard, Event::Offloaded));
    }

    /// The shard learns of the result at the next [`run`](Self::run).
    pub fn complete_bucket_order(&mut self, shard: usize, pending: &PendingOrder) {
        let faulty = self.bucket_fault.as_mut().and_then(|fault| fault(&pending.order));
        let result = faulty.unwrap_or_else(|| self.bucket.execute(&pending.order, self.now.wall));
        self.events.push_back((shard, Event::Bucket { op: pending.op, result: Box::new(result) }));
    }

    /// Changes a shard without an event, and carries out its effects. Returns false if a message could not be sent.
    pub fn intervene(&mut self, shard: usize, intervention: Intervention<'_>) -> bool {
        let node = &mut self.nodes[shard];
        let mut effects = std::mem::take(&mut node.effects);
        let is_sent = node.shard.intervene(self.now, intervention, &mut node.memory, &mut effects);
        self.carry_out_all(shard, effects);
        self.run();
        is_sent
    }

    /// Returns the faults of groups, queues and transactions that the shards report for the broker's health.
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

    /// Commits of all the shard's lanes.
    pub fn commits(&self, shard: usize) -> u64 {
        let lanes = self.nodes[shard].shard.lane_counters();
        lanes.map(|(_, counters)| counters.commits).sum()
    }
}
