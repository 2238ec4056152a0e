//! A log's counters. The simulator prints them as coverage, and the broker exports them as metrics.

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct LogCounters {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl LogCounters {
            /// Name and value of each counter, in a fixed order.
            pub fn list(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)*]
            }

            /// Adds the counts of another log.
            pub fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
            }
        }
    };
}

counters! {
    entries_appended,
    /// Entries that a follower received from its leader.
    entries_copied,
    commits,
    commits_idle_padding,
    commits_durable,
    /// Fsyncs of write groups. The journal's fsyncs are counted separately.
    flushes,
    /// Parts of open write groups that were written to the redo journal.
    fragments,
    /// Bytes written to the device. The counters from `bytes_data` to `bytes_footer` break the total down by cause.
    bytes_data,
    bytes_padding,
    bytes_header,
    bytes_footer,
    /// Write groups that outgrew their slot and had to be copied to a larger one.
    commits_regrown,
    rolls,
    /// Segment rolls that had to wait for the next segment to be prepared.
    rolls_waited,
    segments_created,
    segments_recycled,
    /// Segments created from reserved disk space.
    segments_reserved,
    segments_dropped,
    footers_written,
    footers_unreadable,
    recoveries,
    recoveries_scanned_segments,
    recovery_read_bytes,
    torn_tails,
    commits_truncated,
    corrupt_ranges,
    corrupt_entries,
    disk_full,
    disk_full_recovered,
    failures,
    appends_busy,
    reads_cached,
    reads_cold,
    /// Partition fetches that were served from loaded batches, whether loaded on demand or by read-ahead.
    reads_ahead_served,
    /// Follower reads served from a write group that was still open.
    reads_open_commit,
    reads_cold_bytes,
    /// Partition reads that scanned a segment because the segment's index is old, is damaged, or does not match the
    /// file.
    reads_walked,
    index_pages_read,
    reads_corrupt,
    /// Bytes that the scrub has read from the disk. `reads_cold` and `reads_cold_bytes` exclude these reads.
    scrub_bytes,
    /// Completed scrub passes. A pass covers all sealed segments.
    scrub_passes,
    /// Corrupt entries that the scrub has found.
    scrub_corrupt_entries,
    log_starts_moved,
    /// Corrupt entries that were replaced with another replica's copy.
    entries_repaired,
    /// Corrupt entries that no replica could read: their offsets are lost.
    entries_lost,
    /// Segments whose repair was abandoned.
    repairs_given_up,
    bytes_repaired,
    /// Runs of segments that the cleaner has rewritten.
    cleanings,
    /// Rewrites that were abandoned because of a lack of space, a corrupt entry, or a pause.
    cleanings_discarded,
    bytes_rewritten,
    /// Bytes that had been written to segments that are now dropped or replaced, minus the bytes in the replacement
    /// segments. Space that was allocated but never written does not count.
    bytes_reclaimed,
    records_compacted,
    /// Gaps that a follower received in place of entries.
    gaps_copied,
    /// Wall clock jumps that a leader has recorded.
    clock_steps,
    /// Uploads that a leader has completed by recording their root in a lane checkpoint. `uploads_failed` counts the
    /// abandoned uploads.
    uploads,
    uploads_failed,
    /// Partition reads served from the bucket.
    reads_bucket,
}
