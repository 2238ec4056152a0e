//! Restores a simulated bucket, and starts a single broker on the result.

use corelog_base::io::disk::{DirectoryId, DiskPath};
use corelog_base::io::time::Wall;
use corelog_protocol::ids::{ClusterId, Incarnation};
use corelog_restore::{Output, Request, RestoreError, Restored, RestoredFile};
use corelog_shard::ShardConfig;

use crate::bucket::{BUCKET_URL, SimBucket};
use crate::cluster::Cluster;
use crate::scene::Files;

struct Disk(Files);

impl Output for Disk {
    fn write(&mut self, directory: DirectoryId, file: RestoredFile) -> Result<(), String> {
        self.0.insert(DiskPath { directory, relative: file.path }, file.content);
        Ok(())
    }
}

/// A request for a read-only restore of the latest restore point.
pub fn request(now: Wall) -> Request {
    Request {
        cluster: ClusterId(0x5eed_0000 + now.0 as u128),
        incarnation: Incarnation(77),
        seed: now.0 as u64,
        ..Request::read_only(BUCKET_URL, now)
    }
}

/// # Errors
/// Fails if the restore is rejected.
pub fn restore_files(
    bucket: &SimBucket,
    request: &Request,
) -> Result<(Files, Restored), RestoreError> {
    let mut disk = Disk(Files::new());
    let restored = bucket
        .run(request.now, async |link| corelog_restore::restore(&link, request, &mut disk).await)?;
    Ok((disk.0, restored))
}

/// Returns a single-broker cluster that has just started. `config` adjusts its settings.
///
/// # Errors
/// Fails if the restore is rejected.
pub fn restore(
    bucket: &SimBucket,
    request: &Request,
    config: impl Fn(&mut ShardConfig) + 'static,
) -> Result<(Cluster, Restored), RestoreError> {
    let (files, restored) = restore_files(bucket, request)?;

    let (id, incarnation, metadata) =
        (request.cluster, request.incarnation, restored.metadata.clone());
    let cluster = Cluster::single(files, bucket.clone(), request.now, move |shard| {
        (shard.cluster, shard.files_cluster, shard.incarnation) = (id, id, incarnation);
        shard.recovered_metadata = Some(metadata.clone());
        config(shard);
    });
    Ok((cluster, restored))
}
