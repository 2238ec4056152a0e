//! Measures the broker's and the client's costs on this CPU, because no hardware model could predict those costs.

use super::Schedule;
use crate::bench::{Bench, Load, Pace, Trial, median};
use crate::capacity::{Ack, Broker, LIGHT_RECORD_BYTES, RecordCost};
use crate::error::Result;
use crate::files;

const RECORD_BYTES: [u64; 3] = [100, 4 << 10, 64 << 10];
/// The record rates at which latency is measured. At the lowest rate the cores sleep between records, and at the
/// highest the lane always has a write group in flight. Latency drops steeply above the lowest rate, because the cores
/// stop entering deep sleep states.
const RATES: [u64; 4] = [500, 1250, 4000, 16_000];
const ROUNDS: usize = 3;
pub const STEPS: u64 = 1 + (ROUNDS * (RATES.len() + RECORD_BYTES.len())) as u64;

/// Runs one shard on the first core and the load on the second.
pub fn measure(bench: &Bench, [shard, client]: [usize; 2], schedule: &Schedule) -> Result<Broker> {
    let layout = bench.path("layout.toml");
    let text =
        format!("cores = [{shard}]\nlog.lanes_per_shard = 1\nhost.client_cores = [{client}]");
    files::write(&layout, &text)?;
    let light =
        |rate| Load { pace: Pace::Durable(rate), record_bytes: LIGHT_RECORD_BYTES, partitions: 1 };
    let mut loads = Vec::from(RATES.map(light));
    loads.extend(RECORD_BYTES.map(Load::saturating));
    // The kernel reports CPU time in increments of 10 ms.
    let seconds = schedule.step("a real broker", 1.0).as_secs_f64().max(0.3);
    let trials = bench.trials(&layout, &loads, ROUNDS, seconds, || schedule.progress.inc(1))?;
    let cost = |(bytes, trials): (u64, &Vec<Trial>)| RecordCost {
        bytes,
        records_per_second: median(trials, |it| it.per_second),
        broker_ns: median(trials, |it| it.broker_cpu_seconds * 1e9 / it.records.max(1) as f64),
        client_ns: median(trials, |it| it.load_cpu_seconds * 1e9 / it.records.max(1) as f64),
    };
    let ack = |(records_per_second, trials): (u64, &Vec<Trial>)| Ack {
        records_per_second,
        p50_ns: median(trials, |it| it.response_p50_ns as f64),
    };
    Ok(Broker {
        acks: RATES.into_iter().zip(&trials).map(ack).collect(),
        records: RECORD_BYTES.into_iter().zip(&trials[RATES.len()..]).map(cost).collect(),
    })
}
