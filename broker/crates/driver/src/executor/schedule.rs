//! When a shard wants to run next: at its next turn, or at a deadline.

use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use corelog_base::io::time::{Monotonic, Now};

use super::clock::Clock;
use super::waiting::WaitingTask;

/// The requested turn and the requested deadline of one shard, with the tasks that deliver them.
#[derive(Debug)]
pub struct Schedule {
    clock: Clock,
    turn_requested: bool,
    turn_task: WaitingTask,
    wake_at: Option<Monotonic>,
    /// Deadline that the timer is currently set to.
    timer_at: Option<Monotonic>,
    timer_task: WaitingTask,
    /// Time of the next sample of the core. A late sample would count as stolen time.
    sample_at: Instant,
    /// The task that waits for requests while the shard is idle.
    idle_task: WaitingTask,
    may_be_idle: bool,
}

impl Schedule {
    pub fn new() -> Self {
        Self {
            clock: Clock::new(),
            turn_requested: false,
            turn_task: WaitingTask::default(),
            wake_at: None,
            timer_at: None,
            sample_at: Instant::now(),
            idle_task: WaitingTask::default(),
            may_be_idle: false,
            timer_task: WaitingTask::default(),
        }
    }

    pub fn now(&mut self) -> Now {
        self.clock.now()
    }

    /// Time until `then`, or zero if it has passed.
    pub fn until(&self, then: Monotonic) -> Duration {
        self.clock.until(then)
    }

    pub fn set_next_sample(&mut self, at: Instant) {
        self.sample_at = at;
    }

    /// Time until the next timer that must be punctual.
    pub fn until_timer(&self, now: Instant) -> Duration {
        let until_deadline = self.wake_at.map_or(Duration::MAX, |at| self.until(at));
        until_deadline.min(self.sample_at.saturating_duration_since(now))
    }

    /// A flush or a round of requests has ended.
    pub fn on_work_done(&mut self) {
        self.may_be_idle = true;
        self.idle_task.wake();
    }

    /// The shard has been found idle, after all work that was reported.
    pub fn on_idle(&mut self) {
        self.may_be_idle = false;
    }

    /// Ready once after each [`Self::on_work_done`].
    pub fn poll_work_done(&mut self, cx: &Context<'_>) -> Poll<()> {
        if std::mem::take(&mut self.may_be_idle) {
            return Poll::Ready(());
        }
        self.idle_task.wait(cx)
    }

    pub fn request_turn(&mut self) {
        if !self.turn_requested {
            self.turn_requested = true;
            self.turn_task.wake();
        }
    }

    pub fn is_turn_requested(&self) -> bool {
        self.turn_requested
    }

    /// Ready when the shard has requested a turn.
    pub fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        if std::mem::take(&mut self.turn_requested) {
            return Poll::Ready(());
        }
        self.turn_task.wait(cx)
    }

    /// Replaces the shard's deadline.
    pub fn set_deadline(&mut self, at: Monotonic) {
        self.wake_at = Some(at);
        if self.timer_at.is_none_or(|armed| at < armed) {
            self.timer_task.wake();
        }
    }

    /// Ready with the next deadline for the timer: if none is set, or if the shard wants an earlier one. A later
    /// deadline leaves the timer as it is: it fires early and is set again.
    pub fn poll_deadline(&mut self, cx: &Context<'_>) -> Poll<Monotonic> {
        match self.wake_at {
            Some(at) if self.timer_at.is_none_or(|armed| at < armed) => {
                self.timer_at = Some(at);
                Poll::Ready(at)
            }
            _ => self.timer_task.wait(cx),
        }
    }

    /// Called when the timer fires. Returns true if the shard's deadline has passed, and clears it.
    pub fn on_timer(&mut self) -> bool {
        self.timer_at = None;
        let now = self.clock.now().monotonic;
        self.wake_at.take_if(|at| *at <= now).is_some()
    }
}
