//! The loop that sends a load of a given shape to a target.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::connection::Connection;
use super::{Outcome, Pace, Shape, Span, Target, wire};
use crate::os::{Epoll, Ready};
use crate::schedule::{Plan, Schedule};
use crate::{PATIENCE, os};

/// Maximum number of outstanding batches per connection in an open loop. Additional batches are sent later, but their
/// latency is still measured from when they were due.
const OPEN_IN_FLIGHT_MAX: usize = 4096;

/// Maximum number of batches to send before reading responses.
const BURST_MAX: usize = 4096;

/// Runs the load on the calling thread, after pinning it to `cpu`.
pub fn run(shape: &Shape, target: &Target, span: Span, cpu: Option<usize>) -> Result<Outcome> {
    cpu.map_or(Ok(()), os::pin_to)?;
    os::precise_timers();
    let batch = wire::batch(shape.records_per_batch, shape.record_bytes);
    let partitions = target.partitions.iter().cycle().take(shape.connections);
    let connections = partitions.map(|&partition| Connection::open(target, partition, &batch));
    Generator::new(shape, span, connections.collect::<Result<_>>()?)?.run()
}

struct Generator<'a> {
    shape: &'a Shape,
    connections: Vec<Connection>,
    epoll: Epoll,
    /// A closed loop with a single connection has nothing to multiplex, so it uses blocking reads.
    is_blocking: bool,
    start: Instant,
    measure_from: Instant,
    measure_to: Instant,
    /// The send schedule, or `None` in a closed loop.
    schedule: Option<Schedule>,
    /// When the next batch is due, in an open loop. `turn` is the connection that will send it.
    due: Option<Instant>,
    turn: usize,
    outcome: Outcome,
}

impl<'a> Generator<'a> {
    fn new(shape: &'a Shape, span: Span, connections: Vec<Connection>) -> Result<Self> {
        let seconds = (span.warm_up + span.measured).as_secs_f64();
        let schedule = match shape.pace {
            Pace::PerSecond(per_second) => Plan::Constant { per_second }.schedule(seconds, 0, &[]),
            Pace::InFlight(_) => None,
        };
        let is_blocking = connections.len() == 1 && schedule.is_none();
        let epoll = Epoll::new()?;
        for (token, connection) in connections.iter().enumerate() {
            connection.socket.set_nonblocking(!is_blocking)?;
            connection.socket.set_read_timeout(is_blocking.then_some(PATIENCE))?;
            epoll.add(&connection.socket, token)?;
        }
        let start = Instant::now();
        let measure_from = start + span.warm_up;
        let outcome = Outcome { seconds: span.measured.as_secs_f64(), ..Outcome::default() };
        let mut generator = Self {
            shape,
            connections,
            epoll,
            is_blocking,
            start,
            measure_from,
            measure_to: measure_from + span.measured,
            schedule,
            due: None,
            turn: 0,
            outcome,
        };
        generator.advance();
        Ok(generator)
    }

    fn run(mut self) -> Result<Outcome> {
        let mut ready: Vec<Ready> = Vec::with_capacity(self.connections.len());
        if let Pace::InFlight(depth) = self.shape.pace {
            for token in 0..self.connections.len() {
                (0..depth).for_each(|_| self.connections[token].ask(Instant::now()));
                self.connections[token].flush(&self.epoll, token)?;
            }
        }
        loop {
            let now = Instant::now();
            let has_ended = now >= self.measure_to;
            if has_ended && self.connections.iter().all(|connection| connection.in_flight() == 0) {
                return Ok(self.outcome);
            }
            ensure!(
                now < self.measure_to + PATIENCE,
                "answers are missing {PATIENCE:?} after the end of the load"
            );
            let timeout = if has_ended { PATIENCE } else { self.send_due()? };
            ready.clear();
            if self.is_blocking {
                ready.push(Ready { token: 0, readable: true });
            } else {
                self.epoll.wait(timeout, |event| ready.push(event))?;
            }
            for event in &ready {
                if event.readable {
                    self.receive(event.token)?;
                }
                self.connections[event.token].flush(&self.epoll, event.token)?;
            }
        }
    }

    /// Reads responses. In a closed loop, each response frees a slot for the next request.
    fn receive(&mut self, token: usize) -> Result<()> {
        let Self { shape, connections, outcome, measure_from, measure_to, schedule, .. } = self;
        let connection = &mut connections[token];
        let mut count = 0;
        let mut now = None;
        connection.receive(|due| {
            // Responses from the same read arrived together, so they share a timestamp.
            let now = *now.get_or_insert_with(Instant::now);
            count += 1;
            outcome.batches_in_all += 1;
            if (*measure_from..*measure_to).contains(&now) {
                outcome.batches += 1;
                outcome.records += shape.records_per_batch as u64;
                outcome.value_bytes += (shape.records_per_batch * shape.record_bytes) as u64;
                outcome.latencies.record(now.saturating_duration_since(due));
            }
        })?;
        if let (None, Some(now)) = (schedule, now)
            && now < *measure_to
        {
            (0..count).for_each(|_| connection.ask(now));
        }
        Ok(())
    }

    /// Takes the next batch from the schedule.
    fn advance(&mut self) {
        let next = self.schedule.as_mut().and_then(Iterator::next);
        self.due = next.map(|nanos| self.start + Duration::from_nanos(nanos));
    }

    /// Sends all batches that are due. Returns the time until the next one.
    fn send_due(&mut self) -> Result<Duration> {
        if self.schedule.is_none() {
            return Ok(PATIENCE);
        }
        let now = Instant::now();
        let first = self.turn;
        let mut count = 0;
        let mut is_held_up = false;
        while let Some(due) = self.due.filter(|due| *due <= now && count < BURST_MAX) {
            let connection = &mut self.connections[self.turn];
            if connection.in_flight() >= OPEN_IN_FLIGHT_MAX {
                is_held_up = true;
                break;
            }
            connection.ask(due);
            self.turn = (self.turn + 1) % self.connections.len();
            count += 1;
            self.advance();
        }
        for step in 0..count.min(self.connections.len()) {
            let token = (first + step) % self.connections.len();
            // A full socket is flushed when it becomes writable.
            if !self.connections[token].wants_write() {
                self.connections[token].flush(&self.epoll, token)?;
            }
        }
        let next = self.due.unwrap_or(self.measure_to);
        let wait = next.saturating_duration_since(Instant::now());
        Ok(if is_held_up { Duration::from_millis(1) } else { wait })
    }
}
