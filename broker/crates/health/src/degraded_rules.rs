//! Health checks for brokers that are slow, flapping or far away. The brokers decide this on shard 0, because leaderships
//! depend on it, so these checks only format the result.

use corelog_protocol::ids::BrokerId;

use super::Condition;
use super::evaluation::Evaluation;
use super::report::{Fault, SlowCause};
use super::wording::duration;

/// The advised `cluster.detect_ms`, in round trips.
const DETECT_ROUND_TRIPS: u64 = 5;

pub fn apply(cx: &mut Evaluation<'_>) {
    let mut farthest = None;
    for (id, report) in cx.reports() {
        for fault in &report.faults {
            match *fault {
                Fault::BrokerSlow { cause, delay_us, majority_delay_us } => {
                    add_slow(cx, id, cause, delay_us, majority_delay_us);
                }
                Fault::BrokerFlapping { broker, failures, wait_seconds } => {
                    add_flapping(cx, broker, broker == id, failures, wait_seconds);
                }
                Fault::DetectTooShort { broker, round_trip_ms, detect_ms } => {
                    farthest = farthest.max(Some((round_trip_ms, id, broker, detect_ms)));
                }
                _ => {}
            }
        }
    }

    if let Some((round_trip_ms, from, to, detect_ms)) = farthest {
        let summary = format!(
            "`cluster.detect_ms` is {detect_ms}, too short for the round trip of {round_trip_ms} ms \
             between {} and {}: elections may fail or repeat",
            cx.broker(from),
            cx.broker(to)
        );
        let advised_ms =
            round_trip_ms.saturating_mul(DETECT_ROUND_TRIPS).min(59_900).next_multiple_of(100);
        let advice = format!(
            "set `cluster.detect_ms = {advised_ms}` on all brokers, and restart them one by one"
        );
        cx.add(Condition::DetectTooShort, "", summary, &advice);
    }
}

fn add_slow(
    cx: &mut Evaluation<'_>,
    id: BrokerId,
    cause: SlowCause,
    delay_us: u64,
    majority_delay_us: u64,
) {
    let own = milliseconds(delay_us);
    let (symptom, advice) = match cause {
        SlowCause::Cpu => (
            format!("it waits {own} for its CPU"),
            "check its CPU quota, other processes on its cores, swapping and steal time",
        ),
        SlowCause::Disk => (
            format!("its disk takes {own} per write"),
            "check its disk for errors, an IOPS or bandwidth limit, spent burst credit, and other users",
        ),
        SlowCause::Network => (
            format!("its network adds {own} of jitter"),
            "check its network for packet loss and congestion",
        ),
    };
    let comparison = match majority_delay_us {
        0 => String::new(),
        delay_us => format!(", compared with {} on the other brokers", milliseconds(delay_us)),
    };
    let summary = format!("{} is slow: {symptom}{comparison}", cx.broker(id));
    let advice = format!("{advice}; it hands over its leaderships until it has recovered");
    cx.add(Condition::BrokerSlow, id, summary, &advice);
}

/// `is_own_report` means that the broker has counted the failures itself, so they were not crashes.
fn add_flapping(
    cx: &mut Evaluation<'_>,
    id: BrokerId,
    is_own_report: bool,
    failures: u32,
    wait_seconds: u64,
) {
    let (failure, advice) = match is_own_report {
        true => (
            "stalled or slowed down",
            "check its disk first; its log names the cause of each slow period",
        ),
        false => (
            "crashed or become unreachable",
            "read its log from before its latest start, and check its host for out-of-memory kills, pauses and \
             broken links to other brokers",
        ),
    };
    let summary = format!(
        "{} is flapping: it has {failure} {failures} times recently, and may lead again in {} unless it fails again",
        cx.broker(id),
        duration(wait_seconds)
    );
    cx.add(Condition::BrokerFlapping, id, summary, advice);
}

fn milliseconds(micros: u64) -> String {
    match micros {
        ..10_000 => format!("{:.1} ms", micros as f64 / 1_000.0),
        _ => format!("{} ms", micros / 1_000),
    }
}
