//! [`Check`]: the terms in which a declaration says which rights its request needs. Each method demands one right.

use corelog_controller::State;
use corelog_protocol::access::Operation::Describe;
use corelog_protocol::access::ResourceKind::{Cluster, Group, Topic, TransactionalId};
use corelog_protocol::access::{CLUSTER_NAME, Operation, ResourceKind};
use corelog_protocol::ids::{PartitionId, TopicId};

use super::{DenyReason, Grants, Rights, Subject};
use crate::Request;

pub(crate) type Verdict = Result<(), DenyReason>;

/// Returns the subject for which the request is allowed.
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

/// Borrows what the check of one request needs.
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

    /// The operation on all resources of a kind, without any exception.
    pub fn every(&self, operation: Operation, kind: ResourceKind) -> Verdict {
        Ok(self.rights.require_every(operation, kind)?)
    }

    /// Requires the right to see every topic and group. Some replies have names within sentences, which no filter finds.
    pub fn all_names(&self) -> Verdict {
        self.cluster(Describe)?;
        self.every(Describe, Topic)?;
        self.every(Describe, Group)
    }

    pub fn transactional_id(&self, operation: Operation, id: &str) -> Verdict {
        Ok(self.rights.require(operation, TransactionalId, id)?)
    }

    /// Create on this topic, or on the cluster.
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

    /// Like [`Self::partitions`], for handlers that ignore deleted partitions. A deleted one must not fail the request.
    pub fn partitions_unless_deleted(
        &mut self,
        operation: Operation,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Verdict {
        for partition in partitions {
            match self.grants.require_partition(self.metadata, operation, partition) {
                Err(DenyReason::UnknownPartition(_)) if self.metadata.is_deleted(partition) => {}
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

    /// Read on a group or queue, for a request that is frequent or may wait.
    pub fn membership(&mut self, name: &str) -> Verdict {
        Ok(self.grants.require_membership(self.metadata, name)?)
    }
}
