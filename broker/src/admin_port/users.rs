//! The console's lists of users and ACL rules. Both are null if the cluster has no key.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog::access::{Membership, Operation, Principal, Quota};
use corelog_admin::access::ListedRule;
use corelog_admin::quota::ListedQuota;
use corelog_admin::results;

use super::Site;
use super::api::{ListQuery, Page};
use super::http::Result;
use super::viewer::Viewer;

#[derive(Default)]
pub struct User {
    has_password: bool,
    roles: Vec<String>,
}

results! {
    struct PrincipalRow(name: &str, user: &User, quotas: Option<&[Quota]>) {
        principal: String = name.into(),
        has_password: bool = user.has_password,
        roles: Vec<String> = user.roles.clone(),
        /// The user's quotas. Null if the viewer may not see them.
        quotas: Option<Vec<ListedQuota>> = quotas.map(|all| quotas_of(name, all)),
    }
}

/// Principals with a password or a role.
pub fn users(
    site: &Arc<Site>,
    viewer: &Viewer,
    ListQuery { filter, skip }: ListQuery,
) -> Result<Option<Page<PrincipalRow>>> {
    if site.logins.is_none() {
        return Ok(None);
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
    let found: Vec<_> = users
        .iter()
        .filter(|(name, User { roles, .. })| {
            name.contains(&filter) || roles.iter().any(|role| role.contains(&filter))
        })
        .collect();
    Ok(Some(Page::of(&found, skip, |(name, user)| PrincipalRow::of(name, user, quotas.as_deref()))))
}

pub fn rules(
    site: &Arc<Site>,
    viewer: &Viewer,
    ListQuery { filter, skip }: ListQuery,
) -> Result<Option<Page<ListedRule>>> {
    if site.logins.is_none() {
        return Ok(None);
    }
    viewer.require_cluster()?;
    site.require_quorum()?;
    let mut rules = site.clients.open_for(viewer)?.admin.list_rules()?;
    rules.retain(|rule| {
        rule.principal.as_str().contains(&filter) || rule.pattern.name().contains(&filter)
    });
    Ok(Some(Page::of(&rules, skip, ListedRule::of)))
}

/// A user's quotas, including those of the user's client ids.
fn quotas_of(name: &str, all: &[Quota]) -> Vec<ListedQuota> {
    let is_own = |quota: &&Quota| quota.entity.user().is_some_and(|user| user.as_str() == name);
    all.iter().filter(is_own).map(|quota| ListedQuota::of(quota, None)).collect()
}
