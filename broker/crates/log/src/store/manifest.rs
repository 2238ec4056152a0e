//! The file with the log's [`Manifest`]. A start reads it before recovery, which compares it with the segments.
//!
//! | The manifest is written | Work that waits for it |
//! | --- | --- |
//! | when a segment becomes active | the end of a start. A roll waits for nothing |
//! | when a segment leaves the log | the removal of its file, which would otherwise look like a loss |
//! | [`REFRESH_TICKS`] after the durable end or the vote has changed, or a start has found more than the manifest says | nothing |
//! | at a stop | the end of the stop |
//!
//! So no acknowledgment waits for the manifest. A manifest that is missing or damaged is simply written again.
//!
//! The file has one block, and one disk order is in flight at a time:
//!
//! ```text
//! load          Opening ─ Reading, or ClosingShort
//! first write   MakingFolder ─ RemovingShort ─ Creating ─ Writing ─ Flushing ─ SyncingFolder
//! later writes  Writing ─ Flushing
//! ```

use corelog_base::invariant;
use corelog_base::io::disk::{DiskDone, DiskError, DiskOrder, FileId};
use corelog_base::io::memory::Slot;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::{Epoch, Lsn, Position};

use crate::Log;
use crate::format::manifest::Manifest;
use crate::format::name;
use crate::step::{Common, Io, LogConfig, LogEvent, LogFailure, LossKind, LostFile, Purpose};

/// Longest time for which the manifest lags behind the log: 5 s.
const REFRESH_TICKS: u64 = 5;
const READ_ATTEMPTS: u8 = 4;

/// The disk order in flight.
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
    /// Frees the name, in case the load has found a short file.
    RemovingShort,
    Creating,
    /// `is_new`: the file was just created, so its name is not durable yet.
    Writing {
        is_new: bool,
    },
    Flushing {
        is_new: bool,
    },
    SyncingFolder,
    /// No order is in flight: the disk had no room for the file. Nothing waits for a manifest that does not exist.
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
    /// When the next write begins. Never, if nothing has changed.
    due_at: Monotonic,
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
        }
    }

    /// Begins to read the file. [`Self::on_done`] says when [`Self::content`] is known.
    pub fn load(&mut self, common: &mut Common, io: &mut Io<'_>) {
        let file = io.ops.next_file(common.config.owner);
        self.file = Some(file);
        let place = name::manifest(common.config.directory, common.config.lane);
        self.order(common, io, Step::Opening, DiskOrder::Open { file, place });
    }

    pub fn content(&self) -> &Manifest {
        &self.content
    }

    /// A lane with one copy goes on at `next_lsn` without lost files. Later starts must not refuse the same gaps.
    pub fn on_loss_accepted(&mut self, next_lsn: Lsn) {
        self.content.lost_end = next_lsn.max(Lsn(1));
    }

    /// A lane with one copy has recovered all its entries up to this end. After a kill, the manifest may lack the last ones.
    /// The next active segment would record them, but on a full disk there may be none before the stop.
    pub fn on_recovered_intact(&mut self, config: &LogConfig, now: Monotonic, durable_end: Lsn) {
        if durable_end > self.content.durable_end {
            self.content.durable_end = durable_end;
            self.are_segments_changed = true;
            self.on_progress(config, now);
        }
    }

    /// A segment has become active, or has left the log.
    pub fn on_segments_changed(&mut self) {
        self.are_segments_changed = true;
        if self.step != Step::AwaitingSpace {
            self.due_at = Monotonic(0);
        }
    }

    /// The durable end or the vote has changed.
    #[inline]
    pub fn on_progress(&mut self, config: &LogConfig, now: Monotonic) {
        if self.due_at == Monotonic::NEVER {
            self.due_at = now + config.ticks(REFRESH_TICKS);
        }
    }

    /// True if the manifest on the disk lists the log's present segments, or if there is none.
    pub fn lists_current_segments(&self) -> bool {
        self.step == Step::AwaitingSpace || self.step == Step::Idle && !self.are_segments_changed
    }

    #[inline]
    pub fn deadline(&self) -> Option<Monotonic> {
        matches!(self.step, Step::Idle | Step::AwaitingSpace).then_some(self.due_at)
    }

    fn order(&mut self, common: &mut Common, io: &mut Io<'_>, step: Step, order: DiskOrder) {
        invariant!(matches!(self.step, Step::Idle | Step::AwaitingSpace), "one order at a time");

        self.step = step;
        common.order(io, Purpose::Manifest, order);
    }

    fn read(&mut self, common: &mut Common, io: &mut Io<'_>, file: FileId, attempt: u8) {
        let slot = io.memory.allocate(BLOCK_BYTES);
        let order = DiskOrder::Read { file, position: 0, slot, len: BLOCK_BYTES as u32 };
        self.order(common, io, Step::Reading { slot, attempt }, order);
    }

    /// Writes the content, into a new file if there is none.
    fn store(&mut self, common: &mut Common, io: &mut Io<'_>, is_new: bool) {
        let LogConfig { directory, lane, incarnation, .. } = common.config;
        let Some(file) = self.file else {
            let order = DiskOrder::MakeFolder { place: name::manifests(directory) };
            return self.order(common, io, Step::MakingFolder, order);
        };
        let slot = io.memory.allocate(BLOCK_BYTES);
        self.content.encode(lane, incarnation, &mut io.memory.bytes_mut(slot)[..BLOCK_BYTES]);
        let order = DiskOrder::Write { file, position: 0, slot, len: BLOCK_BYTES as u32 };
        self.order(common, io, Step::Writing { is_new }, order);
    }

    /// The disk order is complete. True if that ends [`Self::load`].
    pub fn on_done(&mut self, common: &mut Common, io: &mut Io<'_>, done: &DiskDone) -> bool {
        let LogConfig { directory, lane, incarnation, .. } = common.config;
        let step = std::mem::replace(&mut self.step, Step::Idle);
        match (step, self.file, done) {
            // The load. A missing file is no failure: a new log has none.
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
                    self.order(common, io, Step::ClosingShort, DiskOrder::Close { file });
                }
            }
            // A block that stays unreadable counts as a missing manifest.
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

            // A write has failed. A log must start even on a full disk, since only a running log frees space.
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

            // A write goes on with its next order.
            (Step::MakingFolder, ..) => {
                let place = name::manifest(directory, lane);
                self.order(common, io, Step::RemovingShort, DiskOrder::Remove { place });
            }
            (Step::RemovingShort, ..) => {
                let file = *self.file.insert(io.ops.next_file(common.config.owner));
                let place = name::manifest(directory, lane);
                let bytes = BLOCK_BYTES as u64;
                self.order(common, io, Step::Creating, DiskOrder::Create { file, place, bytes });
            }
            (Step::Creating, ..) => self.store(common, io, true),
            (Step::Writing { is_new }, Some(file), _) => {
                self.order(common, io, Step::Flushing { is_new }, DiskOrder::Flush { file });
            }
            (Step::Flushing { is_new: true }, ..) => {
                let place = name::manifests(directory);
                self.order(common, io, Step::SyncingFolder, DiskOrder::SyncFolder { place });
            }
            (Step::Flushing { .. } | Step::SyncingFolder, ..) => self.is_stored = true,
            (step, ..) => unreachable!("no order is given in {step:?}"),
        }
        false
    }
}

impl Log {
    /// Begins to write the manifest, if that is due.
    #[inline]
    pub(crate) fn advance_manifest(&mut self, io: &mut Io<'_>) {
        let now = io.now.monotonic;
        if self.manifest.deadline().is_some_and(|due_at| due_at <= now) {
            self.write_manifest(io);
        }
    }

    /// The log stops: writes the manifest now, if it has changed.
    pub(crate) fn write_last_manifest(&mut self, io: &mut Io<'_>) {
        if self.manifest.step == Step::Idle && self.manifest.due_at != Monotonic::NEVER {
            self.write_manifest(io);
        }
    }

    #[cold]
    fn write_manifest(&mut self, io: &mut Io<'_>) {
        self.manifest.content = self.current_manifest();
        self.manifest.are_segments_changed = false;
        self.manifest.due_at = Monotonic::NEVER;
        self.manifest.store(&mut self.common, io, false);
    }

    /// The manifest as its next write would store it.
    pub(crate) fn current_manifest(&self) -> Manifest {
        let Self { manifest, segments, tail, .. } = self;
        let mut content = manifest.content.clone();
        let active = segments.active();

        // Lost files stay listed until the header of a new segment records how the log goes on without them.
        let keeps_lost_files = self.lost_file.is_some() && active.is_none();
        if manifest.are_segments_changed && !keeps_lost_files {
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
            let is_replicated = self.common.config.replicated;
            content.accepted = if is_replicated { self.replica.accepted } else { tail.epoch };
        }
        content
    }

    /// Returns true once a new replica has a manifest, and begins to write it. Its vote is created only then, so that a
    /// vote without a manifest and without segments proves a loss.
    pub fn ensure_manifest(&mut self, io: &mut Io<'_>) -> bool {
        if !self.manifest.is_stored && self.manifest.step == Step::Idle && self.is_dormant() {
            self.write_manifest(io);
        }
        self.manifest.is_stored
    }

    /// The replica has found its vote. If the log has neither a manifest nor segments, it has lost them. It may then have
    /// acknowledged any entry up to the promised epoch.
    pub fn on_vote_found(&mut self, promised: Epoch) {
        if self.manifest.is_stored
            || self.segments.len() > 0
            || self.lost_file.is_some()
            || promised == Epoch(0)
        {
            return;
        }

        let lost = LostFile { sequence: 0, kind: LossKind::Missing };
        self.lost_file = Some(lost);
        self.common.events.push_back(LogEvent::FileLost(lost));
        self.manifest.content = Manifest::of_vanished_log();
        self.manifest.content.accepted = promised;
        self.replica.accepted = promised;
        self.replica.unreplaced = Some(Position { epoch: promised, end: Lsn(u64::MAX) });
    }

    /// The replica's vote has durably promised this epoch. The manifest repeats that, to expose an old copy of the vote.
    pub fn on_promised(&mut self, now: Monotonic, promised: Epoch) {
        if promised > self.manifest.content.promised {
            self.manifest.content.promised = promised;
            self.manifest.on_progress(&self.common.config, now);
        }
    }

    /// The highest epoch that a vote of this log has promised, as far as the manifest knows. 0 if the log had one copy so far,
    /// or has come from another disk.
    pub fn promised(&self) -> Epoch {
        self.manifest.content.promised
    }

    /// True if the replica has voted more than this: its vote file is an old copy. Only for a recovered log.
    pub fn is_vote_outdated(&self, promised: Epoch, accepted: Epoch) -> bool {
        let known = &self.manifest.content;
        let accepted = accepted.max(self.replica.accepted);
        promised < known.promised.max(self.replica.accepted)
            || accepted < known.accepted.max(self.tail.epochs.last())
    }

    /// The file whose loss this start has found, while it still matters: a lane with one copy has refused to start, or a
    /// replica has not copied the entries again yet.
    pub fn lost_file(&self) -> Option<LostFile> {
        let is_replaced = match self.common.config.replicated {
            true => self.lifecycle.is_running() && self.replica.unreplaced.is_none(),
            false => self.lifecycle.is_recovered(),
        };
        self.lost_file.filter(|_| !is_replaced)
    }
}
