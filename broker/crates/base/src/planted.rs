//! Deliberate bugs. There is one for each rule that a checker enforces, whether in the simulator or in a randomized
//! test. The bugs exist only in builds with debug assertions. In a release build every check is a constant `false` and
//! costs nothing.
//! Cargo features would multiply the builds of the broker, and none could reuse another.

use std::cell::Cell;

/// The bugs that can be planted. Each variant says what goes wrong, and which checker rule the bug violates.
///
/// Every bug adds a dead branch that readers of the broker's code must skip, so each rule gets only one bug. Other ways
/// to break the rule are covered by ordinary tests.
///
/// Paths are relative to `broker/testing/sim/src/`, unless they name a crate. `architecture.md` defines the invariants,
/// such as I1 and T1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum Bug {
    None = 0,

    // The log and its recovery.
    /// A new segment is used before its directory entry is durable. Checked by `check/history.rs` (I1): an acknowledged
    /// record is still there after a power cut.
    DirectoryNotSynced,
    /// Recovery treats corruption below the durable LSN as a torn tail, and truncates the log. Checked by
    /// `check/history.rs` (I1): a damaged record produces a typed error instead of vanishing.
    CorruptionTruncated,
    /// Retention deletes a segment that is still needed. Checked by `check/history.rs` (I1): the log start offset moves
    /// past a record only if that record has expired.
    RetentionTooEager,
    /// A broker expires records by its own clock, although that clock is ahead of the other brokers' clocks. Checked by
    /// `check/history.rs` (I33), with `--wrong-clocks`: no record expires before its time.
    OwnClockTrusted,
    /// A batch is acknowledged as durable as soon as it is written, before the fsync. Checked by `check/mod.rs` (I2): a
    /// batch is on disk before its acknowledgment is sent.
    AckBeforeFlush,
    /// Fetches serve records that are not yet committed. Checked by `check/mod.rs` (I3): consumers get only committed
    /// entries.
    UncommittedServed,
    /// Compaction keeps the first record of a key instead of the latest. Checked by `check/expired.rs` (I3): the last
    /// value of each key is kept. Tested by a named scenario, not by seeds.
    LatestValueCompacted,
    /// After a crash the next offset is one too low. Checked by `sweep/expected.rs` (I4): the next offset follows the
    /// last recovered record.
    OffsetReusedAfterCrash,
    /// Recovery ignores the `supersedes` field and replays truncated entries. Checked by `sweep/expected.rs` (I5): a
    /// truncated entry never reappears.
    SupersededResurrected,
    /// A retried batch is appended again. Checked by `check/commits.rs` (I6): a producer's sequence is stored once.
    DuplicateAppended,
    /// Recovery keeps a torn write group, and reports its missing part as corrupt. Checked by `sweep/expected.rs` (I9):
    /// a crash is never mistaken for corruption.
    TornTailKept,
    /// Bodies with a wrong checksum are accepted and served. Checked by `check/disks.rs` and `sweep/flips.rs` (I10):
    /// damaged bytes are neither written nor served.
    BodyChecksumNotChecked,
    /// Recovery treats any block as a write group if the expected entry seems to begin there. Checked by
    /// `check/forgeries.rs` (I34): the contents of a record never become an entry.
    ValueTakenForWriteGroup,
    /// A write group's padding keeps the previous contents of the buffer. Checked by `check/disks.rs`: old contents of
    /// memory never reach a disk.
    PaddingNotZeroed,
    /// An erasure skips reused files, which still contain old bytes beyond their last write group. Violates I16.
    /// Tested by a named scenario, not by seeds.
    ErasureSkipsReusedFiles,
    /// An index entry covers only its first batch, although more batches belong to it. Checked by `world/damage.rs`
    /// (I23): if a segment's index is intact, no read has to scan that segment.
    IndexEntryTooShort,
    /// A lookup by timestamp compares append times. Checked by `check/history.rs`: a search by timestamp never skips a
    /// matching record.
    LookupByAppendTime,

    // The redo journal.
    /// A log writes a fragment while an earlier write group is neither stored nor in the journal. Checked by
    /// `sweep/expected.rs` (I1): an entry is acknowledged only when all earlier entries are durable.
    FragmentAfterUnstoredWriteGroup,
    /// A replay accepts tables with any journal id. Checked by `check/history.rs` (I34): a record that imitates a journal
    /// write costs no acknowledged record.
    JournalIdIgnored,
    /// A replay treats a journal with a missing write as complete. Violates I18: a loss is always reported. Tested by a
    /// named scenario, not by seeds.
    MissingJournalWriteIgnored,
    /// A replay replaces a write group's header with the shorter one from the journal. Violates I10: damage costs only
    /// the entry that it hits. Tested by a named scenario, not by seeds.
    ReplayShortensWriteGroup,
    /// An erasure is reported as complete without wiping the journal. Checked by `check/placement.rs` (I16): after an
    /// erasure, no file contains any of the deleted topic's records.
    ErasureSkipsJournal,

    // Memory, disk space and work.
    /// An overloaded shard does not send its error reply. Checked by `check/answers.rs` (I12): each request gets a
    /// reply, or its connection closes.
    RefusalDropped,
    /// Requests are admitted without regard to the memory budget. Checked by `check/memory.rs` (I12): a shard stays
    /// within its budget.
    BudgetIgnored,
    /// The buffer of an incomplete frame is not released when its connection closes. Checked by `check/memory.rs`
    /// (I12): a stopped shard holds no buffer.
    SlotLeaked,
    /// A read takes no reference to its buffer, which is then reused while a send or the cache needs it. Checked by the
    /// pool in `testkit/src/memory.rs`: no buffer is used after its last release.
    SlotReusedEarly,
    /// When a log stops, it leaves one of its files open. Checked by `check/memory.rs` (I12): a stopped shard has no
    /// open file.
    StoppedLogKeepsFile,
    /// A full disk rejects group and queue state, although the disk reserve has space. Checked by `check/reserve.rs`
    /// (I13): groups and queues keep working while the disk reserve has space.
    StateRefusedOnFullDisk,
    /// Once a disk has been full, the broker never retries the allocation of a segment. Checked by `world/ending.rs`
    /// (I14): every lane accepts writes after the faults have ended.
    FullDiskNeverRetried,
    /// All accounts run out of memory together, regardless of which account holds the memory. Checked by
    /// `check/neighbours.rs` (I24): an account that holds little is not rejected.
    AccountsShareOneBound,
    /// A step keeps running until no work is left, however long that takes. Checked by `check/work.rs` (I25): a step
    /// does at most `STEP_WORK_MAX` of work.
    SliceNeverEnds,

    // Replication and elections.
    /// A new leader starts leading although it cannot read its log up to the position for which it was elected. Checked
    /// by `replica/src/tests/world.rs` (I1): a leader has every committed entry.
    LeaderWithMissingEntries,
    /// A leader is elected without a quorum of the previous replica set, the one that the last reassignment replaced.
    /// Checked by `controller/src/fence/tests.rs` (I1): an elected replica has everything that any quorum may have
    /// committed.
    PreviousReplicasNotAsked,
    /// A leader commits entries that are durable only on its own disk. Checked by `check/commits.rs` (I2): a committed
    /// entry is on a quorum of disks.
    MinorityCommits,
    /// A replica serves readers although it has no leader in the current epoch, or has had no contact with the leader
    /// for too long. Checked by `check/readers.rs` (I3): a replica serves only in the epoch that it has promised.
    /// Tested by a named scenario, not by seeds.
    FollowerServesStaleEpoch,
    /// A restarted leader continues to lead in its old epoch. Checked by `check/epochs.rs` (I7): each epoch is led only
    /// once.
    LeaderResumes,
    /// A follower acknowledges entries before it has compared its log with the leader's. Checked by `check/epochs.rs`
    /// (I7): a follower acknowledges an entry only if it matches the leader's entry.
    AckBeforeLogComparison,
    /// A follower truncates entries that it has acknowledged in the leader's current epoch. Checked by
    /// `replica/src/tests/world.rs` (I8): no committed entry is truncated.
    AckedEntriesTruncated,
    /// A broker that returns with an empty disk counts in lane elections before it has copied the lanes' entries.
    /// Checked by `world/swapped_disks.rs` (I18): a replica that has lost its disk is not treated as complete.
    EmptyDiskVotes,
    /// A leader reports a partition's end offset without confirming its leadership with a quorum. Checked by
    /// `workload/sampling.rs` (I19): a final response is never stale. Tested by a named scenario, not by seeds.
    LeadershipNotConfirmed,

    // The metadata group and healing.
    /// A member of the metadata group sends its vote before the vote is durable. Checked by
    /// `controller/src/raft/tests/rig.rs`: a term has one leader.
    VoteBeforeDurable,
    /// A checkpoint of the metadata group's log drops entries that its snapshot does not contain. Checked by
    /// `controller/src/raft/tests/rig.rs`: a member's disk has all entries of its log.
    CheckpointForgetsTail,
    /// Healing removes a lost replica without replacing it. Checked by `check/healing.rs` (I26): no lane loses a
    /// replica.
    HealingDropsCopyFirst,
    /// Healing replaces a broker as soon as it is absent. Checked by `check/healing.rs` (I26): a broker that returns
    /// soon keeps its replicas.
    HealsWithoutWaiting,
    /// Healing never rebuilds the replicas of one lane. Checked by `check/healing.rs` (I26): in the end, no lane
    /// depends on a dead broker.
    HealingForgetsLane,
    /// Topics without a pool are also placed in pool lanes. Checked by `check/pools.rs`: a lane that was created for a
    /// pool holds only that pool's topics.
    PlacementIgnoresPools,

    // Consumer groups.
    /// A member of a group gains a partition that another member still owns. Checked by `check/groups.rs`: a partition
    /// has one owner.
    OwnedPartitionGranted,
    /// When a connection closes, its members are removed without a grace period. Checked by `check/groups.rs`: a member
    /// stays in its group until its lease expires.
    NoReconnectGrace,
    /// A commit is accepted although it carries an outdated member epoch. Checked by `check/groups.rs` (I11): a stale
    /// member commits nothing.
    StaleEpochCommits,
    /// A new coordinator forgets committed offsets. Checked by `check/groups.rs` (I11): a committed offset never moves
    /// backward.
    OffsetsNotReplayed,
    /// A commit stores the offset after the requested one. Checked by `check/groups.rs`: a group skips no record.
    CommitOneTooHigh,
    /// Removing a member does not trigger a rebalance. Checked by `workload/groups.rs`: no group is stuck after the
    /// faults.
    OrphansNotReassigned,

    // Work queues.
    /// A new leader forgets acceptances. Checked by `check/queues.rs` (I17): an accepted record is never delivered
    /// again.
    AcceptanceNotReplayed,
    /// A lease lasts half as long as it should. Checked by `check/queues.rs` (I17): a record has one holder for the
    /// whole duration of its lease.
    LeaseEndsEarly,
    /// A rejected record is finished without being copied to the dead-letter topic. Checked by `check/queues.rs` (I17):
    /// a finished record was accepted, or has a dead letter.
    DeadLetterDropped,
    /// In a topic with the `queue` policy, the log start offset moves past the first unfinished job. Checked by
    /// `check/queues.rs` (I17): a job stays in the log until it is finished.
    UnfinishedJobRemoved,
    /// A record is delivered more often than its queue's limit allows. Checked by `check/queues.rs`: delivery counts
    /// stay within their limit.
    DeliveryLimitIgnored,
    /// A delayed record is delivered immediately. Checked by `check/queues.rs`: no record is delivered before it is
    /// due.
    DelayIgnored,
    /// A released record is redelivered immediately. Checked by `check/queues.rs`: a released record waits for its
    /// backoff.
    BackoffIgnored,
    /// A record does not wait for earlier records with the same key. Checked by `check/queues.rs`: records with the
    /// same key are delivered in order, and one at a time.
    KeyOrderIgnored,
    /// A dead worker keeps its records. Checked by `workload/queues.rs` (I17): every record is finished after the
    /// faults.
    LeaseNeverExpires,

    // Kafka's clients.
    /// The responses to two Produce requests from a Kafka client are swapped. Checked by `workload/kafka/client.rs`:
    /// responses come in the order of their requests.
    KafkaAnswersOutOfOrder,
    /// When a Kafka client commits a lower offset, the broker confirms the commit but changes nothing. Checked by
    /// `check/kafka_groups.rs` (I11): the last commit wins.
    LowerKafkaCommitIgnored,
    /// If an acknowledgment does not name a lease, it ends the current lease, whichever worker holds it. Checked by
    /// `check/share_groups.rs` (I17): a lease has one holder.
    OtherWorkersAnswerAccepted,

    // Access control.
    /// A Deny rule has no effect. Checked by `check/access.rs` (I20): no request is served without the required
    /// permission.
    DenyingRuleIgnored,
    /// The topic list includes names that the client may not describe. Checked by `check/access.rs` (I20): no response
    /// reveals a forbidden name.
    TopicListNotFiltered,
    /// A request keeps waiting after its session has lost permission to read. Checked by `check/access.rs` (I21): a
    /// revocation cancels waiting requests.
    WaitingReadNotEnded,
    /// A connection stays open after the password that it logged in with was changed or deleted. Checked by
    /// `check/access.rs` (I21): a revocation closes open connections.
    RevokedLoginKept,

    // Transactions.
    /// The client reports a commit as aborted because the last attempt definitely failed, even though the response to
    /// an earlier attempt was lost. Checked by `check/transactions.rs` (T1): a transaction has the outcome that its
    /// client reports.
    RetryForgetsLostAnswer,
    /// The client sends a batch without removing its expired records. Checked by `check/deadlines.rs`: a record that
    /// has not been sent by its deadline is never sent.
    ExpiredRecordSent,
    /// The leader fences a batch that it has stored. Checked by `check/history.rs` (I37): a record that resolves to
    /// "never stored" is never read.
    StoredBatchFenced,
    /// The leader reports that an expected offset does not match although it does. Checked by `check/outcomes.rs` (I38):
    /// a refused conditional append names another end than the expected offset.
    MatchingOffsetRefused,
    /// A lane accepts writes to a partition that it is handing over. Checked by `check/history.rs` (I39): an
    /// acknowledged record is still there after its partition has moved.
    SealedPartitionWritten,
    /// A restarted broker serves a single-replica lane before it knows that a seal was committed. Seeds rarely get
    /// there, so a scenario checks it.
    SealForgottenAtRestart,
    /// A move leaves the producer entries behind. Checked by `check/history.rs` (I6): a retry is stored only once.
    ProducersNotMoved,
    /// A move copies aborted records. Checked by `check/transactions.rs` (T2): no reader gets an aborted record.
    AbortedRecordsMoved,
    /// The last stable offset is past the first record of an open transaction. Checked by `check/transactions.rs` (T2):
    /// a reader gets no record of an open or aborted transaction.
    StableOffsetTooHigh,
    /// An aborted record supersedes a committed one with the same key. Checked by `check/transactions.rs` (T2): the
    /// last committed value of each key is kept.
    AbortedRecordSupersedes,
    /// The coordinator accepts a request to end a transaction, although the request came over a connection that the
    /// producer has since replaced. Checked by `check/transactions.rs` (T3): a message that belongs to one transaction
    /// never ends another transaction.
    NoConnectionFence,
    /// A member is granted a partition while a transaction is about to commit an offset for that partition. Checked by
    /// `check/transactions.rs` (T4): only one committed transaction consumes an input. Tested by a named scenario, not
    /// by seeds.
    GrantDespiteStagedOffset,
    /// A lane appends a transactional batch without asking the coordinator. Checked by
    /// `workload/transactions/auditor.rs` (T5): no transaction stays open in a lane.
    AppendBeforeJoin,

    // The bucket and restores.
    /// A leader uploads entries that a quorum has not yet stored. Checked by `check/bucket.rs` (I27): a pack contains
    /// only committed batches. Tested by a named scenario, not by seeds.
    UploadsUncommitted,
    /// Objects that are newer than the oldest restore point are deleted as unused. Checked by `check/bucket.rs` (I28):
    /// no object is deleted while a lane needs it. Tested by a named scenario, not by seeds.
    SweepsUnfinishedUpload,
    /// A repair lists the packs of a cluster that a restore has superseded. Violates I27: eviction never changes a
    /// response. Tested by a named scenario, not by seeds.
    RepairListsForeignPack,
    /// A transactional producer from before a restore can continue its transaction. Checked by `check/transactions.rs`
    /// (I30): a transaction is either complete or absent after a restore. Tested by a named scenario, not by seeds.
    RestoreKeepsProducer,
    /// Records are evicted without being read back from the bucket. Violates I27. Tested by a named scenario.
    EvictsUnverified,
}

impl Bug {
    /// Tiered storage and restore bugs. Each is caught by a named scenario.
    pub const BUCKET: &[Bug] = &[
        Bug::UploadsUncommitted,
        Bug::SweepsUnfinishedUpload,
        Bug::RepairListsForeignPack,
        Bug::RestoreKeepsProducer,
        Bug::EvictsUnverified,
    ];

    /// Consumer group bugs, caught by the simulator with `--groups`.
    pub const GROUPS: &[Bug] = &[
        Bug::OwnedPartitionGranted,
        Bug::StaleEpochCommits,
        Bug::CommitOneTooHigh,
        Bug::OffsetsNotReplayed,
        Bug::OrphansNotReassigned,
        Bug::NoReconnectGrace,
    ];

    /// Work queue bugs, caught by the simulator with `--queues`.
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

    /// Share group bugs, caught by the simulator with `--queues --kafka`.
    pub const SHARE_GROUPS: &[Bug] = &[Bug::OtherWorkersAnswerAccepted];

    /// Access control bugs (I20, I21), caught by the simulator with `--secure`.
    pub const ACCESS: &[Bug] = &[
        Bug::DenyingRuleIgnored,
        Bug::WaitingReadNotEnded,
        Bug::RevokedLoginKept,
        Bug::TopicListNotFiltered,
    ];

    /// Metadata group bugs. The group's own randomized test must catch them, because the single-broker simulator has no
    /// elections.
    pub const CONSENSUS: &[Bug] = &[Bug::VoteBeforeDurable, Bug::CheckpointForgetsTail];

    /// Lane replication bugs, caught by the randomized test in `replica/tests`.
    pub const REPLICA: &[Bug] = &[
        Bug::MinorityCommits,
        Bug::AckedEntriesTruncated,
        Bug::LeaderResumes,
        Bug::LeaderWithMissingEntries,
        Bug::AckBeforeLogComparison,
    ];

    /// Bugs that let a record imitate structure, caught by `simulate --forger`.
    pub const FORGER: &[Bug] = &[Bug::ValueTakenForWriteGroup, Bug::JournalIdIgnored];

    /// Pool bugs, caught by `simulate --pools`.
    pub const POOLS: &[Bug] = &[Bug::PlacementIgnoresPools];

    /// Erasure bugs, caught by `simulate --growth`.
    pub const GROWTH: &[Bug] = &[Bug::ErasureSkipsJournal];

    /// Self-healing bugs, caught by `simulate --healing`.
    pub const HEALING: &[Bug] =
        &[Bug::HealsWithoutWaiting, Bug::HealingForgetsLane, Bug::HealingDropsCopyFirst];

    /// Transaction bugs. Each is caught by a named scenario in `scenarios/tests/it/shard/transactions/`.
    pub const TRANSACTIONS: &[Bug] = &[
        Bug::NoConnectionFence,
        Bug::AppendBeforeJoin,
        Bug::StableOffsetTooHigh,
        Bug::AbortedRecordSupersedes,
        Bug::GrantDespiteStagedOffset,
    ];

    /// Bugs in the client, caught by the simulator with `--transactions`.
    pub const CLIENT: &[Bug] = &[Bug::RetryForgetsLostAnswer];

    /// Bugs in the outcomes of records, caught by the simulator with `--deadlines`.
    pub const OUTCOMES: &[Bug] =
        &[Bug::ExpiredRecordSent, Bug::StoredBatchFenced, Bug::MatchingOffsetRefused];

    /// Bugs in the moves of partitions, caught by the simulator with `--moves`.
    pub const MOVES: &[Bug] =
        &[Bug::SealedPartitionWritten, Bug::ProducersNotMoved, Bug::AbortedRecordsMoved];

    /// Bugs that the single-broker simulator must catch.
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
        Bug::IndexEntryTooShort,
        Bug::TornTailKept,
        Bug::FullDiskNeverRetried,
        Bug::BudgetIgnored,
        Bug::AccountsShareOneBound,
        Bug::SlotLeaked,
        Bug::SlotReusedEarly,
        Bug::StoppedLogKeepsFile,
        Bug::DuplicateAppended,
    ];

    /// The remaining bugs. Each has its own test.
    pub const OTHERS: &[Bug] = &[
        Bug::LatestValueCompacted,
        Bug::SliceNeverEnds,
        Bug::OwnClockTrusted,
        Bug::PreviousReplicasNotAsked,
        Bug::FollowerServesStaleEpoch,
        Bug::EmptyDiskVotes,
        Bug::LeadershipNotConfirmed,
        Bug::FragmentAfterUnstoredWriteGroup,
        Bug::ErasureSkipsReusedFiles,
        Bug::MissingJournalWriteIgnored,
        Bug::ReplayShortensWriteGroup,
    ];
}

// The planted bug is stored per thread, so that tests with and without a bug can run in parallel.
thread_local! {
    static PLANTED: Cell<Bug> = const { Cell::new(Bug::None) };
}

/// Removes the bug at the end of its scope, even during a panic.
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

/// Whether the code under test must exhibit this bug now.
#[inline]
pub fn is_planted(bug: Bug) -> bool {
    crate::IS_TEST_BUILD && PLANTED.get() == bug
}

/// Whether `invariant!` checks its condition. It does so only in builds with debug assertions, and only while no bug is
/// planted.
#[inline]
pub fn are_invariants_checked() -> bool {
    crate::IS_TEST_BUILD && PLANTED.get() == Bug::None
}
