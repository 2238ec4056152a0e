//! A thread that sends its share of the load. In an open loop it follows the schedule and ignores responses. In a
//! closed loop, the responses trigger the sends.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::{ANSWER_TIME_MAX, POLL, Phase, Run, Sent};
use crate::clock::Clock;
use crate::drivers::{Deliveries, Delivery, Outgoing, Producer};
use crate::history::{RecordId, Stream};
use crate::mailbox::Mailbox;
use crate::os;
use crate::schedule::{Plan, Schedule};

/// How many records the sender sends between two checks for the end of the run.
const BURST_MAX: u32 = 256;

/// After a run ends, overdue records are still sent for this long. Any that remain count as unsent.
const GRACE_MAX: Duration = Duration::from_secs(10);

/// One thread's sends and responses. Each thread has its own outbox, so that the threads share no lock.
pub struct Outbox {
    pub deliveries: Arc<Deliveries>,
    pub sent: Mailbox<Sent>,
    /// Number of records added to `sent` so far.
    pub sent_count: AtomicU64,
}

impl Outbox {
    pub fn new(clock: Clock) -> Self {
        Self {
            deliveries: Arc::new(Deliveries::new(clock)),
            sent: Mailbox::default(),
            sent_count: AtomicU64::new(0),
        }
    }
}

/// Runs one sender thread. Producers and scheduled send times are assigned to the threads round-robin.
pub fn send(run: &Run<'_>, thread: u32, clients: Vec<Box<dyn Producer>>) {
    os::precise_timers();
    let scenario = run.scenario;
    let threads = scenario.records.threads;
    let mut sender = Sender::new(run, thread, clients);
    if !run.await_start() {
        return;
    }

    let plan = &scenario.schedule;
    if let Plan::Closed { in_flight } = *plan {
        sender.closed_loop(share_of(in_flight, thread, threads).len() as u64);
    } else if let Some(schedule) =
        plan.schedule(scenario.seconds, run.content.seed, &scenario.trace)
    {
        sender.open_loop(Box::new(schedule.skip(thread as usize).step_by(threads as usize)));
    }
    sender.drain();
}

/// The numbers below `count` that are assigned to the given thread.
pub fn share_of(count: u32, thread: u32, threads: u32) -> impl ExactSizeIterator<Item = u32> {
    (thread..count).step_by(threads as usize)
}

struct Sender<'a> {
    run: &'a Run<'a>,
    outbox: &'a Outbox,
    clients: Vec<Box<dyn Producer>>,
    producers: Vec<ProducerState>,
    /// Number of records sent so far.
    count: u64,
    /// Index of the producer that will send the next record.
    turn: usize,
    value: Vec<u8>,
}

struct ProducerState {
    /// The producer's number across all threads.
    number: u32,
    next_topic: u32,
    /// Next sequence number in each topic.
    sequences: Vec<u64>,
}

impl<'a> Sender<'a> {
    fn new(run: &'a Run<'a>, thread: u32, clients: Vec<Box<dyn Producer>>) -> Self {
        let records = &run.scenario.records;
        let topics = run.scenario.topics.count;

        // Each producer cycles through all topics, and each starts at a different topic.
        let producers =
            share_of(records.producers, thread, records.threads).map(|number| ProducerState {
                number,
                next_topic: (u64::from(number) * u64::from(topics) / u64::from(records.producers))
                    as u32,
                sequences: vec![0; topics as usize],
            });
        let outbox = &run.outboxes[thread as usize];
        Self {
            run,
            outbox,
            clients,
            producers: producers.collect(),
            count: 0,
            turn: 0,
            value: Vec::new(),
        }
    }

    fn open_loop(&mut self, mut schedule: Schedule) {
        let clock = self.run.clock;
        let spin = self.run.scenario.records.spin_us * 1_000;
        let end = (self.run.scenario.seconds * 1e9) as u64;
        let give_up_at = end.saturating_add(end.min(GRACE_MAX.as_nanos() as u64));
        let mut next = schedule.next();
        while let Some(first) = next {
            let now = clock.now();
            let mut burst = 0;
            while let Some(due) = next.filter(|due| *due <= now && burst < BURST_MAX) {
                self.send(due);
                next = schedule.next();
                burst += 1;
            }
            if self.run.has_reached(Phase::Ending) {
                break;
            }
            if now > give_up_at {
                // Count the remaining records as unsent. If the scheduled rate far exceeds the broker's rate, this loop
                // takes a long time, so Ctrl-C must be able to stop it.
                for due in next.into_iter().chain(schedule) {
                    if self.run.interrupt.is_raised() {
                        break;
                    }
                    self.run.unsent.push((due, now));
                }
                break;
            }
            let due = next.unwrap_or(first);
            let until = due.saturating_sub(spin);
            if burst == 0 && clock.now() < until {
                // A long pause in the schedule must not delay Ctrl-C.
                clock.sleep_until(until.min(now + POLL.as_nanos() as u64));
                continue;
            }
            while burst == 0 && spin > 0 && clock.now() < due {
                std::hint::spin_loop();
            }
        }
    }

    fn closed_loop(&mut self, in_flight: u64) {
        let clock = self.run.clock;
        let end = (self.run.scenario.seconds * 1e9) as u64;
        loop {
            let now = clock.now();
            if now >= end || self.run.has_reached(Phase::Ending) {
                return;
            }
            let answered = self.outbox.deliveries.count();
            for _ in 0..in_flight.saturating_sub(self.count - answered) {
                // In a closed loop, a record is due as soon as a slot is free.
                self.send(now);
            }
            self.outbox.deliveries.wait_for_more(answered, clock.until(end).min(POLL));
        }
    }

    fn send(&mut self, due: u64) {
        let Run { scenario, clock, .. } = *self.run;
        let client = self.turn % self.clients.len();
        let next_turn = (self.turn + 1) % self.producers.len();
        let producer = &mut self.producers[std::mem::replace(&mut self.turn, next_turn)];
        self.count += 1;

        let topic = producer.next_topic;
        producer.next_topic = (topic + 1) % scenario.topics.count;
        let sequence = producer.sequences[topic as usize];
        producer.sequences[topic as usize] += 1;

        let stream = producer.number * scenario.topics.count + topic;
        let Stream { topic, keys, level } = self.run.streams[stream as usize];
        let id = RecordId { stream, sequence };
        let key = self.run.content.write(id, scenario.records.bytes, &mut self.value);
        // The caller of an unbounded run may wait for an acknowledgment from any partition, so spread the records over
        // all partitions.
        let is_spread = keys == 0 && scenario.seconds.is_infinite();
        let partition =
            is_spread.then(|| (sequence % u64::from(scenario.topics.partitions)) as u32);

        // Report the send before a response can arrive.
        self.outbox.sent.push(Sent { stream, due, at: clock.now() });
        self.outbox.sent_count.fetch_add(1, Ordering::SeqCst);
        let key = key.as_ref().map(|key| &key[..]);
        let outgoing = Outgoing { id, topic, partition, key, value: &self.value, level };
        if let Err(failure) = self.clients[client].send(&outgoing) {
            let (at, result) = (clock.now(), Err(failure));
            self.outbox.deliveries.push(Delivery { first: id, count: 1, at, result });
        }
    }

    /// Waits until every record has a response.
    fn drain(&mut self) {
        let limit = Instant::now() + ANSWER_TIME_MAX;
        loop {
            let answered = self.outbox.deliveries.count();
            if answered >= self.count || Instant::now() > limit || self.run.has_reached(Phase::Over)
            {
                return;
            }
            self.outbox.deliveries.wait_for_more(answered, POLL);
        }
    }
}
