//! Tests that use records with known timings.

use super::*;
use crate::drivers::{Acknowledged, Failure};
use crate::schedule::Plan;

const MS: u64 = 1_000_000;

fn results(warm_up_seconds: f64) -> Results {
    let mut scenario = Scenario::new(Plan::Constant { per_second: 1.0 }, 30.0);
    scenario.records.producers = 2;
    scenario.warm_up_seconds = warm_up_seconds;
    Results::new(&scenario, History::new(1, &scenario.streams()).streaming())
}

fn delivery(stream: u32, sequence: u64, at: u64) -> Delivery {
    let to = Acknowledged { partition: 0, offset: Some(sequence), core: 0, stages: None };
    Delivery { first: RecordId { stream, sequence }, count: 1, at, result: Ok(to) }
}

fn read(results: &mut Results, sequence: u64, at: u64) {
    let records = vec![Some(RecordId { stream: 0, sequence })];
    results.on_read((0, 0), ReadBatch { base: sequence, at, records });
}

fn is_about(nanos: u64, expected_ms: u64) -> bool {
    nanos.abs_diff(expected_ms * MS) <= expected_ms * MS / 500
}

#[test]
fn response_time_counts_from_the_intended_time_and_service_time_from_the_send() {
    let mut results = results(0.0);
    results.on_sent(Sent { stream: 0, due: 10 * MS, at: 15 * MS });
    results.on_delivery(&delivery(0, 0, 17 * MS));
    read(&mut results, 0, 20 * MS);
    let Results { history, series, totals, .. } = results;
    assert!(history.check(&[]).is_clean());
    assert!(is_about(totals.response.summary().max, 7));
    assert!(is_about(totals.service.summary().max, 2));
    assert!(is_about(totals.end_to_end.summary().max, 10));
    assert!(is_about(totals.lag.summary().max, 5));
    let interval = series.intervals().next().unwrap();
    assert_eq!((interval.due, interval.acknowledged), (1, 1));
}

#[test]
fn a_record_that_was_never_sent_has_a_response_time_and_no_service_time() {
    let mut results = results(0.0);
    results.on_unsent(100 * MS, 5_100 * MS);
    let totals = &results.totals;
    assert_eq!((totals.unsent, totals.due, totals.acknowledged), (1, 1, 0));
    assert!(is_about(totals.response.summary().max, 5_000));
    assert_eq!(totals.service.count(), 0);
}

#[test]
fn a_failure_is_counted_and_has_a_response_time() {
    let mut results = results(0.0);
    results.on_sent(Sent { stream: 1, due: 0, at: 0 });
    let failure = Failure { definite: true, text: "no room".into() };
    results.on_delivery(&Delivery { result: Err(failure), ..delivery(1, 0, 30 * MS) });
    let totals = results.totals;
    assert_eq!((totals.failed, totals.failures), (1, vec![("no room".into(), 1)]));
    assert!(is_about(totals.response.summary().max, 30));
    assert_eq!(results.history.check(&[]).total().refused, 1);
}

#[test]
fn records_of_the_warm_up_are_verified_and_in_no_figure() {
    let mut results = results(0.1);
    results.on_sent(Sent { stream: 0, due: 0, at: 0 });
    results.on_delivery(&delivery(0, 0, 2 * MS));
    assert_eq!((results.totals.due, results.totals.response.count()), (0, 0));
    assert_eq!(results.history.check(&[]).anomalies_found(), 1, "it was never read");
}
