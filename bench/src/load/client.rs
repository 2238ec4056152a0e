//! The closed loads of the bare loop, sent as an application sends them: through the bundled client.

use std::collections::VecDeque;
use std::time::Instant;

use anyhow::{Result, bail};
use corelog::{Builder, Client, Record};

use super::{Outcome, Pace, Shape, Span, Target};

/// The default settings, for the target's broker and level.
pub fn builder(target: &Target) -> Builder {
    Client::builder().address(target.address).durability(target.level)
}

/// Sends a closed load from this thread. One client takes the place of all connections, with the same records in flight
/// to the same partitions.
pub fn run(shape: &Shape, target: &Target, topic: &str, span: Span) -> Result<Outcome> {
    let Pace::InFlight(each) = shape.pace else { bail!("{} is no closed load", shape.name) };
    let producer = builder(target).connect()?.producer();
    let value = vec![7; shape.record_bytes];
    let record = |sender| {
        Record::to(topic).partition((sender % target.partitions.len()) as u32).value(&value)
    };
    let batches: Vec<_> =
        (0..shape.connections).map(|it| vec![record(it); shape.records_per_batch]).collect();
    let begin = Instant::now() + span.warm_up;
    let mut outcome = Outcome { seconds: span.measured.as_secs_f64(), ..Outcome::default() };
    let mut in_flight = VecDeque::new();
    for batch in batches.iter().cycle() {
        in_flight.push_back((Instant::now(), producer.send_all(batch)));
        if in_flight.len() == shape.connections * each
            && let Some((sent, deliveries)) = in_flight.pop_front()
        {
            let (records, now) = (deliveries.wait()?.len() as u64, Instant::now());
            if now >= begin + span.measured {
                break;
            }
            if now >= begin {
                outcome.batches += 1;
                outcome.records += records;
                outcome.value_bytes += records * value.len() as u64;
                outcome.latencies.record(now - sent);
            }
        }
    }
    producer.flush();
    Ok(outcome)
}
