//! First phase of recovery: finds the segments, and reads their headers and footers.
//!
//! A footer is read in two steps, because the trailer in the file's last block says where the serialized index is.

use corelog_base::io::disk::ListedFile;

use super::{FoundSegment, Recovery, RecoveryContext, Step};
use crate::format::footer::Trailer;
use crate::format::manifest::Manifest;
use crate::format::name::Name;
use crate::format::segment_header::{SegmentHeader, SegmentHeaderError};
use crate::format::{footer, name};
use crate::step::{LogFailure, LossKind};

impl Recovery {
    pub(super) fn on_listed(&mut self, cx: &mut RecoveryContext<'_, '_>, files: Vec<ListedFile>) {
        for ListedFile { name: file_name, bytes } in files {
            match name::parse(&file_name) {
                Name::Segment(sequence) => self.segments.push(FoundSegment {
                    sequence,
                    file: cx.io.ops.next_file(cx.common.config.owner),
                    file_bytes: bytes,
                    header: None,
                    trailer: None,
                    index: None,
                    expected: None,
                    has_bad_header_block: false,
                    has_unreadable_tail: false,
                }),
                Name::Preparation => self.leftovers.push(file_name),
                Name::Other => {}
            }
        }
        self.segments.sort_by_key(|segment| segment.sequence);

        // If the log has existed here before (`must_exist`) but has neither segments nor a manifest, both were lost. A
        // replica writes its manifest before its first segment, so for a replica, a manifest that lists no segment is
        // treated as missing.
        let config = &cx.common.config;
        let lists_nothing = if config.replicated {
            self.manifest.newest_sequence().is_none()
        } else {
            self.manifest == Manifest::default()
        };
        if config.must_exist && self.segments.is_empty() && lists_nothing {
            self.manifest = Manifest::of_vanished_log();
        }
        self.report.segments = self.segments.len() as u64;
        self.request_step(cx, Step::RemoveLeftover(0));
    }

    pub(super) fn on_header(
        &mut self,
        cx: &mut RecoveryContext<'_, '_>,
        at: usize,
    ) -> Result<(), LogFailure> {
        let config = &cx.common.config;
        let segment = &mut self.segments[at];
        match SegmentHeader::decode_blocks(self.reader.part(cx.io.memory)) {
            Ok(header) => {
                let is_ours = header.lane == config.lane
                    && header.cluster == config.cluster
                    && header.incarnation == config.incarnation
                    && header.sequence == segment.sequence;
                if !is_ours {
                    self.on_unusable(cx, at, LossKind::Foreign);
                    return Ok(());
                }

                self.epoch_seen = self.epoch_seen.max(header.epoch.0);
                self.report.accepted = self.report.accepted.max(header.epoch);
                segment.header = Some(header);
            }
            Err(SegmentHeaderError::Version(_)) => return Err(LogFailure::NewerFormat),
            // The device reported a read error, which may be temporary. Fail now instead of declaring the segment lost,
            // and try again at the next startup.
            Err(SegmentHeaderError::Garbage) if segment.has_bad_header_block => {
                return Err(LogFailure::Recovery);
            }
            // A file gets its name only after its header is durable, so both copies of the header must be damaged.
            Err(SegmentHeaderError::Garbage) => {
                self.on_unusable(cx, at, LossKind::Headless);
                return Ok(());
            }
        }

        self.request_step(cx, Step::Trailer(at));
        Ok(())
    }

    /// Retries reading a footer after an error. After a second error the segment is scanned instead, which gives the
    /// same result.
    pub(super) fn retry_footer(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        if self.reader.may_retry() {
            return self.request_step(cx, self.step);
        }
        self.reader.on_success();
        cx.common.counters.footers_unreadable += 1;
        self.segments[at].trailer = None;
        self.request_step(cx, Step::Open(at + 1));
    }

    pub(super) fn on_trailer(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        self.reader.on_success();
        let segment = &mut self.segments[at];
        let trailer = Trailer::decode(self.reader.part(cx.io.memory), segment.file_bytes);
        // A reused file may still end with the trailer of its previous segment.
        segment.trailer = trailer.filter(|trailer| {
            trailer.sequence == segment.sequence && trailer.nonce == segment.nonce()
        });
        self.request_step(cx, Step::Image(at));
    }

    pub(super) fn on_image(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        self.reader.on_success();
        let segment = &mut self.segments[at];
        if let Some(trailer) = segment.trailer {
            let image = &self.reader.part(cx.io.memory)[..trailer.image_bytes as usize];
            segment.index = footer::decode(&trailer, image, segment.file_bytes);
            match &mut segment.index {
                // Drop the index entries, because recovery holds all footers in memory at the same time, and the
                // entries for a terabyte of data would take half a gigabyte. Readers reload them when needed.
                Some(index) => {
                    index.index_entries = Vec::new();
                    // `states` has the offsets of all partitions when the footer was written. If the cleaner rewrote
                    // the segment while the lane still had a single replica, those offsets reflect entries in later
                    // segments. A replica may have to truncate those entries, so it ignores `states`.
                    let is_rewritten =
                        segment.header.is_some_and(|header| header.replaces_through.is_some());
                    if is_rewritten && cx.common.config.replicated {
                        index.states = Vec::new();
                    }
                }
                None => cx.common.counters.footers_unreadable += 1,
            }
        }
        self.request_step(cx, Step::Open(at + 1));
    }
}
