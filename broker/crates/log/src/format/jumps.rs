//! The part of a checkpoint that lists the offset jumps of the lane's partitions. Only a restore or a recovery changes
//! it. The list outlives the empty batches that make up a jump, which expire like any others.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use corelog_base::codec::{DecodeError, Reader, Writer};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::jumps::Jumps;

use super::POSITION_MAX;

const FORMAT: u8 = 1;
/// Upper bounds on the serialized size, in bytes. The fixed part includes the other sections of such a checkpoint.
const FIXED_BYTES: usize = 256;
const JUMP_BYTES: usize = 20;

/// Clones share their memory, because every checkpoint copies the list.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct JumpsImage {
    by_partition: Arc<BTreeMap<PartitionId, Jumps>>,
    /// The number of jumps in all partitions.
    count: usize,
}

impl JumpsImage {
    pub fn add(&mut self, partition: PartitionId, jump: Range<Offset>) {
        let jumps = Arc::make_mut(&mut self.by_partition).entry(partition).or_default();
        self.count -= jumps.iter().count();
        jumps.push(jump);
        self.count += jumps.iter().count();
    }

    pub fn of(&self, partition: PartitionId) -> Jumps {
        self.by_partition.get(&partition).copied().unwrap_or_default()
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn bytes_bound(&self) -> usize {
        if self.is_empty() { 0 } else { FIXED_BYTES + JUMP_BYTES * self.count }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new(FORMAT, 0);
        for (partition, jumps) in self.by_partition.iter() {
            jumps.iter().for_each(|jump| writer.put(&(*partition, (jump.start, jump.end))));
        }
        writer.finish()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (_, mut reader) = Reader::new(bytes, FORMAT)?;
        let mut image = Self::default();
        while !reader.is_at_end() {
            let (partition, (start, end)): (PartitionId, (Offset, Offset)) = reader.get()?;
            if start >= end || end.0 > POSITION_MAX {
                return Err(DecodeError);
            }
            image.add(partition, start..end);
        }
        Ok(image)
    }
}
