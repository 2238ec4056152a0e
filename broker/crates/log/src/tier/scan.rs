//! Reads a range of the log in LSN order, and stores its batches as packs. At the end it writes the catalogs and the
//! root. Entries other than batches are left out, because a checkpoint replaces them. The cleaner leaves them out for
//! the same reason.
//!
//! ```text
//! advance: read ─ on_read: each batch into the open pack ─ store a full pack ─ … ─ finish
//! ```
//! There are two open packs, one for the remote log and one for the backup. The scan has one read or one store in
//! flight at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use corelog_base::io::bucket::BucketError;
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{LaneId, Lsn, Offset, PartitionId};
use corelog_remote_log::point::LanePoint;
use corelog_remote_log::{
    AbortedRanges, CatalogRef, Job, LogStarts, PackBuilder, Root, StoredPack, Upload, entries,
    find_copies,
};

use super::view::LogView;
use crate::format::checkpoint;
use crate::format::checkpoint::CheckpointImage;
use crate::format::tier::{Backup, TierImage};
use crate::read::{ReadContext, Reads};
use crate::state::partitions::Partitions;
use crate::state::transactions::Transactions;
use crate::step::{BucketAccess, LaneRead, Pace, Priority, ReadId, Tiering};

/// Size of a normal read, and of a read when the scan has to catch up with the producers.
const READ_BYTES: u32 = 256 << 10;
const HURRIED_READ_BYTES: u32 = 1 << 20;
/// A scan ends after storing this many packs, or after reading twice as many bytes as those packs would hold. This
/// bounds both the scan's index size and the time that other lanes wait to upload. A scan for a cut is exempt from the
/// limit.
pub const PACKS_MAX: usize = 16;
/// Once a scan has run this long, it ends as soon as the next pack is stored. A failure or a leader change discards the
/// whole scan, so without this limit a lane that is often interrupted would never finish one.
const DURATION_MAX: Nanos = Nanos::from_secs(5);
/// Age in ms from which a batch counts as old, so that its upload is rate-limited.
const OLD_MS: i64 = 15 * 60_000;

#[derive(Debug)]
pub struct Scan {
    goal: Goal,
    /// The lane's tiering state, including all batches read so far.
    image: TierImage,
    upload: Upload,
    /// The scan has yet to read the entries from `position` up to `end`.
    position: Lsn,
    end: Lsn,
    read_bytes: usize,
    began_at: Monotonic,
    /// The first offset read from each partition.
    first_offsets: BTreeMap<PartitionId, Offset>,
    remote_log: Packs,
    backup: Packs,
    wait: Wait,
    pace: Pace,
    /// When the rate limit allows the next read.
    allowed_at: Monotonic,
    /// The highest LSN at which an earlier scan failed to read an entry. A single-replica lane skips unreadable entries
    /// up to this LSN instead of failing again.
    suspect: Option<Lsn>,
    /// LSN of a lost entry for which the scan has already searched the bucket.
    without_copy: Option<Lsn>,
}

#[derive(Debug)]
pub enum Goal {
    /// Uploads the entries after [`TierImage::uploaded_end`].
    Extend,
    /// Like `Extend`, but uploads exactly up to this lane checkpoint.
    Cut(Box<CheckpointImage>),
    /// Continues the backup renewal.
    Renew,
}

#[derive(Debug, Default)]
struct Packs {
    open: PackBuilder,
    stored: Vec<StoredPack>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Destination {
    RemoteLog,
    Backup,
}

#[derive(Debug)]
enum Wait {
    Nothing,
    Read(ReadId),
    Put(Destination, Job<Result<StoredPack, BucketError>>),
    /// The log cannot read this entry.
    Unreadable(Lsn),
    /// A renewal has reached corrupt entries, and is searching the previously uploaded objects for intact copies.
    Copies(Corrupt, Job<Result<Vec<(EntryHeader, Bytes)>, BucketError>>),
}

/// The entries at the scan's position, which are lost on the disks.
#[derive(Clone, Copy, Debug)]
enum Corrupt {
    /// One batch whose header survived.
    Marked(EntryHeader),
    UpTo(Lsn),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Haste {
    /// The upload is not urgent, so in a busy lane the scan takes at most half of the time.
    None,
    /// The backlog is too large for a restore point, so only the rate limit for old records applies.
    Behind,
    DiskFull,
}

pub enum ScanState {
    Running,
    Complete,
    Unreadable(Lsn),
}

/// The result of an upload, for the next lane checkpoint.
#[derive(Debug)]
pub struct Uploaded {
    pub image: Arc<TierImage>,
    /// The lane's part of a restore point. It is set only if the upload was for a cut.
    pub point: Option<LanePoint>,
}

impl Scan {
    pub fn new(
        goal: Goal,
        image: TierImage,
        upload: Upload,
        end: Lsn,
        suspect: Option<Lsn>,
        now: Monotonic,
    ) -> Self {
        let position = match (&goal, image.renewal) {
            (Goal::Renew, Some(renewal)) => renewal.position,
            _ => image.uploaded_end,
        };
        Self {
            goal,
            image,
            upload,
            position,
            end,
            read_bytes: 0,
            began_at: now,
            first_offsets: BTreeMap::new(),
            remote_log: Packs::default(),
            backup: Packs::default(),
            wait: Wait::Nothing,
            pace: Pace::default(),
            allowed_at: Monotonic(0),
            suspect,
            without_copy: None,
        }
    }

    pub fn is_renewal(&self) -> bool {
        matches!(self.goal, Goal::Renew)
    }

    /// True if this is a renewal and neither a restore point nor an erasure is waiting for it.
    pub fn is_optional_renewal(&self) -> bool {
        let backup = self.image.backup;
        self.is_renewal()
            && self.image.renewal.is_some_and(|renewal| {
                renewal.generation == backup.generation && renewal.erased == backup.erased
            })
    }

    pub fn read(&self) -> Option<ReadId> {
        if let Wait::Read(read) = self.wait { Some(read) } else { None }
    }

    pub fn deadline(&self) -> Option<Monotonic> {
        matches!(self.wait, Wait::Nothing).then(|| self.pace.resume_at().max(self.allowed_at))
    }

    /// Stores a full pack, or continues reading. `keeps_all` is set while a cut has been taken but not stored yet.
    /// Expired batches are then uploaded too, since they may have been live at the cut.
    ///
    /// # Errors
    /// If the bucket fails.
    pub fn advance(
        &mut self,
        reads: &mut Reads,
        cx: &mut ReadContext<'_, '_>,
        access: &BucketAccess,
        haste: Haste,
        keeps_all: bool,
    ) -> Result<ScanState, BucketError> {
        if matches!(self.wait, Wait::Nothing) {
            self.put_full_pack(access.pack_bytes);
        }

        let now = cx.io.now.monotonic;
        let mut is_late = false;
        match &mut self.wait {
            Wait::Nothing => {}
            Wait::Read(_) => return Ok(ScanState::Running),
            Wait::Unreadable(lsn) => return Ok(ScanState::Unreadable(*lsn)),
            Wait::Copies(corrupt, job) => {
                let Some(copies) = job.poll() else { return Ok(ScanState::Running) };
                let corrupt = *corrupt;
                self.wait = Wait::Nothing;
                self.on_copies(cx, corrupt, &copies?);
            }
            Wait::Put(destination, job) => {
                let Some(stored) = job.poll() else { return Ok(ScanState::Running) };
                let destination = *destination;
                self.packs(destination).stored.push(stored?);
                is_late = now >= self.began_at + DURATION_MAX;
                self.wait = Wait::Nothing;
            }
        }

        // End the scan once it has done enough, and leave the rest to the next upload. Only a scan for a cut must run
        // to its end.
        let is_enough = is_late
            || self.remote_log.stored.len() + self.backup.stored.len() >= PACKS_MAX
            || self.read_bytes >= 2 * PACKS_MAX * access.pack_bytes;
        if self.position >= self.end || is_enough && !matches!(self.goal, Goal::Cut(_)) {
            return Ok(ScanState::Complete);
        }

        if haste == Haste::DiskFull {
            self.allowed_at = now;
        }
        let (priority, bytes) = match haste {
            Haste::None => (Priority::Overdue, READ_BYTES),
            Haste::Behind | Haste::DiskFull => (Priority::Urgent, HURRIED_READ_BYTES),
        };
        if now >= self.allowed_at && self.pace.admit(now, cx.tail.next_lsn, priority) {
            let mut pieces = Vec::new();
            let answer = reads.read_lane(cx, self.position, bytes, &mut pieces);
            self.on_read(cx, access, answer, pieces, keeps_all);
            if matches!(self.wait, Wait::Nothing) {
                self.pace.back_off(now);
            }
        }
        Ok(ScanState::Running)
    }

    fn packs(&mut self, destination: Destination) -> &mut Packs {
        match destination {
            Destination::RemoteLog => &mut self.remote_log,
            Destination::Backup => &mut self.backup,
        }
    }

    fn put_full_pack(&mut self, pack_bytes: usize) {
        let remote_log = &self.remote_log.open;
        let backup = &self.backup.open;
        let is_memory_full = remote_log.bytes() + backup.bytes() >= pack_bytes;

        // The two packs share one memory limit, so store the larger pack to free memory.
        let destination = if remote_log.is_index_full() {
            Destination::RemoteLog
        } else if backup.is_index_full() {
            Destination::Backup
        } else if !is_memory_full {
            return;
        } else if remote_log.bytes() >= backup.bytes() {
            Destination::RemoteLog
        } else {
            Destination::Backup
        };
        let pack = std::mem::take(&mut self.packs(destination).open);
        self.wait = Wait::Put(destination, Job::new(self.upload.put_pack(pack)));
    }

    /// Handles a read result, and releases its pieces.
    pub fn on_read(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        access: &BucketAccess,
        answer: LaneRead,
        pieces: Vec<Piece>,
        keeps_all: bool,
    ) {
        self.wait = Wait::Nothing;
        match answer {
            LaneRead::Waiting(read) => self.wait = Wait::Read(read),
            // The log drops a segment only if it has no live records, so the missing entries can be skipped.
            LaneRead::Gone { first } => self.position = first.min(self.end),
            // The device failed the read, so the entry itself may be intact. Do not skip the entry. Otherwise eviction
            // would later delete it from the disk without it ever having been uploaded.
            LaneRead::Unreadable { lsn, is_device_error: true } => {
                self.wait = Wait::Unreadable(lsn)
            }
            LaneRead::Unreadable { lsn, .. } => self.on_unreadable(cx, lsn),
            LaneRead::Ready { bytes, .. } => self.read_bytes += bytes as usize,
            LaneRead::AtEnd | LaneRead::Busy | LaneRead::Failed => {}
        }

        let mut old_bytes = 0;
        for piece in pieces {
            for (header, entry) in entries(cx.io.memory.piece(piece)) {
                if header.is_local() || header.is_before(self.position) || self.position >= self.end
                {
                    continue;
                }
                let body = &entry[ENTRY_HEADER_BYTES..][..header.body_len as usize];
                // Stop if a search for copies in the bucket is already running, or if a search is started for this
                // entry. A renewal searches when a batch is marked as lost, because the old backup may still have the
                // batch intact. `without_copy` prevents a second search for the same batch.
                if matches!(self.wait, Wait::Copies(..))
                    || header.is_lost(body)
                        && self.without_copy != Some(header.lsn)
                        && self.look_for_copies(header.lsn, Corrupt::Marked(header))
                {
                    break;
                }

                self.position = header.next_lsn().min(self.end);
                if !self.add(cx, &header, entry, keeps_all) {
                    continue;
                }
                if self.is_renewal() || cx.io.now.wall.0.saturating_sub(header.append_time) > OLD_MS
                {
                    old_bytes += entry.len() as u64;
                }
            }
            cx.io.memory.release(piece.slot);
        }

        // Only old records are rate-limited, because the upload of new ones must keep up with the producers.
        let pause = Nanos(old_bytes * 1_000_000_000 / access.bytes_per_second.max(1));
        self.allowed_at = self.allowed_at.max(cx.io.now.monotonic) + pause;
    }

    /// Handles an entry that the log cannot read.
    ///
    /// A replicated lane waits until the entry is repaired. If the scan skipped the entry, eviction would later remove
    /// the intact copies on the other replicas too. A single-replica lane cannot repair the entry, so it skips the
    /// entry when a second scan fails there. Readers then see the entry's offsets as lost in the bucket, just as on the
    /// disk.
    fn on_unreadable(&mut self, cx: &ReadContext<'_, '_>, lsn: Lsn) {
        // `suspect < Some(lsn)` means that no earlier scan has failed here or further on; `None` is
        // lower than any LSN.
        if cx.common.config.replicated || self.suspect < Some(lsn) || self.is_optional_renewal() {
            self.wait = Wait::Unreadable(lsn);
            return;
        }

        // The entries of a lost file are skipped all at once.
        let segments = cx.segments;
        let firsts = segments.sealed_with_entries().map(|sealed| sealed.first_lsn);
        let next_segment = firsts.chain(segments.active_first_lsn()).find(|first| *first > lsn);
        let is_file_lost = segments.sealed_with(lsn).is_none();
        let next = next_segment.filter(|_| is_file_lost).unwrap_or(lsn.next());

        self.suspect = self.suspect.max(Some(next));
        if !self.look_for_copies(lsn, Corrupt::UpTo(next.min(self.end))) {
            self.position = next.min(self.end);
        }
    }

    /// Starts searching the bucket for the entries from this LSN on. Returns false if they cannot be in the bucket.
    fn look_for_copies(&mut self, from: Lsn, corrupt: Corrupt) -> bool {
        let Some(root) = self.image.root.filter(|_| self.is_renewal()) else { return false };
        let end = match corrupt {
            Corrupt::Marked(header) => header.next_lsn(),
            Corrupt::UpTo(end) => end,
        };

        let mut job = Job::new(find_copies(self.upload.index(root), from.max(self.position)..end));
        assert!(job.poll().is_none(), "the first poll only asks for the root");
        self.wait = Wait::Copies(corrupt, job);
        true
    }

    fn on_copies(
        &mut self,
        cx: &ReadContext<'_, '_>,
        corrupt: Corrupt,
        copies: &[(EntryHeader, Bytes)],
    ) {
        // The batch's copy in the bucket may predate a compaction, and so may contain a deleted value whose tombstone
        // is gone by now. Using that copy would bring the value back.
        let has_tombstones = |header: &EntryHeader| {
            let point = cx.tail.housekeeping.compaction(header.partition);
            let is_only_expired = cx
                .partitions
                .get(header.partition)
                .is_some_and(|partition| partition.tiering != Tiering::Backup);
            is_only_expired || point.is_none_or(|point| header.base_offset.0 >= point.tombstone_end)
        };

        for (header, entry) in copies {
            let is_usable = match corrupt {
                Corrupt::Marked(lost) => {
                    let has_same_place =
                        EntryHeader { body_len: lost.body_len, body_crc: lost.body_crc, ..*header }
                            == lost;
                    *header == lost || has_same_place && has_tombstones(header)
                }
                Corrupt::UpTo(_) => has_tombstones(header),
            };
            if is_usable {
                self.add(cx, header, entry, false);
                self.position = header.next_lsn();
            }
        }
        match corrupt {
            Corrupt::Marked(lost) => self.without_copy = Some(lost.lsn),
            Corrupt::UpTo(end) => {
                self.position = copies.last().map_or(end, |(last, _)| last.next_lsn())
            }
        }
    }

    /// Puts an entry into its pack. Returns false if the entry does not need to be uploaded.
    fn add(
        &mut self,
        cx: &ReadContext<'_, '_>,
        header: &EntryHeader,
        entry: &[u8],
        keeps_all: bool,
    ) -> bool {
        let partition = header.partition;
        let remote_log_end = self.image.partition(partition).remote_log_end;
        let Some(destination) = self.choose(cx.partitions, header, keeps_all) else { return false };

        // Compaction may have removed the offsets just before this batch. If they fall between two packs, a repair would
        // conclude that a pack was lost. Within a pack, it would suspect a lost abort marker, and withhold the batches
        // of open transactions. So record the offsets in the tiering state.
        let follows_hole = destination == Destination::RemoteLog
            && header.base_offset > remote_log_end
            && header.base_offset.0 <= cx.tail.housekeeping.compacted_end(partition);
        let is_between_packs = self.remote_log.open.end_of(partition).is_none();
        if follows_hole && (is_between_packs || self.image.has_spare_holes()) {
            self.image.add_hole(partition, remote_log_end..header.base_offset);
        }

        self.packs(destination).open.push(header, entry);
        self.first_offsets.entry(header.partition).or_insert(header.base_offset);
        true
    }

    /// Decides where an entry goes, and records the decision in the tiering state. Returns `None` if the entry does not
    /// need to be uploaded.
    fn choose(
        &mut self,
        partitions: &Partitions,
        header: &EntryHeader,
        keeps_all: bool,
    ) -> Option<Destination> {
        let partition =
            partitions.get(header.partition).filter(|_| header.kind == EntryKind::Batch)?;

        // A partition that is deleted now may still have existed at the cut, and an expired batch may still have been
        // live. So skip neither while a cut is pending (`keeps_all`).
        if partition.deleted && !keeps_all {
            return None;
        }
        let dead_end = if keeps_all { Offset(0) } else { partition.restorable_start() };

        let is_renewal = self.is_renewal();
        let listed = self.image.partition(partition.id);
        let next = header.next_offset();
        // A renewal replaces the backup, so it counts only the remote log as uploaded.
        let uploaded_end = if is_renewal { listed.remote_log_end } else { listed.end };
        if next <= dead_end.max(uploaded_end) {
            return None;
        }

        // The remote log must have no holes, so a batch can go there only if all earlier live batches of its partition
        // are there too. Otherwise the batch goes to the backup. After a policy change, a renewal moves the earlier
        // batches from the backup to the remote log.
        let follows_remote_log = if is_renewal {
            !listed.is_in_renewal
        } else {
            listed.end <= listed.remote_log_end.max(dead_end)
        };
        let listed = self.image.partitions.entry(partition.id).or_default();
        listed.end = listed.end.max(next);

        if partition.tiering != Tiering::Backup && follows_remote_log {
            listed.remote_log_end = next;
            Some(Destination::RemoteLog)
        } else {
            listed.is_in_renewal |= is_renewal;
            Some(Destination::Backup)
        }
    }

    /// Finishes a complete scan: stores the remaining data, the catalogs and the root.
    pub fn finish(
        mut self,
        lane: LaneId,
        generation: u64,
        log: LogView<'_>,
        starts: LogStarts,
        now: Wall,
    ) -> impl Future<Output = Result<Uploaded, BucketError>> + use<> {
        let aborted = self.aborted_ranges(&log.tail.transactions);
        let open = log.open_transactions(&self.image);

        async move {
            let mut root = self.upload.load_root(self.image.root, generation).await?;
            self.extend_catalogs(&mut root, &aborted, &starts).await?;
            root.open = Some(open);

            let Self { goal, mut image, mut upload, position, .. } = self;
            match (&goal, &mut image.renewal) {
                (Goal::Renew, Some(renewal)) => renewal.position = position,
                _ => image.uploaded_end = position,
            }
            complete_renewal(&mut image, &mut root, now);
            let previous = image.root;
            publish(&mut upload, &mut image, &root).await?;
            upload.confirm(previous).await?;

            let image = Arc::new(image);
            let (Goal::Cut(mut state), Some(root)) = (goal, image.root) else {
                return Ok(Uploaded { image, point: None });
            };

            // A restore begins with the lane's state at the cut, which must name the new root.
            state.housekeeping.tier = Some(Arc::clone(&image));
            let state = upload.put_state(checkpoint::encode(&state)).await?;
            let point =
                LanePoint { folder: image.folder(lane), root, state, erased: image.backup.erased };
            Ok(Uploaded { image, point: Some(point) })
        }
    }

    /// Returns the aborted ranges that this scan's batches may belong to. A range is included only if its marker has
    /// been uploaded. The lane cannot have dropped any of these ranges yet, because purges never complete during an
    /// upload.
    fn aborted_ranges(&self, transactions: &Transactions) -> AbortedRanges {
        let mut aborted = AbortedRanges::new();
        for (&partition, &first) in &self.first_offsets {
            let markers = first..self.image.partition(partition).end;
            let ranges =
                transactions.aborted_in(partition).filter(|range| markers.contains(&range.last));
            for range in ranges {
                aborted.entry(partition).or_default().push(range.range());
            }
        }
        aborted
    }

    async fn extend_catalogs(
        &mut self,
        root: &mut Root,
        aborted: &AbortedRanges,
        starts: &LogStarts,
    ) -> Result<(), BucketError> {
        for packs in [&mut self.remote_log, &mut self.backup] {
            if !packs.open.is_empty() {
                packs.stored.push(self.upload.put_pack(std::mem::take(&mut packs.open)).await?);
            }
        }
        let remote_log = std::mem::take(&mut self.remote_log.stored);
        self.upload.extend(&mut root.remote_log, remote_log, aborted, starts).await?;

        let backup = std::mem::take(&mut self.backup.stored);
        let next_backup = if self.is_renewal() {
            // A restarted renewal drops the catalogs of its earlier attempt.
            if self.image.renewal.is_some_and(|renewal| renewal.position == Lsn(0)) {
                root.next_backup.clear();
            }
            backup
        } else {
            self.upload.extend(&mut root.backup, backup, aborted, starts).await?;
            Vec::new()
        };
        self.upload.extend(&mut root.next_backup, next_backup, aborted, starts).await
    }
}

/// Replaces the old backup with the new one, if the new one has caught up.
fn complete_renewal(image: &mut TierImage, root: &mut Root, now: Wall) {
    let uploaded_end = image.uploaded_end;
    let Some(renewal) = image.renewal.take_if(|renewal| renewal.position >= uploaded_end) else {
        return;
    };

    root.backup = std::mem::take(&mut root.next_backup);
    root.spare.clear();
    let bytes = pack_bytes(&root.backup);
    let generation = renewal.generation;
    let erased = renewal.erased;
    image.backup = Backup { generation, erased, bytes, renewed_bytes: bytes, renewed_at: now };
}

/// Stores a root, and points the tiering state at it.
pub async fn publish(
    upload: &mut Upload,
    image: &mut TierImage,
    root: &Root,
) -> Result<(), BucketError> {
    image.root = Some(upload.put_root(root).await?);
    image.history_bytes = pack_bytes(&root.remote_log);
    image.backup.bytes = pack_bytes(&root.backup);
    Ok(())
}

fn pack_bytes(catalogs: &[CatalogRef]) -> u64 {
    catalogs.iter().map(|catalog| catalog.pack_bytes).sum()
}
