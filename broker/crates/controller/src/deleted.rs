//! Deleted topics during their grace period, and the order in which they are purged when a resource runs short.
//!
//! Clients cannot see a deleted topic, and its name is free. Its partitions stay in their lanes, so an admin can
//! undelete it. A purge ends the grace period and releases the data. `state/deletion.rs` has the transitions, and
//! `purging.rs` decides when a purge is due.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_base::account::Account;
use corelog_base::codec::variants;
use corelog_base::io::time::Wall;
use corelog_protocol::access::Principal;
use corelog_protocol::ids::TopicId;
use rpds::RedBlackTreeMapSync;

use crate::access::encoded_bytes;
use crate::state::Resource;
use crate::topic::Topic;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeletedTopic {
    pub topic: Arc<Topic>,
    /// The metadata version of the deletion. Unlike `deleted_at`, it orders deletions even if a clock was wrong.
    pub version: u64,
    pub deleted_at: Wall,
    /// The end of the grace period.
    pub expires_at: Wall,
    /// The account that held the topic, or `Unknown` if an admin created it. An undelete charges this account again.
    pub holder: Account,
    /// The principal whose partition quota the topic counted against.
    pub creator: Option<Principal>,
}

impl DeletedTopic {
    /// How much of a limit of the metadata this topic takes up.
    pub(crate) fn amount(&self, resource: Resource) -> usize {
        match resource {
            Resource::Topics => 1,
            Resource::Partitions => self.topic.assignments.len(),
            // The fields that only a deleted topic has count as configs, so they do not raise the largest snapshot size.
            Resource::ConfigBytes => {
                let times_bytes = 3 * size_of::<u64>();
                let creator_bytes = 1 + self.creator.as_ref().map_or(0, encoded_bytes);
                self.topic.config_bytes()
                    + times_bytes
                    + encoded_bytes(&self.holder)
                    + creator_bytes
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PurgeReason {
    Requested,
    /// The grace period has ended.
    Expired,
    /// The topic has no records, and the metadata is close to one of its limits.
    Empty,
    /// A disk that stores the topic's records is low on space.
    DiskSpace,
    /// Live topics need the topic's place within the limits on topics, partitions or configs.
    MetadataLimit,
}

impl PurgeReason {
    /// If the purge discards records that the operator expects to be kept, returns the cause as a clause.
    pub fn early_cause(self) -> Option<&'static str> {
        match self {
            Self::Requested | Self::Expired | Self::Empty => None,
            Self::DiskSpace => Some("a disk is low on space"),
            Self::MetadataLimit => {
                Some("the cluster has reached its limit of topics, partitions or configs")
            }
        }
    }
}

variants!(PurgeReason {
    1 => Requested,
    2 => Expired,
    3 => Empty,
    4 => DiskSpace,
    5 => MetadataLimit,
});

/// A purge that a command has caused.
#[derive(Clone, Debug)]
pub struct Purge {
    pub deleted: Arc<DeletedTopic>,
    pub reason: PurgeReason,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeletedTopics {
    by_id: RedBlackTreeMapSync<TopicId, Arc<DeletedTopic>>,
    /// The sum of [`DeletedTopic::amount`] for each resource.
    totals: [usize; Resource::ALL.len()],
}

impl DeletedTopics {
    pub(crate) fn insert(&mut self, deleted: DeletedTopic) {
        for resource in Resource::ALL {
            self.totals[resource as usize] += deleted.amount(resource);
        }
        self.by_id.insert_mut(deleted.topic.id, Arc::new(deleted));
    }

    pub fn get(&self, id: TopicId) -> Option<&DeletedTopic> {
        self.by_id.get(&id).map(Arc::as_ref)
    }

    /// The deleted topics, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = &DeletedTopic> {
        self.starting_at(TopicId(0))
    }

    pub fn starting_at(&self, first: TopicId) -> impl Iterator<Item = &DeletedTopic> {
        self.by_id.range(first..).map(|(_, deleted)| &**deleted)
    }

    pub fn count(&self) -> usize {
        self.by_id.size()
    }

    pub(crate) fn total(&self, resource: Resource) -> usize {
        self.totals[resource as usize]
    }

    /// Chooses the topics to purge in order to free `needed` units of a resource, of which each topic uses `amount_of`.
    ///
    /// Each choice falls on the tenant whose deleted topics use the most, then on its account that uses the most, and
    /// then on that account's oldest deletion. So a client that keeps creating and deleting topics cannot push out
    /// an account that uses less than it does.
    pub(crate) fn choose_for_purge(
        &self,
        needed: u64,
        amount_of: impl Fn(&DeletedTopic) -> u64,
    ) -> Vec<TopicId> {
        let mut candidates: Vec<_> = self
            .iter()
            .map(|deleted| Candidate { deleted, amount: amount_of(deleted), owner_amount: 0 })
            .filter(|candidate| candidate.amount > 0)
            .collect();
        candidates.sort_by_key(|candidate| candidate.deleted.version);
        sort_by_largest_owner(&mut candidates, Account::clone);
        sort_by_largest_owner(&mut candidates, Account::tenant);

        let mut chosen = Vec::new();
        let mut freed: u64 = 0;
        for candidate in candidates {
            if freed >= needed {
                break;
            }
            freed = freed.saturating_add(candidate.amount);
            chosen.push(candidate.deleted.topic.id);
        }
        chosen
    }

    pub(crate) fn remove(&mut self, id: TopicId) -> Option<Arc<DeletedTopic>> {
        let deleted = Arc::clone(self.by_id.get(&id)?);
        self.by_id.remove_mut(&id);
        for resource in Resource::ALL {
            self.totals[resource as usize] -= deleted.amount(resource);
        }
        Some(deleted)
    }
}

struct Candidate<'a> {
    deleted: &'a DeletedTopic,
    amount: u64,
    /// What the topic's owner still uses once its earlier candidates are purged.
    owner_amount: u64,
}

/// Interleaves the owners' candidates so that each next one belongs to the owner that uses the most at that point. The
/// order within an owner stays the same.
fn sort_by_largest_owner<Owner: Ord>(
    candidates: &mut [Candidate<'_>],
    owner_of: impl Fn(&Account) -> Owner,
) {
    let mut sums: BTreeMap<Owner, u64> = BTreeMap::new();
    for candidate in candidates.iter_mut().rev() {
        let sum = sums.entry(owner_of(&candidate.deleted.holder)).or_default();
        *sum = sum.saturating_add(candidate.amount);
        candidate.owner_amount = *sum;
    }

    // In a tie the newer deletion goes first. Otherwise a client that uses a new account for each topic would push out
    // everyone else's.
    candidates
        .sort_by_key(|candidate| Reverse((candidate.owner_amount, candidate.deleted.version)));
}
