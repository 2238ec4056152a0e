//! The loop that sends a shape of load to a target.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use corelog_protocol::ErrorCode;

use super::connection::Connection;
use super::{Outcome, Pace, Second, Shape, Span, Target, wire};
use crate::os::{self, Epoll, Ready};
use crate::schedule::{Plan, Schedule};

/// Unanswered batches of a connection in an open loop. Further ones are sent later, and their latency counts from when
/// they were due.
const OPEN_IN_FLIGHT_MAX: usize = 4096;

/// Batches in a row before answers are read.
const BURST_MAX: usize = 4096;

/// How long the last answers may take.
const DRAIN_MAX: Duration = Duration::from_secs(10);

/// How batches are sent that do not wait for answers.
pub struct OpenLoop {
    pub schedule: Schedule,
    /// Unanswered batches that a connection has room for.
    pub room: usize,
    /// Whether a batch is dropped if its connection has no room. Refusals of an overloaded broker are counted then.
    pub drops: bool,
    /// Time between two bursts of batches.
    pub tick: Duration,
}

/// Runs the load on the calling thread, after pinning it to `cpu`.
pub fn run(shape: &Shape, target: &Target, span: Span, cpu: Option<usize>) -> Result<Outcome> {
    let Pace::PerSecond(per_second) = shape.pace else {
        return run_open(shape, target, span, cpu, None);
    };
    let seconds = (span.warm_up + span.measured).as_secs_f64();
    let schedule = Plan::Constant { per_second }.schedule(seconds, 0, &[]);
    let open = schedule.map(|schedule| OpenLoop {
        schedule,
        room: OPEN_IN_FLIGHT_MAX,
        drops: false,
        tick: Duration::ZERO,
    });
    run_open(shape, target, span, cpu, open)
}

/// The same, with a schedule instead of the shape's pace.
pub fn run_open(
    shape: &Shape,
    target: &Target,
    span: Span,
    cpu: Option<usize>,
    open: Option<OpenLoop>,
) -> Result<Outcome> {
    cpu.map_or(Ok(()), os::pin_to)?;
    os::precise_timers();
    let batch = wire::batch(shape.records_per_batch, shape.record_bytes);
    let connect =
        |index| Connection::open(target, &target.of_connection(index, shape.connections), &batch);
    let connections = (0..shape.connections).map(connect).collect::<Result<_>>()?;
    Generator::new(shape, span, connections, open)?.run()
}

struct Generator<'a> {
    shape: &'a Shape,
    connections: Vec<Connection>,
    epoll: Epoll,
    /// A closed loop with one connection has nothing to choose from, so it reads blockingly.
    is_blocking: bool,
    start: Instant,
    measure_from: Instant,
    measure_to: Instant,
    open: Option<OpenLoop>,
    /// In an open loop: when the next batch is due, its connection, and the earliest time of the next burst.
    due: Option<Instant>,
    turn: usize,
    next_burst: Instant,
    outcome: Outcome,
}

impl<'a> Generator<'a> {
    fn new(
        shape: &'a Shape,
        span: Span,
        connections: Vec<Connection>,
        open: Option<OpenLoop>,
    ) -> Result<Self> {
        let is_blocking = connections.len() == 1 && open.is_none();
        let epoll = Epoll::new()?;
        for (token, connection) in connections.iter().enumerate() {
            connection.socket.set_nonblocking(!is_blocking)?;
            connection.socket.set_read_timeout(is_blocking.then_some(DRAIN_MAX))?;
            epoll.add(&connection.socket, token)?;
        }
        let start = Instant::now();
        let measure_from = start + span.warm_up;
        let mut outcome = Outcome { seconds: span.measured.as_secs_f64(), ..Outcome::default() };
        if open.as_ref().is_some_and(|open| open.drops) {
            outcome.by_second.resize_with(outcome.seconds as usize, Second::default);
        }
        let mut generator = Self {
            shape,
            connections,
            epoll,
            is_blocking,
            start,
            measure_from,
            measure_to: measure_from + span.measured,
            open,
            due: None,
            turn: 0,
            next_burst: start,
            outcome,
        };
        generator.advance();
        Ok(generator)
    }

    fn run(mut self) -> Result<Outcome> {
        let mut ready: Vec<Ready> = Vec::with_capacity(self.connections.len());
        if let (None, Pace::InFlight(depth)) = (&self.open, self.shape.pace) {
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
                now < self.measure_to + DRAIN_MAX,
                "answers are missing 10 s after the end of the load"
            );
            let timeout = if has_ended { DRAIN_MAX } else { self.send_due()? };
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

    /// Reads answers. In a closed loop each one makes room for the next request.
    fn receive(&mut self, token: usize) -> Result<()> {
        let Self { shape, connections, outcome, measure_from, measure_to, open, start, .. } = self;
        let connection = &mut connections[token];
        let mut count = 0;
        let mut now = None;
        connection.receive(|answer| {
            // Answers of one read have one time: they arrived together.
            let now = *now.get_or_insert_with(Instant::now);
            count += 1;
            let last = outcome.by_second.len().saturating_sub(1);
            let at = (now.duration_since(*start).as_secs() as usize).min(last);
            let second = outcome.by_second.get_mut(at);
            match (answer, second) {
                (Ok(due), second) => {
                    let latency = now.saturating_duration_since(due);
                    outcome.batches_in_all += 1;
                    if let Some(second) = second {
                        second.acknowledged += 1;
                        second.latencies.record(latency);
                    }
                    if (*measure_from..*measure_to).contains(&now) {
                        outcome.batches += 1;
                        outcome.records += shape.records_per_batch as u64;
                        outcome.value_bytes +=
                            (shape.records_per_batch * shape.record_bytes) as u64;
                        outcome.latencies.record(latency);
                    }
                }
                (Err((ErrorCode::Overloaded, _)), Some(second)) => second.refused += 1,
                (Err((_, text)), _) => bail!(text),
            }
            Ok(())
        })?;
        if let (None, Some(now)) = (open, now)
            && now < *measure_to
        {
            (0..count).for_each(|_| connection.ask(now));
        }
        Ok(())
    }

    /// Takes the next batch from the schedule.
    fn advance(&mut self) {
        let next = self.open.as_mut().and_then(|open| open.schedule.next());
        self.due = next.map(|nanos| self.start + Duration::from_nanos(nanos));
    }

    /// Sends all batches that are due. Returns the time until the next one.
    fn send_due(&mut self) -> Result<Duration> {
        let Some(&OpenLoop { room, drops, tick, .. }) = self.open.as_ref() else {
            return Ok(DRAIN_MAX);
        };
        let now = Instant::now();
        if now < self.next_burst {
            return Ok(self.next_burst - now);
        }
        self.next_burst = now + tick;
        let first = self.turn;
        let mut count = 0;
        let mut is_held_up = false;
        while let Some(due) = self.due.filter(|due| *due <= now && count < BURST_MAX) {
            let connection = &mut self.connections[self.turn];
            let has_room = connection.in_flight() < room;
            if has_room {
                connection.ask(due);
            } else if !drops {
                is_held_up = true;
                break;
            }
            let at = due.duration_since(self.start).as_secs() as usize;
            if let Some(second) = self.outcome.by_second.get_mut(at) {
                second.offered += 1;
                second.dropped += u64::from(!has_room);
            }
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
        let next = self.due.unwrap_or(self.measure_to).max(self.next_burst);
        let wait = next.saturating_duration_since(Instant::now());
        Ok(if is_held_up { Duration::from_millis(1) } else { wait })
    }
}
