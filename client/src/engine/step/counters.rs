//! The engine's counters.

/// Counters since the engine was created. The fields are independent of each other.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Counters {
    /// Records that the engine has accepted for delivery.
    pub records_accepted: u64,
    /// Records that reached their durability level.
    pub records_delivered: u64,
    /// Records that failed, or whose outcome is unknown.
    pub records_failed: u64,
    /// Records that were reported with an unknown outcome. Part of `records_failed`. Each of them is later counted in one
    /// of the next three counters.
    pub records_unknown: u64,
    /// Records with an unknown outcome that turned out to be stored.
    pub records_resolved_stored: u64,
    /// Records with an unknown outcome that turned out to be never stored.
    pub records_resolved_never_stored: u64,
    /// Records whose outcome cannot be determined.
    pub records_indeterminate: u64,
    /// Batches sent, including retries.
    pub batches_sent: u64,
    /// Batches that were sent again after a failed attempt.
    pub batches_retried: u64,
    /// Number of producer epochs that began because a batch was fenced, or was abandoned and left a gap in the sequence.
    pub producer_epochs: u64,
    /// Records received for consumers, from leaders and followers.
    pub records_fetched: u64,
    /// Fetched records that came from a follower in the consumer's rack. Part of `records_fetched`.
    pub records_of_followers: u64,
    /// Partitions requested in fetches from leaders, summed over all fetches.
    pub fetches_of_leaders: u64,
    /// Partitions requested in fetches from followers in the consumer's rack, summed over all fetches.
    pub fetches_of_followers: u64,
    /// Times that a consumer fell back from a follower to the leader, because the follower refused, was unresponsive or
    /// lagged.
    pub followers_left: u64,
    /// Out-of-range positions that were reset according to [`OutOfRange`](crate::OutOfRange).
    pub positions_moved: u64,
    /// Bytes sent over all connections.
    pub bytes_sent: u64,
    /// Bytes that compression saved.
    pub bytes_saved: u64,
    /// Bytes received over all connections.
    pub bytes_received: u64,
    /// Socket reads that left a reply incomplete. If a consumer receives no records while this counter grows, its link
    /// is slow rather than stalled.
    pub partial_reads: u64,
    /// Connection attempts, including failed ones.
    pub connects: u64,
    /// Connections that went silent and were replaced by a second one.
    pub connections_replaced: u64,
    /// Records of level `none` whose batch was refused. They also count as delivered, and producers are not notified of
    /// the refusal.
    pub records_refused_unanswered: u64,
    /// Connections that the client closed because the broker violated the protocol.
    pub protocol_errors: u64,
}
