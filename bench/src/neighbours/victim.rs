//! Runs the victim's activities concurrently, and checks what they stored and received.
//!
//! An activity repeats one operation at a fixed rate, and stops at its first error. Each measurement uses new topics,
//! groups and connections, so that a failure under one load is not blamed on the next.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Error, Result, bail, ensure};
use corelog_protocol::Durability;
use corelog_rig::history::{Anomaly, History, ReadBatch, RecordId, Reply, Stream};
use corelog_rig::kafka::{Connection, REQUEST_TIMEOUT};
use corelog_rig::latency::Latencies;
use corelog_rig::os;

use super::target::{Target, VictimPool};
use super::{kafka_victim, native_victim};

pub const CLIENT_ID: &str = "victim";
pub const ADMIN_CLIENT_ID: &str = "admin";

/// Performs the operation with the given number. Returns how many records from earlier operations were redelivered.
pub type Operation = Box<dyn FnMut(u64) -> Result<u64> + Send>;

pub struct Activity {
    pub name: &'static str,
    pub kind: Kind,
    /// Connects to the broker. The string names the activity's topic, and also the activity's group, queue or
    /// transactional id.
    pub open: fn(SocketAddr, String) -> Result<Operation>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Each operation stores one record that contains the operation's number.
    Produce,
    /// Each operation stores one record, but takes several requests.
    RoundTrip,
    /// The operation stores no record. It must succeed, but its latency does not matter.
    Command,
}

impl Kind {
    fn period(self) -> Duration {
        Duration::from_millis(match self {
            Self::Produce => 10,
            Self::RoundTrip => 40,
            Self::Command => 1_000,
        })
    }
}

/// The results of one activity.
#[derive(Default)]
pub struct Outcome {
    pub name: &'static str,
    /// Whether high latencies are flagged in the report.
    pub is_timed: bool,
    /// Number of successful operations, which is also the number of the next one.
    pub done: u64,
    pub latencies: Latencies,
    /// Records that were stored or received a second time.
    pub duplicates: u64,
    pub error: Option<Error>,
}

pub struct Victim {
    pool: Option<VictimPool>,
    kafka_address: SocketAddr,
    activities: Vec<Running>,
}

struct Running {
    kind: Kind,
    topic: String,
    /// The operation, or the error that stopped the activity.
    operation: Result<Operation>,
    outcome: Outcome,
}

impl Victim {
    /// Prepares all activities that the broker can serve.
    pub fn open(target: &Target, phase: &str) -> Result<Self> {
        on_victim_core(target.pool(), || Self::open_here(target, phase))
    }

    fn open_here(target: &Target, phase: &str) -> Self {
        let mut victim = Self {
            pool: target.pool().cloned(),
            kafka_address: target.kafka_address(),
            activities: Vec::new(),
        };
        if let Some(address) = target.native_address() {
            for activity in &native_victim::ACTIVITIES {
                victim.add(activity, address, phase);
            }
        }
        for activity in &kafka_victim::ACTIVITIES {
            victim.add(activity, target.kafka_address(), phase);
        }
        victim
    }

    fn add(&mut self, activity: &Activity, address: SocketAddr, phase: &str) {
        let Activity { name, kind, open } = *activity;
        let topic = format!("victim.{phase}.{}", name.replace(' ', "-"));
        let operation =
            Connection::open(self.kafka_address, CLIENT_ID).and_then(|mut connection| {
                // Corelog fsyncs before it acknowledges. This config makes Kafka do the same.
                let mut configs = vec![("flush.messages", "1")];
                configs.extend(self.pool.as_ref().map(|pool| ("pool", pool.name.as_str())));
                connection.create_topics(std::slice::from_ref(&topic), 1, &configs)?;
                open(address, topic.clone())
            });

        // The first operation waits for connections and assignments, and is not measured.
        let outcome = Outcome { name, is_timed: kind != Kind::Command, ..Outcome::default() };
        let mut running = Running { kind, topic, operation, outcome };
        running.operate();
        self.activities.push(running);
    }

    /// Runs all activities for this long.
    pub fn work(&mut self, length: Duration) -> Result<()> {
        // Pin this thread first, so that the activity threads inherit its core. On a core that is saturated by a load,
        // they would start late, and the delay would count as broker latency.
        let pool = self.pool.clone();
        on_victim_core(pool.as_ref(), || self.work_here(length))
    }

    fn work_here(&mut self, length: Duration) {
        let begin = Instant::now();
        let count = self.activities.len() as u32;
        std::thread::scope(|scope| {
            for (index, running) in (0..).zip(&mut self.activities) {
                // Stagger the activities, so that they do not always wait for each other.
                let first_due = begin + running.kind.period() * index / count;
                scope.spawn(move || running.work(first_due, begin + length));
            }
        });
    }

    /// Reads the topics back, and closes the connections.
    pub fn finish(self) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        for Running { kind, topic, operation, mut outcome } in self.activities {
            outcome.error = operation.err();
            if kind != Kind::Command {
                let stored = read_back(self.kafka_address, &topic);
                match stored.and_then(|stored| count_duplicates(stored, outcome.done)) {
                    Ok(count) => outcome.duplicates += count,
                    Err(error) => outcome.error = outcome.error.or(Some(error)),
                }
            }
            outcomes.push(outcome);
        }
        outcomes
    }
}

impl Running {
    fn work(&mut self, mut due: Instant, end: Instant) {
        while due < end && self.operation.is_ok() {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            self.operate();

            // Also record a latency for each operation that became due while this one was running. Otherwise a long
            // stall would show up as a single sample.
            let now = Instant::now();
            while due <= now {
                self.outcome.latencies.record(now - due);
                due += self.kind.period();
            }
        }
    }

    fn operate(&mut self) {
        let Ok(operation) = &mut self.operation else { return };
        match operation(self.outcome.done) {
            Ok(duplicates) => {
                self.outcome.done += 1;
                self.outcome.duplicates += duplicates;
            }
            Err(error) => self.operation = Err(error),
        }
    }
}

/// Runs `work` on the core reserved for the victim's clients, if there is one. Threads that `work` starts stay on that
/// core.
fn on_victim_core<T>(pool: Option<&VictimPool>, work: impl FnOnce() -> T) -> Result<T> {
    let Some(core) = pool.and_then(|pool| pool.client_core) else { return Ok(work()) };
    let before = corelog_tuning::allowed_cores();
    os::pin_to_any(&[core])?;
    let result = work();
    os::pin_to_any(&before)?;
    Ok(result)
}

/// Calls `receive` until it returns this number. Returns how many other records arrived.
pub fn receive_until(number: u64, mut receive: impl FnMut() -> Result<Vec<u64>>) -> Result<u64> {
    let begin = Instant::now();
    let mut received = Vec::new();
    while !received.contains(&number) {
        ensure!(begin.elapsed() < REQUEST_TIMEOUT, "record {number} is not delivered");
        received.extend(receive()?);
    }
    Ok(received.len() as u64 - 1)
}

fn read_back(address: SocketAddr, topic: &str) -> Result<Vec<u64>> {
    let mut connection = Connection::open(address, CLIENT_ID)?;
    let end = connection.end_offset(topic)?;
    let begin = Instant::now();

    let mut numbers = Vec::new();
    let mut offset = 0;
    while offset < end {
        ensure!(
            begin.elapsed() < REQUEST_TIMEOUT,
            "offset {offset} of topic {topic} cannot be read"
        );
        numbers.extend(connection.fetch_numbers(topic, &mut offset, 500)?);
    }
    Ok(numbers)
}

/// Checks the numbers stored in a topic. All numbers below `acknowledged` must be present. Duplicates are counted, and
/// any other anomaly is an error.
fn count_duplicates(stored: Vec<u64>, acknowledged: u64) -> Result<u64> {
    let stream = Stream { topic: 0, keys: 0, level: Durability::QuorumDurable };
    let mut history = History::new(0, &[stream]).streaming();
    for _ in 0..acknowledged {
        let id = history.on_send(0, 0, 0);
        history.on_reply(id, 0, Reply::Acknowledged { partition: 0, offset: None });
    }
    // A failed operation may still have stored its record.
    history.on_send(0, 0, 0);

    let records =
        stored.into_iter().map(|sequence| Some(RecordId { stream: 0, sequence })).collect();
    history.on_read((0, 0), ReadBatch { base: 0, at: u64::MAX, records }, |_| ());
    let result = history.check(&[]);
    match result.anomalies.iter().find(|anomaly| !matches!(anomaly, Anomaly::Duplicate { .. })) {
        Some(anomaly) => bail!("{anomaly}"),
        None => Ok(result.anomalies_found()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_swapped_and_repeated_records_are_noticed() {
        assert_eq!(count_duplicates(vec![0, 1, 2], 2).unwrap(), 0);
        assert_eq!(count_duplicates(vec![0, 1, 0, 2], 3).unwrap(), 1);
        assert!(count_duplicates(vec![0, 2], 3).is_err());
        assert!(count_duplicates(vec![0, 2, 1], 3).is_err());
        assert_eq!(receive_until(5, || Ok(vec![4, 5, 5])).unwrap(), 2);
    }
}
