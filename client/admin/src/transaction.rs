//! Operations on transactions and on the producers of a partition.

use corelog::transaction::{PartitionProducer, ProducerId, TransactionState, TransactionStatus};
use corelog::{ErrorCode, Offset, Position};
use schemars::JsonSchema;
use serde::Serialize;

use crate::place::wall_ms;
use crate::units::{ProducerNumber, counted};
use crate::{Change, Error, ErrorKind, Operation, Preview, Result, Session, input, results};

results! {
    struct Transaction(status: &TransactionStatus) {
        id: String = status.id.clone(),
        state: &'static str = status.state.name(),
        began_ms: Option<i64> = (status.began_ms != 0).then_some(status.began_ms),
        open_seconds: Option<i64> = (status.began_ms != 0).then(|| seconds_since(status.began_ms)),
        timeout_ms: u32 = status.timeout_ms,
        lanes: usize = status.partitions.len(),
        /// The producer id, encoded as a string because many JSON parsers round numbers above 2^53.
        producer: String = status.producer.0.to_string(),
        epoch: u16 = status.epoch,
    }

    struct Producer(producer: &PartitionProducer) {
        producer: String = producer.producer.0.to_string(),
        epoch: u16 = producer.epoch,
        last_sequence: u32 = producer.last_sequence,
        last_append_ms: i64 = producer.last_append_ms,
        idle_seconds: i64 = seconds_since(producer.last_append_ms),
        /// First offset of the producer's open transaction.
        open_from_offset: Option<u64> = producer.is_open.then_some(producer.first_offset.0),
    }
}

fn seconds_since(time_ms: i64) -> i64 {
    wall_ms().saturating_sub(time_ms).max(0) / 1_000
}

input! {
    /// List the transactions that are open, committing or aborting.
    pub struct ListTransactions {
        /// List every transactional id.
        #[arg(long)]
        #[serde(default)]
        pub all: bool,
    }
}

impl Operation for ListTransactions {
    type Output = Vec<Transaction>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(session.admin.list_transactions(!self.all)?.iter().map(Transaction::of).collect())
    }
}

input! {
    /// Show the state of a transactional id.
    pub struct DescribeTransaction {
        /// The transactional id.
        id: String,
    }
}

impl Operation for DescribeTransaction {
    type Output = Transaction;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(Transaction::of(&session.admin.describe_transaction(&self.id).map_err(of_id(&self.id))?))
    }
}

input! {
    /// Show the producers of a partition. The first producer with an open transaction blocks the partition's consumers.
    pub struct ListProducers {
        /// Name of the topic.
        #[arg(long)]
        pub topic: String,
        /// Partition number.
        #[arg(long, value_name = "NUMBER")]
        partition: u32,
    }
}

impl Operation for ListProducers {
    type Output = Vec<Producer>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(session
            .admin
            .partition_producers(&self.topic, self.partition)?
            .iter()
            .map(Producer::of)
            .collect())
    }
}

input! {
    /// Abort an open transaction, as its timeout would. Its producer gets an error, which is fatal for some Kafka
    /// clients.
    pub struct AbortTransaction {
        /// The transactional id.
        id: Option<String>,
        /// The topic in which the transaction is blocking consumers. Use this instead of a transactional id.
        #[arg(long)]
        topic: Option<String>,
        /// The partition in which the transaction is blocking consumers.
        #[arg(long, value_name = "NUMBER")]
        partition: Option<u32>,
        /// The producer id, as shown by `transaction producers`.
        #[arg(long, value_name = "NUMBER")]
        producer: Option<ProducerNumber>,
    }
}

enum Target<'a> {
    Id(&'a str),
    Producer(&'a str, u32, ProducerId),
}

/// The result of an abort. `aborted` and `ended` are false if no transaction was open.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Aborted {
    ById { id: String, aborted: bool },
    ByProducer { topic: String, partition: u32, producer: String, ended: bool },
}

impl AbortTransaction {
    fn target(&self) -> Result<Target<'_>> {
        match (&self.id, &self.topic, self.partition, self.producer) {
            (Some(id), None, None, None) => Ok(Target::Id(id)),
            (None, Some(topic), Some(partition), Some(ProducerNumber(producer))) => {
                Ok(Target::Producer(topic, partition, ProducerId(producer)))
            }
            _ => Err(ErrorKind::Input.error(
                "the transaction is unclear",
                "name an id, or --topic, --partition and --producer",
            )),
        }
    }
}

impl Operation for AbortTransaction {
    type Output = Aborted;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(match self.target()? {
            Target::Id(id) => {
                let aborted = session.admin.abort_transaction(id).map_err(of_id(id))?;
                Aborted::ById { id: id.into(), aborted }
            }
            Target::Producer(topic, partition, producer) => {
                let ended = session.admin.abort_producer(topic, partition, producer)?;
                Aborted::ByProducer {
                    topic: topic.into(),
                    partition,
                    producer: producer.0.to_string(),
                    ended,
                }
            }
        })
    }
}

impl Change for AbortTransaction {
    fn preview(&self, Session { admin, .. }: &Session) -> Result<Preview> {
        // No broker counts a transaction's records, so the preview instead reports how many lanes or offsets the
        // transaction spans.
        let (is_open, extent) = match self.target()? {
            Target::Id(id) => {
                let status = admin.describe_transaction(id).map_err(of_id(id))?;
                (
                    status.state == TransactionState::Open,
                    counted(status.partitions.len() as u64, "lane"),
                )
            }
            Target::Producer(topic, partition, producer) => {
                let producers = admin.partition_producers(topic, partition)?;
                let open =
                    producers.iter().find(|known| known.producer == producer && known.is_open);
                let end = admin.offsets(topic, partition, Position::End)?.committed_end;
                let count = open.map_or(0, |open| end.0.saturating_sub(open.first_offset.0));
                (open.is_some(), format!("the last {} of this partition", counted(count, "offset")))
            }
        };

        let count = u64::from(is_open);
        let transactions = counted(count, "open transaction");
        let text = format!(
            "Discards the records, offsets and accepted jobs of {transactions}, which spans {extent}."
        );
        Ok(Preview::default()
            .loss(count, "transactions", text)
            .note("Its producer gets an error, which is fatal for some Kafka clients."))
    }
}

/// Converts the error of a request about a transactional id.
fn of_id(id: &str) -> impl Fn(corelog::Error) -> Error {
    move |error| match error.code() {
        Some(ErrorCode::UnknownTransactionalId) => ErrorKind::NotFound.error(
            format!("transactional id {id} does not exist"),
            "list the ids with `corelog transaction list --all`",
        ),
        _ => error.into(),
    }
}

/// A partition in which an open transaction blocks read-committed consumers.
pub struct HeldBack {
    pub topic: String,
    pub partition: u32,
    /// First offset of the oldest open transaction.
    pub stable_end: Offset,
}

/// One warning for all these partitions, if there are any.
pub fn held_back_warning(partitions: &[HeldBack]) -> Option<String> {
    let (HeldBack { topic, partition, stable_end }, others) = partitions.split_first()?;
    let more = match others.len() {
        0 => String::new(),
        count => format!(", and those of {count} more of the partitions"),
    };
    Some(format!(
        "an open transaction holds back the records of {topic} partition {partition} from offset {stable_end} \
         on{more}: see `corelog transaction list`"
    ))
}
