//! `corelog topic move`: moves partitions to another lane, and thus to another core.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use corelog::moves::{MoveOutcome, MovePhase, MovePlan, MoveProgress, PartitionMove};
use corelog::transaction::ProducerId;
use corelog::{Admin, LaneId};
use corelog_admin::topic::check_dead_letters;
use corelog_admin::units::{self, Bytes, counted, rough_duration};
use serde_json::{Value, json};

use crate::failure::{Exit, Failure, Result};
use crate::operation::Runner;
use crate::output::{Output, Progress, lines, row, table};

/// Minimum interval between two progress lines.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
const BAR_WIDTH: u64 = 20;

/// Move the partitions of topics to another lane or pool, while clients keep using them.
///
/// A partition keeps its offsets, timestamps, group offsets and queues. Its retained records are copied through this
/// command, and then its clients see a leader change. Aborted records are not copied. If the command is interrupted, the
/// partitions stay where they are until you use --resume or --cancel. To move a whole lane to other brokers or disks, use
/// `corelog cluster move`.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("what").required(true).args(["pool", "no_pool", "to_lane", "resume", "cancel"])))]
pub struct MoveTopic {
    /// Names of the topics. Partitions with the same number in the same lane move together. With --resume or --cancel, the
    /// default is all topics.
    #[arg(value_name = "TOPIC", required_unless_present_any = ["resume", "cancel"])]
    topics: Vec<String>,
    /// Move into the lanes of this pool.
    #[arg(long, value_name = "POOL", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pool: Option<String>,
    /// Move into the lanes outside all pools.
    #[arg(long)]
    no_pool: bool,
    /// Move into this lane. A partition cannot return to a lane that it has left, but the next two unused numbers add
    /// a lane.
    #[arg(long, value_name = "LANE", value_parser = clap::value_parser!(u32).range(1..))]
    to_lane: Option<u32>,
    /// Move only these partitions, separated by commas. Default: all.
    #[arg(long, value_name = "NUMBER", value_delimiter = ',', conflicts_with_all = ["resume", "cancel"])]
    partition: Vec<u32>,
    /// Continue the unfinished moves, including any that another command is still running.
    #[arg(long)]
    resume: bool,
    /// End the unfinished moves, and delete their partial copies. This includes the partitions of other topics that were
    /// moving together with the named ones. Partitions that have already moved stay moved.
    #[arg(long)]
    cancel: bool,
    /// Bytes to copy per second, such as 20MB, or `unlimited`. It is raised while producers are faster. Default: the
    /// cluster's copy rate.
    #[arg(long, value_name = "SIZE", conflicts_with = "cancel")]
    rate: Option<Bytes>,
    /// Move even though atomic writes may have used the partitions.
    #[arg(long)]
    force: bool,
    /// Show the moves with their size and duration, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// A move with its estimated size in bytes.
struct SizedMove {
    planned: PartitionMove,
    bytes: u64,
}

pub fn run(Runner { context, output }: Runner<'_>, command: &MoveTopic) -> Result<()> {
    let admin = &context.connect_admin()?;
    let unfinished = admin.list_moves()?;
    let rate = command.rate.map(|rate| if rate.bytes == 0 { u64::MAX } else { rate.bytes });
    let rate = rate.unwrap_or(unfinished.copy_bytes_per_second).max(1);
    if command.resume || command.cancel {
        let is_named = |topic: &String| command.topics.is_empty() || command.topics.contains(topic);
        let mut moves = unfinished.moves;
        moves.retain(|unfinished| {
            unfinished.partitions.iter().any(|partition| is_named(&partition.topic))
        });
        if moves.is_empty() {
            command.topics.iter().try_for_each(|topic| admin.describe_topic(topic).map(drop))?;
            let key = if command.cancel { "canceled" } else { "moved" };
            return report(output, key, &[], "there is no unfinished move");
        }
        if command.cancel {
            return cancel(admin, output, &moves, command.dry_run);
        }

        let (sized, _) = measure(admin, moves.clone())?;
        return match command.dry_run {
            true => print_plan(output, &sized, rate, None, Vec::new()),
            false => {
                run_all(admin, output, moves, sized.iter().map(|sized| sized.bytes).sum(), rate)
            }
        };
    }

    let plan = MovePlan {
        topics: command.topics.clone(),
        partitions: command.partition.clone(),
        pool: command.pool.clone().unwrap_or_default(),
        lane: LaneId(command.to_lane.unwrap_or(0)),
        check_only: true,
    };
    let trial = admin.plan_moves(plan.clone())?;
    if trial.moves.is_empty() {
        return report(output, "moved", &[], "the partitions are already there");
    }
    check_dead_letters(admin, &trial.moves)
        .map_err(|error| Failure::of_operation(error, Failure::from))?;
    let (moves, has_atomic_writes) = measure(admin, trial.moves)?;

    let atomic_writes = "atomic writes may have used these partitions, and fail with NotOneLane if a move separates their topics";
    if command.dry_run {
        let new_lane = (trial.new_lane.0 > 0).then_some(trial.new_lane.0);
        let notes = [
            new_lane.map(|lane| format!("Adds lane {lane}. A lane is never removed.")),
            has_atomic_writes.then(|| format!("Needs --force: {atomic_writes}.")),
        ];
        return print_plan(output, &moves, rate, new_lane, notes.into_iter().flatten().collect());
    }
    if has_atomic_writes && !command.force {
        return Err(Failure::new(Exit::Refused, atomic_writes)
            .fix("name all topics that such writes combine in one command, and add --force"));
    }

    let planned = admin.plan_moves(MovePlan { check_only: false, ..plan })?.moves;
    let option = command
        .rate
        .filter(|rate| rate.bytes > 0)
        .map(|rate| format!(" --rate {}", rate.bytes))
        .unwrap_or_default();
    let hint = format!("if this command is interrupted, run `corelog topic move --resume{option}`");
    output.progress().say(hint);
    run_all(admin, output, planned, moves.iter().map(|it| it.bytes).sum(), rate)
}

fn cancel(
    admin: &Admin,
    output: &mut Output,
    moves: &[PartitionMove],
    is_dry_run: bool,
) -> Result<()> {
    let verb = if is_dry_run { "would cancel" } else { "canceled" };
    if !is_dry_run {
        moves.iter().try_for_each(|unfinished| admin.cancel_move(unfinished.id))?;
    }
    let text = lines(moves.iter().map(|unfinished| {
        let lane = unfinished.target.lane;
        let loss = if unfinished.phase == MovePhase::Planned {
            String::new()
        } else {
            format!(", which can then never move to lane {lane}")
        };
        format!("{verb} the move of {}{loss}", names(unfinished))
    }));
    report(output, "canceled", moves, &text)
}

/// Estimates each move's size, and whether atomic writes have used any of their partitions.
fn measure(admin: &Admin, moves: Vec<PartitionMove>) -> Result<(Vec<SizedMove>, bool)> {
    let (mut sized, mut has_atomic_writes) = (Vec::new(), false);
    for planned in moves {
        let estimate = admin.estimate_move(&planned)?;
        has_atomic_writes |= estimate.has_atomic_writes;
        sized.push(SizedMove { planned, bytes: estimate.bytes });
    }
    Ok((sized, has_atomic_writes))
}

fn print_plan(
    output: &mut Output,
    moves: &[SizedMove],
    rate: u64,
    new_lane: Option<u32>,
    notes: Vec<String>,
) -> Result<()> {
    let bytes: u64 = moves.iter().map(|it| it.bytes).sum();
    let seconds = bytes.div_ceil(rate).max(1);
    let listed = Vec::from_iter(moves.iter().map(|it| to_json(&it.planned, Some(it.bytes))));
    let result = json!({
        "dry-run": true, "moves": listed, "bytes": bytes, "seconds": seconds, "new_lane": new_lane, "notes": notes,
    });
    output.result(&result, |_| {
        let rows = moves.iter().map(|SizedMove { planned, bytes }| {
            row![planned.source.lane, planned.target.lane, units::bytes(*bytes), names(planned)]
        });
        let total = format!(
            "Copies {} in about {}. The target lanes need that much disk space until the old copies are freed.",
            units::bytes(bytes),
            rough_duration(seconds)
        );
        let table = table(&[">FROM LANE", ">TO LANE", ">SIZE", "PARTITIONS"], rows);
        lines([table, total].into_iter().chain(notes.iter().cloned()))
    })
}

fn run_all(
    admin: &Admin,
    output: &mut Output,
    moves: Vec<PartitionMove>,
    total_bytes: u64,
    rate: u64,
) -> Result<()> {
    let resume = "`corelog topic move --resume` continues, and `--cancel` leaves the remaining partitions where they are";
    let mut meter = Meter::new(output.progress(), total_bytes);
    for (number, running) in (1..).zip(&moves) {
        let (names, target) = (names(running), running.target.lane);
        let outcome = admin.run_move(running, Some(rate), |progress| meter.show(&names, progress));
        let problem = match outcome.map_err(|error| Failure::from(error).about(&names).fix(resume))? {
            MoveOutcome::Moved => {
                meter.finish_move(format!("{names}: now in lane {target} ({number} of {})", moves.len()));
                continue;
            }
            MoveOutcome::Canceled => {
                let canceled = Failure::new(Exit::Refused, "the move was canceled, or a topic was deleted");
                return Err(canceled.about(&names).fix("`corelog topic move --resume` continues any other moves"));
            }
            MoveOutcome::Blocked(Some(producer)) => format!(
                "{} stays open too long for the switch: wait for it, or end it with `corelog transaction abort`",
                transaction_of(admin, producer)
            ),
            MoveOutcome::Blocked(None) => "ten attempts to switch lanes have timed out: see `corelog cluster health`".into(),
            MoveOutcome::Stalled => {
                "the copy cannot catch up with the producers: see `corelog cluster health`, or run this command nearer to the brokers".into()
            }
        };
        return Err(Failure::new(Exit::Refused, problem).about(&names).fix(resume));
    }

    let (count, time) =
        (partition_count(&moves), rough_duration(meter.started_at.elapsed().as_secs().max(1)));
    report(
        output,
        "moved",
        &moves,
        &format!("moved {count} ({}) in {time}", units::bytes(meter.finished_bytes)),
    )
}

fn transaction_of(admin: &Admin, producer: ProducerId) -> String {
    let open = admin.list_transactions(true).unwrap_or_default();
    match open.iter().find(|status| status.producer == producer) {
        Some(status) => format!("the transaction {:?}", status.id),
        None => format!("a transaction of producer {}", producer.0),
    }
}

fn report(output: &mut Output, key: &str, moves: &[PartitionMove], text: &str) -> Result<()> {
    let listed = Vec::from_iter(moves.iter().map(|it| to_json(it, None)));
    output.result(&json!({ key: listed }), |_| text.into())
}

fn to_json(planned: &PartitionMove, bytes: Option<u64>) -> Value {
    let partitions =
        planned.partitions.iter().map(|it| json!({ "topic": it.topic, "partition": it.number }));
    json!({
        "from_lane": planned.source.lane.0,
        "to_lane": planned.target.lane.0,
        "bytes": bytes,
        "partitions": Vec::from_iter(partitions),
    })
}

fn partition_count(moves: &[PartitionMove]) -> String {
    counted(moves.iter().map(|it| it.partitions.len() as u64).sum(), "partition")
}

/// Names a move's partitions, as in `orders/0,3 payments/0`.
fn names(planned: &PartitionMove) -> String {
    const NUMBERS_MAX: usize = 6;
    const TOPICS_MAX: usize = 3;
    let mut numbers: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for partition in &planned.partitions {
        numbers.entry(&partition.topic).or_default().push(partition.number.to_string());
    }
    let of_topic = |(topic, numbers): (&&str, &Vec<String>)| match numbers.len() {
        ..=NUMBERS_MAX => format!("{topic}/{}", numbers.join(",")),
        count => format!("{topic} ({count} partitions)"),
    };
    let mut names: Vec<String> = numbers.iter().take(TOPICS_MAX).map(of_topic).collect();
    if numbers.len() > TOPICS_MAX {
        names.push(format!("and {}", counted((numbers.len() - TOPICS_MAX) as u64, "more topic")));
    }
    names.join(" ")
}

/// Shows the progress of all moves together.
struct Meter {
    out: Progress,
    total_bytes: u64,
    /// The bytes of the finished moves, and of the current one.
    finished_bytes: u64,
    current_bytes: u64,
    started_at: Instant,
    shown_at: Instant,
}

impl Meter {
    fn new(out: Progress, total_bytes: u64) -> Self {
        let now = Instant::now();
        Self {
            out,
            total_bytes,
            finished_bytes: 0,
            current_bytes: 0,
            started_at: now,
            shown_at: now,
        }
    }

    fn show(&mut self, names: &str, progress: MoveProgress) {
        self.current_bytes = progress.copied_bytes;
        if self.shown_at.elapsed() < PROGRESS_EVERY {
            return;
        }
        self.shown_at = Instant::now();
        if progress.awaits_restore_point {
            return self
                .out
                .say(format!("{names}: waiting for a restore point to save the trimmed records"));
        }

        let done = self.finished_bytes + self.current_bytes;
        let total = self.total_bytes.max(done).max(1);
        let rate = (done as f64 / self.started_at.elapsed().as_secs_f64()) as u64;
        let bar = "#".repeat((BAR_WIDTH * done / total) as usize);
        self.out.say(format!(
            "[{bar:-<width$}] {} of {} at {}/s, about {} left; copying {names}",
            units::bytes(done),
            units::bytes(total),
            units::bytes(rate),
            rough_duration((total - done).div_ceil(rate.max(1))),
            width = BAR_WIDTH as usize,
        ));
    }

    fn finish_move(&mut self, line: String) {
        self.finished_bytes += std::mem::take(&mut self.current_bytes);
        self.out.say(line);
    }
}
