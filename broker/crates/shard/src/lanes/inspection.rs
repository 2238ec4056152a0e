//! The rules of a topic for its batches, and the check that opens a batch for them.
//!
//! The shard that leads the partition inspects a batch just before the append. So a retry, or a batch that is forwarded or
//! has to wait, is not decompressed for nothing. An ordinary batch of a native client needs no inspection.

use std::num::NonZeroU64;

use corelog_api::refusal::KEY_REQUIRED;
use corelog_api::{Dialect, Refusal};
use corelog_base::io::time::Wall;
use corelog_base::limits::BODY_BYTES_HARD;
use corelog_controller::{ConfigKey, TimestampType, Topic};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchView, Compression, Delays};
use corelog_protocol::compression::{Codec, PackFault};

use super::batch::NewBatch;
use crate::ShardConfig;

/// Kafka counts these bytes in the size of a batch. Here they are part of the entry header.
const KAFKA_PREFIX_BYTES: usize = 17;

/// See [`Inspector::needs_turn`]. It takes a few milliseconds.
const INFLATED_BYTES_PER_TURN: i64 = 4 << 20;

/// A refusal names at most this many records of a batch.
const NAMED_RECORDS_MAX: usize = 1_000;

pub(crate) const BATCH_TOO_LARGE: Refusal = Refusal::new(
    ErrorCode::BatchTooLarge,
    "the batch exceeds the topic's `max.message.bytes`, or an eighth of `memory.shard_bytes`; nothing was appended",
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

const INVALID_DELAY: Refusal = Refusal::new(
    ErrorCode::InvalidBatch,
    "a header `corelog-delay-ms` or `corelog-not-before-ms` is no integer of milliseconds; nothing was appended",
);
const DELAY_BEYOND_RETENTION: Refusal = Refusal::new(
    ErrorCode::InvalidBatch,
    "a record of the batch is due only after the topic's retention has deleted it: shorten the delay, or raise \
     `retention.ms`; nothing was appended",
);

/// The demands of a topic on the batches of producers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BatchRules {
    /// Largest batch, without Kafka's prefix.
    bytes_max: u32,
    /// The topic is compacted, so every record needs a key.
    requires_keys: bool,
    /// The append time replaces the producer's timestamps.
    stamps_append_time: bool,
    /// No record may be delayed for so long.
    retention_ms: Option<NonZeroU64>,
}

impl BatchRules {
    pub fn of(topic: &Topic, config: &ShardConfig) -> Self {
        let mut bytes_max = (topic.batch_bytes_max() as usize).saturating_sub(KAFKA_PREFIX_BYTES);
        // Raising `network.frame_bytes_max` also raises the default limit of topics.
        if topic.configs.get(ConfigKey::MAX_MESSAGE_BYTES).is_none() {
            bytes_max = bytes_max.max(config.frame_bytes_max);
        }
        Self {
            bytes_max: bytes_max.min(storable_bytes_max(config)) as u32,
            requires_keys: topic.settings.cleanup.policy.compacts(),
            stamps_append_time: topic.timestamp_type() == TimestampType::LogAppendTime,
            retention_ms: topic.settings.retention_ms.and_then(NonZeroU64::new),
        }
    }

    /// Whether any valid batch of this size can be appended as it is.
    #[inline]
    pub fn allows_plain_append(&self, bytes: u32) -> bool {
        self.allows_size(bytes) && !self.requires_keys && !self.stamps_append_time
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

/// Largest batch that a shard takes for any topic. It must fit into one frame to a follower or a consumer, and a queue
/// holds records of up to an eighth of the memory.
pub(crate) fn storable_bytes_max(config: &ShardConfig) -> usize {
    (config.memory_bytes / 8).max(config.frame_bytes_max).min(BODY_BYTES_HARD)
}

/// Checks the records of batches, and counts the work.
#[derive(Default)]
pub struct Inspector {
    codec: Codec,
    /// Bytes decompressed so far. Sessions and steps are charged for them as for received bytes.
    inflated_bytes: i64,
    /// The value of `inflated_bytes` at the shard's last turn.
    inflated_bytes_at_turn: i64,
}

impl Inspector {
    #[inline]
    pub fn inflated_bytes(&self) -> i64 {
        self.inflated_bytes
    }

    pub fn on_turn(&mut self) {
        self.inflated_bytes_at_turn = self.inflated_bytes;
    }

    /// Whether so much was decompressed since the last turn that forwarded batches must wait for the next. No session
    /// pays for those, and the driver reads no socket while messages of another shard keep coming.
    #[inline]
    pub fn needs_turn(&self) -> bool {
        self.inflated_bytes - self.inflated_bytes_at_turn > INFLATED_BYTES_PER_TURN
    }

    /// Checks the records of a batch whose header and checksum are valid, as far as the topic and the dialect demand.
    /// Returns the maximum timestamp of the records, if the header of a Kafka client has another one.
    ///
    /// # Errors
    /// The first rule that the records violate.
    pub fn inspect(
        &mut self,
        batch: &[u8],
        rules: BatchRules,
        &NewBatch { dialect, produce, .. }: &NewBatch,
        now: Wall,
    ) -> Result<Option<i64>, Refusal> {
        let batch = BatchView::check_header(batch).map_err(|_| INVALID_RECORDS)?;
        let header = batch.header();

        let must_open = match dialect {
            Dialect::Native => produce.check_delays,
            // A maximum below the base is wrong, and only the records have the right one.
            Dialect::Kafka { check_compressed, .. } => {
                check_compressed
                    || header.compression == Compression::None
                    || header.max_timestamp < header.base_timestamp
            }
        };
        if !must_open && !rules.requires_keys {
            return Ok(None);
        }

        let mut unpacked_bytes = 0;
        let summary = self.codec.summarize(&batch, &mut unpacked_bytes);
        // The work counts against the connection's share even if the batch turns out to be invalid.
        self.inflated_bytes += unpacked_bytes as i64;
        let summary = summary.map_err(|fault| match fault {
            PackFault::TooLarge => UNPACKS_TOO_LARGE,
            PackFault::Garbage => NOT_UNPACKED,
            PackFault::Records(_) => INVALID_RECORDS,
        })?;

        if rules.requires_keys && !summary.has_keys {
            return Err(KEY_REQUIRED);
        }
        rules.check_delays(summary.delays, now)?;

        // A native batch keeps its checksum, by which its retry is recognized.
        let needs_patch =
            dialect != Dialect::Native && summary.max_timestamp != header.max_timestamp;
        Ok(needs_patch.then_some(summary.max_timestamp))
    }

    /// Returns the indexes of the first records without a key, in a batch that [`Self::inspect`] has refused for them.
    #[cold]
    pub fn records_without_keys(&mut self, batch: &[u8]) -> Vec<u32> {
        let plain = self.codec.unpack(batch).unwrap_or_default();
        self.inflated_bytes += plain.len() as i64;
        let Ok(view) = BatchView::check_header(&plain) else { return Vec::new() };
        let records = (0..).zip(view.records().map_while(Result::ok));
        let without_keys = records.filter(|(_, record)| record.key.is_none());
        without_keys.map(|(index, _)| index).take(NAMED_RECORDS_MAX).collect()
    }
}
