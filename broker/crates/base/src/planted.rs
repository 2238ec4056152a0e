//! Deliberate bugs, one for each rule that a checker of the simulator or of a random test enforces. They exist only
//! in builds with debug assertions. In a release build every check is a constant `false` and costs nothing.

use std::cell::Cell;

/// The bugs that can be planted. Each says what goes wrong, and which rule of a checker it breaks.
///
/// Every bug is a false branch that readers of the broker must skip. So a rule gets one bug, and
/// further ways to break that rule get ordinary tests.
///
/// Paths start in `broker/testing/sim/src/`, unless they name a crate. `ARCHITECTURE.md` defines the
/// invariants, such as I1 and T1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum Bug {
    None = 0,

    // The log and its recovery.
    /// A new segment is used before its directory entry is durable.
    /// Rule of `check/history.rs` (I1): an acknowledged record is still there after a power cut.
    DirectoryNotSynced,
    /// Recovery treats corruption below the durable LSN as a torn tail, and truncates.
    /// Rule of `check/history.rs` (I1): a damaged record gives a typed error, and does not vanish.
    CorruptionTruncated,
    /// Retention deletes a segment that is still needed.
    /// Rule of `check/history.rs` (I1): the log start passes only records that have expired.
    RetentionTooEager,
    /// A broker expires records by a clock that is ahead of the other brokers'.
    /// Rule of `check/history.rs` (I33), with `--wrong-clocks`: no record expires before its time.
    OwnClockTrusted,
    /// A produce is acknowledged as durable when it is written, before the flush.
    /// Rule of `check/mod.rs` (I2): the disks have a batch before its acknowledgment leaves.
    AckBeforeFlush,
    /// Fetches serve records that are not yet committed.
    /// Rule of `check/mod.rs` (I3): consumers get only committed entries.
    UncommittedServed,
    /// Compaction keeps the first record of a key instead of the latest.
    /// Rule of `check/expired.rs` (I3): the last value of each key stays. Tested by a named
    /// scenario, not by seeds.
    LatestValueCompacted,
    /// After a crash the next offset is one too low.
    /// Rule of `sweep/expected.rs` (I4): the next offset follows the last recovered record.
    OffsetReusedAfterCrash,
    /// Recovery ignores the `supersedes` field and replays truncated entries.
    /// Rule of `sweep/expected.rs` (I5): a truncated entry never returns.
    SupersededResurrected,
    /// A repeated batch is appended again.
    /// Rule of `check/commits.rs` (I6): a producer's sequence is stored once.
    DuplicateAppended,
    /// Recovery keeps a torn commit, and reports its missing part as corrupt.
    /// Rule of `sweep/expected.rs` (I9): a crash is never taken for corruption.
    TornTailKept,
    /// Bodies whose checksum is wrong are accepted and served.
    /// Rule of `check/disks.rs` and `sweep/flips.rs` (I10): damaged bytes are neither written nor
    /// served.
    BodyChecksumNotChecked,
    /// Recovery takes any block for a commit if the expected entry seems to begin there.
    /// Rule of `check/forgeries.rs` (I34): the contents of a record never become an entry.
    ValueTakenForCommit,
    /// The padding of a commit keeps the previous contents of the buffer.
    /// Rule of `check/disks.rs`: old contents of memory never reach a disk.
    PaddingNotZeroed,
    /// An erasure skips the files that were reused, and so keep old bytes behind their commits.
    /// Rule of `check/placement.rs` (I16): after an erasure, no file has a record of the deleted
    /// topic.
    ErasureSkipsReusedFiles,
    /// An index point ends with its first batch, although more belong to it.
    /// Rule of `world/damage.rs` (I23): no read walks through a segment with an intact index.
    PointTooShort,
    /// A lookup by timestamp compares append times.
    /// Rule of `check/history.rs`: a search by timestamp skips no matching record.
    LookupByAppendTime,

    // Memory, disk space and work.
    /// The error reply of an overloaded shard is not sent.
    /// Rule of `check/answers.rs` (I12): each request gets an answer, or its connection closes.
    RefusalDropped,
    /// Requests are admitted without regard to the memory budget.
    /// Rule of `check/memory.rs` (I12): a shard stays within its budget.
    BudgetIgnored,
    /// The buffer of an incomplete frame is not released when its connection closes.
    /// Rule of `check/memory.rs` (I12): a stopped shard holds no buffer.
    SlotLeaked,
    /// A log that stops leaves one of its files open.
    /// Rule of `check/memory.rs` (I12): a stopped shard has no open file.
    StoppedLogKeepsFile,
    /// A full disk refuses the state of groups and queues, although the reserve has room.
    /// Rule of `check/reserve.rs` (I13): groups and queues go on while the reserve has room.
    StateRefusedOnFullDisk,
    /// After a disk was full, the broker never tries again to allocate a segment.
    /// Rule of `world/ending.rs` (I14): every lane takes writes after the faults have ended.
    FullDiskNeverRetried,
    /// All accounts run out of memory together, whichever of them holds it.
    /// Rule of `check/neighbours.rs` (I24): an account that holds little is not refused.
    AccountsShareOneBound,
    /// A step goes on until no work is left, however long that takes.
    /// Rule of `check/work.rs` (I25): a step does at most `STEP_WORK_MAX` of work.
    SliceNeverEnds,

    // Replication and elections.
    /// A new leader starts although it cannot read all entries up to the position for which it was elected.
    /// Rule of `replica/src/tests/world.rs` (I1): a leader has every committed entry.
    LeaderWithMissingEntries,
    /// A leader is elected without a quorum of the replica set before the last reassignment.
    /// Rule of `controller/src/fence/tests.rs` (I1): an elected replica has all that any quorum may
    /// have committed.
    PreviousReplicasNotAsked,
    /// A leader commits entries that are durable only on itself.
    /// Rule of `check/commits.rs` (I2): a committed entry is on a quorum of disks.
    MinorityCommits,
    /// A replica serves readers although it has no leader in the current epoch, or had no contact with it for too long.
    /// Rule of `check/readers.rs` (I3): a replica serves only in the epoch that it has promised.
    /// Tested by a named scenario, not by seeds.
    FollowerServesStaleEpoch,
    /// A restarted leader continues to lead in its old epoch.
    /// Rule of `check/epochs.rs` (I7): an epoch is led once.
    LeaderResumes,
    /// A follower acknowledges entries before it has compared its log with the leader's.
    /// Rule of `check/epochs.rs` (I7): a follower acknowledges only entries that equal its
    /// leader's.
    AckBeforeLogComparison,
    /// A follower truncates entries that it has acknowledged in the leader's current epoch.
    /// Rule of `replica/src/tests/world.rs` (I8): no committed entry is truncated.
    AckedEntriesTruncated,
    /// An empty disk under an old number counts in the elections of lanes before it has copied their entries.
    /// Rule of `world/swapped_disks.rs` (I18): a replica that has lost its disk does not pass for
    /// complete.
    EmptyDiskVotes,
    /// A leader says where a partition ends without asking a quorum whether it still leads.
    /// Rule of `workload/sampling.rs` (I19): a final answer is never out of date. Tested by a named
    /// scenario, not by seeds.
    LeadershipNotConfirmed,

    // The metadata group and healing.
    /// A member of the metadata group sends its vote before it is durable.
    /// Rule of `controller/src/raft/tests/rig.rs`: a term has one leader.
    VoteBeforeDurable,
    /// A checkpoint of the metadata group's log drops entries that its image does not contain.
    /// Rule of `controller/src/raft/tests/rig.rs`: a member's disk has all entries of its log.
    CheckpointForgetsTail,
    /// Healing removes a lost replica without a successor.
    /// Rule of `check/healing.rs` (I26): no lane loses a copy.
    HealingDropsCopyFirst,
    /// Healing replaces a broker as soon as it is absent.
    /// Rule of `check/healing.rs` (I26): a broker that is soon back keeps its replicas.
    HealsWithoutWaiting,
    /// Healing never rebuilds the replicas of one lane.
    /// Rule of `check/healing.rs` (I26): in the end, no lane depends on a dead broker.
    HealingForgetsLane,
    /// Topics without a pool are also placed in the lanes of pools.
    /// Rule of `check/pools.rs`: a lane that was made for a pool has only that pool's topics.
    PlacementIgnoresPools,

    // Consumer groups.
    /// A member of a group gains a partition that another member still owns.
    /// Rule of `check/groups.rs`: a partition has one owner.
    OwnedPartitionGranted,
    /// A closed connection removes its members without a grace.
    /// Rule of `check/groups.rs`: a member stays in its group until its lease ends.
    NoReconnectGrace,
    /// A commit with an earlier epoch of the member is accepted.
    /// Rule of `check/groups.rs` (I11): a stale member commits nothing.
    StaleEpochCommits,
    /// A new coordinator forgets committed offsets.
    /// Rule of `check/groups.rs` (I11): a committed offset never goes back.
    OffsetsNotReplayed,
    /// A commit stores the offset after the requested one.
    /// Rule of `check/groups.rs`: a group skips no record.
    CommitOneTooHigh,
    /// The removal of a member starts no rebalance.
    /// Rule of `workload/groups.rs`: no group is stuck after the faults.
    OrphansNotReassigned,

    // Work queues.
    /// A new leader forgets acceptances.
    /// Rule of `check/queues.rs` (I17): an accepted record is never delivered again.
    AcceptanceNotReplayed,
    /// A lease lasts half its time.
    /// Rule of `check/queues.rs` (I17): a record has one holder for the whole time of its lease.
    LeaseEndsEarly,
    /// A rejected record is finished without its copy.
    /// Rule of `check/queues.rs` (I17): a finished record was accepted, or has a dead letter.
    DeadLetterDropped,
    /// The log start of a topic with the policy `queue` passes the first unfinished job.
    /// Rule of `check/queues.rs` (I17): a job stays in the log until it is finished.
    UnfinishedJobRemoved,
    /// A record is delivered beyond the limit of its queue.
    /// Rule of `check/queues.rs`: delivery counts keep their limit.
    DeliveryLimitIgnored,
    /// A delayed record is delivered at once.
    /// Rule of `check/queues.rs`: no record comes before it is due.
    DelayIgnored,
    /// A released record is delivered again at once.
    /// Rule of `check/queues.rs`: a released record waits for its backoff.
    BackoffIgnored,
    /// A record does not wait for earlier records of its key.
    /// Rule of `check/queues.rs`: the records of a key come in order, and one at a time.
    KeyOrderIgnored,
    /// A dead worker keeps its records.
    /// Rule of `workload/queues.rs` (I17): every record is finished after the faults.
    LeaseNeverExpires,

    // Kafka's clients.
    /// The responses to two Produce requests of a Kafka client change places.
    /// Rule of `workload/kafka/client.rs`: responses come in the order of their requests.
    KafkaAnswersOutOfOrder,
    /// A Kafka client's commit of a lower offset is confirmed, and changes nothing.
    /// Rule of `check/kafka_groups.rs` (I11): the last commit wins.
    LowerKafkaCommitIgnored,
    /// An answer that names no lease ends the lease of any worker.
    /// Rule of `check/share_groups.rs` (I17): a lease has one holder.
    OtherWorkersAnswerAccepted,

    // Access control.
    /// A rule that denies has no effect.
    /// Rule of `check/access.rs` (I20): no request is served without its right.
    DenyingRuleIgnored,
    /// The list of topics has names that the client may not describe.
    /// Rule of `check/access.rs` (I20): no answer reveals a forbidden name.
    TopicListNotFiltered,
    /// A request goes on waiting after its session has lost the right to read.
    /// Rule of `check/access.rs` (I21): a revocation ends waiting requests.
    WaitingReadNotEnded,
    /// A connection stays open after its password was changed or deleted.
    /// Rule of `check/access.rs` (I21): a revocation ends open connections.
    RevokedLoginKept,

    // Transactions.
    /// The client reports a commit as aborted if its last attempt has failed for certain, although an earlier answer was lost.
    /// Rule of `check/transactions.rs` (T1): a transaction has the outcome that its client reports.
    RetryForgetsLostAnswer,
    /// The client sends a batch together with the records that have expired in it.
    /// Rule of `check/deadlines.rs`: a record that has not left by its deadline never leaves.
    ExpiredRecordSent,
    /// The last stable offset lies behind the first record of an open transaction.
    /// Rule of `check/transactions.rs` (T2): a reader gets no record of an open or aborted
    /// transaction.
    StableOffsetTooHigh,
    /// An aborted record supersedes a committed one with its key.
    /// Rule of `check/transactions.rs` (T2): the last committed value of each key stays.
    AbortedRecordSupersedes,
    /// The coordinator takes an end from a connection that the producer has replaced.
    /// Rule of `check/transactions.rs` (T3): no message of one transaction ends another.
    NoConnectionFence,
    /// A member gets a partition whose offset a transaction is about to commit.
    /// Rule of `check/transactions.rs` (T4): only one committed transaction consumes an input.
    /// Tested by a named scenario, not by seeds.
    GrantDespiteStagedOffset,
    /// A lane appends a transactional batch without asking the coordinator.
    /// Rule of `workload/transactions/auditor.rs` (T5): no transaction stays open in a lane.
    AppendBeforeJoin,

    // The bucket and restores.
    /// A leader uploads entries that no quorum has.
    /// Rule of `check/bucket.rs` (I27): a pack has only committed batches. Tested by a named
    /// scenario, not by seeds.
    UploadsUncommitted,
    /// Objects that are newer than the oldest restore point are deleted as unused.
    /// Rule of `check/bucket.rs` (I28): no object is deleted while a lane needs it. Tested by a
    /// named scenario, not by seeds.
    SweepsUnfinishedUpload,
    /// A repair lists the packs of a cluster that a restore has superseded.
    /// Rule (I27): eviction changes no answer. Tested by a named scenario, not by seeds.
    RepairListsForeignPack,
    /// A transactional producer from before a restore can go on with its transaction.
    /// Rule of `check/transactions.rs` (I30): a transaction is whole or absent after a restore.
    /// Tested by a named scenario, not by seeds.
    RestoreKeepsProducer,
}

impl Bug {
    /// Bugs of the bucket and of restores. A named scenario catches each.
    pub const BUCKET: &[Bug] = &[
        Bug::UploadsUncommitted,
        Bug::SweepsUnfinishedUpload,
        Bug::RepairListsForeignPack,
        Bug::RestoreKeepsProducer,
    ];

    /// Bugs of consumer groups, caught by the simulator with `--groups`.
    pub const GROUPS: &[Bug] = &[
        Bug::OwnedPartitionGranted,
        Bug::StaleEpochCommits,
        Bug::CommitOneTooHigh,
        Bug::OffsetsNotReplayed,
        Bug::OrphansNotReassigned,
        Bug::NoReconnectGrace,
    ];

    /// Bugs of work queues, caught by the simulator with `--queues`.
    pub const QUEUES: &[Bug] = &[
        Bug::AcceptanceNotReplayed,
        Bug::LeaseEndsEarly,
        Bug::LeaseNeverExpires,
        Bug::KeyOrderIgnored,
        Bug::DelayIgnored,
        Bug::BackoffIgnored,
        Bug::DeliveryLimitIgnored,
        Bug::DeadLetterDropped,
        Bug::UnfinishedJobRemoved,
        Bug::StateRefusedOnFullDisk,
    ];

    /// Bugs of share groups, caught by the simulator with `--queues --kafka`.
    pub const SHARE_GROUPS: &[Bug] = &[Bug::OtherWorkersAnswerAccepted];

    /// Bugs of access control (I20, I21), caught by the simulator with `--secure`.
    pub const ACCESS: &[Bug] = &[
        Bug::DenyingRuleIgnored,
        Bug::WaitingReadNotEnded,
        Bug::RevokedLoginKept,
        Bug::TopicListNotFiltered,
    ];

    /// Bugs of the metadata group. Its own random test must catch them, since the simulator of one broker has no
    /// elections.
    pub const CONSENSUS: &[Bug] = &[Bug::VoteBeforeDurable, Bug::CheckpointForgetsTail];

    /// Bugs of lane replication, caught by the random test in `replica/tests`.
    pub const REPLICA: &[Bug] = &[
        Bug::MinorityCommits,
        Bug::AckedEntriesTruncated,
        Bug::LeaderResumes,
        Bug::LeaderWithMissingEntries,
        Bug::AckBeforeLogComparison,
    ];

    /// Bugs of pools, caught by `simulate --pools`.
    pub const POOLS: &[Bug] = &[Bug::PlacementIgnoresPools];

    /// Bugs of erasure, caught by `simulate --growth`.
    pub const GROWTH: &[Bug] = &[Bug::ErasureSkipsReusedFiles];

    /// Bugs of healing, caught by `simulate --healing`.
    pub const HEALING: &[Bug] =
        &[Bug::HealsWithoutWaiting, Bug::HealingForgetsLane, Bug::HealingDropsCopyFirst];

    /// Bugs of transactions. Each is caught by a named scenario in `scenarios/tests/it/shard/transactions/`.
    pub const TRANSACTIONS: &[Bug] = &[
        Bug::NoConnectionFence,
        Bug::AppendBeforeJoin,
        Bug::StableOffsetTooHigh,
        Bug::AbortedRecordSupersedes,
        Bug::GrantDespiteStagedOffset,
    ];

    /// Bugs in the client, caught by the simulator with `--transactions` or `--deadlines`.
    pub const CLIENT: &[Bug] = &[Bug::RetryForgetsLostAnswer, Bug::ExpiredRecordSent];

    /// Bugs that the simulator of one broker must catch.
    pub const ONE_BROKER: &[Bug] = &[
        Bug::AckBeforeFlush,
        Bug::BodyChecksumNotChecked,
        Bug::PaddingNotZeroed,
        Bug::DirectoryNotSynced,
        Bug::OffsetReusedAfterCrash,
        Bug::SupersededResurrected,
        Bug::CorruptionTruncated,
        Bug::UncommittedServed,
        Bug::RefusalDropped,
        Bug::RetentionTooEager,
        Bug::PointTooShort,
        Bug::TornTailKept,
        Bug::FullDiskNeverRetried,
        Bug::BudgetIgnored,
        Bug::AccountsShareOneBound,
        Bug::SlotLeaked,
        Bug::StoppedLogKeepsFile,
        Bug::DuplicateAppended,
    ];

    /// The remaining bugs. Each has a test of its own.
    pub const OTHERS: &[Bug] = &[
        Bug::LatestValueCompacted,
        Bug::SliceNeverEnds,
        Bug::OwnClockTrusted,
        Bug::PreviousReplicasNotAsked,
        Bug::FollowerServesStaleEpoch,
        Bug::EmptyDiskVotes,
        Bug::LeadershipNotConfirmed,
        Bug::ValueTakenForCommit,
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
