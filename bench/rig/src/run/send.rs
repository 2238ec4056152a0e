//! The thread that sends. In an open loop it follows the schedule and never looks at answers; in a closed loop it
//! follows the answers.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{ANSWER_TIME_MAX, Phase, Run, Sent};
use crate::drivers::{Delivery, Message, Producer};
use crate::history::{RecordId, Stream};
use crate::os;
use crate::schedule::{Plan, Schedule};

/// Messages in a row before the sender looks whether the run has ended.
const BURST_MAX: u32 = 256;

/// Time after the end of a run in which overdue messages are still sent. The rest count as unsent.
const GRACE_MAX: Duration = Duration::from_secs(10);

pub fn send(run: &Run<'_>, producers: Vec<Box<dyn Producer>>) {
    os::precise_timers();
    let scenario = run.scenario;
    let mut sender = Sender::new(run, producers);
    run.clock.sleep_until(0);
    let plan = &scenario.schedule;
    if let Plan::Closed { in_flight } = *plan {
        sender.closed_loop(u64::from(in_flight));
    } else if let Some(schedule) =
        plan.schedule(scenario.seconds, run.content.seed, &scenario.trace)
    {
        sender.open_loop(schedule);
    }
    sender.drain();
}

struct Sender<'a> {
    run: &'a Run<'a>,
    clients: Vec<Box<dyn Producer>>,
    /// Next sequence number of each stream.
    sequences: Vec<u64>,
    /// Number of messages sent so far.
    count: u64,
    /// The producer of the next message.
    turn: usize,
    /// Next topic of each producer.
    topics: Vec<u32>,
    value: Vec<u8>,
}

impl<'a> Sender<'a> {
    fn new(run: &'a Run<'a>, clients: Vec<Box<dyn Producer>>) -> Self {
        let (count, topics) = (run.scenario.messages.producers, run.scenario.topics.count);
        // Each producer goes round all topics, and they start at different ones.
        let first = |producer| u64::from(producer) * u64::from(topics) / u64::from(count);
        Self {
            run,
            clients,
            sequences: vec![0; (count * topics) as usize],
            count: 0,
            turn: 0,
            topics: (0..count).map(|producer| first(producer) as u32).collect(),
            value: Vec::new(),
        }
    }

    fn open_loop(&mut self, mut schedule: Schedule) {
        let clock = self.run.clock;
        let spin = self.run.scenario.messages.spin_us * 1_000;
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
                // Far above the broker's rate, so many messages are left that Ctrl-C cannot wait for them.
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
                clock.sleep_until(until);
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
            let answered = self.run.deliveries.count();
            for _ in 0..in_flight.saturating_sub(self.count - answered) {
                // In a closed loop a message is due when there is room for it.
                self.send(now);
            }
            self.run.deliveries.wait_for_more(answered, clock.until(end));
        }
    }

    fn send(&mut self, due: u64) {
        let Run { scenario, clock, .. } = *self.run;
        let producer = self.turn;
        self.turn = if producer + 1 == self.topics.len() { 0 } else { producer + 1 };
        let next = &mut self.topics[producer];
        let topic = *next;
        *next = if topic + 1 == scenario.topics.count { 0 } else { topic + 1 };
        self.count += 1;
        let stream = producer as u32 * scenario.topics.count + topic;
        let Stream { topic, keys, level } = self.run.streams[stream as usize];
        let sequence = self.sequences[stream as usize];
        self.sequences[stream as usize] += 1;
        let id = RecordId { stream, sequence };
        let key = self.run.content.write(id, scenario.messages.bytes, &mut self.value);
        // Where a command waits for each partition, each must get records all the time.
        let is_spread = keys == 0 && scenario.seconds.is_infinite();
        let partition =
            is_spread.then(|| (sequence % u64::from(scenario.topics.partitions)) as u32);
        let client = match self.clients.len() {
            1 => 0,
            clients => producer % clients,
        };
        // Reported before an answer can come.
        self.run.sent.push(Sent { stream, due, at: clock.now() });
        self.run.sent_count.fetch_add(1, Ordering::SeqCst);
        let key = key.as_ref().map(|key| &key[..]);
        let message = Message { id, topic, partition, key, value: &self.value, level };
        if let Err(failure) = self.clients[client].send(&message) {
            let (at, result) = (clock.now(), Err(failure));
            self.run.deliveries.push(Delivery { first: id, count: 1, at, result });
        }
    }

    /// Waits until every message has an answer.
    fn drain(&mut self) {
        let limit = Instant::now() + ANSWER_TIME_MAX;
        loop {
            let answered = self.run.deliveries.count();
            if answered >= self.count || Instant::now() > limit || self.run.has_reached(Phase::Over)
            {
                return;
            }
            self.run.deliveries.wait_for_more(answered, Duration::from_millis(20));
        }
    }
}
