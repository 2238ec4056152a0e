//! The console's data about health and brokers. It comes from the monitor alone, so it needs no quorum.

use corelog_controller::topic::AUDIT_TOPIC;
use corelog_driver::monitor::Results;
use corelog_health::Change;
use corelog_protocol::message::TRANSACTIONS_TOPIC;
use corelog_protocol::message::{Finding, GROUPS_TOPIC};
use corelog_replica::Traffic;
use serde_json::{Value, json};

pub fn rates(rates: Traffic) -> Value {
    json!({ "records_in": rates.records_in, "bytes_in": rates.bytes_in, "bytes_out": rates.bytes_out })
}

fn finding(it: &Finding) -> Value {
    json!({
        "condition": it.condition, "severity": it.severity.name(), "summary": it.summary, "advice": it.advice,
        "since_ms": it.since_ms,
    })
}

pub fn health(results: &Results) -> Value {
    let Results { health, evaluator, view, .. } = results;
    let reports: Vec<_> = evaluator.brokers.values().filter_map(|it| it.current_report()).collect();
    let mut sum = Traffic::default();
    reports.iter().for_each(|it| sum += it.rates);
    let changes = results.changes.iter().map(|(time_ms, change)| {
        let (state, it) = match change {
            Change::Began(it) => (it.severity.name(), it),
            Change::Ended(it) => ("ended", it),
        };
        json!({ "time_ms": time_ms, "state": state, "summary": it.summary })
    });
    json!({
        "broker": health.broker.0, "state": health.state(), "headline": health.headline(),
        "findings": health.findings.iter().map(finding).collect::<Value>(),
        "changes": changes.collect::<Value>(),
        "brokers": evaluator.brokers.len(), "reachable": reports.len(), "rates": rates(sum),
        "topics": view.state().topics().size() - [GROUPS_TOPIC, TRANSACTIONS_TOPIC, AUDIT_TOPIC].iter().filter_map(|name| view.topic(name)).count(),
    })
}

pub fn brokers(results: &Results) -> Value {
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
            "leads": state.lanes().iter().filter(|it| it.leader_id() == Some(id)).count(),
            "replicas": state.lanes().iter().filter(|it| it.replica(id).is_some()).count(),
            "rates": broker.current_report().map(|it| rates(it.rates)),
            "disks": disks.collect::<Value>(),
            "shards": broker.report.as_ref().map_or(0, |it| it.busy_percent.len()),
            "busy": results.history.iter().map(|round| round.get(&id)).collect::<Vec<_>>(),
        })
    });
    brokers.collect()
}
