//! [`Check`]: the methods that a request declaration uses to state the permissions it needs. Each method requires one permission.

use corelog_controller::State;
use corelog_protocol::access::Operation::Describe;
use corelog_protocol::access::ResourceKind::{Cluster, Group, Topic, TransactionalId};
use corelog_protocol::access::{CLUSTER_NAME, Operation, ResourceKind};
use corelog_protocol::ids::{PartitionId, TopicId};

use super::{DenyReason, Grants, Rights, Subject};
use crate::Request;

pub(crate) type Verdict = Result<(), DenyReason>;

/// Authorizes a request, and returns the session's subject if it is allowed.
#[inline(never)]
pub(super) fn require(
    grants: &mut Grants,
    metadata: &State,
    request: &Request,
) -> Result<Subject, DenyReason> {
    let Some(subject) = grants.subject().cloned() else {
        return Err(grants.rights(metadata).denial(Describe, Cluster, CLUSTER_NAME).into());
    };
    if !subject.is_unchecked() {
        let verdict =
            Check { grants, metadata, rights: Rights::new(&subject, metadata) }.request(request);
        if !subject.is_unlimited() {
            verdict?;
        }
    }
    Ok(subject)
}

/// Borrows the state needed to authorize one request.
pub(crate) struct Check<'a> {
    grants: &'a mut Grants,
    pub metadata: &'a State,
    rights: Rights<'a>,
}

impl Check<'_> {
    pub fn request(&mut self, request: &Request) -> Verdict {
        request.declaration().rights(self)
    }

    pub fn cluster(&self, operation: Operation) -> Verdict {
        Ok(self.rights.require_cluster(operation)?)
    }

    /// Requires the operation to be allowed on all resources of a kind, without exception.
    pub fn every(&self, operation: Operation, kind: ResourceKind) -> Verdict {
        Ok(self.rights.require_every(operation, kind)?)
    }

    /// Requires permission to see every topic and group. Some replies embed names in free text, where they cannot be
    /// filtered out.
    pub fn all_names(&self) -> Verdict {
        self.cluster(Describe)?;
        self.every(Describe, Topic)?;
        self.every(Describe, Group)
    }

    pub fn transactional_id(&self, operation: Operation, id: &str) -> Verdict {
        Ok(self.rights.require(operation, TransactionalId, id)?)
    }

    /// Requires Create on this topic or on the cluster.
    pub fn creation(&self, topic: &str) -> Verdict {
        Ok(self.rights.require_creation(topic)?)
    }

    pub fn topic(&self, operation: Operation, name: &str) -> Verdict {
        Ok(self.rights.require(operation, Topic, name)?)
    }

    pub fn topic_by_id(&self, operation: Operation, id: TopicId) -> Verdict {
        let topic = self.metadata.topic_with_id(id).ok_or(DenyReason::UnknownTopic)?;
        Ok(self.rights.require_topic_by_id(operation, &topic.name)?)
    }

    pub fn partitions(
        &mut self,
        operation: Operation,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) -> Verdict {
        let require =
            |partition| self.grants.require_partition(self.metadata, operation, partition);
        partitions.into_iter().try_for_each(require)
    }

    /// Like [`Self::partitions`], but for offset commits, which a deleted partition must not cause to fail. During the
    /// grace period the offset is still stored, so the topic's former name decides. Later it is ignored.
    pub fn partitions_unless_deleted(
        &mut self,
        operation: Operation,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Verdict {
        for partition in partitions {
            match self.grants.require_partition(self.metadata, operation, partition) {
                Err(DenyReason::UnknownPartition(_)) if self.metadata.is_deleted(partition) => {
                    if let Some(topic) = self.metadata.stored_topic_of(partition) {
                        self.rights.require_topic_by_id(operation, &topic.name)?;
                    }
                }
                verdict => verdict?,
            }
        }
        Ok(())
    }

    pub fn topics<'n>(
        &self,
        operation: Operation,
        mut names: impl Iterator<Item = &'n String>,
    ) -> Verdict {
        names.try_for_each(|name| self.topic(operation, name))
    }

    pub fn group(&self, operation: Operation, name: &str) -> Verdict {
        Ok(self.rights.require(operation, Group, name)?)
    }

    /// Requires Read on a group or queue. Use this for a request that is frequent or that may wait.
    pub fn membership(&mut self, name: &str) -> Verdict {
        Ok(self.grants.require_membership(self.metadata, name)?)
    }
}
