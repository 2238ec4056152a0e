//! Fills the active segment with zeros a little ahead of its commits, in *fills* of one write each.
//! The writer asks for that only while its commits are small.
//!
//! ```text
//! │ commits │ zeros, or room for a small commit │ fill in flight │ only allocated │
//! ```
//! A commit into zeros only overwrites (69 µs). A commit into space that is only allocated also
//! makes the file system update its metadata (157 µs). `broker/docs/internals/decisions/0002` has
//! the measurements.
//!
//! The disk may reorder writes in flight. So a commit that reaches the fill waits for it, and so
//! does a roll.

use corelog_base::io::disk::{DiskDone, DiskError, DiskOrder};

use crate::format::blocks;
use crate::step::{Common, Io, LogFailure, Purpose};
use crate::store::segment::ActiveSegment;

/// Bytes of zeros written at once, but at most a quarter of the segment. All records that arrive
/// during a fill wait for it, so a fill takes only about as long as a commit.
const FILL_BYTES: u64 = 128 << 10;
/// The next fill begins when fewer bytes of zeros are left.
const AHEAD_BYTES_MIN: u64 = 256 << 10;

#[derive(Debug, Default)]
pub struct ZeroFill {
    /// File position up to which no further zeros are needed.
    end: u64,
    /// File position at which the fill in flight begins.
    fill_start: Option<u64>,
}

impl ZeroFill {
    /// Another segment has become the active one. Its first `written_bytes` need no zeros.
    pub fn on_activated(&mut self, written_bytes: u64) {
        assert!(!self.is_in_flight());
        self.end = written_bytes;
    }

    /// Orders the next fill, if it is due. `open_bytes`: size of the open commit.
    pub fn advance(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        active: &ActiveSegment,
        open_bytes: usize,
    ) {
        // A fill begins behind the next small commit, which therefore need not wait. Also, a power
        // cut may tear a sector of the fill, and recovery takes a torn sector right behind the last
        // commit for a lost commit.
        let gap_bytes = blocks((open_bytes + common.config.fill_commit_bytes_max + 1) as u64);
        let position = self.end.max(active.position + gap_bytes);
        // No fill is due while one is in flight, or while the zeros reach far enough ahead or to
        // the end of the file.
        if self.is_in_flight()
            || position >= active.file_bytes.min(active.position + AHEAD_BYTES_MIN)
        {
            return;
        }
        let len = FILL_BYTES.min(blocks(active.file_bytes / 4)).min(active.file_bytes - position);
        self.fill_start = Some(position);
        self.end = position + len;
        common.counters.bytes_fill += len;
        common.order(
            io,
            Purpose::ZeroFill,
            DiskOrder::Zero { file: active.file, position, len: len as u32 },
        );
    }

    pub fn is_in_flight(&self) -> bool {
        self.fill_start.is_some()
    }

    /// Whether a commit that ends at this file position may be written now.
    pub fn allows_write_until(&self, end: u64) -> bool {
        self.fill_start.is_none_or(|start| end <= start)
    }

    pub fn on_done(&mut self, common: &mut Common, done: &DiskDone) {
        self.fill_start = None;
        match done {
            // The rest of the segment gets no zeros. They only make commits faster: the space
            // itself is allocated.
            DiskDone::Failed(DiskError::Full) => self.end = u64::MAX,
            DiskDone::Failed(_) => common.fail(LogFailure::Write),
            _ => {}
        }
    }
}
