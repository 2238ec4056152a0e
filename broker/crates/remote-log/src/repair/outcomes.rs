//! Determines the outcomes of the transactional batches found by a search. Their aborted ranges were lost with the
//! catalog, so the outcomes come from the transaction markers.
//!
//! If a batch's marker may be lost, the batch is withheld, which means that it is treated as unreadable. Listing the
//! batch could expose an aborted record, and hiding it could silently drop a committed one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use corelog_base::io::bucket::BucketError;
use corelog_protocol::batch::{BatchHeader, TransactionOutcome};
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::message::AbortedRange;

use super::Needed;
use super::search::push_joined;
use super::window::{Piece, PieceState, Window};
use crate::damage::confirmed;
use crate::root::PackOffsets;
use crate::{CatalogRef, Extent, Index, IntactEntry, ObjectId, intact_entries, try_join_all};

/// Number of partitions read concurrently. Each holds one extent in memory.
const PARTITIONS_AT_ONCE: usize = 32;

/// Tracks one partition's transactions in offset order.
#[derive(Debug, Default)]
pub struct Outcomes {
    /// For each producer, the batches that are waiting for the producer's next marker, each with its pack.
    open: BTreeMap<ProducerId, Vec<(Offset, ObjectId)>>,
    /// The end offset of the last batch seen. `hole_end` is the end of the most recent range of offsets that the cleaner
    /// removed.
    next: Offset,
    hole_end: Offset,
    aborted: Vec<AbortedRange>,
    undecided: Vec<(ProducerId, Offset)>,
}

/// A scan of one partition in a window.
struct Scan<'a> {
    index: &'a Index,
    partition: PartitionId,
    needed: &'a Needed,
    outcomes: Outcomes,
    withheld: Vec<PackOffsets>,
}

/// Adds the aborted ranges for a window's undecided pieces, and withholds the batches whose outcome is unknown. `later`
/// holds the catalogs after the window, and `before` is the window as it was before the search. Returns the extents
/// that contain withheld batches.
pub async fn decide(
    index: &Index,
    window: &mut Window,
    partitions: &BTreeMap<PartitionId, Needed>,
    later: &[CatalogRef],
    before: &Window,
) -> Result<Vec<PackOffsets>, BucketError> {
    let mut withheld = Vec::new();
    let mut all: Vec<_> = window.pieces.iter_mut().collect();
    for group in all.chunks_mut(PARTITIONS_AT_ONCE) {
        let scans = group.iter_mut().map(|(partition, pieces)| {
            let needed = &partitions[*partition];
            let mut aborted = window.aborted.remove(*partition).unwrap_or_default();
            aborted.extend(&needed.aborted);

            let outcomes = Outcomes { aborted, ..Outcomes::default() };
            Scan { index, partition: **partition, needed, outcomes, withheld: Vec::new() }
                .run(pieces, later, before)
        });
        for mut scan in try_join_all(scans).await? {
            window.aborted.insert(scan.partition, scan.outcomes.aborted);
            withheld.append(&mut scan.withheld);
        }
    }
    Ok(withheld)
}

impl Scan<'_> {
    async fn run(
        mut self,
        pieces: &mut Vec<Piece>,
        later: &[CatalogRef],
        before: &Window,
    ) -> Result<Self, BucketError> {
        for piece in pieces.iter() {
            self.visit(piece).await?;
        }
        self.read_on(later).await?;

        let partition = self.partition;
        let mut withheld = self.outcomes.withheld();
        for decided in before.decided.get(&partition).into_iter().flatten() {
            withheld.retain(|offset| !decided.contains(offset));
        }

        let before = &before.pieces[&partition];
        for piece in std::mem::take(pieces) {
            if withheld.range(piece.extent.first..piece.extent.next).next().is_none() {
                pieces.push(piece);
                continue;
            }
            let Extent { first, next, .. } = piece.extent;
            self.withheld.push(PackOffsets { pack: piece.pack.object, partition, first, next });
            for entry in intact_entries(&self.read(&piece).await??) {
                let extent = Extent {
                    position: piece.extent.position + entry.position,
                    ..Extent::of(&entry)
                };
                if withheld.contains(&extent.first) {
                    // The batch is withheld, so list it as unreadable under the lost pack that originally held it. To
                    // accept the loss, an operator has to name that pack.
                    let at = before.partition_point(|lost| lost.extent.next < extent.next);
                    pieces.extend(before[at].unreadable_part(extent.first..extent.next));
                } else {
                    push_joined(pieces, Piece { extent, ..piece });
                }
            }
        }
        Ok(self)
    }

    /// True if a batch seen so far is still waiting for its transaction's marker, and the lane's own aborted ranges do
    /// not show that batch's outcome.
    fn awaits_marker(&self) -> bool {
        !self.outcomes.open.is_empty() && self.outcomes.next < self.needed.aborted_from
    }

    async fn visit(&mut self, piece: &Piece) -> Result<(), BucketError> {
        let is_undecided =
            piece.state == PieceState::Undecided && piece.extent.first < self.needed.aborted_from;
        if !is_undecided && !self.awaits_marker() {
            return Ok(());
        }

        // If the lane has recorded this hole, the hole cannot have contained the abort marker of an open batch. The
        // batches before the hole were already in the remote log, so the cleaner kept their abort markers.
        if self.needed.holes.contains(&(self.outcomes.next..piece.extent.first)) {
            self.pass_hole(piece.extent.first);
        }
        match self.read(piece).await? {
            Ok(bytes) => {
                for entry in intact_entries(&bytes) {
                    // The extent has passed its checksum, so any offsets missing inside it were removed by the cleaner.
                    if self.needed.has_all_markers && entry.header.base_offset > piece.extent.first
                    {
                        self.pass_hole(entry.header.base_offset);
                    }
                    self.outcomes.on_batch(&entry, piece.pack.object.id, is_undecided);
                }
            }
            Err(error) if is_undecided => return Err(error),
            Err(_) => self.outcomes.give_up(|_| true),
        }
        Ok(())
    }

    /// Advances across offsets that the cleaner has removed, and that held no abort marker of an open batch.
    fn pass_hole(&mut self, end: Offset) {
        if self.needed.has_all_markers {
            self.outcomes.next = self.outcomes.next.max(end);
        } else {
            self.outcomes.pass_hole(end);
        }
    }

    /// Reads past the window until all open transactions have ended.
    async fn read_on(&mut self, later: &[CatalogRef]) -> Result<(), BucketError> {
        for catalog in later {
            if !self.awaits_marker() {
                break;
            }
            let table = self.index.table(catalog).await?;
            let Some(part) = table.part(self.partition).filter(|part| part.bytes > 0) else {
                continue;
            };

            let page = self.index.page(catalog, &table, part).await?;
            self.outcomes.aborted.extend(&page.aborted);
            for &extent in &page.extents {
                let pack = table.packs[usize::from(extent.pack)];
                self.visit(&Piece { pack, extent, state: PieceState::Readable }).await?;
            }
        }
        if self.awaits_marker() {
            self.outcomes.give_up(|_| true);
        }
        Ok(())
    }

    async fn read(&self, piece: &Piece) -> Result<Result<Bytes, BucketError>, BucketError> {
        let Self { index, partition, .. } = self;
        confirmed(async || {
            piece.pack.read(index.bucket(), index.folder(), *partition, &piece.extent).await
        })
        .await
    }
}

impl Outcomes {
    /// Processes the next batch. `is_undecided` means that the batch's own outcome is needed. Otherwise the batch
    /// matters only if it is a marker.
    pub fn on_batch(&mut self, entry: &IntactEntry<'_>, pack: ObjectId, is_undecided: bool) {
        let offset = entry.header.base_offset;
        if offset > self.next {
            // Some offsets are missing here, and compaction may have removed an abort marker at one of them. Compaction
            // removes the aborted batches before their marker, so those batches cannot be in this pack. But an older
            // pack may still have them. So the outcome of the open batches from other packs is unknown.
            self.give_up(|other| other != pack);
            self.hole_end = offset;
        }
        self.next = entry.header.next_offset();

        let body = entry.body();
        let Some(batch) = BatchHeader::decode(body).ok().filter(|_| !entry.header.is_lost(body))
        else {
            return self.give_up(|_| true);
        };
        match TransactionOutcome::of_marker(body) {
            Some(TransactionOutcome::Commit) => _ = self.open.remove(&batch.producer_id),
            Some(TransactionOutcome::Abort) => self.on_abort(batch.producer_id, offset),
            None if is_undecided && batch.flags.is_transactional() => {
                self.open.entry(batch.producer_id).or_default().push((offset, pack));
            }
            None => {}
        }
    }

    fn on_abort(&mut self, producer: ProducerId, last: Offset) {
        for (first, _) in self.open.remove(&producer).unwrap_or_default() {
            if first >= self.hole_end {
                return self.aborted.push(AbortedRange { producer, first, last });
            }
            // This batch precedes a hole. It may belong to an earlier transaction whose commit marker was compacted
            // away, so this abort does not necessarily apply to the batch.
            self.undecided.push((producer, first));
        }
    }

    /// Marks the open batches in these packs as undecided, because later markers cannot settle their outcome.
    pub fn give_up(&mut self, is_affected: impl Fn(ObjectId) -> bool) {
        self.open.retain(|producer, batches| {
            let affected = batches.extract_if(.., |(_, pack)| is_affected(*pack));
            self.undecided.extend(affected.map(|(offset, _)| (*producer, offset)));
            !batches.is_empty()
        });
    }

    /// Base offsets of the batches whose outcome is unknown.
    pub fn withheld(&self) -> BTreeSet<Offset> {
        let is_aborted =
            |producer, offset| self.aborted.iter().any(|range| range.contains(producer, offset));
        let unknown =
            self.undecided.iter().filter(|(producer, offset)| !is_aborted(*producer, *offset));
        unknown.map(|(_, offset)| *offset).collect()
    }

    /// Advances to this offset across a hole. The caller knows that the hole contained no abort marker for any open
    /// batch.
    fn pass_hole(&mut self, end: Offset) {
        if end > self.next {
            self.hole_end = end;
            self.next = end;
        }
    }

    /// Like [`Self::on_batch`], for a series of packs that still has all of its abort markers.
    pub fn on_batch_of_backup(&mut self, entry: &IntactEntry<'_>, pack: ObjectId) {
        self.pass_hole(entry.header.base_offset);
        self.on_batch(entry, pack, true);
    }

    pub fn aborted(&self) -> &[AbortedRange] {
        &self.aborted
    }
}
