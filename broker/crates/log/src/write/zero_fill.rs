//! Fills the active segment with zeros slightly ahead of its write groups, one write at a time. The writer does this
//! only while its write groups are small.
//!
//! ```text
//! │ write groups │ zeros, or space for a small write group │ fill in flight │ only allocated │
//! ```
//! Writing a write group over zeros is a plain overwrite (69 µs). Writing it into space that is only allocated also
//! makes the file system update its metadata (157 µs). `broker/docs/internals/decisions/0002` has the measurements.
//!
//! The disk may reorder writes in flight, so a write group waits for the fill if the two would overlap. A roll also
//! waits for the fill.

use corelog_base::io::disk::{DiskDone, DiskError, DiskRequest};

use crate::format::blocks;
use crate::step::{Common, Io, LogFailure, Purpose};
use crate::store::segment::ActiveSegment;

/// Bytes of zeros per write. A fill is also capped at a quarter of the segment. All records that arrive during a fill
/// have to wait for it, so a fill is sized to take only about as long as a write group.
const FILL_BYTES: u64 = 128 << 10;
/// The next fill starts when fewer than this many bytes of zeros are left.
const AHEAD_BYTES_MIN: u64 = 256 << 10;

#[derive(Debug, Default)]
pub struct ZeroFill {
    /// File position up to which no further zeros are needed.
    end: u64,
    /// File position at which the fill in flight begins.
    fill_start: Option<u64>,
}

impl ZeroFill {
    /// Called when another segment becomes active. Its first `written_bytes` need no zero-filling.
    pub fn on_activated(&mut self, written_bytes: u64) {
        assert!(!self.is_in_flight());
        self.end = written_bytes;
    }

    /// Issues the next fill, if it is due. `open_bytes` is the size of the open write group.
    pub fn advance(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        active: &ActiveSegment,
        open_bytes: usize,
    ) {
        // Start the fill far enough ahead to leave space for the next small write group, so that the group does not
        // have to wait for the fill. This margin also protects recovery: a power failure may tear a sector of the fill,
        // and a torn sector right after the last write group would look like a lost write group.
        let margin_bytes =
            blocks((open_bytes + common.config.fill_write_group_bytes_max + 1) as u64);
        let position = self.end.max(active.position + margin_bytes);
        // No fill is due if another fill is in flight, or if the zeros already reach far enough ahead or to the end of
        // the file.
        if self.is_in_flight()
            || position >= active.file_bytes.min(active.position + AHEAD_BYTES_MIN)
        {
            return;
        }
        let len = FILL_BYTES.min(blocks(active.file_bytes / 4)).min(active.file_bytes - position);
        self.fill_start = Some(position);
        self.end = position + len;
        common.counters.bytes_fill += len;
        common.request(
            io,
            Purpose::ZeroFill,
            DiskRequest::Zero { file: active.file, position, len: len as u32 },
        );
    }

    pub fn is_in_flight(&self) -> bool {
        self.fill_start.is_some()
    }

    /// Whether a write group that ends at this file position may be written now.
    pub fn allows_write_until(&self, end: u64) -> bool {
        self.fill_start.is_none_or(|start| end <= start)
    }

    pub fn on_done(&mut self, common: &mut Common, done: &DiskDone) {
        self.fill_start = None;
        match done {
            // Skip zero-filling for the rest of the segment. The zeros only make writes faster; the space itself is
            // already allocated.
            DiskDone::Failed(DiskError::Full) => self.end = u64::MAX,
            DiskDone::Failed(_) => common.fail(LogFailure::Write),
            _ => {}
        }
    }
}
