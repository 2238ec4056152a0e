//! Speeds up the next startup. If a segment has no footer, startup has to scan its whole file. Startup scans the active
//! segment twice, and the prepared segment once. So a log that stops for a restart first rolls to a tiny last segment,
//! and writes the missing footers.
//!
//! ```text
//! replace the prepared segment with a tiny one ─ roll ─ write its checkpoint ─ write the footers
//! ```
//! These are the steps of an ordinary roll, so it is safe to crash at any point. They are skipped on a full disk.

use corelog_base::io::time::Monotonic;

use super::Appender;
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

impl LastSegment {
    /// Takes the next step. Called once all entries are durable. If the step leaves no disk request in flight, shutdown
    /// continues.
    pub fn advance(self, appender: &mut Appender<'_>, io: &mut Io<'_>) -> Self {
        match self {
            Self::NotWanted => {}
            Self::WriteFooters => {
                let Appender { common, segments, writer, tail, .. } = appender;
                segments.advance_footer(common, io, |sealed| writer.has_stored(tail, sealed));
            }
            // Shutdown never waits for free space.
            _ if appender.segments.preparer.is_full() => {}
            _ if !appender.is_next_segment_ready() => appender.advance_preparer(io),
            Self::Prepare => {
                // Discard the spare files first, because the preparer would otherwise reuse a large spare file instead
                // of creating a tiny one.
                appender.segments.preparer.discard_spares(appender.common, io, Monotonic::NEVER);
                let bytes = appender.segment_sizes().reserved(0);
                appender.segments.preparer.replace_ready(bytes);
                appender.advance_preparer(io);
                return Self::Roll;
            }
            Self::Roll => {
                if appender.roll(io, 0, 0, ReserveAccess::None) {
                    appender.write_write_group(io);
                    return Self::WriteFooters;
                }
            }
        }
        self
    }
}
