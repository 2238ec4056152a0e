//! Last phase of recovery: passes the surviving entries through the `fold`, segment by segment, and assembles the
//! result. Wherever possible, a segment's footer is used instead of its entries.

use corelog_base::io::memory::Piece;
use corelog_protocol::ids::{Epoch, Position};

use super::{MissingRange, Recovered, Recovery, RecoveryContext, Step};
use crate::format::WRITE_GROUPS_START;
use crate::format::footer::SegmentIndex;
use crate::step::{LogEvent, Replayed};
use crate::store::segment::IndexLocation;

impl Recovery {
    /// Replays the next segment, either from its footer or by scanning it again. After the last segment, fsyncs the
    /// scanned files.
    pub(super) fn replay_next(&mut self, cx: &mut RecoveryContext<'_, '_>, from: usize) {
        for at in from..self.segments.len() {
            let segment = &self.segments[at];
            self.replay.begin(&self.decision, at, segment.empty());
            let needs_scan = match &segment.index {
                Some(index) => {
                    self.replay.on_index(cx.partitions, index);
                    // A segment with a footer is still scanned in two cases: if it has entries that the shard replays
                    // (`replay_end > 0`), or if no later segment has a checkpoint, so that the producer state must come
                    // from this segment's entries.
                    let checkpoint = self.decision.checkpoint;
                    index.replay_end > 0 || checkpoint.is_none_or(|segment| segment <= at)
                }
                None => self.replay.has_write_groups(),
            };
            if needs_scan {
                self.replay.begin_scan();
                self.scanner = Some(segment.scanner(&cx.common.config, true));
                return self.request_step(cx, Step::Replay(at));
            }
            self.seal(cx, at);
        }

        let records_max = u64::from(cx.common.config.records_per_entry_max);
        cx.common.counters.corrupt_ranges +=
            self.replay.end(cx.partitions, self.decision.next_lsn, records_max);
        cx.partitions.offset_floor = self.replay.offset_floor();

        // The unreadable entries may have held batches that are now missing from the producer table, so a retry of such
        // a batch would look new. Reset the table and record the loss, so that the producer is told that the outcome is
        // unknown.
        let has_lost = !cx.common.config.replicated && self.decision.entries_corrupt > 0;
        if has_lost || self.replay.has_missed() {
            let now = self.replay.time_last().max(cx.io.now.wall.0);
            self.replay.forget_producers(&cx.common.config, now);
        }

        self.request_step(cx, Step::Flush(0));
    }

    /// Called when the second scan of a segment has reached the end.
    pub(super) fn on_replayed(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        self.scanner = None;
        self.replay.end_scan(self.decision.checkpoint == Some(at));
        self.seal(cx, at);
        self.replay_next(cx, at + 1);
    }

    /// Adds a replayed segment to the sealed ones.
    fn seal(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        let segment = &self.segments[at];
        let mut sealed = match (&segment.index, segment.trailer) {
            (Some(index), Some(trailer)) => {
                let mut sealed = segment.seal(index.clone(), IndexLocation::Footer(trailer));
                // The footer has the index, so it need not stay in memory.
                sealed.index = None;
                sealed
            }
            _ => {
                let mut sealed = self.replay.seal(cx.partitions);
                if self.decision.entries_corrupt > 0 {
                    // No footer is written to a segment that may have lost durable entries.
                    let is_incomplete = !cx.common.config.replicated
                        && self.decision.damaged_segments.contains(&at);
                    sealed.index_location = if is_incomplete {
                        IndexLocation::Incomplete
                    } else {
                        IndexLocation::MemoryForGood
                    };
                    // The cleaner removes unused segments immediately, so after corruption, do not mark a segment as
                    // unused if it may still matter. A single-replica lane keeps all its empty segments. A replica
                    // keeps only those whose header records a truncation.
                    sealed.is_unused &=
                        cx.common.config.replicated && segment.header_bounds().supersedes.is_none();
                }
                sealed
            }
        };

        sealed.replaces_through = segment.header.and_then(|header| header.replaces_through);
        sealed.rewrites = segment.header.map_or(0, |header| header.rewrites);
        self.sealed.push(sealed);
    }

    /// Passes to the shard the entries that the log does not interpret itself.
    pub(super) fn deliver_replays(&mut self, cx: &mut RecoveryContext<'_, '_>) {
        for (header, body) in self.replay.take_replays() {
            let slot = cx.io.memory.allocate(body.len());
            cx.io.memory.bytes_mut(slot)[..body.len()].copy_from_slice(&body);
            cx.common.events.push_back(LogEvent::Replayed(Replayed {
                lsn: header.lsn,
                epoch: header.epoch,
                kind: header.kind.to_wire(),
                partition: header.partition,
                append_time: header.append_time,
                body: Piece::new(slot, 0, body.len()),
            }));
        }
    }

    /// Returns the state with which the log continues.
    pub fn finish(mut self, cx: &mut RecoveryContext<'_, '_>) -> Recovered {
        self.reader.release(cx.io.memory);
        let config = &cx.common.config;

        // A rewritten segment also covers the sequence numbers of the segments it replaced.
        let last = self.segments.last().or(self.voided.last());
        let next_sequence = last.map_or(0, |last| {
            last.header.and_then(|header| header.replaces_through).unwrap_or(last.sequence) + 1
        });

        let append_time = self.replay.time_last();
        let mut producers = self.replay.take_producers();
        let mut epochs = self.replay.take_epochs();
        if let Some(snapshot) = &self.snapshot {
            snapshot.apply(
                cx.partitions,
                &mut producers,
                &mut epochs,
                &mut self.replay.transactions,
            );
            self.decision.next_lsn = snapshot.first();
            self.report.next_lsn = snapshot.first();
        }

        // Invalid segments stay at the front of the list, so that the cleaner removes their files.
        let voided = self.voided.iter().map(|segment| {
            let index =
                SegmentIndex { write_groups_end: WRITE_GROUPS_START, ..SegmentIndex::default() };
            segment.seal(index, IndexLocation::MemoryForGood)
        });

        let next_lsn = self.decision.next_lsn;
        let accepted = self.report.accepted;
        // A single-replica lane starts a new epoch at each startup. A replica gets its epochs from elections, so it
        // keeps the epoch of its last entry.
        self.report.epoch =
            if config.replicated { epochs.last() } else { Epoch(self.epoch_seen + 1) };
        self.report.writable = true;

        // An earlier truncation may have dropped acknowledged entries, and the last segment's header records how far
        // they reached. That bound stays in force until the log has grown past it.
        let header = self.segments.last().and_then(|last| last.header);
        let unreplaced = header.and_then(|header| header.unreplaced);
        let unreadable = self.decision.unreadable_end.map(|end| Position { epoch: accepted, end });

        Recovered {
            next_lsn,
            epoch: self.report.epoch,
            epochs,
            append_time,
            producers,
            housekeeping: self
                .snapshot
                .as_ref()
                .map_or(&self.replay.housekeeping, |snapshot| snapshot.housekeeping())
                .clone(),
            transactions: std::mem::take(&mut self.replay.transactions),
            sealed: voided.chain(std::mem::take(&mut self.sealed)).collect(),
            // Never reuse the sequence number of a lost segment.
            next_sequence: next_sequence
                .max(self.manifest.newest_sequence().map_or(0, |newest| newest + 1)),
            is_from_snapshot: self.snapshot.is_some(),
            accepted,
            unreplaced: unreplaced.filter(|position| position.end > next_lsn).max(unreadable),
            missing_range: self.missing_range(),
            resume: self.resume,
            report: self.report,
        }
    }

    /// The missing range in the durable entries, if a repair can fill it. A segment with a footer is not a candidate,
    /// because it was intact when the footer was written and has not been scanned.
    fn missing_range(&self) -> Option<MissingRange> {
        let missing = self.decision.missing?;
        let segment = self.segments.get(missing.segment).filter(|found| found.index.is_none())?;
        Some(MissingRange { sequence: segment.sequence, first: missing.first, end: missing.end })
    }
}
