//! Estimates what a move would copy, for the preview of partitions that are not moving yet.

use corelog_base::io::time::Monotonic;
use corelog_lanes::lane::Lane;
use corelog_log::Log;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{MoveExportReply, MovePosition};
use corelog_step::Cx;

use super::export::{REPLY_WITHIN, offsets_left, stable_offsets};

#[derive(Debug)]
pub(super) struct Estimate {
    /// Where the copy would begin.
    positions: Vec<MovePosition>,
    deadline: Monotonic,
}

impl Estimate {
    pub fn new(positions: Vec<MovePosition>, now: Monotonic) -> Self {
        Self { positions, deadline: now + REPLY_WITHIN }
    }

    /// Returns `None` while the bucket's part is being counted.
    pub fn advance(&self, cx: &Cx<'_>, lane: &mut Lane) -> Option<MoveExportReply> {
        let positions = &self.positions;
        let partitions = || positions.iter().map(|position| position.partition);
        let log = lane.log_mut();
        let is_evicted =
            |log: &Log, id| log.disk_start(id) > log.partition(id).map(|bounds| bounds.log_start);

        let has_evicted = partitions().any(|id| is_evicted(log, id));
        let in_bucket = has_evicted.then(|| log.bucket_usage(cx.now.monotonic)).flatten();
        if has_evicted && in_bucket.is_none() && cx.now.monotonic < self.deadline {
            return None;
        }
        let bytes_of = |position: &MovePosition| {
            let id = position.partition;
            let uploaded = in_bucket.as_ref().and_then(|usage| usage.get(&id).copied());
            let local = log.partition_bytes(id).map(|bytes| bytes.live);
            let bytes = local.max(uploaded.filter(|_| is_evicted(log, id))).unwrap_or(0);

            let all = offsets_left(log, &[MovePosition { partition: id, offset: Offset(0) }]);
            let left = offsets_left(log, std::slice::from_ref(position));
            (u128::from(bytes) * u128::from(left) / u128::from(all.max(1))) as u64
        };

        // An atomic write that accepts a job leaves no producer entry in the job's partition.
        let has_queues = |id: PartitionId| stable_offsets(log, id.queue_state()).1 > Offset(0);
        let has_atomic_writes = log.transactions().atomic_writers().any(|(producer, owner)| {
            partitions().any(|id| has_queues(id) || log.producers().contains(id, producer, owner))
        });
        Some(MoveExportReply {
            stored_bytes: positions.iter().map(bytes_of).sum(),
            offsets_left: offsets_left(log, positions),
            has_atomic_writes,
            ..MoveExportReply::default()
        })
    }
}
