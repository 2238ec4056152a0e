//! Copies a running log to another data directory, to move it between a broker's disks.
//!
//! ```text
//! manifest that lists a missing segment ─ segments, round by round ─ the log stops ─ the rest ─ true manifest
//! ```
//! The copy starts with a placeholder manifest that lists a missing segment. Most segments are then copied while the
//! log keeps running, and the rest after it has stopped. The real manifest is written last. Until then, the copy looks
//! like a log that has lost its files, so it is never mistaken for a complete one. Nothing is written to the source,
//! whose disk may be full. A failure of the copy does not fail the log.
//!
//! The vote is not copied. The replica creates a new one as if it had lost its vote
//! (`shard/src/lanes/replication/lost_vote.rs`).

mod source;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskPath, DiskRequest, FileId};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::Epoch;
pub use source::Original;
use source::Source;

use crate::format::manifest::Manifest;
use crate::format::name;
use crate::step::{Common, Io, Lifecycle, Purpose};

/// Bytes per read and write.
const PIECE_BYTES: u64 = 512 << 10;
/// Once at most this many bytes are left to copy, the log can be stopped so that the copy can finish.
const NEARLY_DONE_BYTES: u64 = 4 << 20;

/// The progress of copying a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyState {
    Copying,
    /// Little is left to copy, so the log can be stopped with [`crate::Log::stop_with_copy`].
    NearlyDone,
    /// The copy is durable and contains everything in the stopped log.
    Complete,
    /// The source could not be read, or the target could not be written.
    Failed,
    /// The copy was canceled, or the log stopped for another reason.
    Cancelled,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Running,
    /// The log is writing its last entries.
    AwaitingStop,
    /// The log has finished writing.
    Finishing,
    /// All segments are copied, and the manifest that lists them is being written.
    ListingSegments,
    /// The source log has failed, so only the placeholder manifest is written.
    Abandoning,
    /// The outcome is final, but the open file still has to be closed.
    Ending(CopyState),
}

/// A segment's copy in the target directory.
#[derive(Clone, Copy, Debug)]
struct Target {
    nonce: u64,
    /// File position up to which the segment has been copied.
    end: u64,
}

#[derive(Debug)]
pub struct DiskCopy {
    to: DirectoryId,
    stage: Stage,
    /// Planned disk requests that run back to back, in reverse order.
    script: Vec<DiskRequest>,
    /// The disk request in flight.
    request: Option<DiskRequest>,
    /// The open file in the target directory, with its segment's sequence number. The number is `None` for the manifest
    /// file.
    open: Option<(FileId, Option<u64>)>,
    targets: BTreeMap<u64, Target>,
    /// The manifest to write next.
    manifest: Manifest,

    /// Size of the next file to create, which the free space check must allow for.
    needed_bytes: u64,
    /// Bytes that the rate limit still allows. `allow` increases the value. It goes negative if a piece is larger than
    /// what was left.
    allowance: i64,
    copied_bytes: u64,
    left_bytes: u64,
}

impl DiskCopy {
    /// Starts copying the log to the directory `to`. `epoch` is the lane's current epoch.
    pub fn new(to: DirectoryId, epoch: Epoch, common: &Common, io: &mut Io<'_>) -> Self {
        let lane = common.config.lane;
        let file = io.ops.next_file(common.config.owner);
        let mut copy = Self {
            to,
            stage: Stage::Running,
            script: Vec::new(),
            request: None,
            open: None,
            targets: BTreeMap::new(),
            manifest: Manifest::of_vanished_log(),

            needed_bytes: 0,
            allowance: 0,
            copied_bytes: 0,
            left_bytes: u64::MAX,
        };
        // The placeholder manifest describes a log that has lost its entries. Those entries may be from any epoch up to
        // the current one.
        copy.manifest.promised = epoch;
        copy.manifest.accepted = epoch;
        let create =
            DiskRequest::Create { file, path: name::manifest(to, lane), bytes: BLOCK_BYTES as u64 };
        copy.plan([
            DiskRequest::MakeFolder { path: name::manifests(to) },
            create,
            DiskRequest::SyncFolder { path: name::manifests(to) },
            DiskRequest::MakeFolder { path: name::folder(to, lane) },
        ]);
        copy
    }

    /// Turns this into the copy of a failed log, which consists of only the placeholder manifest.
    pub fn without_entries(self) -> Self {
        Self { stage: Stage::Abandoning, ..self }
    }

    pub fn allow(&mut self, bytes: u64) {
        // Carry over at most one call's worth of unused allowance, so that a pause is not followed by a long burst.
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.allowance = self.allowance.min(bytes).saturating_add(bytes);
    }

    pub fn cancel(&mut self) {
        self.end(CopyState::Cancelled);
    }

    /// Called when the log is about to stop so that this copy can finish. If the log stops without this call, the copy
    /// is canceled.
    pub fn await_stop(&mut self) {
        if self.stage == Stage::Running {
            self.stage = Stage::AwaitingStop;
        }
    }

    /// Called when the stopping log has made its last write.
    pub fn on_last_write(&mut self) {
        if self.stage == Stage::AwaitingStop {
            self.stage = Stage::Finishing;
        }
    }

    pub fn state(&self, lifecycle: &Lifecycle) -> CopyState {
        let is_steady = lifecycle.is_running() || lifecycle.is_dormant();
        match self.stage {
            Stage::Ending(state) if self.is_over() => state,
            Stage::Running if is_steady && self.left_bytes <= NEARLY_DONE_BYTES => {
                CopyState::NearlyDone
            }
            _ => CopyState::Copying,
        }
    }

    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    /// Issues the next disk request if none is in flight.
    pub fn advance(&mut self, common: &mut Common, io: &mut Io<'_>, original: &Original<'_>) {
        if self.stage != Stage::Abandoning && common.failure.is_some() {
            self.end(CopyState::Failed);
        } else if self.stage == Stage::Running && original.lifecycle.is_closing() {
            self.cancel();
        }
        if self.request.is_some() {
            return;
        }

        if self.script.is_empty() {
            self.plan_next(common, io, original);
        }
        let request = match self.stage {
            // The copy has ended, so skip the remaining planned requests and just close the open file.
            Stage::Ending(_) => self.open.map(|(file, _)| DiskRequest::Close { file }),
            _ => self.script.pop(),
        };
        if let Some(request) = request {
            self.give(common, io, request);
        }
    }

    /// Plans the next disk requests once all planned ones have completed.
    fn plan_next(&mut self, common: &Common, io: &mut Io<'_>, original: &Original<'_>) {
        match self.stage {
            Stage::Running if self.allowance > 0 && original.lifecycle.is_recovered() => {
                self.plan_segments(common, io, &original.sources(false));
            }
            Stage::Finishing => {
                // The replica is out of service now, so ignore the rate limit.
                if self.plan_segments(common, io, &original.sources(true)) {
                    return;
                }
                self.manifest = original.final_manifest(&common.config);
                self.stage = Stage::ListingSegments;

                // The names of the segments must be durable before the manifest lists them.
                let lane = common.config.lane;
                let file = io.ops.next_file(common.config.owner);
                self.plan([
                    DiskRequest::SyncFolder { path: name::folder(self.to, lane) },
                    DiskRequest::Open { file, path: name::manifest(self.to, lane) },
                ]);
            }
            // The last planned write was a manifest, and it is durable now, so the copy is complete. For `Abandoning`,
            // which copies no entries, that was the placeholder manifest.
            Stage::Abandoning | Stage::ListingSegments => self.end(CopyState::Complete),
            Stage::Running | Stage::AwaitingStop | Stage::Ending(_) => {}
        }
    }

    fn plan<const N: usize>(&mut self, requests: [DiskRequest; N]) {
        self.script.extend(requests.into_iter().rev());
    }

    fn path(&self, common: &Common, sequence: u64) -> DiskPath {
        name::segment(self.to, common.config.lane, sequence)
    }

    fn end(&mut self, state: CopyState) {
        if !matches!(self.stage, Stage::Ending(_)) {
            self.stage = Stage::Ending(state);
        }
    }

    /// Whether no disk request is in flight and none will follow.
    pub fn is_over(&self) -> bool {
        matches!(self.stage, Stage::Ending(_)) && self.request.is_none() && self.open.is_none()
    }

    fn give(&mut self, common: &mut Common, io: &mut Io<'_>, request: DiskRequest) {
        let purpose = match (&request, self.open) {
            (DiskRequest::Read { .. }, Some((_, Some(sequence)))) => Purpose::CopyRead(sequence),
            _ => Purpose::Copy,
        };
        self.request = Some(request.clone());
        common.request(io, purpose, request);
    }

    /// Called when the in-flight disk request completes. A read is immediately followed by its write, which takes over
    /// the buffer slot.
    pub fn on_done(&mut self, common: &mut Common, io: &mut Io<'_>, done: &DiskDone) {
        let Some(request) = self.request.take() else { return };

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
                ?request,
                ?done,
                "the move to another disk has failed: check both disks, and the free space of the target"
            );
            self.end(CopyState::Failed);
        }

        match (request, self.open) {
            (DiskRequest::Close { .. }, _) => self.open = None,
            (DiskRequest::Read { position, slot, len, .. }, Some((file, _)))
                if !matches!(self.stage, Stage::Ending(_)) =>
            {
                self.give(common, io, DiskRequest::Write { file, position, slot, len });
            }
            (DiskRequest::Read { slot, .. }, _) => io.memory.release(slot),
            (DiskRequest::Create { file, path, .. } | DiskRequest::Open { file, path }, _)
                if !has_failed =>
            {
                let file_name = path.relative.rsplit('/').next().unwrap_or_default();
                match name::parse(file_name) {
                    name::Name::Segment(sequence) => self.open = Some((file, Some(sequence))),
                    _ => self.write_manifest(common, io, file),
                }
            }
            _ => {}
        }
    }

    /// Writes, fsyncs and closes the manifest file once it is open.
    fn write_manifest(&mut self, common: &mut Common, io: &mut Io<'_>, file: FileId) {
        self.open = Some((file, None));
        let slot = io.memory.allocate(BLOCK_BYTES);
        let block = &mut io.memory.bytes_mut(slot)[..BLOCK_BYTES];
        self.manifest.encode(common.config.lane, common.config.incarnation, block);
        self.plan([DiskRequest::Flush { file }, DiskRequest::Close { file }]);
        self.give(
            common,
            io,
            DiskRequest::Write { file, position: 0, slot, len: BLOCK_BYTES as u32 },
        );
    }

    /// Plans the next step in copying `sources`. Returns false if everything that they contain so far has been copied.
    fn plan_segments(&mut self, common: &Common, io: &mut Io<'_>, sources: &[Source]) -> bool {
        // A rewritten segment keeps its sequence number, so only the nonce shows whether a copy still matches its
        // source.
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

        // Remove outdated copies first, because a new copy may need the name and the space.
        let outdated =
            self.targets.iter().find(|(sequence, target)| !is_current(**sequence, target));
        let outdated = outdated.map(|(sequence, _)| *sequence);
        let next = sources
            .iter()
            .find(|source| copied_end(source) < source.end)
            .filter(|_| outdated.is_none());

        // One target file is open at a time, and it is fsynced before it is closed.
        match (self.open, outdated, next) {
            (Some((_, open)), _, Some(source)) if open == Some(source.sequence) => {
                self.plan_piece(io, source)
            }
            // The copy has caught up. Keep the file open for the active segment's next write groups.
            (Some(_), None, None) if self.stage != Stage::Finishing => return false,
            (Some((file, _)), ..) => {
                self.plan([DiskRequest::Flush { file }, DiskRequest::Close { file }])
            }
            // The cleaner has dropped or rewritten the source segment, so its copy is outdated.
            (None, Some(sequence), _) => {
                self.targets.remove(&sequence);
                self.plan([DiskRequest::Remove { path: self.path(common, sequence) }]);
            }
            (None, None, Some(&Source { sequence, nonce, file_bytes: bytes, .. })) => {
                let file = io.ops.next_file(common.config.owner);
                let path = self.path(common, sequence);
                if let Entry::Vacant(missing) = self.targets.entry(sequence) {
                    missing.insert(Target { nonce, end: 0 });
                    self.needed_bytes = bytes;
                    self.plan([
                        DiskRequest::Space { directory: self.to },
                        DiskRequest::Create { file, path, bytes },
                    ]);
                } else {
                    self.plan([DiskRequest::Open { file, path }]);
                }
            }
            (None, None, None) => return false,
        }
        true
    }

    fn plan_piece(&mut self, io: &mut Io<'_>, source: &Source) {
        let Some(target) = self.targets.get_mut(&source.sequence) else { return };
        let Range { start: position, end } = source.next_part(target.end);
        let len = (end - position).min(PIECE_BYTES);
        target.end = position + len;
        self.allowance -= len as i64;
        self.copied_bytes += len;
        let slot = io.memory.allocate(len as usize);
        self.plan([DiskRequest::Read { file: source.file, position, slot, len: len as u32 }]);
    }
}
