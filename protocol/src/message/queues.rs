//! Work queue messages.
//!
//! A queue is identified by a name within its topic. The leader of each partition leases that partition's records to
//! workers, and receives all requests about them.

use std::fmt;

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{
    GROUP_NAME_BYTES_MAX, QueueRequest, TABLES_MAX, TOPIC_NAME_BYTES_MAX, check, check_topic_name,
    message, read_root_within, sealed,
};
use crate::batch::{Header, Record};
use crate::generated::queues as wire;
use crate::ids::{Offset, PartitionId};
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

/// Maximum number of records that one request leases, acknowledges or lists.
pub const QUEUE_RECORDS_MAX: u32 = 1_000;
/// Estimated heap size of a record, excluding its key, value and headers.
const RECORD_HEAP_BYTES: usize = 224;
/// Maximum number of headers in one reply. The number is derived from a size limit: the [`QueueRecord::heap_bytes`] of
/// a reply's records may total at most 16 MiB.
const REPLY_HEADERS_MAX: usize = (16 << 20) / size_of::<QueueHeader>();
/// Maximum number of queues on one topic.
pub const QUEUES_PER_TOPIC_MAX: usize = 64;
/// Placeholder for a dead-letter topic that the client is not allowed to describe. No topic can have this name.
pub const HIDDEN_TOPIC: &str = "(hidden)";
/// Maximum length of a rejection reason.
pub const REASON_BYTES_MAX: usize = 200;
/// Maximum length of a lease, and of one renewal: 12 hours.
pub const LEASE_MS_MAX: u32 = 12 * 3_600_000;
/// Minimum length of a lease. A shorter one could expire before its first renewal arrives.
pub const LEASE_MS_MIN: u32 = 100;
/// How long a worker keeps its leases after its connection closes. This grace period gives the worker time to
/// reconnect.
pub const WORKER_GRACE_MS: u32 = 5_000;

/// Names of the record headers that queues read and write. Numbers are decimal text.
pub mod queue_headers {
    /// Prefix of all these names. Headers with this prefix are not copied into a dead letter.
    pub const PREFIX: &str = "corelog-";
    /// The record is due this many ms after it was appended.
    pub const DELAY_MS: &str = "corelog-delay-ms";
    /// The record is due at this time, in ms since the Unix epoch.
    pub const NOT_BEFORE_MS: &str = "corelog-not-before-ms";
    /// Only the queue with this name delivers the record.
    pub const ONLY_QUEUE: &str = "corelog-only-queue";
    /// In a dead letter, holds the `topic/queue/partition/offset` of the original record.
    pub const ORIGIN: &str = "corelog-origin";
    /// In a dead letter, holds the id of the original record's topic, since a later topic may have the same name.
    pub const TOPIC_ID: &str = "corelog-topic-id";
    /// In a dead letter, holds the reason why the queue gave up on the record.
    pub const REASON: &str = "corelog-reason";
    /// In a dead letter, holds the number of times that the record was delivered.
    pub const DELIVERIES: &str = "corelog-deliveries";
    /// Set in a dead letter that omits the original's key, value and headers because they did not fit.
    pub const TRUNCATED: &str = "corelog-truncated";

    /// Parses the value of [`DELAY_MS`] or [`NOT_BEFORE_MS`]. Returns `None` if it is not an integer.
    #[must_use]
    pub fn millis(value: Option<&[u8]>) -> Option<i64> {
        str::from_utf8(value?).ok()?.parse().ok()
    }
}

/// The name `TOPIC.dead`. A topic name that leaves no space for the suffix is shortened.
#[must_use]
pub fn default_dead_letter_topic(topic: &str) -> String {
    const SUFFIX: &str = ".dead";
    let end = topic.floor_char_boundary(TOPIC_NAME_BYTES_MAX - SUFFIX.len());
    // Shorten it further if the result would be the topic itself.
    let end = if topic[end..] == *SUFFIX { end - 1 } else { end };
    format!("{}{SUFFIX}", &topic[..topic.floor_char_boundary(end)])
}

/// Whether a queue keeps track of the dead letters that a redrive has sent back. A user's queue may have such a name too,
/// but hardly without a delivery limit and a dead-letter topic.
#[must_use]
pub fn is_redrive_queue(name: &str, settings: &QueueSettings) -> bool {
    let id = name.strip_prefix("redrive-");
    id.is_some_and(|id| id.len() == 8 && id.bytes().all(|it| it.is_ascii_hexdigit()))
        && settings.deliveries_max == 0
        && settings.dead_letter_topic.is_empty()
}

wire_enum! {
    /// A worker's acknowledgment of a leased record. The values 1 to 4 match Kafka's.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum AckAction {
        /// The record has been processed.
        #[default]
        Accept = 1,
        /// The record should be redelivered after a backoff.
        Release = 2,
        /// The record cannot be processed, and becomes a dead letter.
        Reject = 3,
        /// The worker needs more time.
        Renew = 4,
        /// The application has not seen the record, so this delivery does not count.
        Return = 5,
        /// The lease no longer belongs to its worker, and ends only with an acknowledgment or at its deadline.
        Detach = 6,
    }
}

impl AckAction {
    /// Whether the action ends the lease.
    #[must_use]
    pub const fn is_final(self) -> bool {
        !matches!(self, Self::Renew | Self::Detach)
    }
}

wire_enum! {
    /// Why a lease had already ended when an acknowledgment for it arrived.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum LeaseEnd {
        /// The lease does not belong to this queue, or ended too long ago.
        #[default]
        Unknown = 0,
        /// An earlier acknowledgment ended the lease. If the refused acknowledgment is a retry, its first attempt
        /// succeeded.
        Answered = 1,
        /// The deadline has passed without a renewal.
        Expired = 2,
        /// The worker's connection was closed for more than [`WORKER_GRACE_MS`].
        WorkerGone = 3,
        /// An operator has released or canceled the record, or retention has deleted it.
        Withdrawn = 4,
    }
}

impl fmt::Display for LeaseEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unknown => "it ended long ago, or the receipt is not one of this queue",
            Self::Answered => "the job was answered before, or the receipt is wrong",
            Self::Expired => "it expired, and the job went back to its queue",
            Self::WorkerGone => "its worker was disconnected, and the job went back to its queue",
            Self::Withdrawn => "an operator has released or canceled the job, or it was deleted",
        })
    }
}

wire_enum! {
    /// An operator's change to unfinished records.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum EditAction {
        /// Leased and retrying records become due immediately. A delivery that is interrupted this way is not counted.
        #[default]
        Release = 0,
        /// The records are marked as finished, without being redelivered or dead-lettered.
        Cancel = 1,
    }
}

wire_enum! {
    /// State of a record that a queue has not finished.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum PendingState {
        /// The record has never been delivered. It may be delayed, or waiting for an earlier record with the same key.
        #[default]
        Waiting = 0,
        /// A worker holds the record.
        Leased = 1,
        /// The record is waiting for redelivery.
        Retrying = 2,
        /// The record is waiting to be copied to the dead-letter topic.
        Rejecting = 3,
    }
}

/// Whether this is a valid queue name: 1 to 249 letters, digits or characters from `._-:@+=`.
#[must_use]
pub fn is_queue_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:@+=".contains(&byte);
    (1..=GROUP_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !matches!(name, "." | "..")
}

tables! {
    /// The settings of a queue. Brokers store them with each partition.
    QueueSettings, QueueSettingsArgs {
        /// How long a worker may be silent before it loses its records. Default 30 s.
        lease_ms: u32 = 30_000,
        /// A record is rejected after this many failed deliveries. Default 5. 0 means no limit.
        deliveries_max: u32 = 5,
        /// Maximum number of records per partition that may be leased at a time. Default 2,000.
        leases_max: u32 = 2_000,
        /// Delay after a record's first release. The delay doubles with each delivery. Default 1 s.
        backoff_ms: u32 = 1_000,
        /// Upper bound on the redelivery delay. Default 1 minute.
        backoff_ms_max: u32 = 60_000,
        /// Delay for records without a delay header, counted from their append time.
        delay_ms: u32,
        /// If set, a record is delivered only after all earlier records with the same key in its partition are
        /// finished.
        order_by_key: bool,
        /// The topic that receives a copy of each rejected record, or empty for none. The topic must not be compacted.
        /// Brokers create it if necessary, but add partitions to it only if its name ends in `.dead`. In a reply, this
        /// field may be [`HIDDEN_TOPIC`].
        dead_letter_topic: String,
        /// Memory for a partition's upcoming records. The queue gets this much only if the shard can spare it. Default
        /// 32 MiB.
        window_bytes: u32 = 32 << 20,
    } where it {
        (1..=LEASE_MS_MAX).contains(&it.lease_ms) => "queue: a lease lasts from 1 ms to 12 hours",
        (1..=100_000).contains(&it.leases_max) => "queue: the limit of leases is from 1 to 100,000",
        it.backoff_ms <= it.backoff_ms_max => "queue: the backoff is above its maximum",
        ["", HIDDEN_TOPIC].contains(&&*it.dead_letter_topic) || check_topic_name(&it.dead_letter_topic).is_ok() => "queue: invalid name of the dead-letter topic",
        !super::is_state_topic(&it.dead_letter_topic) => "queue: the dead-letter topic is internal",
        it.window_bytes >= 1 << 10 => "queue: the window has less than 1 KiB",
    };

    /// An acknowledgment for consecutive records under one lease.
    QueueAck, QueueAckArgs {
        /// The lease id from the reply that delivered the records. 0 means whichever lease the requesting worker holds
        /// on each record.
        lease: u64,
        /// Offset of the first record.
        first: Offset,
        /// Number of records.
        count: u32,
        /// The acknowledgment type.
        action: AckAction,
        /// Delay for a release, or length of a renewal. 0 uses the queue's setting.
        time_ms: u32,
        /// Reason for a rejection or release, recorded in the dead letter.
        reason: String,
    } where it {
        it.first.0.checked_add(it.count.into()).is_some() => "queue: an offset is out of range",
        it.reason.len() <= REASON_BYTES_MAX => "queue: a reason has more than 200 bytes",
    };

    /// A header of a leased record.
    QueueHeader, QueueHeaderArgs {
        /// The header's name. Names may repeat.
        name: String,
        /// The header's value, or `None` for null.
        value: Option<Vec<u8>>,
    };

    /// A leased record.
    QueueRecord, QueueRecordArgs {
        /// Position in the partition.
        offset: Offset,
        /// Delivery count, starting at 1.
        deliveries: u32,
        /// The timestamp that the producer set, in ms since the Unix epoch.
        timestamp_ms: i64,
        /// The record's key, or `None` for null.
        key: Option<Vec<u8>>,
        /// The record's value, or `None` for null.
        value: Option<Vec<u8>>,
        /// The record's headers, in the producer's order.
        headers: Vec<QueueHeader>,
    } where it {
        it.offset.0 < u64::MAX => "queue: an offset is out of range",
    };

    /// A record that a queue has not finished.
    QueuePending, QueuePendingArgs {
        /// Position in the partition.
        offset: Offset,
        /// Number of deliveries so far.
        deliveries: u32,
        /// The record's state.
        state: PendingState,
        /// Id of the worker that holds the record. 0 if the record is not leased, or its lease is detached.
        worker: u64,
        /// Time until the lease ends, or until the retry is due. 0 in other states.
        wait_ms: u64,
    };

    /// The status of a queue in one partition, with record counts by state.
    QueueStatus, QueueStatusArgs {
        /// Name of the queue.
        queue: String,
        /// The queue's settings. Always present.
        settings: Option<QueueSettings>,
        /// Records that have never been delivered, including delayed ones.
        waiting: u64,
        /// Records that workers currently hold.
        leased: u64,
        /// Records that are waiting for redelivery.
        retrying: u64,
        /// Records that are waiting to be copied to the dead-letter topic.
        rejecting: u64,
        /// Records accepted since the queue was created.
        accepted: u64,
        /// Records that were rejected by a worker, or that reached the delivery limit.
        rejected: u64,
        /// Records that retention, compaction or trimming removed before they were finished.
        expired: u64,
        /// Records that are corrupt on every replica, impossible to decompress, or too large for the broker's memory.
        unreadable: u64,
        /// The unfinished records with the lowest offsets, as many as requested.
        oldest: Vec<QueuePending>,
        /// Records that an operator canceled or purged.
        canceled: u64,
        /// The part of `waiting` that is not due yet. A record may drop out of this count too early. The error is at
        /// most 2 % of the record's delay.
        delayed: u64,
        /// Upper bound on the number of `waiting` records whose due times the leader has not read yet. The leader scans
        /// the backlog for due times only while status requests keep asking for `oldest` records.
        uncounted: u64,
        /// How long the next record has been due and waiting for a worker. Like `uncounted`, this relies on the scan
        /// for due times, which runs only while status requests keep asking for `oldest` records.
        overdue_ms: u64,
        /// Whether the queue is holding back records because the queue's state has used up its share of
        /// `memory.shard_bytes`.
        is_out_of_memory: bool,
        /// The offset below which all records are finished.
        first_unfinished: Offset,
        /// The stored settings, if a share group's configs override them in `settings`.
        own_settings: Option<QueueSettings>,
    } where it {
        it.settings.is_some() => "queue: no settings",
    };

    /// Acknowledges records, then leases records that are available now. One commit covers both.
    QueueFetch, QueueFetchArgs {
        /// The partition.
        partition: PartitionId,
        /// Name of the queue.
        queue: String,
        /// The acknowledgments, which are applied in order.
        acks: Vec<QueueAck>,
        /// Maximum number of records to lease. With 0, the request only acknowledges.
        records_max: u32,
        /// Reserved. Clients send false, and brokers ignore it.
        pipelined: bool,
        /// The worker's random id. The worker's leases end if its connection stays closed. If the id is 0, the new
        /// lease is detached.
        worker: u64,
        /// Sequence number of this fetch, counted per worker and partition.
        number: u64,
        /// First number in a range of fetches whose replies were lost. The broker ends the leases from those fetches,
        /// and does not count them as deliveries.
        lost_start: u64,
        /// Exclusive end of the range that begins at `lost_start`.
        lost_end: u64,
        /// Whether the worker holds an isolated record from any partition, and so must not get a second one.
        holds_isolated: bool,
        /// Whether the worker is shutting down. After the acknowledgments are applied, the worker's leases end as if
        /// the worker had died.
        leaves: bool,
        /// Size limit for the leased records. The first record is exempt. 0 uses the broker's limit.
        bytes_max: u32,
    } where it {
        is_queue_name(&it.queue) => "queue: invalid name",
        it.lost_start <= it.lost_end => "queue: the lost fetches end before they start",
        it.records_max <= QUEUE_RECORDS_MAX => "queue: more than 1,000 records requested",
        it.acks.iter().map(|ack| u64::from(ack.count)).sum::<u64>() <= u64::from(QUEUE_RECORDS_MAX)
            => "queue: more than 1,000 records acknowledged",
    };

    /// Waits until a record is available, without leasing it. The reply is a [`QueueFetchReply`].
    QueueWatch, QueueWatchArgs {
        /// The partition.
        partition: PartitionId,
        /// Name of the queue.
        queue: String,
        /// Maximum wait. Brokers cap it at 60 s.
        wait_ms: u32,
    } where it {
        is_queue_name(&it.queue) => "queue: invalid name",
    };

    /// The outcome of the acknowledgments, together with the newly leased records.
    QueueFetchReply, QueueFetchReplyArgs {
        /// The records whose acknowledgment was refused because their lease had already ended. Each value is an index
        /// into the list of all offsets that the request's `acks` cover. In ascending order.
        refused: Vec<u32>,
        /// Id of the lease on `records`. Later leases of a partition have higher ids.
        lease: u64,
        /// Length of the lease, counted from when this reply was sent.
        lease_ms: u32,
        /// The leased records: redeliveries first, then the others by due time.
        records: Vec<QueueRecord>,
        /// Whether another fetch would probably return records.
        more: bool,
        /// Reserved. Brokers send 0.
        journal_id: u64,
        /// Position up to which the partition's queue state is committed. Only for diagnostics.
        committed_end: u64,
        /// Reserved. Brokers send 0.
        acks_end: u64,
        /// For each position in `refused`, why its lease had ended.
        causes: Vec<LeaseEnd>,
        /// Time between receiving the request and sending this reply, rounded down.
        waited_ms: u32,
        /// If set, the reply contains a single record, which is suspected of having crashed earlier workers. If this
        /// worker dies too, the crash is attributed to that record.
        is_isolated: bool,
    };

    /// Creates a queue in one partition, or changes its settings. The reply is a [`QueueDescribeReply`].
    QueueConfigure, QueueConfigureArgs {
        /// The partition.
        partition: PartitionId,
        /// Name of the queue, see [`is_queue_name`].
        queue: String,
        /// The queue's settings. Always present.
        settings: Option<QueueSettings>,
        /// If false, an existing queue keeps its settings.
        replace: bool,
        /// If set, a new queue skips the existing records.
        start_at_end: bool,
        /// If set, a new queue also delivers the records that a deleted queue of the same name has finished.
        replay: bool,
        /// A new queue skips offsets below this one. The leader caps it at the high watermark.
        start: Offset,
        /// If set, an existing queue keeps its settings, but forgets what it has finished and starts over like a new
        /// queue. Its leases end.
        restart: bool,
        /// If set, the sender needs no permission on the dead-letter topic yet. Rejected jobs wait until it has them.
        defers_rights: bool,
    } where it {
        is_queue_name(&it.queue) => "queue: a name has 1 to 249 letters, digits and characters of ._-:@+=",
        !(it.replace && it.restart) => "queue: a restart cannot change the settings",
        it.settings.is_some() => "queue: no settings",
        it.settings.iter().all(|settings| settings.lease_ms >= LEASE_MS_MIN) => "queue: a lease lasts at least 100 ms",
    };

    /// Deletes a queue in one partition. The reply is a [`QueueDescribeReply`] that contains the queue's last status,
    /// if the queue existed.
    QueueDelete, QueueDeleteArgs {
        /// The partition.
        partition: PartitionId,
        /// Name of the queue.
        queue: String,
        /// If set, a later queue with this name also delivers the records that the deleted queue has finished.
        forget: bool,
    } where it {
        is_queue_name(&it.queue) => "queue: invalid name",
    };

    /// Releases or cancels unfinished records of one partition. The reply is a [`QueueDescribeReply`].
    QueueEdit, QueueEditArgs {
        /// The partition.
        partition: PartitionId,
        /// Name of the queue.
        queue: String,
        /// Whether to release or to cancel the records.
        action: EditAction,
        /// Offset of the first record.
        first: Offset,
        /// Offset after the last record. The leader caps it at the high watermark.
        end: Offset,
    } where it {
        is_queue_name(&it.queue) => "queue: invalid name",
        it.first <= it.end => "queue: the offsets end before they start",
    };

    /// Asks for the status of queues in one partition.
    QueueDescribe, QueueDescribeArgs {
        /// The partition.
        partition: PartitionId,
        /// Name of the queue, or empty for all queues.
        queue: String,
        /// Number of unfinished records to list. Ignored if no queue is named.
        oldest_max: u32,
        /// Lists only records at or after this offset.
        oldest_from: Offset,
    } where it {
        it.queue.is_empty() || is_queue_name(&it.queue) => "queue: invalid name",
        it.oldest_max <= QUEUE_RECORDS_MAX => "queue: more than 1,000 records requested",
    };

    /// The requested queues that exist in the partition.
    QueueDescribeReply, QueueDescribeReplyArgs {
        /// The status of each queue, ordered by name.
        queues: Vec<QueueStatus>,
        /// Whether the request created, altered or deleted the queue.
        changed: bool,
        /// Number of records that a [`QueueEdit`] has changed.
        edited: u64,
    };
}

messages! {
    QueueFetch: QUEUE_RECORDS_MAX as usize,
    QueueWatch,
    QueueConfigure: 1,
    QueueDelete,
    QueueEdit,
    QueueDescribe,
    QueueFetchReply: QUEUE_RECORDS_MAX as usize + REPLY_HEADERS_MAX,
    QueueDescribeReply: QUEUE_RECORDS_MAX as usize + 2 * QUEUES_PER_TOPIC_MAX,
}

impl QueueAck {
    /// The acknowledged offsets.
    pub fn offsets(&self) -> impl Iterator<Item = Offset> + use<> {
        (self.first.0..self.first.0.saturating_add(self.count.into())).map(Offset)
    }
}

impl QueueFetchReply {
    /// Why an acknowledgment was refused. `position` is an index into the request's offsets. Returns `None` if the
    /// acknowledgment was applied.
    #[must_use]
    pub fn refusal_at(&self, position: u32) -> Option<LeaseEnd> {
        let at = self.refused.binary_search(&position).ok()?;
        Some(self.causes.get(at).copied().unwrap_or_default())
    }
}

impl QueueRecord {
    /// Value of the last header with this name, if it is text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.headers.iter().rfind(|it| it.name == name)?.value.as_ref()?).ok()
    }

    /// Estimated heap size of the record. Also an upper bound on its size in a reply.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        let len = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let headers = self
            .headers
            .iter()
            .map(|header| size_of::<QueueHeader>() + header.name.len() + len(&header.value));
        RECORD_HEAP_BYTES + len(&self.key) + len(&self.value) + headers.sum::<usize>()
    }

    /// Returns the [`heap_bytes`](Self::heap_bytes) that a copy of this record would have. If the record has many short
    /// headers, the result is far more than the record's length.
    #[must_use]
    pub fn heap_bytes_of(record: &Record<'_>) -> usize {
        let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        let headers = record
            .headers()
            .map(|header| size_of::<QueueHeader>() + header.name.len() + len(header.value));
        RECORD_HEAP_BYTES + len(record.key) + len(record.value) + headers.sum::<usize>()
    }

    /// The headers, excluding those in [`queue_headers`].
    pub fn application_headers(&self) -> impl Iterator<Item = Header<'_>> {
        let own = self.headers.iter().filter(|it| !it.name.starts_with(queue_headers::PREFIX));
        own.map(|it| Header { name: &it.name, value: it.value.as_deref() })
    }
}

impl QueueStatus {
    /// Returns the stored settings, without a share group's overrides. Use these as the basis for copying or altering
    /// the queue's settings.
    #[must_use]
    pub fn stored_settings(&self) -> Option<QueueSettings> {
        self.own_settings.clone().or_else(|| self.settings.clone())
    }

    /// Number of records that the queue has not finished.
    #[must_use]
    pub fn unfinished(&self) -> u64 {
        [self.leased, self.retrying, self.rejecting]
            .into_iter()
            .fold(self.waiting, u64::saturating_add)
    }
}

impl QueueRequest {
    /// The partition whose leader handles the request.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        match self {
            Self::Fetch(QueueFetch { partition, .. })
            | Self::Watch(QueueWatch { partition, .. })
            | Self::Configure(QueueConfigure { partition, .. })
            | Self::Delete(QueueDelete { partition, .. })
            | Self::Edit(QueueEdit { partition, .. })
            | Self::Describe(QueueDescribe { partition, .. }) => *partition,
        }
    }

    /// The partition whose leader handles the request. Clients set the partition once they know the topic's metadata.
    pub fn partition_mut(&mut self) -> &mut PartitionId {
        match self {
            Self::Fetch(QueueFetch { partition, .. })
            | Self::Watch(QueueWatch { partition, .. })
            | Self::Configure(QueueConfigure { partition, .. })
            | Self::Delete(QueueDelete { partition, .. })
            | Self::Edit(QueueEdit { partition, .. })
            | Self::Describe(QueueDescribe { partition, .. }) => partition,
        }
    }
}
