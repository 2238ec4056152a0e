//! The settings of a new topic.

use corelog::{Cleanup, CleanupPolicy, TopicChanges, TopicSettings};

/// Applies the settings that a user has given to the defaults of their policy.
pub fn new_settings(partitions: u32, given: TopicChanges) -> TopicSettings {
    let cleanup = Cleanup::default().with(given.cleanup);
    let defaults = match cleanup.policy {
        CleanupPolicy::Delete | CleanupPolicy::CompactDelete => TopicSettings::new(partitions),
        CleanupPolicy::Compact => TopicSettings::compacted(partitions),
        CleanupPolicy::Queue => TopicSettings::queue(partitions),
    };
    // In the protocol, unlimited retention is an absent value.
    TopicSettings {
        retention_ms: given.retention_ms.or(defaults.retention_ms).filter(|&ms| ms > 0),
        retention_bytes: given.retention_bytes.filter(|&bytes| bytes > 0),
        cleanup,
        ..defaults
    }
}
