//! Groups with their lag. Those that are furthest behind come first.

use std::cmp::Reverse;
use std::sync::Arc;

use corelog::access::Operation::Describe;
use corelog::access::ResourceKind;
use corelog::group::{Lag, RankedGroup, kind_name};
use corelog_protocol::message::GROUPS_TOPIC;
use serde_json::{Value, json};

use super::Site;
use super::actions::{self, Target};
use super::clients::LIST_TIME_MAX;
use super::http::{HttpError, Request};
use super::viewer::Viewer;

const TOPICS_PER_GROUP_MAX: usize = 10;

/// The topics in which a group is furthest behind, and the sum of the rest as "(other)".
pub fn worst_topics(group: &RankedGroup) -> Vec<(&str, Lag)> {
    let mut topics: Vec<_> =
        group.topics.iter().flatten().map(|(name, lag)| (name.as_str(), *lag)).collect();
    topics.sort_by_key(|(_, lag)| Reverse((lag.time.as_secs(), lag.records)));
    let rest = topics.drain(TOPICS_PER_GROUP_MAX.min(topics.len())..);
    let rest = rest.map(|(_, lag)| lag).reduce(Lag::and);
    topics.extend(rest.map(|lag| ("(other)", lag)));
    topics
}

/// Whether the cluster has ever had a group. If not, a question about groups would create their internal topic.
/// Fails without a quorum, since an empty list would be wrong.
fn has_groups(site: &Site) -> Result<bool, HttpError> {
    site.require_quorum()?;
    Ok(site.view()?.topic(GROUPS_TOPIC).is_some())
}

pub fn groups(site: &Arc<Site>, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    if !has_groups(site)? {
        return Ok(json!({ "total": 0, "rows": [] }));
    }
    let shared = Arc::clone(site);
    let all = site.group_list.get(move || {
        let session = shared.clients.open_as_broker().ok()?;
        session.admin.rank_groups(&session.admin.list_groups().ok()?, LIST_TIME_MAX).ok()
    });
    let all = all.ok_or(HttpError::Pending)?;
    let (rights, filter) = (viewer.rights(), request.text("filter"));
    let reads_filter = |ranked: &RankedGroup| {
        ranked.topics.as_ref().is_some_and(|topics| topics.contains_key(filter))
            && rights.on_topic(Describe, filter)
    };
    let found: Vec<_> = all
        .iter()
        .filter(|ranked| ranked.group.name.contains(filter) || reads_filter(ranked))
        .filter(|ranked| rights.on_group(Describe, &ranked.group.name))
        .collect();
    let rows = request.page(&found)?.iter().map(|&ranked| {
        let mut ranked = ranked.clone();
        if let Some(topics) = &mut ranked.topics {
            topics.retain(|topic, _| rights.on_topic(Describe, topic));
        }
        let (group, lag) = (&ranked.group, ranked.lag());
        let topics: Vec<_> = worst_topics(&ranked).into_iter().map(|(name, _)| name).collect();
        json!({
            "name": group.name, "state": group.state.to_string(), "members": group.members, "topics": topics,
            "kind": kind_name(&group.protocol_type),
            "lag": lag.map(|lag| lag.records), "lag_seconds": lag.map(|lag| lag.time.as_secs()),
        })
    });
    Ok(json!({ "total": found.len(), "rows": rows.collect::<Value>() }))
}

pub fn group(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    let name = request.text("name");
    viewer.rights().require(Describe, ResourceKind::Group, name)?;
    if !has_groups(site)? {
        return Err(HttpError::NotFound);
    }
    let session = site.clients.open_for(viewer)?;
    let (group, lags) = (session.admin.describe_group(name)?, session.admin.group_lag(name)?);
    let members = group.members.iter().map(|it| {
        json!({
            "id": it.id, "instance": it.instance, "assigned": it.assigned, "revoking": it.revoking,
            "is_disconnected": it.is_disconnected, "client_id": it.client_id, "client_host": it.client_host,
        })
    });
    let found: Vec<_> =
        lags.iter().filter(|lag| lag.partition.topic.contains(request.text("filter"))).collect();
    let rows = request.page(&found)?.iter().map(|it| {
        let partition = &it.partition;
        json!({
            "topic": partition.topic, "partition": partition.index, "owner": partition.owner,
            "committed": partition.committed.as_ref().map(|it| it.offset.0), "end": it.end.0, "lag": it.lag, "lost": it.lost,
            "lag_seconds": it.lag_time.map(|time| time.as_secs()),
        })
    });
    let mut topics: Vec<&str> = lags.iter().map(|lag| &*lag.partition.topic).collect();
    topics.dedup();
    let view = site.view()?;
    let partitions: u32 = topics
        .iter()
        .filter_map(|topic| view.topic(topic))
        .map(|topic| topic.settings.partitions)
        .sum();
    // A partition without an owner is unlisted if it has no committed offset.
    let unlisted = (partitions as usize).saturating_sub(lags.len());
    let unknown = unlisted + lags.iter().filter(|lag| lag.lag.is_none()).count();
    let lag = lags.iter().map(Lag::from).fold(Lag::default(), Lag::and);
    Ok(json!({
        "state": group.state.to_string(), "lag": lag.records, "lag_seconds": lag.time.as_secs(),
        "kind": kind_name(&group.protocol_type),
        "unknown_partitions": unknown, "topics": topics, "actions": actions::allowed(site, viewer, Target::Group(name)),
        "members": members.collect::<Value>(), "total": found.len(), "rows": rows.collect::<Value>(),
    }))
}
