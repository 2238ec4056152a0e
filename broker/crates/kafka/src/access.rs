//! Authorizes an exchange's client, and reports the results in Kafka's terms.
//!
//! `dispatch` checks every call that a translation makes. But a translation also looks up names in a metadata view, and
//! a lookup could reveal whether a forbidden topic exists. Each lookup therefore names its operation and checks the ACL
//! rules first (I20).

use std::sync::Arc;

use corelog_api::{Denial, Rights};
use corelog_controller::{Topic, View};
use corelog_protocol::access::{Operation, ResourceKind};

use crate::codec::Uuid;
use crate::{Broker, KafkaError, ids};

/// The operations that Kafka reports for each resource type, with their bit positions.
const TOPIC_OPERATIONS: &[(Operation, u8)] = &[
    (Operation::Read, 3),
    (Operation::Write, 4),
    (Operation::Create, 5),
    (Operation::Delete, 6),
    (Operation::Alter, 7),
    (Operation::Describe, 8),
    (Operation::DescribeConfigs, 10),
    (Operation::AlterConfigs, 11),
];
const GROUP_OPERATIONS: &[(Operation, u8)] = &[
    (Operation::Read, 3),
    (Operation::Delete, 6),
    (Operation::Describe, 8),
    (Operation::DescribeConfigs, 10),
    (Operation::AlterConfigs, 11),
];
const CLUSTER_OPERATIONS: &[(Operation, u8)] = &[
    (Operation::Create, 5),
    (Operation::Alter, 7),
    (Operation::Describe, 8),
    (Operation::ClusterAction, 9),
    (Operation::DescribeConfigs, 10),
    (Operation::AlterConfigs, 11),
    (Operation::IdempotentWrite, 12),
];

impl Broker {
    /// The client's permissions under this view's ACL rules.
    pub fn rights<'a>(&'a self, view: &'a View) -> Rights<'a> {
        Rights::new(self.subject(), view.state())
    }

    /// Finds a topic for an operation. If access is forbidden, the error is the same whether or not the topic exists.
    pub fn topic_by_name<'v>(
        &self,
        view: &'v View,
        operation: Operation,
        name: &str,
    ) -> Result<&'v Arc<Topic>, KafkaError> {
        ids::topic_by_name(view, name, |name| self.may_use_topic(view, operation, name))
    }

    /// Finds a topic for an operation.
    pub fn topic_by_uuid<'v>(
        &self,
        view: &'v View,
        operation: Operation,
        uuid: Uuid,
    ) -> Result<&'v Arc<Topic>, KafkaError> {
        let is_allowed = |name: &str| self.may_use_topic(view, operation, name);
        ids::topic_by_uuid(view, self.cluster(), uuid, is_allowed)
    }

    fn may_use_topic(&self, view: &View, operation: Operation, name: &str) -> bool {
        self.noting(self.rights(view).require(operation, ResourceKind::Topic, name)).is_ok()
    }

    pub fn require_creation(&self, name: &str) -> Result<(), Denial> {
        self.noting(self.rights(&self.view()).require_creation(name))
    }

    pub fn require_topic(&self, operation: Operation, name: &str) -> Result<(), Denial> {
        self.noting(self.rights(&self.view()).require(operation, ResourceKind::Topic, name))
    }

    pub fn require_group(&self, operation: Operation, name: &str) -> Result<(), Denial> {
        self.noting(self.rights(&self.view()).require(operation, ResourceKind::Group, name))
    }

    pub fn require_transactional_id(&self, operation: Operation, id: &str) -> Result<(), Denial> {
        self.noting(self.rights(&self.view()).require(operation, ResourceKind::TransactionalId, id))
    }

    pub fn require_cluster(&self, operation: Operation) -> Result<(), Denial> {
        self.noting(self.rights(&self.view()).require_cluster(operation))
    }

    /// The `authorized_operations` field for a topic.
    pub fn topic_operations(&self, name: &str) -> i32 {
        operation_bits(TOPIC_OPERATIONS, |operation| {
            self.rights(&self.view()).on_topic(operation, name)
        })
    }

    /// The `authorized_operations` field for a group.
    pub fn group_operations(&self, name: &str) -> i32 {
        operation_bits(GROUP_OPERATIONS, |operation| {
            self.rights(&self.view()).on_group(operation, name)
        })
    }

    /// The `authorized_operations` field for the cluster.
    pub fn cluster_operations(&self) -> i32 {
        operation_bits(CLUSTER_OPERATIONS, |operation| {
            self.rights(&self.view()).on_cluster(operation)
        })
    }
}

fn operation_bits(all: &[(Operation, u8)], is_allowed: impl Fn(Operation) -> bool) -> i32 {
    let allowed = all.iter().filter(|(operation, _)| is_allowed(*operation));
    allowed.map(|(_, bit)| 1 << bit).sum()
}

impl KafkaError {
    /// Kafka's authorization error for this resource type.
    pub(crate) fn denied(kind: ResourceKind) -> Self {
        match kind {
            ResourceKind::Topic => Self::TOPIC_AUTHORIZATION_FAILED,
            ResourceKind::Group => Self::GROUP_AUTHORIZATION_FAILED,
            ResourceKind::Cluster => Self::CLUSTER_AUTHORIZATION_FAILED,
            ResourceKind::TransactionalId => Self::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
        }
    }
}

impl From<Denial> for KafkaError {
    fn from(denial: Denial) -> Self {
        Self::denied(denial.kind())
    }
}
