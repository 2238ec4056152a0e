//! Quotas, and the creators of topics. The partition quota is checked when a command is applied. The shards enforce all
//! other quotas.

use std::sync::Arc;

use corelog_base::limits::ACCESS_BYTES_MAX;
use corelog_protocol::access::{Pattern, Principal, Quota, QuotaEntity, QuotaKind};
use corelog_protocol::ids::TopicId;

use super::edit::encoded_bytes;
use super::{AccessError, AccessTable};

impl AccessTable {
    /// Returns an identity's own limit if it has one, and the default limit otherwise. `None` means unlimited.
    pub fn limit(&self, principal: &Principal, kind: QuotaKind) -> Option<u64> {
        let limit_of = |user: Principal| self.limit_of(&user.into(), kind);
        limit_of(principal.clone()).or_else(|| limit_of(Principal::everyone()))
    }

    /// The limit that is set for exactly this entity.
    pub fn limit_of(&self, entity: &QuotaEntity, kind: QuotaKind) -> Option<u64> {
        let quotas = self.quotas.get(entity)?;
        quotas.iter().find(|quota| quota.kind == kind).map(|quota| quota.limit)
    }

    pub fn has_quotas(&self) -> bool {
        !self.quotas.is_empty()
    }

    /// The topic pattern and limit of each disk space quota.
    pub fn disk_quotas(&self) -> impl Iterator<Item = (&Pattern, u64)> {
        let lowest = QuotaEntity::Topics(Pattern::Literal("".into()));
        let quotas = self.quotas.range(lowest..).flat_map(|(_, quotas)| quotas.iter());
        quotas.filter_map(|quota| Some((quota.entity.topics()?, quota.limit)))
    }

    /// All quotas, by entity and then by kind.
    pub fn quotas(&self) -> impl Iterator<Item = &Quota> {
        self.quotas.values().flat_map(|quotas| quotas.iter())
    }

    /// Sets a quota, or removes it if `limit` is `None`.
    pub(super) fn put_quota(&mut self, entity: &QuotaEntity, kind: QuotaKind, limit: Option<u64>) {
        let mut quotas = self.quotas.get(entity).map_or(Vec::new(), |quotas| quotas.to_vec());
        if let Some(at) = quotas.iter().position(|quota| quota.kind == kind) {
            self.stored_bytes -= encoded_bytes(&quotas.remove(at));
        }
        if let Some(limit) = limit {
            let quota = Quota { entity: entity.clone(), kind, limit };
            self.stored_bytes += encoded_bytes(&quota);
            quotas.push(quota);
            quotas.sort();
        }
        if quotas.is_empty() {
            self.quotas.remove_mut(entity);
        } else {
            self.quotas.insert_mut(entity.clone(), Arc::new(quotas));
        }
    }

    /// The existing topics that a principal has created, sorted.
    pub(crate) fn topics_created_by(&self, creator: &Principal) -> &[TopicId] {
        self.created.get(creator).map_or(&[], |topics| topics.as_slice())
    }

    /// Returns the creator of a topic, or `None` if the topic was created by a broker, by a holder of the cluster key,
    /// or by a user who has since been deleted.
    pub(crate) fn creator_of(&self, topic: TopicId) -> Option<&Principal> {
        let found = self.created.iter().find(|(_, topics)| topics.binary_search(&topic).is_ok());
        found.map(|(creator, _)| creator)
    }

    /// Returns a copy of the table that records a new topic's creator. The version is unchanged, because no access
    /// decision is affected.
    pub(crate) fn with_creator(
        &self,
        creator: &Principal,
        topic: TopicId,
    ) -> Result<Self, AccessError> {
        if !self.is_initialized() {
            return Err(AccessError::NotInitialized);
        }
        let mut next = self.clone();
        let mut topics = [self.topics_created_by(creator), &[topic]].concat();
        topics.sort();
        next.put_created(creator, topics);
        if next.stored_bytes > ACCESS_BYTES_MAX { Err(AccessError::Full) } else { Ok(next) }
    }

    /// Forgets the creator of a deleted topic.
    pub(crate) fn forget_topic(&mut self, topic: TopicId) {
        let Some(creator) = self.creator_of(topic).cloned() else { return };
        let mut topics = self.topics_created_by(&creator).to_vec();
        topics.retain(|other| *other != topic);
        self.put_created(&creator, topics);
    }

    /// Replaces the list of a creator's topics. An empty list removes the creator.
    pub(super) fn put_created(&mut self, creator: &Principal, topics: Vec<TopicId>) {
        if let Some(before) = self.created.get(creator) {
            self.stored_bytes -= encoded_bytes(creator) + encoded_bytes(&**before);
        }
        if topics.is_empty() {
            self.created.remove_mut(creator);
        } else {
            self.stored_bytes += encoded_bytes(creator) + encoded_bytes(&topics);
            self.created.insert_mut(creator.clone(), Arc::new(topics));
        }
    }
}
