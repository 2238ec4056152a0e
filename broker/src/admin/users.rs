//! The console's lists of users and rules. Each is null if the cluster has no key.

use std::collections::BTreeMap;

use corelog::access::{Membership, Operation, Principal};
use serde_json::{Value, json};

use super::Site;
use super::http::{HttpError, Request};
use super::viewer::Viewer;

#[derive(Default)]
struct User {
    has_password: bool,
    roles: Vec<String>,
}

/// Principals with a password or a role. `corelog user list` shows the same.
pub fn users(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    if site.logins.is_none() {
        return Ok(Value::Null);
    }
    viewer.require_cluster()?;
    site.require_quorum()?;
    let session = site.clients.open_for(viewer)?;
    let mut users = BTreeMap::<String, User>::new();
    for user in session.admin.list_users()? {
        users
            .entry(Principal::user(&user.name).map_or(user.name, |user| user.to_string()))
            .or_default()
            .has_password = true;
    }
    for Membership { role, member } in session.admin.list_role_members()? {
        users
            .entry(member.to_string())
            .or_default()
            .roles
            .extend(role.role_name().map(String::from));
    }
    let quotas = match viewer.rights().on_cluster(Operation::DescribeConfigs) {
        true => Some(session.admin.list_quotas()?),
        false => None,
    };
    let filter = request.text("filter");
    let found: Vec<_> = users
        .iter()
        .filter(|(name, User { roles, .. })| {
            name.contains(filter) || roles.iter().any(|role| role.contains(filter))
        })
        .collect();
    let rows = request.page(&found)?.iter().map(|(name, User { has_password, roles })| {
        let quotas = quotas.as_ref().map(|quotas| {
            let own = quotas.iter().filter(|quota| quota.principal.as_str() == *name);
            own.map(|quota| format!("{} {}", quota.kind, quota.limit)).collect::<Value>()
        });
        json!({ "name": name, "has_password": has_password, "roles": roles, "quotas": quotas })
    });
    Ok(json!({ "total": found.len(), "rows": rows.collect::<Value>() }))
}

pub fn rules(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    if site.logins.is_none() {
        return Ok(Value::Null);
    }
    viewer.require_cluster()?;
    site.require_quorum()?;
    let (mut rules, filter) =
        (site.clients.open_for(viewer)?.admin.list_rules()?, request.text("filter"));
    rules.retain(|rule| {
        rule.principal.as_str().contains(filter) || rule.pattern.name().contains(filter)
    });
    let rows = request.page(&rules)?.iter().map(|rule| {
        json!({
            "principal": rule.principal.as_str(), "permission": rule.permission.name(), "operation": rule.operation.name(),
            "kind": rule.kind.name(), "pattern": rule.pattern.to_string(), "host": rule.host,
        })
    });
    Ok(json!({ "total": rules.len(), "rows": rows.collect::<Value>() }))
}
