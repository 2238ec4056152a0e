//! The file that holds the log's [`Manifest`]. It is read at startup, and recovery then compares it with the segments.
//!
//! | The manifest is written | Work that waits for it |
//! | --- | --- |
//! | when a segment becomes active | the end of startup. A roll does not wait |
//! | when a segment is dropped from the log | the removal of its file, which would otherwise look like a loss |
//! | [`REFRESH_TICKS`] after the durable end or the vote has changed, or startup has found more than the manifest records | nothing |
//! | [`SCRUB_REFRESH`] after the scrub has advanced | nothing |
//! | at shutdown | the end of shutdown |
//!
//! So no acknowledgment waits for the manifest. A missing or damaged manifest is simply rewritten.
//!
//! The file has one block, and one disk request is in flight at a time:
//!
//! ```text
//! load          Opening ─ Reading, or ClosingShort
//! first write   MakingFolder ─ RemovingShort ─ Creating ─ Writing ─ Flushing ─ SyncingFolder
//! later writes  Writing ─ Flushing
//! ```
//!
//! The manifest repeats the promised and accepted epochs from the replica's vote file, so that startup can detect a
//! stale copy of that file.

use corelog_base::invariant;
use corelog_base::io::disk::{DiskDone, DiskError, DiskRequest, FileId};
use corelog_base::io::memory::Slot;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::{Epoch, Lsn};

use super::segments::Segments;
use crate::format::manifest::Manifest;
use crate::format::name;
use crate::state::replica::ReplicaState;
use crate::state::tail::Tail;
use crate::step::{Common, Io, LogConfig, LogEvent, LogFailure, LossKind, LostFile, Purpose};

/// Longest time for which the manifest lags behind the log: 5 s.
const REFRESH_TICKS: u64 = 5;
/// Longest time for which the manifest lags behind the scrub's position. It is long so that an idle log rarely writes,
/// and a crash only loses this much scrub work.
const SCRUB_REFRESH: Nanos = Nanos::from_secs(300);
const READ_ATTEMPTS: u8 = 4;

/// The disk request in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Idle,
    Opening,
    Reading {
        slot: Slot,
        attempt: u8,
    },
    /// The file is shorter than a block, and will be replaced.
    ClosingShort,
    MakingFolder,
    /// Removes any existing file before a new one is created, in case the load found a file that was too short.
    RemovingShort,
    Creating,
    /// `is_new` means that the file was just created, so its name is not durable yet.
    Writing {
        is_new: bool,
    },
    Flushing {
        is_new: bool,
    },
    SyncingFolder,
    /// The disk had no space to create the file, and no request is in flight. Work that normally waits for the manifest
    /// proceeds, because there is no manifest that could be out of date.
    AwaitingSpace,
}

#[derive(Debug)]
pub struct ManifestFile {
    step: Step,
    file: Option<FileId>,
    /// The content that was read, and later the content of the next write.
    content: Manifest,
    /// The disk has a valid manifest.
    is_stored: bool,
    /// The segments have changed since the last write began.
    are_segments_changed: bool,
    /// When the next write is due. `Monotonic::NEVER` if nothing has changed.
    due_at: Monotonic,
    /// The first lost file that this startup detected.
    lost_file: Option<LostFile>,
}

impl ManifestFile {
    pub fn new() -> Self {
        Self {
            step: Step::Idle,
            file: None,
            content: Manifest::default(),
            is_stored: false,
            are_segments_changed: false,
            due_at: Monotonic::NEVER,
            lost_file: None,
        }
    }

    /// Starts reading the file. [`Self::on_done`] reports when [`Self::content`] is available.
    pub fn load(&mut self, common: &mut Common, io: &mut Io<'_>) {
        let file = io.ops.next_file(common.config.owner);
        self.file = Some(file);
        let path = name::manifest(common.config.directory, common.config.lane);
        self.request(common, io, Step::Opening, DiskRequest::Open { file, path });
    }

    pub fn content(&self) -> &Manifest {
        &self.content
    }

    /// Whether the disk has a valid manifest.
    pub fn is_stored(&self) -> bool {
        self.is_stored
    }

    pub fn lost_file(&self) -> Option<LostFile> {
        self.lost_file
    }

    /// Called with the result after recovery has compared the segments with the manifest.
    pub fn on_compared(&mut self, lost_file: Option<LostFile>) {
        self.lost_file = lost_file;
    }

    /// Called when a single-replica lane continues at `next_lsn` without its lost files. Later startups must not fail
    /// on the same missing ranges.
    pub fn on_loss_accepted(&mut self, next_lsn: Lsn) {
        // At least 1, since 0 means that the log has never lost a file.
        self.content.lost_end = next_lsn.max(Lsn(1));
    }

    /// Called when a single-replica lane has recovered all its entries up to `durable_end`. If the process was killed,
    /// the manifest may not cover the last entries, so this schedules a write. Activating the next segment would also
    /// write the manifest, but on a full disk there may be no next segment before shutdown.
    pub fn on_recovered_intact(&mut self, config: &LogConfig, now: Monotonic, durable_end: Lsn) {
        if durable_end > self.content.durable_end {
            self.content.durable_end = durable_end;
            self.are_segments_changed = true;
            self.on_progress(config, now);
        }
    }

    /// Called when a segment becomes active or is dropped from the log.
    pub fn on_segments_changed(&mut self) {
        self.are_segments_changed = true;
        if self.step != Step::AwaitingSpace {
            self.due_at = Monotonic(0);
        }
    }

    /// Called when the durable end or the vote changes.
    #[inline]
    pub fn on_progress(&mut self, config: &LogConfig, now: Monotonic) {
        self.due_at = self.due_at.min(now + config.ticks(REFRESH_TICKS));
    }

    /// Called when the scrub advances to this LSN, or finishes its pass.
    pub fn on_scrubbed(&mut self, now: Monotonic, position: Option<Lsn>) {
        if position != self.content.scrub_position {
            self.content.scrub_position = position;
            self.due_at = self.due_at.min(now + SCRUB_REFRESH);
        }
    }

    /// Whether the manifest on disk lists the log's current segments. Also true if there is no manifest.
    pub fn lists_current_segments(&self) -> bool {
        // While the disk has no space for the file, there is no manifest that could be out of date.
        self.step == Step::AwaitingSpace || self.step == Step::Idle && !self.are_segments_changed
    }

    #[inline]
    pub fn deadline(&self) -> Option<Monotonic> {
        matches!(self.step, Step::Idle | Step::AwaitingSpace).then_some(self.due_at)
    }

    /// Whether no request is in flight and the file is not waiting for space.
    pub fn is_idle(&self) -> bool {
        self.step == Step::Idle
    }

    /// Whether a write is scheduled, however far in the future.
    pub fn has_changes(&self) -> bool {
        self.due_at != Monotonic::NEVER
    }

    pub fn on_promised(&mut self, config: &LogConfig, now: Monotonic, promised: Epoch) {
        if promised > self.content.promised {
            self.content.promised = promised;
            self.on_progress(config, now);
        }
    }

    /// Called when the replica's vote proves that the manifest and all segments were lost.
    pub fn on_log_vanished(&mut self, common: &mut Common, promised: Epoch) {
        let lost = LostFile { sequence: 0, kind: LossKind::Missing };
        self.lost_file = Some(lost);
        common.events.push_back(LogEvent::FileLost(lost));
        self.content = Manifest::of_vanished_log();
        self.content.accepted = promised;
    }

    /// The manifest as its next write would store it.
    pub fn next_content(
        &self,
        config: &LogConfig,
        segments: &Segments,
        tail: &Tail,
        replica: &ReplicaState,
    ) -> Manifest {
        let mut content = self.content.clone();
        let active = segments.active();

        // Lost files stay listed until a new segment's header records how the log continues without them.
        let keeps_lost_files = self.lost_file.is_some() && active.is_none();
        if self.are_segments_changed && !keeps_lost_files {
            let used = segments.sealed().iter().filter(|sealed| !sealed.is_unused);
            content.first_lsn = segments.first_lsn();
            content.rewrites = used.clone().map(|sealed| u64::from(sealed.rewrites)).sum();
            let sealed = used.map(|sealed| sealed.sequence..=sealed.last_sequence());
            content
                .set_segments(sealed.chain(active.map(|active| active.sequence..=active.sequence)));
        }

        // Without an active segment the log has accepted nothing new, so the stored values stay.
        if active.is_some() {
            content.durable_end = tail.durable_end;
            content.accepted = if config.replicated { replica.accepted() } else { tail.epoch };
        }
        content
    }

    /// Starts writing the result of [`Self::next_content`].
    pub fn write(&mut self, common: &mut Common, io: &mut Io<'_>, content: Manifest) {
        self.content = content;
        self.are_segments_changed = false;
        self.due_at = Monotonic::NEVER;
        self.store(common, io, false);
    }

    fn request(&mut self, common: &mut Common, io: &mut Io<'_>, step: Step, request: DiskRequest) {
        invariant!(matches!(self.step, Step::Idle | Step::AwaitingSpace), "one request at a time");

        self.step = step;
        common.request(io, Purpose::Manifest, request);
    }

    fn read(&mut self, common: &mut Common, io: &mut Io<'_>, file: FileId, attempt: u8) {
        let slot = io.memory.allocate(BLOCK_BYTES);
        let request = DiskRequest::Read { file, position: 0, slot, len: BLOCK_BYTES as u32 };
        self.request(common, io, Step::Reading { slot, attempt }, request);
    }

    /// Writes the content, creating the file if there is none.
    fn store(&mut self, common: &mut Common, io: &mut Io<'_>, is_new: bool) {
        let LogConfig { directory, lane, incarnation, .. } = common.config;
        let Some(file) = self.file else {
            let request = DiskRequest::MakeFolder { path: name::manifests(directory) };
            return self.request(common, io, Step::MakingFolder, request);
        };
        let slot = io.memory.allocate(BLOCK_BYTES);
        self.content.encode(lane, incarnation, &mut io.memory.bytes_mut(slot)[..BLOCK_BYTES]);
        let request = DiskRequest::Write { file, position: 0, slot, len: BLOCK_BYTES as u32 };
        self.request(common, io, Step::Writing { is_new }, request);
    }

    /// Handles a completed disk request. Returns true if it completes [`Self::load`].
    pub fn on_done(&mut self, common: &mut Common, io: &mut Io<'_>, done: &DiskDone) -> bool {
        let LogConfig { directory, lane, incarnation, .. } = common.config;
        let step = std::mem::replace(&mut self.step, Step::Idle);
        match (step, self.file, done) {
            // Loading. A missing file is not an error, because a new log has none.
            (Step::Opening, _, DiskDone::Failed(error)) => {
                self.file = None;
                if *error != DiskError::Missing {
                    common.fail(LogFailure::Recovery);
                }
                return true;
            }
            (Step::Opening, Some(file), DiskDone::Opened { bytes }) => {
                if *bytes >= BLOCK_BYTES as u64 {
                    self.read(common, io, file, 1);
                } else {
                    self.file = None;
                    self.request(common, io, Step::ClosingShort, DiskRequest::Close { file });
                }
            }
            // If all read attempts fail, treat the manifest as missing.
            (Step::Reading { slot, attempt }, Some(file), DiskDone::Failed(_)) => {
                io.memory.release(slot);
                if attempt == READ_ATTEMPTS {
                    return true;
                }
                self.read(common, io, file, attempt + 1);
            }
            (Step::Reading { slot, .. }, ..) => {
                let block = &io.memory.bytes(slot)[..BLOCK_BYTES];
                let found = Manifest::decode(lane, incarnation, block);
                self.is_stored = found.is_some();
                self.content = found.unwrap_or_default();
                io.memory.release(slot);
                return true;
            }
            (Step::ClosingShort, ..) => return true,

            // Creating the file failed for lack of space or resources. Retry later instead of failing: the log must
            // start even on a full disk, because only a running log can free space.
            (
                Step::MakingFolder | Step::Creating,
                _,
                DiskDone::Failed(DiskError::Full | DiskError::Resources),
            ) => {
                self.step = Step::AwaitingSpace;
                self.file = None;
                self.due_at = io.now.monotonic + common.config.ticks(REFRESH_TICKS);
            }
            (.., DiskDone::Failed(_)) => {
                if step == Step::Creating {
                    // No file was opened, so none has to be closed.
                    self.file = None;
                }
                common.fail(LogFailure::Write);
            }
            _ if common.failure.is_some() => {}

            // A write continues with its next request.
            (Step::MakingFolder, ..) => {
                let path = name::manifest(directory, lane);
                self.request(common, io, Step::RemovingShort, DiskRequest::Remove { path });
            }
            (Step::RemovingShort, ..) => {
                let file = *self.file.insert(io.ops.next_file(common.config.owner));
                let path = name::manifest(directory, lane);
                let bytes = BLOCK_BYTES as u64;
                self.request(common, io, Step::Creating, DiskRequest::Create { file, path, bytes });
            }
            (Step::Creating, ..) => self.store(common, io, true),
            (Step::Writing { is_new }, Some(file), _) => {
                self.request(common, io, Step::Flushing { is_new }, DiskRequest::Flush { file });
            }
            (Step::Flushing { is_new: true }, ..) => {
                let path = name::manifests(directory);
                self.request(common, io, Step::SyncingFolder, DiskRequest::SyncFolder { path });
            }
            (Step::Flushing { .. } | Step::SyncingFolder, ..) => self.is_stored = true,
            (step, ..) => unreachable!("no request is submitted in {step:?}"),
        }
        false
    }
}
