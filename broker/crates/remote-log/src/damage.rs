//! Reads objects that may be missing or damaged. A single bad response from the object store proves nothing, so each
//! read here is retried before it counts as failed.

use std::collections::BTreeMap;

use bytes::Bytes;
use corelog_base::bit_flip;
use corelog_base::io::bucket::{BucketError, BucketErrorKind, ListedObject};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};

use crate::{Bucket, LaneFolder, ObjectId, ObjectKind, ObjectRef, names};

const READS_MAX: usize = 3;

/// The sizes of the objects in a folder. A listing may be stale, so an unlisted object may still exist. Only a read can
/// confirm that it is missing.
pub(crate) struct Listing(BTreeMap<(ObjectId, ObjectKind), u64>);

/// A batch whose checksums are valid.
#[derive(Clone, Copy, Debug)]
pub struct IntactEntry<'a> {
    pub header: EntryHeader,
    /// The whole entry. `position` is the entry's start in the pack.
    pub bytes: &'a [u8],
    pub position: u32,
}

impl Listing {
    pub async fn load(bucket: &Bucket, folder: LaneFolder) -> Result<Self, BucketError> {
        let size_of = |object: ListedObject| Some((names::parse(&object.name)?, object.bytes));
        let mut sizes = BTreeMap::new();
        bucket
            .list_pages(&folder.path(), |page| sizes.extend(page.into_iter().filter_map(size_of)))
            .await?;
        Ok(Self(sizes))
    }

    pub fn has(&self, object: ObjectRef, kind: ObjectKind) -> bool {
        self.0.get(&(object.id, kind)) == Some(&object.bytes.into())
    }

    /// Returns all objects, oldest first.
    pub fn objects(&self) -> impl DoubleEndedIterator<Item = (ObjectId, ObjectKind)> {
        self.0.keys().copied()
    }

    pub fn newest_first(&self, wanted: ObjectKind) -> impl Iterator<Item = ObjectId> {
        self.objects().rev().filter_map(move |(id, kind)| (kind == wanted).then_some(id))
    }
}

/// Retries a read that found the object missing or damaged.
///
/// # Errors
/// The outer error is a failed bucket request, and the inner one a defect in the object.
pub async fn confirmed<T>(
    read: impl AsyncFn() -> Result<T, BucketError>,
) -> Result<Result<T, BucketError>, BucketError> {
    let mut count = 1;
    loop {
        match read().await {
            Err(error) if error.kind == BucketErrorKind::Unavailable => return Err(error),
            Err(_) if count < READS_MAX => count += 1,
            result => return Ok(result),
        }
    }
}

/// Reads as much of a pack as exists. The result is empty if the pack is missing.
pub(crate) async fn read_remains(
    bucket: &Bucket,
    folder: LaneFolder,
    pack: ObjectId,
) -> Result<Bytes, BucketError> {
    let name = folder.name(pack, ObjectKind::Pack);
    let mut best = Bytes::new();
    let mut best_bytes = 0;

    for _ in 0..READS_MAX {
        let Ok(content) = confirmed(async || bucket.get(&name, None).await).await? else { break };
        let intact_bytes: usize = intact_entries(&content).map(|entry| entry.bytes.len()).sum();
        if intact_bytes == content.len() {
            return Ok(content);
        }
        if intact_bytes >= best_bytes {
            best = content;
            best_bytes = intact_bytes;
        }
    }
    Ok(best)
}

/// Iterates over the intact batches in these bytes of a pack. The bytes must begin with an entry.
///
/// Only an entry's header says where the next entry begins. A single flipped bit in a header is corrected, but worse
/// damage ends the iteration. Searching for the next valid header would be unsafe, because a client could have embedded
/// forged entries in its record values, and those entries could name any partition (I34). The only other way to locate
/// entries in a pack is through a catalog's extents.
pub fn intact_entries(pack: &[u8]) -> impl Iterator<Item = IntactEntry<'_>> {
    let decode = |bytes: &[u8]| EntryHeader::decode(bytes).ok();
    let mut next = 0;
    std::iter::from_fn(move || {
        loop {
            let position = next as u32;
            let rest = pack.get(next..)?;
            let stored: [u8; ENTRY_HEADER_BYTES] = *rest.first_chunk()?;
            let Some(header) = decode(&stored) else {
                // The header is damaged, so a reader could not verify the entry. Skip it. If only one bit is wrong, the
                // corrected header still says where the next entry begins.
                next += bit_flip::correct(stored, decode)?.entry_bytes();
                continue;
            };

            let bytes = rest.get(..header.entry_bytes())?;
            next += bytes.len();
            let entry = IntactEntry { header, bytes, position };
            let is_intact = header.check_body(entry.body()).is_ok() || header.is_lost(entry.body());
            if is_intact && header.kind == EntryKind::Batch {
                return Some(entry);
            }
        }
    })
}

impl IntactEntry<'_> {
    pub fn body(&self) -> &[u8] {
        &self.bytes[ENTRY_HEADER_BYTES..][..self.header.body_len as usize]
    }

    pub(crate) fn end(&self) -> u32 {
        self.position + self.bytes.len() as u32
    }
}
