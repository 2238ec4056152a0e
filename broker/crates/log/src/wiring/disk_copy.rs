//! Starts, paces and ends the copy of the log to another disk. `crate::disk_copy` does the work.

use corelog_base::io::disk::DirectoryId;
use corelog_protocol::ids::Epoch;

use crate::Log;
use crate::disk_copy::{CopyState, DiskCopy, Original};
use crate::step::Io;

impl Log {
    /// Begins to copy the log to another data directory, which has no files of this lane. `epoch`: the lane's present one.
    /// [`Self::allow_copy`] sets the pace.
    pub fn begin_copy(&mut self, io: &mut Io<'_>, to: DirectoryId, epoch: Epoch) {
        let copy = DiskCopy::new(to, epoch, &self.common, io);
        self.start_copy(io, copy);
    }

    /// Like [`Self::begin_copy`] for a failed log, but copies no entries. The log there starts as one that has lost its files.
    pub fn begin_empty_copy(&mut self, io: &mut Io<'_>, to: DirectoryId, epoch: Epoch) {
        assert!(self.common.failure.is_some());
        let copy = DiskCopy::new(to, epoch, &self.common, io).without_entries();
        self.start_copy(io, copy);
    }

    fn start_copy(&mut self, io: &mut Io<'_>, copy: DiskCopy) {
        assert!(self.copy.as_ref().is_none_or(|copy| copy.is_over()), "one copy at a time");
        self.copy = Some(Box::new(copy));
        self.advance_copy(io);
    }

    /// Lets the copy go on by so many bytes. Unused bytes of the call before are kept, older ones are not.
    pub fn allow_copy(&mut self, io: &mut Io<'_>, bytes: u64) {
        if let Some(copy) = &mut self.copy {
            copy.allow(bytes);
            self.advance_copy(io);
        }
    }

    /// Ends the copy. Its files stay where they are.
    pub fn cancel_copy(&mut self, io: &mut Io<'_>) {
        if let Some(copy) = &mut self.copy {
            copy.cancel();
            self.advance(io);
        }
    }

    /// Like [`Self::stop`], but completes the copy before the files are closed.
    pub fn stop_with_copy(&mut self, io: &mut Io<'_>) {
        if let Some(copy) = &mut self.copy {
            copy.await_stop();
        }
        self.stop(io);
    }

    /// The state of the last copy that was begun, and its bytes so far. An end is reported when its files are closed.
    pub fn copy_state(&self) -> Option<(CopyState, u64)> {
        let copy = self.copy.as_ref()?;
        Some((copy.state(&self.lifecycle), copy.copied_bytes()))
    }

    /// The stopping log has made its last write. True if no copy needs its files any more.
    pub(super) fn finish_copy(&mut self, io: &mut Io<'_>) -> bool {
        if let Some(copy) = &mut self.copy {
            copy.on_last_write();
        }
        self.advance_copy(io);
        self.copy.as_ref().is_none_or(|copy| copy.is_over())
    }

    #[cold]
    pub(super) fn advance_copy(&mut self, io: &mut Io<'_>) {
        let Self { lifecycle, segments, writer, manifest, tail, replica, .. } = self;
        let original = Original { lifecycle, segments, writer, manifest, tail, replica };
        if let Some(copy) = &mut self.copy {
            copy.advance(&mut self.common, io, &original);
        }
    }
}
