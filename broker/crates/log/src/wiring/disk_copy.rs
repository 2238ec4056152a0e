//! Starts, paces and finishes copying the log to another disk. `crate::disk_copy` does the work.

use corelog_base::io::disk::DirectoryId;
use corelog_protocol::ids::Epoch;

use crate::Log;
use crate::disk_copy::{CopyState, DiskCopy, Original};
use crate::step::Io;

impl Log {
    /// Starts copying the log to another data directory, which must not contain any files of this lane. `epoch` is the
    /// lane's current epoch. [`Self::allow_copy`] sets the pace.
    pub fn begin_copy(&mut self, io: &mut Io<'_>, to: DirectoryId, epoch: Epoch) {
        self.start_copy(io, DiskCopy::new(to, epoch));
    }

    /// Like [`Self::begin_copy`], but for a failed log, so it copies no entries. The log in the target directory starts
    /// up as if it had lost its files.
    pub fn begin_empty_copy(&mut self, io: &mut Io<'_>, to: DirectoryId, epoch: Epoch) {
        assert!(self.common.failure.is_some());
        self.start_copy(io, DiskCopy::new(to, epoch).without_entries());
    }

    fn start_copy(&mut self, io: &mut Io<'_>, copy: DiskCopy) {
        assert!(self.copy.as_ref().is_none_or(|copy| copy.is_over()), "one copy at a time");
        self.copy = Some(Box::new(copy));
        self.advance_copy(io);
    }

    /// Allows the copy to proceed by this many bytes. The unused allowance from the previous call carries over, but
    /// older allowances do not.
    pub fn allow_copy(&mut self, io: &mut Io<'_>, bytes: u64) {
        if let Some(copy) = &mut self.copy {
            copy.allow(bytes);
            self.advance_copy(io);
        }
    }

    /// Cancels the copy, leaving its files in place.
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

    /// The state of the most recently started copy, and the bytes copied so far. A final state is reported only once
    /// the copy's files are closed.
    pub fn copy_state(&self) -> Option<(CopyState, u64)> {
        let copy = self.copy.as_ref()?;
        Some((copy.state(&self.lifecycle), copy.copied_bytes()))
    }

    /// Called when the stopping log has made its last write. Returns true if no copy needs the log's files anymore.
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
