//! A thread that never sleeps sends a tick every millisecond. The topic `ticks` must exist. Pin the program to a core
//! that runs no shard, for example with `taskset`.

use std::time::{Duration, Instant};

use corelog::{Builder, Error, Record, Report};

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut producer = Builder::from_env().polled()?;
    let start = Instant::now();
    for tick in 0..100 {
        while start.elapsed() < Duration::from_millis(tick) {
            producer.poll(show)?;
        }
        producer.send(&Record::to("ticks").value("101.5"), tick)?;
    }
    while producer.records_queued() > 0 {
        producer.poll(show)?;
    }
    println!("median: {:?}", producer.metrics().latency.quantile(0.5));
    Ok(())
}

fn show(tick: u64, result: Result<&Report, &Error>) {
    match result {
        Ok(_) => println!("tick {tick} is stored"),
        Err(error) if error.is_definite() => eprintln!("tick {tick} is not stored: {error}"),
        Err(error) => eprintln!("tick {tick} may be stored: {error}"),
    }
}
