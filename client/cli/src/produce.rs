//! `corelog produce`: sends each line as a record, with many in flight at a time. If a line cannot be stored, the
//! command stops and reports the first such line, so that the user knows where to resume.

mod input;
mod json;
mod results;

use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use corelog::{Builder, Error, Header, ObjectiveState, Offset, Record};
use corelog_admin::units::{count, counted};
use indicatif::{ProgressBar, ProgressStyle};
use input::{Input, split};
use json::JsonRecord;
use results::{Place, SendResults, State};
use serde_json::{Value, json};

use crate::arguments::{Format, Produce};
use crate::context::Context;
use crate::failure::{Exit, Failure, Result, of_topic};
use crate::output::Output;

pub fn run(context: &Context, output: &mut Output, command: &Produce) -> Result<()> {
    let input = Input::open(command)?;
    let client = context.connect_with(|builder| settings(context, command, builder))?;
    // Checks the topic first. Otherwise each record would fail with "no such topic" at its own deadline.
    let info = context.admin(&client).describe_topic(&command.topic);
    let partitions = info.map_err(of_topic(&command.topic))?.settings.partitions;
    if let Some(partition) = command.partition.filter(|&partition| partition >= partitions) {
        let topic = command.topic.as_str().into();
        return Err(of_topic(&command.topic)(Error::UnknownPartition { topic, partition }));
    }
    if command.expect_offset.is_some() && partitions > 1 && command.partition.is_none() {
        let is_one_key = command.key.is_some() && command.format != Format::Json;
        if !is_one_key {
            let what = format!(
                "topic {} has {partitions} partitions, each with its own offsets",
                command.topic
            );
            return Err(Failure::new(Exit::Input, what).fix("choose one with --partition"));
        }
    }

    let results = Arc::new(SendResults::default());
    let (reports, resolves) = (Arc::clone(&results), command.resolve.is_some());
    let producer = client.producer().on_delivery(move |line, outcome| match outcome {
        Err(Error::OutcomeUnknown(pending)) if resolves => {
            reports.note_when_resolved(line, pending)
        }
        _ => reports.note(line, outcome),
    });
    let mut progress = Progress::new(&input);
    // The process that writes the lines may wait for each acknowledgment before it writes the next one, so one thread
    // reads while the current thread prints.
    let (lines, reader) = (command.clone(), Arc::clone(&results));
    thread::spawn(move || {
        let send = |record: &Record<'_>, line| producer.send(record, line);
        reader.end(send_lines(&lines, input, &reader, send));
    });
    // The remaining lines are sent even if the output is closed.
    let mut written = Ok(());
    loop {
        let state = results.wait();
        progress.show(&state);
        let is_over = state.is_over();
        let resolving_for = state.resolving_since.map(|since| since.elapsed());
        drop(state);
        if resolving_for.zip(command.resolve).is_some_and(|(waited, limit)| waited > limit) {
            // Closing gives every remaining line its result.
            _ = client.clone().close_within(Duration::ZERO);
        }
        let acks = results.take_acks();
        written = written.and_then(|()| print_acks(command, output, acks));
        if is_over {
            break;
        }
    }
    progress.finish();
    let mut state = results.lock();
    written = written.and_then(|()| print_summary(command, output, &state));
    written = written.and_then(|()| output.flush());
    if let Some((line, error)) = &state.first_failure {
        return Err(not_stored(command, &state, *line, error));
    }
    state.stopped.take().map_or(written, Err)
}

fn settings(context: &Context, command: &Produce, builder: Builder) -> Builder {
    let builder = builder.compression(command.compression);
    let builder = match context.delivery_timeout {
        Some(timeout) => builder.delivery_timeout(timeout),
        None => builder,
    };
    let Some(goal) = command.objective else { return builder };
    builder.objective(goal).on_objective(|report| match report.state {
        ObjectiveState::Missed => eprintln!(
            "corelog: latency objective missed: p99 is {:?} at {} records per second, the goal is {:?}",
            report.p99, report.records_per_second, report.goal
        ),
        _ => eprintln!("corelog: latency objective of {:?} met again", report.goal),
    })
}

/// Reads and sends lines until the end or the first failure.
fn send_lines(
    command: &Produce,
    mut input: Input,
    results: &SendResults,
    send: impl Fn(&Record<'_>, u64) -> Result<(), Error>,
) -> Result<()> {
    let headers: Vec<Header<'_>> = command
        .headers
        .iter()
        .map(|(name, value)| Header { name, value: Some(value.as_bytes()) })
        .collect();
    let mut line = Vec::new();
    let mut expected_offset = command.expect_offset.map(Offset);
    for number in 1.. {
        if !input.read_line(&mut line, number)? {
            break;
        }
        let mut record = Record::to(&command.topic).headers(&headers).level(command.durability);
        record.partition = command.partition;
        let (parsed, all_headers): (JsonRecord, Vec<Header<'_>>);
        if command.format == Format::Json {
            if line.trim_ascii().is_empty() {
                continue;
            }
            parsed = JsonRecord::parse(&line, number, command.keep_partition)?;
            let own =
                parsed.headers.iter().map(|(name, value)| Header { name, value: value.as_deref() });
            all_headers = own.chain(headers.iter().copied()).collect();
            record.headers = &all_headers;
            (record.key, record.value) = (parsed.key.as_deref(), parsed.value.as_deref());
            record.timestamp_ms = parsed.timestamp_ms;
            record.partition = parsed.partition.or(command.partition);
        } else {
            let (key, value) = split(&line, command.key_separator.as_ref(), number)?;
            let is_present =
                |bytes: &&[u8]| command.null_value.as_ref().is_none_or(|null| null.0 != *bytes);
            record.key = key.filter(is_present).or(command.key.as_ref().map(|key| &key.0[..]));
            record.value = Some(value).filter(is_present);
        }
        if let Some(offset) = &mut expected_offset {
            // If another writer takes a line's offset, the next line must not be stored after that writer's record.
            results.wait_until_idle();
            record.expected_offset = Some(*offset);
            *offset = Offset(offset.0.saturating_add(1));
        }
        if !results.begin(number, input.bytes_read) {
            break;
        }
        if let Err(error) = send(&record, number) {
            results.note(number, Err(&error));
            break;
        }
    }
    Ok(())
}

fn not_stored(command: &Produce, state: &State, line: u64, error: &Error) -> Failure {
    let mut failure = of_topic(&command.topic)(error.clone());
    let (exit, outcome) = match state.outcome_unknown {
        false if matches!(error, Error::OffsetMismatch { .. }) => {
            (Exit::OffsetMismatch, "not stored")
        }
        false => (Exit::NotStored, "not stored"),
        true => (Exit::Unknown, "possibly not stored"),
    };
    if state.outcome_unknown {
        let advice = "look for the line with `corelog consume` before you send it again; next time, `--resolve` can wait \
            for its final outcome";
        failure = failure.fix(advice);
    }
    failure.exit = exit;
    failure.what = format!(
        "{} of {} records are {outcome}; the first is line {line}: {}; any lines after line {} were not sent",
        count(state.failed),
        count(state.done()),
        failure.what,
        state.last_line
    );
    failure
}

fn print_acks(
    command: &Produce,
    output: &mut Output,
    acks: Vec<(u64, u32, Option<u64>)>,
) -> Result<()> {
    if !command.acks || acks.is_empty() {
        return Ok(());
    }
    for (line, partition, offset) in acks {
        if output.json {
            output.json(&json!({ "line": line, "partition": partition, "offset": offset }))?;
        } else {
            let offset = offset.map_or("unknown".to_owned(), |offset| offset.to_string());
            writeln!(output, "line {line}: partition {partition}, offset {offset}")?;
        }
    }
    output.flush()
}

fn print_summary(command: &Produce, output: &mut Output, state: &State) -> Result<()> {
    let topic = &command.topic;
    if output.json {
        let place = |(partition, place): (&u32, &Place)| {
            json!({
                "partition": partition, "records": place.records,
                "first_offset": place.offsets.map(|offsets| offsets.0),
                "last_offset": place.offsets.map(|offsets| offsets.1),
            })
        };
        let places: Vec<Value> = state.places.iter().map(place).collect();
        let mut summary = json!({
            "topic": topic, "records": state.stored, "failed": state.failed, "partitions": places,
        });
        if let Some((_, Error::OffsetMismatch { end, .. })) = &state.first_failure {
            summary["end_offset"] = end.0.into();
        }
        return output.json(&summary);
    }
    let level = match command.durability.is_acknowledged() {
        true => format!("stored, {}", command.durability),
        false => "sent, without an answer".to_owned(),
    };
    writeln!(output, "{} to topic {topic} {level}", counted(state.stored, "record"))?;
    if state.places.is_empty() {
        return Ok(());
    }
    let columns = [">PARTITION", ">RECORDS", "OFFSETS"];
    let rows = state.places.iter().map(|(partition, place)| {
        let offsets = match place.offsets {
            Some((first, last)) if first == last => first.to_string(),
            Some((first, last)) => format!("{first} to {last}"),
            None => String::new(),
        };
        vec![partition.to_string(), count(place.records), offsets]
    });
    output.table(&columns, rows)
}

/// Progress bar on stderr. Hidden if stderr is not a terminal, or if the user is typing the input.
struct Progress {
    bar: ProgressBar,
    shown_at: Instant,
}

impl Progress {
    fn new(input: &Input) -> Self {
        let (bar, template) = match input.bytes {
            _ if input.is_interactive || !io::stderr().is_terminal() => (ProgressBar::hidden(), ""),
            Some(bytes) => (ProgressBar::new(bytes), "{bar:30} {bytes} of {total_bytes}  {msg}"),
            None => (ProgressBar::new_spinner(), "{spinner} {msg}"),
        };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        Self { bar, shown_at: Instant::now() }
    }

    fn show(&mut self, state: &State) {
        if !self.bar.is_hidden() && self.shown_at.elapsed() >= Duration::from_millis(100) {
            self.shown_at = Instant::now();
            self.bar.set_position(state.bytes_read);
            let (sent, stored) = (count(state.sent), count(state.stored));
            self.bar.set_message(format!("{sent} sent, {stored} acknowledged"));
            self.bar.tick();
        }
    }

    fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
