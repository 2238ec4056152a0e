//! A shard's event loop. It is the only code that reads connections and cross-shard messages, runs the shard's turns,
//! and puts the thread to sleep.
//!
//! Making a single record durable takes three passes and six system calls:
//!
//! ```text
//! 1. epoll_wait, recv ─▶ Received, Turn ─▶ io_uring_enter submits the write, and waits
//! 2. the write is complete ─▶ Disk      ─▶ io_uring_enter submits the fsync, and waits
//! 3. the fsync is complete ─▶ Disk, send ─▶ io_uring_enter waits for the next request
//! ```
//! Under load each pass serves many records, in all three stages. `broker/docs/rationale.md` explains the design.

use std::rc::Rc;
use std::time::Instant;

use corelog_runtime::{QUANTUM, Reactor};
use corelog_shard::event::Event;

use super::core::{Core, Inner, Life};
use super::mail::Mail;
use crate::net::accept::Protocol;
use crate::net::connections::Priority;
use crate::net::readiness::{self, Ready};

/// Runs until the shard is dead and the kernel has stopped using the shard's memory and files.
pub async fn run(core: Rc<Core>) {
    let reactor = Reactor::current();
    let mut is_busy = false;
    loop {
        // Handle completions first, so that the workers can issue the fsyncs and send the acknowledgments.
        reactor.take_completions();
        reactor.run_tasks().await;
        // Submit now only if the shard is busy. Otherwise the wait at the end of the pass submits the requests in the
        // same system call.
        if is_busy {
            reactor.submit();
        }

        core.with(|inner| inner.take_events(&reactor));
        core.with(Inner::serve_input);
        core.with(Inner::serve_schedule);
        let mut are_tasks_idle = reactor.run_tasks().await;

        // Serve large transfers last, so that they run while the disk is busy with this pass's write groups.
        for priority in [Priority::Link, Priority::Backlog] {
            if core.with(|inner| inner.connections.has_ready_in(priority)) {
                reactor.submit();
                core.with(|inner| inner.serve_transfers(priority, &reactor));
                are_tasks_idle = reactor.run_tasks().await;
            }
        }

        if core.with(|inner| inner.life() == Life::Dead && inner.disks.in_flight() == 0) {
            return;
        }
        core.with(|inner| inner.memory.free_excess());
        is_busy = !are_tasks_idle || core.with(|inner| inner.has_work());
        core.with(|inner| {
            inner.mailbox.end_pass(is_busy);
            inner.counters.loop_passes += 1;
            inner.counters.loop_waits += u64::from(!is_busy);
        });
        if is_busy {
            reactor.poll().await;
        } else {
            reactor.wait(core.with(|inner| inner.schedule.deadline())).await;
        }
    }
}

impl Inner {
    fn take_events(&mut self, reactor: &Reactor) {
        readiness::take_events(reactor, |ready| match ready {
            Ready::Mailbox => self.mailbox.on_signal(),
            Ready::Connection(conn, input) => self.connections.on_ready(conn, input),
        });
    }

    /// Serves each input source for a separate time quantum, so that no source can starve another.
    fn serve_input(&mut self) {
        self.serve_quantum(
            |inner| inner.mailbox.take_next(),
            |inner, (from, mail)| match mail {
                Mail::Socket { descriptor, peer } => {
                    inner.open_plain(descriptor, Protocol::Native, peer)
                }
                Mail::Message(message) => inner.deliver(Event::FromShard { from, message }),
            },
        );
        self.serve_quantum(
            |inner| inner.connections.take_ready(Priority::New),
            Self::serve_connection,
        );
    }

    /// Serves the connections in one priority queue. Stops early if a write or fsync has completed, but always serves
    /// at least one connection.
    fn serve_transfers(&mut self, priority: Priority, reactor: &Reactor) {
        let began = Instant::now();
        while let Some(conn) = self.connections.take_ready(priority) {
            self.serve_connection(conn);
            if reactor.has_completions() || began.elapsed() >= QUANTUM {
                return;
            }
        }
    }

    /// Serves items until none is left, or the quantum is over.
    fn serve_quantum<T>(
        &mut self,
        next: impl Fn(&mut Self) -> Option<T>,
        serve: impl Fn(&mut Self, T),
    ) {
        let mut began = None;
        while let Some(item) = next(self) {
            let began = began.get_or_insert_with(Instant::now);
            serve(self, item);
            if began.elapsed() >= QUANTUM {
                return;
            }
        }
    }

    /// Runs after the input has been served, so that the write groups that the turn closes include the records from all
    /// connections.
    fn serve_schedule(&mut self) {
        if self.schedule.take_due_deadline() {
            self.deliver(Event::Woken);
        }
        if self.schedule.take_turn() {
            self.deliver(Event::Turn);
        }
    }

    fn has_work(&self) -> bool {
        self.schedule.is_turn_requested()
            || self.connections.has_ready()
            || self.mailbox.may_have_mail()
            || self.memory.has_excess()
    }
}
