//! `corelog queue`: sends, receives and acknowledges jobs, and manages queues.

mod arguments;
pub mod guard;
mod work;

use std::time::Duration;

pub use arguments::QueueCommand;
use arguments::{Answer, Receive};
use corelog::queue::{Ack, Due, Job, PendingState, QueueConfig, QueuePending, QueueStart};
use corelog::{Admin, Error, ErrorCode, FetchedBatch, FetchedRecord, Position, TopicSettings};
use corelog_admin::queue::{Canceled, Name, QueueDescription, QueueSettings};
use corelog_admin::units::millis;
use corelog_protocol::batch::Delays;
use corelog_protocol::command;
use serde_json::{Value, json};

use crate::consume::format::{header_object, insert, object};
use crate::consume::poll_while_receiving;
use crate::context::Context;
use crate::failure::{Exit, Failure, Result, of_topic};
use crate::operation::Runner;
use crate::output::{Output, lines, table_of};

pub fn run(context: &Context, output: &mut Output, command: QueueCommand) -> Result<()> {
    let runner = Runner { context, output };
    let canceled_text = |result: &Canceled| format!("canceled: {}", result.canceled);
    match command {
        QueueCommand::Create { name, settings, partitions, from_end, replay } => {
            let mut config = name.config();
            config.settings = settings.applied_to(config.settings);
            let start = match (from_end, replay) {
                (true, _) => QueueStart::End,
                (_, true) => QueueStart::Replay,
                _ => QueueStart::Beginning,
            };
            create(context, output, &name, &config, partitions, start)
        }
        QueueCommand::Alter(alter) => runner
            .change(&alter, of_queue(&alter.name), |settings| settings_text(&alter.name, settings)),
        QueueCommand::Send { mut produce, delay, not_before } => {
            let dues = delay.map(Due::After).into_iter().chain(not_before.map(Due::AtMs));
            produce.headers.extend(dues.map(Due::header).map(|(name, value)| (name.into(), value)));
            crate::produce::run(context, output, &produce)
        }
        QueueCommand::Work(command) => work::run(context, output.json, &command),
        QueueCommand::Receive(command) => receive(context, output, &command),
        QueueCommand::Ack(command) => answer(context, output, command),
        QueueCommand::List(list) => {
            runner.report(&list, of_topic(&list.topic), |queues| table_of("queue", queues))
        }
        QueueCommand::Describe(describe) => {
            runner.report(&describe, of_queue(&describe.name), |queue| {
                description_text(&describe.name, queue)
            })
        }
        QueueCommand::Peek { name, count } => peek(context, output, &name, count),
        QueueCommand::Release(release) => {
            runner.change(&release, of_queue(&release.name), |result| {
                format!("released: {}", result.released)
            })
        }
        QueueCommand::Cancel(cancel) => {
            runner.change(&cancel, of_queue(&cancel.name), canceled_text)
        }
        QueueCommand::Purge(purge) => runner.change(&purge, of_queue(&purge.name), canceled_text),
        QueueCommand::Redrive(redrive) => {
            runner.change(&redrive, of_queue(&redrive.name), |result| {
                format!("dead letters sent back: {}", result.redriven)
            })
        }
        QueueCommand::Delete(delete) => runner.change(&delete, of_queue(&delete.name), |_| {
            format!("deleted queue {} of topic {}", delete.name.queue, delete.name.topic)
        }),
    }
}

/// Creates a queue, and its topic if that is missing.
fn create(
    context: &Context,
    output: &mut Output,
    name: &Name,
    config: &QueueConfig,
    partitions: u32,
    start: QueueStart,
) -> Result<()> {
    let failure = of_queue(name);
    // A mistake in the arguments must not leave a topic behind.
    config.check().map_err(&failure)?;
    let admin = context.connect_admin()?;
    let is_topic_new = match admin.create_topic_with(&name.topic, TopicSettings::queue(partitions))
    {
        Ok(_) => true,
        Err(error) if error.code() == Some(ErrorCode::TopicExists) => false,
        // A user may have permission to create a queue but not its topic, so ignore the denial if the topic exists.
        Err(error)
            if error.code() == Some(ErrorCode::AccessDenied)
                && admin.describe_topic(&name.topic).is_ok() =>
        {
            false
        }
        Err(error) => return Err(failure(error)),
    };
    let Name { topic, queue, .. } = name;
    let settings = admin.create_queue(config, start).map_err(|error| match is_topic_new {
        // Leave the new topic in place, because a producer may already be using it.
        true => failure(error).fix(format!(
            "topic {topic} was created and stays: repeat the command, or use {command}",
            command = command!("corelog topic delete {}", topic)
        )),
        false => failure(error),
    })?;
    if settings != config.settings {
        let text = format!("queue {queue} of topic {topic} exists with other settings");
        return Err(Failure::new(Exit::Refused, text).fix(
            "change them with `corelog queue alter`, \
            unless `corelog queue describe` says that a share group overrides them",
        ));
    }
    output.result(&QueueSettings::of(settings), |settings| settings_text(name, settings))
}

/// Minimum time allowed for a fetch response. With less time, a full queue would look empty.
const WAIT_MIN: Duration = Duration::from_millis(250);

/// Creates the queue if it is missing. The worker would create it too, but a worker retries silently, so an
/// unresponsive cluster would look like an empty queue.
fn ensure_queue(admin: &Admin, config: &QueueConfig) -> Result<(), Error> {
    if !admin.list_queues(&config.topic)?.contains(&config.queue) {
        admin.create_queue(config, QueueStart::Beginning)?;
        eprintln!("created queue {} of topic {}", config.queue, config.topic);
    }
    Ok(())
}

fn receive(context: &Context, output: &mut Output, command: &Receive) -> Result<()> {
    let (client, config, failure) =
        (context.connect()?, command.name.config(), of_queue(&command.name));
    ensure_queue(&context.admin(&client), &config).map_err(&failure)?;
    let (mut worker, mut left) = (client.queue(config.clone()).map_err(&failure)?, command.count);
    let mut answers = Vec::new();
    while left > 0 {
        let jobs = worker
            .recv_batch_blocking(left, command.wait.max(WAIT_MIN))
            .map_err(|it| failure(it.error))?;
        if jobs.is_empty() {
            // A worker also returns no jobs during an outage. Check that the cluster responds, so that a script does
            // not mistake an outage for an empty queue.
            context.admin(&client).list_queues(&config.topic).map_err(&failure)?;
            break;
        }
        left -= jobs.len();
        for job in &jobs {
            let receipt =
                if command.accept { String::new() } else { format!("{}\t", job.receipt()) };
            match output.json {
                true => output.json(&job_json(job))?,
                false => output.bytes(
                    &[receipt.as_bytes(), job.value().unwrap_or_default(), b"\n"].concat(),
                )?,
            }
        }
        output.flush()?;
        let receipts: Vec<_> = jobs.into_iter().map(Job::detach).collect();
        answers
            .push(worker.ack(receipts, if command.accept { &Ack::Accept } else { &Ack::Detach }));
    }
    // A closing worker abandons its acknowledgments if the cluster stays unreachable.
    worker.close_within(context.close_timeout()).wait().map_err(&failure)?;
    answers.into_iter().try_for_each(|answer| answer.wait().map_err(&failure))
}

fn job_json(job: &Job) -> Value {
    let (receipt, record) = (job.receipt(), job.record());
    let headers =
        record.headers.iter().map(|header| header_object(&header.name, header.value.as_deref()));
    let mut object = json!({
        "receipt": receipt.to_string(),
        "partition": receipt.partition,
        "offset": receipt.offset.0,
        "deliveries": record.deliveries,
        "timestamp_ms": record.timestamp_ms,
        "headers": headers.collect::<Value>(),
    });
    insert(&mut object, "key", job.key());
    insert(&mut object, "value", job.value());
    object
}

fn answer(context: &Context, output: &mut Output, command: Answer) -> Result<()> {
    let Answer { name, receipts, release, reject, renew } = command;
    let (ack, done) = match (release, reject, renew) {
        (Some(delay), ..) => (Ack::Release(delay), "released"),
        (_, Some(reason), _) => (Ack::Reject(reason), "rejected"),
        (.., Some(length)) => (Ack::Renew(length), "renewed"),
        _ => (Ack::Accept, "accepted"),
    };
    let (count, failure) = (receipts.len(), of_queue(&name));
    let worker = context.connect()?.queue(name.config()).map_err(&failure)?;
    let answers: Vec<_> = receipts.into_iter().map(|it| worker.ack([it], &ack)).collect();
    worker.close_within(context.close_timeout()).wait().map_err(&failure)?;
    let mut errors: Vec<_> = answers.into_iter().filter_map(|it| it.wait().err()).collect();
    let count = count - errors.len();
    output.result(&json!({ done: count }), |_| format!("{done}: {count}"))?;
    let last = errors.pop();
    errors.iter().for_each(|error| output.warn(error.to_string()));
    last.map_or(Ok(()), |error| Err(failure(error)))
}

/// Formats a queue's description, and prints any caveats about the figures on stderr.
fn description_text(name: &Name, queue: &QueueDescription) -> String {
    let uncounted: u64 = queue.partitions.iter().map(|partition| partition.uncounted).sum();
    if uncounted > 0 {
        eprintln!(
            "up to {uncounted} of the waiting jobs may be delayed: the brokers have not read them yet"
        );
    }
    for full in queue.partitions.iter().filter(|partition| partition.out_of_memory) {
        let reason =
            "its retries, delays and keys fill 32 MiB, or its part of its account's memory";
        crate::failure::warn(
            false,
            &format!("partition {} holds back jobs: {reason}", full.partition),
        );
    }

    let mut text = vec![settings_text(name, &queue.settings)];
    if queue.overridden {
        text.push(format!(
            "configs of the share group {} override some of these settings",
            name.queue
        ));
    }

    // Some columns are 0 in a healthy queue. Show them only if they are nonzero, so that the table fits a terminal.
    let mut fields = vec!["partition waiting delayed leased retrying accepted"];
    let rare = ["rejecting", "rejected", "canceled", "expired", "unreadable"];
    fields.extend(
        rare.into_iter().filter(|field| queue.partitions.iter().any(|row| json!(row)[field] != 0)),
    );
    fields.push("overdue_seconds");
    text.push(table_of(&fields.join(" "), &queue.partitions));
    lines(text)
}

fn peek(context: &Context, output: &mut Output, name: &Name, count: u32) -> Result<()> {
    let (client, failure, mut rows) = (context.connect()?, of_queue(name), Vec::new());
    let all =
        context.admin(&client).describe_queue(&name.topic, &name.queue, count).map_err(&failure)?;
    for (partition, status) in (0..).zip(all) {
        let now_ms = jiff::Timestamp::now().as_millisecond();
        let delay_ms = status.settings.as_ref().map_or(0, |settings| settings.delay_ms);
        let mut wanted = &status.oldest[..];
        while let Some(first) = wanted.first() {
            let mut consumer = client.consumer();
            consumer.assign(&name.topic, partition, Position::Offset(first.offset));
            let batch = poll_while_receiving(&client, &mut consumer, context.timeout)?;
            let batch = batch.ok_or_else(|| failure(Error::DeadlineExceeded { sent: false }))?;
            for record in batch.records() {
                if let Ok(at) = wanted.binary_search_by_key(&record.offset, |it| it.offset) {
                    let mut row = object(&batch, &record);
                    row["state"] = json!(format!("{:?}", wanted[at].state).to_lowercase());
                    row["deliveries"] = json!(wanted[at].deliveries);
                    let QueuePending { state, worker, wait_ms, .. } = wanted[at];
                    row["worker"] = json!((worker != 0).then(|| format!("{worker:016x}")));
                    // The end of a lease, or the due time of a job.
                    let until_ms = match state {
                        PendingState::Leased | PendingState::Retrying => {
                            Some(now_ms.saturating_add_unsigned(wait_ms))
                        }
                        PendingState::Waiting => Some(first_due_ms(&batch, &record, delay_ms))
                            .filter(|due| *due > now_ms),
                        PendingState::Rejecting => None,
                    };
                    if state == PendingState::Waiting && until_ms.is_some() {
                        row["state"] = json!("delayed");
                    }
                    let until =
                        until_ms.and_then(|ms| jiff::Timestamp::from_second(ms / 1_000).ok());
                    row["until"] = json!(until.map(|time| time.to_string()));
                    rows.push(row);
                }
            }
            wanted = &wanted[wanted.partition_point(|it| it.offset < batch.end_offset).max(1)..];
        }
    }
    output.result(&rows, |rows| {
        table_of("partition offset state deliveries until worker key value", rows)
    })
}

/// When a job is due for its first delivery, in ms since the Unix epoch.
fn first_due_ms(batch: &FetchedBatch, record: &FetchedRecord<'_>, queue_delay_ms: u32) -> i64 {
    let mut delays = Delays::default();
    delays.add(record.headers);
    let delay_ms = delays.delay_ms_max.unwrap_or(queue_delay_ms.into());
    batch.append_time_ms.saturating_add(delay_ms).max(delays.not_before_ms_max.unwrap_or(0))
}

fn settings_text(Name { topic, queue }: &Name, it: &QueueSettings) -> String {
    let time = |ms: u32| millis(ms.into());
    let lines = [
        ("lease", format!("{}, at most {} leases per partition", time(it.lease_ms), it.leases_max)),
        (
            "deliveries",
            if it.deliveries_max == 0 { "unlimited".into() } else { it.deliveries_max.to_string() },
        ),
        ("backoff", format!("{} to {}", time(it.backoff_ms), time(it.backoff_ms_max))),
        ("delay", time(it.delay_ms)),
        ("order by key", if it.order_by_key { "yes" } else { "no" }.into()),
        (
            "dead letters",
            if it.dead_letter_topic.is_empty() { "none" } else { &it.dead_letter_topic }.into(),
        ),
    ];
    format!(
        "queue {queue} of topic {topic}{}",
        lines.map(|(name, value)| format!("\n  {name:<14}{value}")).concat()
    )
}

/// Converts the error of a request about a queue.
pub fn of_queue(Name { topic, queue }: &Name) -> impl Fn(Error) -> Failure {
    move |error| {
        let failure = Failure::from(error.clone()).about(format!("queue {queue} of topic {topic}"));
        match &error {
            Error::Refused(refusal) if refusal.code == ErrorCode::UnknownQueue => {
                let create = command!("corelog queue create {} --queue {}", topic, queue);
                Failure::new(Exit::NotFound, format!("topic {topic} has no queue {queue}"))
                    .fix(format!("create it with {create}"))
            }
            Error::UnknownTopic(_) => failure.fix(format!(
                "create it with {command}, or list the topics with `corelog topic list`",
                command = command!("corelog queue create {}", topic)
            )),
            Error::LeaseEnded { .. } => Failure::new(Exit::Refused, error).fix(format!(
                "see the job's state with {command}",
                command = command!("corelog queue peek {} --queue {}", topic, queue)
            )),
            _ => failure,
        }
    }
}
