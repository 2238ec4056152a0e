//! A batch on its way into a lane. It is checked once, by the shard that receives it.
//!
//! The result of the check travels with the batch, so if the batch is forwarded, the destination shard only has to
//! reread the header. Compressed records and those of a Kafka client are checked later, in `inspection`.

use corelog_api::{Caller, Dialect};
use corelog_base::account::Account;
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_log::ProducerInfo;
use corelog_protocol::batch::{BATCH_HEADER_BYTES, BatchError, BatchView, Compression};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::produce::{Intent, Produce};
use corelog_step::LaneIndex;
use corelog_step::offload::TaskOwner;

/// Values from a batch that passed all checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CheckedBatch {
    pub record_count: u32,
    /// Producer id, epoch and sequence. `None` for a batch without a producer id.
    pub producer: Option<ProducerInfo>,
    pub intent: Intent,
    pub is_transactional: bool,
    pub is_compressed: bool,
}

impl CheckedBatch {
    /// Checks the header and the checksum. For a native client, also checks the records if they are uncompressed.
    ///
    /// # Errors
    /// The first rule that the batch violates.
    fn check(
        dialect: Dialect,
        intent: Intent,
        partition: PartitionId,
        bytes: &[u8],
    ) -> Result<Self, BatchError> {
        let batch = BatchView::check_header(bytes)?;
        if !is_planted(Bug::BodyChecksumNotChecked) {
            batch.check_crc()?;
        }
        match dialect {
            Dialect::Native => batch.check_produced()?,
            Dialect::Kafka { .. } => batch.header().check_produced()?,
        }
        Ok(Self::of_view(intent, partition, &batch))
    }

    /// Checks the payload of a produce request. A query with an invalid header causes no error. It simply matches no
    /// stored batch.
    ///
    /// # Errors
    /// The first rule that the batch violates.
    #[inline]
    pub fn of_request(
        dialect: Dialect,
        intent: Intent,
        partition: PartitionId,
        payload: &[u8],
    ) -> Result<Self, BatchError> {
        if intent.has_records() {
            // Damage in transit may also break the header. The producer must then retry, as after any wrong checksum.
            return Self::check(dialect, intent, partition, payload)
                .map_err(|error| wrong_checksum(payload).unwrap_or(error));
        }
        Ok(Self::of_header(intent, partition, payload))
    }

    /// Reads the header of a payload that another shard has checked.
    ///
    /// # Errors
    /// The header is invalid. The other shard should already have detected this.
    pub fn of_forwarded(
        intent: Intent,
        partition: PartitionId,
        payload: &[u8],
    ) -> Result<Self, BatchError> {
        match intent.has_records() {
            true => Ok(Self::of_view(intent, partition, &BatchView::check_header(payload)?)),
            false => Ok(Self::of_header(intent, partition, payload)),
        }
    }

    fn of_view(intent: Intent, partition: PartitionId, batch: &BatchView<'_>) -> Self {
        let header = batch.header();
        let producer = ProducerInfo::of(partition, header, batch.stored_crc());
        Self {
            record_count: header.record_count,
            producer,
            intent,
            is_transactional: header.flags.is_transactional(),
            is_compressed: header.compression != Compression::None,
        }
    }

    fn of_header(intent: Intent, partition: PartitionId, header: &[u8]) -> Self {
        let producer = ProducerInfo::read(partition, header);
        Self {
            record_count: producer.map_or(0, |producer| producer.record_count),
            producer,
            intent,
            is_transactional: false,
            is_compressed: false,
        }
    }
}

fn wrong_checksum(batch: &[u8]) -> Option<BatchError> {
    let (stored, rest) = batch.split_first_chunk().filter(|_| batch.len() >= BATCH_HEADER_BYTES)?;
    let (stored, computed) = (u32::from_be_bytes(*stored), crc32c(rest));
    (stored != computed).then_some(BatchError::Crc { stored, computed })
}

/// A batch that is about to be appended to one of this shard's lanes, or is waiting for space there.
#[derive(Clone, Debug)]
pub struct NewBatch {
    pub caller: Caller,
    /// The account that sent the batch. It may be unknown for a batch without a producer id.
    pub sender: Account,
    pub produce: Produce,
    pub dialect: Dialect,
    pub checked: CheckedBatch,
    pub batch: Piece,
    pub socket_ns: u32,
    pub received_at: Monotonic,
}

impl NewBatch {
    /// What a shard needs to find this batch again while it waits.
    pub(crate) fn as_owner(&self, lane: LaneIndex) -> TaskOwner {
        TaskOwner::Batch {
            lane,
            partition: self.produce.partition,
            caller: self.caller,
            producer: self.checked.producer.map(|info| info.producer),
        }
    }

    pub fn deadline(&self) -> Monotonic {
        deadline_of(&self.produce, self.received_at)
    }
}

/// Returns the deadline of a produce request that arrived at `received_at`, or `Monotonic::NEVER` if the request has no
/// deadline.
pub fn deadline_of(produce: &Produce, received_at: Monotonic) -> Monotonic {
    match produce.timeout_ms {
        0 => Monotonic::NEVER,
        timeout_ms => received_at + Nanos::from_millis(u64::from(timeout_ms)),
    }
}
