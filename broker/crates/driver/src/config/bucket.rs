//! The `[bucket]` settings. The metadata has the cluster-wide ones, which `corelog bucket attach` changes.

use corelog_log::BucketConfig;
use corelog_object_store::Location;

use super::{Config, ConfigError, fail};

impl Config {
    /// Whether this cluster member may form a new cluster only if the bucket has no restore points. The brokers of an
    /// in-process cluster start one after the other, so none of them can wait for that.
    pub(crate) fn checks_bucket_before_founding(&self) -> bool {
        !self.bucket.url.is_empty() && !self.cluster.brokers.is_empty() && !self.lists_all_brokers
    }

    pub(super) fn check_bucket(&self) -> Result<(), ConfigError> {
        let BucketConfig { url, restore, .. } = &self.bucket;
        if !url.is_empty() {
            Location::parse(url)
                .map_err(|error| ConfigError(format!("`bucket.url` is not usable: {error}.")))?;
        }
        if *restore && (url.is_empty() || self.cluster.id.is_empty()) {
            let sentence = "`bucket.restore` needs `bucket.url`, and a `cluster.id` that has never used that bucket.";
            return fail(sentence);
        }
        Ok(())
    }
}
