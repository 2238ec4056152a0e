//! The console's data about health, brokers and lanes. It needs no quorum.

use std::collections::BTreeMap;

use corelog::LaneId;
use corelog::cluster::LaneStatus;
use corelog_controller::topic::AUDIT_TOPIC;
use corelog_controller::view::lane_shard;
use corelog_driver::monitor::Results;
use corelog_health::Change;
use corelog_protocol::message::{Finding, GROUPS_TOPIC, TRANSACTIONS_TOPIC};
use corelog_replica::Traffic;
use serde_json::{Value, json};

use super::Site;
use super::http::{HttpError, Request};
use super::viewer::Viewer;

pub fn rates(rates: Traffic) -> Value {
    json!({ "records_in": rates.records_in, "bytes_in": rates.bytes_in, "bytes_out": rates.bytes_out })
}

fn finding(it: &Finding) -> Value {
    json!({
        "condition": it.condition, "severity": it.severity.name(), "summary": it.summary, "advice": it.advice,
        "since_ms": it.since_ms,
    })
}

pub fn change((time_ms, change): &(i64, Change)) -> Value {
    let (state, finding) = match change {
        Change::Began(finding) => (finding.severity.name(), finding),
        Change::Ended(finding) => ("ended", finding),
    };
    json!({ "time_ms": time_ms, "state": state, "summary": finding.summary })
}

pub fn health(site: &Site) -> Result<Value, HttpError> {
    let results = site.monitor.results()?;
    let Results { health, evaluator, view, .. } = &*results;
    let reports: Vec<_> = evaluator.brokers.values().filter_map(|it| it.current_report()).collect();
    let mut sum = Traffic::default();
    reports.iter().for_each(|it| sum += it.rates);
    Ok(json!({
        "state": health.state(), "headline": health.headline(),
        "findings": health.findings.iter().map(finding).collect::<Value>(),
        "changes": results.changes.iter().map(change).collect::<Value>(),
        "brokers": evaluator.brokers.len(), "reachable": reports.len(), "rates": rates(sum),
        "topics": view.state().topics().size() - [GROUPS_TOPIC, TRANSACTIONS_TOPIC, AUDIT_TOPIC].iter().filter_map(|name| view.topic(name)).count(),
    }))
}

pub fn brokers(site: &Site) -> Result<Value, HttpError> {
    let has_quorum = site.has_quorum()?;
    let results = site.monitor.results()?;
    let state = results.view.state();
    let brokers = results.evaluator.brokers.iter().map(|(&id, broker)| {
        let disks = broker.report.iter().flat_map(|it| &it.disks).filter(|it| !it.path.is_empty()).map(|it| {
            json!({ "path": it.path, "used": it.used_bytes, "free": it.free_bytes, "seconds_until_full": it.seconds_until_full })
        });
        json!({
            "id": id.0, "address": broker.address, "rack": state.broker(id).map(|it| it.rack.to_string()),
            "kafka": results.view.kafka_addresses(id),
            "state": match broker.current_report() {
                None => "unreachable",
                Some(_) if state.is_draining(id) => "draining",
                Some(_) => "up",
            },
            "version": broker.report.as_ref().map(|report| &report.activity.version),
            "io_backend": broker.report.as_ref().map(|report| &report.io_backend),
            // Without a quorum, the metadata keeps naming the leaders that have failed.
            "leads": has_quorum.then(|| state.lanes().iter().filter(|lane| lane.leader_id() == Some(id)).count()),
            "replicas": state.lanes().iter().filter(|it| it.replica(id).is_some()).count(),
            "rates": broker.current_report().map(|it| rates(it.rates)),
            "disks": disks.collect::<Value>(),
            "shards": broker.report.as_ref().map_or(0, |it| it.busy_percent.len()),
            "busy": results.history.iter().map(|round| round.get(&id)).collect::<Vec<_>>(),
        })
    });
    Ok(brokers.collect())
}

/// The filter is the number of a lane, or a part of a state.
pub fn lanes(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    viewer.require_cluster()?;
    let (has_quorum, view) = (site.has_quorum()?, site.view()?);
    let mut lanes = site.clients.open_for(viewer)?.admin.cluster()?.lanes;
    let state = |lane: &LaneStatus| match lane {
        _ if !has_quorum => "unknown",
        LaneStatus { is_serving: false, .. } | LaneStatus { leader: None, .. } => "leaderless",
        _ if !lane.adding.is_empty() || !lane.before.is_empty() => "moving",
        _ if lane.replicas.iter().any(|replica| !replica.is_caught_up) => "degraded",
        _ => "healthy",
    };
    let filter = request.text("filter");
    lanes.retain(|lane| lane.lane.0.to_string() == filter || state(lane).contains(filter));
    let mut partitions = BTreeMap::<LaneId, u64>::new();
    for assignment in view.state().topics().values().flat_map(|topic| &topic.assignments) {
        *partitions.entry(assignment.lane).or_default() += 1;
    }
    let rows = request.page(&lanes)?.iter().map(|lane| {
        let (leader, load) = (lane.leader.filter(|_| has_quorum), lane.load.as_ref().filter(|_| has_quorum));
        let replicas = lane.replicas.iter().chain(&lane.adding);
        let replicas = replicas.map(|replica| json!({ "broker": replica.broker.0, "is_behind": has_quorum && !replica.is_caught_up }));
        json!({
            "lane": lane.lane.0, "state": state(lane), "epoch": lane.epoch.0, "leader": leader.map(|leader| leader.0),
            "shard": leader.and_then(|leader| view.broker(leader)).map(|broker| lane_shard(lane.lane, broker.shards).0),
            "replicas": replicas.collect::<Value>(), "partitions": partitions.get(&lane.lane).unwrap_or(&0),
            "bytes": lane.replicas.iter().filter_map(|replica| replica.files.bytes).max(),
            "records_in": load.map(|load| load.records_in), "bytes_in": load.map(|load| load.bytes_in),
        })
    });
    Ok(json!({ "total": lanes.len(), "rows": rows.collect::<Value>(), "has_quorum": has_quorum }))
}
