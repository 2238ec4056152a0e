//! Claims: `claims/<generation>`. Only the cluster of the newest claim may write to the bucket and delete from it.
//!
//! A claim is created only if its name is free, so each generation has one owner. Claims are never deleted.

use corelog_base::codec::{DecodeError, fields};
use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::ClusterId;

use crate::Bucket;
use crate::names::{decode, encode};

const FOLDER: &str = "claims";
const CLAIM_TAG: u8 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claim {
    /// Counts from 1.
    pub generation: u64,
    pub owner: ClusterId,
    /// A random id from the first claim. All later ones descend from it, by restores or by copies of its disks.
    pub founder: ClusterId,
    /// Tells the claims of one owner apart, so that a repeated attempt recognizes its own.
    pub attempt: u64,
}

fields!(Claim { generation, owner, founder, attempt } if |claim| (1..1 << 32).contains(&claim.generation));

fn name(generation: u64) -> String {
    format!("{FOLDER}/{generation:08}")
}

impl Claim {
    /// # Errors
    /// The bytes are not the claim of this generation.
    pub fn decode(generation: u64, bytes: &[u8]) -> Result<Self, DecodeError> {
        let claim: Self = decode(CLAIM_TAG, generation, bytes)?;
        if claim.generation == generation { Ok(claim) } else { Err(DecodeError) }
    }

    /// Stores the claim. Returns false if another cluster has claimed its generation.
    ///
    /// # Errors
    /// The bucket fails. The claim may exist nevertheless.
    pub async fn create(&self, bucket: &Bucket) -> Result<bool, BucketError> {
        let content = encode(CLAIM_TAG, self.generation, self);
        bucket.create_or_compare(&name(self.generation), content.into()).await
    }
}

/// # Errors
/// The claim is missing or damaged, or the bucket fails.
pub async fn read(bucket: &Bucket, generation: u64) -> Result<Claim, BucketError> {
    let name = name(generation);
    let bytes = bucket.get(&name, None).await?;
    Claim::decode(generation, &bytes).map_err(|_| BucketError::damaged(&name))
}

/// The generation of the newest claim. 0 if the bucket was never used.
///
/// # Errors
/// The bucket fails.
pub async fn newest_generation(bucket: &Bucket) -> Result<u64, BucketError> {
    let listed = bucket.list(FOLDER).await?;
    Ok(listed.iter().filter_map(|object| object.name.parse().ok()).max().unwrap_or(0))
}

/// `None` if the bucket was never used.
///
/// # Errors
/// As [`read`].
pub async fn newest(bucket: &Bucket) -> Result<Option<Claim>, BucketError> {
    match newest_generation(bucket).await? {
        0 => Ok(None),
        generation => read(bucket, generation).await.map(Some),
    }
}
