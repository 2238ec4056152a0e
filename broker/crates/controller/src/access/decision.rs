//! Decides whether a principal may perform an operation. The first applicable item in this list determines the result:
//!
//! 1. A member of `admin` may do everything except change the audit log. No other principal has any permission on that
//!    log.
//! 2. Every client may describe the internal groups topic. No stored ACL rule applies to that topic, not even the
//!    wildcard.
//! 3. A Deny rule.
//! 4. An Allow rule.
//! 5. The permissions of `monitor` and `operator`.
//! 6. Everything else is denied.
//!
//! A rule applies if it names the principal, one of its roles, or everyone.

use std::net::IpAddr;

use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::access::{
    BuiltInRole, CLUSTER_NAME, Operation, Operations, Pattern, Permission, Principal, ResourceKind,
    Rule, WILDCARD,
};
use corelog_protocol::message::{AccessDecision, is_state_topic};

use super::AccessTable;
use super::index::KindRules;
use crate::topic::AUDIT_TOPIC;

/// Whether an operation is allowed, and why.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision<'a> {
    /// Denied, because no rule allows the operation.
    NoRule,
    /// This rule allows or denies the operation.
    Rule(&'a Rule),
    /// Allowed for members of this role.
    BuiltInRole(BuiltInRole),
    /// Allowed: every client may describe the internal topic.
    InternalTopic,
}

impl Decision<'_> {
    pub fn is_allowed(self) -> bool {
        match self {
            Self::NoRule => false,
            Self::Rule(rule) => rule.permission == Permission::Allow,
            Self::BuiltInRole(_) | Self::InternalTopic => true,
        }
    }
}

impl From<Decision<'_>> for AccessDecision {
    fn from(decision: Decision<'_>) -> Self {
        match decision {
            Decision::NoRule => Self::NoRule,
            Decision::Rule(rule) => Self::Rule(rule.clone()),
            Decision::BuiltInRole(role) => Self::BuiltInRole(role),
            Decision::InternalTopic => Self::InternalTopic,
        }
    }
}

impl AccessTable {
    /// Decides one operation on one resource, which need not exist. For the cluster resource, the name is ignored. Does
    /// not allocate.
    pub fn decide(
        &self,
        principal: &Principal,
        host: IpAddr,
        operation: Operation,
        kind: ResourceKind,
        name: &str,
    ) -> Decision<'_> {
        if is_audit(kind, name) && !self.rights_on_audit(principal).contains(operation) {
            return Decision::NoRule;
        }
        if self.is_admin(principal) {
            return Decision::BuiltInRole(BuiltInRole::Admin);
        }
        if is_internal(kind, name) && operation == Operation::Describe {
            return Decision::InternalTopic;
        }
        let mut allowing = None;
        for rule in self.matching_rules(principal, host, kind, name) {
            if denies(rule, operation) && !is_planted(Bug::DenyingRuleIgnored) {
                return Decision::Rule(rule);
            }
            if allows(rule, operation) {
                allowing = allowing.or(Some(rule));
            }
        }
        let role = || self.built_in_role_for(principal, operation, kind).map(Decision::BuiltInRole);
        allowing.map(Decision::Rule).or_else(role).unwrap_or(Decision::NoRule)
    }

    /// Whether the operation is allowed on every resource of this kind, including any that is created later. The
    /// internal topic does not count. This reads all of the principal's rules for this kind.
    pub fn allows_every(
        &self,
        principal: &Principal,
        host: IpAddr,
        operation: Operation,
        kind: ResourceKind,
    ) -> bool {
        if self.is_admin(principal) {
            return true;
        }
        let mut is_allowed = self.built_in_role_for(principal, operation, kind).is_some();
        for rule in self.rules_of_kind(principal, host, kind) {
            if denies(rule, operation) {
                return false;
            }
            let is_for_all = kind == ResourceKind::Cluster || is_wildcard(&rule.pattern);
            is_allowed |= is_for_all && allows(rule, operation);
        }
        is_allowed
    }

    /// Whether the operation is allowed on at least one possible name of this kind. A client needs such a permission to
    /// obtain a producer id. The internal topic does not count.
    pub fn allows_some(
        &self,
        principal: &Principal,
        host: IpAddr,
        operation: Operation,
        kind: ResourceKind,
    ) -> bool {
        let has_allowed_name = |pattern: &Pattern| match pattern {
            Pattern::Literal(name) if !is_wildcard(pattern) => {
                !is_internal(kind, name)
                    && self.decide(principal, host, operation, kind, name).is_allowed()
            }
            // Test a made-up name, which is the prefix followed by a control character. No pattern contains that
            // character, so a Deny rule matches this name only if it denies the whole prefix.
            _ => {
                let prefix = if is_wildcard(pattern) { "" } else { pattern.name() };
                self.decide(principal, host, operation, kind, &format!("{prefix}\0")).is_allowed()
            }
        };
        // Test the wildcard first. This test covers the permissions that come from built-in roles.
        has_allowed_name(&Pattern::Literal(WILDCARD.into()))
            || self
                .rules_of_kind(principal, host, kind)
                .any(|rule| allows(rule, operation) && has_allowed_name(&rule.pattern))
    }

    /// Whether the principal is a member of the `admin` role.
    pub fn is_admin(&self, principal: &Principal) -> bool {
        self.built_in_roles(principal).any(|role| role == BuiltInRole::Admin)
    }

    /// Returns a principal's permissions on the audit log. Not even an admin can forge or remove audit log lines. The
    /// brokers write the lines using the cluster key, which is exempt from ACL rules.
    fn rights_on_audit(&self, principal: &Principal) -> Operations {
        match self.is_admin(principal) {
            true => {
                Operations::of(&[Operation::Read, Operation::Describe, Operation::DescribeConfigs])
            }
            false => Operations::NONE,
        }
    }

    fn built_in_roles(&self, principal: &Principal) -> impl Iterator<Item = BuiltInRole> {
        self.roles_of(principal).iter().filter_map(|role| BuiltInRole::from_name(role.role_name()?))
    }

    fn built_in_role_for(
        &self,
        principal: &Principal,
        operation: Operation,
        kind: ResourceKind,
    ) -> Option<BuiltInRole> {
        self.built_in_roles(principal).find(|&role| rights_of(role, kind).contains(operation))
    }

    /// The rules that cover this kind of resource and that name the principal, one of its roles, or everyone.
    fn indexes<'a>(
        &'a self,
        principal: &Principal,
        kind: ResourceKind,
    ) -> impl Iterator<Item = &'a KindRules> {
        let of = move |name: &str| self.rules.get(name, kind);
        let of_roles = self.roles_of(principal).iter().filter_map(move |role| of(role.as_str()));
        of(principal.as_str()).into_iter().chain(of_roles).chain(of(Principal::EVERYONE))
    }

    fn rules_of_kind<'a>(
        &'a self,
        principal: &Principal,
        host: IpAddr,
        kind: ResourceKind,
    ) -> impl Iterator<Item = &'a Rule> {
        let rules = self.indexes(principal, kind).flat_map(KindRules::all);
        rules.filter(move |rule| rule.applies_to_host(host))
    }

    fn matching_rules<'a>(
        &'a self,
        principal: &Principal,
        host: IpAddr,
        kind: ResourceKind,
        name: &str,
    ) -> impl Iterator<Item = &'a Rule> {
        let name = if kind == ResourceKind::Cluster { CLUSTER_NAME } else { name };
        let indexes = self.indexes(principal, kind).filter(move |_| !is_internal(kind, name));
        indexes
            .flat_map(move |rules| rules.matching(name))
            .filter(move |rule| rule.applies_to_host(host))
    }
}

/// The operations that a built-in role may perform on every resource of a kind.
fn rights_of(role: BuiltInRole, kind: ResourceKind) -> Operations {
    use Operation::{AlterConfigs, Describe, DescribeConfigs};
    match (role, kind) {
        (BuiltInRole::Admin, _) => Operations::ALL,
        (BuiltInRole::Operator, ResourceKind::Cluster) => {
            Operations::of(&[Describe, DescribeConfigs, AlterConfigs])
        }
        (BuiltInRole::Monitor | BuiltInRole::Operator, _) => {
            Operations::of(&[Describe, DescribeConfigs])
        }
    }
}

fn allows(rule: &Rule, operation: Operation) -> bool {
    rule.permission == Permission::Allow && rule.operations().contains(operation)
}

/// Whether a Deny rule covers the operation. A rule that denies one operation also denies [`Operation::All`].
fn denies(rule: &Rule, operation: Operation) -> bool {
    rule.permission == Permission::Deny
        && rule.operations().intersection(operation.into()) != Operations::NONE
}

fn is_wildcard(pattern: &Pattern) -> bool {
    matches!(pattern, Pattern::Literal(name) if **name == *WILDCARD)
}

fn is_audit(kind: ResourceKind, name: &str) -> bool {
    kind == ResourceKind::Topic && name == AUDIT_TOPIC
}

fn is_internal(kind: ResourceKind, name: &str) -> bool {
    kind == ResourceKind::Topic && is_state_topic(name)
}
