//! Deliberate bugs, one for each kind of violation that the simulator and the random tests must detect. They exist only
//! in builds with debug assertions. In a release build every check is a constant `false` and costs nothing.

use std::cell::Cell;

/// The bugs that can be planted. The name says what goes wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum Bug {
    None = 0,
    /// A produce is acknowledged as durable when it is written, before the flush.
    AckBeforeFlush,
    /// A flush counts as covering writes that completed after it was issued.
    FlushCoversLaterWrite,
    /// Bodies whose checksum is wrong are accepted and served.
    BodyChecksumNotChecked,
    /// Recovery accepts stale commits from the previous use of a segment file.
    StaleBytesAccepted,
    /// The padding of a commit keeps the previous contents of the buffer.
    PaddingNotZeroed,
    /// A new segment is used before its directory entry is durable.
    DirectoryNotSynced,
    /// After a crash the next offset is one too low.
    OffsetReusedAfterCrash,
    /// Recovery ignores the `supersedes` field and replays truncated entries.
    SupersededResurrected,
    /// Recovery treats corruption below the durable LSN as a torn tail, and truncates.
    CorruptionTruncated,
    /// A replica forgets the upper bound of its acknowledged data before the replacement of that data is durable.
    UpperBoundDroppedEarly,
    /// A replica records an accepted epoch without the truncation that belongs to it.
    AcceptedWithoutTruncation,
    /// A follower accepts entries of any epoch.
    CopyEpochNotChecked,
    /// A follower appends its own log starts when a partition is deleted, at the LSN of its leader's next entry.
    FollowerAppendsLogStarts,
    /// Fetches serve records that are not yet committed.
    UncommittedServed,
    /// The responses to two Produce requests of a Kafka client change places.
    KafkaAnswersOutOfOrder,
    /// A Kafka producer's batch is appended behind its refused first batch, whose retry then counts as a duplicate.
    KafkaAppendsBehindRefusedBatch,
    /// A Kafka producer's batch behind a refused one is told that it is out of order.
    KafkaReportsGapBehindRefusedBatch,
    /// Every Kafka client gets the epochs of the metadata. A lone broker has 0 there, while its batches and committed offsets have higher ones.
    KafkaEpochOfLoneBroker,
    /// A fetch session overlooks the change of a partition, and never reads it again.
    SessionMissesPartition,
    /// A write error is treated as success.
    WriteErrorIgnored,
    /// Acknowledgments of commits in flight are sent out of order.
    AckOutOfOrder,
    /// The error reply of an overloaded shard is not sent.
    RefusalDropped,
    /// Retention deletes a segment that is still needed.
    RetentionTooEager,
    /// An acknowledgment names a higher durability level than was reached.
    LevelOverstated,
    /// A commit header declares entries durable that no flush has covered yet.
    DurableEndTooHigh,
    /// A commit is written while zeros for the same place are in flight.
    ZerosOverwriteCommit,
    /// Recovery keeps a torn commit, and reports its missing part as corrupt.
    TornTailKept,
    /// Recovery ignores the log starts that retention has written.
    LogStartForgotten,
    /// After a disk was full, the broker never tries again to allocate a segment.
    FullDiskNeverRetried,
    /// A full disk refuses the state of groups and queues, although the reserve has room.
    StateRefusedOnFullDisk,
    /// The state of groups and queues takes the part of the reserve that the cleaner needs.
    StateUsesWholeReserve,
    /// A long poll does not end at its deadline.
    LongPollForgotten,
    /// A fetch from a corrupt range gets an empty reply, as at the end of the log.
    CorruptRangeNotReported,
    /// Requests are admitted without regard to the memory budget.
    BudgetIgnored,
    /// All accounts run out of memory together, whichever of them holds it.
    AccountsShareOneBound,
    /// The buffer of an incomplete frame is not released when its connection closes.
    SlotLeaked,
    /// A repeated batch is appended again.
    DuplicateAppended,
    /// Recovery does not restore the producers' sequences from the log.
    ProducersForgotten,
    /// A batch is appended although an earlier batch of its producer is missing.
    GapAccepted,
    /// A batch of a producer's earlier epoch is appended.
    OldEpochAccepted,
    /// A repeated batch is acknowledged as durable before the original is.
    DuplicateAckedEarly,
    /// A producer's first batch that is marked as sent before counts as new, although the lane has forgotten producers.
    ResentFirstBatchAccepted,
    /// A batch is appended under its new sequence although the log has it under its previous sequence.
    PreviousSequenceIgnored,
    /// A lookup by timestamp compares append times.
    LookupByAppendTime,
    /// A member of a group gains a partition that another member still owns.
    OwnedPartitionGranted,
    /// A revoked partition counts as released before its owner reports that.
    ReleaseNotAwaited,
    /// A member gains partitions without a new epoch.
    GrantKeepsEpoch,
    /// A static member that joins again replaces its successor.
    InstanceStolen,
    /// A member that was removed from its group may still commit.
    FencedMemberCommits,
    /// A commit with an earlier epoch of the member is accepted.
    StaleEpochCommits,
    /// A commit replaces a higher offset.
    CommitGoesBack,
    /// A Kafka client's commit of a lower offset is confirmed, and changes nothing.
    LowerKafkaCommitIgnored,
    /// An answer that names no lease ends the lease of any worker.
    OtherWorkersAnswerAccepted,
    /// Each fetch of a share session gives back the records that its member holds.
    ShareLeasesTakenForLost,
    /// A commit stores the offset after the requested one.
    CommitOneTooHigh,
    /// A coordinator answers before the group's records are committed.
    GroupAnswerBeforeCommit,
    /// A member of a classic group gets its assignment before the generation is committed.
    SyncAnsweredBeforeCommit,
    /// A new coordinator forgets the owners of partitions.
    OwnersNotReplayed,
    /// A new coordinator forgets committed offsets.
    OffsetsNotReplayed,
    /// A snapshot of groups lacks their offsets.
    SnapshotOmitsOffsets,
    /// A dead member keeps its partitions.
    SessionNeverExpires,
    /// The removal of a member starts no rebalance.
    OrphansNotReassigned,
    /// Partitions that are added to a topic start no rebalance.
    NewPartitionsIgnored,
    /// A closed connection removes its members without a grace.
    NoReconnectGrace,
    /// A member's lease lasts its whole session, although a closed connection ends it earlier.
    LeaseOutlastsGrace,
    /// A closed connection does not start the grace of its members.
    ClosedConnectionIgnored,
    /// Each join moves the beginning of its group to the present.
    GroupBeginsAtEachJoin,
    /// A commit does not store the number of records that its group has lost.
    LostRecordsNotStored,
    /// A leader answers before the queue's records are committed.
    QueueAnswerBeforeCommit,
    /// A new leader forgets acceptances.
    AcceptanceNotReplayed,
    /// A new leader forgets the deliveries of leased records.
    DeliveriesNotReplayed,
    /// A snapshot of a queue lacks scattered finished offsets.
    SnapshotOmitsFinished,
    /// An answer under an old lease ends another worker's lease.
    StaleLeaseAccepted,
    /// A lease lasts half its time.
    LeaseEndsEarly,
    /// A dead worker keeps its records.
    LeaseNeverExpires,
    /// A renewal is confirmed, and extends nothing.
    RenewalIgnored,
    /// A record does not wait for earlier records of its key.
    KeyOrderIgnored,
    /// A delayed record is delivered at once.
    DelayIgnored,
    /// A released record is delivered again at once.
    BackoffIgnored,
    /// A record is delivered beyond the limit of its queue.
    DeliveryLimitIgnored,
    /// A rejected record is finished without its copy.
    DeadLetterDropped,
    /// Records that do not fit a queue's window are never read again.
    SpilledRecordsForgotten,
    /// A new leader ends the leases of its predecessor.
    LeaseEndsWithLeader,
    /// An answer under an expired lease is told that an earlier answer has succeeded.
    RevocationForgotten,
    /// The report of a lost reply also ends the leases that the worker has received.
    ReceivedLeaseTakenForLost,
    /// A key whose records were left in the log continues behind some of them.
    SkippedKeyRecordsOvertaken,
    /// The log start of a topic with the policy `queue` passes the first unfinished job.
    UnfinishedJobRemoved,
    /// A member of the metadata group sends its vote before it is durable.
    VoteBeforeDurable,
    /// A follower of the metadata group acknowledges entries before they are durable.
    EntriesAckedBeforeDurable,
    /// A late or repeated snapshot replaces a state that is ahead of it.
    OldSnapshotInstalled,
    /// A checkpoint of the metadata group's log drops entries that its image does not contain.
    CheckpointForgetsTail,
    /// A leader commits entries that are durable only on itself.
    MinorityCommits,
    /// A leader commits entries of an earlier epoch before an entry of its own epoch.
    OlderEpochCommitted,
    /// A follower truncates entries that it has acknowledged in the leader's current epoch.
    AckedEntriesTruncated,
    /// A follower that truncates at a corrupt entry forgets that it may have acknowledged that entry.
    UpperBoundForgotten,
    /// A follower takes its entries below the start of the leader's epoch history for committed, though none matches.
    UnmatchedEntriesKept,
    /// A replica answers a fence, and acts on it, before its promise is durable.
    PromiseNotDurable,
    /// A follower that has promised a later epoch still acknowledges entries of the previous one.
    AckAfterPromise,
    /// A leader that was fenced still counts acknowledgments.
    FencedLeaderCounts,
    /// A restarted leader continues to lead in its old epoch.
    LeaderResumes,
    /// A new leader starts although it cannot read all entries up to the position for which it was elected.
    LeaderWithMissingEntries,
    /// A follower acknowledges entries before it has compared its log with the leader's.
    AckBeforeLogComparison,
    /// A leader sends entries before its new epoch is durably recorded.
    EntriesSentBeforeEpochDurable,
    /// A leader is elected without a quorum of the replica set before the last reassignment.
    PreviousReplicasNotAsked,
    /// A lane with one copy opens as such although it has other replicas, or is about to get them.
    SingleCopyDespiteReplicas,
    /// The only replica of a lane truncates its log at an unreadable entry.
    SoleReplicaTruncates,
    /// A replica is switched to another disk before its copy there is flushed.
    CopyNotFlushed,
    /// A move to another disk omits what was appended after the last round of copying.
    CopyLacksTail,
    /// A broker opens its lanes by metadata that it had left behind before its restart.
    LanesOpenedByOldView,
    /// A broker deletes the files of a replica that is still assigned to it, while its log is closed for a move.
    SourceFreedBeforeSwitch,
    /// An erasure skips the files that were reused, and so keep old bytes behind their commits.
    ErasureSkipsReusedFiles,
    /// Healing replaces a broker as soon as it is absent.
    HealsWithoutWaiting,
    /// Healing never rebuilds the replicas of one lane.
    HealingForgetsLane,
    /// Healing removes a lost replica without a successor.
    HealingDropsCopyFirst,
    /// Healing goes on although many brokers have vanished at once.
    HealsMassFailure,
    /// Healing replaces a drained broker.
    HealsDrainedBroker,
    /// A leader is elected by the entries that replicas can read, not by the upper bound of what they have
    /// acknowledged.
    ElectedByReadableEnd,
    /// A follower serves uncommitted entries to readers.
    FollowerServesUncommitted,
    /// A replica serves readers although it has no leader in the current epoch, or had no contact with it for too long.
    FollowerServesStaleEpoch,
    /// A leader says where a partition ends without asking a quorum whether it still leads.
    LeadershipNotConfirmed,
    /// A broker says whether a topic exists without asking a quorum whether its metadata is current.
    ViewNotConfirmed,
    /// The cleaner removes batches before the log start above them is committed.
    CleanedBeforeCommit,
    /// A rewrite leaves out the batch at the log start.
    LiveBatchCleaned,
    /// A rewrite skips the live batches between two points of the index.
    LiveStretchSkipped,
    /// An index point ends with its first batch, although more belong to it.
    PointTooShort,
    /// A rewritten segment replaces the old one before it is flushed.
    RewriteNotFlushed,
    /// A rewritten segment does not record the truncations of those that it replaces.
    RewriteForgetsTruncation,
    /// Recovery uses segments that a rewritten one has replaced.
    ReplacedSegmentsRecovered,
    /// One gap stands for entries of several epochs.
    GapSpansEpochs,
    /// A read reports offsets that compaction has removed as corrupt.
    GapTakenForCorruption,
    /// A follower serves consumers before it has the entries that justify its gaps.
    ReadInsideGap,
    /// A follower that got gaps does not take producers and log starts from the lane checkpoint.
    LaneCheckpointIgnored,
    /// Compaction keeps the first record of a key instead of the latest.
    LatestValueCompacted,
    /// Compaction removes the last batch of a partition if it has no records left.
    LastBatchCompacted,
    /// Compaction does not wait for the least lag.
    CompactionLagIgnored,
    /// A tombstone is removed before its grace period is over.
    TombstoneDroppedEarly,
    /// A tombstone is removed while a follower still has a value that it deletes.
    TombstoneDroppedBeforeFollowers,
    /// Retention believes append times, whatever the clock has done since.
    ClockStepsIgnored,
    /// All batches of an index point count as appended before the clock's jumps that follow the first one.
    StepsWithinPointIgnored,
    /// Recovery does not miss the segments that the manifest lists.
    MissingSegmentsIgnored,
    /// Recovery takes an old copy of the newest segment for the end of the log.
    OutdatedSegmentAccepted,
    /// Recovery accepts an old copy of a segment if the LSNs of the log have no gap.
    OldCopyWithoutGapAccepted,
    /// A replica that has lost files answers a fence as if it had never had more.
    LostReplicaCounts,
    /// A leader is elected although a quorum of the replicas has lost files.
    LostQuorumElects,
    /// A replica goes by an old copy of its vote.
    OutdatedVoteAccepted,
    /// A broker that has lost its metadata votes again before it has caught up.
    LostMetadataVotes,
    /// An empty disk under an old number counts in the elections of lanes before it has copied their entries.
    EmptyDiskVotes,
    /// An empty disk is admitted although a lane has no quorum without the former one.
    DiskRetiredWithoutQuorum,
    /// Brokers accept a disk whose place another one has taken.
    RetiredDiskAccepted,
    /// Empty disks start a new cluster without asking all configured brokers.
    EmptyDisksStartAfresh,
    /// An empty disk claims its number although a broker has said that the former one runs.
    TwinAsksControllerOnly,
    /// An outdated copy of a broker's disks passes for a restart.
    OutdatedCopyAccepted,
    /// The cleaner removes a segment while the manifest still lists it.
    SegmentRemovedBeforeManifest,
    /// A second process of a broker is let in while the registered one is connected.
    CopyDisplacesOriginal,
    /// A copy that the cluster refuses goes on calling, until its original restarts.
    RefusedCopyWaits,
    /// A log that stops leaves one of its files open.
    StoppedLogKeepsFile,
    /// Requests about queues pass without a check of their rights.
    QueueRightsNotChecked,
    /// A rule that denies has no effect.
    DenyingRuleIgnored,
    /// A session keeps its cached right to write after the rules have changed.
    StaleGrantKept,
    /// A request goes on waiting after its session has lost the right to read.
    WaitingReadNotEnded,
    /// A connection stays open after its password was changed or deleted.
    RevokedLoginKept,
    /// The list of topics has names that the client may not describe.
    TopicListNotFiltered,
    /// A step goes on until no work is left, however long that takes.
    SliceNeverEnds,
    /// A batch is opened within the step, whatever that costs.
    CostlyBatchOpenedInStep,
    /// A lane joins a transaction by an answer that is older than a decision which it has seen.
    LateJoinAnswerAccepted,
    /// A lane with nothing open confirms a decision without a write, even if its leader is deposed.
    ConfirmedWithoutEnd,
    /// A repeated decision ends the producer's next transaction.
    DecisionEndsAnyTransaction,
    /// A transaction may begin before all lanes have confirmed the previous one.
    NextTransactionNotHeld,
    /// The coordinator takes an end from a connection that the producer has replaced.
    NoConnectionFence,
    /// A lane appends a transactional batch without asking the coordinator.
    AppendBeforeJoin,
    /// The coordinator sends a decision to the lanes before it is committed.
    DecisionSentBeforeCommit,
    /// The coordinator answers before its journal is committed.
    EndAnsweredBeforeCommit,
    /// A lane confirms a decision before its entries are committed.
    ConfirmedBeforeDone,
    /// The last stable offset lies behind the first record of an open transaction.
    StableOffsetTooHigh,
    /// The last stable offset moves before the marker is committed.
    StableOffsetMovedAtAppend,
    /// A checkpoint leaves out the aborted ranges.
    RangesMissingInCheckpoint,
    /// Aborted ranges are dropped when only the leader has purged their records.
    RangeDroppedBeforeFollowers,
    /// Compaction removes an abort marker whose range is still listed.
    AbortMarkerDroppedEarly,
    /// An aborted record supersedes a committed one with its key.
    AbortedRecordSupersedes,
    /// A compaction point passes the last stable offset.
    CompactionBeyondStableOffset,
    /// A batch that loses records to compaction is no longer marked as transactional.
    ThinningDropsAttributes,
    /// A member gets a partition whose offset a transaction is about to commit.
    GrantDespiteStagedOffset,
    /// A group's snapshot leaves out its staged offsets.
    StagedMissingInSnapshot,
    /// A queue delivers markers and aborted records.
    MarkerDeliveredAsJob,
    /// A new leader commits an atomic write of which it has only a part.
    TornTransactionCommitted,
    /// A request may use the producer id of another principal.
    ForeignProducerIdAccepted,
    /// A full table of a lane forgets its oldest producer, whichever account has filled the table.
    OtherAccountsProducerEvicted,
    /// A checkpoint leaves out the owners of producers and transactions.
    OwnersMissingInCheckpoint,
    /// The transactions of one account may fill a lane.
    TransactionShareIgnored,
    /// The retry of an aborted atomic write is acknowledged.
    RetryOfAbortedAcknowledged,
    /// The client reports a commit as aborted if its last attempt has failed for certain, although an earlier answer was lost.
    RetryForgetsLostAnswer,
    /// A leader uploads entries that no quorum has.
    UploadsUncommitted,
    /// Records leave the disks although no root lists them.
    EvictsBeforeRoot,
    /// A catalog does not learn of a transaction that is aborted after it was written.
    CatalogBeforeOutcome,
    /// Tombstones and aborted ranges are dropped before the bucket has them.
    PurgeIgnoresBucket,
    /// A restore point lacks records that have expired after its cut.
    GapNewerThanPoint,
    /// A tombstone is dropped while an older value of its key is only in the bucket.
    TombstoneAboveBucket,
    /// A restore point uses a backup that has missed tombstones while the bucket was detached.
    PointAfterDrop,
    /// A restore point counts although a journal of transactions has changed during its cut.
    JournalChangeIgnored,
    /// A failed read from the bucket is reported as corrupt offsets, which queues skip.
    BucketErrorIsCorruption,
    /// Retention by size counts the bytes that are both on the disk and in the bucket twice.
    BytesCountedTwice,
    /// A cluster deletes objects although another one has claimed the bucket.
    SweepIgnoresClaim,
    /// A restore point of an earlier generation decides which objects are deleted.
    SweepByForeignPoint,
    /// The packs of an unreadable catalog are deleted as unused.
    SweepAfterFailedRead,
    /// Objects that are newer than the oldest restore point are deleted as unused.
    SweepsUnfinishedUpload,
    /// Restore points expire by their age alone.
    PointsExpireByClock,
    /// A cluster that was recovered from copied directories goes on writing to the bucket.
    RollbackKeepsGeneration,
    /// A cluster attaches the bucket of another one.
    EmptyClusterAdoptsBucket,
    /// A restore claims the bucket of a running cluster without `--take-over`.
    RestoreBesideLiveCluster,
    /// A restore does not check that the objects of its point exist.
    RestoreTrustsPoint,
    /// A transactional producer from before a restore can go on with its transaction.
    RestoreKeepsProducer,
    /// A restored lane drops tombstones before the values that the restore has brought back.
    RestoreDropsTombstonesEarly,
}

impl Bug {
    /// Bugs of the bucket and of restores. A named scenario catches each.
    pub const BUCKET: &[Bug] = &[
        Bug::UploadsUncommitted,
        Bug::EvictsBeforeRoot,
        Bug::CatalogBeforeOutcome,
        Bug::PurgeIgnoresBucket,
        Bug::GapNewerThanPoint,
        Bug::TombstoneAboveBucket,
        Bug::PointAfterDrop,
        Bug::JournalChangeIgnored,
        Bug::BucketErrorIsCorruption,
        Bug::BytesCountedTwice,
        Bug::SweepIgnoresClaim,
        Bug::SweepByForeignPoint,
        Bug::SweepAfterFailedRead,
        Bug::SweepsUnfinishedUpload,
        Bug::PointsExpireByClock,
        Bug::RollbackKeepsGeneration,
        Bug::EmptyClusterAdoptsBucket,
        Bug::RestoreBesideLiveCluster,
        Bug::RestoreTrustsPoint,
        Bug::RestoreKeepsProducer,
        Bug::RestoreDropsTombstonesEarly,
    ];
    /// Bugs of consumer groups, caught by the simulator with `--groups`.
    pub const GROUPS: &[Bug] = &[
        Bug::OwnedPartitionGranted,
        Bug::ReleaseNotAwaited,
        Bug::GrantKeepsEpoch,
        Bug::InstanceStolen,
        Bug::FencedMemberCommits,
        Bug::StaleEpochCommits,
        Bug::CommitGoesBack,
        Bug::CommitOneTooHigh,
        Bug::GroupAnswerBeforeCommit,
        Bug::OwnersNotReplayed,
        Bug::OffsetsNotReplayed,
        Bug::SnapshotOmitsOffsets,
        Bug::SessionNeverExpires,
        Bug::OrphansNotReassigned,
        Bug::NewPartitionsIgnored,
        Bug::NoReconnectGrace,
        Bug::LeaseOutlastsGrace,
        Bug::ClosedConnectionIgnored,
        Bug::GroupBeginsAtEachJoin,
        Bug::LostRecordsNotStored,
    ];

    /// Bugs of work queues, caught by the simulator with `--queues`.
    pub const QUEUES: &[Bug] = &[
        Bug::QueueAnswerBeforeCommit,
        Bug::AcceptanceNotReplayed,
        Bug::DeliveriesNotReplayed,
        Bug::SnapshotOmitsFinished,
        Bug::StaleLeaseAccepted,
        Bug::LeaseEndsEarly,
        Bug::LeaseNeverExpires,
        Bug::RenewalIgnored,
        Bug::KeyOrderIgnored,
        Bug::DelayIgnored,
        Bug::BackoffIgnored,
        Bug::DeliveryLimitIgnored,
        Bug::DeadLetterDropped,
        Bug::SpilledRecordsForgotten,
        Bug::LeaseEndsWithLeader,
        Bug::RevocationForgotten,
        Bug::ReceivedLeaseTakenForLost,
        Bug::SkippedKeyRecordsOvertaken,
        Bug::UnfinishedJobRemoved,
        Bug::StateRefusedOnFullDisk,
    ];

    /// Bugs of share groups, caught by the simulator with `--queues --kafka`.
    pub const SHARE_GROUPS: &[Bug] =
        &[Bug::OtherWorkersAnswerAccepted, Bug::ShareLeasesTakenForLost];

    /// Bugs of access control (I20, I21), caught by the simulator with `--secure`.
    pub const ACCESS: &[Bug] = &[
        Bug::QueueRightsNotChecked,
        Bug::DenyingRuleIgnored,
        Bug::StaleGrantKept,
        Bug::WaitingReadNotEnded,
        Bug::RevokedLoginKept,
        Bug::TopicListNotFiltered,
    ];

    /// Bugs of the metadata group. Its own random test must catch them, since the simulator of one broker has no
    /// elections.
    pub const CONSENSUS: &[Bug] = &[
        Bug::VoteBeforeDurable,
        Bug::EntriesAckedBeforeDurable,
        Bug::OldSnapshotInstalled,
        Bug::CheckpointForgetsTail,
    ];

    /// Bugs of lane replication, caught by the random test in `replica/tests`.
    pub const REPLICA: &[Bug] = &[
        Bug::MinorityCommits,
        Bug::OlderEpochCommitted,
        Bug::AckedEntriesTruncated,
        Bug::UpperBoundForgotten,
        Bug::PromiseNotDurable,
        Bug::AckAfterPromise,
        Bug::FencedLeaderCounts,
        Bug::LeaderResumes,
        Bug::LeaderWithMissingEntries,
        Bug::AckBeforeLogComparison,
        Bug::EntriesSentBeforeEpochDurable,
    ];

    /// Bugs in the log of a single replica, caught by the tests in `log/tests`.
    pub const REPLICA_LOG: &[Bug] = &[
        Bug::UpperBoundDroppedEarly,
        Bug::AcceptedWithoutTruncation,
        Bug::CopyEpochNotChecked,
        Bug::FollowerAppendsLogStarts,
        Bug::UncommittedServed,
    ];
    /// Bugs of retention, cleaning and compaction.
    pub const CLEANING: &[Bug] = &[
        Bug::CleanedBeforeCommit,
        Bug::LiveBatchCleaned,
        Bug::LiveStretchSkipped,
        Bug::RewriteNotFlushed,
        Bug::RewriteForgetsTruncation,
        Bug::ReplacedSegmentsRecovered,
        Bug::GapSpansEpochs,
        Bug::GapTakenForCorruption,
        Bug::ReadInsideGap,
        Bug::LaneCheckpointIgnored,
        Bug::LatestValueCompacted,
        Bug::LastBatchCompacted,
        Bug::CompactionLagIgnored,
        Bug::TombstoneDroppedEarly,
        Bug::TombstoneDroppedBeforeFollowers,
        Bug::ClockStepsIgnored,
        Bug::StepsWithinPointIgnored,
    ];
    /// Bugs of follower fetch, caught by the scenario tests in `scenarios/tests/it/shard/`.
    pub const READERS: &[Bug] = &[Bug::FollowerServesUncommitted, Bug::FollowerServesStaleEpoch];
    /// Bugs in the election of a lane's leader, caught by the random test of `metadata::fence`.
    pub const LEADERS: &[Bug] = &[Bug::PreviousReplicasNotAsked, Bug::ElectedByReadableEnd];
    /// Bugs in changes of the replica count, in moves between disks, and in erasure. Caught by `simulate --growth`.
    pub const GROWTH: &[Bug] = &[
        Bug::SingleCopyDespiteReplicas,
        Bug::CopyNotFlushed,
        Bug::CopyLacksTail,
        Bug::SourceFreedBeforeSwitch,
        Bug::ErasureSkipsReusedFiles,
    ];
    /// Bugs of healing, caught by `simulate --healing`.
    pub const HEALING: &[Bug] =
        &[Bug::HealsWithoutWaiting, Bug::HealingForgetsLane, Bug::HealingDropsCopyFirst];
    /// Bugs of transactions. Each is caught by a named scenario in `scenarios/tests/it/shard/transactions/`.
    pub const TRANSACTIONS: &[Bug] = &[
        Bug::LateJoinAnswerAccepted,
        Bug::ConfirmedWithoutEnd,
        Bug::DecisionEndsAnyTransaction,
        Bug::NextTransactionNotHeld,
        Bug::NoConnectionFence,
        Bug::AppendBeforeJoin,
        Bug::DecisionSentBeforeCommit,
        Bug::EndAnsweredBeforeCommit,
        Bug::ConfirmedBeforeDone,
        Bug::StableOffsetTooHigh,
        Bug::StableOffsetMovedAtAppend,
        Bug::RangesMissingInCheckpoint,
        Bug::RangeDroppedBeforeFollowers,
        Bug::AbortMarkerDroppedEarly,
        Bug::AbortedRecordSupersedes,
        Bug::CompactionBeyondStableOffset,
        Bug::ThinningDropsAttributes,
        Bug::GrantDespiteStagedOffset,
        Bug::StagedMissingInSnapshot,
        Bug::MarkerDeliveredAsJob,
        Bug::TornTransactionCommitted,
        Bug::RetryOfAbortedAcknowledged,
    ];
    /// Bugs in the client's transactions, caught by the simulator with `--transactions`.
    pub const CLIENT: &[Bug] = &[Bug::RetryForgetsLostAnswer];
    /// Bugs around empty disks under old numbers, caught by `scenarios/tests/it/shard/empty_disks.rs`. Seeds catch the first.
    pub const EMPTY_DISKS: &[Bug] = &[
        Bug::EmptyDiskVotes,
        Bug::DiskRetiredWithoutQuorum,
        Bug::RetiredDiskAccepted,
        Bug::EmptyDisksStartAfresh,
        Bug::TwinAsksControllerOnly,
        Bug::OutdatedCopyAccepted,
    ];
    /// Bugs that give an outdated final answer (I19).
    pub const STALE_ANSWERS: &[Bug] = &[Bug::LeadershipNotConfirmed, Bug::ViewNotConfirmed];

    /// Bugs that the simulator of one broker must catch.
    pub const ALL: &[Bug] = &[
        Bug::AckBeforeFlush,
        Bug::FlushCoversLaterWrite,
        Bug::BodyChecksumNotChecked,
        Bug::StaleBytesAccepted,
        Bug::PaddingNotZeroed,
        Bug::DirectoryNotSynced,
        Bug::OffsetReusedAfterCrash,
        Bug::SupersededResurrected,
        Bug::CorruptionTruncated,
        Bug::UncommittedServed,
        Bug::WriteErrorIgnored,
        Bug::AckOutOfOrder,
        Bug::RefusalDropped,
        Bug::RetentionTooEager,
        Bug::LevelOverstated,
        Bug::DurableEndTooHigh,
        Bug::ZerosOverwriteCommit,
        Bug::PointTooShort,
        Bug::TornTailKept,
        Bug::LogStartForgotten,
        Bug::FullDiskNeverRetried,
        Bug::LongPollForgotten,
        Bug::CorruptRangeNotReported,
        Bug::BudgetIgnored,
        Bug::AccountsShareOneBound,
        Bug::SlotLeaked,
        Bug::StoppedLogKeepsFile,
        Bug::DuplicateAppended,
        Bug::ProducersForgotten,
        Bug::GapAccepted,
        Bug::OldEpochAccepted,
        Bug::DuplicateAckedEarly,
        Bug::ResentFirstBatchAccepted,
        Bug::PreviousSequenceIgnored,
        Bug::SegmentRemovedBeforeManifest,
    ];
}

// Per thread, so that tests with and without a bug can run in parallel.
thread_local! {
    static PLANTED: Cell<Bug> = const { Cell::new(Bug::None) };
}

/// Removes the bug at the end of its scope, also during a panic.
struct Planted;

impl Drop for Planted {
    fn drop(&mut self) {
        PLANTED.set(Bug::None);
    }
}

/// Runs `work` on this thread with `bug` planted, and returns its result.
///
/// # Panics
/// In a build without debug assertions, where no bug can be planted.
pub fn with<T>(bug: Bug, work: impl FnOnce() -> T) -> T {
    assert!(crate::IS_TEST_BUILD || bug == Bug::None, "planted bugs need debug assertions");
    PLANTED.set(bug);
    let _planted = Planted;
    work()
}

/// Whether the code under test must show this bug now.
#[inline]
pub fn is_planted(bug: Bug) -> bool {
    crate::IS_TEST_BUILD && PLANTED.get() == bug
}

/// Whether `invariant!` checks its condition: with debug assertions, while no bug is planted.
#[inline]
pub fn are_invariants_checked() -> bool {
    crate::IS_TEST_BUILD && PLANTED.get() == Bug::None
}
