//! A glommio task drives a producer on its executor's core. The topic `ticks` must exist.
//!
//! glommio cannot wait on an external file descriptor, so the task polls every 50 µs while responses are outstanding,
//! and sleeps otherwise.
#![cfg_attr(not(target_os = "linux"), no_main)]
#![cfg(target_os = "linux")]

use std::time::{Duration, Instant};

use corelog::{Builder, Error, Record, Report};

const POLL_PERIOD: Duration = Duration::from_micros(50);

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    glommio::LocalExecutorBuilder::default().make()?.run(async {
        let mut producer = Builder::from_env().polled()?;
        let start = Instant::now();
        for tick in 0..100 {
            while let Some(left) = Duration::from_millis(tick).checked_sub(start.elapsed()) {
                let pause = if producer.records_queued() > 0 {
                    Some(POLL_PERIOD)
                } else {
                    producer.timeout()
                };
                glommio::timer::sleep(left.min(pause.unwrap_or(left))).await;
                producer.poll(show)?;
            }
            producer.send(&Record::to("ticks").value("101.5"), tick)?;
        }
        while producer.records_queued() > 0 {
            glommio::timer::sleep(POLL_PERIOD).await;
            producer.poll(show)?;
        }
        Ok(())
    })
}

fn show(tick: u64, result: Result<&Report, &Error>) {
    match result {
        Ok(_) => println!("tick {tick} is stored"),
        Err(error) if error.is_definite() => eprintln!("tick {tick} is not stored: {error}"),
        Err(error) => eprintln!("tick {tick} may be stored: {error}"),
    }
}
