//! A [`Window`] holds part of the remote log in memory while a repair modifies it, and is then converted back into
//! catalogs. A window covers one damaged catalog or several consecutive lost ones. It consists of pieces, and each
//! piece is an extent paired with its pack.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::{Offset, PartitionId};

use super::Needed;
use crate::catalog::Part;
use crate::damage::read_remains;
use crate::{
    AbortedRanges, Catalog, CatalogRef, Extent, LogStarts, PackBuilder, PackRef, StoredPack, Times,
    Upload,
};

#[derive(Clone, Debug, Default)]
pub struct Window {
    /// Each partition's pieces, in offset order. Any offsets between two pieces were removed by the cleaner.
    pub pieces: BTreeMap<PartitionId, Vec<Piece>>,
    pub aborted: AbortedRanges,
    /// Offset ranges that are unreadable but whose transaction outcomes are known, because `aborted` has all of their
    /// aborted ranges.
    pub decided: BTreeMap<PartitionId, Vec<Range<Offset>>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Piece {
    pub pack: PackRef,
    pub extent: Extent,
    pub state: PieceState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PieceState {
    Readable,
    /// The piece was found by a search, and the outcomes of its transactional batches are not known yet.
    Undecided,
    Unreadable,
}

impl Piece {
    pub fn unknown(offsets: Range<Offset>, placeholder: PackRef, latest: Times) -> Self {
        let bytes = placeholder.object.bytes;
        let extent =
            Extent { first: offsets.start, next: offsets.end, pack: 0, position: 0, bytes, latest };
        Self { pack: placeholder, extent, state: PieceState::Unreadable }
    }

    /// Returns an unreadable piece for a subrange of this piece's offsets, or `None` if the range is empty. The new
    /// piece keeps the same pack and position, so that it becomes readable if the pack is put back.
    pub fn unreadable_part(&self, offsets: Range<Offset>) -> Option<Self> {
        let extent = Extent { first: offsets.start, next: offsets.end, ..self.extent };
        (!offsets.is_empty()).then_some(Self {
            pack: self.pack,
            extent,
            state: PieceState::Unreadable,
        })
    }

    pub fn is_unreadable(&self) -> bool {
        self.state == PieceState::Unreadable
    }
}

impl Window {
    /// Adds the next catalog's extents, but only those whose partition and end offset satisfy the predicate.
    pub fn add(&mut self, catalog: &Catalog, is_wanted: impl Fn(PartitionId, Offset) -> bool) {
        for (pack, mut extents) in catalog.packs().iter().zip(catalog.extents_by_pack()) {
            extents.retain(|(partition, extent)| is_wanted(*partition, extent.next));
            self.add_pack(StoredPack { pack: *pack, extents });
        }
        for Part { partition, .. } in catalog.parts() {
            self.aborted.entry(partition).or_default().extend(catalog.aborted(partition));
        }
    }

    fn add_pack(&mut self, StoredPack { pack, extents }: StoredPack) {
        for (partition, extent) in extents {
            self.insert(
                partition,
                Piece { pack, extent: Extent { pack: 0, ..extent }, state: PieceState::Readable },
            );
        }
    }

    fn insert(&mut self, partition: PartitionId, piece: Piece) {
        let pieces = self.pieces.entry(partition).or_default();
        let at = pieces.partition_point(|other| other.extent.first < piece.extent.first);
        pieces.insert(at, piece);
    }

    /// Adds placeholder pieces for those offsets that are in this range and come after the partition's last piece.
    /// Known compaction holes are skipped.
    pub fn add_unknown(
        &mut self,
        partition: PartitionId,
        offsets: Range<Offset>,
        placeholder: PackRef,
        needed: &Needed,
    ) {
        let pieces = self.pieces.entry(partition).or_default();
        let mut start = pieces.last().map_or(offsets.start, |last| last.extent.next);
        let unknown = Piece::unknown(offsets.clone(), placeholder, needed.latest);
        for hole in &needed.holes {
            pieces.extend(unknown.unreadable_part(start..hole.start.min(offsets.end)));
            start = start.max(hole.end);
        }
        pieces.extend(unknown.unreadable_part(start..offsets.end));
    }

    pub fn all(&self) -> impl Iterator<Item = (PartitionId, &Piece)> {
        self.pieces
            .iter()
            .flat_map(|(partition, pieces)| pieces.iter().map(|piece| (*partition, piece)))
    }

    pub fn unreadable(&self) -> impl Iterator<Item = (PartitionId, &Piece)> {
        self.all().filter(|(_, piece)| piece.is_unreadable())
    }

    pub fn packs(&self) -> Vec<PackRef> {
        let by_id: BTreeMap<_, _> =
            self.all().map(|(_, piece)| (piece.pack.object.id, piece.pack)).collect();
        by_id.into_values().collect()
    }

    pub fn has_same_extents(&self, other: &Self) -> bool {
        let listed =
            |(partition, piece): (PartitionId, &Piece)| (partition, piece.pack, piece.extent);
        self.all().map(listed).eq(other.all().map(listed))
    }

    /// Drops the records of deleted partitions and the records below the log start offset. They do not count as lost.
    pub fn drop_dead(&mut self, partitions: &BTreeMap<PartitionId, Needed>) {
        self.pieces.retain(|partition, pieces| {
            let Some(needed) = partitions.get(partition) else { return false };
            pieces.retain(|piece| piece.extent.next > needed.log_start);
            if let Some(first) = pieces.first_mut().filter(|first| first.is_unreadable()) {
                first.extent.first = first.extent.first.max(needed.log_start);
            }
            true
        });
    }

    /// Reads a pack and, if it is damaged, copies its intact batches to new packs. If an operator later accepts the
    /// loss of the damaged pack, the acceptance covers only the batches that were unreadable during this check, even if
    /// the damage has spread since.
    pub async fn check_pack(
        &mut self,
        upload: &mut Upload,
        pack: PackRef,
    ) -> Result<(), BucketError> {
        let lane = upload.folder.lane;
        let content = read_remains(&upload.bucket, upload.folder, pack.object.id).await?;
        let is_in_pack = |piece: &Piece| piece.pack.object.id == pack.object.id;
        let own: Vec<_> = self
            .all()
            .filter(|(_, piece)| is_in_pack(piece))
            .map(|(id, piece)| (id, *piece))
            .collect();
        // An intact pack normally stays as it is. But if it has reappeared after its loss was accepted, its batches are
        // copied to new packs too. Otherwise a second loss of the pack would count as accepted and go unreported.
        if !upload.bucket.is_given_up(pack.object)
            && own.iter().all(|(partition, piece)| {
                piece.pack.has_extent(lane, *partition, &piece.extent, &content)
            })
        {
            return Ok(());
        }
        self.pieces.values_mut().for_each(|pieces| pieces.retain(|piece| !is_in_pack(piece)));

        let mut copies = Vec::new();
        let mut copy = PackBuilder::default();
        for (partition, piece) in own {
            let mut next = piece.extent.first;
            for (header, entry) in
                piece.pack.intact_in(upload.folder, partition, &piece.extent, &content)
            {
                if let Some(lost) = piece.unreadable_part(next..header.base_offset) {
                    self.insert(partition, lost);
                }
                // Start a new pack after lost offsets. If a pack's offsets had a hole, a later search would assume that
                // compaction had removed the missing offsets.
                if copy.end_of(partition).is_some_and(|end| end != header.base_offset) {
                    copies.push(std::mem::take(&mut copy));
                }
                copy.push(&header, &entry);
                next = header.next_offset();
            }
            if let Some(lost) = piece.unreadable_part(next..piece.extent.next) {
                self.insert(partition, lost);
            }
        }

        for copy in copies.into_iter().chain([copy]).filter(|copy| !copy.is_empty()) {
            self.add_pack(upload.put_pack(copy).await?);
        }
        Ok(())
    }

    /// Moves the unreadable pieces of the selected packs to a placeholder.
    pub fn move_unreadable(&mut self, is_moved: impl Fn(&PackRef) -> bool, placeholder: PackRef) {
        for piece in self.pieces.values_mut().flatten() {
            if piece.is_unreadable() && is_moved(&piece.pack) {
                *piece = Piece::unknown(
                    piece.extent.first..piece.extent.next,
                    placeholder,
                    piece.extent.latest,
                );
            }
        }
    }

    /// Truncates the partitions at these end offsets.
    pub fn cut_off(&mut self, ends: &BTreeMap<PartitionId, Offset>) {
        for (partition, end) in ends {
            let Some(pieces) = self.pieces.get_mut(partition) else { continue };
            pieces.retain(|piece| piece.extent.first < *end);
            if let Some(last) = pieces.last_mut() {
                last.extent.next = last.extent.next.min(*end);
            }
        }
    }

    /// Computes the per-partition totals at the start of the window from those at its end. Size-based retention
    /// compares these totals with those of later catalogs.
    pub fn parts_before(&self, at_end: impl Iterator<Item = Part>) -> Vec<Part> {
        let mut parts: Vec<Part> = at_end.collect();
        for part in &mut parts {
            for Piece { extent, .. } in self.pieces.get(&part.partition).into_iter().flatten() {
                part.next = part.next.min(extent.first);
                part.bytes_so_far = part.bytes_so_far.saturating_sub(extent.bytes.into());
            }
        }
        parts
    }

    /// Stores the window as one or more catalogs. `parts` holds the per-partition totals at the start of the window.
    pub async fn store(
        self,
        upload: &mut Upload,
        parts: Vec<Part>,
        starts: &LogStarts,
    ) -> Result<Vec<CatalogRef>, BucketError> {
        // A partition with pieces keeps its totals even if all its earlier records have expired. Otherwise its bytes
        // would be counted from 0 here but not in the later catalogs, and size-based retention would remove too much.
        let mut starts = starts.clone();
        for (partition, _) in self.pieces.iter().filter(|(_, pieces)| !pieces.is_empty()) {
            starts.0.entry(*partition).and_modify(|start| *start = Offset(0));
        }
        let starts = &starts;

        let mut packs = in_order(self.pieces).into_iter().peekable();
        let mut catalog = Catalog::after(parts.into_iter(), starts);
        let mut stored = Vec::new();

        while stored.is_empty() || packs.peek().is_some() {
            while let Some(pack) = packs.next_if(|_| !catalog.is_full()) {
                catalog.add(pack);
            }
            for (partition, ranges) in &self.aborted {
                catalog.add_aborted(*partition, ranges);
            }
            stored.push(upload.put_catalog(&catalog).await?);
            catalog = Catalog::after(catalog.parts(), starts);
        }
        Ok(stored)
    }
}

/// Groups the pieces by pack, keeping each partition's offsets in ascending order. A pack appears twice if two of its
/// pieces are separated by offsets from another pack.
fn in_order(pieces: BTreeMap<PartitionId, Vec<Piece>>) -> Vec<StoredPack> {
    // Placeholders sort last, so that a single placeholder entry can collect the pieces of all partitions.
    let key = |pack: PackRef| {
        (pack.is_placeholder(), pack.first_lsn, pack.object.id, pack.object.bytes, pack.end_lsn)
    };

    // Each partition is queued under the pack of its next piece.
    let mut waiting = BTreeMap::new();
    let mut moving: Vec<_> =
        pieces.into_iter().map(|(id, pieces)| (id, VecDeque::from(pieces))).collect();
    let mut packs = Vec::new();
    loop {
        for (partition, rest) in moving {
            let Some(&Piece { pack, .. }) = rest.front() else { continue };
            let (_, partitions) = waiting.entry(key(pack)).or_insert((pack, Vec::new()));
            partitions.push((partition, rest));
        }
        let Some((_, (pack, partitions))) = waiting.pop_first() else { return packs };

        moving = partitions;
        let mut extents = Vec::new();
        for (partition, rest) in &mut moving {
            while let Some(piece) = rest.pop_front_if(|piece| piece.pack == pack) {
                extents.push((*partition, piece.extent));
            }
        }
        packs.push(StoredPack { pack, extents });
    }
}
