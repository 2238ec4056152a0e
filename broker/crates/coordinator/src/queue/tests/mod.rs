//! Tests of one queue without a shard. This file contains their shared rig.

mod delays;
mod leasing;
mod model;
mod order;
mod unreadable;

use std::collections::BTreeSet;

use corelog_api::Subject;
use corelog_base::io::time::Wall;
use corelog_protocol::batch::{BatchBuilder, BatchView, Header, NewRecord};
use corelog_protocol::message::queue_headers::DELAY_MS;
use corelog_protocol::message::{AckAction, LeaseEnd, QueueAck, QueueStatus};

use super::*;
use crate::journal::decode_batch;

/// A queue with its two partitions in memory.
struct Rig {
    queue: Queue,
    world: Surroundings,
    /// Offsets, append time and bytes of each batch.
    batches: Vec<(Range<Offset>, Wall, Vec<u8>)>,
    state: Vec<Vec<u8>>,
    reads: usize,
    /// The id of the latest lease.
    lease_id: u64,
    dead_letters: BTreeSet<u64>,
}

#[derive(Default)]
struct Surroundings {
    now: Now,
    readable: Range<Offset>,
    journal: Journal,
    /// `None` means more than any test needs.
    state_bytes: Option<usize>,
    record_bytes: Option<usize>,
}

const WORKERS: Interest =
    Interest { has_workers: true, has_idle_workers: false, is_observed: false };

impl Surroundings {
    fn cx(&mut self) -> Context<'_> {
        let budget = Budget {
            window_bytes: 1 << 30,
            state_bytes: self.state_bytes.unwrap_or(1 << 30),
            record_bytes: self.record_bytes.unwrap_or(1 << 20),
        };
        Context {
            now: self.now,
            readable: self.readable.clone(),
            jumps: Default::default(),
            partition: PartitionId(1),
            budget,
            journal: &mut self.journal,
            high_watermark: Offset(0),
        }
    }
}

impl Rig {
    fn new(settings: QueueSettings) -> Self {
        let mut world = Surroundings::default();
        let queue = Queue::create(
            &mut world.cx(),
            "q".into(),
            Progress::default(),
            settings,
            Subject::UNSECURED,
            Offset(0),
        );
        Self {
            queue,
            world,
            batches: Vec::new(),
            state: Vec::new(),
            reads: 0,
            lease_id: 0,
            dead_letters: BTreeSet::new(),
        }
    }

    /// Appends a batch of records with these keys and delays.
    fn send(&mut self, records: &[(Option<u8>, i64)]) {
        let mut batch = BatchBuilder::new(1 << 20, 1_000);
        for (key, delay) in records {
            let delay = delay.to_string();
            let headers = [Header { name: DELAY_MS, value: Some(delay.as_bytes()) }];
            batch
                .push(&NewRecord {
                    key: key.as_ref().map(std::slice::from_ref),
                    headers: &headers,
                    ..NewRecord::default()
                })
                .unwrap();
        }
        let base = self.world.readable.end;
        self.world.readable.end = base.advance(records.len() as u64);
        self.batches.push((
            base..self.world.readable.end,
            self.world.now.wall,
            batch.take(Vec::new()),
        ));
    }

    fn pass(&mut self, ms: u64) {
        self.world.now.monotonic.0 += ms * 1_000_000;
        self.world.now.wall.0 += ms as i64;
    }

    /// Serves one read. Returns false if the queue has requested none.
    fn step(&mut self) -> bool {
        let cx = &mut self.world.cx();
        self.queue.refresh(cx, WORKERS);
        self.queue.finish_rejections(cx, |letter| {
            self.dead_letters.insert(letter.record.offset.0).then_some(Copied::Whole)
        });
        let Some(WantedRead { from, .. }) = self.queue.next_read(cx, true) else {
            return false;
        };
        assert!(from >= self.queue.window.reachable_start());
        let (offsets, time, bytes) =
            &self.batches[self.batches.partition_point(|(offsets, ..)| offsets.end <= from)];
        self.queue.on_batch(
            cx,
            from..offsets.end,
            offsets.start,
            *time,
            &BatchView::check_header(bytes).unwrap(),
            None,
        );
        self.reads += 1;
        assert!(self.reads < 1_000_000, "the queue reads without end");
        true
    }

    /// Leases records, with as few reads as the queue allows.
    fn fetch(&mut self, fetcher: Fetcher, records_max: u32) -> Grant {
        self.queue.refresh(&mut self.world.cx(), WORKERS);
        while (self.queue.is_rejecting()
            || self.queue.availability_for(&self.world.cx(), fetcher) == Availability::Reading)
            && self.step()
        {}
        let grant = self.queue.lease(&mut self.world.cx(), fetcher, records_max, usize::MAX);
        self.queue.on_delivered(self.world.now.monotonic, &grant);
        self.lease_id = grant.id;
        grant
    }

    /// Takes a detached lease on one record. Returns its offset and delivery count.
    fn lease(&mut self) -> Option<(u64, u32)> {
        ids(&self.fetch(Fetcher::default(), 1)).pop()
    }

    /// Returns the cause if the acknowledgment is refused.
    fn ack(&mut self, offset: u64, lease: u64, action: AckAction) -> Option<LeaseEnd> {
        let ack =
            QueueAck { lease, first: Offset(offset), count: 1, action, ..QueueAck::default() };
        self.queue.acknowledge(&mut self.world.cx(), None, &[ack]).causes.pop()
    }

    fn status(&mut self) -> QueueStatus {
        self.queue.status(&self.world.cx(), 0)
    }

    fn commit(&mut self) {
        let journal = &mut self.world.journal;
        while journal.backlog() > 0 {
            let mut batch = journal.next_batch(Wall(0), 14 << 10);
            journal.on_appended(&batch, Offset(journal.end().0 - journal.backlog() as u64));
            self.state.push(batch.take(Vec::new()));
        }
    }

    fn fail_over(&mut self) {
        self.commit();
        let mut replay = Replay::default();
        for bytes in &self.state {
            for decoded in decode_batch(&BatchView::parse(bytes).unwrap()) {
                let (name, record) = decoded.unwrap();
                replay.apply(name, record);
            }
        }
        let (name, progress) = replay.queues.pop_first().unwrap();
        assert_eq!(progress, self.queue.progress);
        self.queue = Queue::resume(&mut self.world.cx(), name, progress);
    }
}

/// Returns the offset and delivery count of each record.
fn ids(grant: &Grant) -> Vec<(u64, u32)> {
    grant.records.iter().map(|record| (record.offset.0, record.deliveries)).collect()
}

fn due(now: i64, delay: i64) -> i64 {
    now + delay + i64::from(delay > 0)
}

fn worker(id: u64, number: u64) -> Fetcher {
    Fetcher { worker: Some(id), number, holds_isolated: false }
}
