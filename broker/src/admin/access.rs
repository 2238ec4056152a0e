//! The console's lists of those that use the cluster: connected clients, users with their rules, and open transactions.

use std::cmp::Reverse;

use corelog::access::{Membership, Operation, Principal};
use corelog::transaction::TRANSACTIONS_TOPIC;
use corelog_tools::clients::connection_json;
use serde_json::{Value, json};

use super::actions::{self, Subject};
use super::http::{HttpError, Request};
use super::viewer::Viewer;
use super::{Site, unix_ms};

/// Asks each reachable broker, which needs no quorum.
pub fn clients(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    viewer.require_cluster()?;
    let (mut all, mut total, mut silent) = (Vec::new(), 0u64, Vec::new());
    for (broker, reply) in site.ask_brokers(|admin| admin.list_clients(request.text("filter")))? {
        match reply {
            Ok(reply) => {
                total += u64::from(reply.total);
                all.extend(reply.connections.into_iter().map(|connection| (broker, connection)));
            }
            Err(error @ HttpError::Cluster(corelog::Error::InvalidArgument(_))) => {
                return Err(error);
            }
            Err(_) => silent.push(broker.0),
        }
    }
    all.sort_by_key(|(_, connection)| Reverse(connection.traffic()));
    let rows =
        request.page(&all)?.iter().map(|(broker, connection)| connection_json(*broker, connection));
    Ok(
        json!({ "total": all.len(), "omitted": total.saturating_sub(all.len() as u64), "silent": silent, "rows": rows.collect::<Value>() }),
    )
}

/// Principals with a password or a role. `corelog user list` shows the same.
pub fn users(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    if site.logins.is_none() {
        return Ok(Value::Null);
    }
    viewer.require_cluster()?;
    site.require_quorum()?;
    let session = site.clients.open_for(viewer)?;
    let mut users = std::collections::BTreeMap::<String, (bool, Vec<String>)>::new();
    for user in session.admin.list_users()? {
        users
            .entry(Principal::user(&user.name).map_or(user.name, |user| user.to_string()))
            .or_default()
            .0 = true;
    }
    for Membership { role, member } in session.admin.list_role_members()? {
        users.entry(member.to_string()).or_default().1.extend(role.role_name().map(String::from));
    }
    let quotas = match viewer.rights().on_cluster(Operation::DescribeConfigs) {
        true => Some(session.admin.list_quotas()?),
        false => None,
    };
    let filter = request.text("filter");
    let found: Vec<_> = users
        .iter()
        .filter(|(name, (_, roles))| {
            name.contains(filter) || roles.iter().any(|role| role.contains(filter))
        })
        .collect();
    let rows = request.page(&found)?.iter().map(|(name, (has_password, roles))| {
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

/// The unfinished transactions, oldest first.
pub fn transactions(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    site.require_quorum()?;
    let view = site.view()?;
    // A question would create the internal topic.
    let mut all = match view.topic(TRANSACTIONS_TOPIC) {
        Some(_) => site.clients.open_for(viewer)?.admin.list_transactions(true)?,
        None => Vec::new(),
    };
    all.retain(|status| status.id.contains(request.text("filter")));
    all.sort_by_key(|status| status.began_ms);
    let rows = request.page(&all)?.iter().map(|status| {
        let topics = status.partitions.iter().filter_map(|id| view.state().topic_of(corelog_protocol::ids::PartitionId(*id)));
        let mut topics: Vec<&str> = topics.map(|topic| &*topic.name).collect();
        topics.retain(|topic| !corelog_controller::topic::is_internal_name(topic) && viewer.rights().on_topic(Operation::Describe, topic));
        topics.sort_unstable();
        topics.dedup();
        json!({
            "id": status.id, "state": status.state.name(), "timeout_ms": status.timeout_ms, "topics": topics,
            "open_ms": (status.began_ms > 0).then(|| unix_ms().saturating_sub(status.began_ms as u64)),
            "lanes": status.partitions.len(), "actions": actions::allowed(site, viewer, Subject::Transaction(&status.id)),
        })
    });
    Ok(json!({ "total": all.len(), "rows": rows.collect::<Value>() }))
}
