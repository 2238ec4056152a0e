//! `corelog transaction`: lists, describes and aborts transactions, and shows the producers of a partition.

use clap::Subcommand;
use corelog::transaction::{PartitionProducer, ProducerId, TransactionStatus};
use corelog::{Error, ErrorCode, Offset};
use serde_json::{Value, json};

use crate::context::Context;
use crate::failure::{Exit, Failure, warn};
use crate::group::print;
use crate::output::Output;
use corelog_admin::place::wall_ms;

const STATUS_COLUMNS: [&str; 7] =
    ["id", "state", "open_seconds", "timeout_ms", "lanes", "producer", "epoch"];
const PRODUCER_COLUMNS: [&str; 5] =
    ["producer", "epoch", "last_sequence", "idle_seconds", "open_from_offset"];

#[derive(Subcommand, Debug)]
pub enum TransactionCommand {
    /// List the transactions that are open, committing or aborting.
    List {
        /// List every transactional id.
        #[arg(long)]
        all: bool,
    },
    /// Show the state of a transactional id.
    Describe {
        /// The transactional id.
        id: String,
    },
    /// Abort an open transaction, as its timeout would. Its producer gets an error, which is final for some of Kafka's clients.
    Abort {
        /// The transactional id.
        #[arg(required_unless_present_any = ["topic", "partition", "producer"], conflicts_with_all = ["topic", "partition", "producer"])]
        id: Option<String>,
        /// Instead of an id: the topic in which the transaction holds up consumers.
        #[arg(long, requires = "producer")]
        topic: Option<String>,
        /// The partition of that topic.
        #[arg(long, value_name = "NUMBER", requires = "producer")]
        partition: Option<u32>,
        /// The producer id, as `transaction producers` shows it.
        #[arg(long, value_name = "NUMBER", requires_all = ["topic", "partition"])]
        producer: Option<u64>,
    },
    /// Show the producers of a partition. The first one with an open transaction holds up its consumers.
    Producers {
        /// Name of the topic.
        #[arg(long)]
        topic: String,
        /// Number of the partition.
        #[arg(long, value_name = "NUMBER")]
        partition: u32,
    },
}

pub fn run(
    context: &Context,
    output: &mut Output,
    command: TransactionCommand,
) -> Result<(), Failure> {
    let admin = context.admin(&context.connect()?);
    match command {
        TransactionCommand::List { all } => {
            let list = admin.list_transactions(!all).map_err(|error| context.of_broker(&error))?;
            if list.is_empty() {
                let text =
                    if all { "no transactional id exists" } else { "no transaction is open" };
                output.progress().say(text.into());
            }
            print(output, &STATUS_COLUMNS, list.iter().map(status_row).collect())
        }
        TransactionCommand::Describe { id } => {
            let row = status_row(&admin.describe_transaction(&id).map_err(of_id(context, &id))?);
            match output.json {
                true => output.json(&row),
                false => print(output, &STATUS_COLUMNS, vec![row]),
            }
        }
        TransactionCommand::Abort { id: Some(id), .. } => {
            let aborted = admin.abort_transaction(&id).map_err(of_id(context, &id))?;
            match (output.json, aborted) {
                (true, _) => output.json(&json!({ "id": id, "aborted": aborted })),
                (false, true) => output.line(&format!("aborted the transaction of {id}")),
                (false, false) => output.line(&format!("{id} has no open transaction")),
            }
        }
        TransactionCommand::Abort {
            topic: Some(topic),
            partition: Some(partition),
            producer: Some(producer),
            ..
        } => {
            let ended = admin.abort_producer(&topic, partition, ProducerId(producer));
            let place = format!("in {topic} partition {partition}");
            match (output.json, ended.map_err(context.of_topic(&topic))?) {
                (true, ended) => output.json(&json!({
                    "topic": topic, "partition": partition, "producer": producer.to_string(), "ended": ended,
                })),
                (false, true) => output.line(&format!("the transaction of producer {producer} {place} has ended")),
                (false, false) => output.line(&format!("producer {producer} has no open transaction {place}")),
            }
        }
        TransactionCommand::Abort { .. } => {
            Err(Failure::new(Exit::Input, "name an id, or --topic, --partition and --producer"))
        }
        TransactionCommand::Producers { topic, partition } => {
            let producers =
                admin.partition_producers(&topic, partition).map_err(context.of_topic(&topic))?;
            print(output, &PRODUCER_COLUMNS, producers.iter().map(producer_row).collect())
        }
    }
}

/// A partition in which an open transaction stops consumers that read committed.
pub struct HeldBack {
    pub topic: String,
    pub partition: u32,
    /// First offset of the oldest open transaction.
    pub stable_end: Offset,
}

/// Prints one warning for all these partitions, if there are any.
pub fn warn_of_held_back(json: bool, partitions: &[HeldBack]) {
    let [HeldBack { topic, partition, stable_end }, others @ ..] = partitions else { return };
    let more = match others.len() {
        0 => String::new(),
        count => format!(", and those of {count} more of the partitions"),
    };
    let text = format!(
        "an open transaction holds back the records of {topic} partition {partition} from offset {stable_end} on{more}: \
         see `corelog transaction list`"
    );
    warn(json, &text);
}

/// Producer ids are text in JSON, since many readers round numbers above 2^53.
fn status_row(status: &TransactionStatus) -> Value {
    let began_ms = Some(status.began_ms).filter(|ms| *ms != 0);
    json!({
        "id": status.id, "state": status.state.name(), "began_ms": began_ms, "open_seconds": began_ms.map(seconds_since),
        "timeout_ms": status.timeout_ms, "lanes": status.partitions.len(),
        "producer": status.producer.0.to_string(), "epoch": status.epoch,
    })
}

fn producer_row(producer: &PartitionProducer) -> Value {
    json!({
        "producer": producer.producer.0.to_string(), "epoch": producer.epoch, "last_sequence": producer.last_sequence,
        "last_append_ms": producer.last_append_ms, "idle_seconds": seconds_since(producer.last_append_ms),
        "open_from_offset": producer.is_open.then_some(producer.first_offset.0),
    })
}

fn seconds_since(time_ms: i64) -> i64 {
    wall_ms().saturating_sub(time_ms).max(0) / 1_000
}

/// Converts the error of a request about a transactional id.
fn of_id(context: &Context, id: &str) -> impl Fn(Error) -> Failure {
    move |error| match &error {
        Error::Refused(refusal) if refusal.code == ErrorCode::UnknownTransactionalId => {
            Failure::new(Exit::NotFound, format!("transactional id {id} does not exist"))
                .fix("list the ids with `corelog transaction list --all`")
        }
        _ => context.of_broker(&error),
    }
}
