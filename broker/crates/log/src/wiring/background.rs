//! Work of the log that can delay its appends. The shard records when such work coincides with a slow request.

use crate::Log;
use crate::step::Purpose;

impl Log {
    /// Whether appends wait for the next segment.
    pub fn is_roll_waiting(&self) -> bool {
        self.segments.needs_roll() && self.refused.needs_segment()
    }

    /// Whether a write of zeros is in flight.
    pub fn is_zero_filling(&self) -> bool {
        self.writer.zero_fill.is_in_flight()
    }

    /// Whether a disk order of the cleaner or the compactor is in flight.
    pub fn is_cleaning(&self) -> bool {
        self.common.purposes().any(|purpose| match purpose {
            Purpose::Rewrite | Purpose::Removal => true,
            Purpose::Read(read) | Purpose::Gather(read, _) => {
                self.compactor.is_scanning()
                    || self.cleaner.rewrite.as_ref().is_some_and(|rewrite| rewrite.is_reading(read))
            }
            _ => false,
        })
    }
}
