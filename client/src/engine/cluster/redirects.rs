//! Counts consecutive refusals by brokers that do not lead a lane. The more refusals, the longer the retry backoff.

use crate::ErrorCode;
use crate::engine::step::time::{MILLIS, Monotonic};

/// Minimum time between two resets. Otherwise, brokers that name each other as leader with ever-increasing epochs could
/// keep the backoff short forever.
const RESET_NANOS_MIN: u64 = 1_000 * MILLIS;

#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Redirects {
    pub count: u32,
    /// When an election last reset the count.
    reset_at: Option<Monotonic>,
}

impl Redirects {
    pub fn add(&mut self) {
        self.count = self.count.saturating_add(1);
    }

    /// Resets the count, since a leader was elected after the refusals.
    pub fn reset_on_election(&mut self, now: Monotonic) {
        if self.count > 0 && self.reset_at.is_none_or(|at| now.since(at) >= RESET_NANOS_MIN) {
            *self = Self { count: 0, reset_at: Some(now) };
        }
    }

    /// Whether the new leader may be tried without a backoff. After several refusals the backoff applies, because
    /// brokers may be redirecting the client in circles.
    pub fn may_retry_now(&self) -> bool {
        self.count <= 1
    }
}

/// Whether this error code means that the broker does not lead the lane. If so, the topic's metadata must be refreshed.
/// `has_peers` is true if the cluster has several brokers. In that case, a stopping, recovering or removed broker may
/// have been replaced as leader.
pub(crate) fn means_stale_metadata(code: ErrorCode, has_peers: bool) -> bool {
    match code {
        ErrorCode::UnknownPartition
        | ErrorCode::UnknownTopic
        | ErrorCode::NotLeader
        | ErrorCode::Moved => true,
        ErrorCode::Stopping | ErrorCode::Recovering | ErrorCode::BrokerRemoved => has_peers,
        _ => false,
    }
}
