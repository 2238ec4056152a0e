//! A tokio task drives a producer through its file descriptor, so no other thread is involved. The topic `ticks` must
//! exist.
#![cfg_attr(not(unix), no_main)]
#![cfg(unix)]

use std::time::Duration;

use corelog::{Builder, Error, Record, Report};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let producer = Builder::from_env().polled()?;
    // SAFETY: a producer keeps the same file descriptor until it is dropped.
    let mut producer = unsafe { AsyncFd::register_with_interest(producer, Interest::READABLE)? };
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let mut tick = 0;
    while tick < 100 || producer.get_ref().records_queued() > 0 {
        let timeout = producer.get_ref().timeout().unwrap_or(Duration::MAX);
        tokio::select! {
            _ = ticks.tick(), if tick < 100 => {
                producer.get_mut().send(&Record::to("ticks").value("101.5"), tick)?;
                tick += 1;
            }
            // The poll below consumes all events, and any later event makes the descriptor ready again.
            ready = async { producer.readable().await.map(|mut ready| ready.clear_ready()) } => ready?,
            () = tokio::time::sleep(timeout) => {}
        }
        producer.get_mut().poll(show)?;
    }
    Ok(())
}

fn show(tick: u64, result: Result<&Report, &Error>) {
    match result {
        Ok(_) => println!("tick {tick} is stored"),
        Err(error) if error.is_definite() => eprintln!("tick {tick} is not stored: {error}"),
        Err(error) => eprintln!("tick {tick} may be stored: {error}"),
    }
}
