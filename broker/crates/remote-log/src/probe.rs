//! Before a bucket is attached, each broker proves that it has access, and then leaves a marker:
//! `probes/<cluster>-<attempt>/<broker>`. The controller waits until it sees every broker's marker. That proves that
//! all brokers use the same bucket.

use bytes::Bytes;
use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_protocol::ids::{BrokerId, ClusterId};

use crate::{Bucket, claim};

/// The markers of one attempt to attach a bucket.
#[derive(Clone, Debug)]
pub struct Probe {
    bucket: Bucket,
    folder: String,
}

impl Probe {
    pub fn new(bucket: Bucket, cluster: ClusterId, attempt: u64) -> Self {
        Self { bucket, folder: format!("probes/{:032x}-{attempt}", cluster.0) }
    }

    /// Tries every kind of request on a test object, then writes the broker's marker.
    ///
    /// # Errors
    /// The first request that failed or had the wrong effect.
    pub async fn run(self, broker: BrokerId, nonce: u64) -> Result<(), BucketError> {
        let Self { bucket, folder } = &self;
        let name = format!("{folder}/test-{nonce:016x}");
        let content = Bytes::from(name.clone());
        let wrong = |cause: &str| Err(BucketError::new(BucketErrorKind::Unavailable, &name, cause));

        bucket.create_or_compare(&name, content.clone()).await?;
        match bucket.create(&name, Bytes::from_static(b"second")).await {
            Ok(()) => {
                return wrong("the store ignores the condition `If-None-Match`, which claims need");
            }
            // A store that ignores the condition may still refuse a second write, for example to limit its rate.
            Err(error) if error.kind != BucketErrorKind::Exists => return Err(error),
            Err(_) => {}
        }
        if bucket.get(&name, Some(1..5)).await? != content[1..5] {
            return wrong("the store returned different bytes from those written");
        }

        bucket.delete(vec![name.as_str().into()]).await?;
        let listed = bucket.list(folder).await?;
        if listed.iter().any(|object| name.ends_with(&format!("/{}", object.name))) {
            return wrong("the store still lists the object after its deletion");
        }

        // A repair must be able to tell that an object is gone. S3 hides that from a user who may not list the bucket.
        if let Err(error) = bucket.get(&name, None).await
            && error.kind != BucketErrorKind::Missing
        {
            let advice = "on S3, allow `s3:ListBucket` without a condition";
            return wrong(&format!(
                "a deleted object is not reported as missing ({}): {advice}",
                error.cause
            ));
        }

        bucket.put(&format!("{folder}/{broker}"), vec![content]).await
    }

    /// Returns the brokers that have not written their marker yet.
    ///
    /// # Errors
    /// A bucket request fails.
    pub async fn missing(&self, mut brokers: Vec<BrokerId>) -> Result<Vec<BrokerId>, BucketError> {
        let markers = self.bucket.list(&self.folder).await?;
        brokers.retain(|broker| markers.iter().all(|marker| *marker.name != broker.to_string()));
        Ok(brokers)
    }

    /// # Errors
    /// A bucket request fails.
    pub async fn remove_markers(&self) -> Result<(), BucketError> {
        let markers = self.bucket.list(&self.folder).await?;
        let names = markers.iter().map(|marker| format!("{}/{}", self.folder, marker.name).into());
        self.bucket.delete(names.collect()).await
    }
}

/// Checks that this broker can still read the claimed bucket, and also write to it if this cluster is the owner.
///
/// # Errors
/// The first request that failed.
pub async fn check_access(
    bucket: Bucket,
    generation: u64,
    is_owner: bool,
) -> Result<(), BucketError> {
    claim::read(&bucket, generation).await?;
    if !is_owner {
        return Ok(());
    }

    // The test object may exist from an earlier check. An "already exists" error still proves write access, because an
    // object store checks the permission before it checks whether the object exists.
    match bucket.create("probes/access", Bytes::from_static(b"access")).await {
        Err(error) if error.kind != BucketErrorKind::Exists => Err(error),
        _ => Ok(()),
    }
}

/// Whether a probe deliberately provokes this error in a healthy bucket.
pub(crate) fn is_expected(error: &BucketError) -> bool {
    error.name.starts_with("probes/")
        && matches!(error.kind, BucketErrorKind::Exists | BucketErrorKind::Missing)
}
