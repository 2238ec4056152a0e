//! Six concurrent applications: a producer for each protocol, a producer for a compacted topic, a group, a job sender
//! and a worker.
//!
//! Each runs `corelog` or kcat in repeated rounds, so a test can choose the client's release. The rig's [`History`]
//! verifies the records of the first two producers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use corelog::Durability;
use corelog_rig::history::{
    CheckResult, History, ReadBatch, Reader, Reading, RecordId, Reply, Stream,
};
use corelog_rig::until;

use super::shell::Shell;

const ROUND_RECORDS: u64 = 100;
const READ_AS_GROUP: &str = "corelog consume orders --group shop --with partition,offset";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Application {
    Native,
    Kafka,
    Compacted,
    Group,
    JobSender,
    Worker,
}

impl Application {
    const ALL: [Self; 6] =
        [Self::Native, Self::Kafka, Self::Compacted, Self::Group, Self::JobSender, Self::Worker];

    /// The command of one round. Its input is the lines `INDEX:ROUND`, which the readers ignore.
    fn line(self) -> String {
        match self {
            Self::Native => "corelog produce orders --acks".into(),
            Self::Kafka => {
                "kcat -F kcat.properties -b $KAFKA -P -t clicks -X enable.idempotence=true".into()
            }
            Self::Compacted => "corelog produce prices --key-separator :".into(),
            // The group falls behind, so it ends up reading from the disks or the bucket.
            Self::Group => format!("{READ_AS_GROUP} --count 50"),
            Self::JobSender => "corelog queue send jobs".into(),
            // The worker keeps up, since waiting jobs take memory.
            Self::Worker => "corelog queue receive jobs --count 300 --accept --wait 1s".into(),
        }
    }
}

/// One run of an application's command.
struct Round {
    /// Whether the brokers have acknowledged everything. Otherwise the outcome is unknown.
    has_succeeded: bool,
    output: String,
}

#[derive(Default)]
struct Progress {
    is_stopping: AtomicBool,
    /// For each application, the number of rounds that have transferred records.
    rounds: [AtomicU64; Application::ALL.len()],
}

pub struct MixedLoad {
    progress: Arc<Progress>,
    threads: Vec<JoinHandle<Result<Vec<Round>>>>,
}

impl MixedLoad {
    /// Creates the topics, and starts all applications. Each waits for `pause` between its rounds.
    pub fn start(shell: &Shell, pause: Duration) -> Result<Self> {
        shell.retry("corelog topic create orders --partitions 6 --if-missing")?;
        shell.run("corelog topic create clicks --partitions 6")?;
        shell.run("corelog topic create prices --partitions 2 --policy compact")?;
        shell.run("corelog queue create jobs --lease 5s --deliveries-max 100")?;
        shell.run(
            "if [[ -v CORELOG_PROFILE ]]; then
                corelog user add shop --produce clicks --format librdkafka | grep -v ^bootstrap
            fi >kcat.properties",
        )?;

        let progress = Arc::new(Progress::default());
        let threads = Application::ALL.map(|application| {
            let shell = shell.clone();
            let progress = Arc::clone(&progress);
            thread::spawn(move || run_rounds(application, &shell, pause, &progress))
        });
        let load = Self { progress, threads: threads.into() };
        load.await_progress()?;
        Ok(load)
    }

    /// Waits until each application has transferred more records. This matters because a stalled load loses nothing,
    /// and would pass all checks.
    pub fn await_progress(&self) -> Result<()> {
        let rounds =
            |application| self.progress.rounds[application as usize].load(Ordering::SeqCst);
        let before = Application::ALL.map(|application| (application, rounds(application)));
        for (application, count) in before {
            until(&format!("progress of {application:?}"), || rounds(application) > count)?;
        }
        Ok(())
    }

    pub fn stop(mut self) -> Result<Acknowledged> {
        self.await_progress()?;
        self.progress.is_stopping.store(true, Ordering::SeqCst);

        let mut rounds = BTreeMap::new();
        for (application, thread) in Application::ALL.into_iter().zip(self.threads.drain(..)) {
            let result = thread.join().map_err(|_| anyhow!("{application:?} has panicked"))?;
            rounds.insert(application, result?);
        }
        Ok(Acknowledged { rounds })
    }
}

impl Drop for MixedLoad {
    fn drop(&mut self) {
        self.progress.is_stopping.store(true, Ordering::SeqCst);
    }
}

fn run_rounds(
    application: Application,
    shell: &Shell,
    pause: Duration,
    progress: &Progress,
) -> Result<Vec<Round>> {
    let is_reader = matches!(application, Application::Group | Application::Worker);
    let mut rounds = Vec::new();
    while !progress.is_stopping.load(Ordering::SeqCst) {
        let input: String = values(rounds.len()).map(|value| value + "\n").collect();
        let output = shell.attempt(&application.line(), &input)?;
        let has_succeeded = output.status.success();
        let has_found_nothing = is_reader && output.stdout.is_empty();
        if has_succeeded && !has_found_nothing {
            progress.rounds[application as usize].fetch_add(1, Ordering::SeqCst);
        }
        rounds.push(Round { has_succeeded, output: String::from_utf8(output.stdout)? });
        thread::sleep(pause);
    }
    Ok(rounds)
}

fn values(round: usize) -> impl Iterator<Item = String> {
    (0..ROUND_RECORDS).map(move |index| format!("{index}:{round}"))
}

/// The promises that the brokers have made to a load.
pub struct Acknowledged {
    rounds: BTreeMap<Application, Vec<Round>>,
}

impl Acknowledged {
    /// Reads everything, and fails if a record, a commit or an acceptance is lost, duplicated or out of order.
    pub fn verify(&self, shell: &Shell) -> Result<()> {
        let read = |topic| shell.run(&format!("corelog consume {topic} --with partition,offset"));
        let orders = read("orders")?;
        verify_records(&self.rounds[&Application::Native], &orders).context("orders")?;
        verify_records(&self.rounds[&Application::Kafka], &read("clicks")?).context("clicks")?;
        self.verify_keys(shell)?;

        let rest = shell.run(READ_AS_GROUP)?;
        let consumed = self.received_once(Application::Group, &rest)?;
        if let Some(record) = consumed.symmetric_difference(&orders.lines().collect()).next() {
            bail!("the group has skipped this record, or the topic has lost it: {record}");
        }

        let rest = shell.accept_all_jobs("cat")?;
        let jobs = self.received_once(Application::Worker, &rest)?;
        for job in self.successful_rounds(Application::JobSender).flat_map(values) {
            ensure!(jobs.contains(job.as_str()), "job {job} is lost");
        }
        println!("verified {} records of the group and {} jobs", consumed.len(), jobs.len());
        Ok(())
    }

    fn verify_keys(&self, shell: &Shell) -> Result<()> {
        let newest = self.successful_rounds(Application::Compacted).max().context("no round")?;
        let records = shell.run("corelog consume prices --with key")?;
        let latest: BTreeMap<_, _> =
            records.lines().filter_map(|line| line.split_once('\t')).collect();

        ensure!(latest.len() as u64 == ROUND_RECORDS, "prices has {} keys", latest.len());
        for (key, round) in latest {
            ensure!(round.parse::<usize>()? >= newest, "key {key} has {round}, not {newest}");
        }
        Ok(())
    }

    /// Returns the lines that a reader has printed. Only the lines of failed rounds may be duplicated.
    fn received_once<'a>(
        &'a self,
        reader: Application,
        rest: &'a str,
    ) -> Result<BTreeSet<&'a str>> {
        let rounds = self.rounds[&reader].iter().map(|round| (&*round.output, round.has_succeeded));
        let mut received = BTreeSet::new();
        let mut finished = BTreeSet::new();
        for (output, has_succeeded) in rounds.chain([(rest, true)]) {
            for line in output.lines() {
                ensure!(!finished.contains(line), "{reader:?} got `{line}` after finishing it");
                received.insert(line);
                if has_succeeded {
                    finished.insert(line);
                }
            }
        }
        Ok(received)
    }

    fn successful_rounds(&self, application: Application) -> impl Iterator<Item = usize> {
        let rounds = self.rounds[&application].iter().enumerate();
        rounds.filter(|(_, round)| round.has_succeeded).map(|(number, _)| number)
    }
}

/// `stored` holds the topic's records, as lines with partition, offset and value.
fn verify_records(rounds: &[Round], stored: &str) -> Result<()> {
    let mut reading = Reading::new(Reader::Last);
    for line in stored.lines() {
        let [partition, base, index, round] = numbers_in(line)[..] else {
            bail!("this record was never sent: {line}");
        };
        let records = vec![record_id(rounds, round as usize, index)];
        reading.push((0, partition as u32), ReadBatch { base, at: u64::MAX, records });
    }

    let result = check(rounds, reading.clone());
    let anomalies: Vec<String> = result.anomalies.iter().map(ToString::to_string).collect();
    ensure!(result.is_clean(), "{:?}\n{}", result.found, anomalies.join("\n"));

    // Each run also proves that it would have failed if the brokers had swapped two of its records.
    swap_two_records(&mut reading)?;
    ensure!(check(rounds, reading).found.contains_key("reordered"), "a swap goes unnoticed");
    println!("verified the order of {} records; a swap of two is noticed", result.held);
    Ok(())
}

/// The successful rounds form stream 0. Each failed round is a separate stream, since its records may still arrive
/// later.
fn record_id(rounds: &[Round], round: usize, index: u64) -> Option<RecordId> {
    if !rounds.get(round)?.has_succeeded {
        return Some(RecordId { stream: round as u32 + 1, sequence: index });
    }
    let earlier = rounds[..round].iter().filter(|round| round.has_succeeded).count();
    Some(RecordId { stream: 0, sequence: earlier as u64 * ROUND_RECORDS + index })
}

fn check(rounds: &[Round], reading: Reading) -> CheckResult {
    let stream = Stream { topic: 0, keys: 0, level: Durability::QuorumDurable };
    let mut history = History::new(0, &vec![stream; rounds.len() + 1]);

    // The rounds are sequential, so their numbers serve as timestamps.
    for (time, round) in (0..).zip(rounds) {
        let stream = if round.has_succeeded { 0 } else { time as u32 + 1 };
        for reply in replies(round) {
            let id = history.on_send(stream, time, time);
            history.on_reply(id, time, reply);
        }
    }
    history.add_reading(reading);
    history.check(&[])
}

fn replies(round: &Round) -> Vec<Reply> {
    // kcat reports no offsets, in which case the checker ignores the partition.
    let somewhere = Reply::Acknowledged { partition: 0, offset: None };
    let unnamed = if round.has_succeeded { somewhere } else { Reply::Unknown };
    let mut replies = vec![unnamed; ROUND_RECORDS as usize];

    for ack in round.output.lines().filter(|line| line.starts_with("line ")) {
        if let [line, partition, offset] = numbers_in(ack)[..] {
            replies[line as usize - 1] =
                Reply::Acknowledged { partition: partition as u32, offset: Some(offset) };
        }
    }
    replies
}

/// Swaps the last two acknowledged records of the longest partition.
fn swap_two_records(reading: &mut Reading) -> Result<()> {
    let batches = reading.partitions.values_mut().max_by_key(|batches| batches.len());
    let records = batches.into_iter().flatten().rev().flat_map(|batch| &mut batch.records);
    let mut acknowledged = records.flatten().filter(|id| id.stream == 0);
    let (last, previous) = acknowledged.next().zip(acknowledged.next()).context("no records")?;
    std::mem::swap(last, previous);
    Ok(())
}

fn numbers_in(line: &str) -> Vec<u64> {
    line.split([' ', '\t', ':', ',']).filter_map(|word| word.parse().ok()).collect()
}
