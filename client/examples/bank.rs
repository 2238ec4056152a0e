//! A bank that applies each transfer exactly once, however often its workers and brokers are killed.
//!
//! ```text
//! bank transactional|atomic send COUNT   creates the topics if necessary, and queues transfers
//! bank transactional|atomic work         applies transfers, until it is stopped
//! bank transactional|atomic check        fails unless every transfer is applied exactly once
//! ```
//!
//! One transaction accepts the job, and writes two balances and a receipt. Each mode has its own topics: `atomic` keeps
//! them in one lane. A transaction does not lock what it reads, so the queue hands out one transfer at a time.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use corelog::queue::{Job, QueueConfig};
use corelog::transaction::{TransactionError, TransactionalConfig, beside};
use corelog::{
    Builder, Client, Consumer, ErrorCode, FetchedRecord, Position, Record, TopicSettings,
};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const ACCOUNTS: u64 = 10;
const OPENING_BALANCE: i64 = 1_000;
/// The job lease and the transaction timeout. A killed worker blocks the bank for this long.
const PATIENCE: Duration = Duration::from_secs(2);

struct Bank {
    client: Client,
    is_atomic: bool,
    transfers: String,
    balances: String,
    receipts: String,
}

struct Transfer {
    from: String,
    to: String,
    amount: i64,
}

/// Reads a topic from its beginning.
struct Reader {
    consumer: Consumer,
    topic: String,
    partitions: u32,
}

#[derive(Default, PartialEq, Debug)]
struct Balances(BTreeMap<String, i64>);

fn main() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        [mode, "send", count] => Bank::connect(mode)?.send(count.parse()?),
        [mode, "work"] => Bank::connect(mode)?.work(),
        [mode, "check"] => Bank::connect(mode)?.check(),
        _ => Err("usage: bank transactional|atomic (send COUNT | work | check)".into()),
    }
}

impl Bank {
    fn connect(mode: &str) -> Result<Self> {
        if !["transactional", "atomic"].contains(&mode) {
            return Err("the mode is transactional or atomic".into());
        }
        let [transfers, balances, receipts] =
            ["transfers", "balances", "receipts"].map(|name| format!("{mode}.{name}"));
        let client = Builder::from_env().connect()?;
        Ok(Self { client, is_atomic: mode == "atomic", transfers, balances, receipts })
    }

    fn create_topics(&self) -> Result {
        let admin = self.client.admin();
        admin.create_topic_if_missing(&self.transfers, 1)?;
        let configs = Vec::from_iter(self.is_atomic.then(|| beside(&self.transfers)));
        let balances = (&self.balances, TopicSettings::compacted(4));
        for (topic, settings) in [balances, (&self.receipts, TopicSettings::new(4))] {
            match admin.create_topic_with_configs(topic, settings, &configs) {
                Err(corelog::Error::Refused(refusal)) if refusal.code == ErrorCode::TopicExists => {
                }
                created => drop(created?),
            }
        }
        Ok(())
    }

    fn send(&self, count: u64) -> Result {
        self.create_topics()?;
        let mut deliveries = Vec::new();
        for _ in 0..count {
            let random = getrandom::u64().map_err(|error| error.to_string())?;
            let from = random % ACCOUNTS;
            let to = (from + 1 + (random >> 16) % (ACCOUNTS - 1)) % ACCOUNTS;
            let text = format!("account-{from} account-{to} {}", 1 + (random >> 32) % 100);
            let record = Record::to(&self.transfers).key("bank").value(&text);
            deliveries.push(self.client.producer().send(&record)?);
        }
        deliveries.into_iter().try_for_each(|delivery| Ok(delivery.wait().map(drop)?))
    }

    fn work(&self) -> Result {
        let config = TransactionalConfig::new("bank").timeout(PATIENCE);
        let mut producer =
            (!self.is_atomic).then(|| self.client.transactional(config)).transpose()?;
        let (mut reader, mut balances) = (self.reader(&self.balances)?, Balances::default());
        // All jobs have the same key, so the next job is delivered only after the previous one has committed.
        let pause = Duration::from_millis(10);
        let queue = QueueConfig::new(&self.transfers).order_by_key().lease(PATIENCE);
        for job in self.client.queue(queue.deliveries_max(0).backoff(pause, pause))?.iter_blocking()
        {
            let job: Job = job?;
            reader.catch_up(&self.client, |record| balances.set(record))?;
            let Transfer { from, to, amount } = Transfer::parse(job.value())?;
            let debited = (balances.of(&from) - amount).to_string();
            let credited = (balances.of(&to) + amount).to_string();
            let number = job.receipt().offset.to_string();
            let records = [
                Record::to(&self.balances).key(&from).value(&debited),
                Record::to(&self.balances).key(&to).value(&credited),
                Record::to(&self.receipts).key(&number).value(&number),
            ];
            let outcome = match &mut producer {
                Some(producer) => {
                    let mut transaction = producer.begin();
                    for record in &records {
                        transaction.send(record)?;
                    }
                    transaction.accept(job);
                    transaction.commit_blocking()
                }
                None => {
                    let write = self.client.atomic().accept(job);
                    records.iter().fold(write, |write, record| write.send(record)).commit_blocking()
                }
            };
            match outcome {
                Ok(()) => {}
                Err(fatal @ (TransactionError::Fenced | TransactionError::Failed(_))) => {
                    return Err(fatal.into());
                }
                // The queue knows the outcome, and either redelivers this transfer or delivers the next one.
                Err(error) => eprintln!("transfer {number}: {error}"),
            }
        }
        Ok(())
    }

    fn check(&self) -> Result {
        let (mut expected, mut numbers) = (Balances::default(), Vec::new());
        self.reader(&self.transfers)?.catch_up(&self.client, |record| {
            let Transfer { from, to, amount } = Transfer::parse(record.value)?;
            *expected.0.entry(from).or_insert(OPENING_BALANCE) -= amount;
            *expected.0.entry(to).or_insert(OPENING_BALANCE) += amount;
            numbers.push(record.offset.0);
            Ok(())
        })?;
        let (mut balances, mut receipts) = (Balances::default(), Vec::<u64>::new());
        self.reader(&self.balances)?.catch_up(&self.client, |record| balances.set(record))?;
        self.reader(&self.receipts)?.catch_up(&self.client, |record| {
            receipts.push(text(record.value)?.parse()?);
            Ok(())
        })?;
        receipts.sort_unstable();
        let surplus: i64 = balances.0.values().map(|balance| balance - OPENING_BALANCE).sum();
        if surplus != 0 {
            return Err(format!("the sum of all balances has changed by {surplus}").into());
        }
        if receipts != numbers {
            let (transfers, receipts) = (numbers.len(), receipts.len());
            return Err(format!("{transfers} transfers do not match {receipts} receipts").into());
        }
        if balances != expected {
            return Err(format!("found {balances:?}, expected {expected:?}").into());
        }
        println!("{}: {} applied exactly once, and the sum is kept", self.transfers, numbers.len());
        Ok(())
    }

    fn reader(&self, topic: &str) -> Result<Reader> {
        let partitions = self.client.admin().describe_topic(topic)?.settings.partitions;
        let mut consumer = self.client.consumer();
        (0..partitions)
            .for_each(|partition| consumer.assign(topic, partition, Position::Beginning));
        Ok(Reader { consumer, topic: topic.into(), partitions })
    }
}

impl Reader {
    /// Reads up to the high watermarks. This waits for the markers of committed transactions, which reach the lanes a
    /// moment after the commit.
    fn catch_up(
        &mut self,
        client: &Client,
        mut visit: impl FnMut(FetchedRecord<'_>) -> Result,
    ) -> Result {
        for partition in 0..self.partitions {
            let end = client.admin().offsets(&self.topic, partition, Position::End)?.committed_end;
            while self.consumer.position(&self.topic, partition) < Some(end) {
                if let Some(batch) = self.consumer.poll(Duration::from_millis(20))? {
                    batch.records().try_for_each(&mut visit)?;
                }
            }
        }
        Ok(())
    }
}

impl Transfer {
    fn parse(value: Option<&[u8]>) -> Result<Self> {
        match text(value)?.split(' ').collect::<Vec<_>>()[..] {
            [from, to, amount] => {
                Ok(Self { from: from.into(), to: to.into(), amount: amount.parse()? })
            }
            _ => Err("a transfer is FROM TO AMOUNT".into()),
        }
    }
}

impl Balances {
    fn of(&self, account: &str) -> i64 {
        self.0.get(account).copied().unwrap_or(OPENING_BALANCE)
    }

    fn set(&mut self, record: FetchedRecord<'_>) -> Result {
        self.0.insert(text(record.key)?.into(), text(record.value)?.parse()?);
        Ok(())
    }
}

fn text(bytes: Option<&[u8]>) -> Result<&str> {
    Ok(str::from_utf8(bytes.unwrap_or_default())?)
}
