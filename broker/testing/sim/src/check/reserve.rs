//! Checks that a full disk refuses only new records (I13): groups and queues get `StorageFull` only when their part of the
//! reserve is used up.

use corelog_base::io::disk::{DiskDone, DiskError};
use corelog_protocol::frame::FrameKind;

use super::answers::Request;
use crate::trace::{Checked, Violation};

/// A generous estimate of the smallest segment that can hold any state batch.
const SEGMENT_BYTES_MIN: u64 = 128 << 10;

/// The reserve of a simulated broker: four segments for the metadata, four for the cleaner, and four for group and
/// queue state.
pub fn reserve_bytes(segment_bytes: u64) -> u64 {
    12 * segment_bytes
}

#[derive(Debug, Default)]
pub struct ReserveCheck {
    /// Whether a disk has reported that the part of its reserve for group and queue state is used up. A paused broker
    /// may act on that much later.
    was_spent: bool,
}

impl ReserveCheck {
    pub fn on_disk_done(&mut self, done: &DiskDone, segment_bytes: u64) {
        self.was_spent |= match *done {
            DiskDone::Space { free_bytes } => free_bytes < 8 * segment_bytes + SEGMENT_BYTES_MIN,
            DiskDone::Failed(error) => error == DiskError::Full,
            _ => false,
        };
    }

    /// Called when a broker has responded to this request with `StorageFull`.
    pub fn on_storage_full(&self, request: &Request) -> Checked {
        let needs_only_state = matches!(
            request,
            Request::Other(
                FrameKind::GroupHeartbeat
                    | FrameKind::GroupCommit
                    | FrameKind::QueueConfigure
                    | FrameKind::QueueDescribe
                    | FrameKind::QueueFetch
                    | FrameKind::QueueWatch
            )
        );
        if needs_only_state && !self.was_spent {
            let text = format!("{request:?} got StorageFull, though every reserve has room");
            return Err(Violation::new("I13", text));
        }
        Ok(())
    }
}
