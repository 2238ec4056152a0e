//! Runs one shard without an operating system: memory comes from a pool, the disk confirms everything and stores
//! nothing, and there is one connection. So the allocations of a step can be counted alone.

use std::collections::VecDeque;

use anyhow::{Context, Result, bail, ensure};
use corelog_base::io::connection::{Conn, RemoteAddr};
use corelog_base::io::disk::{DiskDone, DiskError, DiskOrder, OpId};
use corelog_base::io::memory::{Memory, Piece, Slot, slot_bytes};
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Now, Wall};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{ClusterId, Incarnation, PartitionId, ShardId};
use corelog_protocol::message::{TopicCreate, TopicCreateReply, TopicSettings};
use corelog_shard::Shard;
use corelog_shard::config::ShardConfig;
use corelog_shard::effect::{Effect, Effects};
use corelog_shard::event::Event;

use super::counting::{self, Allocations};
use crate::load::wire::{self, Reply};

/// Number of possible slot sizes, which are powers of two.
const SIZES: usize = 32;

/// Reuses slots of the same size, so that it allocates nothing after a while.
#[derive(Default)]
struct Pool {
    slots: Vec<PoolSlot>,
    /// Free slots by size, as a power of two.
    free: [Vec<u32>; SIZES],
    used: usize,
}

struct PoolSlot {
    bytes: Vec<u8>,
    generation: u32,
    references: u32,
}

impl Pool {
    fn slot(&self, slot: Slot) -> &PoolSlot {
        let found = &self.slots[slot.index as usize];
        assert!(found.generation == slot.generation && found.references > 0, "a stale slot");
        found
    }
}

impl Memory for Pool {
    fn allocate(&mut self, bytes: usize) -> Slot {
        let size = slot_bytes(bytes);
        self.used += size;
        if let Some(index) = self.free[size.ilog2() as usize].pop() {
            let slot = &mut self.slots[index as usize];
            slot.generation += 1;
            slot.references = 1;
            return Slot { index, generation: slot.generation };
        }
        self.slots.push(PoolSlot { bytes: vec![0; size], generation: 0, references: 1 });
        Slot { index: self.slots.len() as u32 - 1, generation: 0 }
    }

    fn capacity(&self, slot: Slot) -> usize {
        self.slot(slot).bytes.len()
    }

    fn bytes(&self, slot: Slot) -> &[u8] {
        &self.slot(slot).bytes
    }

    fn bytes_mut(&mut self, slot: Slot) -> &mut [u8] {
        self.slot(slot);
        &mut self.slots[slot.index as usize].bytes
    }

    fn pair(&mut self, source: Slot, target: Slot) -> (&[u8], &mut [u8]) {
        self.slot(source);
        self.slot(target);
        let indices = [source.index as usize, target.index as usize];
        let [source, target] = self.slots.get_disjoint_mut(indices).expect("two different slots");
        (&source.bytes, &mut target.bytes)
    }

    fn retain(&mut self, slot: Slot) {
        self.slot(slot);
        self.slots[slot.index as usize].references += 1;
    }

    fn release(&mut self, slot: Slot) {
        self.slot(slot);
        let found = &mut self.slots[slot.index as usize];
        found.references -= 1;
        if found.references == 0 {
            let size = found.bytes.len();
            self.used -= size;
            self.free[size.ilog2() as usize].push(slot.index);
        }
    }

    fn used_bytes(&self) -> usize {
        self.used
    }
}

const CONN: Conn = Conn { index: 0, generation: 0 };

/// A shard with its pool, disk and connection.
pub struct Solo {
    shard: Shard,
    pool: Pool,
    effects: Effects,
    /// Buffer for received bytes, unless the shard names a target.
    shared: Slot,
    target: Option<Piece>,
    is_paused: bool,
    events: VecDeque<Event>,
    wants_turn: bool,
    wake: Option<Monotonic>,
    clock: u64,
    is_ready: bool,
    /// Bytes that the shard has sent since the last request.
    sent: Vec<u8>,
    pub counts: Counts,
}

/// Counts of all steps so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub allocated: Allocations,
    pub steps: u64,
    pub writes: u64,
    /// Created files.
    pub segments: u64,
}

impl Solo {
    /// Starts a shard on an empty disk, opens a connection, and exchanges hellos.
    pub fn start() -> Result<Self> {
        let mut config = ShardConfig::new(ShardId(0), 1, ClusterId(1), Incarnation(1));
        config.lanes_per_shard = 1;
        let mut pool = Pool::default();
        let shared = pool.allocate(corelog_base::limits::RECEIVE_BYTES);
        let mut solo = Self {
            shard: Shard::new(config, Random::new(1)),
            pool,
            effects: Effects::default(),
            shared,
            target: None,
            is_paused: true,
            events: VecDeque::new(),
            wants_turn: false,
            wake: None,
            clock: 1,
            is_ready: false,
            sent: Vec::new(),
            counts: Counts::default(),
        };
        solo.events.push_back(Event::Start);
        solo.settle();
        ensure!(solo.is_ready, "the shard did not recover from an empty disk");
        let peer = RemoteAddr { address: [0; 16], port: 1 };
        solo.events.push_back(Event::Opened { conn: CONN, peer });
        solo.settle();
        solo.deliver(&wire::opening(ShardId(0))[wire::PREAMBLE_BYTES..])?;
        Ok(solo)
    }

    /// Creates a topic with one partition.
    pub fn create_topic(&mut self) -> Result<PartitionId> {
        self.sent.clear();
        let settings = TopicSettings::unlimited(1);
        let request = TopicCreate { name: "cost".to_owned(), settings, timeout_ms: 0 };
        let mut bytes = Vec::new();
        request.encode(1, &mut bytes);
        self.deliver(&bytes)?;
        let control = wire::read_control(&mut &self.sent[..], FrameKind::TopicCreateReply)?;
        let reply = TopicCreateReply::decode(&control)?;
        let place = reply.topic.places.first();
        place.map(|place| place.partition).context("no partition")
    }

    /// Delivers a produce frame, and checks its acknowledgment.
    pub fn produce(&mut self, frame: &mut [u8], correlation: u64) -> Result<()> {
        self.sent.clear();
        wire::set_correlation(frame, correlation);
        self.deliver(frame)?;
        match wire::reply(&self.sent)? {
            Some((Reply::Ack { correlation: of, .. }, _)) if of == correlation => Ok(()),
            other => bail!("ack expected, got {other:?}"),
        }
    }

    /// Delivers bytes over the connection, as many at a time as the shard has room for, and runs all steps that follow.
    fn deliver(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            ensure!(!self.is_paused, "the shard does not read");
            let shared = Piece::new(self.shared, 0, self.pool.capacity(self.shared));
            let room = self.target.take().unwrap_or(shared);
            let count = bytes.len().min(room.len as usize);
            let piece = Piece { len: count as u32, ..room };
            self.pool.bytes_mut(piece.slot)[piece.range()].copy_from_slice(&bytes[..count]);
            bytes = &bytes[count..];
            self.events.push_back(Event::Received { conn: CONN, piece });
            self.settle();
        }
        Ok(())
    }

    /// Runs steps until the shard is idle. Deadlines within the next second count only before it is ready.
    fn settle(&mut self) {
        for _ in 0..1_000_000 {
            if let Some(event) = self.events.pop_front() {
                self.step(event);
            } else if std::mem::take(&mut self.wants_turn) {
                self.step(Event::Turn);
            } else if self.wake.is_some_and(|wake| wake.0 <= self.clock + 1_000_000_000)
                && !self.is_ready
            {
                self.clock = self.clock.max(self.wake.take().map_or(0, |wake| wake.0));
                self.step(Event::Woken);
            } else {
                return;
            }
        }
        panic!("the shard never becomes idle");
    }

    fn step(&mut self, event: Event) {
        self.clock += 1000;
        let now = Now { monotonic: Monotonic(self.clock), wall: Wall(1_700_000_000_000) };
        let before = counting::of_this_thread();
        self.shard.step(now, event, &mut self.pool, &mut self.effects);
        let cost = counting::of_this_thread().since(before);
        self.counts.allocated.count += cost.count;
        self.counts.allocated.bytes += cost.bytes;
        self.counts.steps += 1;
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.list.drain(..) {
            self.carry_out(effect, &effects.pieces);
        }
        effects.clear();
        self.effects = effects;
    }

    fn carry_out(&mut self, effect: Effect, pieces: &[Piece]) {
        match effect {
            Effect::Receive { target, .. } => {
                self.target = target;
                self.is_paused = false;
            }
            Effect::Pause { .. } => self.is_paused = true,
            Effect::Send { conn, pieces: range } => {
                for piece in &pieces[range.start as usize..range.end as usize] {
                    self.sent.extend_from_slice(self.pool.piece(*piece));
                    self.pool.release(piece.slot);
                }
                self.events.push_back(Event::Sent { conn });
            }
            Effect::Disk { op, order } => self.disk(op, order),
            Effect::Turn => self.wants_turn = true,
            Effect::Wake { at } => self.wake = Some(at),
            Effect::Ready => self.is_ready = true,
            Effect::Close { conn, .. } => self.events.push_back(Event::Closed { conn }),
            Effect::Stopped | Effect::SendToShard { .. } | Effect::Dial { .. } => {}
        }
    }

    fn disk(&mut self, op: OpId, order: DiskOrder) {
        let done = match order {
            DiskOrder::List { .. } => DiskDone::Listed { files: Vec::new() },
            DiskOrder::Open { .. } => DiskDone::Failed(DiskError::Missing),
            DiskOrder::Space { .. } => DiskDone::Space { free_bytes: 1 << 40 },
            DiskOrder::Create { .. } => {
                self.counts.segments += 1;
                DiskDone::Done
            }
            DiskOrder::Read { slot, len, .. } => {
                self.pool.bytes_mut(slot)[..len as usize].fill(0);
                DiskDone::Done
            }
            DiskOrder::Write { slot, .. } => {
                self.counts.writes += 1;
                self.pool.release(slot);
                DiskDone::Done
            }
            _ => DiskDone::Done,
        };
        self.events.push_back(Event::Disk { op, done });
    }
}
