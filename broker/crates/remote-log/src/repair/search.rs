//! Searches for copies of unreadable offsets. A pack is a candidate if some of its batches are not listed in any
//! catalog.
//!
//! These packs belonged to lost catalogs, or are left over from failed uploads or from before a repack. They contain
//! only committed batches (I27), so any copy of an offset will do.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::io::bucket::BucketError;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::BatchFlags;
use corelog_protocol::ids::{Offset, PartitionId};

use super::Needed;
use super::window::{Piece, PieceState, Window};
use crate::damage::{Listing, read_remains};
use crate::{
    Catalog, Extent, IntactEntry, Lineage, ObjectId, ObjectKind, PackRef, Upload, intact_entries,
};

/// Each partition's offsets in a pack.
type Contents = Vec<(PartitionId, Range<Offset>)>;

pub struct Search {
    /// The packs to search. Once a pack has been read, its offsets are stored here, so that a later window rereads the
    /// pack only if the pack has offsets that the window needs.
    candidates: BTreeMap<ObjectId, Option<Contents>>,
}

impl Search {
    pub fn new(listing: &Listing, lineage: &Lineage) -> Self {
        let is_own =
            |id: &ObjectId| lineage.contains(*id) || is_planted(Bug::RepairListsForeignPack);
        Self {
            candidates: listing
                .newest_first(ObjectKind::Pack)
                .filter(is_own)
                .map(|id| (id, None))
                .collect(),
        }
    }

    pub fn leave_out_listed(&mut self, catalog: &Catalog) {
        for (pack, extents) in catalog.packs().iter().zip(catalog.extents_by_pack()) {
            let listed_bytes: u64 = extents.iter().map(|(_, extent)| u64::from(extent.bytes)).sum();
            // Keep the pack as a candidate if the catalog has a placeholder. The pack may have been truncated when it
            // was listed, and the placeholder may stand for the batches that were cut off.
            if listed_bytes == u64::from(pack.object.bytes)
                && !catalog.packs().iter().any(PackRef::is_placeholder)
            {
                self.candidates.remove(&pack.object.id);
            }
        }
    }

    /// Reads candidates, starting with those closest to `near`, until all pieces are readable.
    pub async fn fill(
        &mut self,
        upload: &Upload,
        window: &mut Window,
        partitions: &BTreeMap<PartitionId, Needed>,
        near: ObjectId,
    ) -> Result<(), BucketError> {
        let mut candidates: Vec<_> = self.candidates.iter_mut().collect();
        candidates.sort_by_key(|(id, _)| id.number.abs_diff(near.number));

        for (id, contents) in candidates {
            if window.unreadable().next().is_none() {
                break;
            }
            if contents.as_ref().is_some_and(|contents| !is_useful(contents, window)) {
                continue;
            }

            let content = read_remains(&upload.bucket, upload.folder, *id).await?;
            let entries: Vec<_> = intact_entries(&content)
                .filter(|entry| entry.header.lane == upload.folder.lane)
                .collect();
            let Some(pack) = PackRef::with_entries(*id, content.len(), &entries) else { continue };

            let contents = contents.insert(Vec::new());
            for batches in
                entries.chunk_by(|one, next| one.header.partition == next.header.partition)
            {
                let first = batches[0].header;
                let last = batches[batches.len() - 1].header;
                contents.push((first.partition, first.base_offset..last.next_offset()));

                let Some(pieces) = window.pieces.get_mut(&first.partition) else { continue };
                let start = pieces.partition_point(|piece| piece.extent.next <= first.base_offset);
                let end = pieces.partition_point(|piece| piece.extent.first < last.next_offset());
                for at in (start..end).rev() {
                    if pieces[at].is_unreadable() {
                        let found =
                            replace(pieces[at], pack, batches, &partitions[&first.partition]);
                        pieces.splice(at..=at, found);
                    }
                }
            }
        }
        Ok(())
    }
}

fn is_useful(contents: &Contents, window: &Window) -> bool {
    contents.iter().any(|(partition, offsets)| {
        let mut pieces = window.pieces.get(partition).into_iter().flatten();
        pieces.any(|piece| {
            piece.is_unreadable()
                && piece.extent.first < offsets.end
                && offsets.start < piece.extent.next
        })
    })
}

/// Returns the pieces that replace an unreadable one, given the partition's batches in a pack.
fn replace(lost: Piece, pack: PackRef, batches: &[IntactEntry<'_>], needed: &Needed) -> Vec<Piece> {
    let end = lost.extent.next;
    let mut next = lost.extent.first;
    let mut pieces = Vec::new();
    let mut previous: Option<&IntactEntry<'_>> = None;

    for entry in batches {
        let header = entry.header;
        let is_neighbor = |before: &&IntactEntry<'_>| {
            before.end() == entry.position && before.header.next_offset() <= next
        };
        // If two batches are adjacent in the pack, any offsets between them were compacted away before the upload, so
        // those offsets are not lost.
        if previous.replace(entry).filter(is_neighbor).is_some()
            && header.base_offset <= needed.compacted_end
        {
            next = next.max(header.base_offset);
        }

        // A batch must begin within the piece. The only exception is a piece that was trimmed to the log start offset,
        // which may fall in the middle of a batch.
        let begins_in_piece = header.base_offset >= next || next == needed.log_start;
        if !begins_in_piece || header.next_offset() <= next || header.next_offset() > end {
            continue;
        }
        pieces.extend(lost.unreadable_part(next..header.base_offset));
        let is_transactional = BatchFlags::of(entry.body()).is_transactional();
        let state = if is_transactional { PieceState::Undecided } else { PieceState::Readable };
        push_joined(&mut pieces, Piece { pack, extent: Extent::of(entry), state });
        next = header.next_offset();
    }

    pieces.extend(lost.unreadable_part(next..end));
    pieces
}

/// Adds a single-batch piece, merging it into the last piece if possible.
pub fn push_joined(pieces: &mut Vec<Piece>, piece: Piece) {
    if let Some(last) = pieces.last_mut()
        && last.pack == piece.pack
        && !last.is_unreadable()
        && last.extent.join(&piece.extent)
    {
        if piece.state == PieceState::Undecided {
            last.state = piece.state;
        }
        return;
    }
    pieces.push(piece);
}
