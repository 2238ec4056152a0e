//! Determines which bytes of a running log can be copied: those that will no longer change.

use std::ops::Range;

use corelog_base::io::disk::FileId;
use corelog_protocol::ids::Epoch;

use crate::format::manifest::Manifest;
use crate::state::replica::ReplicaState;
use crate::state::tail::Tail;
use crate::step::{Lifecycle, LogConfig};
use crate::store::manifest::ManifestFile;
use crate::store::segment::{ActiveSegment, IndexLocation, SealedSegment};
use crate::store::segments::Segments;
use crate::write::writer::Writer;

/// The log being copied. Copying does not modify it.
pub struct Original<'a> {
    pub lifecycle: &'a Lifecycle,
    pub segments: &'a Segments,
    pub writer: &'a Writer,
    pub manifest: &'a ManifestFile,
    pub tail: &'a Tail,
    pub replica: &'a ReplicaState,
}

/// The part of a log segment whose bytes will no longer change.
#[derive(Clone, Debug)]
pub struct Source {
    pub sequence: u64,
    pub nonce: u64,
    pub file: FileId,
    pub file_bytes: u64,
    /// End of the bytes that can be copied now.
    pub end: u64,
    /// The bytes between the write groups and the footer, which are skipped.
    unused: Range<u64>,
}

impl Source {
    /// The next byte range to copy, starting at this position.
    pub fn next_part(&self, position: u64) -> Range<u64> {
        if position < self.unused.start {
            position..self.unused.start
        } else {
            position.max(self.unused.end)..self.end
        }
    }
}

impl Original<'_> {
    /// The segments, ordered by sequence number. `is_final` means that the log has finished writing.
    pub fn sources(&self, is_final: bool) -> Vec<Source> {
        let mut sources = Vec::new();
        for sealed in self.segments.sealed().iter().filter(|sealed| !sealed.is_unused) {
            let (end, unused) = match sealed.index_location {
                IndexLocation::Footer(trailer) => {
                    (sealed.file_bytes, sealed.write_groups_end..trailer.image_position)
                }
                // The segment's last write groups or its footer may be in flight.
                _ if !is_final && self.writer.is_in_flight(sealed.file) => (0, 0..0),
                // The footer has not been written yet, so only the write groups can be copied now.
                IndexLocation::Memory if !is_final => (sealed.write_groups_end, 0..0),
                // The segment has no usable footer, so recovery will scan it. Copy the whole file, because the scan
                // must see any remains of damaged write groups after the last intact one.
                _ => (sealed.file_bytes, 0..0),
            };
            let SealedSegment { sequence, nonce, file, file_bytes, .. } = *sealed;
            sources.push(Source { sequence, nonce, file, file_bytes, end, unused });
        }

        if let Some(active) = self.segments.active() {
            let ActiveSegment { sequence, nonce, file, file_bytes, .. } = *active;
            let end = active.stored_position;
            sources.push(Source { sequence, nonce, file, file_bytes, end, unused: 0..0 });
        }

        sources.sort_by_key(|source| source.sequence);
        sources
    }

    /// The manifest for the complete copy.
    pub fn final_manifest(&self, config: &LogConfig) -> Manifest {
        let mut manifest =
            self.manifest.next_content(config, self.segments, self.tail, self.replica);
        // The vote file is not copied, so a promised epoch in the manifest would make the replica report its vote as
        // lost. Clearing the epoch does not revoke the promise: without a vote file, the replica follows no leader
        // until it has promised the lane's current epoch, which is at least as high (see `lost_vote.rs` in `lanes`).
        manifest.promised = Epoch(0);
        manifest
    }
}
