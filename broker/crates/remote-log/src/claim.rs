//! Claims: `claims/<generation>`. Only the cluster that owns the newest claim may write to the bucket and delete from
//! it.
//!
//! A claim is created only if its name is free, so each generation has one owner. An intact claim is never deleted. An
//! object store may still lose a claim, so restore points serve as additional evidence of who the owner is.
//! `broker/testing/model/README.md` has the model.
//!
//! A cluster writes its lost claim again only if its newest restore point is there. Without that proof, the bucket may
//! be a directory that is not mounted, so an operator has to take it over.

use corelog_base::codec::{DecodeError, fields};
use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_base::io::time::Wall;
use corelog_protocol::ids::ClusterId;

use crate::damage::confirmed;
use crate::names::{decode, encode};
use crate::point::{self, PointId};
use crate::{Bucket, last_writer};

pub(crate) const FOLDER: &str = "claims";
const CLAIM_TAG: u8 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claim {
    /// The claim's generation, counting from 1.
    pub generation: u64,
    pub owner: ClusterId,
    /// A random id that the first claim chooses, and that all later claims keep. Every later owner descends from the
    /// first cluster, through a restore or a copy of its disks.
    pub founder: ClusterId,
    /// Distinguishes claims by the same owner, so that a retry recognizes its own claim.
    pub attempt: u64,
}

/// The result when an owner checks its claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    Owner,
    /// Another cluster has a claim or a restore point with this generation.
    Superseded {
        generation: u64,
    },
    /// The claim is missing or damaged, and the bucket shows no successor.
    Unclaimed,
}

fields!(Claim { generation, owner, founder, attempt } if |claim| (1..1 << 32).contains(&claim.generation));

fn name(generation: u64) -> String {
    format!("{FOLDER}/{generation:08}")
}

impl Claim {
    /// # Errors
    /// If the bytes are not this generation's claim.
    pub fn decode(generation: u64, bytes: &[u8]) -> Result<Self, DecodeError> {
        let claim: Self = decode(CLAIM_TAG, generation, bytes)?;
        if claim.generation == generation { Ok(claim) } else { Err(DecodeError) }
    }

    /// Checks whether the claim still holds. Also returns the newest restore point.
    ///
    /// # Errors
    /// If a bucket request fails.
    pub async fn check(&self, bucket: &Bucket) -> Result<(Standing, Option<PointId>), BucketError> {
        let newest_point = point::list(bucket).await?.last().map(|point| point.id);
        let generation =
            newest_generation(bucket).await?.max(newest_point.map_or(0, |id| id.generation));
        if generation > self.generation {
            return Ok((Standing::Superseded { generation }, newest_point));
        }

        let standing = match find(bucket, self.generation).await? {
            Some(stored) if (stored.owner, stored.founder) == (self.owner, self.founder) => {
                Standing::Owner
            }
            Some(Self { generation, .. }) => Standing::Superseded { generation },
            None => Standing::Unclaimed,
        };
        Ok((standing, newest_point))
    }

    /// Stores the claim again after a check has returned [`Standing::Unclaimed`]. Returns whether the claim was stored.
    ///
    /// Two conditions must hold: the bucket has this cluster's newest restore point, identified by `number` and `time`,
    /// and the bucket has no object from a later generation.
    ///
    /// # Errors
    /// If a bucket request fails.
    pub async fn rewrite(
        &self,
        bucket: &Bucket,
        number: u64,
        time: Wall,
    ) -> Result<bool, BucketError> {
        let id = PointId { generation: self.generation, number };
        let Some(own) = point::find(bucket, id).await?.filter(|point| point.time == time) else {
            return Ok(false);
        };
        if last_writer(bucket, own.lanes.iter().map(|lane| lane.folder)).await? > self.generation {
            return Ok(false);
        }

        // A damaged claim is deleted first. Another cluster cannot take the claim's name in the meantime, because it
        // would see our restore point and claim the next generation instead.
        let stored = confirmed(async || read(bucket, self.generation).await).await?;
        if stored.is_err_and(|error| error.kind == BucketErrorKind::Damaged) {
            bucket.delete(vec![name(self.generation).into()]).await?;
        }
        self.create(bucket).await
    }

    /// Stores the claim. Returns false if another cluster has claimed the same generation.
    ///
    /// # Errors
    /// If a bucket request fails. The claim may have been created anyway.
    pub async fn create(&self, bucket: &Bucket) -> Result<bool, BucketError> {
        let content = encode(CLAIM_TAG, self.generation, self);
        bucket.create_or_compare(&name(self.generation), content.into()).await
    }
}

/// # Errors
/// If the claim is missing or damaged, or a bucket request fails.
pub async fn read(bucket: &Bucket, generation: u64) -> Result<Claim, BucketError> {
    let name = name(generation);
    let bytes = bucket.get(&name, None).await?;
    Claim::decode(generation, &bytes).map_err(|_| BucketError::damaged(&name))
}

/// The generation of the newest claim, or 0 if the bucket was never used.
///
/// # Errors
/// If a bucket request fails.
pub async fn newest_generation(bucket: &Bucket) -> Result<u64, BucketError> {
    let listed = bucket.list(FOLDER).await?;
    Ok(listed.iter().filter_map(|object| object.name.parse().ok()).max().unwrap_or(0))
}

/// Returns the claim with this generation, or `None` if the claim is missing or damaged.
///
/// # Errors
/// If a bucket request fails.
pub async fn find(bucket: &Bucket, generation: u64) -> Result<Option<Claim>, BucketError> {
    Ok(confirmed(async || read(bucket, generation).await).await?.ok())
}
