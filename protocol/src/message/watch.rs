//! Messages that let a consumer wait on many partitions without listing them in every request.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::{FETCH_PARTITIONS_MAX, TABLES_MAX, check, message, read_root, sealed};
use crate::generated::data as wire;
use crate::ids::{Offset, PartitionId};
use crate::malformed::MalformedError;

/// Adds partitions to the connection's watch set, and waits until any partition in the set is worth fetching.
///
/// After a refusal, the client must assume that no partition is watched.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Watch {
    /// Maximum time to wait for a change. The next `Watch` on the connection also ends the wait.
    pub wait_max_ms: u32,
    /// The added partitions: up to [`FETCH_PARTITIONS_MAX`].
    pub partitions: Vec<WatchedPartition>,
    /// As [`Fetch::any_replica`](super::Fetch::any_replica), for the added partitions.
    pub any_replica: bool,
    /// As [`Fetch::read_committed`](super::Fetch::read_committed), for the added partitions.
    pub read_committed: bool,
}

/// A partition that the client has read to its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WatchedPartition {
    /// The partition.
    pub partition: PartitionId,
    /// The next offset that the client would fetch. The partition is reported as changed if a fetch at this offset
    /// would return without waiting.
    pub offset: Offset,
}

/// The reply to a [`Watch`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WatchReply {
    /// Partitions that may have new records, changed bounds or an error: up to [`FETCH_PARTITIONS_MAX`]. They are no
    /// longer watched.
    pub changed: Vec<PartitionId>,
}

impl Watch {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::Watch>(control, TABLES_MAX)?;
        let list = table.partitions().unwrap_or_default();
        check(list.len() <= FETCH_PARTITIONS_MAX, "watch: too many partitions")?;
        check(
            list.iter().all(|watched| watched.reserved() == 0),
            "watch: reserved field not zero",
        )?;

        let partitions = list.iter().map(|watched| WatchedPartition {
            partition: PartitionId(watched.partition()),
            offset: Offset(watched.offset()),
        });
        Ok(Self {
            wait_max_ms: table.wait_max_ms(),
            partitions: partitions.collect(),
            any_replica: table.any_replica(),
            read_committed: table.read_committed(),
        })
    }
}

impl sealed::Table for Watch {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let partitions = self
            .partitions
            .iter()
            .map(|watched| wire::WatchedPartition::new(watched.offset.0, watched.partition.0, 0));
        let args = wire::WatchArgs {
            wait_max_ms: self.wait_max_ms,
            partitions: Some(builder.create_vector_from_iter(partitions)),
            any_replica: self.any_replica,
            read_committed: self.read_committed,
        };
        wire::Watch::create(builder, &args).as_union_value()
    }
}

impl WatchReply {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::WatchReply>(control, TABLES_MAX)?;
        let changed = table.changed().unwrap_or_default();
        check(changed.len() <= FETCH_PARTITIONS_MAX, "watch reply: too many partitions")?;
        Ok(Self { changed: changed.iter().map(PartitionId).collect() })
    }
}

impl sealed::Table for WatchReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let changed = self.changed.iter().map(|partition| partition.0);
        let args = wire::WatchReplyArgs { changed: Some(builder.create_vector_from_iter(changed)) };
        wire::WatchReply::create(builder, &args).as_union_value()
    }
}

message!(Watch);
message!(WatchReply);
