//! The terms of access control, as clients and brokers share them. The model is Kafka's.
//!
//! - A [`Principal`] is an identity, such as `User:shop`, or a role, such as `Role:admin`.
//! - A *resource* is a topic, a group, a transactional id or the cluster: a [`ResourceKind`] and a name.
//! - A [`Rule`] allows or denies one [`Operation`] on the resources that match a [`Pattern`]. Kafka calls it an ACL.
//! - A [`Membership`] gives a principal the rules of a role. A role cannot be a member of another role.
//! - A [`Quota`] limits the load of a principal or a client id, or the disk space of topics.
//!
//! A rule that denies wins over a rule that allows. Without a rule, a request is denied. The [`BuiltInRole`]s need no
//! rules. The broker's controller stores the rules and makes the decisions.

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
