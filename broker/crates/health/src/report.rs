//! The report that each broker sends to its peers once a second. Its size does not grow with the number of topics or
//! groups.

use std::collections::BTreeSet;

use corelog_base::codec::{self, DecodeError, Reader, Writer, fields, values, variants};
use corelog_base::limits::{LANES_PER_SHARD_MAX, SHARDS_MAX};
use corelog_protocol::ids::{BrokerId, LaneId, Offset, PartitionId, ProducerId, TopicId};
use corelog_protocol::message::HealingStatus;
use corelog_protocol::pool::PoolName;
use corelog_replica::Traffic;

use crate::activity::Activity;
use crate::bucket::BucketReport;
use crate::busy_lanes::{self, BusyLane};
use crate::disk_quotas::LedBytes;
use crate::shares::{Resource, ResourceUse};

const FORMAT: u8 = 1;

/// Longer reports are dropped.
pub const REPORT_BYTES_MAX: usize = 512 << 10;
/// Maximum length of each list of topics.
pub const TOPICS_MAX: usize = 200;
/// Limits the disks in a report, because the health checks take time proportional to the number of disks times the
/// number of faults.
const DISKS_MAX: usize = 256;
const FAULTS_MAX: usize = 4_096;
const CERTIFICATE_WARNING_SECONDS: u64 = 30 * 86_400;
const SERVED_MAX: usize = SHARDS_MAX as usize * LANES_PER_SHARD_MAX as usize;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BrokerReport {
    /// The sender's clock, ms since the Unix epoch.
    pub wall_ms: u64,
    pub membership: Membership,
    /// The lanes that the sender serves, either as leader or as follower of a live leader.
    pub served: Vec<LaneId>,
    pub disks: Vec<Disk>,
    pub faults: Vec<Fault>,
    /// Each shard's busy percentage since the previous report.
    pub busy_percent: Vec<u8>,
    /// Traffic per second, in total and for the busiest topics.
    pub rates: Traffic,
    pub topic_rates: Vec<(TopicId, Traffic)>,
    /// The topics that have queues and whose first partition the sender leads.
    pub queue_topics: Vec<TopicId>,
    pub activity: Activity,
    /// The sender's I/O backend: `io_uring` or `threads`.
    pub io_backend: Box<str>,
    /// The usage of each scarce resource, taken from the shard where that resource is scarcest.
    pub shortages: Vec<ResourceUse>,
    /// The sender's part of each disk space quota.
    pub led_bytes: LedBytes,
    /// In the lanes that the sender leads, the followers that are far behind or have not caught up since an absence.
    pub out_of_sync: Vec<(LaneId, BrokerId)>,
    /// The self-healing status. Only the controller leader reports it.
    pub healing: Option<HealingStatus>,
    /// The sender's busiest lanes, busiest first.
    pub busy_lanes: Vec<BusyLane>,
    /// The sender's tiered storage activity. `None` if the cluster has no bucket.
    pub bucket: Option<BucketReport>,
}

/// All replicas in the cluster that are out of sync.
pub type OutOfSync = BTreeSet<(LaneId, BrokerId)>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Membership {
    /// The broker has not caught up with the metadata since startup.
    #[default]
    Starting,
    Member,
    Removed,
    /// No quorum has confirmed the broker's metadata for several seconds, or the broker has not stored the latest
    /// changes.
    OutOfDate,
}

/// One data directory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Disk {
    pub path: Box<str>,
    pub used_bytes: u64,
    /// The part of `used_bytes` that holds records that consumers can read.
    pub live_bytes: u64,
    /// Free space above the reserve.
    pub free_bytes: u64,
    pub reserve_bytes: u64,
    /// The estimated time until the disk is full at the current growth rate, or `None` if usage is not growing. The
    /// value is never 0, because 0 encodes `None`.
    pub seconds_until_full: Option<u64>,
}

/// A problem that one broker can see by itself.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    LogFailed {
        lane: LaneId,
        directory: u16,
    },
    /// A replica is starting in empty data directories, which have replaced lost ones. It has not finished copying its
    /// entries yet.
    FirstCopy {
        lane: LaneId,
    },
    /// A log has lost a file. `problem` is a sentence that begins with the file's path within the directory.
    FileLost {
        lane: LaneId,
        directory: u16,
        problem: Box<str>,
    },
    /// A log refuses appends for lack of space.
    LogFull {
        directory: u16,
    },
    /// A log has entries that it cannot read.
    LogCorrupt {
        lane: LaneId,
    },
    /// A replica has given up the repair of corrupt entries. `is_blocked` means that its log ends at them.
    EntriesLost {
        lane: LaneId,
        is_blocked: bool,
    },
    RecentlyRepaired,
    /// The records at `first` and `last` are lost, and perhaps some between them.
    RecordsLost {
        partition: PartitionId,
        first: Offset,
        last: Offset,
    },
    FollowerSilent {
        lane: LaneId,
        broker: BrokerId,
    },
    /// A follower is far behind its leader. If `broker` is the sender, it is the sender's own disk that is behind.
    FollowerBehind {
        lane: LaneId,
        broker: BrokerId,
        entries: u64,
    },
    RecentlyRefusedConnections,
    /// Produce requests have recently reached this pool through another shard.
    PoolForwarded {
        pool: PoolName,
    },
    /// A lane that the sender leads has just evicted a producer early, because its producer table is full.
    ProducersEvicted {
        lane: LaneId,
    },
    /// A transaction is still unfinished one minute after its timeout. It has records or offsets in this partition.
    TransactionOverdue {
        producer: ProducerId,
        topic: Box<str>,
        index: u32,
    },
    /// A lane has evicted one of this account's producers early.
    ProducersOfAccountEvicted {
        lane: LaneId,
        account: Box<str>,
    },
    /// An account has nearly used up its share of the lane's transaction table.
    TransactionsCrowd {
        lane: LaneId,
        account: Box<str>,
        /// The topic that most of the account's transactions wrote to. Empty if the transactions have no records.
        topic: Box<str>,
        cause: CrowdingCause,
    },
    GroupStuck {
        name: Box<str>,
    },
    /// Members have subscribed to partitions that no member has owned for a session timeout.
    GroupUnowned {
        name: Box<str>,
        partitions: u32,
    },
    /// A partition's owners keep being removed from their group at the same offset.
    GroupStandstill {
        name: Box<str>,
        topic: Box<str>,
        index: u32,
        offset: Offset,
        removals: u32,
        reason: Box<str>,
    },
    /// Records were deleted before a group had read them. The most recent loss was in this partition.
    GroupLostRecords {
        name: Box<str>,
        topic: Box<str>,
        index: u32,
        records: u64,
    },
    /// A Kafka consumer has jumped over retained records, in this partition and possibly in others.
    GroupSkippedRecords {
        name: Box<str>,
        topic: Box<str>,
        index: u32,
        records: u64,
    },
    /// An unfinished job keeps this partition from deleting records that are past their retention. The name is empty if
    /// the job's queue does not exist in this partition yet.
    QueueHoldsRetention {
        name: Box<str>,
        topic: Box<str>,
        index: u32,
    },
    /// A queue is holding back jobs in this partition, because its state has no memory to grow.
    QueueOutOfMemory {
        name: Box<str>,
        topic: Box<str>,
        index: u32,
    },
    /// Like `QueueOutOfMemory`, but also reports how many of the newest jobs the queue has not read.
    QueueHoldsBack {
        name: Box<str>,
        topic: Box<str>,
        index: u32,
        records: u64,
    },
    /// A queue's rejected jobs are stuck, because their dead letters cannot be written.
    DeadLettersStalled {
        name: Box<str>,
        topic: Box<str>,
        index: u32,
    },
    /// A queue's worker has failed this many different records in a row.
    WorkerFailing {
        name: Box<str>,
        topic: Box<str>,
        worker: u64,
        account: Box<str>,
        records: u32,
    },
    /// Jobs were deleted or skipped before a queue had finished them.
    QueueLostJobs {
        name: Box<str>,
        topic: Box<str>,
        index: u32,
        records: u64,
    },
    /// A certificate in the file named by `setting` expires soon or has expired.
    CertificateEnds {
        setting: Box<str>,
        seconds_left: u64,
    },
    /// A key or certificate file is invalid or out of date, or fetching keys has failed. `problem` is a sentence.
    KeysNotReloaded {
        problem: Box<str>,
    },
    /// The audit log has just lost events. Both numbers are totals since startup: `dropped` counts the events that were
    /// lost entirely, and `unstored` counts those that reached only the broker's log.
    AuditDropped {
        dropped: u64,
        unstored: u64,
    },
    /// The process is close to its open file limit.
    OpenFilesScarce {
        files: u64,
        files_max: u64,
    },
    /// The process has just dropped log lines because stderr did not accept them. `lines` is the total since the
    /// process started.
    LogLinesDropped {
        lines: u64,
    },
    /// The disk of this data directory throttles writes at about `iops` operations per second, although neither the
    /// configuration nor the cgroup says so.
    DiskThrottled {
        directory: u16,
        iops: u32,
    },
    /// The sender is much slower than the majority of the brokers. Both delays are means over ten seconds, and the
    /// majority's is 0 if it is unknown.
    BrokerSlow {
        cause: SlowCause,
        delay_us: u64,
        majority_delay_us: u64,
    },
    /// A broker has failed repeatedly, and may lead again after `wait_seconds` without a failure. The sender reports its
    /// own stalls and slow periods, and the crashes and silences of other brokers.
    BrokerFlapping {
        broker: BrokerId,
        failures: u32,
        wait_seconds: u64,
    },
    /// The sender's `cluster.detect_ms` is too short for its distance to this broker.
    DetectTooShort {
        broker: BrokerId,
        round_trip_ms: u64,
        detect_ms: u64,
    },
    /// The controller has recently purged `count` deleted topics before their grace period ended. `topic` is the last
    /// one, and `cause` is a clause that says why.
    PurgedEarly {
        count: u64,
        topic: Box<str>,
        cause: Box<str>,
    },
    /// No client is working on a move of this topic's partitions.
    MoveInterrupted {
        topic: Box<str>,
    },
    /// Disk space was needed, so the sender freed these trimmed or expired offsets before a restore point had them.
    FreedEarly {
        partition: PartitionId,
        first: Offset,
        last: Offset,
    },
}

/// The likely reason why a broker is slow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SlowCause {
    Cpu,
    Disk,
    Network,
}

impl SlowCause {
    pub const ALL: [Self; 3] = [Self::Cpu, Self::Disk, Self::Network];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Disk => "disk",
            Self::Network => "network",
        }
    }
}

/// Why the transactions of an account stay in a lane's table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CrowdingCause {
    /// The transactions are still open.
    Open,
    /// The transactions are aborted, and `min.compaction.lag.ms` delays the purge of their records.
    CompactionLag,
    /// The transactions are aborted, and a replica has not purged their records yet.
    Purge,
}

impl Fault {
    /// Returns a fault if the certificate is in its last 30 days. A short-lived certificate is renewed late, so it is
    /// reported only in the last fifth of its lifetime.
    pub fn of_certificate(setting: &str, life_seconds: u64, seconds_left: u64) -> Option<Self> {
        let warning_seconds = (life_seconds / 5).min(CERTIFICATE_WARNING_SECONDS);
        (seconds_left <= warning_seconds)
            .then(|| Self::CertificateEnds { setting: setting.into(), seconds_left })
    }
}

impl BrokerReport {
    pub fn has_lost_file(&self, lane: LaneId) -> bool {
        self.faults
            .iter()
            .any(|fault| matches!(fault, Fault::FileLost { lane: of, .. } if *of == lane))
    }

    /// Truncates the lists to the lengths that [`Self::decode`] accepts.
    pub fn truncate(&mut self) {
        if self.faults.len() > FAULTS_MAX {
            // Sort before truncating, so that faults about failed and full logs, which sort first, are kept.
            self.faults.sort_unstable();
            self.faults.truncate(FAULTS_MAX);
        }
        self.served.truncate(SERVED_MAX);
        self.out_of_sync.truncate(SERVED_MAX);
        self.disks.truncate(DISKS_MAX);
        self.busy_percent.truncate(usize::from(SHARDS_MAX));
        self.topic_rates.truncate(TOPICS_MAX);
        self.queue_topics.truncate(TOPICS_MAX);
        self.shortages.truncate(Resource::ALL.len());
        self.activity.truncate();
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode_value(FORMAT, self)
    }

    /// Ignores bytes after the known fields, so that later versions can add more.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let report: Self = Reader::new(bytes, FORMAT)?.1.get()?;
        let is_bounded = report.faults.len() <= FAULTS_MAX
            && report.served.len() <= SERVED_MAX
            && report.out_of_sync.len() <= SERVED_MAX
            && report.disks.len() <= DISKS_MAX
            && report.busy_percent.len() <= usize::from(SHARDS_MAX)
            && report.topic_rates.len() <= TOPICS_MAX
            && report.queue_topics.len() <= TOPICS_MAX
            && report.shortages.len() <= Resource::ALL.len()
            && report.busy_lanes.len() <= busy_lanes::LANES_MAX
            && report
                .busy_lanes
                .iter()
                .all(|lane| lane.partitions.len() <= busy_lanes::PARTITIONS_MAX)
            && report.bucket.as_ref().is_none_or(|bucket| bucket.lanes.len() <= SERVED_MAX)
            && report.activity.is_bounded();
        is_bounded.then_some(report).ok_or(DecodeError)
    }
}

fn write_optional(writer: &mut Writer, value: &Option<u64>) {
    writer.optional(*value);
}

fields!(BrokerReport {
    wall_ms,
    membership,
    served,
    disks,
    faults,
    busy_percent,
    rates,
    topic_rates,
    queue_topics,
    activity,
    io_backend,
    shortages,
    led_bytes,
    out_of_sync,
    healing(codec::read_optional, codec::write_optional),
    busy_lanes,
    bucket(codec::read_optional, codec::write_optional)
});
fields!(Disk {
    path, used_bytes, live_bytes, free_bytes, reserve_bytes, seconds_until_full(Reader::optional, write_optional)
});
values! {
    Membership: |writer, membership| writer.u8(*membership as u8), |reader| {
        let all = [Self::Starting, Self::Member, Self::Removed, Self::OutOfDate];
        all.get(usize::from(reader.u8()?)).copied().ok_or(DecodeError)
    };
}
variants!(CrowdingCause {
    1 => Open,
    2 => CompactionLag,
    3 => Purge,
});
variants!(SlowCause {
    1 => Cpu,
    2 => Disk,
    3 => Network,
});
impl Fault {
    /// Whether brokers below cluster version 6 cannot decode this fault.
    pub fn needs_version_6(&self) -> bool {
        matches!(self, Self::EntriesLost { .. } | Self::QueueHoldsRetention { .. })
    }
}

variants!(Fault {
    1 => LogFailed { lane, directory },
    2 => LogFull { directory },
    3 => LogCorrupt { lane },
    4 => RecentlyRepaired,
    5 => RecordsLost { partition, first, last },
    6 => FollowerSilent { lane, broker },
    7 => FollowerBehind { lane, broker, entries },
    8 => RecentlyRefusedConnections,
    9 => GroupStuck { name },
    10 => ProducersEvicted { lane },
    20 => FileLost { lane, directory, problem },
    21 => EntriesLost { lane, is_blocked },
    25 => FirstCopy { lane },
    30 => GroupStandstill { name, topic, index, offset, removals, reason },
    31 => GroupLostRecords { name, topic, index, records },
    32 => QueueOutOfMemory { name, topic, index },
    33 => DeadLettersStalled { name, topic, index },
    34 => QueueLostJobs { name, topic, index, records },
    35 => GroupUnowned { name, partitions },
    39 => WorkerFailing { name, topic, worker, account, records },
    40 => CertificateEnds { setting, seconds_left },
    41 => KeysNotReloaded { problem },
    42 => AuditDropped { dropped, unstored },
    43 => OpenFilesScarce { files, files_max },
    47 => LogLinesDropped { lines },
    48 => DiskThrottled { directory, iops },
    50 => TransactionOverdue { producer, topic, index },
    52 => TransactionsCrowd { lane, account, topic, cause },
    53 => ProducersOfAccountEvicted { lane, account },
    54 => QueueHoldsBack { name, topic, index, records },
    55 => GroupSkippedRecords { name, topic, index, records },
    56 => QueueHoldsRetention { name, topic, index },
    60 => BrokerSlow { cause, delay_us, majority_delay_us },
    61 => BrokerFlapping { broker, failures, wait_seconds },
    62 => DetectTooShort { broker, round_trip_ms, detect_ms },
    70 => PurgedEarly { count, topic, cause },
    71 => FreedEarly { partition, first, last },
    80 => PoolForwarded { pool },
    90 => MoveInterrupted { topic },
});
