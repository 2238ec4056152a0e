//! The file that holds the log's [`Manifest`]. Recovery reads the manifest at startup and compares it with the
//! segments.
//!
//! | The manifest is written | Work that waits for it |
//! | --- | --- |
//! | when a segment becomes active | the end of startup. A roll does not wait |
//! | when a segment is dropped from the log | the removal of its file, which would otherwise look like a loss |
//! | [`REFRESH_TICKS`] after the durable end or the vote has changed, or startup has found more than the manifest records | nothing |
//! | [`SCRUB_REFRESH`] after the scrub has advanced | nothing |
//! | when the log attaches to the redo journal, or detaches from it | the first fragment, or a repair. Entries meanwhile bypass the journal |
//! | at shutdown | the end of shutdown |
//!
//! So no acknowledgment waits for the manifest. A missing or damaged manifest is simply rewritten.
//!
//! The manifest repeats the promised and accepted epochs from the replica's vote file, so that startup can detect a
//! stale copy of that file.

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskError, FileId};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::{Epoch, LaneId, Lsn};

use super::attachment::Attachment;
use super::segments::Segments;
use crate::format::manifest::Manifest;
use crate::format::name;
use crate::state::replica::ReplicaState;
use crate::state::tail::Tail;
use crate::step::{
    Common, Disk, Io, LogConfig, LogEvent, LogFailure, LogJob, LossKind, LostFile, Purpose,
};

/// The manifest lags behind the log by at most this many ticks, which normally amounts to 5 s.
const REFRESH_TICKS: u64 = 5;
/// Longest time for which the manifest lags behind the scrub's position. The interval is long, so that an idle log
/// rarely writes. A crash loses at most this much scrub work.
const SCRUB_REFRESH: Nanos = Nanos::from_secs(300);
pub const READ_ATTEMPTS: u8 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileState {
    /// The next write creates the file.
    Missing,
    /// The disk had no space to create the file. Work that normally waits for the manifest proceeds, because there is
    /// no manifest that could be out of date.
    AwaitingSpace,
    Open(FileId),
}

/// The result of a job.
#[derive(Debug)]
enum Outcome {
    /// The file, and its bytes if they could be read.
    Loaded(FileState, Option<Vec<u8>>),
    Stored(FileId),
    NoSpace,
}

#[derive(Debug)]
pub struct ManifestFile {
    file: FileState,
    job: LogJob<Outcome>,
    /// The manifest's content: initially as read from the disk, and later as it will next be written.
    content: Manifest,
    /// Whether the disk has a valid manifest.
    is_stored: bool,
    /// Whether the segments have changed since the last write began.
    are_segments_changed: bool,
    /// When the next write is due. `Monotonic::NEVER` if nothing has changed.
    due_at: Monotonic,
    /// The first lost file that this startup detected.
    lost_file: Option<LostFile>,
    attachment: Attachment,
}

impl ManifestFile {
    pub fn new() -> Self {
        Self {
            file: FileState::Missing,
            job: LogJob::default(),
            content: Manifest::default(),
            is_stored: false,
            are_segments_changed: false,
            due_at: Monotonic::NEVER,
            lost_file: None,
            attachment: Attachment::default(),
        }
    }

    /// Starts reading the file. [`Self::on_done`] reports when [`Self::content`] is available.
    pub fn load(&mut self, common: &mut Common, io: &mut Io<'_>) {
        let LogConfig { directory, lane, .. } = common.config;
        self.job.start(common, io, Purpose::Manifest, async move |disk| {
            load(disk, directory, lane).await
        });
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

    #[inline]
    pub fn attachment(&self) -> &Attachment {
        &self.attachment
    }

    /// Begins to use the journal with this id, unless there is no manifest that could record it.
    pub fn attach(&mut self, journal: u64, is_single_replica: bool) {
        if matches!(self.file, FileState::Open(_)) {
            self.attachment.attach(journal, is_single_replica);
            self.due_at = Monotonic(0);
        }
    }

    pub fn on_fragments_stored(&mut self, replay_from: u64) {
        self.attachment.on_fragments_stored(replay_from);
    }

    /// Stops using the journal. `stored_journal_end` is `None` while any fragment is not stored in a segment, and then a
    /// journal position after all of them.
    pub fn leave_journal(&mut self, stored_journal_end: Option<u64>) {
        self.attachment.drain();
        if let Some(end) = stored_journal_end.filter(|_| self.attachment.is_draining()) {
            self.attachment.detach(end);
            self.due_at = Monotonic(0);
        }
    }

    /// Called after recovery has compared the segments with the manifest. `lost_file` is set if the comparison showed
    /// that a file is lost.
    pub fn on_compared(&mut self, lost_file: Option<LostFile>) {
        self.lost_file = lost_file;
    }

    /// Called when a single-replica lane continues at `next_lsn` without its lost files. Later startups must not fail
    /// on the same missing ranges.
    pub fn on_loss_accepted(&mut self, next_lsn: Lsn) {
        // The stored value must be at least 1, because 0 means that the log has never lost a file.
        self.content.lost_end = next_lsn.max(Lsn(1));
    }

    /// Called when a single-replica lane has recovered all its entries up to `durable_end`. If the process was killed,
    /// the manifest may not cover the last entries, so this schedules a write. The manifest is also written when the
    /// next segment becomes active, but on a full disk there may be no next segment before shutdown.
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
        if self.file != FileState::AwaitingSpace {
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
        self.file == FileState::AwaitingSpace || self.is_idle() && !self.are_segments_changed
    }

    #[inline]
    pub fn deadline(&self) -> Option<Monotonic> {
        (!self.job.is_running()).then_some(self.due_at)
    }

    /// Whether the manifest is idle: it has no request in flight and is not waiting for space.
    pub fn is_idle(&self) -> bool {
        !self.job.is_running() && self.file != FileState::AwaitingSpace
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

    /// Called when the replica's vote proves that the log has lost its manifest and all its segments.
    pub fn on_log_vanished(&mut self, common: &mut Common, promised: Epoch) {
        let lost = LostFile { sequence: 0, kind: LossKind::Missing };
        self.lost_file = Some(lost);
        common.events.push_back(LogEvent::FileLost(lost));
        self.content = Manifest::of_vanished_log();
        self.content.accepted = promised;
    }

    /// The content that the next manifest write would store.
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

        // A log without an active segment has appended nothing since startup, so these fields keep their stored values.
        // That matters most for `journal.is_needed`: if the replay has left it set, it is the only evidence of a lost journal.
        if active.is_some() {
            content.journal = self.attachment.mark();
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
        if self.file == FileState::AwaitingSpace {
            self.file = FileState::Missing;
        }

        let LogConfig { directory, lane, .. } = common.config;
        let block = manifest_block(&self.content, &common.config);
        let file = self.file;
        self.job.start(common, io, Purpose::Manifest, async move |disk| {
            let FileState::Open(file) = file else {
                return create(disk, directory, lane, block).await;
            };
            store(&disk, file, block).await?;
            Ok(Outcome::Stored(file))
        });
    }

    /// Handles a completed disk request. Returns true if it completes [`Self::load`].
    pub fn on_done(&mut self, common: &mut Common, io: &mut Io<'_>, done: DiskDone) -> bool {
        match self.job.on_done(common, io, done) {
            None => {}
            Some(Outcome::Loaded(file, block)) => {
                let LogConfig { lane, incarnation, .. } = common.config;
                let found = block.and_then(|block| Manifest::decode(lane, incarnation, &block));
                self.file = file;
                self.is_stored = found.is_some();
                self.content = found.unwrap_or_default();
                self.attachment = Attachment::after_start(self.content.journal);
                return true;
            }
            Some(Outcome::Stored(file)) => {
                self.file = FileState::Open(file);
                self.is_stored = true;
                self.attachment.on_manifest_stored(self.content.journal);
            }
            Some(Outcome::NoSpace) => {
                self.file = FileState::AwaitingSpace;
                self.due_at = io.now.monotonic + common.config.ticks(REFRESH_TICKS);
            }
        }
        false
    }
}

/// Reads the manifest. A missing, truncated or unreadable manifest is not an error, because it is simply rewritten.
async fn load(disk: Disk, directory: DirectoryId, lane: LaneId) -> Result<Outcome, LogFailure> {
    let (file, bytes) = match disk.open(name::manifest(directory, lane)).await {
        Err(DiskError::Missing) => return Ok(Outcome::Loaded(FileState::Missing, None)),
        opened => opened.or(Err(LogFailure::Recovery))?,
    };
    if bytes < BLOCK_BYTES as u64 {
        disk.close(file).await;
        return Ok(Outcome::Loaded(FileState::Missing, None));
    }

    // The previous process may have been killed before it had made the file's name durable.
    disk.sync_folder(name::manifests(directory)).await.or(Err(LogFailure::Recovery))?;
    let block = disk.read(file, 0, BLOCK_BYTES as u64, READ_ATTEMPTS).await;
    Ok(Outcome::Loaded(FileState::Open(file), block.ok()))
}

async fn create(
    disk: Disk,
    directory: DirectoryId,
    lane: LaneId,
    block: Vec<u8>,
) -> Result<Outcome, LogFailure> {
    // The load may have found a file that was too short. Without space, retry later instead of failing: the log must
    // start even on a full disk, because only a running log can free space.
    let (folder, path) = (name::manifests(directory), name::manifest(directory, lane));
    let Some(file) = disk.replace(folder, path, BLOCK_BYTES as u64).await? else {
        return Ok(Outcome::NoSpace);
    };

    store(&disk, file, block).await?;
    disk.sync_folder(name::manifests(directory)).await?;
    Ok(Outcome::Stored(file))
}

/// The contents of the manifest file.
pub fn manifest_block(manifest: &Manifest, config: &LogConfig) -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    manifest.encode(config.lane, config.incarnation, &mut block);
    block
}

/// Overwrites an open manifest file durably.
pub async fn store(disk: &Disk, file: FileId, block: Vec<u8>) -> Result<(), DiskError> {
    disk.write(file, 0, block).await?;
    disk.fsync(file).await
}
