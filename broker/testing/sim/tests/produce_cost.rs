//! Measures the cost of a batch in `Shard::step`, without sockets and disks. In steady state a batch needs no
//! heap allocation, which is asserted. The time is only printed. To see it: `cargo test
//! -p corelog-sim --test produce_cost -- --nocapture`

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use corelog_base::io::connection::{CertificateNames, Conn, KeyHolder, RemoteAddr, Transport};
use corelog_base::io::disk::{DiskDone, DiskError, DiskRequest};
use corelog_base::io::memory::{Memory, Piece, Slot, slot_bytes};
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Now, Wall};
use corelog_base::limits::JOURNAL_BYTES_MAX;
use corelog_protocol::Durability;
use corelog_protocol::access::{
    Operation, Pattern, Principal, Quota, QuotaKind, ResourceKind, Rule,
};
use corelog_protocol::ids::{ClusterId, Incarnation, PartitionId, ShardId};
use corelog_protocol::message::{AccessChange, AccessEdit, Encoder, Hello};
use corelog_protocol::produce::Produce;
use corelog_shard::effect::{Effect, Effects};
use corelog_shard::event::{Accepted, Event};
use corelog_shard::{SecurityConfig, Shard, ShardConfig};
use corelog_sim::scene::{batch, produce_with, security, topic_create};

/// An allocator that counts the allocations of each thread.
struct Counting;

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

// SAFETY: every call is forwarded to the system allocator, and counting does not touch the heap.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.with(|count| count.set(count.get() + 1));
        // SAFETY: the caller upholds `alloc`'s contract, which is identical.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds `dealloc`'s contract, which is identical.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static COUNTING: Counting = Counting;

fn allocations() -> u64 {
    ALLOCATIONS.with(Cell::get)
}

/// Buffers in plain memory, with free lists by size.
#[derive(Default)]
struct Pool {
    slots: Vec<(Box<[u8]>, u32)>,
    free: [Vec<u32>; 32],
    used: usize,
}

impl Memory for Pool {
    fn allocate(&mut self, bytes: usize) -> Slot {
        let bytes = slot_bytes(bytes);
        self.used += bytes;
        let class = bytes.trailing_zeros() as usize;
        let index = self.free[class].pop().unwrap_or_else(|| {
            self.slots.push((vec![0; bytes].into_boxed_slice(), 0));
            self.slots.len() as u32 - 1
        });
        self.slots[index as usize].1 = 1;
        Slot { index, generation: 0 }
    }
    fn capacity(&self, slot: Slot) -> usize {
        self.bytes(slot).len()
    }
    fn bytes(&self, slot: Slot) -> &[u8] {
        &self.slots[slot.index as usize].0
    }
    fn bytes_mut(&mut self, slot: Slot) -> &mut [u8] {
        &mut self.slots[slot.index as usize].0
    }
    fn pair(&mut self, source: Slot, target: Slot) -> (&[u8], &mut [u8]) {
        let indexes = [source.index as usize, target.index as usize];
        let [source, target] = self.slots.get_disjoint_mut(indexes).expect("two slots");
        (&source.0, &mut target.0)
    }
    fn retain(&mut self, slot: Slot) {
        self.slots[slot.index as usize].1 += 1;
    }
    fn release(&mut self, slot: Slot) {
        let (bytes, references) = &mut self.slots[slot.index as usize];
        *references -= 1;
        if *references == 0 {
            self.used -= bytes.len();
            self.free[bytes.len().trailing_zeros() as usize].push(slot.index);
        }
    }
    fn used_bytes(&self) -> usize {
        self.used
    }
}

/// A shard with a simulated disk that completes every request immediately.
struct Rig {
    shard: Shard,
    pool: Pool,
    effects: Effects,
    receive: Slot,
    /// Target of the last `Effect::Receive`. Only meaningful with one connection.
    target: Option<Piece>,
    now: Now,
    events: VecDeque<Event>,
    wants_turn: bool,
    is_ready: bool,
    in_step: Duration,
    allocated_in_step: u64,
    sends: u64,
    writes: u64,
}

impl Rig {
    fn new() -> Self {
        Self::with(None)
    }

    fn with(security: Option<SecurityConfig>) -> Self {
        let mut config = ShardConfig::new(ShardId(0), 1, ClusterId(1), Incarnation(1));
        config.security = security;
        config.log.segment_bytes = 64 << 20;
        config.journal_bytes = Some(JOURNAL_BYTES_MAX);
        // A small tail cache fills quickly, after which its buffers are reused.
        config.memory_bytes = 16 << 20;
        let mut pool = Pool::default();
        let receive = pool.allocate(64 << 10);
        let mut rig = Self {
            shard: Shard::new(config, Random::new(1)),
            pool,
            effects: Effects::default(),
            receive,
            target: None,
            now: Now { monotonic: Monotonic(1), wall: Wall(1_700_000_000_000) },
            events: VecDeque::from([Event::Start]),
            wants_turn: false,
            is_ready: false,
            in_step: Duration::ZERO,
            allocated_in_step: 0,
            sends: 0,
            writes: 0,
        };
        rig.run();
        assert!(rig.is_ready);
        rig
    }

    fn run(&mut self) {
        loop {
            let event = match self.events.pop_front() {
                Some(event) => event,
                None if std::mem::take(&mut self.wants_turn) => Event::Turn,
                None => return,
            };
            self.step(event);
        }
    }

    fn step(&mut self, event: Event) {
        self.now.monotonic.0 += 1_000;
        let before = allocations();
        let start = Instant::now();
        self.shard.step(self.now, event, &mut self.pool, &mut self.effects);
        self.in_step += start.elapsed();
        self.allocated_in_step += allocations() - before;
        for effect in self.effects.list.drain(..) {
            match effect {
                Effect::Send { conn, pieces } => {
                    self.sends += 1;
                    for piece in &self.effects.pieces[pieces.start as usize..pieces.end as usize] {
                        self.pool.release(piece.slot);
                    }
                    self.events.push_back(Event::Sent { conn });
                }
                Effect::Disk { op, request } => {
                    let done = match request {
                        DiskRequest::Write { slot, .. } => {
                            self.writes += 1;
                            self.pool.release(slot);
                            DiskDone::Done
                        }
                        DiskRequest::Open { .. } => DiskDone::Failed(DiskError::Missing),
                        DiskRequest::List { .. } => DiskDone::Listed { files: Vec::new() },
                        DiskRequest::Space { .. } => DiskDone::Space { free_bytes: 1 << 40 },
                        _ => DiskDone::Done,
                    };
                    self.events.push_back(Event::Disk { op, done });
                }
                Effect::Receive { target, .. } => self.target = target,
                Effect::FlushAudit => self.events.push_back(Event::AuditFlushed),
                Effect::Turn => self.wants_turn = true,
                Effect::Ready => self.is_ready = true,
                _ => {}
            }
        }
        self.effects.clear();
    }

    fn receive(&mut self, conn: Conn, bytes: &[u8]) {
        self.pool.bytes_mut(self.receive)[..bytes.len()].copy_from_slice(bytes);
        let piece = Piece::new(self.receive, 0, bytes.len());
        self.step(Event::Received { conn, piece });
    }

    /// Delivers a large frame as the driver does: in pieces, each into the target that the shard has named, if any.
    fn receive_in_pieces(&mut self, conn: Conn, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let shared = Piece::new(self.receive, 0, self.pool.capacity(self.receive));
            let room = self.target.take().unwrap_or(shared);
            let (first, rest) = bytes.split_at(bytes.len().min(room.len as usize));
            let piece = Piece { len: first.len() as u32, ..room };
            self.pool.bytes_mut(piece.slot)[piece.range()].copy_from_slice(first);
            self.step(Event::Received { conn, piece });
            self.run();
            bytes = rest;
        }
    }

    fn connect(&mut self, index: u32) -> Conn {
        self.connect_with(index, Transport::Plain)
    }

    fn connect_with(&mut self, index: u32, transport: Transport) -> Conn {
        let conn = Conn { index, generation: 1 };
        let peer = RemoteAddr { address: [0; 16], port: 1 };
        self.step(Event::Opened(Accepted::new(conn, peer, transport)));
        let hello = Encoder::new().encode(&Hello::new("cost"), 1).to_vec();
        self.receive(conn, &hello);
        self.run();
        conn
    }
}

fn measure(level: Durability, connections: u32, in_flight: usize, warm: u64, rounds: u64) {
    let mut rig = Rig::new();
    let conns: Vec<Conn> = (0..connections).map(|index| rig.connect(index)).collect();
    let create = Encoder::new().encode(&topic_create("cost", 2), 2).to_vec();
    rig.receive(conns[0], &create);
    rig.run();
    let batch = batch(&"x".repeat(100), 1);
    let frames = |conn: &Conn| -> Vec<u8> {
        let partition = PartitionId(1 + conn.index % 2);
        let produce = Produce { timeout_ms: 1_000, ..Produce::new(partition, level) };
        (0..in_flight as u64).flat_map(|at| produce_with(produce, at, &batch)).collect()
    };
    let inputs: Vec<Vec<u8>> = conns.iter().map(frames).collect();
    let round = |rig: &mut Rig| {
        for (conn, input) in conns.iter().zip(&inputs) {
            rig.receive(*conn, input);
        }
        rig.run();
    };
    // Warm-up: queues and pools reach their final size, the tail cache fills, and segments are prepared.
    for _ in 0..warm {
        round(&mut rig);
    }
    let before = rig.shard.counters().clone();
    let (sends, writes) = (rig.sends, rig.writes);
    rig.in_step = Duration::ZERO;
    rig.allocated_in_step = 0;
    for _ in 0..rounds {
        round(&mut rig);
    }
    let after = rig.shard.counters();
    let messages = after.batches_in - before.batches_in;
    assert_eq!(messages, rounds * u64::from(connections) * in_flight as u64);
    let acked = if level.is_acknowledged() { messages } else { 0 };
    assert_eq!(after.acks_out - before.acks_out, acked);
    println!(
        "{level:>14}, {connections:>3} connections x {in_flight:>2}: {:>6.1} ns per message in step, \
         {:.4} allocations, {:.3} sends, {:.4} writes",
        rig.in_step.as_nanos() as f64 / messages as f64,
        rig.allocated_in_step as f64 / messages as f64,
        (rig.sends - sends) as f64 / messages as f64,
        (rig.writes - writes) as f64 / messages as f64,
    );
    // An occasional new segment needs allocations; a batch does not.
    assert!(
        rig.allocated_in_step * 100 < messages,
        "{} allocations for {messages} messages",
        rig.allocated_in_step
    );
}

#[test]
fn produce_does_not_allocate_in_steady_state() {
    for level in [Durability::QuorumDurable, Durability::LeaderMemory, Durability::None] {
        // Small batches share their write groups, so it takes many of them to fill the tail cache.
        measure(level, 1, 1, 30_000, 40_000);
        measure(level, 16, 16, 200, 200);
        measure(level, 200, 4, 60, 60);
    }
}

#[test]
fn batch_larger_than_the_receive_buffer_does_not_allocate_in_steady_state() {
    const BATCHES: u64 = 1_000;
    let mut rig = Rig::new();
    let conn = rig.connect(0);
    let create = Encoder::new().encode(&topic_create("cost", 1), 2).to_vec();
    rig.receive_in_pieces(conn, &create);
    let head = Produce::new(PartitionId(1), Durability::LeaderDurable);
    let frame = produce_with(head, 3, &batch(&"x".repeat(1024), 64));
    // Warm-up: the tail cache fills, and segments reach their full size.
    for _ in 0..2 * BATCHES {
        rig.receive_in_pieces(conn, &frame);
    }
    rig.allocated_in_step = 0;
    for _ in 0..BATCHES {
        rig.receive_in_pieces(conn, &frame);
    }
    assert_eq!(rig.shard.counters().acks_out, 3 * BATCHES);
    // These batches fill one segment, and a segment roll makes about forty allocations.
    let allocated = rig.allocated_in_step;
    assert!(allocated * 20 < BATCHES, "{allocated} allocations for {BATCHES} batches");
}

#[test]
fn check_of_a_batch_does_not_allocate() {
    assert_user_produces_without_allocation(&[]);
}

#[test]
fn quotas_of_a_batch_do_not_allocate() {
    let quota = |kind| {
        AccessEdit::SetQuota(Quota { entity: Principal::everyone().into(), kind, limit: 1 << 30 })
    };
    let kinds = QuotaKind::ALL.into_iter().filter(|kind| *kind != QuotaKind::Disk);
    assert_user_produces_without_allocation(&kinds.map(quota).collect::<Vec<_>>());
}

fn assert_user_produces_without_allocation(quotas: &[AccessEdit]) {
    // The warm-up fills the tail cache. A segment roll makes about forty allocations.
    const BATCHES: u64 = 30_000;
    let mut rig = Rig::with(Some(security()));
    let superuser = rig.connect_with(0, Transport::ClusterKey(KeyHolder::Superuser));
    let principal = Principal::certificate("CN=shop").unwrap();
    let rule =
        Rule::allow(principal, Operation::Write, ResourceKind::Topic, Pattern::from_text("co*"));
    let grant = AccessChange { edits: [&[AccessEdit::AddRule(rule)], quotas].concat() };
    rig.receive_in_pieces(superuser, Encoder::new().encode(&grant, 2));
    rig.receive_in_pieces(superuser, Encoder::new().encode(&topic_create("cost", 1), 3));
    let certificate = Transport::ClientCertificate {
        names: CertificateNames::for_test("CN=shop"),
        expires_at: Wall(i64::MAX),
    };
    let conn = rig.connect_with(1, certificate);
    let head = Produce::new(PartitionId(1), Durability::QuorumDurable);
    let frame = produce_with(head, 4, &batch(&"x".repeat(100), 1));
    // The first round is the warm-up.
    for _ in 0..2 {
        rig.allocated_in_step = 0;
        for _ in 0..BATCHES {
            rig.receive_in_pieces(conn, &frame);
        }
    }
    assert_eq!(rig.shard.counters().acks_out, 2 * BATCHES);
    let allocated = rig.allocated_in_step;
    assert!(allocated * 100 < BATCHES, "{allocated} allocations for {BATCHES} batches");
}
