//! A member of the disturbed group, as a process. It logs to stdout, and leaves when its stdin is closed.

use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Result;
use corelog::group::{Commits, GroupConfig, Rebalance};
use serde::{Deserialize, Serialize};

/// A line of the log, after its time.
#[derive(Serialize, Deserialize)]
pub enum Event {
    Assigned(Vec<u32>),
    Revoked(usize),
    Lost,
    Processed { partition: u32, offset: u64, sent_at: u64 },
}

/// Nanoseconds on a clock that all processes share.
pub fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64
}

fn log(event: &Event) {
    print!("{}", serde_json::json!((now(), event)).to_string() + "\n");
}

pub fn run(brokers: &[SocketAddr]) -> Result<bool> {
    let input = std::thread::spawn(|| std::io::stdin().lines().count());
    let commits = Commits::Every(Duration::from_secs(1));
    let config = GroupConfig { commits, ..GroupConfig::new(super::GROUP, [super::TOPIC]) };
    let mut member = super::connect(brokers)?.join(config)?.on_rebalance(|_, change| {
        log(&match change {
            Rebalance::Assigned(all) => {
                Event::Assigned(all.iter().map(|it| it.partition).collect())
            }
            Rebalance::Revoked(all) => Event::Revoked(all.len()),
            Rebalance::Lost(_) => Event::Lost,
        });
    });
    while !input.is_finished() {
        if let Some(record) = member.recv_blocking(Duration::from_millis(100))? {
            let sent_at = u64::from_le_bytes(record.value().unwrap_or_default().try_into()?);
            log(&Event::Processed {
                partition: record.partition(),
                offset: record.offset().0,
                sent_at,
            });
        }
    }
    member.close().wait()?;
    Ok(true)
}
