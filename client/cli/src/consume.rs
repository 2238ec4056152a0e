//! `corelog consume`: prints the records between two positions.

pub mod format;
pub mod member;
mod span;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use corelog::{
    Admin, Client, ConsumeError, Consumer, ConsumerConfig, Error, FetchedBatch, Position,
};
use corelog_admin::place::Place;
use corelog_admin::transaction::held_back_warning;
use format::Printer;
use span::Spans;

use crate::arguments::Consume;
use crate::context::Context;
use crate::failure::{Exit, Failure, Result, of_topic};
use crate::output::Output;

/// Interval at which the end time is checked while there are no records.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Interval at which `--follow` checks for new partitions, and the timeout of one check.
const PARTITION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const PARTITION_CHECK_TIME_MAX: Duration = Duration::from_secs(1);

pub fn run(context: &Context, output: &mut Output, command: &Consume) -> Result<()> {
    if let Some(group) = &command.group {
        return member::run(context, output, command, group);
    }
    let client = context.connect_with(|builder| builder.delivery_timeout(context.timeout))?;
    let admin = context.admin(&client);
    let partitions = selected_partitions(&admin, command)?;
    let mut spans = Spans::find(&admin, command, &partitions)?;
    if let Some(warning) = held_back_warning(&spans.held_back) {
        output.warn(warning);
    }
    let mut config = ConsumerConfig::default().isolation(command.isolation());
    config.rack = command.rack.clone();
    let mut consumer = client.consumer_with(config);
    read(&mut consumer, command, spans.open());
    let printer = Printer::new(output.json, command);
    let is_watched = output.is_terminal() || command.follow;
    let mut left = command.count.unwrap_or(u64::MAX);
    let mut progress_at = Instant::now();
    let mut partial_reads = 0;
    let mut new_partitions = NewPartitions::new(&client, &partitions);
    while left > 0 && !spans.is_done() {
        if command.follow && command.partitions.is_empty() {
            new_partitions.look(&mut consumer, command, &mut spans);
        }
        let polled = match consumer.poll(POLL_INTERVAL) {
            Err(outage) if command.follow && matches!(outage.error, Error::Unreachable(_)) => {
                output.warn(format!("{outage}; still trying"));
                continue;
            }
            polled => polled,
        };
        let Some(batch) = polled? else {
            output.flush()?;
            spans.check_end_time(&admin)?;
            drop_done(&mut consumer, command, &mut spans);
            let partial_reads_before =
                std::mem::replace(&mut partial_reads, client.counters().partial_reads);
            if partial_reads > partial_reads_before {
                progress_at = Instant::now();
            }
            if !command.follow && progress_at.elapsed() > context.timeout {
                return Err(stalled(command, &spans));
            }
            continue;
        };
        progress_at = Instant::now();
        let end = spans.end_in(&batch);
        for record in batch.records() {
            if left == 0 || end.is_some_and(|end| record.offset.0 >= end) {
                break;
            }
            printer.print(output, &batch, &record)?;
            left -= 1;
        }
        spans.passed(&batch);
        drop_done(&mut consumer, command, &mut spans);
        if is_watched {
            output.flush()?;
        }
    }
    output.flush()
}

/// Finds partitions that are added while the topic is followed.
struct NewPartitions {
    /// Has a short timeout, since no partition is read during a check.
    admin: Admin,
    looked_at: Instant,
    known: BTreeSet<u32>,
}

impl NewPartitions {
    fn new(client: &Client, partitions: &[u32]) -> Self {
        let admin = client.admin().timeout(PARTITION_CHECK_TIME_MAX);
        Self { admin, looked_at: Instant::now(), known: partitions.iter().copied().collect() }
    }

    /// Reads new partitions from their beginning.
    fn look(&mut self, consumer: &mut Consumer, command: &Consume, spans: &mut Spans<'_>) {
        if self.looked_at.elapsed() < PARTITION_CHECK_INTERVAL {
            return;
        }
        let begun = Instant::now();
        let topic = self.admin.describe_topic(&command.topic);
        // Partitions that cannot be resolved now are tried again later.
        for partition in topic.map_or(0..0, |topic| 0..topic.settings.partitions) {
            if begun.elapsed() < PARTITION_CHECK_TIME_MAX
                && !self.known.contains(&partition)
                && spans.add(&self.admin, Place::Beginning, &[partition]).is_ok()
            {
                self.known.insert(partition);
                read(consumer, command, spans.open().filter(|(open, _)| *open == partition));
            }
        }
        self.looked_at = Instant::now();
    }
}

/// Like [`Consumer::poll`], but the timeout restarts while a response is arriving, as on a slow link.
pub fn poll_while_receiving(
    client: &Client,
    consumer: &mut Consumer,
    timeout: Duration,
) -> Result<Option<FetchedBatch>, ConsumeError> {
    loop {
        let partial_reads = client.counters().partial_reads;
        let batch = consumer.poll(timeout)?;
        if batch.is_some() || client.counters().partial_reads == partial_reads {
            return Ok(batch);
        }
    }
}

fn read(consumer: &mut Consumer, command: &Consume, places: impl Iterator<Item = (u32, Position)>) {
    for (partition, position) in places {
        consumer.assign(&command.topic, partition, position);
    }
}

/// Partitions to read, checked against the topic.
fn selected_partitions(admin: &Admin, command: &Consume) -> Result<Vec<u32>> {
    let topic = &command.topic;
    let info = admin.describe_topic(topic).map_err(of_topic(topic))?;
    let all = info.settings.partitions;
    if command.partitions.is_empty() {
        return Ok((0..all).collect());
    }
    let mut partitions = command.partitions.clone();
    partitions.sort_unstable();
    partitions.dedup();
    match partitions.iter().find(|&&partition| partition >= all) {
        None => Ok(partitions),
        Some(&partition) => {
            let named = topic.as_str().into();
            Err(of_topic(topic)(Error::UnknownPartition { topic: named, partition }))
        }
    }
}

fn drop_done(consumer: &mut Consumer, command: &Consume, spans: &mut Spans<'_>) {
    for partition in spans.take_done() {
        consumer.unassign(&command.topic, partition);
    }
}

fn stalled(command: &Consume, spans: &Spans<'_>) -> Failure {
    let (partition, next, end) = spans.first_open().unwrap_or_default();
    let what = format!(
        "topic {}, partition {partition}: no data at offset {next}, although the end is {end}",
        command.topic
    );
    Failure::new(Exit::Unreachable, what)
        .fix("see `corelog cluster status` for the cause, or allow more time with --timeout")
}
