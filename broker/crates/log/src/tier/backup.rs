//! Reads the intact parts of a lane's backup for a restore.
//!
//! If the restore simply left out the offsets that the backup has lost, readers would assume that compaction had
//! removed them. So each such range is marked as lost, just as after corruption on all replicas: readers get an error
//! that names the offsets, and can continue after them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_protocol::batch::BATCH_HEADER_BYTES;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{LaneId, Lsn, Offset, PartitionId};
use corelog_remote_log::inspection::Defect;
use corelog_remote_log::{
    Bucket, Catalog, Extent, LaneFolder, LostCatalogs, ObjectId, PackRef, Root, confirmed, entries,
    rebuild_backup,
};

use crate::format::housekeeping::HousekeepingImage;
use crate::format::tier::TierImage;
use crate::state::epochs::Epochs;

/// A catalog of the backup. If the catalog is unreadable, holds its id and the error instead.
pub type Listed = Result<Catalog, (ObjectId, BucketError)>;

/// The batches in one contiguous LSN range. The range belongs to one pack or to one unreadable catalog.
#[derive(Debug, Default)]
pub struct Stretch {
    /// The header and body of each batch.
    batches: Vec<(EntryHeader, Bytes)>,
    holes: Vec<Hole>,
    cause: Option<(ObjectId, BucketError)>,
}

/// A range of lost offsets in one partition. The lost batches had LSNs somewhere within `lsns`.
#[derive(Debug)]
struct Hole {
    partition: PartitionId,
    offsets: Range<Offset>,
    lsns: Range<Lsn>,
}

/// Returns the backup's catalogs, oldest first.
///
/// # Errors
/// If the root is unreadable and the catalogs cannot be rebuilt from the packs, or if the bucket fails.
pub async fn load_catalogs(
    bucket: &Bucket,
    folder: LaneFolder,
    tier: &TierImage,
    housekeeping: &HousekeepingImage,
) -> Result<Vec<Listed>, BucketError> {
    let listed = match load_listed(bucket, folder, tier).await {
        Ok(listed) if listed.iter().all(Result::is_ok) => return Ok(listed),
        Err(error) if error.kind == BucketErrorKind::Unavailable => return Err(error),
        damaged => damaged,
    };

    // The root or a catalog is unreadable. First try to rebuild all catalogs from the packs. That works only if the
    // total size of the packs found equals the backup's size.
    let remote_log_end = |partition| tier.partition(partition).remote_log_end;
    let lineage = tier.lineage(folder.lane);
    if let Some(catalogs) =
        rebuild_backup(bucket, &lineage, tier.backup.bytes, remote_log_end).await?
    {
        return Ok(catalogs.into_iter().map(Ok).collect());
    }

    // If the catalogs could not be rebuilt, treat each run of adjacent unreadable catalogs as one loss, and salvage the
    // packs in its range. A salvaged pack may be from an earlier backup, and may then contain deleted values whose
    // tombstones are gone by now. So its batches below `tombstone_end` count as lost.
    let mut listed = listed?;
    listed.dedup_by(|next, one| next.is_err() && one.is_err());
    let tombstone_end = |partition| {
        Offset(housekeeping.compaction(partition).map_or(0, |point| point.tombstone_end))
    };
    for at in (0..listed.len()).rev() {
        if listed[at].is_ok() {
            continue;
        }
        let lost = lost_between(&listed[..at], &listed[at..], tier);
        let remains = lost.salvage(bucket, &lineage, remote_log_end, tombstone_end).await?;
        if !remains.is_empty() {
            listed.splice(at..=at, remains.into_iter().map(Ok));
        }
    }
    Ok(listed)
}

async fn load_listed(
    bucket: &Bucket,
    folder: LaneFolder,
    tier: &TierImage,
) -> Result<Vec<Listed>, BucketError> {
    let mut catalogs = Vec::new();
    for stored in confirmed(async || Root::load(bucket, folder, tier.root).await).await??.backup {
        let loaded = confirmed(async || Catalog::load(bucket, folder, &stored).await).await?;
        catalogs.push(loaded.map_err(|error| (stored.object.id, error)));
    }
    Ok(catalogs)
}

fn lost_between(before: &[Listed], after: &[Listed], tier: &TierImage) -> LostCatalogs {
    // Begin with the whole backup. The readable catalogs in `before` then raise the start of each
    // range, and those in `after` lower its end.
    let mut lsns = Lsn(0)..tier.uploaded_end;
    let listed = tier.partitions.iter();
    let mut lost: BTreeMap<_, _> =
        listed.map(|(id, listed)| (*id, listed.remote_log_end..listed.end)).collect();

    for catalog in before.iter().flatten() {
        lsns.start = catalog.packs().last().map_or(lsns.start, |pack| pack.end_lsn);
        for (partition, extent) in catalog.extents_by_pack().concat() {
            lost.entry(partition).and_modify(|lost| lost.start = lost.start.max(extent.next));
        }
    }
    for catalog in after.iter().rev().flatten() {
        lsns.end = catalog.packs().first().map_or(lsns.end, |pack| pack.first_lsn);
        for (partition, extent) in catalog.extents_by_pack().concat() {
            lost.entry(partition).and_modify(|lost| lost.end = lost.end.min(extent.first));
        }
    }

    LostCatalogs { lsns, offsets: lost, is_last: after.iter().all(Result::is_err) }
}

impl Stretch {
    /// Reads the batches of one pack. If the pack is damaged, salvages the intact batches and treats the rest as lost.
    ///
    /// # Errors
    /// If the bucket fails.
    pub async fn of_pack(
        bucket: &Bucket,
        folder: LaneFolder,
        pack: &PackRef,
        extents: &[(PartitionId, Extent)],
    ) -> Result<Self, BucketError> {
        let mut whole = Self::default();
        let collect = |bytes: Bytes| {
            entries(&bytes).for_each(|(header, entry)| whole.push(header, &bytes.slice_ref(entry)));
        };
        let error = match pack.read_all(bucket, folder, extents, collect).await {
            Ok(()) => return Ok(whole),
            Err(error) if error.kind == BucketErrorKind::Unavailable => return Err(error),
            Err(error) => error,
        };

        // `salvage` downloads the pack again, so nothing is lost if the first download was only corrupted in transit.
        let salvaged = pack.salvage(bucket, folder, extents).await?;
        let mut stretch = Self { cause: Some((pack.object.id, error)), ..Self::default() };
        let all: Vec<_> = extents.iter().zip(salvaged).collect();
        // For each partition, the offsets between its intact batches become holes. `lost` is the hole that is currently
        // being built. Its LSN range ends at the partition's next intact batch, or at the end of the pack.
        for of_one in all.chunk_by(|((one, _), _), ((next, _), _)| one == next) {
            let mut lost: Option<Hole> = None;
            let mut next_lsn = pack.first_lsn;

            for &(&(partition, extent), ref intact) in of_one {
                let mut next = extent.first;
                for (header, entry) in intact {
                    Hole::extend(&mut lost, partition, next..header.base_offset, next_lsn);
                    stretch.holes.extend(lost.take().map(|hole| hole.until(header.lsn)));
                    stretch.push(*header, entry);
                    next = header.next_offset();
                    next_lsn = header.next_lsn();
                }
                Hole::extend(&mut lost, partition, next..extent.next, next_lsn);
            }
            stretch.holes.extend(lost.map(|hole| hole.until(pack.end_lsn)));
        }
        Ok(stretch)
    }

    /// Returns a stretch in which all offsets between the readable catalogs in `before` and those in `after` count as
    /// lost.
    pub fn between(
        before: &[Listed],
        after: &[Listed],
        tier: &TierImage,
        cause: (ObjectId, BucketError),
    ) -> Self {
        let LostCatalogs { lsns, offsets: lost, .. } = lost_between(before, after, tier);
        let hole = |(partition, offsets)| Hole { partition, offsets, lsns: lsns.clone() };
        Self {
            batches: Vec::new(),
            holes: lost.into_iter().map(hole).collect(),
            cause: Some(cause),
        }
    }

    fn push(&mut self, header: EntryHeader, entry: &Bytes) {
        let body = entry.slice(ENTRY_HEADER_BYTES..ENTRY_HEADER_BYTES + header.body_len as usize);
        self.batches.push((header, body));
    }

    /// Trims each hole so that it starts no earlier than its partition's `first_wanted` offset and no earlier than
    /// `first_lsn`. Drops the holes that become empty.
    pub fn trim_holes(&mut self, first_lsn: Lsn, first_wanted: impl Fn(PartitionId) -> Offset) {
        self.holes.retain_mut(|hole| {
            hole.offsets.start = hole.offsets.start.max(first_wanted(hole.partition));
            hole.lsns.start = hole.lsns.start.max(first_lsn);
            !hole.offsets.is_empty() && !hole.lsns.is_empty()
        });
    }

    /// Describes the lost records of this stretch, or returns `None` if no records are lost.
    pub fn loss(&self, lane: LaneId) -> Option<Defect> {
        let (object, error) = self.cause.clone().filter(|_| !self.holes.is_empty())?;
        let offsets: Vec<_> =
            self.holes.iter().map(|hole| (hole.partition, hole.offsets.clone())).collect();
        Some(Defect { lane, object, error, partition_count: offsets.len(), offsets, is_lost: true })
    }

    /// Returns the batches, together with markers for the lost offsets, in LSN order. `time` is the append time for the
    /// markers.
    pub fn into_entries(
        mut self,
        lane: LaneId,
        epochs: &Epochs,
        time: i64,
    ) -> Vec<(EntryHeader, Bytes)> {
        // Each hole's marker needs an unused LSN within the hole's LSN range. Such LSNs exist, because the lost batches
        // themselves had LSNs in that range. Ranges can overlap, so assign LSNs in order of range end, which ensures
        // that every hole gets one.
        self.holes.sort_by_key(|hole| hole.lsns.end);
        let mut used: BTreeSet<Lsn> = self.batches.iter().map(|(header, _)| header.lsn).collect();
        for hole in &self.holes {
            let free = (hole.lsns.start.0..hole.lsns.end.0).map(Lsn).find(|lsn| used.insert(*lsn));
            self.batches.extend(free.and_then(|lsn| hole.mark(lane, lsn, epochs, time)));
        }

        self.batches.sort_by_key(|(header, _)| header.lsn);
        self.batches
    }
}

impl Hole {
    /// Adds offsets to the open hole, or begins a new hole at `first_lsn`.
    fn extend(
        open: &mut Option<Self>,
        partition: PartitionId,
        offsets: Range<Offset>,
        first_lsn: Lsn,
    ) {
        match open {
            _ if offsets.is_empty() => {}
            Some(hole) => hole.offsets.end = offsets.end,
            None => *open = Some(Self { partition, offsets, lsns: first_lsn..first_lsn }),
        }
    }

    fn until(self, end: Lsn) -> Self {
        Self { lsns: self.lsns.start..end, ..self }
    }

    fn mark(
        &self,
        lane: LaneId,
        lsn: Lsn,
        epochs: &Epochs,
        time: i64,
    ) -> Option<(EntryHeader, Bytes)> {
        // A marker covers at most `u32::MAX` offsets. If the hole is longer, mark its last offsets, so that a reader
        // who skips the marker arrives at the next batch.
        let offsets = u32::try_from(self.offsets.end.0 - self.offsets.start.0).unwrap_or(u32::MAX);
        let header = EntryHeader {
            kind: EntryKind::Batch,
            body_len: BATCH_HEADER_BYTES as u32,
            offsets,
            partition: self.partition,
            body_crc: 0,
            lsn,
            epoch: epochs.of(lsn)?,
            base_offset: Offset(self.offsets.end.0 - u64::from(offsets)),
            append_time: time,
            lane,
        };
        let mut body = vec![0; BATCH_HEADER_BYTES];
        header.write_lost_body(&mut body).then(|| (header, body.into()))
    }
}
