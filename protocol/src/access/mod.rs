//! Access control types shared by clients and brokers. The model is the same as Kafka's.
//!
//! - A [`Principal`] is an identity, such as `User:shop`, or a role, such as `Role:admin`.
//! - A resource is a topic, a group, a transactional id or the cluster, identified by a [`ResourceKind`] and a name.
//! - A [`Rule`] (an ACL in Kafka) allows or denies one [`Operation`] on the resources that match a [`Pattern`].
//! - A [`Membership`] applies a role's ACL rules to a principal. A role cannot be a member of another role.
//! - A [`Quota`] limits either the load that a principal or a client id generates, or the disk space that topics use.
//!
//! A deny rule takes precedence over an allow rule, and a request that matches no rule is denied. The [`BuiltInRole`]s
//! need no rules. The broker's controller stores the rules and makes the decisions.

mod principal;
mod quota;
mod rule;
#[cfg(test)]
mod tests;

pub use principal::{
    BuiltInRole, Membership, NameError, PRINCIPAL_BYTES_MAX, Principal, USER_NAME_BYTES_MAX,
    check_user_name,
};
pub use quota::{DISK_QUOTAS_MAX, DiskQuotaUse, QUOTA_LIMIT_MAX, Quota, QuotaEntity, QuotaKind};
pub use rule::{
    CLUSTER_NAME, Denial, Operation, Operations, Pattern, Permission, RESOURCE_NAME_BYTES_MAX,
    ResourceKind, Rule, WILDCARD,
};
