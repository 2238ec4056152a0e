//! Tracks rejected appends, and when their callers may retry. The log does not keep a rejected entry; it only remembers
//! to send [`crate::LogEvent::Room`].
//!
//! | error | cause | the caller | is notified when |
//! | --- | --- | --- | --- |
//! | `Busy` | writes are in flight, or the next segment is being prepared | holds the request back | the cause is gone, even if the disk turns out to be full |
//! | `Full` | the disk has no space for the next segment | reports the error | a segment can hold the entry |
//!
//! New records must leave the disk reserve free, but other entries, such as consumer group state, may use it.

use crate::step::{AppendError, Common};
use crate::store::reserve::ReserveAccess;
use crate::store::segments::Segments;

/// The condition that rejected appends are waiting for. When the condition is met, [`crate::LogEvent::Room`] tells the
/// caller to retry.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum WaitingFor {
    /// No append is waiting.
    #[default]
    Nothing,
    /// An append was rejected with `Busy`. A full disk also ends this wait, and the next attempt is then rejected with
    /// `Full`.
    Writer,
    /// Every waiting append was rejected with `Full`. Only a segment with free space ends this wait.
    DiskSpace,
}

#[derive(Debug, Default)]
pub struct RefusedAppends {
    waiting_for: WaitingFor,
    /// Whether one of the rejected appends may use the disk reserve.
    uses_reserve: bool,
    shortage: Shortage,
}

/// Which kinds of appends have been rejected for lack of disk space. Reset once a regular segment is available again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
enum Shortage {
    #[default]
    None,
    /// Only group and queue state, or padding, has been rejected. Those entries may use the reserve, so no producer is
    /// affected yet.
    State,
    /// Other entries have been rejected too, such as producers' records.
    Records,
}

impl RefusedAppends {
    pub fn is_disk_full(&self) -> bool {
        self.shortage != Shortage::None
    }

    pub fn has_refused_records(&self) -> bool {
        self.shortage == Shortage::Records
    }

    /// Whether an append is waiting for the writer or for disk space.
    pub fn is_waiting(&self) -> bool {
        self.is_disk_full() || self.waiting_for != WaitingFor::Nothing
    }

    /// Records that an append was rejected, and returns the reason: `Full` or `Busy`. `is_writer_ready` means that
    /// another write group may be written.
    pub fn refuse(
        &mut self,
        common: &mut Common,
        segments: &Segments,
        is_writer_ready: bool,
        access: ReserveAccess,
    ) -> AppendError {
        self.uses_reserve |= access.allows_new_segments();
        // Report `Full` only if the writer is ready. If the writer is busy, that may be the only reason for the
        // rejection, and the entry may still fit in the active segment.
        if segments.preparer.is_full() && is_writer_ready {
            let is_state =
                matches!(access, ReserveAccess::State | ReserveAccess::ActiveSegmentOnly);
            self.shortage =
                self.shortage.max(if is_state { Shortage::State } else { Shortage::Records });
            // If an earlier append was rejected with `Busy`, keep waiting for the writer. The caller of that append
            // will then retry and learn that the disk is full.
            if self.waiting_for == WaitingFor::Nothing {
                self.waiting_for = WaitingFor::DiskSpace;
            }
            return AppendError::Full;
        }
        self.waiting_for = WaitingFor::Writer;
        common.counters.appends_busy += 1;
        AppendError::Busy
    }

    /// Called when a segment becomes active. The disk still counts as full if the segment was allocated from the
    /// reserve.
    pub fn on_activated(&mut self, is_reserved: bool) {
        if !is_reserved {
            self.shortage = Shortage::None;
        }
    }

    /// Whether the rejected appends may be retried now. A retry will either succeed, or fail with a different error
    /// that the caller needs to see. `is_writer_ready` means that another write group may be written.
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
            // The log has failed. Let the callers retry, so that they learn of the failure.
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

    /// Whether a segment can hold the rejected entries now.
    fn has_segment(&self, segments: &Segments) -> bool {
        segments.active().is_some_and(|active| {
            // An active segment in the reserve accepts new records only once a regular next segment is ready
            // (`has_next`). If the active segment is full, a prepared segment is needed.
            let is_usable =
                self.uses_reserve || !active.is_reserved || segments.preparer.has_next();
            is_usable && (!segments.needs_roll() || segments.preparer.is_ready())
        })
    }
}
