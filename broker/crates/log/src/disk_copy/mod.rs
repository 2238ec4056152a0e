//! Copies a running log to another data directory, to move it between a broker's disks.
//!
//! ```text
//! manifest that lists a missing segment ─ segments, round by round ─ the log stops ─ the rest ─ real manifest
//! ```
//! The copy starts with a placeholder manifest that lists a missing segment. Most segments are then copied while the
//! log keeps running, and the rest after it has stopped. The real manifest is written last. Until then, the copy looks
//! like a log that has lost its files, so it is never mistaken for a complete one. Nothing is written to the source,
//! whose disk may be full. A failure of the copy does not fail the log.
//!
//! The vote is not copied. The replica creates a new one as if it had lost its vote
//! (`lanes/src/replication/lost_vote.rs`).

mod source;

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskError, FileId};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::Epoch;
pub use source::Original;
use source::Source;

use crate::format::manifest::Manifest;
use crate::format::name;
use crate::step::{Common, Disk, Io, Lifecycle, LogConfig, LogJob, Purpose};
use crate::store::manifest::{manifest_block, store};

/// Bytes per read and write.
const PIECE_BYTES: u64 = 512 << 10;
/// When no more than this many bytes are left to copy, the log can be stopped so that the copy can finish.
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

/// The open segment file in the target directory.
#[derive(Clone, Copy, Debug)]
struct OpenTarget {
    sequence: u64,
    file: FileId,
}

/// The result of a job.
#[derive(Debug)]
enum Outcome {
    Done,
    Opened(OpenTarget),
    /// The bytes of the source at this position.
    Read(u64, Vec<u8>),
}

#[derive(Debug)]
pub struct DiskCopy {
    to: DirectoryId,
    stage: Stage,
    /// The placeholder manifest, until the first job writes it.
    placeholder: Option<Manifest>,
    job: LogJob<Result<Outcome, DiskError>>,
    open: Option<OpenTarget>,
    targets: BTreeMap<u64, Target>,
    /// Bytes that the rate limit still allows. `allow` increases the value. The value goes negative if a piece is
    /// larger than the remaining allowance.
    allowance: i64,
    copied_bytes: u64,
    left_bytes: u64,
}

impl DiskCopy {
    /// Prepares a copy of the log in the directory `to`. `epoch` is the lane's current epoch.
    pub fn new(to: DirectoryId, epoch: Epoch) -> Self {
        // The placeholder manifest describes a log that has lost its entries. Those entries may be from any epoch up to
        // the current one.
        let mut placeholder = Manifest::of_vanished_log();
        (placeholder.promised, placeholder.accepted) = (epoch, epoch);
        Self {
            to,
            stage: Stage::Running,
            placeholder: Some(placeholder),
            job: LogJob::default(),
            open: None,
            targets: BTreeMap::new(),
            allowance: 0,
            copied_bytes: 0,
            left_bytes: u64::MAX,
        }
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

    /// Starts the next job if none is running.
    pub fn advance(&mut self, common: &mut Common, io: &mut Io<'_>, original: &Original<'_>) {
        if self.stage != Stage::Abandoning && common.failure.is_some() {
            self.end(CopyState::Failed);
        } else if self.stage == Stage::Running && original.lifecycle.is_closing() {
            self.cancel();
        }
        if self.job.is_running() {
            return;
        }

        if let Some(placeholder) = self.placeholder.take().filter(|_| !self.is_over()) {
            let (to, lane) = (self.to, common.config.lane);
            let block = manifest_block(&placeholder, &common.config);
            return self.start(common, io, Purpose::Copy, async move |disk: Disk| {
                disk.make_folder(name::manifests(to)).await?;
                let file = disk.create(name::manifest(to, lane), BLOCK_BYTES as u64).await?;
                write_manifest(&disk, file, block).await?;
                disk.sync_folder(name::manifests(to)).await?;
                disk.make_folder(name::folder(to, lane)).await.and(Ok(Outcome::Done))
            });
        }

        match self.stage {
            Stage::Running if self.allowance > 0 && original.lifecycle.is_recovered() => {
                self.copy_segments(common, io, &original.sources(false));
            }
            Stage::Finishing => {
                // The replica is out of service now, so ignore the rate limit.
                self.copy_segments(common, io, &original.sources(true));
                if !self.job.is_running() {
                    self.list_segments(common, io, &original.final_manifest(&common.config));
                }
            }
            // The last job wrote a manifest, so the copy is complete. In the `Abandoning` stage, no entries are copied,
            // and the last job wrote the placeholder manifest.
            Stage::Abandoning | Stage::ListingSegments => self.end(CopyState::Complete),
            Stage::Ending(_) => {
                if let Some(OpenTarget { file, .. }) = self.open.take() {
                    self.start(common, io, Purpose::Copy, async move |disk: Disk| {
                        disk.close(file).await;
                        Ok(Outcome::Done)
                    });
                }
            }
            Stage::Running | Stage::AwaitingStop => {}
        }
    }

    fn start(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        purpose: Purpose,
        work: impl AsyncFnOnce(Disk) -> Result<Outcome, DiskError> + 'static,
    ) {
        // An error ends the copy, but does not fail the log.
        self.job.start(common, io, purpose, async move |disk| Ok(work(disk).await));
    }

    fn end(&mut self, state: CopyState) {
        if !matches!(self.stage, Stage::Ending(_)) {
            self.stage = Stage::Ending(state);
        }
    }

    /// Whether no disk request is in flight and none will follow.
    pub fn is_over(&self) -> bool {
        matches!(self.stage, Stage::Ending(_)) && !self.job.is_running() && self.open.is_none()
    }

    /// Called when the disk request in flight completes.
    pub fn on_done(&mut self, common: &mut Common, io: &mut Io<'_>, done: DiskDone) {
        match self.job.resume(common, io, done) {
            Some(Ok(Outcome::Opened(open))) => self.open = Some(open),
            // The write is a separate job, so that a slow target disk does not keep the cleaner from removing the source.
            Some(Ok(Outcome::Read(position, bytes))) => {
                let file = self.open.expect("the target was open before the read").file;
                self.start(common, io, Purpose::Copy, async move |disk: Disk| {
                    disk.write(file, position, bytes).await.and(Ok(Outcome::Done))
                });
            }
            Some(Err(error)) if !matches!(self.stage, Stage::Ending(_)) => {
                tracing::error!(
                    lane = common.config.lane.0,
                    to = self.to.0,
                    ?error,
                    "the move to another disk has failed: check both disks, and the free space of the target"
                );
                self.end(CopyState::Failed);
            }
            Some(Ok(Outcome::Done) | Err(_)) | None => {}
        }
    }

    /// Replaces the placeholder with the real manifest.
    fn list_segments(&mut self, common: &mut Common, io: &mut Io<'_>, manifest: &Manifest) {
        self.stage = Stage::ListingSegments;
        let (to, lane, block) =
            (self.to, common.config.lane, manifest_block(manifest, &common.config));
        self.start(common, io, Purpose::Copy, async move |disk: Disk| {
            // The names of the segments must be durable before the manifest lists them.
            disk.sync_folder(name::folder(to, lane)).await?;
            let (file, _) = disk.open(name::manifest(to, lane)).await?;
            write_manifest(&disk, file, block).await.and(Ok(Outcome::Done))
        });
    }

    /// Starts the next job that copies part of `sources`, unless the copy has caught up.
    fn copy_segments(&mut self, common: &mut Common, io: &mut Io<'_>, sources: &[Source]) {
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
        let LogConfig { lane, reserve_bytes, .. } = common.config;
        let to = self.to;
        match (self.open, outdated, next) {
            (Some(open), _, Some(source)) if open.sequence == source.sequence => {
                self.copy_piece(common, io, source);
            }
            // The copy has caught up. Keep the file open for the active segment's next write groups.
            (Some(_), None, None) if self.stage != Stage::Finishing => {}
            (Some(OpenTarget { file, .. }), ..) => {
                self.open = None;
                self.start(common, io, Purpose::Copy, async move |disk: Disk| {
                    let synced = disk.fsync(file).await;
                    disk.close(file).await;
                    synced.and(Ok(Outcome::Done))
                });
            }
            // The cleaner has dropped or rewritten the segment.
            (None, Some(sequence), _) => {
                self.targets.remove(&sequence);
                self.start(common, io, Purpose::Copy, async move |disk: Disk| {
                    disk.remove(name::segment(to, lane, sequence)).await.and(Ok(Outcome::Done))
                });
            }
            (None, None, Some(&Source { sequence, nonce, file_bytes, .. })) => {
                let exists = self.targets.contains_key(&sequence);
                self.targets.entry(sequence).or_insert(Target { nonce, end: 0 });
                let path = name::segment(to, lane, sequence);
                self.start(common, io, Purpose::Copy, async move |disk: Disk| {
                    let file = if exists {
                        disk.open(path).await?.0
                    } else if disk.free_bytes(to).await? < reserve_bytes.saturating_add(file_bytes)
                    {
                        return Err(DiskError::Full);
                    } else {
                        disk.create(path, file_bytes).await?
                    };
                    Ok(Outcome::Opened(OpenTarget { sequence, file }))
                });
            }
            (None, None, None) => {}
        }
    }

    fn copy_piece(&mut self, common: &mut Common, io: &mut Io<'_>, source: &Source) {
        let target = self.targets.get_mut(&source.sequence).expect("an open target is listed");
        let Range { start: position, end } = source.next_part(target.end);
        let len = (end - position).min(PIECE_BYTES);
        target.end = position + len;
        self.allowance -= len as i64;
        self.copied_bytes += len;

        let original = source.file;
        self.start(common, io, Purpose::CopyRead(source.sequence), async move |disk: Disk| {
            Ok(Outcome::Read(position, disk.read(original, position, len, 1).await?))
        });
    }
}

/// Writes and fsyncs an open manifest file, and closes it even if that fails.
async fn write_manifest(disk: &Disk, file: FileId, block: Vec<u8>) -> Result<(), DiskError> {
    let stored = store(disk, file, block).await;
    disk.close(file).await;
    stored
}
