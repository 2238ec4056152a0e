//! Packs: one lane's batches in their log format, sorted by partition. A pack has no index or header, because its
//! catalog lists its extents and every entry carries its own checksums.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use corelog_base::codec::{OFFSET_MAX, fields, read_offset};
use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_base::io::time::Wall;
use corelog_protocol::batch::highest_timestamp;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{LaneId, Lsn, Offset, PartitionId};

use crate::{Bucket, IntactEntry, LaneFolder, ObjectId, ObjectKind, ObjectRef};

/// A batch is added to an existing extent only if the extent stays within this size. A reader may have to skip this
/// many bytes to reach its offset.
const EXTENT_BYTES: usize = 128 << 10;
/// An extent spans at most this many ms of append time, since its batches expire together.
const EXTENT_MS: u64 = 60_000;
/// A pack with this many extents counts as full, regardless of its size.
const EXTENTS_MAX: usize = 16_384;
/// Size that marks a placeholder. No stored pack is this small.
const PLACEHOLDER_BYTES: u32 = 1;
/// Size that marks a placeholder for an accepted loss. Such a placeholder counts as accepted even if the metadata no
/// longer lists the loss.
pub(crate) const GIVEN_UP_BYTES: u32 = 2;

/// Consecutive batches of one partition in a pack, with contiguous offsets. After a repair, the extent's byte range may
/// also contain batches before and after these offsets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    pub first: Offset,
    pub next: Offset,
    /// Index of the pack in its catalog.
    pub pack: u16,
    pub position: u32,
    pub bytes: u32,
    pub latest: Times,
}

/// The latest times in a set of batches, in ms since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Times {
    pub append_time: Wall,
    /// The highest record timestamp, as set by the producers.
    pub timestamp: Wall,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PackRef {
    pub object: ObjectRef,
    /// All batches in the pack have LSNs from `first_lsn` up to, but excluding, `end_lsn`.
    pub first_lsn: Lsn,
    pub end_lsn: Lsn,
}

/// A pack that has been uploaded but is not in a catalog yet.
#[derive(Debug)]
pub struct StoredPack {
    pub(crate) pack: PackRef,
    pub(crate) extents: Vec<(PartitionId, Extent)>,
}

fields!(Times { append_time, timestamp });
fields!(Extent {
    first(read_offset), next(read_offset), pack, position, bytes, latest
} if |extent| extent.first < extent.next && extent.bytes > 0);
fields!(PackRef { object, first_lsn, end_lsn } if |pack| {
    pack.first_lsn < pack.end_lsn && pack.end_lsn.0 <= OFFSET_MAX
});

impl Times {
    /// The times of an empty set of batches.
    pub const NONE: Self = Self { append_time: Wall(i64::MIN), timestamp: Wall(i64::MIN) };

    fn of(header: &EntryHeader, entry: &[u8]) -> Self {
        let timestamp = highest_timestamp(&entry[ENTRY_HEADER_BYTES..]).unwrap_or(i64::MIN);
        Self { append_time: Wall(header.append_time), timestamp: Wall(timestamp) }
    }

    pub fn max(self, other: Self) -> Self {
        Self {
            append_time: self.append_time.max(other.append_time),
            timestamp: self.timestamp.max(other.timestamp),
        }
    }
}

impl Extent {
    /// The extent of a single batch.
    pub(crate) fn of(IntactEntry { header, bytes, position }: &IntactEntry<'_>) -> Self {
        Self {
            first: header.base_offset,
            next: header.next_offset(),
            pack: 0,
            position: *position,
            bytes: bytes.len() as u32,
            latest: Times::of(header, bytes),
        }
    }

    /// Merges `next`, another extent of the same pack, into this extent if `next` follows directly and fits.
    pub(crate) fn join(&mut self, next: &Self) -> bool {
        let fits = self.next == next.first
            && self.position + self.bytes == next.position
            && (self.bytes + next.bytes) as usize <= EXTENT_BYTES
            && self.latest.append_time.0.abs_diff(next.latest.append_time.0) <= EXTENT_MS;
        if fits {
            self.next = next.next;
            self.bytes += next.bytes;
            self.latest = self.latest.max(next.latest);
        }
        fits
    }
}

impl PackRef {
    /// Returns a reference to a pack that does not exist. If a repair cannot find the pack for some offsets, it lists
    /// those offsets under this placeholder.
    pub(crate) fn placeholder(id: ObjectId, end_lsn: Lsn) -> Self {
        Self { object: ObjectRef { id, bytes: PLACEHOLDER_BYTES }, first_lsn: Lsn(0), end_lsn }
    }

    pub(crate) fn given_up(id: ObjectId, end_lsn: Lsn) -> Self {
        Self { object: ObjectRef { id, bytes: GIVEN_UP_BYTES }, first_lsn: Lsn(0), end_lsn }
    }

    pub(crate) fn is_placeholder(&self) -> bool {
        matches!(self.object.bytes, PLACEHOLDER_BYTES | GIVEN_UP_BYTES)
    }

    /// Builds the reference to the pack in which these batches were found. Returns `None` if a valid reference cannot
    /// be built from them.
    pub(crate) fn with_entries(
        id: ObjectId,
        bytes: usize,
        entries: &[IntactEntry<'_>],
    ) -> Option<Self> {
        let first_lsn = entries.iter().map(|entry| entry.header.lsn).min()?;
        let end_lsn = entries.iter().map(|entry| entry.header.next_lsn()).max()?;
        (end_lsn.0 <= OFFSET_MAX).then_some(Self {
            object: ObjectRef { id, bytes: bytes as u32 },
            first_lsn,
            end_lsn,
        })
    }

    pub fn lsns(&self) -> Range<Lsn> {
        self.first_lsn..self.end_lsn
    }

    /// Reads and verifies the entries of one of this pack's extents.
    ///
    /// # Errors
    /// A bucket request fails, or the returned bytes do not match the extent.
    pub async fn read(
        &self,
        bucket: &Bucket,
        folder: LaneFolder,
        partition: PartitionId,
        extent: &Extent,
    ) -> Result<Bytes, BucketError> {
        let name = folder.name(self.object.id, ObjectKind::Pack);
        if self.is_placeholder() {
            let cause = "it stands for packs whose names were lost with their index";
            return Err(BucketError::new(BucketErrorKind::Missing, &name, cause));
        }
        let end = extent.position.saturating_add(extent.bytes);
        let bytes = bucket.get(&name, Some(extent.position..end)).await?;

        let found = self.find_entries(folder.lane, partition, extent, &bytes);
        found.map(|range| bytes.slice(range)).ok_or_else(|| BucketError::damaged(&name))
    }

    /// Whether [`Self::read`] would succeed on a pack with this content.
    pub(crate) fn has_extent(
        &self,
        lane: LaneId,
        partition: PartitionId,
        extent: &Extent,
        content: &[u8],
    ) -> bool {
        let bytes = content
            .get(extent.position as usize..)
            .and_then(|rest| rest.get(..extent.bytes as usize));
        bytes.is_some_and(|bytes| self.find_entries(lane, partition, extent, bytes).is_some())
    }

    pub(crate) fn may_have(
        &self,
        lane: LaneId,
        partition: PartitionId,
        header: &EntryHeader,
    ) -> bool {
        header.kind == EntryKind::Batch
            && (header.lane, header.partition) == (lane, partition)
            && self.lsns().contains(&header.lsn)
    }

    /// Locates an extent's entries within its bytes. Returns `None` unless all of them are intact.
    fn find_entries(
        &self,
        lane: LaneId,
        partition: PartitionId,
        extent: &Extent,
        bytes: &[u8],
    ) -> Option<Range<usize>> {
        let mut next = extent.first;
        let mut found = 0..0;

        for (header, entry) in entries(bytes) {
            let is_first = found.is_empty();
            found.end += entry.len();
            if is_first && header.next_offset() <= next {
                found.start = found.end;
                continue;
            }

            let body = &entry[ENTRY_HEADER_BYTES..][..header.body_len as usize];
            let follows = header.base_offset == next || is_first && header.base_offset < next;
            let is_intact = header.check_body(body).is_ok() || header.is_lost(body);
            if !follows || !is_intact || !self.may_have(lane, partition, &header) {
                return None;
            }
            next = header.next_offset();
            if next == extent.next {
                return Some(found);
            }
        }
        None
    }
}

/// Iterates over each entry in these bytes, together with its header. Stops at the first incomplete entry. Bodies are
/// not verified.
pub fn entries(mut bytes: &[u8]) -> impl Iterator<Item = (EntryHeader, &[u8])> {
    std::iter::from_fn(move || {
        let header = EntryHeader::decode(bytes).ok()?;
        Some((header, bytes.split_off(..header.entry_bytes())?))
    })
}

/// A pack under construction.
#[derive(Debug, Default)]
pub struct PackBuilder {
    extents: BTreeMap<PartitionId, Vec<OpenExtent>>,
    extent_count: usize,
    bytes: usize,
    /// The LSN range of the batches. `None` while the pack is empty.
    lsns: Option<Range<Lsn>>,
}

#[derive(Debug)]
struct OpenExtent {
    offsets: Range<Offset>,
    first_append_time: i64,
    latest: Times,
    entries: Vec<u8>,
}

impl PackBuilder {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The offset after a partition's last batch.
    pub fn end_of(&self, partition: PartitionId) -> Option<Offset> {
        Some(self.extents.get(&partition)?.last()?.offsets.end)
    }

    pub fn is_index_full(&self) -> bool {
        self.extent_count >= EXTENTS_MAX
    }

    /// Copies a batch into the pack. Each partition's batches must be pushed in offset order.
    pub fn push(&mut self, header: &EntryHeader, entry: &[u8]) {
        let extents = self.extents.entry(header.partition).or_default();
        let continues = |last: &OpenExtent| {
            last.offsets.end == header.base_offset
                && last.entries.len() + entry.len() <= EXTENT_BYTES
                && last.first_append_time.abs_diff(header.append_time) <= EXTENT_MS
        };
        if !extents.last().is_some_and(continues) {
            self.extent_count += 1;
            extents.push(OpenExtent {
                offsets: header.base_offset..header.base_offset,
                first_append_time: header.append_time,
                latest: Times::NONE,
                entries: Vec::new(),
            });
        }

        let extent = extents.last_mut().expect("added above");
        extent.offsets.end = header.next_offset();
        extent.latest = extent.latest.max(Times::of(header, entry));
        extent.entries.extend_from_slice(entry);

        let lsns = self.lsns.get_or_insert(header.lsns());
        *lsns = lsns.start.min(header.lsn)..lsns.end.max(header.next_lsn());
        self.bytes += entry.len();
    }

    /// Finishes the pack, which will be stored as `object`. Returns the pack's description and its content.
    pub(crate) fn finish(self, object: ObjectRef) -> (StoredPack, Vec<Bytes>) {
        let mut extents = Vec::with_capacity(self.extent_count);
        let mut parts = Vec::with_capacity(self.extent_count);
        let mut position = 0;

        for (partition, of_partition) in self.extents {
            for OpenExtent { offsets, latest, entries, .. } in of_partition {
                let (first, next, bytes) = (offsets.start, offsets.end, entries.len() as u32);
                extents.push((partition, Extent { first, next, pack: 0, position, bytes, latest }));
                parts.push(entries.into());
                position += bytes;
            }
        }

        let lsns = self.lsns.expect("an empty pack is not stored");
        let pack = PackRef { object, first_lsn: lsns.start, end_lsn: lsns.end };
        (StoredPack { pack, extents }, parts)
    }
}
