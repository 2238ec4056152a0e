//! The part of a checkpoint that describes the lane's data in tiered storage. Only a lane checkpoint changes this part,
//! so an upload takes effect when the lane checkpoint is committed.
//!
//! The remote log holds the partitions whose records are removed only by expiry. Such records may be evicted from local
//! disk. The backup holds the other partitions, such as compacted partitions.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::codec::{
    DecodeError, Reader, Writer, fields, read_offset, read_optional, write_optional,
};
use corelog_base::io::time::Wall;
use corelog_protocol::ids::{ClusterId, LaneId, Lsn, Offset, PartitionId};
use corelog_remote_log::{LaneFolder, Lineage, ObjectRef, SkippedNumbers, Times};

use super::POSITION_MAX;

const FORMAT: u8 = 1;
/// Upper bounds on the serialized size, in bytes. The fixed part includes the other sections that are always present in
/// a checkpoint with tiered storage state.
const FIXED_BYTES: usize = 256;
const PARTITION_BYTES: usize = 52;
const SKIP_BYTES: usize = 16;
/// A sentinel partition id. In the items that follow the main encoding, it marks the list of skipped object numbers.
const SKIPPED_MARK: PartitionId = PartitionId(u32::MAX);
/// Another sentinel partition id, which marks each element of `TierImage::holes`.
const HOLE_MARK: PartitionId = PartitionId(u32::MAX - 1);
const HOLE_BYTES: usize = 24;
const HOLES_MAX: usize = 4_096;
/// The sentinel partition id that marks `TierImage::restorable_starts`.
const RESTORABLE_MARK: PartitionId = PartitionId(u32::MAX - 2);
const RESTORABLE_BYTES: usize = 12;

/// The restorable start of each partition. It is 0 for a partition that is not listed.
pub type RestorableStarts = BTreeMap<PartitionId, Offset>;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TierImage {
    /// See [`LaneFolder::chain`].
    pub chain: u64,
    /// Identifies the bucket that holds the objects.
    pub founder: ClusterId,
    /// The lane's current root object, or `None` until the first upload.
    pub root: Option<ObjectRef>,
    /// All live batches below this LSN are uploaded and reachable from the root.
    pub uploaded_end: Lsn,
    pub backup: Backup,
    pub renewal: Option<Renewal>,
    /// Total size of the packs in the root's remote log.
    pub history_bytes: u64,
    pub partitions: BTreeMap<PartitionId, TierPartition>,
    /// The object numbers that the lane has skipped. Empty before cluster version 4.
    pub skipped: SkippedNumbers,
    /// Offset ranges that are missing from the remote log because the cleaner removed them before they were uploaded.
    /// Without this list, a repair would mistake such a range for a lost pack or a lost transaction marker. The
    /// map goes from the partition and first offset to the end offset.
    pub holes: BTreeMap<(PartitionId, Offset), Offset>,
    /// The offsets from which trimmed and expired records are kept for the next restore point (`tier/trims.rs`). `None`
    /// if such records are freed at once, which is so before cluster version 5 and while the bucket is read-only.
    pub restorable_starts: Option<RestorableStarts>,
}

/// The state of the lane's current backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Backup {
    /// The generation of the bucket claim under which the backup was started. A backup from another generation may have
    /// missed tombstones, so no restore point uses such a backup until the backup has been renewed. A repair lowers
    /// this value to force such a renewal.
    pub generation: u64,
    /// Number of the last erasure completed in both the backup and the remote log, or 0 if there is none.
    pub erased: u64,
    pub bytes: u64,
    /// The size of this backup when it replaced the previous backup, and the time of that replacement.
    pub renewed_bytes: u64,
    pub renewed_at: Wall,
}

/// A new backup being built from the log. It omits the records that the cleaner has already removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Renewal {
    /// The new backup has the live batches below this LSN.
    pub position: Lsn,
    /// The values that the corresponding fields of [`Backup`] get when the renewal is complete.
    pub generation: u64,
    pub erased: u64,
}

/// A partition's records in the bucket.
///
/// ```text
/// log start            local start         remote log end            end
///     │ only in the bucket │ in the remote log  │ in the backup        │ only on the disks
/// ```
/// Usually a partition has either a remote log or a backup. It has both after a policy change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TierPartition {
    pub local_start: Offset,
    pub remote_log_end: Offset,
    pub end: Offset,
    /// Whether the running renewal has put one of this partition's batches into the new backup. If so, the partition's
    /// later batches must go to the backup too, because the remote log must have no holes.
    pub is_in_renewal: bool,
    /// Upper bound on the times of the live batches below the local start offset, which lets a lookup for a later time
    /// skip the bucket. `None` if the bound is unknown, for example after a restore or before cluster version 4.
    pub evicted_times: Option<Times>,
}

// The fields added since cluster version 4 are stored after the main encoding, so that the main encoding stays
// byte-compatible with release 0.4.0.
fields!(Backup { generation, erased, bytes, renewed_bytes, renewed_at });
fields!(Renewal { position, generation, erased });
fields!(TierPartition {
    local_start, remote_log_end, end(read_offset), is_in_renewal
} without { evicted_times }
  if |partition| partition.local_start <= partition.remote_log_end && partition.remote_log_end <= partition.end);
fields!(TierImage {
    chain,
    founder,
    root(read_optional, write_optional),
    uploaded_end,
    backup,
    renewal(read_optional, write_optional),
    history_bytes,
    partitions(read_partitions, write_partitions)
} without { skipped, holes, restorable_starts }
  if |image| image.uploaded_end.0 <= POSITION_MAX && image.number() < POSITION_MAX);

type ByPartition = BTreeMap<PartitionId, TierPartition>;

fn read_partitions(reader: &mut Reader<'_>) -> Result<ByPartition, DecodeError> {
    Ok(reader.get::<Vec<(PartitionId, TierPartition)>>()?.into_iter().collect())
}

fn write_partitions(writer: &mut Writer, partitions: &ByPartition) {
    writer.u32(partitions.len() as u32);
    partitions.iter().for_each(|(id, partition)| writer.put(&(*id, *partition)));
}

impl TierImage {
    pub fn folder(&self, lane: LaneId) -> LaneFolder {
        LaneFolder { lane, chain: self.chain }
    }

    pub fn lineage(&self, lane: LaneId) -> Lineage {
        Lineage { folder: self.folder(lane), number: self.number(), skipped: self.skipped.clone() }
    }

    /// Number of the root. 0 if there is none.
    pub fn number(&self) -> u64 {
        self.root.map_or(0, |root| root.id.number)
    }

    /// Returns a partition's tiered storage state. All offsets are 0 if the partition has no records in the bucket.
    pub fn partition(&self, partition: PartitionId) -> TierPartition {
        self.partitions.get(&partition).copied().unwrap_or_default()
    }

    /// The offset from which a partition's records are kept for the next restore point, even below its log start.
    pub fn restorable_start(&self, partition: PartitionId) -> Option<Offset> {
        let starts = self.restorable_starts.as_ref()?;
        Some(starts.get(&partition).copied().unwrap_or_default())
    }

    pub fn add_hole(&mut self, partition: PartitionId, offsets: Range<Offset>) {
        if !offsets.is_empty() && self.holes.len() < HOLES_MAX {
            self.holes.insert((partition, offsets.start), offsets.end);
        }
    }

    /// Whether a hole within a pack may be listed. Half of the list is kept for the holes between packs.
    pub fn has_spare_holes(&self) -> bool {
        self.holes.len() < HOLES_MAX / 2
    }

    pub fn holes_of(&self, partition: PartitionId) -> Vec<Range<Offset>> {
        let holes = self.holes.range((partition, Offset(0))..(partition, Offset(u64::MAX)));
        holes.map(|((_, first), next)| *first..*next).collect()
    }

    pub fn begin_renewal(&mut self, renewal: Renewal) {
        self.renewal = Some(renewal);
        for listed in self.partitions.values_mut() {
            listed.is_in_renewal = false;
        }
    }

    pub(super) fn bytes_bound(&self) -> usize {
        FIXED_BYTES
            + PARTITION_BYTES * self.partitions.len()
            + SKIP_BYTES * self.skipped.0.len()
            + HOLE_BYTES * self.holes.len()
            + self
                .restorable_starts
                .as_ref()
                .map_or(0, |starts| RESTORABLE_BYTES * (1 + starts.len()))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new(FORMAT, 0);
        writer.put(self);
        for (id, listed) in &self.partitions {
            if let Some(times) = listed.evicted_times {
                writer.put(&(*id, times));
            }
        }
        if !self.skipped.0.is_empty() {
            writer.put(&SKIPPED_MARK);
            writer.put(&self.skipped.0);
        }
        for (start, next) in &self.holes {
            writer.put(&HOLE_MARK);
            writer.put(&(*start, *next));
        }
        if let Some(starts) = &self.restorable_starts {
            writer.put(&RESTORABLE_MARK);
            writer.put(&Vec::from_iter(starts.clone()));
        }
        writer.finish()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (_, mut reader) = Reader::new(bytes, FORMAT)?;
        let mut image: Self = reader.get()?;
        // The main encoding is followed by items, each prefixed with a partition id. A real id is followed by that
        // partition's `evicted_times`. The sentinel ids mark the other kinds of item.
        while !reader.is_at_end() {
            match reader.get()? {
                HOLE_MARK => _ = image.holes.insert(reader.get()?, reader.get()?),
                RESTORABLE_MARK => {
                    let starts: Vec<(PartitionId, Offset)> = reader.get()?;
                    image.restorable_starts = Some(starts.into_iter().collect());
                }
                SKIPPED_MARK => image.skipped.0 = reader.get()?,
                id => {
                    image.partitions.get_mut(&id).ok_or(DecodeError)?.evicted_times =
                        Some(reader.get()?)
                }
            }
        }
        Ok(image)
    }
}
