//! Compares a queue with a plain specification, under random requests, time, retention, snapshots and failovers.

use corelog_base::io::random::Random;

use super::*;

/// The specification: a list of all records.
struct Model {
    settings: QueueSettings,
    jobs: Vec<Job>,
    /// Offset and lease of each acknowledgment that has ended a lease.
    answered: BTreeSet<(u64, u64)>,
}

struct Job {
    key: Option<u8>,
    deliveries: u32,
    state: State,
}

/// Retries sort before waiting records. Within each kind, the order is by due time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Retrying(i64),
    Waiting(i64),
    Leased { id: u64, until: i64 },
    Accepted,
    Rejected,
    Expired,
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

    /// A new leader restarts each lease with its full duration.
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
    // The record of a starved key is available only after its read. Records of other keys do not wait for that read.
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
            // The bucket is briefly unavailable. Afterwards the order must hold again.
            85 => {
                rig.queue.set_reachable_start(Offset(random.below(model.jobs.len() as u64 + 1)));
                (0..random.below(8)).for_each(|_| _ = rig.step());
                rig.queue.set_reachable_start(Offset(0));
            }
            86..95 => {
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
