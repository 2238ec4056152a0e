//! Roots: the catalogs of a lane at one moment.

use corelog_base::codec::{DecodeError, Field, Reader, Writer, fields};
use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::damage::confirmed;
use crate::names::{decode, encode};
use crate::{Bucket, CatalogRef, LaneFolder, ObjectId, ObjectKind, ObjectRef};

const ROOT_TAG: u8 = 3;

/// Each list has its oldest catalog first.
///
/// A root lists every object with a lower number that a later root needs, since a lane has one upload at a time. The
/// deletion of objects relies on that. Only a repair lists other objects, and no sweep runs until a point has its root.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Root {
    pub history: Vec<CatalogRef>,
    pub backup: Vec<CatalogRef>,
    /// The part that is uploaded so far of a backup that will replace `backup`.
    pub next_backup: Vec<CatalogRef>,
    /// The first offset of each partition whose transaction may have aborted without a range in the
    /// catalogs. `None` before cluster version 4, whose roots end here.
    pub open: Option<Vec<(PartitionId, Offset)>>,
    /// The nonces of the packs in the history that the last repair could not make up for.
    pub unreadable: Vec<u64>,
    /// Catalogs that a repair has taken off the other lists. Until the renewal is complete, they may
    /// have the last copy of a batch that is corrupt on the disks.
    pub spare: Vec<CatalogRef>,
    /// The roots whose loss, or that of their catalogs, has left placeholders. They may be put back.
    pub replaced: Vec<ObjectRef>,
    /// Intact batches that count as lost, since their outcome is. No sweep takes their packs.
    pub withheld: Vec<PackOffsets>,
    /// Lost records that have expired before an operator has accepted their loss.
    pub expired_losses: Vec<PackOffsets>,
    /// A repair may have listed erased bytes again, so repacks work as for an erasure.
    pub owes_erasure: bool,
}

/// Some offsets in a pack that no catalog lists there.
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
        writer.put(&self.history);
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
            history: reader.get()?,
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
    /// The bytes are not those of this root.
    pub fn decode(id: ObjectId, bytes: &[u8]) -> Result<Self, DecodeError> {
        decode(ROOT_TAG, id.nonce, bytes)
    }

    pub(crate) fn encode(&self, id: ObjectId) -> Vec<u8> {
        encode(ROOT_TAG, id.nonce, self)
    }

    /// Reads a root. That of a lane which has uploaded nothing is empty.
    ///
    /// # Errors
    /// The root is missing or damaged, or the bucket fails.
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
        self.history.iter().chain(&self.backup).chain(&self.next_backup)
    }

    /// Reads a root of unknown size. `None` if it is missing or damaged.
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
