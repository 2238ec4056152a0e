//! Last phase of recovery: passes the surviving entries through the `fold`, segment by segment, and assembles the
//! result. Wherever possible, a segment's footer is used instead of its entries.

use corelog_protocol::ids::{Epoch, Position};

use super::scan::SegmentScanner;
use super::{FoundSegment, MissingRange, Outcome, Recovered, Recovery, RecoveryContext};
use crate::format::footer::SegmentIndex;
use crate::format::{WRITE_GROUPS_START, name};
use crate::step::{Disk, LogConfig, LogEvent, LogFailure, Purpose, Replayed};
use crate::store::part_reader::{Part, read_part};
use crate::store::segment::IndexLocation;

impl Recovery {
    /// Replays the next segment, either from its footer or by scanning it again. After the last segment, fsyncs the
    /// scanned files.
    pub(super) fn replay_next(&mut self, cx: &mut RecoveryContext<'_, '_>) {
        for at in self.sealed.len()..self.survey.segments.len() {
            let segment = &self.survey.segments[at];
            self.replay.begin(&self.survey.decision, at, segment.empty());
            let needs_scan = match &segment.index {
                Some(index) => {
                    self.replay.on_index(cx.partitions, index);
                    // A segment with a footer is still scanned in two cases. Either it has entries that the shard
                    // replays (`replay_end > 0`), or no later segment has a checkpoint. In the second case, the
                    // producer state must come from this segment's entries.
                    let checkpoint = self.survey.decision.checkpoint;
                    index.replay_end > 0 || checkpoint.is_none_or(|segment| segment <= at)
                }
                None => self.replay.has_write_groups(),
            };
            if needs_scan {
                self.replay.begin_scan();
                return self.read_next_part(cx, Box::new(segment.scanner(&cx.common.config, true)));
            }
            self.seal(cx, at);
        }

        let records_max = u64::from(cx.common.config.records_per_entry_max);
        cx.common.counters.corrupt_ranges +=
            self.replay.end(cx.partitions, self.survey.decision.next_lsn, records_max);
        cx.partitions.offset_floor = self.replay.offset_floor();

        // The unreadable entries may have held batches that are now missing from the producer table, so a retry of such
        // a batch would look new. Reset the table and record the loss, so that a retrying producer learns that the
        // outcome is unknown.
        let has_lost = !cx.common.config.replicated && self.survey.decision.entries_corrupt > 0;
        if has_lost || self.replay.has_missed() {
            let now = self.replay.time_last().max(cx.io.now.wall.0);
            self.replay.forget_producers(&cx.common.config, now);
        }

        self.sync_files(cx);
    }

    /// Reads the next part of the segment that is being replayed, or continues with the next segment.
    fn read_next_part(&mut self, cx: &mut RecoveryContext<'_, '_>, scanner: Box<SegmentScanner>) {
        let at = self.sealed.len();
        let segment = &self.survey.segments[at];
        let Some((position, len)) = segment.next_part(&scanner) else {
            self.replay.end_scan(self.survey.decision.checkpoint == Some(at));
            self.seal(cx, at);
            return self.replay_next(cx);
        };

        cx.common.counters.recovery_read_bytes += len;
        self.survey.report.bytes_read += len;
        let file = segment.file;
        self.job.start(cx.common, cx.io, Purpose::Recover, async move |disk| {
            Ok(Outcome::Read(scanner, read_part(&disk, file, position, len).await))
        });
    }

    pub(super) fn on_part(
        &mut self,
        cx: &mut RecoveryContext<'_, '_>,
        mut scanner: Box<SegmentScanner>,
        part: &Part,
    ) {
        let at = self.sealed.len();
        let segment = &self.survey.segments[at];
        self.survey.warn_of_bad_blocks(&cx.common.config, segment.sequence, part);

        // The decision on which entries survive assumed that all other blocks are readable, so recovery fails if it
        // finds a new bad block. The exception is a segment that has a footer and no entries for the shard to replay,
        // since its footer is enough.
        let is_needed = segment.index.as_ref().is_none_or(|index| index.replay_end > 0);
        let is_new = |position: &u64| !self.survey.bad_blocks.contains(&(at, *position));
        if is_needed && part.bad_blocks.iter().any(is_new) {
            return cx.common.fail(LogFailure::Recovery);
        }
        self.survey.bad_blocks.extend(part.bad_blocks.iter().map(|position| (at, *position)));

        scanner.feed(part.position, &part.bytes, &mut |item| {
            self.replay.on_item(cx.partitions, &item)
        });
        self.deliver_replays(cx);
        self.read_next_part(cx, scanner);
    }

    /// Adds a replayed segment to the sealed ones.
    fn seal(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        let segment = &self.survey.segments[at];
        let mut sealed = match (&segment.index, segment.trailer) {
            (Some(index), Some(trailer)) => {
                let mut sealed = segment.seal(index.clone(), IndexLocation::Footer(trailer));
                // The index is stored in the footer, so it need not stay in memory.
                sealed.index = None;
                sealed
            }
            _ => {
                let mut sealed = self.replay.seal(cx.partitions);
                if self.survey.decision.entries_corrupt > 0 {
                    // No footer is written to a segment that may have lost durable entries.
                    let is_incomplete = !cx.common.config.replicated
                        && self.survey.decision.damaged_segments.contains(&at);
                    sealed.index_location = if is_incomplete {
                        IndexLocation::Incomplete
                    } else {
                        IndexLocation::MemoryForGood
                    };
                    // The cleaner removes unused segments immediately, so after corruption, do not mark a segment as
                    // unused if it may still matter. A single-replica lane keeps all its empty segments. A replica
                    // keeps only the empty segments whose header records a truncation.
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
    fn deliver_replays(&mut self, cx: &mut RecoveryContext<'_, '_>) {
        for (header, body) in self.replay.take_replays() {
            cx.common.events.push_back(LogEvent::Replayed(Replayed {
                lsn: header.lsn,
                epoch: header.epoch,
                kind: header.kind.to_wire(),
                partition: header.partition,
                body: cx.io.memory.copy_in(&body),
            }));
        }
    }

    /// Makes the recovered entries durable, and renames the unusable files so that the next startup ignores them.
    fn sync_files(&mut self, cx: &mut RecoveryContext<'_, '_>) {
        // Only segments without a footer need an fsync, because a footer is written after its segment is durable.
        let scanned = self.survey.segments.iter().filter(|segment| segment.index.is_none());
        let scanned: Vec<_> = scanned.map(|segment| segment.file).collect();
        // If the log is going to refuse to start, do not rename the files, so that the operator can inspect them.
        let mut unusable = std::mem::take(&mut self.survey.unusable);
        unusable.retain(|_| !cx.common.config.refuses_lost_files());
        if scanned.is_empty() && unusable.is_empty() {
            return;
        }

        let LogConfig { directory, lane, .. } = cx.common.config;
        self.job.start(cx.common, cx.io, Purpose::Recover, async move |disk: Disk| {
            for file in scanned {
                disk.fsync(file).await.or(Err(LogFailure::Recovery))?;
            }
            for FoundSegment { file, sequence, .. } in unusable {
                let to = name::unusable(directory, lane, sequence);
                disk.rename(file, to).await.or(Err(LogFailure::Recovery))?;
                disk.close(file).await;
            }
            Ok(Outcome::Synced)
        });
    }

    /// Returns the state with which the log continues.
    pub fn finish(mut self, cx: &mut RecoveryContext<'_, '_>) -> Recovered {
        let config = &cx.common.config;

        // A rewritten segment also covers the sequence numbers of the segments it replaced.
        let last = self.survey.segments.last().or(self.survey.voided.last());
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
            self.survey.decision.next_lsn = snapshot.first();
            self.survey.report.next_lsn = snapshot.first();
        }

        // Invalid segments stay at the front of the list, so that the cleaner removes their files.
        let voided = self.survey.voided.iter().map(|segment| {
            let index =
                SegmentIndex { write_groups_end: WRITE_GROUPS_START, ..SegmentIndex::default() };
            segment.seal(index, IndexLocation::MemoryForGood)
        });

        let next_lsn = self.survey.decision.next_lsn;
        let accepted = self.survey.report.accepted;
        // A single-replica lane starts a new epoch at each startup. A replica gets its epochs from elections, so it
        // keeps the epoch of its last entry.
        self.survey.report.epoch =
            if config.replicated { epochs.last() } else { Epoch(self.survey.epoch_seen + 1) };
        self.survey.report.writable = true;

        // An earlier truncation may have dropped acknowledged entries, and the last segment's header records how far
        // those entries reached. That bound stays in force until the log has grown past it.
        let header = self.survey.segments.last().and_then(|last| last.header);
        let unreplaced = header.and_then(|header| header.unreplaced);
        let unreadable =
            self.survey.decision.unreadable_end.map(|end| Position { epoch: accepted, end });

        Recovered {
            next_lsn,
            epoch: self.survey.report.epoch,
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
                .max(self.survey.manifest.newest_sequence().map_or(0, |newest| newest + 1)),
            is_from_snapshot: self.snapshot.is_some(),
            accepted,
            unreplaced: unreplaced.filter(|position| position.end > next_lsn).max(unreadable),
            missing_range: self.missing_range(),
            is_cut_short: self.survey.decision.durable_end > next_lsn,
            resume: self.resume,
            report: self.survey.report,
        }
    }

    /// The missing range in the durable entries, if a repair can fill it. A segment with a footer is not a candidate,
    /// because it was intact when the footer was written and has not been scanned.
    fn missing_range(&self) -> Option<MissingRange> {
        let missing = self.survey.decision.missing?;
        let segment =
            self.survey.segments.get(missing.segment).filter(|found| found.index.is_none())?;
        Some(MissingRange { sequence: segment.sequence, first: missing.first, end: missing.end })
    }
}
