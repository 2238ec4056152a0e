//! How well a producer meets its latency objective.

use std::time::Duration;

/// State of a producer's latency objective. A single slow interval does not change the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ObjectiveState {
    /// There are too few measurements yet.
    Measuring,
    /// Records are delivered within the goal.
    Met,
    /// More than one record in 100 is late: the load, the linger or the broker's latency is too high.
    Missed,
}

/// State of a latency objective, and its latest measurement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ObjectiveReport {
    /// Result of the recent intervals.
    pub state: ObjectiveState,
    /// The latency objective, as configured.
    pub goal: Duration,
    /// 99th percentile of the latency in the last interval, from send to delivery. At most 6 % too high.
    pub p99: Duration,
    /// Records delivered per second in the last interval.
    pub records_per_second: u64,
}
