//! Copies a log to another data directory while it runs, for a move between the disks of one broker.
//!
//! ```text
//! manifest that lists a missing segment ─ segments, round by round ─ the log stops ─ the rest ─ true manifest
//! ```
//! Until the last step the copy looks like a log that has lost its files, so it never passes for a complete one. Nothing is
//! written to the source, whose disk may be full. A failure of the copy does not fail the log.
//!
//! The vote is not copied. The replica makes a new one as if it had lost it (`shard/src/lanes/replication/lost_vote.rs`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskOrder, DiskPath, FileId};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::Epoch;

use super::segment::IndexLocation;
use crate::Log;
use crate::format::manifest::Manifest;
use crate::format::name;
use crate::step::{Common, Io, Phase, Purpose};

/// Bytes of one read and write.
const PIECE_BYTES: u64 = 512 << 10;
/// The log may stop for the rest of the copy when at most this many bytes are left.
const NEARLY_DONE_BYTES: u64 = 4 << 20;

/// How far the copy of a log is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyState {
    Copying,
    /// Little is left: see [`Log::stop_with_copy`].
    NearlyDone,
    /// The copy is durable, and has all that the stopped log has.
    Complete,
    /// The source could not be read, or the target not be written.
    Failed,
    /// The copy was cancelled, or the log has stopped without it.
    Cancelled,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Running,
    /// The log is writing its last entries.
    AwaitingStop,
    /// The log writes nothing more.
    Finishing,
    /// Only the first manifest is written: the source is lost.
    Abandoning,
    /// All is decided. The open file remains to be closed.
    Ending(CopyState),
}

/// A segment of the log, as far as it will not change any more.
#[derive(Clone, Copy, Debug)]
struct Source {
    sequence: u64,
    nonce: u64,
    file: FileId,
    file_bytes: u64,
    /// End of the bytes that can be copied now.
    end: u64,
    /// Start and end of the unused bytes between the commits and the footer.
    unused: (u64, u64),
}

impl Source {
    /// The next bytes to copy from this position on, as start and end.
    fn next_part(&self, position: u64) -> (u64, u64) {
        match self.unused {
            (start, _) if position < start => (position, start),
            (_, end) => (position.max(end), self.end),
        }
    }
}

/// The file in the target directory that stands for a segment.
#[derive(Clone, Copy, Debug)]
struct Target {
    nonce: u64,
    /// Position in the file up to which the segment is copied.
    end: u64,
}

#[derive(Debug)]
pub struct DiskCopy {
    to: DirectoryId,
    stage: Stage,
    /// Orders that follow each other without a decision in between, the next one last.
    script: Vec<DiskOrder>,
    /// The order in flight.
    order: Option<DiskOrder>,
    /// The open file in the target directory, with the sequence of its segment. The manifest's file has no sequence.
    open: Option<(FileId, Option<u64>)>,
    targets: BTreeMap<u64, Target>,
    /// The content of the manifest's next write.
    manifest: Manifest,
    /// `manifest` lists the real segments. Before that it lists one that does not exist.
    is_manifest_final: bool,
    /// Size of the file that waits for a look at the free space.
    needed_bytes: u64,
    /// Bytes that may be copied until the next allowance. Negative after a larger piece.
    allowance: i64,
    copied_bytes: u64,
    left_bytes: u64,
}

impl DiskCopy {
    fn new(to: DirectoryId, stage: Stage, epoch: Epoch, common: &Common, io: &mut Io<'_>) -> Self {
        let (lane, file) = (common.config.lane, io.ops.next_file(common.config.owner));
        let mut copy = Self {
            to,
            stage,
            script: Vec::new(),
            order: None,
            open: None,
            targets: BTreeMap::new(),
            manifest: Manifest::of_vanished_log(),
            is_manifest_final: false,
            needed_bytes: 0,
            allowance: 0,
            copied_bytes: 0,
            left_bytes: u64::MAX,
        };
        // The lost entries may be of any epoch up to this one.
        (copy.manifest.promised, copy.manifest.accepted) = (epoch, epoch);
        let create =
            DiskOrder::Create { file, place: name::manifest(to, lane), bytes: BLOCK_BYTES as u64 };
        copy.plan([
            DiskOrder::MakeFolder { place: name::manifests(to) },
            create,
            DiskOrder::SyncFolder { place: name::manifests(to) },
            DiskOrder::MakeFolder { place: name::folder(to, lane) },
        ]);
        copy
    }

    fn plan<const N: usize>(&mut self, orders: [DiskOrder; N]) {
        self.script.extend(orders.into_iter().rev());
    }

    fn place(&self, common: &Common, sequence: u64) -> DiskPath {
        name::segment(self.to, common.config.lane, sequence)
    }

    fn end(&mut self, state: CopyState) {
        if !matches!(self.stage, Stage::Ending(_)) {
            self.stage = Stage::Ending(state);
        }
    }

    /// True if no order is in flight, and none will follow.
    fn is_over(&self) -> bool {
        matches!(self.stage, Stage::Ending(_)) && self.order.is_none() && self.open.is_none()
    }

    fn give(&mut self, common: &mut Common, io: &mut Io<'_>, order: DiskOrder) {
        let purpose = match (&order, self.open) {
            (DiskOrder::Read { .. }, Some((_, Some(sequence)))) => Purpose::CopyRead(sequence),
            _ => Purpose::Copy,
        };
        self.order = Some(order.clone());
        common.order(io, purpose, order);
    }

    /// The order in flight is complete. A read is followed by its write at once, which takes the slot.
    fn on_done(&mut self, common: &mut Common, io: &mut Io<'_>, done: &DiskDone) {
        let Some(order) = self.order.take() else { return };

        let has_room = |free_bytes: u64| {
            free_bytes >= common.config.reserve_bytes.saturating_add(self.needed_bytes)
        };
        let has_failed = match *done {
            DiskDone::Failed(_) => true,
            DiskDone::Space { free_bytes } => !has_room(free_bytes),
            _ => false,
        };
        if has_failed && !matches!(self.stage, Stage::Ending(_)) {
            let lane = common.config.lane.0;
            let to = self.to.0;
            tracing::error!(
                lane,
                to,
                ?order,
                ?done,
                "the move to another disk has failed: check both disks, and the free space of the target"
            );
            self.end(CopyState::Failed);
        }

        match (order, self.open) {
            (DiskOrder::Close { .. }, _) => self.open = None,
            (DiskOrder::Read { position, slot, len, .. }, Some((file, _)))
                if !matches!(self.stage, Stage::Ending(_)) =>
            {
                self.give(common, io, DiskOrder::Write { file, position, slot, len });
            }
            (DiskOrder::Read { slot, .. }, _) => io.memory.release(slot),
            (DiskOrder::Create { file, place, .. } | DiskOrder::Open { file, place }, _)
                if !has_failed =>
            {
                let file_name = place.path.rsplit('/').next().unwrap_or_default();
                match name::parse(file_name) {
                    name::Name::Segment(sequence) => self.open = Some((file, Some(sequence))),
                    _ => self.write_manifest(common, io, file),
                }
            }
            _ => {}
        }
    }

    /// The manifest's file is open: writes, flushes and closes it.
    fn write_manifest(&mut self, common: &mut Common, io: &mut Io<'_>, file: FileId) {
        self.open = Some((file, None));
        let slot = io.memory.allocate(BLOCK_BYTES);
        let block = &mut io.memory.bytes_mut(slot)[..BLOCK_BYTES];
        self.manifest.encode(common.config.lane, common.config.incarnation, block);
        self.plan([DiskOrder::Flush { file }, DiskOrder::Close { file }]);
        self.give(
            common,
            io,
            DiskOrder::Write { file, position: 0, slot, len: BLOCK_BYTES as u32 },
        );
    }

    /// Plans the next step towards a copy of `sources`. False if they are copied as far as they go.
    fn plan_segments(&mut self, common: &Common, io: &mut Io<'_>, sources: &[Source]) -> bool {
        // A rewritten segment keeps its sequence. Only the nonce tells whether a copy is still that of its source.
        let is_current = |sequence: u64, target: &Target| {
            let at = sources.binary_search_by_key(&sequence, |source| source.sequence);
            at.is_ok_and(|at| sources[at].nonce == target.nonce)
        };
        let copied_end = |source: &Source| {
            let target =
                self.targets.get(&source.sequence).filter(|target| target.nonce == source.nonce);
            target.map_or(0, |target| target.end)
        };
        self.left_bytes =
            sources.iter().map(|source| source.end.saturating_sub(copied_end(source))).sum();

        // Outdated copies go first: a new copy may need the name and the space.
        let outdated =
            self.targets.iter().find(|(sequence, target)| !is_current(**sequence, target));
        let outdated = outdated.map(|(sequence, _)| *sequence);
        let next = sources
            .iter()
            .find(|source| copied_end(source) < source.end)
            .filter(|_| outdated.is_none());

        // One target file is open at a time, and it is flushed before it is closed.
        match (self.open, outdated, next) {
            (Some((_, open)), _, Some(source)) if open == Some(source.sequence) => {
                self.plan_piece(io, source)
            }
            // The active segment stays open for its next commits.
            (Some(_), None, None) if self.stage != Stage::Finishing => return false,
            (Some((file, _)), ..) => {
                self.plan([DiskOrder::Flush { file }, DiskOrder::Close { file }])
            }
            // The cleaner has dropped or rewritten the segment.
            (None, Some(sequence), _) => {
                self.targets.remove(&sequence);
                self.plan([DiskOrder::Remove { place: self.place(common, sequence) }]);
            }
            (None, None, Some(&Source { sequence, nonce, file_bytes: bytes, .. })) => {
                let file = io.ops.next_file(common.config.owner);
                let place = self.place(common, sequence);
                if let Entry::Vacant(missing) = self.targets.entry(sequence) {
                    missing.insert(Target { nonce, end: 0 });
                    self.needed_bytes = bytes;
                    self.plan([
                        DiskOrder::Space { directory: self.to },
                        DiskOrder::Create { file, place, bytes },
                    ]);
                } else {
                    self.plan([DiskOrder::Open { file, place }]);
                }
            }
            (None, None, None) => return false,
        }
        true
    }

    fn plan_piece(&mut self, io: &mut Io<'_>, source: &Source) {
        let Some(target) = self.targets.get_mut(&source.sequence) else { return };
        let (position, end) = source.next_part(target.end);
        let len = (end - position).min(PIECE_BYTES);
        target.end = position + len;
        self.allowance -= len as i64;
        self.copied_bytes += len;
        let slot = io.memory.allocate(len as usize);
        self.plan([DiskOrder::Read { file: source.file, position, slot, len: len as u32 }]);
    }
}

impl Log {
    /// Begins to copy the log to another data directory, which has no files of this lane. `epoch`: the lane's present one.
    /// [`Self::allow_copy`] sets the pace.
    pub fn begin_copy(&mut self, io: &mut Io<'_>, to: DirectoryId, epoch: Epoch) {
        self.begin_copy_in(io, to, Stage::Running, epoch);
    }

    /// Like [`Self::begin_copy`] for a failed log, but copies no entries. The log there starts as one that has lost its files.
    pub fn begin_empty_copy(&mut self, io: &mut Io<'_>, to: DirectoryId, epoch: Epoch) {
        assert!(self.common.failure.is_some());
        self.begin_copy_in(io, to, Stage::Abandoning, epoch);
    }

    fn begin_copy_in(&mut self, io: &mut Io<'_>, to: DirectoryId, stage: Stage, epoch: Epoch) {
        assert!(self.copy.as_ref().is_none_or(|copy| copy.is_over()), "one copy at a time");
        self.copy = Some(Box::new(DiskCopy::new(to, stage, epoch, &self.common, io)));
        self.advance_copy(io);
    }

    /// Lets the copy go on by so many bytes. Unused bytes of the call before are kept, older ones are not.
    pub fn allow_copy(&mut self, io: &mut Io<'_>, bytes: u64) {
        if let Some(copy) = &mut self.copy {
            let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
            copy.allowance = copy.allowance.min(bytes).saturating_add(bytes);
            self.advance_copy(io);
        }
    }

    /// Ends the copy. Its files stay where they are.
    pub fn cancel_copy(&mut self, io: &mut Io<'_>) {
        if let Some(copy) = &mut self.copy {
            copy.end(CopyState::Cancelled);
            self.advance(io);
        }
    }

    /// Like [`Self::stop`], but completes the copy before the files are closed.
    pub fn stop_with_copy(&mut self, io: &mut Io<'_>) {
        if let Some(copy) = self.copy.as_mut().filter(|copy| copy.stage == Stage::Running) {
            copy.stage = Stage::AwaitingStop;
        }
        self.stop(io);
    }

    /// The state of the last copy that was begun, and its bytes so far. An end is reported when its files are closed.
    pub fn copy_state(&self) -> Option<(CopyState, u64)> {
        let copy = self.copy.as_ref()?;
        let is_steady = matches!(self.lifecycle.phase(), Phase::Running | Phase::Dormant);
        let state = match copy.stage {
            Stage::Ending(state) if copy.is_over() => state,
            Stage::Running if is_steady && copy.left_bytes <= NEARLY_DONE_BYTES => {
                CopyState::NearlyDone
            }
            _ => CopyState::Copying,
        };
        Some((state, copy.copied_bytes))
    }

    pub(crate) fn on_copy_done(&mut self, io: &mut Io<'_>, done: &DiskDone) {
        if let Some(copy) = &mut self.copy {
            copy.on_done(&mut self.common, io, done);
        }
    }

    /// The stopping log has made its last write. True if no copy needs its files any more.
    pub(crate) fn finish_copy(&mut self, io: &mut Io<'_>) -> bool {
        if let Some(copy) = self.copy.as_mut().filter(|copy| copy.stage == Stage::AwaitingStop) {
            copy.stage = Stage::Finishing;
        }
        self.advance_copy(io);
        self.copy.as_ref().is_none_or(|copy| copy.is_over())
    }

    /// Gives the copy's next order, if none is in flight.
    #[cold]
    pub(crate) fn advance_copy(&mut self, io: &mut Io<'_>) {
        let Some(mut copy) = self.copy.take() else { return };
        if copy.stage != Stage::Abandoning && self.common.failure.is_some() {
            copy.end(CopyState::Failed);
        } else if copy.stage == Stage::Running && self.lifecycle.is_closing() {
            copy.end(CopyState::Cancelled);
        }
        if copy.order.is_none() {
            if copy.script.is_empty() {
                self.plan_copy(&mut copy, io);
            }
            let order = match (copy.stage, copy.open) {
                (Stage::Ending(_), open) => open.map(|(file, _)| DiskOrder::Close { file }),
                _ => copy.script.pop(),
            };
            if let Some(order) = order {
                copy.give(&mut self.common, io, order);
            }
        }
        self.copy = Some(copy);
    }

    /// All planned orders are complete: decides on the next ones.
    fn plan_copy(&mut self, copy: &mut DiskCopy, io: &mut Io<'_>) {
        let lane = self.common.config.lane;
        match copy.stage {
            Stage::Running if copy.allowance > 0 && self.lifecycle.is_recovered() => {
                copy.plan_segments(&self.common, io, &self.copy_sources(false));
            }
            Stage::Abandoning => copy.end(CopyState::Complete),
            Stage::Finishing if copy.is_manifest_final => copy.end(CopyState::Complete),
            Stage::Finishing => {
                if !copy.plan_segments(&self.common, io, &self.copy_sources(true)) {
                    copy.manifest = self.current_manifest();
                    // Without a promise in the manifest, the missing vote is not reported as a loss.
                    copy.manifest.promised = Epoch(0);
                    copy.is_manifest_final = true;
                    let file = io.ops.next_file(self.common.config.owner);
                    copy.plan([
                        DiskOrder::SyncFolder { place: name::folder(copy.to, lane) },
                        DiskOrder::Open { file, place: name::manifest(copy.to, lane) },
                    ]);
                }
            }
            Stage::Running | Stage::AwaitingStop | Stage::Ending(_) => {}
        }
    }

    /// The segments by sequence. `is_final`: the log writes nothing more.
    fn copy_sources(&self, is_final: bool) -> Vec<Source> {
        let mut sources = Vec::new();
        for sealed in self.segments.sealed().iter().filter(|sealed| !sealed.is_unused) {
            let (end, unused) = match sealed.index_location {
                IndexLocation::Footer(trailer) => {
                    (sealed.file_bytes, (sealed.commits_end, trailer.image_position))
                }
                // The segment's last commits or its footer may be in flight.
                _ if !is_final && self.writer.pipeline.is_in_flight(sealed.file) => (0, (0, 0)),
                IndexLocation::Memory if !is_final => (sealed.commits_end, (0, 0)),
                // Recovery walks such a segment, and needs the traces of damaged commits behind the last one.
                _ => (sealed.file_bytes, (0, 0)),
            };
            let (sequence, nonce, file, file_bytes) =
                (sealed.sequence, sealed.nonce, sealed.file, sealed.file_bytes);
            sources.push(Source { sequence, nonce, file, file_bytes, end, unused });
        }

        if let Some(active) = self.segments.active() {
            let (sequence, nonce, file, file_bytes) =
                (active.sequence, active.nonce, active.file, active.file_bytes);
            let end = active.durable_position;
            sources.push(Source { sequence, nonce, file, file_bytes, end, unused: (0, 0) });
        }

        sources.sort_by_key(|source| source.sequence);
        sources
    }
}
