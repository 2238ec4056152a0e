//! A topic's rules for its batches, and the inspection that unpacks a batch and checks it against those rules.
//!
//! The shard that leads the partition inspects a batch just before the append. This avoids needlessly decompressing
//! retries, forwarded batches, and batches that have to wait. An uncompressed batch from a native client usually
//! needs no inspection.
//!
//! A batch that is too costly for one step waits where it is while the helper thread unpacks a copy. The batch is then
//! inspected again.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use corelog_api::refusal::KEY_REQUIRED;
use corelog_api::{Dialect, Refusal};
use corelog_base::account::{Account, Tenant};
use corelog_base::io::task::{Pending, Task};
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::limits::{BODY_BYTES_HARD, SLICE_WORK};
use corelog_controller::topic::is_internal_name;
use corelog_controller::{ConfigKey, RecordLimits, TimestampType, Topic};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchView, Compression, Delays, Effort, RecordSummary};
use corelog_protocol::compression::{Codec, PackFault};
use corelog_protocol::ids::NameTag;
use corelog_step::offload::TaskOwner;
use corelog_step::{Cx, LaneIndex, ShardConfig};

use super::batch::NewBatch;
use super::retries::Comparisons;

/// Length of the prefix that Kafka includes in a batch's size. In Corelog, these bytes are part of the entry header.
const KAFKA_PREFIX_BYTES: usize = 17;

/// If a batch is not retried, for example because its client disconnected, the inspection result is dropped after one
/// to two of these intervals.
const SWEEP_EVERY: Nanos = Nanos::from_secs(5);

/// A refusal lists at most this many records of a batch.
const NAMED_RECORDS_MAX: usize = 1_000;

/// The client treats this error like that for a deleted topic, and looks up the name again.
pub const RENAMED: Refusal = Refusal::new(
    ErrorCode::UnknownPartition,
    "the partition's topic was deleted, and undeleted under another name; nothing was appended",
);

pub const BATCH_TOO_LARGE: Refusal = Refusal::new(
    ErrorCode::BatchTooLarge,
    "the batch exceeds the topic's `max.message.bytes`, whose default is `log.message_bytes_max`, or an eighth of \
     `memory.shard_bytes`; nothing was appended",
);
const UNPACKS_TOO_LARGE: Refusal = Refusal::new(
    ErrorCode::BatchTooLarge,
    "the records of the batch exceed 16 MiB when they are decompressed; nothing was appended",
);
const NOT_UNPACKED: Refusal =
    Refusal::new(ErrorCode::InvalidBatch, "the batch cannot be decompressed; nothing was appended");
const INVALID_RECORDS: Refusal = Refusal::new(
    ErrorCode::InvalidBatch,
    "the records of the batch are invalid; nothing was appended",
);

const TIMESTAMP_TOO_OLD: Refusal = Refusal::new(
    ErrorCode::InvalidTimestamp,
    "a record's timestamp is older than the topic's `message.timestamp.before.max.ms` allows; nothing was appended",
);
const TIMESTAMP_TOO_NEW: Refusal = Refusal::new(
    ErrorCode::InvalidTimestamp,
    "a record's timestamp is further ahead than the topic's `message.timestamp.after.max.ms` allows: check that it \
     is in milliseconds; nothing was appended",
);
const RECORD_TOO_LARGE: &str =
    "a record exceeds the topic's `max.decompressed.message.bytes`; nothing was appended";

const INVALID_DELAY: Refusal = Refusal::new(
    ErrorCode::InvalidBatch,
    "a header `corelog-delay-ms` or `corelog-not-before-ms` is not a whole number of milliseconds; nothing was \
     appended",
);
const DELAY_BEYOND_RETENTION: Refusal = Refusal::new(
    ErrorCode::InvalidBatch,
    "a record of the batch is due only after the topic's retention has deleted it: shorten the delay, or raise \
     `retention.ms`; nothing was appended",
);

/// The requirements that a topic imposes on producers' batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BatchRules {
    /// Largest batch, without Kafka's prefix.
    bytes_max: u32,
    /// Whether the topic is compacted, in which case every record needs a key.
    requires_keys: bool,
    /// Whether the append time replaces the producer's timestamps.
    stamps_append_time: bool,
    /// Whether the topic has [`RecordLimits`]. Few topics have them, so the limits are not stored in each partition.
    limits_records: bool,
    /// The topic's retention time. A record's delay must be shorter than this.
    retention_ms: Option<NonZeroU64>,
    name_tag: NameTag,
}

impl BatchRules {
    pub fn of(topic: &Topic, config: &ShardConfig) -> Self {
        let without_prefix = |bytes: u32| (bytes as usize).saturating_sub(KAFKA_PREFIX_BYTES);
        // Internal topics ignore the default size limit, because a low default must not stop the audit log.
        let default =
            config.log.default_message_bytes_max().filter(|_| !is_internal_name(&topic.name));
        let bytes_max = match (topic.configs.get(ConfigKey::MAX_MESSAGE_BYTES), default) {
            (Some(_), _) => without_prefix(topic.batch_bytes_max()),
            (None, Some(bytes)) => without_prefix(bytes),
            // Raising `network.frame_bytes_max` also raises the built-in default.
            (None, None) => without_prefix(topic.batch_bytes_max()).max(config.frame_bytes_max),
        };
        Self {
            bytes_max: bytes_max.min(storable_bytes_max(config)) as u32,
            requires_keys: topic.settings.cleanup.policy.compacts(),
            stamps_append_time: topic.timestamp_type() == TimestampType::LogAppendTime,
            limits_records: topic.record_limits().is_some(),
            retention_ms: topic.settings.retention_ms.and_then(NonZeroU64::new),
            name_tag: topic.name_tag(),
        }
    }

    /// Whether a batch with this tag is meant for the topic under its current name.
    #[inline]
    pub fn accepts(&self, name_tag: NameTag) -> bool {
        name_tag.matches(self.name_tag)
    }

    /// Whether any valid batch of this size can be appended as it is.
    #[inline]
    pub fn allows_plain_append(&self, bytes: u32) -> bool {
        self.allows_size(bytes)
            && !(self.requires_keys | self.stamps_append_time | self.limits_records)
    }

    #[inline]
    pub fn allows_size(&self, bytes: u32) -> bool {
        bytes <= self.bytes_max
    }

    pub fn stamps_append_time(&self) -> bool {
        self.stamps_append_time
    }

    fn check_delays(&self, delays: Delays, now: Wall) -> Result<(), Refusal> {
        if delays.has_invalid {
            return Err(INVALID_DELAY);
        }
        match delays.wait_ms_max(now.0).zip(self.retention_ms) {
            Some((wait_ms, retention_ms)) if wait_ms >= retention_ms.get() => {
                Err(DELAY_BEYOND_RETENTION)
            }
            _ => Ok(()),
        }
    }
}

fn check_timestamps(
    limits: RecordLimits,
    summary: &RecordSummary,
    now: Wall,
) -> Result<(), Refusal> {
    if now.0.saturating_sub(summary.min_timestamp) > limits.before_ms_max {
        return Err(TIMESTAMP_TOO_OLD);
    }
    if summary.max_timestamp.saturating_sub(now.0) > limits.after_ms_max {
        return Err(TIMESTAMP_TOO_NEW);
    }
    Ok(())
}

/// Largest batch that a shard accepts for any topic. The batch must fit into one frame to a follower or a consumer. It
/// must also fit into a queue, where a record may use at most an eighth of the memory.
pub fn storable_bytes_max(config: &ShardConfig) -> usize {
    (config.memory_bytes / 8).max(config.frame_bytes_max).min(BODY_BYTES_HARD)
}

/// Checks the records of batches.
#[derive(Default)]
pub struct Inspector {
    pub comparisons: Comparisons,
    codec: Codec,
    offloaded: BTreeMap<BatchKey, Offloaded>,
    sweep_at: Monotonic,
    /// Work spent on queued transactional writes in this pass. These writes are queued per producer, so no other fair
    /// scheduling applies to them.
    queued_work: BTreeMap<Tenant, u64>,
}

/// Identifies a batch when it is inspected again.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BatchKey {
    pub owner: TaskOwner,
    bytes: u32,
    checksum: Option<[u8; 4]>,
}

struct Offloaded {
    /// The helper thread's result, which is `None` if there was no memory to copy the batch. In that case the task only
    /// held the batch's position in the helper thread's queue.
    contents: Pending<Option<Result<Contents, PackFault>>>,
    /// Whether the result was already present at the last sweep.
    is_stale: bool,
}

/// The properties of a batch that can only be determined from its records.
struct Contents {
    summary: RecordSummary,
    /// Indexes of the first records without a key, if the caller has asked for these indexes.
    without_keys: Vec<u32>,
}

/// The result of an inspection that did not refuse its batch.
pub enum Inspected {
    /// The batch is valid. If a Kafka client's header states the wrong maximum timestamp, `corrected_max` holds the
    /// correct value.
    Valid { corrected_max: Option<i64> },
    /// The topic requires keys, and these records from a Kafka client have none.
    KeysMissing(Vec<u32>),
    /// The caller must pass the batch to [`Inspector::offload`], and the batch must then wait.
    Costly,
}

impl Inspector {
    /// Checks a batch's records to the extent that the topic and the dialect require. The header and the checksum must
    /// already be valid.
    ///
    /// # Errors
    /// The first rule that the records violate.
    pub fn inspect(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        rules: BatchRules,
        new: &NewBatch,
    ) -> Result<Inspected, Refusal> {
        let inspected = self.check_records(cx, lane, rules, new);
        cx.counters.batches_inspected += u64::from(!matches!(inspected, Ok(Inspected::Costly)));
        cx.counters.batches_invalid += u64::from(inspected.is_err());
        inspected
    }

    fn check_records(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        rules: BatchRules,
        new: &NewBatch,
    ) -> Result<Inspected, Refusal> {
        let batch = BatchView::check_header(cx.memory.piece(new.batch));
        let header = *batch.map_err(|_| INVALID_RECORDS)?.header();
        let is_native = new.dialect == Dialect::Native;

        let must_open = match new.dialect {
            Dialect::Native => new.produce.check_delays || new.checked.is_compressed,
            // A maximum below the base timestamp is wrong, and the correct one can only be found in the records.
            Dialect::Kafka { check_compressed, .. } => {
                check_compressed
                    || header.compression == Compression::None
                    || header.max_timestamp < header.base_timestamp
            }
        };
        if !must_open && !rules.requires_keys && !rules.limits_records {
            return Ok(Inspected::Valid { corrected_max: None });
        }

        let Some(contents) = self.open(cx, lane, new, rules.requires_keys && !is_native) else {
            return Ok(Inspected::Costly);
        };
        let Contents { summary, without_keys } = contents.map_err(|fault| match fault {
            PackFault::TooLarge => UNPACKS_TOO_LARGE,
            PackFault::Garbage => NOT_UNPACKED,
            PackFault::Records(_) => INVALID_RECORDS,
        })?;

        if rules.requires_keys && !summary.has_keys {
            return if is_native {
                Err(KEY_REQUIRED)
            } else {
                Ok(Inspected::KeysMissing(without_keys))
            };
        }
        rules.check_delays(summary.delays, cx.now.wall)?;
        if rules.limits_records
            && let Some(topic) = cx.view.state().topic_of(new.produce.partition)
            && let Some(limits) = topic.record_limits()
        {
            check_timestamps(limits, &summary, cx.now.wall)?;
            if header.compression != Compression::None
                && summary.has_record_above(limits.unpacked_bytes_max)
            {
                // `BatchTooLarge` makes a native client split the batch, so that only the oversized record fails.
                let code =
                    if is_native { ErrorCode::BatchTooLarge } else { ErrorCode::InvalidBatch };
                return Err(Refusal::new(code, RECORD_TOO_LARGE));
            }
        }

        // A native client's batch is never patched. Patching would change the checksum, which is used to recognize a
        // retry.
        let needs_patch = summary.max_timestamp != header.max_timestamp;
        if needs_patch && is_native {
            return Err(INVALID_RECORDS);
        }
        Ok(Inspected::Valid { corrected_max: needs_patch.then_some(summary.max_timestamp) })
    }

    /// Unpacks a batch. Returns `None` if the batch is too costly for this step and the helper thread has no result
    /// yet.
    fn open(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
        names_records: bool,
    ) -> Option<Result<Contents, PackFault>> {
        if !self.offloaded.is_empty()
            && let key = BatchKey::of(cx, lane, new)
            && let Some(offloaded) = self.offloaded.get_mut(&key)
        {
            let contents = offloaded.contents.take()?;
            self.offloaded.remove(&key);
            return contents;
        }

        let mut effort = cx.batch_effort();
        let contents =
            Contents::of(&mut self.codec, cx.memory.piece(new.batch), names_records, &mut effort);
        cx.work.add(effort.spent());
        (!effort.is_exhausted()).then_some(contents)
    }

    /// Gives the helper thread a copy of a costly batch, unless the thread already has a copy. If there is no memory
    /// for the copy, the batch is retried after its account's earlier tasks.
    #[cold]
    pub fn offload(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, account: &Account, new: &NewBatch) {
        let key = BatchKey::of(cx, lane, new);
        if self.offloaded.contains_key(&key) {
            return;
        }
        self.sweep(cx.now.monotonic);

        let topic = cx.view.state().topic_of(new.produce.partition);
        let names_records = topic.is_some_and(|topic| topic.settings.cleanup.policy.compacts());
        let has_room = cx.may_offload(account, new.batch.len as usize);
        let copy = has_room.then(|| cx.memory.piece(new.batch).to_vec());
        let input_bytes = copy.as_ref().map_or(0, Vec::len);

        let (task, contents) = Task::new(move |effort| {
            copy.map(|batch| Contents::of(&mut Codec::default(), &batch, names_records, effort))
        });
        cx.offload(account, key.owner, input_bytes, task);
        self.offloaded.insert(key, Offloaded { contents, is_stale: false });
    }

    fn sweep(&mut self, now: Monotonic) {
        if now < self.sweep_at {
            return;
        }
        self.sweep_at = now + SWEEP_EVERY;
        self.offloaded.retain(|_, offloaded| !offloaded.is_stale);
        for offloaded in self.offloaded.values_mut() {
            offloaded.is_stale = !offloaded.contents.is_waiting();
        }
    }

    /// Whether an account's queued writes have used up their time slice in this pass.
    pub fn needs_turn(&self, account: &Account) -> bool {
        self.queued_work.get(&account.tenant()).is_some_and(|work| *work >= SLICE_WORK)
    }

    pub fn charge_queued_write(&mut self, cx: &mut Cx<'_>, account: &Account, work: u64) {
        if work > 0 {
            *self.queued_work.entry(account.tenant()).or_default() += work;
            cx.work.charge_account(cx.now.monotonic, account, work);
        }
    }

    #[inline]
    pub fn wants_turn(&self) -> bool {
        !self.queued_work.is_empty()
    }

    pub fn on_turn(&mut self) {
        self.queued_work.clear();
    }
}

impl BatchKey {
    pub fn of(cx: &Cx<'_>, lane: LaneIndex, new: &NewBatch) -> Self {
        let checksum = cx.memory.piece(new.batch).first_chunk().copied();
        Self { owner: new.as_owner(lane), bytes: new.batch.len, checksum }
    }
}

impl Contents {
    fn of(
        codec: &mut Codec,
        batch: &[u8],
        names_records: bool,
        effort: &mut Effort,
    ) -> Result<Self, PackFault> {
        let view = BatchView::check_header(batch).map_err(PackFault::Records)?;
        let summary = codec.summarize(&view, effort)?;
        if summary.has_keys || !names_records {
            return Ok(Self { summary, without_keys: Vec::new() });
        }

        let plain = codec.open(batch, effort)?;
        let view = BatchView::check_header(&plain).map_err(PackFault::Records)?;
        let keyless = view.records().map_while(Result::ok).filter(|record| record.key.is_none());
        let without_keys =
            keyless.map(|record| record.offset_delta).take(NAMED_RECORDS_MAX).collect();
        Ok(Self { summary, without_keys })
    }
}
