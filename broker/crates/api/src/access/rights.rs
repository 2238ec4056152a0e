//! [`Rights`]: what the ACL rules allow one subject to do. [`Denial`]: the permission that a request lacks.

use std::fmt;

use corelog_controller::{Change, State};
use corelog_protocol::access::{self, CLUSTER_NAME, Operation, ResourceKind};
use corelog_protocol::ids::PartitionId;

use super::Subject;
use crate::Refusal;
use crate::refusal::{CLUSTER_DENIED, GROUP_DENIED, TOPIC_DENIED, TRANSACTIONAL_ID_DENIED};

/// The permissions of one subject under one version of the metadata.
#[derive(Clone, Copy, Debug)]
pub struct Rights<'a> {
    subject: &'a Subject,
    metadata: &'a State,
}

impl<'a> Rights<'a> {
    pub fn new(subject: &'a Subject, metadata: &'a State) -> Self {
        Self { subject, metadata }
    }

    /// Whether the subject may perform the operation on the resource with this name, which need not exist.
    pub fn allows(self, operation: Operation, kind: ResourceKind, name: &str) -> bool {
        let Subject::User { principal, address } = self.subject else {
            return self.subject.is_unlimited();
        };
        self.metadata.access().decide(principal, *address, operation, kind, name).is_allowed()
    }

    pub fn on_topic(self, operation: Operation, name: &str) -> bool {
        self.allows(operation, ResourceKind::Topic, name)
    }

    /// Whether the subject may perform the operation on a group or a queue.
    pub fn on_group(self, operation: Operation, name: &str) -> bool {
        self.allows(operation, ResourceKind::Group, name)
    }

    pub fn on_cluster(self, operation: Operation) -> bool {
        self.allows(operation, ResourceKind::Cluster, CLUSTER_NAME)
    }

    /// Whether the subject may perform the operation on a partition's topic. Returns false if the partition is unknown.
    pub fn on_partition(self, operation: Operation, partition: PartitionId) -> bool {
        let topic = || self.metadata.topic_of(partition);
        self.subject.is_unlimited()
            || topic().is_some_and(|topic| self.on_topic(operation, &topic.name))
    }

    /// Whether the subject may perform the operation on all resources of a kind, without any exception.
    pub fn on_every(self, operation: Operation, kind: ResourceKind) -> bool {
        let Subject::User { principal, address } = self.subject else {
            return self.subject.is_unlimited();
        };
        self.metadata.access().allows_every(principal, *address, operation, kind)
    }

    /// Whether the subject may perform the operation on at least one resource of a kind.
    pub fn on_some(self, operation: Operation, kind: ResourceKind) -> bool {
        let Subject::User { principal, address } = self.subject else {
            return self.subject.is_unlimited();
        };
        self.metadata.access().allows_some(principal, *address, operation, kind)
    }

    /// Marks a topic change or a group config change so that it is charged to the subject's account, and limited by
    /// that account's share. Admins have no limit.
    pub fn within_share(self, change: Change) -> Change {
        let is_admin = match self.subject {
            Subject::Superuser => true,
            Subject::User { .. } => self.on_cluster(Operation::Alter),
            Subject::Unauthenticated | Subject::Unsecured(_) => false,
        };
        if is_admin {
            return change;
        }
        Change::Charged { account: self.subject.account(), change: Box::new(change) }
    }

    /// # Errors
    /// If the subject lacks this permission.
    pub fn require(
        self,
        operation: Operation,
        kind: ResourceKind,
        name: &str,
    ) -> Result<(), Denial> {
        match self.allows(operation, kind, name) {
            true => Ok(()),
            false => Err(self.denial(operation, kind, name)),
        }
    }

    /// # Errors
    /// If the subject lacks this permission.
    pub fn require_cluster(self, operation: Operation) -> Result<(), Denial> {
        self.require(operation, ResourceKind::Cluster, CLUSTER_NAME)
    }

    /// # Errors
    /// If the subject lacks permission to create this topic, and also lacks permission to create topics in general.
    pub fn require_creation(self, topic: &str) -> Result<(), Denial> {
        match self.on_cluster(Operation::Create) {
            true => Ok(()),
            false => self.require(Operation::Create, ResourceKind::Topic, topic),
        }
    }

    /// Requires a permission on a topic that the client identified by id. The denial includes the topic's name only if
    /// the subject may describe the topic.
    pub(super) fn require_topic_by_id(
        self,
        operation: Operation,
        topic: &str,
    ) -> Result<(), Denial> {
        if self.on_topic(operation, topic) {
            return Ok(());
        }
        if self.on_topic(Operation::Describe, topic) {
            return Err(self.denial(operation, ResourceKind::Topic, topic));
        }
        let denial = self.denial(operation, ResourceKind::Topic, "");
        Err(Denial { hidden_name: Some(topic.into()), ..denial })
    }

    pub(super) fn require_every(
        self,
        operation: Operation,
        kind: ResourceKind,
    ) -> Result<(), Denial> {
        match self.on_every(operation, kind) {
            true => Ok(()),
            false => Err(self.denial(operation, kind, "*")),
        }
    }

    pub(super) fn denial(self, operation: Operation, kind: ResourceKind, name: &str) -> Denial {
        // Truncate the name, because it has not been validated yet and may have any length.
        let name = &name[..name.floor_char_boundary(access::RESOURCE_NAME_BYTES_MAX)];
        let details = self.subject.principal().map(|principal| access::Denial {
            principal: principal.clone(),
            operation,
            kind,
            name: name.into(),
        });
        Denial { kind, details, hidden_name: None }
    }
}

/// A permission that a subject lacks. It does not reveal whether the resource exists.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Denial {
    kind: ResourceKind,
    details: Option<access::Denial>,
    hidden_name: Option<Box<str>>,
}

impl Denial {
    pub fn kind(&self) -> ResourceKind {
        self.kind
    }

    /// The missing permission, for the client. `None` if the client has not logged in.
    pub fn details(&self) -> Option<&access::Denial> {
        self.details.as_ref()
    }

    /// The topic's name, if the details omit it. The name may be shown only in the audit log.
    pub(crate) fn hidden_name(&self) -> Option<&str> {
        self.hidden_name.as_deref()
    }

    /// The refusal without the details.
    pub fn refusal(&self) -> Refusal {
        match self.kind {
            ResourceKind::Topic => TOPIC_DENIED,
            ResourceKind::Group => GROUP_DENIED,
            ResourceKind::Cluster => CLUSTER_DENIED,
            ResourceKind::TransactionalId => TRANSACTIONAL_ID_DENIED,
        }
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.details {
            Some(details) => details.fmt(f),
            None => f.write_str("the client has not logged in"),
        }
    }
}
