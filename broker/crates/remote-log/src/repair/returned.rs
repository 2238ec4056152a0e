//! Replaces placeholders with the real extents when a lost root or catalog has become readable again. This is cheaper
//! than a search: no packs have to be downloaded, and the catalogs already record the transaction outcomes and
//! compaction holes.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::Offset;

use super::window::{Piece, Window};
use crate::{Catalog, ObjectRef, Root, Upload, confirmed};

/// Replaces the window's placeholders with the extents that `replaced` lists. `replaced` is a root that an earlier
/// repair could not read in full.
pub async fn fill(
    Upload { bucket, folder, .. }: &Upload,
    window: &mut Window,
    replaced: ObjectRef,
) -> Result<(), BucketError> {
    if !window.all().any(|(_, piece)| piece.pack.is_placeholder()) {
        return Ok(());
    }
    let Some(Root { remote_log, open: Some(open), .. }) =
        Root::find(bucket, *folder, replaced.id).await?
    else {
        return Ok(());
    };
    let open = BTreeMap::from_iter(open);

    // The end of each partition's previous extent, unless there is a lost catalog in between.
    let mut ends = BTreeMap::new();
    for stored in &remote_log {
        let Ok(catalog) = confirmed(async || Catalog::load(bucket, *folder, stored).await).await?
        else {
            ends.clear();
            continue;
        };
        let mut returned = Window::default();
        returned
            .add(&catalog, |partition, end| open.get(&partition).is_none_or(|first| end <= *first));

        for (partition, listed) in returned.pieces {
            let Some(pieces) = window.pieces.get_mut(&partition) else { continue };
            let mut is_used = false;
            for mut piece in listed {
                let offsets = piece.extent.first..piece.extent.next;
                if let Some(end) = ends.insert(partition, offsets.end) {
                    replace(pieces, end..offsets.start, None);
                }
                if piece.pack.is_placeholder() || !overlaps_placeholder(pieces, &offsets) {
                    continue;
                }
                is_used = true;

                // The placeholder may end in the middle of the extent, either because of a rewind or because a batch
                // was found later.
                let at = pieces.partition_point(|lost| lost.extent.next <= offsets.start);
                piece.extent.next = offsets.end.min(pieces[at].extent.next);
                let is_replaced = replace(pieces, offsets.start..piece.extent.next, Some(piece));
                if !is_replaced || piece.extent.next < offsets.end {
                    window.decided.entry(partition).or_default().push(offsets);
                }
            }
            if is_used {
                window.aborted.entry(partition).or_default().extend(catalog.aborted(partition));
            }
        }
    }
    Ok(())
}

fn overlaps_placeholder(pieces: &[Piece], offsets: &Range<Offset>) -> bool {
    let at = pieces.partition_point(|piece| piece.extent.next <= offsets.start);
    pieces[at..]
        .iter()
        .take_while(|piece| piece.extent.first < offsets.end)
        .any(|piece| piece.pack.is_placeholder())
}

/// Replaces these offsets with a piece or a hole. Returns false unless a single placeholder covers all of them.
fn replace(pieces: &mut Vec<Piece>, offsets: Range<Offset>, found: Option<Piece>) -> bool {
    let at = pieces.partition_point(|piece| piece.extent.next < offsets.end);
    let Some(&lost) = pieces.get(at) else { return false };
    if offsets.is_empty() || !lost.pack.is_placeholder() || lost.extent.first > offsets.start {
        return false;
    }

    let before = lost.unreadable_part(lost.extent.first..offsets.start);
    let after = lost.unreadable_part(offsets.end..lost.extent.next);
    pieces.splice(at..=at, [before, found, after].into_iter().flatten());
    true
}
