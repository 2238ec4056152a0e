//! Appends batches that the broker has built itself, such as those of a journal.

use corelog_log::{AppendError, Appended, Body, NewEntry};
use corelog_protocol::entry::EntryKind;
use corelog_protocol::ids::PartitionId;
use corelog_replica::Leader;

use super::lane::Lane;
use crate::Cx;

/// Whether the lane takes no batches for the moment.
pub(crate) fn must_wait(lane: &Lane) -> bool {
    lane.is_busy || lane.is_refusing_batches() || lane.is_commit_backlog_full()
}

/// Appends a batch, unless the log is busy. The caller has asked [`must_wait`].
pub(crate) fn append(
    cx: &mut Cx<'_>,
    lane: &mut Lane,
    partition: PartitionId,
    record_count: u32,
    batch: &[u8],
) -> Result<Option<Appended>, AppendError> {
    if lane.leader().is_some_and(Leader::quorum_lacks_disk_space) {
        return Err(AppendError::Full);
    }
    let entry = NewEntry {
        kind: EntryKind::Batch.to_wire(),
        partition,
        partition_at: 0,
        record_count,
        body: Body::Bytes(batch),
        crc_checked: true,
        producer: None,
        awaited: true,
    };
    match lane.log.append(&mut cx.io(), entry) {
        Err(AppendError::Busy) => {
            lane.is_busy = true;
            Ok(None)
        }
        outcome => outcome.map(Some),
    }
}
