//! Tests the latency objective on a virtual clock, with an engine, records that arrive at a steady rate, and a
//! simulated broker that processes batches one at a time.

use std::collections::VecDeque;

use super::*;
use crate::Record;
use crate::engine::tests::peer::*;

const MICROS: u64 = 1_000;
const SECOND: u64 = 1_000 * MILLIS;

/// Latency model of the broker, ns.
#[derive(Clone, Copy)]
struct Curve {
    /// Processing time per batch. Batches are processed one after the other.
    per_batch: u64,
    per_byte: u64,
    /// Network round-trip time, the same for all batches.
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
    /// Responses in flight, ordered by time.
    answers: VecDeque<(u64, ClientRequest)>,
    /// Time at which each record was accepted, and the latencies of records delivered in the current run.
    sent_at: Vec<u64>,
    took: Vec<u64>,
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
        }
    }

    /// Runs for `nanos`, and returns the p99 latency of the records delivered during that time.
    fn run(&mut self, nanos: u64) -> u64 {
        self.took.clear();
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
            }
        }
        self.took.sort_unstable();
        let records = self.took.len();
        self.took
            .get(records - records / 100 - 1)
            .copied()
            .expect("at least one record was acknowledged")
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
fn met_goal_is_reported_with_latency_and_rate() {
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1, delay: 100 * MICROS };
    let mut world = World::new(2 * MILLIS, 1, 20_000, curve);
    assert_eq!(world.report().state, ObjectiveState::Measuring);
    let p99 = Duration::from_nanos(world.run(SECOND));
    let report = world.report();
    assert_eq!(report.state, ObjectiveState::Met);
    assert!(report.p99.abs_diff(p99) < p99 / 10, "{report:?}, but {p99:?} were measured");
    assert!((19_000..=21_000).contains(&report.records_per_second));
    assert!(world.scene.objectives.is_empty(), "the goal was never missed");
}

#[test]
fn objective_leaves_the_configured_linger_alone() {
    let mut config = config();
    config.producer.objective_nanos = Some(MILLIS);
    config.producer.linger_nanos = 10 * MILLIS;
    let mut scene = Scene::with_topic(config, &[0]);
    scene.produce("v", 1);
    scene.sleep(9);
    assert!(scene.requests().is_empty());
    scene.sleep(1);
    assert_eq!(scene.requests().len(), 1);
}

#[test]
fn goal_below_broker_latency_is_missed_until_the_broker_is_faster() {
    let goal = 2 * MILLIS;
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1, delay: 3 * MILLIS };
    let mut world = World::new(goal, 1, 5_000, curve);
    world.run(3 * SECOND);
    let [report] = world.scene.objectives[..] else { panic!("{:?}", world.scene.objectives) };
    assert_eq!(report.state, ObjectiveState::Missed);
    assert!(report.p99 > Duration::from_nanos(goal) && report.p99 < Duration::from_millis(8));
    assert_eq!(world.report().state, ObjectiveState::Missed);
    world.curve.delay = 100 * MICROS;
    world.run(3 * SECOND);
    let [_, report] = world.scene.objectives[..] else { panic!("{:?}", world.scene.objectives) };
    assert_eq!(report.state, ObjectiveState::Met);
    let p99 = world.run(SECOND);
    assert!(p99 <= goal, "{p99}");
}

#[test]
fn load_above_broker_capacity_misses_the_goal() {
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1000, delay: 100 * MICROS };
    // 108 bytes at 1 µs each allow at most 9,000 records per second.
    let mut world = World::new(5 * MILLIS, 2, 20_000, curve);
    world.run(3 * SECOND);
    assert_eq!(
        world.scene.objectives.first().map(|report| report.state),
        Some(ObjectiveState::Missed)
    );
    assert_eq!(world.report().state, ObjectiveState::Missed);
}

#[test]
fn unanswered_record_misses_the_goal() {
    let goal = 2 * MILLIS;
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1, delay: 60 * SECOND };
    let mut world = World::new(goal, 1, 1_000, curve);
    world.gap = u64::MAX / 2;
    let end = world.scene.now.monotonic.0 + 10 * SECOND;
    // One record, and no response at all.
    world.scene.produce("v", 0);
    while let Some(wake) = world.scene.engine.next_wake().filter(|wake| wake.0 <= end) {
        world.scene.now.monotonic = wake;
        world.scene.tick();
    }
    assert_eq!(world.report().state, ObjectiveState::Missed);
    assert!(world.report().p99 > Duration::from_secs(1));
    assert_eq!(world.scene.objectives.len(), 1);
}

#[test]
fn rare_stalls_that_delay_more_than_one_record_in_100_miss_the_goal() {
    let curve = Curve { per_batch: 100 * MICROS, per_byte: 1, delay: 100 * MICROS };
    let mut world = World::new(2 * MILLIS, 1, 2_000, curve);
    for _ in 0..12 {
        world.broker_free_at += 15 * MILLIS;
        world.run(250 * MILLIS);
    }
    assert!(world.report().p99 <= Duration::from_millis(2), "the last interval was good");
    assert_eq!(world.report().state, ObjectiveState::Missed);
    world.run(4 * SECOND);
    assert_eq!(world.report().state, ObjectiveState::Met);
    assert_eq!(world.scene.objectives.len(), 2);
}
