//! Distinguishes a lane's own objects from objects in the same folder that were written by a superseded cluster.
//!
//! Suppose a cluster is restored from root 40, while the original cluster went on to root 45. The two clusters assign
//! the same offsets to different records, so a repair must never list one of the other cluster's packs. Each generation
//! therefore has its own range of object numbers. The restored lane jumps to its new range, and remembers that it
//! skipped the numbers from 41 up to that range.

use corelog_base::io::bucket::BucketError;

use crate::damage::Listing;
use crate::{Bucket, LaneFolder, ObjectId};

const NUMBERS_PER_GENERATION: u64 = 1_000_000_000;
const SKIPS_MAX: usize = 256;

/// The ranges of object numbers that a lane has skipped. Each pair holds the first skipped number and the number at
/// which the lane continued.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SkippedNumbers(pub Vec<(u64, u64)>);

/// Identifies the objects that were written for a lane's root or for one of that root's predecessors.
#[derive(Clone, Debug)]
pub struct Lineage {
    pub folder: LaneFolder,
    /// Number of the root whose lineage this is.
    pub number: u64,
    pub skipped: SkippedNumbers,
}

impl SkippedNumbers {
    /// Returns the number for the upload that follows the root `last`.
    pub fn next_number(&mut self, last: u64, generation: u64) -> u64 {
        let first = generation.saturating_sub(1).saturating_mul(NUMBERS_PER_GENERATION) + 1;
        if first <= last + 1 {
            return last + 1;
        }

        self.0.push((last + 1, first));
        // If there are too many ranges, merge the oldest two. The numbers between them then count as skipped, which
        // only means that a repair cannot use those old packs.
        if self.0.len() > SKIPS_MAX {
            let (oldest, _) = self.0.remove(0);
            let (start, _) = &mut self.0[0];
            *start = oldest;
        }
        first
    }
}

impl Lineage {
    pub(crate) fn contains(&self, object: ObjectId) -> bool {
        let is_skipped = |(first, next): &(u64, u64)| (*first..*next).contains(&object.number);
        object.number <= self.number && !self.skipped.0.iter().any(is_skipped)
    }
}

/// The generation that has written an object. It is 1 for all objects from before cluster version 4.
pub(crate) fn generation_of(object: ObjectId) -> u64 {
    object.number.div_ceil(NUMBERS_PER_GENERATION)
}

/// Returns the latest generation that has written to these folders, even if that generation's claim and restore points
/// are lost.
///
/// # Errors
/// A bucket request fails.
pub async fn last_writer(
    bucket: &Bucket,
    folders: impl IntoIterator<Item = LaneFolder>,
) -> Result<u64, BucketError> {
    let mut generation = 0;
    for folder in folders {
        if let Some((newest, _)) = Listing::load(bucket, folder).await?.objects().next_back() {
            generation = generation.max(generation_of(newest));
        }
    }
    Ok(generation)
}
