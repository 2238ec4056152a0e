//! The console's graphs, and the causes of a slow moment. Both come from the [`History`], and need no quorum.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use corelog::{BrokerId, ShardId, SlowRequest};
use corelog_admin::causes::{SHARE_MIN, causes_of, longest_stage, rank, slow_from_us};
use corelog_controller::View;
use corelog_controller::topic::is_internal_name;
use corelog_controller::view::lane_shard;
use corelog_health::activity::Backlog;
use corelog_replica::Traffic;
use serde_json::{Value, json};

use super::history::{Core, History, Load, SLOT_MS, SLOTS, Series, Slot};
use super::http::{HttpError, Request};
use super::{Site, lock, overview};

/// Lines in a graph of several topics, groups or queues.
const LINES_MAX: usize = 5;
const MOMENTS_MAX: usize = 5;
/// A graph spans at least two minutes.
const SLOTS_MIN: u64 = 2 * SLOTS_PER_MINUTE;
const SLOTS_PER_MINUTE: u64 = 60_000 / SLOT_MS;

/// The graphs of the cluster, or of the core, topic, group or queue that the parameters name.
pub fn graphs(site: &Site, request: &Request) -> Result<Value, HttpError> {
    let view = site.view()?;
    let history = lock(&site.history);
    let slots = span(&history, request.number("minutes")?);
    let mut answer = json!({ "first_ms": slots.start * SLOT_MS, "step_ms": SLOT_MS });
    let lines = Lines { slots: slots.clone() };
    let (topic, queue, group) =
        (request.text("topic"), request.text("queue"), request.text("group"));
    let topic_id = view.topic(topic).map(|topic| topic.id);
    if !group.is_empty() {
        let series = history.groups().get(&group.into());
        answer["groups"] = series
            .map(|series| lines.backlog(json!({ "name": group }), series))
            .into_iter()
            .collect();
    } else if !queue.is_empty() {
        let series = topic_id.and_then(|id| history.queues().get(&(id, queue.into())));
        let name = json!({ "topic": topic, "queue": queue });
        answer["queues"] = series.map(|series| lines.backlog(name, series)).into_iter().collect();
    } else if !topic.is_empty() {
        let series = topic_id.and_then(|id| history.topics().get(&id));
        answer["topics"] =
            series.map(|series| lines.traffic(topic, series, &history)).into_iter().collect();
        answer["load"] = lines.load(&history, &leading_cores(&view, topic));
    } else if let Some(broker) = request.number("broker")? {
        let core = (BrokerId(broker), ShardId(request.number("shard")?.unwrap_or(0)));
        answer["load"] = lines.load(&history, &[core].into());
        answer["moments"] = moments(&history, &slots, Some(core));
    } else {
        answer["load"] = lines.points(|slot| history.cluster().at(slot).map(|load| json!(load)));
        answer["moments"] = moments(&history, &slots, None);
        add_busiest(&mut answer, &lines, &history, &view);
    }
    Ok(answer)
}

fn span(history: &History, minutes: Option<u64>) -> Range<Slot> {
    let end = history.end();
    let known = history.cluster().iter().next().map_or(0, |(first, _)| end - first);
    let count = minutes.map_or(known, |minutes| minutes.saturating_mul(SLOTS_PER_MINUTE));
    end.saturating_sub(count.clamp(SLOTS_MIN, SLOTS))..end
}

fn add_busiest(answer: &mut Value, lines: &Lines, history: &History, view: &View) {
    let name_of = |id| view.state().topic_with_id(id).map(|topic| &*topic.name);
    let topics = history.topics().ranked().filter_map(|(id, series)| {
        let name = name_of(*id).filter(|name| !is_internal_name(name))?;
        Some(lines.traffic(name, series, history))
    });
    answer["topics"] = topics.take(LINES_MAX).collect();
    let groups = history
        .groups()
        .ranked()
        .map(|(name, series)| lines.backlog(json!({ "name": name }), series));
    answer["groups"] = groups.take(LINES_MAX).collect();
    let queues = history.queues().ranked().filter_map(|((id, queue), series)| {
        Some(lines.backlog(json!({ "topic": name_of(*id)?, "queue": queue }), series))
    });
    answer["queues"] = queues.take(LINES_MAX).collect();
}

/// The cores that lead the partitions of a topic now.
fn leading_cores(view: &View, topic: &str) -> BTreeSet<Core> {
    let assignments = view.topic(topic).into_iter().flat_map(|topic| &topic.assignments);
    let cores = assignments.filter_map(|assignment| {
        let leader = view.lane(assignment.lane)?.leader_id()?;
        Some((leader, lane_shard(assignment.lane, view.broker(leader)?.shards)))
    });
    cores.collect()
}

/// Turns series into lists with one point for each slot. An unknown point is null.
struct Lines {
    slots: Range<Slot>,
}

impl Lines {
    fn points(&self, point: impl Fn(Slot) -> Option<Value>) -> Value {
        self.slots.clone().map(point).collect()
    }

    fn load(&self, history: &History, cores: &BTreeSet<Core>) -> Value {
        self.points(|slot| {
            let loads = cores.iter().filter_map(|core| history.core(*core)?.at(slot).copied());
            loads.reduce(Load::and).map(|load| json!(load))
        })
    }

    fn traffic(&self, name: &str, series: &Series<Traffic>, history: &History) -> Value {
        let first = series.iter().next().map_or(Slot::MAX, |(slot, _)| *slot);
        // Reports leave out idle topics.
        let idle =
            |slot| history.cluster().at(slot).filter(|_| slot > first).map(|_| Traffic::default());
        let points = self
            .points(|slot| series.at(slot).copied().or_else(|| idle(slot)).map(overview::rates));
        json!({ "name": name, "points": points })
    }

    fn backlog(&self, mut named: Value, series: &Series<Backlog>) -> Value {
        named["points"] = self.points(|slot| {
            series
                .at(slot)
                .map(|backlog| json!({ "records": backlog.records, "seconds": backlog.seconds }))
        });
        named
    }
}

/// The slots with the slowest requests, slowest first.
fn moments(history: &History, slots: &Range<Slot>, only: Option<Core>) -> Value {
    let is_chosen = |(broker, request): &&(BrokerId, SlowRequest)| {
        only.is_none_or(|core| core == (*broker, request.shard))
    };
    let within = history.slow_requests().iter().filter(|(slot, _)| slots.contains(slot));
    let mut slowest: Vec<_> = within
        .filter_map(|(slot, requests)| Some((slot, requests.iter().find(is_chosen)?)))
        .collect();
    slowest.retain(|(_, (_, request))| u64::from(request.total_us) >= slow_from_us(0));
    slowest.sort_by_key(|(_, (_, request))| Reverse(request.total_us));
    let rows = slowest.into_iter().take(MOMENTS_MAX).map(|(slot, (broker, request))| {
        let mut row = request_json(*broker, request);
        row["time_ms"] = json!(slot * SLOT_MS);
        row
    });
    rows.collect()
}

/// The slowest requests of the slot that contains the parameter `time`, and their causes as `corelog why-slow` ranks them.
pub fn moment(site: &Site, request: &Request) -> Result<Value, HttpError> {
    let slot = request.number::<u64>("time")?.ok_or(HttpError::Parameter("time"))? / SLOT_MS;
    let requests = lock(&site.history).slow_requests().at(slot).cloned();
    let requests = requests.ok_or(HttpError::NotInHistory)?;
    let over_us = slow_from_us(requests.first().map_or(0, |(_, request)| request.total_us.into()));
    let mut slow = requests.clone();
    slow.retain(|(_, request)| u64::from(request.total_us) >= over_us);
    let causes = rank(&slow).into_iter().filter(|ranked| ranked.share >= SHARE_MIN).map(|ranked| {
        let (advice, (worst_us, broker, shard)) = (ranked.advice, ranked.worst);
        json!({
            "name": advice.name, "meaning": advice.meaning, "cure": advice.cure, "share": ranked.share,
            "worst_us": worst_us, "broker": broker.0, "shard": shard,
        })
    });
    // A change shortly before may be the reason, and a finding may begin shortly after its cause.
    let is_near = |time_ms: i64| (time_ms as u64 / SLOT_MS).abs_diff(slot) <= 1;
    let results = site.monitor.results()?;
    let changes = results.changes.iter().filter(|(time_ms, _)| is_near(*time_ms));
    Ok(json!({
        "time_ms": slot * SLOT_MS, "step_ms": SLOT_MS, "causes": causes.collect::<Value>(),
        "requests": requests.iter().map(|(broker, request)| request_json(*broker, request)).collect::<Value>(),
        "changes": changes.map(overview::change).collect::<Value>(),
    }))
}

fn request_json(broker: BrokerId, request: &SlowRequest) -> Value {
    json!({
        "broker": broker.0, "shard": request.shard.0, "topic": request.topic, "partition": request.partition,
        "bytes": request.bytes, "total_us": request.total_us,
        "stage": longest_stage(request).map(|(name, us)| json!({ "name": name, "us": us })),
        "cause": causes_of(request).first().map(|(cause, _)| cause.advice().name),
    })
}
