//! `corelog consume --group`: prints a share of a topic as a member of a group, and commits the printed records.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corelog::group::{
    Commits, GroupConfig, GroupConsumer, GroupError, Rebalance, Reset, ResetTo, TopicPartition,
};
use corelog::{Admin, Client, ConsumeError, Error, Position};
use corelog_admin::transaction::{HeldBack, held_back_warning};
use corelog_protocol::command;
use signal_hook::consts::{SIGINT, SIGTERM};

use super::POLL_INTERVAL;
use super::format::Printer;
use crate::arguments::Consume;
use crate::context::Context;
use crate::failure::{Exit, Failure, Result, warn};
use crate::group::of_group;
use crate::output::Output;

/// If a member has no partitions after this time, it prints the reason.
const ASSIGNMENT_WAIT: Duration = Duration::from_secs(5);

pub fn run(context: &Context, output: &mut Output, command: &Consume, group: &str) -> Result<()> {
    let client = context.connect_with(|builder| builder.delivery_timeout(context.timeout))?;
    let (admin, failure) = (context.admin(&client), of_group(group));
    let offsets = |to| admin.plan_reset(group, &command.topic, to).map_err(&failure);
    let ends = offsets(ResetTo::Position(Position::End))?;
    let ends = readable_ends(&admin, command, ends, output.json).map_err(&failure)?;
    let settings = admin.describe_topic(&command.topic).map_err(&failure)?.settings;
    if settings.cleanup.policy == corelog::CleanupPolicy::Queue {
        let topic = &command.topic;
        let text = format!(
            "topic {topic} has the policy queue: records are deleted when its queues have finished them, \
             even if group {group} has not read them"
        );
        output.warn(text);
    }
    let is_interrupted = catch_interrupt()?;
    let mut consumer = join(&client, command, group, output.json).map_err(&failure)?;
    let printer = Printer::new(output.json, command);
    let mut left = command.count.unwrap_or(u64::MAX);
    let mut checked_at = Instant::now();
    let mut joined_at = Some(checked_at);
    while left > 0 && !is_interrupted.load(Ordering::Relaxed) {
        if joined_at.take_if(|at| at.elapsed() >= ASSIGNMENT_WAIT).is_some()
            && consumer.assignment().is_empty()
        {
            let text = format!(
                "group {group} has assigned no partition to this member yet; see {command}, and \
                 `corelog group remove-member` for a member that hangs",
                command = command!("corelog group describe {}", group)
            );
            output.warn(text);
        }
        match consumer.recv_batch_blocking(POLL_INTERVAL) {
            Ok(Some(batch)) => {
                let mut records = batch.records();
                while left > 0
                    && let Some(record) = records.next()
                {
                    printer.print(output, &batch, &record)?;
                    left -= 1;
                }
                output.flush()?;
                match records.next() {
                    Some(next) => {
                        consumer.commit_offset(&batch.topic, batch.partition, next.offset, "")
                    }
                    None => consumer.commit(),
                };
            }
            // Commit even though no record arrived, in order to commit the start positions of partitions without
            // records.
            Ok(None) => _ = consumer.commit(),
            Err(loss @ GroupError { error: Error::RecordsLost { .. }, .. }) => {
                output.warn(loss.to_string())
            }
            Err(outage)
                if command.follow
                    && (outage.error.may_retry()
                        || matches!(outage.error, Error::UnknownTopic(_))) =>
            {
                output.warn(format!("{outage}; still trying"))
            }
            Err(GroupError {
                partition: Some(TopicPartition { topic, partition }), error, ..
            }) => {
                let fix = "set the group's offset with `corelog group reset`";
                let failure = Failure::from(ConsumeError { topic, partition, error });
                return Err(match failure.exit {
                    Exit::Unreadable => failure.fix(fix),
                    _ => failure,
                });
            }
            Err(GroupError { error, .. }) => return Err(failure(error)),
        }
        if !command.follow && checked_at.elapsed() >= POLL_INTERVAL {
            // With `--from end`, the group may have started earlier, so the current end is not the group's start
            // offset. The members commit the actual start offset immediately, so the beginning serves as a placeholder
            // until then.
            let start = match command.from.position() {
                Position::End => Position::Beginning,
                from => from,
            };
            let start = offsets(ResetTo::Position(start))?;
            let committed = offsets(ResetTo::Shift(0))?.into_iter().zip(start);
            let has_begun = command.from.position() != Position::End || joined_at.is_none();
            // A committed offset that is out of range does not count as having reached the end. A member must first
            // report the problem.
            let is_reached =
                |((committed, start), end): ((Reset, Reset), &Reset)| match committed.from {
                    Some(offset) => offset == committed.to && offset >= end.to,
                    None => has_begun && start.to >= end.to,
                };
            if committed.zip(&ends).all(is_reached) {
                break;
            }
            checked_at = Instant::now();
        }
    }
    consumer.close_within(context.close_timeout()).wait().map_err(|error| {
        let lag = command!("corelog group lag {}", group);
        failure(error).fix(format!("the last records may be printed again; see {lag}"))
    })
}

/// Lowers each end offset from the high watermark to the offset at which this consumer's isolation level stops. Warns
/// if an open transaction hides records.
fn readable_ends(
    admin: &Admin,
    command: &Consume,
    mut ends: Vec<Reset>,
    json: bool,
) -> Result<Vec<Reset>, Error> {
    let partitions: Vec<u32> = ends.iter().map(|end| end.partition.partition).collect();
    let all_bounds = admin.offsets_of(&command.topic, &partitions, Position::End)?;

    let mut held_back = Vec::new();
    for (end, bounds) in ends.iter_mut().zip(all_bounds) {
        let partition = end.partition.partition;
        let stable_end = command.isolation().end(bounds.stable_end, bounds.committed_end);
        if stable_end < end.to {
            end.to = stable_end;
            held_back.push(HeldBack { topic: command.topic.clone(), partition, stable_end });
        }
    }
    if let Some(warning) = held_back_warning(&held_back) {
        crate::failure::warn(json, &warning);
    }
    Ok(ends)
}

fn join(
    client: &Client,
    command: &Consume,
    group: &str,
    json: bool,
) -> Result<GroupConsumer, Error> {
    let mut config = GroupConfig::new(group, [&command.topic]).assume_done_on_next_recv();
    (config.start, config.commits) = (command.from.position(), Commits::Manual);
    config.consumer.rack.clone_from(&command.rack);
    config.consumer.isolation = command.isolation();
    config.instance.clone_from(&command.instance);
    config.session_timeout = command.session_timeout;
    config.reconnect_grace = command.reconnect_grace;
    let removed = format!(
        "this member was removed from group {group}: its last records may be printed again"
    );
    Ok(client.join(config)?.on_rebalance(move |_, change| {
        if let Rebalance::Lost(_) = change {
            warn(json, &removed);
        }
    }))
}

/// Makes the first Ctrl-C only set a flag. A member can then leave its group, and a worker can finish its jobs. The
/// second Ctrl-C terminates the process.
pub fn catch_interrupt() -> std::io::Result<Arc<AtomicBool>> {
    let flag = Arc::default();
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_default(signal, Arc::clone(&flag))?;
        signal_hook::flag::register(signal, Arc::clone(&flag))?;
    }
    Ok(flag)
}
