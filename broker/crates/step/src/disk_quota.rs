//! Refuses new batches while a disk space quota is full. `corelog_health::disk_quotas` measures the usage.

use corelog_api::Refusal;
use corelog_api::refusal::Detail;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{DiskQuotaUse, QuotaEntity, QuotaKind};
use corelog_protocol::ids::PartitionId;

use crate::Cx;

/// The refusal for a full quota. It is not retriable, because a quota may stay full for days. Retries would fill the
/// producer's buffer and hold up the producer's other topics.
const FULL: Refusal = Refusal::new(
    ErrorCode::LimitReached,
    "the disk quota is full, so nothing was appended: delete records or raise the quota; see `corelog quota list`",
);

impl Cx<'_> {
    /// Returns the refusal for new records if the partition's topic is subject to a quota that is full.
    #[inline]
    pub fn disk_quota_refusal(&self, partition: PartitionId) -> Option<Refusal> {
        self.refusal_if_still_full(self.disk_quotas.full_quota_of(partition)?)
    }

    /// Compares the measured usage with the current limit, so that a raised or removed quota takes effect immediately.
    #[cold]
    fn refusal_if_still_full(&self, used: &DiskQuotaUse) -> Option<Refusal> {
        let entity = QuotaEntity::Topics(used.topics.clone());
        let limit = self.view.access().limit_of(&entity, QuotaKind::Disk)?;
        let topics = used.topics.to_string();
        (used.bytes >= limit).then(|| FULL.about(Detail::Topic(topics.as_str().into())))
    }
}
