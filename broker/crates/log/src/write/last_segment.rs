//! A start walks every segment without a footer: the active one twice, and the prepared one, each to the end of its file.
//! So a log that stops for a restart first changes to a tiny last segment, and writes the missing footers.
//!
//! ```text
//! replace the prepared segment with a tiny one ─ roll ─ write its checkpoint ─ write the footers
//! ```
//! These are the steps of an ordinary roll, so a crash may interrupt them anywhere. On a full disk they are left out.

use corelog_base::io::time::Monotonic;

use crate::Log;
use crate::step::Io;
use crate::store::reserve::ReserveAccess;

/// The next step towards the last segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LastSegment {
    NotWanted,
    Prepare,
    Roll,
    WriteFooters,
}

impl Log {
    /// As [`Self::stop`], with a few more disk orders that make the next start short.
    pub fn stop_for_restart(&mut self, io: &mut Io<'_>) {
        let first_bytes = self.segment_sizes().min();
        let has_grown =
            self.segments.active().is_some_and(|active| active.file_bytes > first_bytes);
        // A footer would hide known damage from the next recovery.
        let is_intact = !self.is_damaged() && !self.is_locating_damage();
        if self.lifecycle.is_running() && self.common.config.has_topics() && has_grown && is_intact
        {
            self.last_segment = LastSegment::Prepare;
        }
        self.stop(io);
    }

    /// Takes the next step, once all entries are durable. The stop goes on when this leaves no disk order in flight.
    pub(crate) fn advance_last_segment(&mut self, io: &mut Io<'_>) {
        let is_ready = self.segments.preparer.has_next() && !self.writer.zero_fill.is_in_flight();
        match self.last_segment {
            LastSegment::NotWanted => {}
            LastSegment::WriteFooters => self.advance_footer(io),
            _ if self.segments.preparer.is_full() => {}
            _ if !is_ready => self.advance_preparer(io),
            LastSegment::Prepare => {
                for spare in self.segments.preparer.take_spares(Monotonic::NEVER) {
                    self.common.discard_spare(io, spare);
                }
                let bytes = self.segment_sizes().reserved(0);
                self.segments.preparer.replace_ready(bytes);
                self.last_segment = LastSegment::Roll;
                self.advance_preparer(io);
            }
            LastSegment::Roll => {
                if self.roll(io, 0, 0, ReserveAccess::None) {
                    self.last_segment = LastSegment::WriteFooters;
                    self.write_commit(io);
                }
            }
        }
    }
}
