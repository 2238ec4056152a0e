//! Groups with their lag. Those that are furthest behind come first.

use std::cmp::Reverse;
use std::sync::Arc;

use corelog::access::Operation::Describe;
use corelog::access::ResourceKind;
use corelog::group::{Lag, RankedGroup};
use corelog_admin::group::{self, DescribeGroup, GroupDescription, PartitionLag, ShowLag};
use corelog_admin::{Operation, results};
use corelog_protocol::message::GROUPS_TOPIC;
use schemars::JsonSchema;
use serde::Deserialize;

use super::Site;
use super::actions::{self, Actions, Target};
use super::api::{ListQuery, Page};
use super::clients::LIST_TIME_MAX;
use super::http::{HttpError, Result};
use super::viewer::Viewer;

const TOPICS_PER_GROUP_MAX: usize = 10;

/// The topics in which a group is furthest behind. The lag of the remaining topics is summed up as "(other)".
pub fn worst_topics(group: &RankedGroup) -> Vec<(&str, Lag)> {
    let mut topics: Vec<_> =
        group.topics.iter().flatten().map(|(name, lag)| (name.as_str(), *lag)).collect();
    topics.sort_by_key(|(_, lag)| Reverse((lag.time.as_secs(), lag.records)));
    let rest = topics.drain(TOPICS_PER_GROUP_MAX.min(topics.len())..);
    let rest = rest.map(|(_, lag)| lag).reduce(Lag::and);
    topics.extend(rest.map(|lag| ("(other)", lag)));
    topics
}

/// Whether the cluster has ever had a group. If not, a group query would create the internal groups topic. Fails
/// without a quorum, because an empty list would be wrong.
fn has_groups(site: &Site) -> Result<bool> {
    site.require_quorum()?;
    Ok(site.view()?.topic(GROUPS_TOPIC).is_some())
}

results! {
    struct GroupRow(ranked: &RankedGroup) {
        #[serde(flatten)]
        group: group::RankedGroup = group::RankedGroup::of(ranked),
        topics: Vec<String> = worst_topics(ranked).into_iter().map(|(name, _)| name.into()).collect(),
    }
}

pub fn groups(
    site: &Arc<Site>,
    viewer: &Viewer,
    ListQuery { filter, skip }: ListQuery,
) -> Result<Page<GroupRow>> {
    if !has_groups(site)? {
        return Ok(Page::of(&[], 0, GroupRow::of));
    }
    let shared = Arc::clone(site);
    let all = site.group_list.get(move || {
        let session = shared.clients.open_as_broker().ok()?;
        session.admin.rank_groups(&session.admin.list_groups().ok()?, LIST_TIME_MAX).ok()
    });
    let all = all.ok_or(HttpError::Pending)?;
    let rights = viewer.rights();
    let reads_filter = |ranked: &RankedGroup| {
        ranked.topics.as_ref().is_some_and(|topics| topics.contains_key(&filter))
            && rights.on_topic(Describe, &filter)
    };
    let found: Vec<_> = all
        .iter()
        .filter(|ranked| ranked.group.name.contains(&filter) || reads_filter(ranked))
        .filter(|ranked| rights.on_group(Describe, &ranked.group.name))
        .collect();
    Ok(Page::of(&found, skip, |&ranked| {
        let mut ranked = ranked.clone();
        if let Some(topics) = &mut ranked.topics {
            topics.retain(|topic, _| rights.on_topic(Describe, topic));
        }
        GroupRow::of(&ranked)
    }))
}

#[derive(Deserialize, JsonSchema)]
pub struct GroupQuery {
    name: String,
    #[serde(default)]
    skip: usize,
}

#[derive(serde::Serialize, JsonSchema)]
pub struct GroupView {
    #[serde(flatten)]
    group: GroupDescription,
    #[serde(flatten)]
    page: Page<PartitionLag>,
    lag: u64,
    lag_seconds: u64,
    skipped: u64,
    /// Number of partitions whose records are not included in the lag.
    unknown_partitions: usize,
    topics: Vec<String>,
    actions: Actions,
}

pub fn group(
    site: &Arc<Site>,
    viewer: &Viewer,
    GroupQuery { name, skip }: GroupQuery,
) -> Result<GroupView> {
    viewer.rights().require(Describe, ResourceKind::Group, &name)?;
    if !has_groups(site)? {
        return Err(HttpError::NotFound);
    }
    let session = site.clients.open_for(viewer)?;
    let lags = ShowLag { group: name.clone() }.run(&session)?;
    let mut topics: Vec<_> = lags.iter().map(|row| row.topic.clone()).collect();
    topics.dedup();
    let known = lags.iter().filter_map(|row| row.lag);
    Ok(GroupView {
        actions: actions::allowed(site, viewer, Target::Group(&name)),
        group: DescribeGroup { group: name }.run(&session)?,
        page: Page::of(&lags, skip, Clone::clone),
        lag: known.clone().sum(),
        lag_seconds: lags.iter().filter_map(|row| row.lag_seconds).max().unwrap_or(0),
        skipped: lags.iter().map(|row| row.skipped).sum(),
        unknown_partitions: lags.len() - known.count(),
        topics,
    })
}
