//! Appends batches that the broker has built itself, such as those of a journal.

use corelog_api::Refusal;
use corelog_api::refusal::{OVERLOADED, RECOVERING, STOPPING, UNKNOWN_PARTITION};
use corelog_base::lane_log::DiskState;
use corelog_base::limits::RETRY_AFTER_MS;
use corelog_log::{AppendError, Appended, Body, Log, NewEntry};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::MARKER_BYTES;
use corelog_protocol::entry::EntryKind;
use corelog_protocol::ids::PartitionId;
use corelog_replica::Leader;
use corelog_step::Cx;

use super::inspection::BATCH_TOO_LARGE;
use super::lane::Lane;

/// Whether the lane is temporarily not accepting batches.
pub fn must_wait(lane: &Lane) -> bool {
    lane.is_busy() || lane.is_refusing_batches() || lane.is_commit_backlog_full()
}

/// Whether the lane refuses new records because the leader or too many followers are out of disk space.
pub fn is_full(lane: &Lane) -> bool {
    lane.log.is_disk_full() || lane.leader().is_some_and(Leader::quorum_lacks_disk_space)
}

/// The kind of batch that the broker is building. The kind determines whether the batch may use the disk reserve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contents {
    /// A journal of groups or queues.
    State,
    /// New records of a topic, such as dead letters.
    Records,
}

/// Appends a batch. Returns `Ok(None)` if the batch has to wait for a busy log or for disk space. The caller must have
/// checked [`must_wait`].
pub fn append(
    cx: &mut Cx<'_>,
    lane: &mut Lane,
    partition: PartitionId,
    contents: Contents,
    record_count: u32,
    batch: &[u8],
) -> Result<Option<Appended>, AppendError> {
    match (contents, lane.leader()) {
        (Contents::State, Some(leader)) if leader.quorum_lacks_reserve() => {
            return Err(AppendError::Full);
        }
        (Contents::Records, Some(leader)) if leader.quorum_lacks_disk_space() => return Ok(None),
        _ => {}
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
    let result = lane.log.append(&mut cx.io(), entry);
    on_result(lane, contents, batch.len(), result)
}

/// Appends a transaction entry or marker by calling `append`. These entries count as state, so they may use the disk
/// reserve. Returns `Ok(None)` if the entry has to wait.
pub fn append_for_transaction(
    lane: &mut Lane,
    append: impl FnOnce(&mut Log) -> Result<Appended, AppendError>,
) -> Result<Option<Appended>, AppendError> {
    if must_wait(lane) {
        return Ok(None);
    }
    if lane.leader().is_some_and(Leader::quorum_lacks_reserve) {
        return Err(AppendError::Full);
    }
    let result = append(&mut lane.log);
    on_result(lane, Contents::State, MARKER_BYTES, result)
}

fn on_result(
    lane: &mut Lane,
    contents: Contents,
    bytes: usize,
    result: Result<Appended, AppendError>,
) -> Result<Option<Appended>, AppendError> {
    match result {
        Err(AppendError::Busy) => {
            lane.mark_busy();
            Ok(None)
        }
        Err(AppendError::Full) if contents == Contents::Records => Ok(None),
        // The next segment is being allocated from the disk reserve.
        Err(AppendError::Full) if lane.log.disk_state() == DiskState::Full => Ok(None),
        Err(error) => Err(error),
        Ok(appended) => {
            if contents == Contents::State && is_full(lane) {
                lane.log.on_state_in_reserve(bytes);
            }
            Ok(Some(appended))
        }
    }
}

/// The refusal that tells a producer why its batch was not appended.
pub fn append_refusal(error: AppendError) -> Refusal {
    let refusal = Refusal::new;
    match error {
        AppendError::Busy => OVERLOADED,
        AppendError::Full => Refusal {
            retry_after_ms: 20 * RETRY_AFTER_MS,
            ..refusal(ErrorCode::StorageFull, "the disk is full; nothing was appended")
        },
        AppendError::Failed => {
            refusal(ErrorCode::StorageUnavailable, "the data directory has failed")
        }
        AppendError::Recovering => RECOVERING,
        AppendError::Stopping => STOPPING,
        AppendError::UnknownPartition => UNKNOWN_PARTITION,
        AppendError::TooLarge { .. } => BATCH_TOO_LARGE,
        AppendError::TooManyRecords { .. } => {
            refusal(ErrorCode::InvalidBatch, "the batch has too many records")
        }
        AppendError::CorruptBody => {
            refusal(ErrorCode::CorruptBatch, "the checksum of the batch does not match")
        }
    }
}
