//! The fields by which the log recognizes a retried batch. The rules are in `state/producers`.

use corelog_protocol::batch::BatchHeader;
use corelog_protocol::ids::{PartitionId, ProducerId};

/// Placeholder checksum for a batch whose retry may have different bytes. It matches every checksum.
const ANY_CRC: u32 = 0;

/// Producer information from a batch header, together with the fields that identify the batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerInfo {
    pub partition: PartitionId,
    pub producer: ProducerId,
    pub epoch: u16,
    /// Sequence of the first record.
    pub sequence: u32,
    /// Number of records that the producer sent. Compaction does not change it.
    pub record_count: u32,
    /// Checksum of the whole batch. Distinguishes a retry from a different batch with the same sequence, unless
    /// [`Self::without_crc`] has erased it.
    pub crc: u32,
}

impl ProducerInfo {
    /// Reads a batch header and its checksum. Returns `None` if the batch has no producer or is a marker.
    pub fn of(partition: PartitionId, header: &BatchHeader, crc: u32) -> Option<Self> {
        (header.producer_id != ProducerId::NONE && !header.flags.is_control()).then_some(Self {
            partition,
            producer: header.producer_id,
            epoch: header.producer_epoch,
            sequence: header.base_sequence,
            record_count: header.offsets,
            // The leader has stamped this batch with the append time and recomputed its checksum, so the producer's
            // original checksum is no longer known.
            crc: if header.flags.has_append_time() { ANY_CRC } else { crc },
        })
    }

    /// Returns a copy without the checksum, so that the producer table compares only the sequence and the record count.
    #[must_use]
    pub fn without_crc(self) -> Self {
        Self { crc: ANY_CRC, ..self }
    }

    /// Reads the beginning of a stored batch. Returns `None` if the batch has no producer.
    pub fn read(partition: PartitionId, batch: &[u8]) -> Option<Self> {
        let crc = u32::from_be_bytes(*batch.first_chunk()?);
        Self::of(partition, &BatchHeader::decode(batch).ok()?, crc)
    }

    /// Whether this batch may be identical to a batch with the given checksum.
    pub(crate) fn matches_crc(&self, crc: u32) -> bool {
        self.crc == crc || self.crc == ANY_CRC || crc == ANY_CRC
    }
}
