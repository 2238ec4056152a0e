//! The control law against a simulated broker on a virtual clock: an engine, arrivals at a steady rate, and a broker
//! that processes one batch after the other.

use super::super::tests::peer::*;
use super::*;
use crate::Record;
use std::collections::VecDeque;

const MICROS: u64 = 1_000;
const SECOND: u64 = 1_000 * MILLIS;

/// Latency model of the broker, ns.
#[derive(Clone, Copy)]
struct Curve {
    /// Processing time per batch. Batches are processed one after the other.
    per_batch: u64,
    per_byte: u64,
    /// Network delay there and back, the same for all batches.
    delay: u64,
}

struct World {
    scene: Scene,
    curve: Curve,
    partitions: u64,
    /// Time between two records, ns.
    gap: u64,
    next_arrival: u64,
    token: u64,
    broker_free_at: u64,
    /// Answers in flight, by time.
    answers: VecDeque<(u64, ClientRequest)>,
    /// Time at which each record was accepted, and the latencies of records delivered in the current run.
    sent_at: Vec<u64>,
    took: Vec<u64>,
    batches: u64,
}

impl World {
    fn new(goal: u64, partitions: u64, records_per_second: u64, curve: Curve) -> Self {
        let mut config = config();
        config.producer.window_batches = 5;
        config.producer.objective_nanos = Some(goal);
        let shards = vec![0; partitions as usize];
        let scene = Scene::with_topic(config, &shards);
        let next_arrival = scene.now.monotonic.0;
        Self {
            broker_free_at: next_arrival,
            scene,
            curve,
            partitions,
            gap: SECOND / records_per_second,
            next_arrival,
            token: 0,
            answers: VecDeque::new(),
            sent_at: Vec::new(),
            took: Vec::new(),
            batches: 0,
        }
    }

    fn run(&mut self, nanos: u64) -> (u64, f64) {
        self.took.clear();
        self.batches = 0;
        let end = self.scene.now.monotonic.0 + nanos;
        loop {
            let wake = self.scene.engine.next_wake().map_or(u64::MAX, |wake| wake.0);
            let answer = self.answers.front().map_or(u64::MAX, |answer| answer.0);
            let now = wake.min(answer).min(self.next_arrival).max(self.scene.now.monotonic.0);
            if now > end {
                break;
            }
            self.scene.now.monotonic = Monotonic(now);
            if answer <= now {
                if let Some((_, request)) = self.answers.pop_front() {
                    self.scene.ack(&request, 0);
                }
            } else if self.next_arrival <= now {
                self.next_arrival += self.gap;
                let partition = (self.token % self.partitions) as u32;
                let record = Record::to("t").partition(partition).value(&[b'v'; 100]);
                let scene = &mut self.scene;
                let sent = scene.engine.produce(scene.now, &record, self.token, &mut scene.effects);
                sent.expect("room in the budget");
                scene.apply_effects();
                self.token += 1;
                self.sent_at.push(now);
            } else {
                self.scene.tick();
            }
            self.serve(now);
            for report in self.scene.reports() {
                let Report::Delivered { tokens, .. } = report else { panic!("{report:?}") };
                let ages = tokens.iter().map(|&token| now - self.sent_at[token as usize]);
                self.took.extend(ages);
                self.batches += 1;
            }
        }
        self.took.sort_unstable();
        let records = self.took.len();
        let p99 = self
            .took
            .get(records - records / 100 - 1)
            .copied()
            .expect("at least one record was acknowledged");
        (p99, records as f64 / self.batches as f64)
    }

    fn serve(&mut self, now: u64) {
        for request in self.scene.requests() {
            let Curve { per_batch, per_byte, delay } = self.curve;
            let begin = self.broker_free_at.max(now);
            self.broker_free_at = begin + per_batch + per_byte * request.payload.len() as u64;
            self.answers.push_back((self.broker_free_at + delay, request));
        }
    }

    fn report(&self) -> ObjectiveReport {
        self.scene.engine.objective().expect("a latency objective")
    }
}

#[test]
fn latency_slack_is_spent_on_linger_within_the_goal() {
    let goal = 2 * MILLIS;
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1, delay: 100 * MICROS };
    let mut world = World::new(goal, 1, 20_000, curve);
    let (before, few) = world.run(40 * MILLIS);
    world.run(2 * SECOND);
    let (p99, many) = world.run(SECOND);
    let report = world.report();
    println!("p99 {before} to {p99} ns, records a batch {few} to {many}; {report:?}");
    assert!(p99 <= goal, "{p99}");
    // A linger of 0 would give 200 µs and at most 5 batches in flight. The slack buys fuller batches.
    assert!(many > 2.0 * few && many > 10.0, "{few} to {many}");
    assert_eq!(report.state, ObjectiveState::Met);
    assert!(report.linger > Duration::ZERO && report.linger <= Duration::from_nanos(goal / 2));
    assert!((19_000..=21_000).contains(&report.records_per_second));
    assert!(world.scene.objectives.is_empty(), "the goal stays feasible");
}

#[test]
fn linger_grows_when_too_many_batches_overload_the_broker() {
    // 64 partitions without linger: up to 320 batches in flight, processed one after the other. With linger there is
    // one batch per partition every 10 ms or so: three quarters of the broker's capacity.
    let goal = 40 * MILLIS;
    let curve = Curve { per_batch: 120 * MICROS, per_byte: 1, delay: MILLIS };
    let mut world = World::new(goal, 64, 40_000, curve);
    let (before, few) = world.run(200 * MILLIS);
    assert!(before > goal, "{before}: the goal is met from the start");
    world.run(20 * SECOND);
    let (p99, many) = world.run(5 * SECOND);
    println!("p99 {before} to {p99} ns, records a batch {few} to {many}; {:?}", world.report());
    assert!(p99 <= goal, "{p99}");
    assert_eq!(world.report().state, ObjectiveState::Met);
}

#[test]
fn goal_below_broker_latency_is_infeasible_until_the_broker_is_faster() {
    let goal = 2 * MILLIS;
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1, delay: 3 * MILLIS };
    let mut world = World::new(goal, 1, 5_000, curve);
    world.run(3 * SECOND);
    let [report] = world.scene.objectives[..] else { panic!("{:?}", world.scene.objectives) };
    assert_eq!(report.state, ObjectiveState::Infeasible);
    assert!(report.p99 > Duration::from_nanos(goal) && report.p99 < Duration::from_millis(8));
    assert_eq!(world.report().state, ObjectiveState::Infeasible);
    // The search must not make the latency much worse: the broker needs 3 ms at least.
    let (p99, _) = world.run(2 * SECOND);
    assert!(p99 < 3 * goal, "{p99}");
    world.curve.delay = 100 * MICROS;
    world.run(3 * SECOND);
    let [_, report] = world.scene.objectives[..] else { panic!("{:?}", world.scene.objectives) };
    assert_eq!(report.state, ObjectiveState::Met);
    let (p99, _) = world.run(SECOND);
    assert!(p99 <= goal, "{p99}");
}

#[test]
fn load_above_broker_capacity_makes_the_goal_infeasible() {
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1000, delay: 100 * MICROS };
    // 108 bytes of 1 µs each: 9,000 records a second at most.
    let mut world = World::new(5 * MILLIS, 2, 20_000, curve);
    world.run(3 * SECOND);
    assert_eq!(
        world.scene.objectives.first().map(|report| report.state),
        Some(ObjectiveState::Infeasible)
    );
    assert_eq!(world.report().state, ObjectiveState::Infeasible);
}

#[test]
fn unanswered_record_makes_the_goal_infeasible() {
    let goal = 2 * MILLIS;
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1, delay: 60 * SECOND };
    let mut world = World::new(goal, 1, 1_000, curve);
    world.gap = u64::MAX / 2;
    let end = world.scene.now.monotonic.0 + 10 * SECOND;
    // One record, and no answer at all.
    world.scene.produce("v", 0);
    while let Some(wake) = world.scene.engine.next_wake().filter(|wake| wake.0 <= end) {
        world.scene.now.monotonic = wake;
        world.scene.tick();
    }
    assert_eq!(world.report().state, ObjectiveState::Infeasible);
    assert!(world.report().p99 > Duration::from_secs(1));
    assert_eq!(world.scene.objectives.len(), 1);
}

#[test]
fn linger_stays_short_when_batches_hold_one_record() {
    let goal = 8 * MILLIS;
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1, delay: 100 * MICROS };
    // One record every 100 ms: each batch holds one record, whatever the linger.
    let mut world = World::new(goal, 1, 10, curve);
    world.run(60 * SECOND);
    let linger = world.report().linger;
    assert!(linger <= Duration::from_nanos(goal / 8 + goal / 32), "{linger:?}");
    assert_eq!(world.report().state, ObjectiveState::Met);
}

#[test]
fn batch_size_shrinks_when_full_batches_are_late_and_grows_again() {
    let mut objective = Objective::new(10 * MILLIS, 256 << 10);
    let mut now = Monotonic(0);
    let mut interval = |objective: &mut Objective, age: u64| {
        objective.on_accepted(now);
        for _ in 0..20 {
            let sample = Sample { records: 100, age, service: age - 1, is_full: true };
            objective.on_delivered(sample);
        }
        now = objective.due().expect("an interval in progress");
        objective.evaluate(now, None)
    };
    assert!(!interval(&mut objective, 14 * MILLIS));
    assert!(!interval(&mut objective, 12 * MILLIS));
    assert_eq!(objective.batch_bytes(), 64 << 10);
    assert_eq!(objective.report().state, ObjectiveState::Missed);
    for _ in 0..40 {
        interval(&mut objective, 5 * MILLIS);
    }
    assert_eq!(objective.batch_bytes(), 256 << 10);
    // The batch size stays between 4 KiB and the configured maximum, and a long series of misses gives one event.
    let events = (0..100).filter(|_| interval(&mut objective, 90 * MILLIS)).count();
    assert_eq!(events, 1);
    assert_eq!(objective.report().state, ObjectiveState::Infeasible);
    assert!((4 << 10..=256 << 10).contains(&objective.batch_bytes()));
}

#[test]
fn lingering_batches_leave_earlier_when_linger_shrinks() {
    let goal = 40 * MILLIS;
    let mut config = config();
    config.producer.objective_nanos = Some(goal);
    let mut scene = Scene::with_topic(config, &[0, 0]);
    let objective = scene.engine.producer.objective.as_mut().expect("a latency objective");
    objective.setting.linger = 16 * MILLIS;
    scene.produce("v", 1);
    assert!(scene.requests().is_empty());
    // An interval above the goal ends: linger is halved.
    let objective = scene.engine.producer.objective.as_mut().expect("a latency objective");
    objective.interval.began = Some(Monotonic(0));
    let sample = Sample { records: 1, age: 2 * goal, service: goal, is_full: false };
    (0..20).for_each(|_| objective.on_delivered(sample));
    scene.tick();
    assert_eq!(
        scene.engine.objective().map(|report| report.linger),
        Some(Duration::from_millis(8))
    );
    scene.sleep(8);
    assert_eq!(scene.requests().len(), 1);
}

#[test]
fn rare_stalls_that_delay_more_than_one_record_in_100_make_the_goal_infeasible() {
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1, delay: 100 * MICROS };
    let mut world = World::new(2 * MILLIS, 1, 2_000, curve);
    for _ in 0..12 {
        world.broker_free_at += 15 * MILLIS;
        world.run(250 * MILLIS);
    }
    assert!(world.report().p99 <= Duration::from_millis(2), "the last interval was good");
    assert_eq!(world.report().state, ObjectiveState::Infeasible);
    world.run(4 * SECOND);
    assert_eq!(world.report().state, ObjectiveState::Met);
    assert_eq!(world.scene.objectives.len(), 2);
}
