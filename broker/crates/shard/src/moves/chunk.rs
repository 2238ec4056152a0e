//! The format in which a move's records travel from the source lane, through the client, to the target lane.
//!
//! ```text
//! crc32c u32 (of all that follows) | format u8 = 1 | 0 u8 | 0 u16 | source time i64 | count u32, count x part |
//!      0 u8, or 1 u8 and the trailer
//! part:    partition u32 | base offset u64 | log start u64 | end u64 | count u32, count x (append time i64, batch)
//! trailer: attempt u32 | source epoch u64 | count u32, count x (partition u32, start u64, end u64) | handover
//! ```
//! A batch is its length as u32, then its bytes. `log/FORMAT.md` describes the handover.

use bytes::Bytes;
use corelog_base::codec::{self, DecodeError, fields, read_offset, read_optional, write_optional};
use corelog_base::io::time::Wall;
use corelog_log::Handover;
use corelog_protocol::ids::{Epoch, Offset, PartitionId};

const FORMAT: u8 = 1;

#[derive(Debug, Default)]
pub(super) struct Chunk {
    /// The source lane's time, to which the append times are relative.
    pub source_time: Wall,
    pub parts: Vec<Part>,
    pub trailer: Option<Trailer>,
}

/// Consecutive batches of one partition. They have no producer, belong to no transaction, and leave out no offset.
#[derive(Debug)]
pub(super) struct Part {
    pub partition: PartitionId,
    /// The offset of the first batch.
    pub base: Offset,
    pub log_start: Offset,
    /// The partition's last stable offset in the source lane.
    pub end: Offset,
    pub batches: Vec<(Wall, Bytes)>,
}

/// Everything besides the records that the target needs in order to take over.
#[derive(Clone, Debug)]
pub(super) struct Trailer {
    pub attempt: u32,
    pub source_epoch: Epoch,
    pub jumps: Vec<Jump>,
    pub handover: Handover,
}

/// An offset jump that a restore or a recovery has left in a partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Jump {
    pub partition: PartitionId,
    pub start: Offset,
    pub end: Offset,
}

impl Chunk {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_value(FORMAT, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_value(FORMAT, bytes)
    }
}

fields!(Chunk { source_time, parts, trailer(read_optional, write_optional) });
fields!(Part { partition, base(read_offset), log_start(read_offset), end(read_offset), batches });
fields!(Trailer { attempt, source_epoch, jumps, handover });
fields!(Jump { partition, start(read_offset), end(read_offset) } if |jump| jump.start < jump.end);
