//! Prepares the next segment while the active one fills, so that a roll does not have to wait. Either a new file is
//! created with its space reserved, or an expired file is reused after it has been durably renamed. The header is
//! written and fsynced, and then the file gets its final name, which is made durable too. So no acknowledgment depends
//! on a file whose header or name is not durable.
//!
//! A regular segment uses none of the disk reserve. State batches, which belong to consumer groups and queues, may use
//! part of it.

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskError, DiskRequest, FileId};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::backoff::Backoff;

use super::reserve::ReserveAccess;
use crate::format::segment_header::SegmentHeader;
use crate::format::{WRITE_GROUPS_START, blocks, name};
use crate::step::{Common, Disk, Io, LogConfig, LogCounters, LogFailure, LogJob, Purpose};

/// Maximum number of expired files kept for reuse. Retention does not drop exactly one segment per roll, so one spare
/// file is not enough: under steady load, every third roll still had to create a new file.
const SPARES_MAX: usize = 2;
/// Unless it has the minimum size, a new segment takes at most 1/16 of the free space above the reserve. Without this
/// limit, the active and prepared segments of a few lanes would fill a small disk.
const FREE_SPACE_SHARES: u64 = 16;
/// Backoff between attempts while the disk is full.
const BACKOFF: Backoff = Backoff { first: Nanos::from_millis(100), longest: Nanos::from_secs(2) };
/// A segment that was allocated from the disk reserve is removed again if it is not used within this time. Requests for
/// such a segment come two seconds apart, so this time must exceed two seconds.
const RESERVED_TIME_MAX: Nanos = Nanos::from_secs(5);

/// The file of a dropped segment, kept open for reuse. It has been durably renamed to `<sequence>.new`, and its content
/// is no longer needed.
#[derive(Clone, Copy, Debug)]
pub struct Spare {
    pub sequence: u64,
    pub file: FileId,
    pub file_bytes: u64,
    /// The file is removed if it has not been reused by this time.
    pub kept_until: Monotonic,
}

impl Spare {
    /// Closes the file so that the cleaner can remove it. If the removal fails, the next startup removes the file
    /// because of its `.new` name.
    pub fn discard(self, common: &mut Common, io: &mut Io<'_>) {
        let Self { sequence, file, .. } = self;
        common.request(io, Purpose::CloseSpare(sequence), DiskRequest::Close { file });
    }
}

/// A request to allocate a segment from the disk reserve.
#[derive(Clone, Copy, Default, Debug)]
pub struct ReserveRequest {
    /// Smallest useful size of the segment, in bytes.
    pub bytes: u64,
    /// Preferred size if there is enough space, in bytes.
    pub bytes_preferred: u64,
    pub access: ReserveAccess,
}

impl ReserveRequest {
    pub fn of(bytes: u64) -> Self {
        Self { bytes, bytes_preferred: 0, access: ReserveAccess::All }
    }

    /// Segment size for the next attempt.
    fn bytes_tried(&self) -> u64 {
        self.bytes.max(self.bytes_preferred)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Idle,
    /// The preparation begins at this time. The time is in the future if the last attempt found the disk full.
    Begin(Monotonic),
    /// The size of the new file has been chosen. The next step is to create the file.
    Create,
    /// A job is running, and its [`Outcome`] decides the next stage.
    Busy,
    Ready,
    /// The ready segment is not wanted. It is removed, and the preparation begins again.
    Discard,
}

/// The result of a job.
#[derive(Debug)]
enum Outcome {
    /// The disk's free bytes, if they are known.
    Measured(Option<u64>),
    Ready {
        file: FileId,
        is_new: bool,
    },
    DiskFull,
    Discarded,
}

/// A segment that is ready for use.
#[derive(Clone, Copy, Debug)]
pub struct Prepared {
    pub sequence: u64,
    pub file: FileId,
    pub file_bytes: u64,
    pub nonce: u64,
    /// Whether the segment was allocated from the disk reserve. If so, producers' batches may use it only after a
    /// regular segment has become available as well.
    pub is_reserved: bool,
}

/// Prepares the next segment, and keeps expired files for reuse.
#[derive(Debug)]
pub struct Preparer {
    stage: Stage,
    job: LogJob<Outcome>,
    next: Prepared,
    bytes_wanted: u64,
    /// Smallest size that is accepted while the disk is full.
    bytes_least: u64,
    /// Whether the segment may use the disk reserve. Set when the segment is needed for an entry that frees space, or
    /// for an entry that must precede such an entry.
    reserve_requested: bool,
    reserve: ReserveRequest,
    /// Spare files, ordered by size, largest last. There are at most [`SPARES_MAX`].
    spares: Vec<Spare>,
    /// Whether the last attempt found the disk full.
    was_full: bool,
    backoff: Nanos,
    /// When to remove an unused segment that is in the disk reserve.
    discard_at: Monotonic,
}

impl Preparer {
    pub fn new() -> Self {
        Self {
            stage: Stage::Idle,
            job: LogJob::default(),
            next: Prepared {
                sequence: 0,
                file: FileId(0),
                file_bytes: 0,
                nonce: 0,
                is_reserved: false,
            },
            bytes_wanted: 0,
            bytes_least: 0,
            reserve_requested: false,
            reserve: ReserveRequest::default(),
            spares: Vec::new(),
            was_full: false,
            backoff: BACKOFF.first,
            discard_at: Monotonic(0),
        }
    }

    pub fn is_ready(&self) -> bool {
        self.stage == Stage::Ready
    }

    /// True if a regular segment is ready: one that batches may use.
    pub fn has_next(&self) -> bool {
        self.is_ready() && !self.next.is_reserved
    }

    /// Allows the next segment to use the disk reserve. If the request is new, or smaller than the previous one, an
    /// attempt that is waiting for free space starts immediately.
    pub fn request_reserve(&mut self, need: ReserveRequest) {
        // Every rejected state batch repeats this request. A repeat must not replace a pending request that has equal
        // or greater access, such as a request for an entry that frees space. A repeat also must not restore the
        // preferred size after `on_full` has fallen back to the smallest size.
        if need.access == ReserveAccess::State
            && self.reserve_requested
            && self.reserve.access >= need.access
        {
            return;
        }
        // A smaller file, or access to more of the reserve, may succeed where the last attempt failed, so skip the rest
        // of the backoff.
        let is_more_modest = need.bytes < self.reserve.bytes || need.access > self.reserve.access;
        let has_changed = !std::mem::replace(&mut self.reserve_requested, true) || is_more_modest;
        self.reserve = need;
        if let Stage::Begin(until) = &mut self.stage
            && has_changed
        {
            *until = Monotonic(0);
        }
    }

    /// Called when the cleaner has freed space. An attempt that is waiting for space starts immediately.
    pub fn on_space_freed(&mut self) {
        if let Stage::Begin(until) = &mut self.stage {
            *until = Monotonic(0);
        }
    }

    /// True if the disk was full at the last attempt.
    pub fn is_full(&self) -> bool {
        self.was_full
    }

    /// The deadline for the next call to [`Self::advance`].
    pub fn backoff_until(&self) -> Option<Monotonic> {
        match self.stage {
            Stage::Begin(until) => Some(until),
            Stage::Ready if self.next.is_reserved => Some(self.discard_at),
            _ => None,
        }
    }

    /// Keeps an expired file for reuse. If there are then too many spare files, returns one that the caller must close
    /// and remove.
    pub fn offer_spare(&mut self, spare: Spare) -> Option<Spare> {
        self.on_space_freed();
        let at = self.spares.partition_point(|known| known.file_bytes <= spare.file_bytes);
        self.spares.insert(at, spare);
        (self.spares.len() > SPARES_MAX).then(|| self.spares.remove(0))
    }

    pub fn has_spares(&self) -> bool {
        !self.spares.is_empty()
    }

    /// Discards the spare files that expire by `time`.
    pub fn discard_spares(&mut self, common: &mut Common, io: &mut Io<'_>, time: Monotonic) {
        for spare in self.spares.extract_if(.., |spare| spare.kept_until <= time) {
            spare.discard(common, io);
        }
    }

    /// Bytes of the next segment and of the spare files.
    pub fn file_bytes(&self) -> u64 {
        let next = if self.is_ready() { self.next.file_bytes } else { 0 };
        next + self.spares.iter().map(|spare| spare.file_bytes).sum::<u64>()
    }

    /// Forgets all files; the log closes them. Must not be called while a request is in flight.
    pub fn abandon(&mut self) {
        assert!(!self.job.is_running());
        self.stage = Stage::Idle;
        self.spares.clear();
    }

    /// Starts preparing the next segment, ideally with a size of `bytes_wanted`. Must be called only while the preparer
    /// is idle. While the disk is full, the preparer settles for `bytes_least`, or for the size given to
    /// [`Self::request_reserve`].
    pub fn begin(&mut self, sequence: u64, bytes_wanted: u64, bytes_least: u64) {
        assert_eq!(self.stage, Stage::Idle);
        self.next.sequence = sequence;
        self.bytes_wanted = bytes_wanted;
        self.bytes_least = bytes_least.min(bytes_wanted);
        self.reserve_requested = false;
        self.reserve = ReserveRequest::default();
        self.stage = Stage::Begin(Monotonic(0));
    }

    /// The segment, if it can be used now.
    pub fn take_ready(&mut self) -> Option<Prepared> {
        if !self.is_ready() {
            return None;
        }
        self.stage = Stage::Idle;
        Some(self.next)
    }

    /// Requires the segment to have at least `bytes`, or at least `bytes_in_reserve` if it is allocated from the disk
    /// reserve. Discards a ready segment that is smaller.
    pub fn demand(&mut self, bytes: u64, bytes_in_reserve: u64) {
        self.reserve.bytes = self.reserve.bytes.max(bytes_in_reserve);
        self.bytes_least = self.bytes_least.max(bytes);
        self.bytes_wanted = self.bytes_wanted.max(bytes);
        let enough = if self.next.is_reserved { bytes_in_reserve } else { bytes };
        if self.stage == Stage::Ready && self.next.file_bytes < enough {
            // Raise the minimum size, so that the next attempt does not produce another segment that is too small.
            self.reserve.bytes = self.reserve.bytes.max(enough);
            self.stage = Stage::Discard;
        }
    }

    /// Discards the ready segment, and prepares one of `bytes` in its place.
    pub fn replace_ready(&mut self, bytes: u64) {
        assert_eq!(self.stage, Stage::Ready);
        self.bytes_wanted = bytes;
        self.bytes_least = bytes;
        self.stage = Stage::Discard;
    }

    /// Starts the next job if one is due. The preparer fills in the sequence number, size and nonce of `header`.
    /// `is_start` means that no segment is active yet.
    pub fn advance(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        header: SegmentHeader,
        is_start: bool,
    ) {
        let now = io.now.monotonic;
        if self.stage == Stage::Ready && self.next.is_reserved && now >= self.discard_at {
            // Another lane may need the space, or there may be enough for a regular segment now.
            self.reserve_requested = false;
            self.stage = Stage::Discard;
        }
        // The first segment after startup may always use the reserve, because without a segment the lane can neither
        // lead, follow, nor free disk space.
        self.reserve_requested |= is_start;

        match self.stage {
            Stage::Begin(until) if now >= until => self.begin_attempt(common, io, header),
            Stage::Create => self.begin_writing(common, io, header, None),
            Stage::Discard => {
                let file = self.next.file;
                let path =
                    name::segment(common.config.directory, common.config.lane, self.next.sequence);
                self.job.start(common, io, Purpose::Prepare, async move |disk: Disk| {
                    disk.close(file).await;
                    _ = disk.remove(path).await;
                    Ok(Outcome::Discarded)
                });
            }
            Stage::Idle | Stage::Begin(_) | Stage::Busy | Stage::Ready => return,
        }
        self.stage = Stage::Busy;
    }

    fn begin_attempt(&mut self, common: &mut Common, io: &mut Io<'_>, header: SegmentHeader) {
        // On a full disk a smaller file is better than none.
        let least = if !self.was_full {
            self.bytes_wanted
        } else if self.reserve_requested {
            self.reserve.bytes_tried()
        } else {
            self.bytes_least
        };
        self.next.is_reserved = false;

        // A reused file needs no new space, and overwriting its blocks changes no file system metadata.
        if let Some(spare) = self.spares.pop_if(|largest| largest.file_bytes >= least) {
            self.next.file_bytes = spare.file_bytes;
            common.counters.segments_recycled += 1;
            return self.begin_writing(common, io, header, Some(spare));
        }

        self.next.file_bytes = least;
        let LogConfig { directory, lane, reserve_bytes, .. } = common.config;
        let leftover = name::preparation(directory, lane, self.next.sequence);
        self.job.start(common, io, Purpose::Prepare, async move |disk: Disk| {
            _ = disk.remove(leftover).await;
            let free_bytes =
                if reserve_bytes > 0 { disk.free_bytes(directory).await.ok() } else { None };
            Ok(Outcome::Measured(free_bytes))
        });
    }

    fn begin_writing(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        header: SegmentHeader,
        spare: Option<Spare>,
    ) {
        let Prepared { sequence, file_bytes, .. } = self.next;
        self.next.nonce = common.segment_nonces.draw();
        let header = SegmentHeader { sequence, file_bytes, nonce: self.next.nonce, ..header };
        let directory = common.config.directory;
        let work = async move |disk| write_segment(disk, directory, header, spare).await;
        self.job.start(common, io, Purpose::Prepare, work);
    }

    /// Called when the disk request in flight completes. `is_start` means that no segment is active yet.
    pub fn on_done(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        is_start: bool,
        done: DiskDone,
    ) {
        let Some(outcome) = self.job.on_done(common, io, done) else { return };
        let Common { config, counters, .. } = common;
        let now = io.now.monotonic;
        match outcome {
            Outcome::Measured(free_bytes) if self.choose_size(config, is_start, free_bytes) => {
                self.stage = Stage::Create;
            }
            Outcome::Measured(_) | Outcome::DiskFull => {
                self.stage = Stage::Begin(self.on_full(counters, now));
            }
            Outcome::Ready { file, is_new } => {
                counters.bytes_header += WRITE_GROUPS_START;
                counters.segments_created += u64::from(is_new);
                counters.segments_reserved += u64::from(self.next.is_reserved);
                self.next.file = file;
                self.on_ready(counters, now);
            }
            Outcome::Discarded => self.stage = Stage::Begin(Monotonic(0)),
        }
    }

    /// Chooses the size of a new file based on the free disk space. Returns false if there is not enough space.
    fn choose_size(&mut self, config: &LogConfig, is_start: bool, free_bytes: Option<u64>) -> bool {
        if config.reserve_bytes == 0 {
            return true;
        }
        let lacks = |bytes: u64, reserve: u64| {
            free_bytes.is_some_and(|free| free < bytes.saturating_add(reserve))
        };

        // Create a regular segment if one fits without touching the reserve. A segment below the minimum regular size
        // always counts as allocated from the reserve, even if it is small enough to leave the reserve free.
        let share_of =
            |free: u64| blocks(free.saturating_sub(config.reserve_bytes) / FREE_SPACE_SHARES);
        let share_bytes = free_bytes.map_or(u64::MAX, share_of);
        let regular_bytes = self.next.file_bytes.min(share_bytes).max(self.bytes_least);
        self.next.is_reserved = lacks(regular_bytes, config.reserve_bytes);
        if !self.next.is_reserved {
            self.next.file_bytes = regular_bytes;
            return true;
        }

        let bytes = self.next.file_bytes;
        let reserve = self.reserve;
        let kept_free = if is_start {
            // The first segment after startup may use all free space, because no space can ever be freed without an
            // active segment.
            0
        } else if bytes > reserve.bytes {
            reserve.access.kept_free_by_large_segment(config)
        } else {
            reserve.access.kept_free(config)
        };
        // The file would use the disk reserve. That is allowed only if the reserve was requested, the file is no larger
        // than requested, and `kept_free` bytes remain free on the disk.
        self.reserve_requested && bytes <= reserve.bytes_tried() && !lacks(bytes, kept_free)
    }

    fn on_ready(&mut self, counters: &mut LogCounters, now: Monotonic) {
        self.stage = Stage::Ready;
        self.backoff = BACKOFF.first;
        // Only a regular segment proves that the disk has space again.
        if self.next.is_reserved {
            self.was_full = true;
            self.discard_at = now + RESERVED_TIME_MAX;
        } else if self.was_full {
            self.was_full = false;
            counters.disk_full_recovered += 1;
        }
    }

    /// Records that the disk is full. Returns when to retry: immediately if a smaller file will do, otherwise after a
    /// growing backoff.
    fn on_full(&mut self, counters: &mut LogCounters, now: Monotonic) -> Monotonic {
        counters.disk_full += 1;
        self.was_full = true;

        // Each failed attempt falls back to a smaller size: from the regular size to the preferred size, and then to
        // the smallest size.
        if self.reserve_requested && self.next.file_bytes > self.reserve.bytes {
            if self.next.file_bytes <= self.reserve.bytes_preferred {
                self.reserve.bytes_preferred = 0;
            }
            return now;
        }

        let until = if is_planted(Bug::FullDiskNeverRetried) {
            Monotonic(u64::MAX / 2)
        } else {
            now + self.backoff
        };
        self.backoff = BACKOFF.next_pause(self.backoff);
        until
    }
}

/// Turns a spare file, or else a new one, into a segment with this header.
async fn write_segment(
    disk: Disk,
    directory: DirectoryId,
    header: SegmentHeader,
    spare: Option<Spare>,
) -> Result<Outcome, LogFailure> {
    use DiskError::{Exists, Full, Resources};
    let SegmentHeader { lane, sequence, file_bytes, .. } = header;
    let temporary =
        || name::preparation(directory, lane, spare.map_or(sequence, |spare| spare.sequence));
    let file = match spare {
        Some(spare) => spare.file,
        None => match disk.create(temporary(), file_bytes).await {
            // Running out of space or file descriptors may be temporary, so the log retries later instead of failing.
            Err(Full | Resources | Exists) => return Ok(Outcome::DiskFull),
            created => created?,
        },
    };

    let mut header_blocks = vec![0; WRITE_GROUPS_START as usize];
    header.write_blocks(&mut header_blocks);
    match disk.write(file, 0, header_blocks).await {
        // On a copy-on-write file system, even an overwrite needs free space.
        Err(Full) => {
            disk.close(file).await;
            _ = disk.remove(temporary()).await;
            return Ok(Outcome::DiskFull);
        }
        written => written?,
    }
    disk.fsync(file).await.or(Err(LogFailure::Flush))?;
    disk.rename(file, name::segment(directory, lane, sequence)).await?;
    if !is_planted(Bug::DirectoryNotSynced) {
        disk.sync_folder(name::folder(directory, lane)).await?;
    }
    Ok(Outcome::Ready { file, is_new: spare.is_none() })
}
