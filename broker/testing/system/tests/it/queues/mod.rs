//! Work queues on real brokers.

mod command_line;
mod delays;
mod faults;

use anyhow::{Result, ensure};
use corelog::queue::{Due, QueueConfig, QueueStart, QueueStatus};
use corelog::{Client, Record};
use corelog_rig::brokers::Brokers;
use corelog_rig::until;

const VALUE_BYTES: usize = 100;

/// Creates a queue and its topic.
fn create(brokers: &Brokers, config: &QueueConfig, partitions: u32) -> Result<Client> {
    let client = brokers.admin_client()?;
    until("the topic", || {
        client.admin().create_topic_if_missing(&config.topic, partitions).is_ok()
    })?;
    until("the queue", || client.admin().create_queue(config, QueueStart::Beginning).is_ok())?;
    Ok(client)
}

fn fill(
    client: &Client,
    topic: &str,
    count: u64,
    mut due: impl FnMut() -> Option<Due>,
) -> Result<()> {
    let mut producer = client.producer();
    for _ in 0..count {
        let mut record = Record::to(topic).value(&[7; VALUE_BYTES]);
        record.due = due();
        producer.send_and_forget(&record)?;
    }
    producer.flush()?;
    ensure!(client.counters().records_failed == 0, "jobs for topic {topic} were not stored");
    Ok(())
}

/// Sums a counter over the partitions of a queue.
fn total(
    client: &Client,
    config: &QueueConfig,
    count: impl Fn(&QueueStatus) -> u64,
) -> Result<u64> {
    Ok(client.admin().describe_queue(&config.topic, &config.queue, 0)?.iter().map(count).sum())
}
