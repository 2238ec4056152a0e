//! Counts consecutive refusals by brokers that do not lead a lane. The more refusals, the longer the delay before the
//! next try.

use crate::ErrorCode;
use crate::engine::step::time::{MILLIS, Monotonic};

/// Minimum time between two resets. Brokers that name each other as leader with ever new epochs could otherwise keep
/// the delay short forever.
const RESET_NANOS_MIN: u64 = 1_000 * MILLIS;

#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Redirects {
    pub count: u32,
    /// Time of the last reset by an election.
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

    /// Whether the new leader may be asked without a delay. After several refusals the delay applies, since brokers may
    /// be redirecting the client in circles.
    pub fn may_retry_now(&self) -> bool {
        self.count <= 1
    }
}

/// Whether this error code means that the broker does not lead the lane, so that the topic's metadata must be
/// refreshed. `has_peers`: the cluster has several brokers, so a broker that is stopping, recovering or removed may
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
