//! Tracks the users and ACL rules that each broker has applied over time, and evaluates them with a plain scan.
//!
//! The scan uses only a table's lists, not the broker's rule index or its decisions.

use std::net::IpAddr;

use corelog_controller::access::AccessTable;
use corelog_protocol::access::{Operation, Pattern, Permission, ResourceKind, Rule};

/// An operation on one resource.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Right {
    pub operation: Operation,
    pub kind: ResourceKind,
    pub name: &'static str,
}

/// One broker's tables since it last started.
#[derive(Debug, Default)]
pub struct AppliedTables {
    /// Oldest first.
    periods: Vec<Period>,
}

/// A period during which one shard had one table.
#[derive(Debug)]
struct Period {
    shard: usize,
    table: AccessTable,
    /// `None` while the shard still has the table.
    until: Option<u64>,
}

impl AppliedTables {
    /// Records the table that a shard has after a step.
    pub fn on_step(&mut self, shard: usize, now: u64, table: &AccessTable) {
        match self.periods.iter_mut().rfind(|period| period.shard == shard) {
            Some(current) if current.table.version() == table.version() => return,
            Some(current) => current.until = Some(now),
            None => {}
        }
        self.periods.push(Period { shard, table: table.clone(), until: None });
    }

    /// The tables that any shard has had from this time on, newest first. A request may pass through several shards.
    pub fn since(&self, start: u64) -> impl Iterator<Item = &AccessTable> {
        let periods = self.periods.iter().rev();
        let overlapping = periods.filter(move |period| period.until.is_none_or(|end| end >= start));
        overlapping.map(|period| &period.table)
    }
}

/// Whether a table grants a permission to the user with this name and address.
pub fn allows(table: &AccessTable, user: &str, address: IpAddr, right: Right) -> bool {
    let mut principals = vec![format!("User:{user}"), "User:*".to_owned()];
    for membership in table.memberships() {
        if membership.member.as_str() == principals[0] {
            principals.push(membership.role.to_string());
        }
    }
    let is = |principal: &str| principals.iter().any(|own| own == principal);
    if is("Role:admin") {
        return true;
    }
    let applies = |rule: &&Rule| {
        let has_name = match &rule.pattern {
            Pattern::Literal(name) => &**name == "*" || &**name == right.name,
            Pattern::Prefixed(prefix) => right.name.starts_with(&**prefix),
        };
        is(rule.principal.as_str())
            && rule.kind == right.kind
            && has_name
            && rule.host.is_none_or(|host| host == address)
    };
    let is_describe = right.operation == Operation::Describe;
    let mut is_allowed = is_describe && (is("Role:monitor") || is("Role:operator"));
    for rule in table.rules().filter(applies) {
        use Operation::{All, Alter, Delete, Read, Write};
        let is_named = rule.operation == All || rule.operation == right.operation;
        let is_implied = is_describe && matches!(rule.operation, Read | Write | Delete | Alter);
        match rule.permission {
            Permission::Deny if is_named => return false,
            Permission::Deny => {}
            Permission::Allow => is_allowed |= is_named || is_implied,
        }
    }
    is_allowed
}
