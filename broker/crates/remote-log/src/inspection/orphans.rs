//! Finds the folders that no lane owns any more.
//!
//! A lane that a recovery has started empty uses a new folder, and a lane that the recovered metadata did not know has
//! none. Their old folders serve only the restore points of earlier generations. Once those have expired, the folders
//! must go too, or an erasure would leave records behind in them.

use std::collections::BTreeSet;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::LaneId;

use crate::damage::Listing;
use crate::lineage::generation_of;
use crate::{Bucket, LaneFolder};

/// Lists the objects in all folders other than `owned`, if an earlier generation has written them. The folder of a lane
/// that has just been added is thus safe, even though no root is known for it yet.
pub async fn list(
    bucket: &Bucket,
    owned: &BTreeSet<LaneFolder>,
    generation: u64,
) -> Result<Vec<String>, BucketError> {
    let mut names = Vec::new();
    for lane in subfolders(bucket, "lanes", 10).await? {
        let Ok(lane) = u32::try_from(lane).map(LaneId) else { continue };
        for chain in subfolders(bucket, &format!("lanes/{lane}"), 16).await? {
            let folder = LaneFolder { lane, chain };
            if owned.contains(&folder) {
                continue;
            }

            let listing = Listing::load(bucket, folder).await?;
            if listing.objects().all(|(id, _)| generation_of(id) < generation) {
                names.extend(listing.objects().map(|(id, kind)| folder.name(id, kind)));
            }
        }
    }
    Ok(names)
}

/// The subfolders whose names are numbers with this radix.
async fn subfolders(bucket: &Bucket, folder: &str, radix: u32) -> Result<Vec<u64>, BucketError> {
    let listed = bucket.list(folder).await?;
    let number_of = |name: &str| u64::from_str_radix(name.strip_suffix('/')?, radix).ok();
    Ok(listed.iter().filter_map(|entry| number_of(&entry.name)).collect())
}
