//! Roots: the catalogs of a lane at one moment.

use corelog_base::codec::{DecodeError, fields};
use corelog_base::io::bucket::BucketError;

use crate::names::{decode, encode};
use crate::{Bucket, CatalogRef, LaneFolder, ObjectId, ObjectKind, ObjectRef};

const ROOT_TAG: u8 = 3;

/// Each list has its oldest catalog first.
///
/// A root lists every object with a lower number that a later root needs, since a lane has one upload at a time. The
/// deletion of objects relies on that.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Root {
    pub history: Vec<CatalogRef>,
    pub backup: Vec<CatalogRef>,
    /// The part that is uploaded so far of a backup that will replace `backup`.
    pub next_backup: Vec<CatalogRef>,
}

fields!(Root { history, backup, next_backup });

impl Root {
    /// # Errors
    /// The bytes are not those of this root.
    pub fn decode(id: ObjectId, bytes: &[u8]) -> Result<Self, DecodeError> {
        decode(ROOT_TAG, id.nonce, bytes)
    }

    pub(crate) fn encode(&self, id: ObjectId) -> Vec<u8> {
        encode(ROOT_TAG, id.nonce, self)
    }

    /// Reads a root. That of a lane which has uploaded nothing is empty, and so is one whose loss is accepted.
    ///
    /// # Errors
    /// The root is missing or damaged, or the bucket fails.
    pub async fn load(
        bucket: &Bucket,
        folder: LaneFolder,
        root: Option<ObjectRef>,
    ) -> Result<Self, BucketError> {
        let Some(root) = root.filter(|root| !bucket.is_lost(*root)) else {
            return Ok(Self::default());
        };

        let bytes = folder.get(bucket, root, ObjectKind::Root).await?;
        let damaged = |_| BucketError::damaged(&folder.name(root.id, ObjectKind::Root));
        Ok(Self::decode(root.id, &bytes).map_err(damaged)?.without_lost(bucket))
    }

    pub(crate) fn without_lost(mut self, bucket: &Bucket) -> Self {
        for catalogs in [&mut self.history, &mut self.backup, &mut self.next_backup] {
            catalogs.retain(|catalog| !bucket.is_lost(catalog.object));
        }
        self
    }

    pub(crate) fn catalogs(&self) -> impl Iterator<Item = &CatalogRef> {
        self.history.iter().chain(&self.backup).chain(&self.next_backup)
    }
}
