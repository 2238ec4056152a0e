//! [`AuditLog`] buffers events for the audit log writer. It merges repeated events and bounds their memory.
//!
//! ```text
//! shards, admin port ─ record ─▶ repeats of this window ─▶ LineQueue ─ take ─▶ writer
//! ```
//! The first event of its kind becomes a line immediately. When the 10 s window ends, all repeats of that event are
//! merged into one more line. Recording never waits for the writer's I/O: the writer holds the lock only to swap two
//! collections.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::{Duration, Instant, SystemTime};

use corelog_health::report::Fault;
pub use corelog_shard::audit::{Actor, AuditEvent, AuditResult, ChangeDescription};

use crate::executor::command::{Command, ShardHandle};

/// The time within which repeats are merged.
pub const WINDOW: Duration = Duration::from_secs(10);

/// How many distinct events per window are logged with their details. Further events are merged by client and result,
/// into at most this many additional lines. Events beyond that are dropped. Otherwise a client with no permissions
/// could fill a disk by inventing names.
const REJECTIONS_MAX: usize = 256;
const OTHERS_MAX: usize = 4_096;

const QUEUE_BYTES_MAX: usize = 4 << 20;

/// How long the health checks keep reporting a loss of events.
const LOSS_REPORT: Duration = Duration::from_secs(60);

/// One line of the audit log.
#[derive(Clone, Debug)]
pub struct AuditLine {
    /// The time of the event, or of its last repeat.
    pub time: SystemTime,
    pub event: AuditEvent,
    /// The number of events that the line stands for.
    pub count: u64,
}

/// Event counts since the broker started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AuditCounts {
    pub recorded: u64,
    /// Events that are not represented in any line.
    pub dropped: u64,
    /// Events that were written to the broker's log, but were dropped before they reached the topic.
    pub unstored: u64,
}

/// Shared by the shards, the admin port and the writer of one broker.
#[derive(Debug, Default)]
pub struct AuditLog(Mutex<Pending>);

#[derive(Debug, Default)]
struct Pending {
    window: Window,
    lines: LineQueue,
    counts: AuditCounts,
    last_loss: Option<Instant>,
    flushes: Vec<Flush>,
    writer: Option<Thread>,
}

/// A shard's access to the audit log.
pub(crate) struct AuditHandle {
    pub log: Arc<AuditLog>,
    pub shard: ShardHandle,
}

impl AuditHandle {
    /// Carries out `Effect::FlushAudit`.
    pub fn flush(&self) {
        self.log.lock().flushes.push(Flush(self.shard.clone()));
        self.log.wake_writer();
    }
}

/// A change that waits for the lines that were recorded before it. Dropping this lets the change run.
#[derive(Debug)]
pub struct Flush(ShardHandle);

impl Drop for Flush {
    fn drop(&mut self) {
        self.0.send(Command::AuditFlushed);
    }
}

/// The events of the current window, each with its repeats.
#[derive(Debug, Default)]
struct Window {
    rejections: HashMap<AuditEvent, Repeats>,
    others: HashMap<AuditEvent, Repeats>,
}

#[derive(Debug)]
struct Repeats {
    count: u64,
    last: SystemTime,
}

impl AuditLog {
    /// Adds an event, or counts it as dropped.
    pub fn record(&self, event: AuditEvent) {
        let time = SystemTime::now();
        let mut pending = self.lock();
        pending.counts.recorded += 1;
        let dropped = match pending.window.merge(event, time) {
            Merged::First(event) => pending.lines.push(AuditLine { time, event, count: 1 }),
            Merged::Repeat => 0,
            Merged::NoRoom => 1,
        };
        if dropped > 0 {
            pending.counts.dropped += dropped;
            pending.last_loss = Some(Instant::now());
        }
    }

    /// Makes the current thread the one that [`Self::wake_writer`] unparks.
    pub fn register_writer(&self) {
        self.lock().writer = Some(thread::current());
    }

    pub fn wake_writer(&self) {
        let writer = self.lock().writer.clone();
        writer.iter().for_each(Thread::unpark);
    }

    /// Takes the waiting changes. Call this before [`Self::take_lines`], which then returns all that they wait for.
    pub fn take_flushes(&self) -> Vec<Flush> {
        std::mem::take(&mut self.lock().flushes)
    }

    /// Takes the pending lines, oldest first.
    pub fn take_lines(&self) -> Vec<AuditLine> {
        let mut lines = std::mem::take(&mut self.lock().lines);
        std::iter::from_fn(|| lines.pop()).collect()
    }

    /// Begins a new window. Returns a line for each event that was repeated in the previous window, oldest first.
    pub fn end_window(&self) -> Vec<AuditLine> {
        let Window { rejections, others } = std::mem::take(&mut self.lock().window);
        let repeated =
            rejections.into_iter().chain(others).filter(|(_, repeats)| repeats.count > 0);
        let mut lines: Vec<_> = repeated
            .map(|(event, Repeats { count, last })| AuditLine { time: last, event, count })
            .collect();
        lines.sort_by_key(|line| line.time);
        lines
    }

    /// Counts events that will never reach the topic.
    pub fn count_unstored(&self, events: u64) {
        if events > 0 {
            let mut pending = self.lock();
            pending.counts.unstored += events;
            pending.last_loss = Some(Instant::now());
        }
    }

    pub fn counts(&self) -> AuditCounts {
        self.lock().counts
    }

    /// The audit log's part of the broker's health report.
    pub(crate) fn fault(&self) -> Option<Fault> {
        let pending = self.lock();
        let AuditCounts { dropped, unstored, .. } = pending.counts;
        let is_recent = pending.last_loss?.elapsed() < LOSS_REPORT;
        is_recent.then_some(Fault::AuditDropped { dropped, unstored })
    }

    fn lock(&self) -> MutexGuard<'_, Pending> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[expect(clippy::large_enum_variant, reason = "a result that is taken apart at once")]
enum Merged {
    /// The event needs a line of its own.
    First(AuditEvent),
    Repeat,
    NoRoom,
}

impl Window {
    fn merge(&mut self, mut event: AuditEvent, time: SystemTime) -> Merged {
        let (seen, detailed_max) = match event.result {
            result if result.is_change() => return Merged::First(event),
            result if result.is_rejection() => (&mut self.rejections, REJECTIONS_MAX),
            _ => (&mut self.others, OTHERS_MAX),
        };
        if seen.len() >= detailed_max && !seen.contains_key(&event) {
            event =
                AuditEvent::new(event.actor, "various", event.result, "too many different events");
        }
        if let Some(repeats) = seen.get_mut(&event) {
            *repeats = Repeats { count: repeats.count + 1, last: time };
            return Merged::Repeat;
        }
        if seen.len() >= 2 * detailed_max {
            return Merged::NoRoom;
        }
        seen.insert(event.clone(), Repeats { count: 0, last: time });
        Merged::First(event)
    }
}

/// A memory-bounded queue of lines. When full, it drops rejections first, then other events, and changes last.
#[derive(Debug, Default)]
pub struct LineQueue {
    /// One queue for each [`rank`], in the order of arrival.
    ranks: [VecDeque<AuditLine>; 3],
    bytes: usize,
}

/// Lines of a lower rank are dropped first.
fn rank(line: &AuditLine) -> usize {
    match line.event.result {
        result if result.is_rejection() => 0,
        result if result.is_change() => 2,
        _ => 1,
    }
}

impl LineQueue {
    /// Adds a line. Returns the number of events dropped for lack of space, which may include the events of the new
    /// line.
    #[must_use]
    pub fn push(&mut self, line: AuditLine) -> u64 {
        self.bytes += line.event.bytes();
        self.ranks[rank(&line)].push_back(line);
        let mut dropped = 0;
        // Drop the newest line, so that a flood cannot push out the events that preceded it.
        while self.bytes > QUEUE_BYTES_MAX
            && let Some(line) = self.ranks.iter_mut().find_map(VecDeque::pop_back)
        {
            self.bytes -= line.event.bytes();
            dropped += line.count;
        }
        dropped
    }

    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Takes the oldest line.
    pub fn pop(&mut self) -> Option<AuditLine> {
        let waiting = self.ranks.iter_mut().filter(|lines| !lines.is_empty());
        let line = waiting.min_by_key(|lines| lines.front().map(|line| line.time))?.pop_front()?;
        self.bytes -= line.event.bytes();
        Some(line)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn event(address: u32, operation: &str, result: AuditResult) -> AuditEvent {
        let address = Ipv4Addr::from(address).into();
        let actor = Actor { port: "", address, principal: String::new(), mechanism: "" };
        AuditEvent::new(actor, operation, result, "")
    }

    fn all_lines(log: &AuditLog) -> Vec<AuditLine> {
        [log.take_lines(), log.end_window()].concat()
    }

    #[test]
    fn repeats_within_a_window_are_one_line_but_changes_are_never_merged() {
        let log = AuditLog::default();
        for _ in 0..2 {
            for result in [AuditResult::Denied, AuditResult::Done] {
                (0..3).for_each(|_| log.record(event(1, "x", result)));
            }
            let mut found: Vec<_> =
                all_lines(&log).iter().map(|line| (line.event.result.name(), line.count)).collect();
            found.sort_unstable();
            assert_eq!(
                found,
                [("denied", 1), ("denied", 2), ("done", 1), ("done", 1), ("done", 1)]
            );
        }
        assert_eq!(log.fault(), None);
    }

    #[test]
    fn flood_of_invented_names_is_merged_by_client_and_hides_no_other_client() {
        let log = AuditLog::default();
        (0..5_000).for_each(|name| log.record(event(1, &name.to_string(), AuditResult::Denied)));
        log.record(event(2, "x", AuditResult::Denied));
        let lines = all_lines(&log);
        assert_eq!(lines.len(), REJECTIONS_MAX + 3);
        assert_eq!(lines.iter().map(|line| line.count).sum::<u64>(), 5_001);
    }

    /// The writer drains no lines while the test records a million denials.
    #[test]
    fn lines_and_counts_add_up_after_a_million_denials_and_no_change_is_lost() {
        let log = AuditLog::default();
        for number in 0..1_000_000 {
            log.record(event(number % 1_000, "", AuditResult::Denied));
            if number % 1_000 == 0 {
                log.record(event(0, "change", AuditResult::Done));
            }
        }
        let (lines, counts) = (all_lines(&log), log.counts());
        assert_eq!(lines.iter().filter(|line| line.event.result.is_change()).count(), 1_000);
        assert_eq!(lines.iter().map(|line| line.count).sum::<u64>() + counts.dropped, 1_001_000);
        assert_eq!(log.fault(), Some(Fault::AuditDropped { dropped: 488_000, unstored: 0 }));
    }

    #[test]
    fn full_queue_drops_rejections_then_logins_and_changes_last() {
        let (mut queue, text) = (LineQueue::default(), "x".repeat(1_000));
        let line = |result| AuditLine {
            time: SystemTime::UNIX_EPOCH,
            event: event(1, &text, result),
            count: 1,
        };
        let room = QUEUE_BYTES_MAX / line(AuditResult::Done).event.bytes();
        let mut push = |result, count| (0..count).map(|_| queue.push(line(result))).sum::<u64>();
        assert_eq!(push(AuditResult::Denied, 10) + push(AuditResult::Allowed, 10), 0);
        assert_eq!(push(AuditResult::Done, room - 5), 15);
        assert_eq!(push(AuditResult::Denied, 3), 3);
        assert_eq!(queue.ranks.each_ref().map(VecDeque::len), [0, 5, room - 5]);
    }
}
