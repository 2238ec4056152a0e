//! A broker's memory, files and reads at startup must scale with its local records, not with its remote log (I31).

use std::time::Duration;

use anyhow::{Context, Result};
use corelog::{ConfigChange, TopicChanges};
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::bucket;
use corelog_rig::report::{Bounds, Table, thousands};
use corelog_rig::rounds::counter;

use super::{LARGE_RECORD_BYTES, Setup, fill, ratio, with_store};
use crate::support::scaled;

const GROWTH_MAX: f64 = 1.1;
const FIGURES: [&str; 3] = ["bytes of memory", "open files", "bytes read at the start"];
/// The cleaner counts as finished when it has freed nothing for this long.
const CLEANER_PAUSE: Duration = Duration::from_secs(8);

#[test]
fn start_costs_the_same_with_ten_times_the_history() -> Result<()> {
    with_store(|setup| {
        let local_bytes = scaled(100, 100, 400) * 1_000_000;
        let short = measure(setup, local_bytes, local_bytes)?;
        let long = measure(setup, local_bytes, 10 * local_bytes)?;

        let mut bounds = Bounds::default();
        let mut table = Table::new("after a start | short history | ten times as long");
        for (name, (short, long)) in FIGURES.into_iter().zip(short.into_iter().zip(long)) {
            table.row([name.into(), thousands(short), thousands(long)]);
            bounds.at_most(&format!("growth: {name}"), long / short, GROWTH_MAX, ratio);
        }
        print!("{table}");
        bounds.require()
    })
}

/// Returns the [`FIGURES`] of a new broker.
fn measure(setup: &Setup<'_>, local_bytes: usize, history_bytes: usize) -> Result<[f64; 3]> {
    // With small segments, the remote log's records pass through hundreds of files.
    let mut config = base_config(1);
    config.log.segment_bytes = scaled(4, 4, 16) << 20;
    let mut brokers = setup.start(1, &config)?;
    setup.attach(&brokers, Some(0))?;

    // The local records come first, so the cleaner cannot just drop the oldest segments.
    let client = brokers.admin_client()?;
    let admin = client.admin();
    admin.create_topic("local", 200)?;
    admin.create_topic("history", 200)?;
    let stays = [ConfigChange::set("remote.storage.enable", "false")];
    admin.alter_topic_with_configs("local", TopicChanges::default(), &stays)?;
    fill(&client, "local", LARGE_RECORD_BYTES, local_bytes)?;
    fill(&client, "history", LARGE_RECORD_BYTES, history_bytes)?;
    drop((admin, client));

    bucket::evict(&mut brokers)?;
    await_cleaner(&brokers)?;

    let client = bucket::restart(&mut brokers)?;
    let downloaded = bucket::activity(&client)?.get_bytes;
    let read = counter(&brokers.addresses(), "log_recovery_read_bytes")?;
    let process = brokers.process(0).context("the broker has ended")?;
    let files = std::fs::read_dir(format!("/proc/{process}/fd"))?.count();
    println!("the first housekeeping after the start has downloaded {downloaded} bytes");
    Ok([brokers.resident_bytes(0) as f64, files as f64, read as f64])
}

fn await_cleaner(brokers: &Brokers) -> Result<()> {
    let mut before = None;
    loop {
        let reclaimed = counter(&brokers.addresses(), "log_bytes_reclaimed")?;
        if before.replace(reclaimed) == Some(reclaimed) {
            return Ok(());
        }
        std::thread::sleep(CLEANER_PAUSE);
    }
}
