//! Sends 1,000 records in a second, and records the time until each acknowledgment.

use std::time::{Duration, Instant};

use corelog::{Builder, Record};

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Builder::from_env().connect()?;
    client.admin().create_topic_if_missing("pings", 1)?;
    // Latency is measured from the time at which a record was due, so a stalled sender cannot hide delays.
    let start = Instant::now();
    let due = move |number| start + Duration::from_millis(number);
    let (sender, outcomes) = std::sync::mpsc::channel();
    let producer = client.producer().on_delivery(move |number, outcome| {
        let _ = sender.send(outcome.map(|_| due(number).elapsed()).map_err(Clone::clone));
    });
    for number in 0..1_000 {
        std::thread::sleep(due(number).saturating_duration_since(Instant::now()));
        producer.send(&Record::to("pings").value("ping"), number)?;
    }
    producer.flush()?;
    let mut latencies = outcomes.try_iter().collect::<Result<Vec<_>, _>>()?;
    latencies.sort();
    let [p50, p99, max] = [499, 989, 999].map(|rank| latencies[rank]);
    println!("{} acknowledged: p50 {p50:?}, p99 {p99:?}, max {max:?}", latencies.len());
    Ok(())
}
