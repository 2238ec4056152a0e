//! Planted bugs that the checker must find. Each breaks one protocol rule, and an exploration has at most one.

/// One broken rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// The correct protocol.
    Nothing,
    /// A follower acknowledges entries before it has compared its log with the leader's.
    AckBeforeMatch,
    /// The fence response is sent before the promise is durable.
    PromiseNotDurable,
    /// A leader that has promised a higher epoch counts its own fsync when it completes.
    FencedLeaderCounts,
    /// A follower that has promised a higher epoch acknowledges a write that was in flight.
    LateAck,
    /// A leader commits through an entry from an older epoch (figure 8 of the Raft paper).
    CommitOlderEpoch,
    /// The replica with the highest LSN is appointed, whatever the epoch of its last entry.
    GreatestLsn,
    /// A hole is mistaken for the end of the log, as if there had been no entries above it.
    HoleIsEnd,
    /// An unreadable entry is replaced by any entry that another replica has at that LSN, whatever its epoch.
    UndecidedByLsn,
    /// An unreadable entry is assumed to be from the same epoch as the entry below it.
    UndecidedOfEpochBelow,
    /// An unreadable entry is abandoned only if a quorum is intact at that LSN, and not when all replicas have
    /// responded.
    OnlyIntactQuorumDrops,
    /// A repair removes the record of an unreadable entry before its replacement is durable.
    MarkDroppedBeforeRepair,
    /// After a replica set change, a fence needs a quorum of the new set only.
    NewSetOnly,
    /// The previous replica set is dropped when the new leader is appointed, not when its epoch start is committed.
    OldSetForgottenAtOnce,
    /// After the replica set has grown, the leader uses the quorum for its former size.
    QuorumOfOldSize,
    /// A learner's acknowledgments count toward the quorum.
    LearnerCounts,
    /// A replica that has lost its disk continues under its old id.
    AmnesiaCounts,
    /// An empty replacement disk responds to a fence with only its own entries.
    EmptyDiskVotes,
    /// A disk is retired although the lane has no quorum without it.
    RetiredWithoutQuorum,
    /// A leader counts a retired disk after it has heard from the new one.
    RetiredDiskCounts,
    /// A leader is appointed although the epoch already has one.
    TwoProposals,
    /// An acknowledgment is sent while a crash could still undo the preceding truncation.
    TruncationNotDurable,
    /// The epoch in which a follower accepts entries is recorded before the corresponding truncation.
    AcceptedBeforeTruncation,
    /// A follower that compares its log again in the same epoch also truncates entries that equal the leader's.
    TruncatesEqual,
    /// A leader continues to lead its epoch after a restart.
    LeaderResumes,
    /// A leader begins its epoch although it cannot read its log through the position for which it was appointed.
    BeginsFromLess,
    /// An appointed leader begins its epoch although it has promised a higher one.
    BeginsBelowPromise,
    /// A leader counts itself for an entry that it has not fsynced, instead of waiting for a second follower.
    LeaderCountsMemory,
}

impl Planted {
    /// Every bug, in the order above.
    pub const ALL: [Planted; 27] = [
        Planted::AckBeforeMatch,
        Planted::PromiseNotDurable,
        Planted::FencedLeaderCounts,
        Planted::LateAck,
        Planted::CommitOlderEpoch,
        Planted::GreatestLsn,
        Planted::HoleIsEnd,
        Planted::UndecidedByLsn,
        Planted::UndecidedOfEpochBelow,
        Planted::OnlyIntactQuorumDrops,
        Planted::MarkDroppedBeforeRepair,
        Planted::NewSetOnly,
        Planted::OldSetForgottenAtOnce,
        Planted::QuorumOfOldSize,
        Planted::LearnerCounts,
        Planted::AmnesiaCounts,
        Planted::EmptyDiskVotes,
        Planted::RetiredWithoutQuorum,
        Planted::RetiredDiskCounts,
        Planted::TwoProposals,
        Planted::TruncationNotDurable,
        Planted::AcceptedBeforeTruncation,
        Planted::TruncatesEqual,
        Planted::LeaderResumes,
        Planted::BeginsFromLess,
        Planted::BeginsBelowPromise,
        Planted::LeaderCountsMemory,
    ];
}
