//! The console's graphs, and the causes of a slow moment. Both come from the [`TimeSeries`], and need no quorum.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use corelog::{BrokerId, ShardId, SlowRequest};
use corelog_admin::causes::{ExplainedRequest, RankedCause, SHARE_MIN, rank, slow_from_us};
use corelog_admin::results;
use corelog_controller::View;
use corelog_controller::topic::is_internal_name;
use corelog_health::activity::Backlog;
use corelog_replica::Traffic;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::http::{HttpError, Result};
use super::overview::{HealthChange, Rates};
use super::time_series::{Core, Load, SLOT_MS, SLOTS, Series, Slot, TimeSeries};
use super::viewer::Viewer;
use super::{Site, lock, overview};

/// Lines in a graph of several topics, groups or queues.
const LINES_MAX: usize = 5;
const MOMENTS_MAX: usize = 5;
/// A graph spans at least two minutes.
const SLOTS_MIN: u64 = 2 * SLOTS_PER_MINUTE;
const SLOTS_PER_MINUTE: u64 = 60_000 / SLOT_MS;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GraphsQuery {
    /// Time span in minutes. Defaults to all available data.
    minutes: Option<u64>,
    topic: String,
    /// A queue of `topic`.
    queue: String,
    group: String,
    broker: Option<u32>,
    /// A shard of `broker`.
    shard: u16,
}

/// Each series has one point per step. A point is null if its value is unknown.
#[derive(Default, Serialize, JsonSchema)]
pub struct Graphs {
    first_ms: u64,
    step_ms: u64,
    load: Vec<Option<Load>>,
    topics: Vec<Line<Rates>>,
    groups: Vec<Line<BacklogPoint>>,
    queues: Vec<Line<BacklogPoint>>,
    moments: Vec<SlowMoment>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "{Point}Line")]
struct Line<Point> {
    /// A topic or a group.
    name: String,
    /// A queue of that topic.
    queue: Option<String>,
    points: Vec<Option<Point>>,
}

results! {
    struct BacklogPoint(backlog: &Backlog) {
        records: u64 = backlog.records,
        seconds: u64 = backlog.seconds,
    }

    struct SlowMoment(slot: Slot, broker: BrokerId, request: &SlowRequest) {
        time_ms: u64 = slot * SLOT_MS,
        #[serde(flatten)]
        request: ExplainedRequest = ExplainedRequest::of(broker, request),
    }

    struct Moment(slot: Slot, all: &[(BrokerId, SlowRequest)], causes: &[RankedCause], changes: Vec<HealthChange>) {
        time_ms: u64 = slot * SLOT_MS,
        step_ms: u64 = SLOT_MS,
        causes: Vec<RankedCause> =
            causes.iter().filter(|ranked| ranked.share >= SHARE_MIN).cloned().collect(),
        requests: Vec<ExplainedRequest> =
            all.iter().map(|(broker, request)| ExplainedRequest::of(*broker, request)).collect(),
        changes: Vec<HealthChange>,
    }
}

/// The graphs of the cluster. If the query names a core, topic, group or queue, returns its graphs instead.
pub fn graphs(site: &Arc<Site>, viewer: &Viewer, query: GraphsQuery) -> Result<Graphs> {
    viewer.require_reports()?;
    let view = site.view()?;
    let time_series = lock(&site.time_series);
    let slots = span(&time_series, query.minutes);
    let mut answer =
        Graphs { first_ms: slots.start * SLOT_MS, step_ms: SLOT_MS, ..Graphs::default() };
    let lines = Lines { slots: slots.clone() };

    let GraphsQuery { topic, queue, group, .. } = &query;
    let topic_id = view.topic(topic).map(|topic| topic.id);
    if !group.is_empty() {
        let series = time_series.groups().get(&group.as_str().into());
        answer.groups.extend(series.map(|series| lines.backlog(group, None, series)));
    } else if !queue.is_empty() {
        let series = topic_id.and_then(|id| time_series.queues().get(&(id, queue.as_str().into())));
        answer.queues.extend(series.map(|series| lines.backlog(topic, Some(queue), series)));
    } else if !topic.is_empty() {
        let series = topic_id.and_then(|id| time_series.topics().get(&id));
        answer.topics.extend(series.map(|series| lines.traffic(topic, series, &time_series)));
        answer.load = lines.load(&time_series, &leading_cores(&view, topic));
    } else if let Some(broker) = query.broker {
        let core = (BrokerId(broker), ShardId(query.shard));
        answer.load = lines.load(&time_series, &[core].into());
        answer.moments = moments(&time_series, &slots, Some(core));
    } else {
        answer.load = lines.points(|slot| time_series.cluster().at(slot).copied());
        answer.moments = moments(&time_series, &slots, None);
        add_busiest(&mut answer, &lines, &time_series, &view);
    }
    Ok(answer)
}

fn span(time_series: &TimeSeries, minutes: Option<u64>) -> Range<Slot> {
    let end = time_series.end();
    let known = time_series.cluster().iter().next().map_or(0, |(first, _)| end - first);
    let count = minutes.map_or(known, |minutes| minutes.saturating_mul(SLOTS_PER_MINUTE));
    end.saturating_sub(count.clamp(SLOTS_MIN, SLOTS))..end
}

fn add_busiest(answer: &mut Graphs, lines: &Lines, time_series: &TimeSeries, view: &View) {
    let name_of = |id| view.state().topic_with_id(id).map(|topic| &*topic.name);
    let topics = time_series.topics().ranked().filter_map(|(id, series)| {
        let name = name_of(*id).filter(|name| !is_internal_name(name))?;
        Some(lines.traffic(name, series, time_series))
    });
    answer.topics = topics.take(LINES_MAX).collect();
    let groups =
        time_series.groups().ranked().map(|(name, series)| lines.backlog(name, None, series));
    answer.groups = groups.take(LINES_MAX).collect();
    let queues = time_series.queues().ranked().filter_map(|((id, queue), series)| {
        Some(lines.backlog(name_of(*id)?, Some(queue), series))
    });
    answer.queues = queues.take(LINES_MAX).collect();
}

/// The cores that currently lead a topic's partitions.
fn leading_cores(view: &View, topic: &str) -> BTreeSet<Core> {
    let assignments = view.topic(topic).into_iter().flat_map(|topic| &topic.assignments);
    let cores = assignments.filter_map(|assignment| {
        let leader = view.lane(assignment.lane)?.leader_id()?;
        Some((leader, view.shard_on(assignment.lane, leader)?))
    });
    cores.collect()
}

/// Turns series into lists with one point for each slot. An unknown point is null.
struct Lines {
    slots: Range<Slot>,
}

impl Lines {
    fn points<Point>(&self, point: impl Fn(Slot) -> Option<Point>) -> Vec<Option<Point>> {
        self.slots.clone().map(point).collect()
    }

    fn load(&self, time_series: &TimeSeries, cores: &BTreeSet<Core>) -> Vec<Option<Load>> {
        self.points(|slot| {
            let loads = cores.iter().filter_map(|core| time_series.core(*core)?.at(slot).copied());
            loads.reduce(Load::and)
        })
    }

    fn traffic(
        &self,
        name: &str,
        series: &Series<Traffic>,
        time_series: &TimeSeries,
    ) -> Line<Rates> {
        let first = series.iter().next().map_or(Slot::MAX, |(slot, _)| *slot);
        // The health reports omit idle topics, so a missing data point can mean zero traffic.
        let idle = |slot| {
            time_series.cluster().at(slot).filter(|_| slot > first).map(|_| Traffic::default())
        };
        let points =
            self.points(|slot| series.at(slot).copied().or_else(|| idle(slot)).map(Rates::of));
        Line { name: name.into(), queue: None, points }
    }

    fn backlog(
        &self,
        name: &str,
        queue: Option<&str>,
        series: &Series<Backlog>,
    ) -> Line<BacklogPoint> {
        let points = self.points(|slot| series.at(slot).map(BacklogPoint::of));
        Line { name: name.into(), queue: queue.map(String::from), points }
    }
}

/// The slots with the slowest requests, slowest first.
fn moments(time_series: &TimeSeries, slots: &Range<Slot>, only: Option<Core>) -> Vec<SlowMoment> {
    let is_chosen = |(broker, request): &&(BrokerId, SlowRequest)| {
        only.is_none_or(|core| core == (*broker, request.shard))
    };
    let within = time_series.slow_requests().iter().filter(|(slot, _)| slots.contains(slot));
    let mut slowest: Vec<_> = within
        .filter_map(|(slot, requests)| Some((slot, requests.iter().find(is_chosen)?)))
        .collect();
    slowest.retain(|(_, (_, request))| u64::from(request.total_us) >= slow_from_us(0));
    slowest.sort_by_key(|(_, (_, request))| Reverse(request.total_us));
    let rows = slowest
        .into_iter()
        .take(MOMENTS_MAX)
        .map(|(slot, (broker, request))| SlowMoment::of(*slot, *broker, request));
    rows.collect()
}

#[derive(Deserialize, JsonSchema)]
pub struct MomentQuery {
    /// A time in ms since the Unix epoch.
    time: u64,
}

/// The slowest requests in the slot that contains `time`. Their causes are ranked as in `corelog why-slow`.
pub fn moment(site: &Arc<Site>, viewer: &Viewer, query: MomentQuery) -> Result<Moment> {
    viewer.require_reports()?;
    let slot = query.time / SLOT_MS;
    let requests = lock(&site.time_series).slow_requests().at(slot).cloned();
    let requests = requests.ok_or(HttpError::NotInTimeSeries)?;
    let over_us = slow_from_us(requests.first().map_or(0, |(_, request)| request.total_us.into()));
    let mut slow = requests.clone();
    slow.retain(|(_, request)| u64::from(request.total_us) >= over_us);

    // A change shortly before the slot may be the cause, and a problem may be reported shortly after its cause.
    let is_near = |time_ms: i64| (time_ms as u64 / SLOT_MS).abs_diff(slot) <= 1;
    let results = site.monitor.results()?;
    let changes = results.changes.iter().filter(|(time_ms, _)| is_near(*time_ms));
    Ok(Moment::of(slot, &requests, &rank(&slow), changes.map(overview::change).collect()))
}
