//! Appends that were refused, and when their callers may try again. The log keeps no refused entry.
//! It only remembers to send [`crate::LogEvent::Room`].
//!
//! | error | cause | the caller | is told when |
//! | --- | --- | --- | --- |
//! | `Busy` | writes are in flight, or the next segment is being prepared | holds the request back | that is over, even if the disk turns out full |
//! | `Full` | the disk has no space for the next segment | reports the error | a segment can take the entry |
//!
//! The *reserve* is free disk space that new records must leave. Other entries may use it, such as
//! the state of consumer groups.

use crate::step::{AppendError, Common};
use crate::store::reserve::ReserveAccess;
use crate::store::segments::Segments;

/// Condition for which refused appends wait. [`crate::LogEvent::Room`] then tells the caller to try
/// again.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum WaitingFor {
    /// No append waits.
    #[default]
    Nothing,
    /// An append was refused as `Busy`. A full disk ends this wait as well: the next attempt is refused as `Full`.
    Writer,
    /// Every waiting append was refused as `Full`. Only a segment with room ends this wait.
    DiskSpace,
}

#[derive(Debug, Default)]
pub struct RefusedAppends {
    waiting_for: WaitingFor,
    /// One of the refused appends may use reserved disk space.
    uses_reserve: bool,
    shortage: Shortage,
}

/// Which appends the disk has refused since it last had room for a regular segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
enum Shortage {
    #[default]
    None,
    /// Only the state of groups and queues, or padding. These may use the reserve, so no producer
    /// is affected yet.
    State,
    /// Other entries too, such as the records of producers.
    Records,
}

impl RefusedAppends {
    pub fn is_disk_full(&self) -> bool {
        self.shortage != Shortage::None
    }

    pub fn has_refused_records(&self) -> bool {
        self.shortage == Shortage::Records
    }

    /// True if an append waits for the next segment.
    pub fn needs_segment(&self) -> bool {
        self.is_disk_full() || self.waiting_for != WaitingFor::Nothing
    }

    /// Remembers that an append was refused, and returns the reason: `Full` or `Busy`.
    /// `is_writer_ready`: another commit may be written.
    pub fn refuse(
        &mut self,
        common: &mut Common,
        segments: &Segments,
        is_writer_ready: bool,
        access: ReserveAccess,
    ) -> AppendError {
        self.uses_reserve |= access.allows_new_segments();
        // If the writer is busy, that may be the only cause: the entry may still fit the active
        // segment.
        if segments.preparer.is_full() && is_writer_ready {
            let is_state =
                matches!(access, ReserveAccess::State | ReserveAccess::ActiveSegmentOnly);
            self.shortage =
                self.shortage.max(if is_state { Shortage::State } else { Shortage::Records });
            // If an earlier append was refused as `Busy`, its caller still has to learn that the disk is full.
            if self.waiting_for == WaitingFor::Nothing {
                self.waiting_for = WaitingFor::DiskSpace;
            }
            return AppendError::Full;
        }
        self.waiting_for = WaitingFor::Writer;
        common.counters.appends_busy += 1;
        AppendError::Busy
    }

    /// A segment is in use. The disk still counts as full if that was made of reserved space.
    pub fn on_activated(&mut self, is_reserved: bool) {
        if !is_reserved {
            self.shortage = Shortage::None;
        }
    }

    /// True if the refused appends may be tried again now. They will succeed, or fail for another reason, which their
    /// callers must learn. `is_writer_ready`: another commit may be written.
    pub fn take_retry(
        &mut self,
        common: &Common,
        segments: &Segments,
        is_writer_ready: bool,
    ) -> bool {
        if segments.preparer.has_next() {
            self.shortage = Shortage::None;
        }
        let may_retry = match self.waiting_for {
            WaitingFor::Nothing => false,
            // The next attempt tells the callers of the failure.
            _ if common.failure.is_some() => true,
            WaitingFor::Writer => {
                is_writer_ready && (self.has_segment(segments) || segments.preparer.is_full())
            }
            WaitingFor::DiskSpace => is_writer_ready && self.has_segment(segments),
        };
        if may_retry {
            self.waiting_for = WaitingFor::Nothing;
            self.uses_reserve = false;
        }
        may_retry
    }

    /// True if a segment can take the refused entries now.
    fn has_segment(&self, segments: &Segments) -> bool {
        segments.active().is_some_and(|active| {
            // An active segment made of the reserve takes new records only once a regular next
            // segment is ready (`has_next`). If the active segment is full, a prepared one is
            // needed.
            let is_usable =
                self.uses_reserve || !active.is_reserved || segments.preparer.has_next();
            is_usable && (!segments.needs_roll() || segments.preparer.is_ready())
        })
    }
}
