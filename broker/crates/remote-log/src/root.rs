//! Roots: the catalogs of a lane at one moment.

use corelog_base::codec::{DecodeError, Field, Reader, Writer, fields};
use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::damage::confirmed;
use crate::names::{decode, encode};
use crate::{Bucket, CatalogRef, LaneFolder, ObjectId, ObjectKind, ObjectRef};

const ROOT_TAG: u8 = 3;

/// A lane's lists of catalogs, each ordered oldest first.
///
/// A lane runs one upload at a time, and each root builds on the previous one. So once a root has dropped an older
/// object, later roots will not reference that object either. The sweep relies on this when it deletes the object. The
/// exception is a repair, which may reference dropped objects again. Sweeps therefore wait until a restore point
/// includes the repaired root.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Root {
    pub remote_log: Vec<CatalogRef>,
    pub backup: Vec<CatalogRef>,
    /// The catalogs that a running renewal has uploaded so far. They replace `backup` when the renewal completes.
    pub next_backup: Vec<CatalogRef>,
    /// For each partition, the first offset of a transaction that was still open, or whose abort marker was not
    /// uploaded yet. From this offset on, the catalogs' aborted ranges may be incomplete. `None` before cluster version
    /// 4, because the older encoding ends before this field.
    pub open: Option<Vec<(PartitionId, Offset)>>,
    /// Nonces of the remote log packs that the last repair could not recover.
    pub unreadable: Vec<u64>,
    /// Catalogs that a repair removed from the other lists. Until the backup renewal is complete, these catalogs may
    /// hold the last copy of a batch that is corrupt on disk.
    pub spare: Vec<CatalogRef>,
    /// Earlier roots that a repair had to replace because the root or some of its catalogs were lost. These roots are
    /// remembered because the lost objects may be put back. A later repair can then use the roots to fill the
    /// placeholders.
    pub replaced: Vec<ObjectRef>,
    /// Intact batches that count as lost because their transaction outcome is lost. Their packs are never swept.
    pub withheld: Vec<PackOffsets>,
    /// Lost records that expired before an operator accepted their loss.
    pub expired_losses: Vec<PackOffsets>,
    /// Set if a repair may have put packs with erased data back into the catalogs. Repacks then behave as they do for
    /// an erasure.
    pub owes_erasure: bool,
}

/// A range of one partition's offsets, together with the pack that holds or held them. The root uses this for batches
/// that the catalogs no longer associate with that pack: withheld batches, and lost records that have expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PackOffsets {
    pub pack: ObjectRef,
    pub partition: PartitionId,
    pub first: Offset,
    pub next: Offset,
}

fields!(PackOffsets { pack, partition, first, next } if |loss| loss.first < loss.next);

impl Field for Root {
    fn write(&self, writer: &mut Writer) {
        writer.put(&self.remote_log);
        writer.put(&self.backup);
        writer.put(&self.next_backup);
        if let Some(open) = &self.open {
            writer.put(open);
            writer.put(&self.unreadable);
            writer.put(&self.spare);
            writer.put(&self.replaced);
            writer.put(&self.withheld);
            writer.put(&self.expired_losses);
            writer.put(&self.owes_erasure);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut root = Self {
            remote_log: reader.get()?,
            backup: reader.get()?,
            next_backup: reader.get()?,
            ..Self::default()
        };
        if !reader.is_at_end() {
            root.open = Some(reader.get()?);
            root.unreadable = reader.get()?;
            root.spare = reader.get()?;
            root.replaced = reader.get()?;
            root.withheld = reader.get()?;
            root.expired_losses = reader.get()?;
            root.owes_erasure = reader.get()?;
        }
        Ok(root)
    }
}

impl Root {
    /// # Errors
    /// The bytes are not a valid encoding of this root.
    pub fn decode(id: ObjectId, bytes: &[u8]) -> Result<Self, DecodeError> {
        decode(ROOT_TAG, id.nonce, bytes)
    }

    pub(crate) fn encode(&self, id: ObjectId) -> Vec<u8> {
        encode(ROOT_TAG, id.nonce, self)
    }

    /// Reads a root. Returns an empty root if the lane has not uploaded anything.
    ///
    /// # Errors
    /// The root is missing or damaged, or a bucket request fails.
    pub async fn load(
        bucket: &Bucket,
        folder: LaneFolder,
        root: Option<ObjectRef>,
    ) -> Result<Self, BucketError> {
        let Some(root) = root else {
            return Ok(Self::default());
        };

        let bytes = folder.get(bucket, root, ObjectKind::Root).await?;
        let damaged = |_| BucketError::damaged(&folder.name(root.id, ObjectKind::Root));
        Self::decode(root.id, &bytes).map_err(damaged)
    }

    pub(crate) fn catalogs(&self) -> impl Iterator<Item = &CatalogRef> {
        self.remote_log.iter().chain(&self.backup).chain(&self.next_backup)
    }

    /// Reads a root of unknown size. Returns `None` if it is missing or damaged.
    pub(crate) async fn find(
        bucket: &Bucket,
        folder: LaneFolder,
        id: ObjectId,
    ) -> Result<Option<Self>, BucketError> {
        let name = folder.name(id, ObjectKind::Root);
        let read = async || {
            Self::decode(id, &bucket.get(&name, None).await?)
                .map_err(|_| BucketError::damaged(&name))
        };
        Ok(confirmed(read).await?.ok())
    }
}
