//! Compares a queue with a plain specification, under random requests, time, retention, snapshots and failovers.

use std::collections::BTreeSet;

use corelog_api::Subject;
use corelog_base::io::random::Random;
use corelog_protocol::batch::{BatchBuilder, Header, NewRecord};
use corelog_protocol::message::queue_headers::{DELAY_MS, ORIGIN, REASON, TRUNCATED};
use corelog_protocol::message::{AckAction, LeaseEnd, QueueAck, QueueStatus};

use super::*;
use crate::journal::{JournalRecord, decode_batch};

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
    /// `None`: more than any test needs.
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
            partition: PartitionId(1),
            budget,
            journal: &mut self.journal,
            committed_end: Offset(0),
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

    /// Serves one read. Returns false if the queue wants none.
    fn step(&mut self) -> bool {
        let cx = &mut self.world.cx();
        self.queue.refresh(cx, WORKERS);
        self.queue.finish_rejections(cx, |letter| self.dead_letters.insert(letter.record.offset.0));
        let Some(WantedRead { from, .. }) = self.queue.next_read(cx, true) else {
            return false;
        };
        let (offsets, time, bytes) =
            &self.batches[self.batches.partition_point(|(offsets, ..)| offsets.end <= from)];
        self.queue.on_batch(
            cx,
            from..offsets.end,
            offsets.start,
            *time,
            &BatchView::check_header(bytes).unwrap(),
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

    /// Leases one record, detached. Returns its offset and its deliveries.
    fn lease(&mut self) -> Option<(u64, u32)> {
        ids(&self.fetch(Fetcher::default(), 1)).pop()
    }

    /// Returns the cause if the answer is refused.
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

/// Offsets and deliveries.
fn ids(grant: &Grant) -> Vec<(u64, u32)> {
    grant.records.iter().map(|record| (record.offset.0, record.deliveries)).collect()
}

/// The specification: a list of all records.
struct Model {
    settings: QueueSettings,
    jobs: Vec<Job>,
    /// Offset and lease of the answers that have ended a lease.
    answered: BTreeSet<(u64, u64)>,
}

struct Job {
    key: Option<u8>,
    deliveries: u32,
    state: State,
}

/// Retries sort before waiting records, and each by due time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Retrying(i64),
    Waiting(i64),
    Leased { id: u64, until: i64 },
    Accepted,
    Rejected,
    Expired,
}

fn due(now: i64, delay: i64) -> i64 {
    now + delay + i64::from(delay > 0)
}

impl Job {
    fn fail(&mut self, settings: &QueueSettings, due: i64) {
        self.state = if self.deliveries == settings.deliveries_max {
            State::Rejected
        } else {
            State::Retrying(due)
        };
    }
}

impl Model {
    fn count(&self, counts: impl Fn(State) -> bool) -> u64 {
        self.jobs.iter().filter(|job| counts(job.state)).count() as u64
    }

    /// The offsets that may be leased, best first.
    fn candidates(&self, now: i64) -> Vec<usize> {
        let (mut keys, mut all) = (BTreeSet::new(), Vec::new());
        let has_room = self.count(|state| matches!(state, State::Leased { .. }))
            < self.settings.leases_max.into();
        for (offset, job) in
            self.jobs.iter().enumerate().filter(|(_, job)| has_room && job.state < State::Accepted)
        {
            let is_free = !self.settings.order_by_key || job.key.is_none_or(|key| keys.insert(key));
            if is_free
                && matches!(job.state, State::Waiting(due) | State::Retrying(due) if due <= now)
            {
                all.push(offset);
            }
        }
        all.sort_by_key(|offset| self.jobs[*offset].state);
        all
    }

    fn ack(&mut self, now: i64, offset: u64, lease: u64, action: AckAction) -> bool {
        let (job, settings) = (&mut self.jobs[offset as usize], &self.settings);
        if !matches!(job.state, State::Leased { id, .. } if id == lease) {
            return false;
        }
        let backoff =
            (settings.backoff_ms << (job.deliveries - 1).min(10)).min(settings.backoff_ms_max);
        match action {
            AckAction::Accept => job.state = State::Accepted,
            AckAction::Reject => job.state = State::Rejected,
            AckAction::Release => job.fail(settings, due(now, backoff.into())),
            AckAction::Renew => {
                job.state = State::Leased { id: lease, until: now + i64::from(settings.lease_ms) }
            }
            AckAction::Return => {
                (job.state, job.deliveries) = (State::Retrying(now), job.deliveries - 1)
            }
            AckAction::Detach => {}
        }
        if action.is_final() {
            self.answered.insert((offset, lease));
        }
        true
    }

    /// A new leader gives each lease its whole length.
    fn restart_leases(&mut self, now: i64) {
        for job in &mut self.jobs {
            if let State::Leased { until, .. } = &mut job.state {
                *until = now + i64::from(self.settings.lease_ms);
            }
        }
    }

    fn expire_leases(&mut self, now: i64) {
        let ended = self
            .jobs
            .iter_mut()
            .filter(|job| matches!(job.state, State::Leased { until, .. } if until <= now));
        ended.for_each(|job| job.fail(&self.settings, now));
    }
}

fn draw_settings(random: &mut Random) -> QueueSettings {
    QueueSettings {
        lease_ms: 300,
        deliveries_max: random.below(4) as u32,
        leases_max: 2 << random.below(5),
        backoff_ms: 10,
        backoff_ms_max: 30,
        order_by_key: random.chance(1, 2),
        dead_letter_topic: "dead".into(),
        window_bytes: [1 << 10, 8 << 10, 1 << 20][random.below(3) as usize],
        delay_ms: 0,
    }
}

/// Sends a few records with random keys and delays to the queue and to the model.
fn send_random_records(rig: &mut Rig, model: &mut Model, random: &mut Random) {
    let mut records = Vec::new();
    for _ in 0..1 + random.below(8) {
        let key = random.chance(3, 4).then(|| random.below(6) as u8);
        let delay = (random.below(2) << random.below(18)) as i64;
        records.push((key, delay));
        let state = State::Waiting(due(rig.world.now.wall.0, delay));
        model.jobs.push(Job { key, deliveries: 0, state });
    }
    rig.send(&records);
}

/// Leases a record, and compares it with the model's choice. Returns its offset and lease.
fn lease_like_model(rig: &mut Rig, model: &mut Model, step: &str) -> Option<(u64, u64)> {
    // The record of a starved key is available only after its read, and others do not wait for that.
    if model.settings.order_by_key {
        while rig.step() {}
    }
    let now = rig.world.now.wall.0;
    let (leased, best) = (rig.lease(), model.candidates(now).first().copied());
    assert_eq!(leased.map(|(offset, _)| offset as usize), best, "{step}");
    let (offset, deliveries) = leased?;
    let job = &mut model.jobs[offset as usize];
    assert_eq!(deliveries, job.deliveries + 1, "{step}");
    (job.deliveries, job.state) =
        (deliveries, State::Leased { id: rig.lease_id, until: now + 300 });
    Some((offset, rig.lease_id))
}

fn compare_with_model(seed: u64) {
    let random = &mut Random::new(seed);
    let settings = draw_settings(random);
    let (mut rig, mut model) = (
        Rig::new(settings.clone()),
        Model { settings, jobs: Vec::new(), answered: BTreeSet::new() },
    );
    let mut receipts = Vec::new();
    for id in 0..1_500 {
        let now = rig.world.now.wall.0;
        match random.below(100) {
            0..6 => send_random_records(&mut rig, &mut model, random),
            6..40 => receipts.extend(lease_like_model(
                &mut rig,
                &mut model,
                &format!("seed {seed}, step {id}"),
            )),
            40..85 => {
                let action = AckAction::ALL[random.below(9).saturating_sub(3) as usize];
                if let Some(&(offset, lease)) = receipts.iter().rev().nth(random.below(4) as usize)
                {
                    let refusal = rig.ack(offset, lease, action);
                    let was_answered = model.answered.contains(&(offset, lease));
                    let is_applied = model.ack(now, offset, lease, action);
                    assert_eq!(
                        (refusal.is_none(), refusal == Some(LeaseEnd::Answered)),
                        (is_applied, was_answered),
                        "seed {seed}, step {id}"
                    );
                }
            }
            85..95 => {
                rig.pass(1 << random.below(13));
                model.expire_leases(rig.world.now.wall.0);
            }
            95 => {
                rig.fail_over();
                model.restart_leases(now);
            }
            96 => {
                rig.commit();
                if random.chance(1, 2) {
                    rig.state.clear();
                }
                rig.queue.write_snapshot(&mut rig.world.journal);
            }
            97 => {
                let start =
                    rig.world.readable.start.0.max(random.below(model.jobs.len() as u64 + 1));
                rig.world.readable.start = Offset(start);
                let unfinished = model.jobs[..start as usize]
                    .iter_mut()
                    .filter(|job| job.state < State::Accepted);
                unfinished.for_each(|job| job.state = State::Expired);
            }
            98 => rig.queue.refresh(&mut rig.world.cx(), Interest::default()),
            _ => while rig.step() {},
        }
        rig.queue.refresh(&mut rig.world.cx(), WORKERS);
        while rig.queue.is_rejecting() && rig.step() {}
        let status = rig.status();
        let expected = [State::Accepted, State::Rejected, State::Expired]
            .map(|state| model.count(|other| other == state));
        assert_eq!(
            [status.accepted, status.rejected, status.expired],
            expected,
            "seed {seed}, step {id}"
        );
        assert_eq!(
            status.unfinished(),
            model.count(|state| state < State::Accepted),
            "seed {seed}, step {id}"
        );
    }
    let rejected = (0..)
        .zip(&model.jobs)
        .filter(|(_, job)| job.state == State::Rejected)
        .map(|(offset, _)| offset);
    assert_eq!(rig.dead_letters, rejected.collect(), "seed {seed}");
    rig.pass(1 << 20);
    while let Some((offset, _)) = rig.lease() {
        rig.ack(offset, rig.lease_id, AckAction::Accept);
    }
    assert_eq!(rig.status().unfinished(), 0, "seed {seed}");
}

#[test]
fn queue_behaves_like_its_specification() {
    (0..200).for_each(compare_with_model);
}

#[test]
fn delayed_records_come_on_time_and_in_order_through_a_small_window() {
    let (mut rig, mut random) = (
        Rig::new(QueueSettings { window_bytes: 512 << 10, ..QueueSettings::default() }),
        Random::new(1),
    );
    let records: Vec<_> = (0..20_000).map(|_| (None, random.below(200_000) as i64)).collect();
    records.chunks(500).for_each(|batch| rig.send(batch));
    let expected: BTreeSet<_> = records.iter().map(|&(_, delay)| due(0, delay)).zip(0..).collect();
    for (number, (due, offset)) in (0..).zip(expected) {
        if let Ok(wait) = u64::try_from(due - 1 - rig.world.now.wall.0) {
            rig.pass(wait);
            assert_eq!(rig.lease(), None);
            rig.pass(1);
        }
        rig.step();
        assert_eq!(rig.lease(), Some((offset, 1)));
        assert_eq!(rig.ack(offset, rig.lease_id, AckAction::Accept), None);
        assert!(rig.queue.cached_bytes() + rig.queue.charged_bytes() < 570 << 10);
        if number == 9_000 {
            rig.fail_over();
        }
    }
    // The window holds a twelfth of the records, and each sweep refills half of it.
    assert!(rig.reads <= 26 * rig.batches.len(), "{} reads", rig.reads);
}

#[test]
fn clock_that_was_a_year_ahead_delays_no_record_by_a_year() {
    let mut rig = Rig::new(QueueSettings::default());
    rig.world.now.wall = Wall(365 * 24 * 3_600_000);
    rig.send(&[(None, 0), (None, 0), (None, 5_000)]);
    assert_eq!(rig.lease(), Some((0, 1)));
    rig.ack(0, rig.lease_id, AckAction::Release);
    rig.world.now.wall = Wall(0);
    assert_eq!([rig.lease(), rig.lease()], [Some((1, 1)), None]);
    rig.pass(5_001);
    assert_eq!([rig.lease(), rig.lease()], [Some((0, 2)), Some((2, 1))]);
}

#[test]
fn forged_lease_of_many_offsets_is_not_decoded() {
    let lease = record::Lease {
        id: 1,
        worker: None,
        fetch: Default::default(),
        length_ms: 1,
        is_isolated: false,
    };
    let decodes = |end| {
        let ranges = vec![Offset(0)..Offset(1), Offset(1)..Offset(end)];
        Record::decode(&Record::Granted { lease, ranges }.encode()).is_ok()
    };
    assert_eq!([1_000, 1_001, 1 << 60, 0].map(decodes), [true, false, false, false]);
}

#[test]
fn retry_is_read_even_if_the_shard_has_no_memory_for_more_records() {
    let mut rig = Rig::new(QueueSettings { backoff_ms: 0, ..QueueSettings::default() });
    (0..2).for_each(|_| rig.send(&[(None, 0); 2]));
    assert_eq!(rig.lease(), Some((0, 1)));
    assert_eq!(rig.queue.next_read(&rig.world.cx(), false), None);
    rig.ack(0, rig.lease_id, AckAction::Release);
    assert_eq!(rig.queue.next_read(&rig.world.cx(), false).map(|read| read.from), Some(Offset(0)));
}

fn worker(id: u64, number: u64) -> Fetcher {
    Fetcher { worker: Some(id), number, holds_isolated: false }
}

/// With a limit of one delivery, a failover and a lost reply cost a job nothing.
#[test]
fn lease_and_its_answer_survive_failovers_and_a_lost_reply_does_not_count() {
    let mut rig = Rig::new(QueueSettings { deliveries_max: 1, ..QueueSettings::default() });
    rig.send(&[(None, 0); 2]);
    let (held, lost) = (rig.fetch(worker(7, 0), 1), rig.fetch(worker(7, 1), 1));
    for _ in 0..3 {
        rig.pass(29_000);
        rig.fail_over();
        assert_eq!(rig.lease(), None);
    }
    rig.queue.on_replies_lost(&mut rig.world.cx(), 7, 1..2);
    assert_eq!(ids(&rig.fetch(worker(7, 2), 2)), ids(&lost));
    assert_eq!(rig.ack(0, held.id, AckAction::Accept), None);
    rig.fail_over();
    assert_eq!(rig.ack(0, held.id, AckAction::Accept), Some(LeaseEnd::Answered));
    assert_eq!(rig.ack(0, held.id + 1_000, AckAction::Accept), Some(LeaseEnd::Unknown));
}

#[test]
fn renewal_beyond_the_lease_time_survives_a_failover() {
    let mut rig = Rig::new(QueueSettings::default());
    rig.send(&[(None, 0)]);
    rig.lease();
    let (lease, action) = (rig.lease_id, AckAction::Renew);
    let renewal = QueueAck { lease, count: 1, action, time_ms: 90_000, ..QueueAck::default() };
    rig.queue.acknowledge(&mut rig.world.cx(), None, &[renewal]);
    rig.fail_over();
    rig.pass(89_999);
    assert_eq!(rig.lease(), None);
    rig.pass(1);
    assert_eq!(rig.lease(), Some((0, 2)));
    assert_eq!(rig.ack(0, lease, AckAction::Accept), Some(LeaseEnd::Expired));
}

#[test]
fn forgotten_revocation_is_not_taken_for_an_answer() {
    let mut rig = Rig::new(QueueSettings { deliveries_max: 0, ..QueueSettings::default() });
    rig.send(&[(None, 0)]);
    let first = rig.fetch(Fetcher::default(), 1);
    for _ in 0..300 {
        rig.pass(30_000);
        assert!(rig.lease().is_some());
    }
    assert_eq!(rig.ack(0, first.id, AckAction::Accept), Some(LeaseEnd::Unknown));
}

/// Each worker takes all that it gets, and dies at offset 4.
#[test]
fn only_the_record_that_kills_its_workers_is_rejected() {
    for deliveries_max in [1, 2, 5] {
        let dead_letter_topic = "dead".into();
        let mut rig =
            Rig::new(QueueSettings { deliveries_max, dead_letter_topic, ..Default::default() });
        rig.send(&[(None, 0); 10]);
        for id in 1..20 {
            let grant = rig.fetch(worker(id, 0), 10);
            for (offset, _) in ids(&grant).into_iter().take_while(|(offset, _)| *offset != 4) {
                rig.ack(offset, grant.id, AckAction::Accept);
            }
            rig.queue.on_worker_gone(&mut rig.world.cx(), id);
            rig.fail_over();
        }
        assert_eq!((rig.status().accepted, rig.dead_letters), (9, [4].into()));
    }
}

#[test]
fn worker_with_an_isolated_record_gets_fresh_records_but_no_second_isolated_one() {
    let mut rig = Rig::new(QueueSettings { deliveries_max: 1, ..QueueSettings::default() });
    rig.send(&[(None, 0); 3]);
    rig.fetch(worker(1, 0), 2);
    rig.queue.on_worker_gone(&mut rig.world.cx(), 1);
    let isolated = rig.fetch(worker(2, 0), 10);
    assert_eq!((ids(&isolated), isolated.is_isolated), (vec![(0, 1)], true));
    assert_eq!(ids(&rig.fetch(Fetcher { holds_isolated: true, ..worker(2, 1) }, 10)), [(2, 1)]);
    assert_eq!(ids(&rig.fetch(worker(3, 0), 10)), [(1, 1)]);
}

/// The queue has a tenth of the default memory.
#[test]
fn fresh_record_passes_many_that_wait_for_a_retry_also_after_a_failover() {
    let (backoff_ms, backoff_ms_max) = (3_600_000, 3_600_000);
    let mut rig = Rig::new(QueueSettings { backoff_ms, backoff_ms_max, ..Default::default() });
    rig.world.state_bytes = Some(3 << 20);
    (0..200).for_each(|_| rig.send(&[(None, 0); 1_000]));
    while let grant = rig.fetch(Fetcher::default(), 10)
        && let Some(&(first, _)) = ids(&grant).first()
    {
        let (lease, count, action) = (grant.id, grant.records.len() as u32, AckAction::Release);
        let release = QueueAck { lease, first: Offset(first), count, action, ..Default::default() };
        rig.queue.acknowledge(&mut rig.world.cx(), None, &[release]);
        rig.pass(1);
    }
    assert_eq!(rig.status().retrying, 200_000);
    rig.fail_over();
    rig.send(&[(None, 0)]);
    rig.reads = 0;
    assert_eq!((rig.lease(), rig.reads), (Some((200_000, 1)), 1));
    assert_eq!(rig.queue.edit(&mut rig.world.cx(), EditAction::Release, Offset(70)..Offset(72)), 2);
    assert_eq!([(); 3].map(|()| rig.lease()), [Some((70, 2)), Some((71, 2)), None]);
}

#[test]
fn record_of_a_free_key_passes_a_blocked_key_and_delayed_records() {
    let (order_by_key, window_bytes) = (true, 64 << 10);
    let mut rig = Rig::new(QueueSettings { order_by_key, window_bytes, ..Default::default() });
    (0..20).for_each(|_| rig.send(&[(Some(1), 0); 1_000]));
    (0..20).for_each(|_| rig.send(&[(None, 86_400_000); 1_000]));
    rig.send(&[(Some(2), 0)]);
    let hot = rig.fetch(Fetcher::default(), 1);
    assert_eq!((ids(&hot), rig.lease()), (vec![(0, 1)], Some((40_000, 1))));
    assert!(rig.queue.cached_bytes() + rig.queue.charged_bytes() < 100 << 10);
    rig.ack(0, hot.id, AckAction::Accept);
    for offset in 1..2_500 {
        assert_eq!(rig.lease(), Some((offset, 1)));
        rig.ack(offset, rig.lease_id, AckAction::Accept);
    }
}

#[test]
fn queue_whose_keys_fill_its_memory_says_so_and_goes_on_when_they_are_finished() {
    let mut rig = Rig::new(QueueSettings { order_by_key: true, ..QueueSettings::default() });
    rig.world.state_bytes = Some(0);
    rig.send(&(0..=255).map(|key| (Some(key), 1_000)).collect::<Vec<_>>());
    assert_eq!(rig.lease(), None);
    assert!(rig.status().is_out_of_memory && rig.queue.charged_bytes() < 9 << 10);
    rig.pass(1_001);
    for offset in 0..256 {
        assert_eq!(rig.lease(), Some((offset, 1)));
        rig.ack(offset, rig.lease_id, AckAction::Accept);
    }
    assert!(!rig.status().is_out_of_memory);
}

#[test]
fn canceled_record_frees_its_key_and_tells_its_worker() {
    let mut rig = Rig::new(QueueSettings { order_by_key: true, ..QueueSettings::default() });
    rig.send(&[(Some(1), 0); 3]);
    let held = rig.fetch(worker(1, 0), 3);
    assert_eq!(rig.queue.edit(&mut rig.world.cx(), EditAction::Cancel, Offset(0)..Offset(2)), 2);
    assert_eq!(rig.lease(), Some((2, 1)));
    rig.fail_over();
    assert_eq!(rig.ack(0, held.id, AckAction::Accept), Some(LeaseEnd::Withdrawn));
    assert_eq!(rig.status().canceled, 2);
}

#[test]
fn oversized_record_gets_a_dead_letter_with_its_origin_across_a_failover() {
    let mut rig =
        Rig::new(QueueSettings { dead_letter_topic: "t.dead".into(), ..Default::default() });
    rig.world.record_bytes = Some(1);
    rig.send(&[(None, 0)]);
    assert!(rig.step());
    rig.fail_over();
    assert!(rig.step());
    assert_eq!((rig.status().rejecting, rig.status().unreadable), (1, 0));

    let mut bytes = Vec::new();
    rig.queue.finish_rejections(&mut rig.world.cx(), |letter| {
        bytes = letter.batch("t", 3, 5_000, 5_000);
        true
    });
    let record = BatchView::parse(&bytes).unwrap().records().next().unwrap().unwrap();
    let letter = copy(Offset(0), &record);
    assert_eq!(letter.header(ORIGIN), Some("t/q/3/0"));
    assert_eq!(letter.header(TRUNCATED), Some("true"));
    assert!(letter.header(REASON).unwrap().starts_with("too large for a queue"));
    assert_eq!((rig.status().rejecting, rig.status().unreadable), (0, 1));
}

#[test]
fn leader_with_less_memory_rejects_an_oversized_retry_and_keeps_a_lease() {
    let mut rig =
        Rig::new(QueueSettings { dead_letter_topic: "t.dead".into(), ..Default::default() });
    rig.send(&[(None, 0); 2]);
    let held = rig.fetch(Fetcher::default(), 2);
    rig.ack(0, held.id, AckAction::Return);

    rig.world.record_bytes = Some(1);
    rig.fail_over();
    assert!(rig.step());
    assert_eq!((rig.status().retrying, rig.status().rejecting), (0, 1));
    assert_eq!(rig.lease(), None);
    assert_eq!(rig.dead_letters, BTreeSet::from([0]));
    assert_eq!(rig.ack(1, held.id, AckAction::Accept), None);
}

#[test]
fn record_that_was_skipped_as_unreadable_is_not_removed() {
    let mut rig = Rig::new(QueueSettings::default());
    rig.send(&[(None, 0); 4]);
    rig.queue.on_unreadable(&mut rig.world.cx(), Offset(1)..Offset(2));
    while let Some((offset, _)) = rig.lease() {
        rig.ack(offset, rig.lease_id, AckAction::Accept);
    }
    rig.commit();
    rig.state.clear();
    rig.queue.write_snapshot(&mut rig.world.journal);
    rig.fail_over();
    let (mut removal, queues) = (Removal::default(), || [&rig.queue].into_iter());
    assert_eq!(removal.advance_log_start(&rig.world.cx(), queues()), Some(Offset(1)));
    for _ in 0..2 {
        removal.remove_holes(&mut rig.world.cx(), corelog_base::io::time::Nanos(0), queues());
    }
    assert_eq!(removal.gone().ranges(), [Offset(0)..Offset(1), Offset(2)..Offset(4)]);
}
