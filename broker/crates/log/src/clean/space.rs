//! Estimates how many bytes on disk are live, dead, or merely allocated. The estimates come from the segment summaries,
//! so they need no reads.

use super::Cleaner;
use crate::compact::Compactor;
use crate::state::partitions::Partition;
use crate::step::LogSpace;
use crate::store::segments::Segments;

/// Stored bytes of a partition that are neither expired nor superseded.
pub fn live_bytes(partition: &Partition, segments: &Segments, compactor: &Compactor) -> u64 {
    if partition.expired_end() >= partition.next_offset.0 {
        return 0;
    }

    // The partition's own count of expired bytes covers only the sealed segments, so the active segment is handled
    // separately.
    let active = segments.active().and_then(|active| active.active_part(partition));
    let expired_in_active = active
        .map_or(0, |part| partition.expired_share(part.first_offset..part.next_offset, part.bytes));
    let superseded = compactor.superseded_bytes(partition.id);
    partition.bytes.saturating_sub(partition.expiry.bytes + expired_in_active + superseded)
}

impl Cleaner {
    /// Breaks down the size of the log's files. `live` is the sum of [`live_bytes`] over all partitions.
    pub fn space(&self, segments: &Segments, live: u64) -> LogSpace {
        let sealed: u64 = segments.sealed().iter().map(|sealed| sealed.file_bytes).sum();
        let written = segments.active().map_or(0, |active| active.position);
        let unwritten = segments.active().map_or(0, |active| active.file_bytes - active.position);
        // These segments are no longer in the log, but their files still take up space.
        let leaving = self.removals.bytes();

        LogSpace {
            live,
            dead: (sealed + written + leaving).saturating_sub(live),
            reserved: unwritten + segments.preparer.file_bytes(),
            cleanable: self.cleanable_bytes + leaving,
        }
    }
}
