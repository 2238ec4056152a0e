//! The first upload after an operator has accepted a loss of objects. `corelog_history::rewind` has the reason.
//!
//! The lost objects may have had records that the disks still have. The image lists those as
//! uploaded, so eviction would delete their last copy. A *rewind* moves each affected partition's
//! end in the history back, and later uploads store the records again.

use std::sync::Arc;

use corelog_base::io::bucket::BucketError;
use corelog_history::{LogStarts, Upload};

use super::scan::{Uploaded, publish};
use crate::format::tier::TierImage;
use crate::step::BucketAccess;

/// Whether the image may count on lost objects, so that no record may be evicted.
///
/// An accepted loss begins a generation, and the rewind begins that generation's renewal of the backup.
pub fn is_due(image: &TierImage, access: &BucketAccess) -> bool {
    let generation = image.renewal.map_or(image.backup.generation, |renewal| renewal.generation);
    access.bucket.has_lost_objects() && access.generation != Some(generation)
}

/// Lowers the ends of the history. The renewal in `image` then uploads all later batches, as after a change of a policy.
pub async fn run(
    mut upload: Upload,
    mut image: TierImage,
    generation: u64,
    starts: LogStarts,
) -> Result<Uploaded, BucketError> {
    assert!(image.renewal.is_some());

    let mut root = upload.load_root(image.root, generation).await?;
    let local_start = |partition| image.partition(partition).local_start;
    let rewound = corelog_history::rewind(&mut upload, image.root, &starts, local_start).await?;
    root.history = rewound.history;

    for (partition, listed) in &mut image.partitions {
        let end = rewound.ends.get(partition).copied().unwrap_or_default();
        listed.history_end = end.clamp(listed.local_start, listed.history_end);
    }
    publish(&mut upload, &mut image, &root).await?;
    Ok(Uploaded { image: Arc::new(image), point: None })
}
