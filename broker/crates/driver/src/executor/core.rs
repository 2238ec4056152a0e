//! State of one shard on its executor: the state machine, its memory, its connections and its disk requests.
//!
//! Events come in at [`Core::deliver`], which applies the effects of each step before it returns. An effect that
//! completes immediately, such as a send that the kernel accepts in full, is reported to the shard in the same call.
//!
//! All state is in one `RefCell`. It is borrowed only inside polls, never across an await. The `event_loop` serves the
//! connections, and tasks on the same executor do the other I/O: see `accept`, `dial` and `disk`.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::Shutdown;
use std::rc::Rc;
use std::sync::mpsc::{Sender, SyncSender};
use std::task::{Context, Poll};

use corelog_base::io::disk::{DiskDone, DiskRequest, OpId};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::io::task::Task;
use corelog_base::io::time::Now;
use corelog_base::io::verify::Verdict;
use corelog_base::limits::RECEIVE_BYTES;
use corelog_base::log_limit::OncePerSecond;
use corelog_log::ReplayError;
use corelog_runtime::{IoBackend, backend};
use corelog_shard::Shard;
use corelog_shard::effect::{Effect, Effects};
use corelog_shard::event::Event;
use socket2::SockRef;

use super::bucket::BucketHandle;
use super::command::ShardReport;
use super::core_sampler::cpu_time_ns;
use super::counters::DriverCounters;
use super::machine::Machine;
use super::mail::{Mail, Mailbox};
use super::memory::DmaMemory;
use super::schedule::Schedule;
use super::step_timer::StepTimer;
use super::waiting::WaitingTask;
use crate::disk::requests::Disks;
use crate::net::connections::{Closing, Connection, Connections, Reading};
use crate::net::dial_queue::{Dial, DialQueue};
use crate::net::further_ports::ListenerNames;
use crate::net::gate::GateHandle;
use crate::net::preambles::PendingPreambles;
use crate::net::tls::CIPHERTEXT_BYTES;
use crate::process::audit::AuditHandle;

/// A shard's lifecycle state, as the driver sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Life {
    Recovering,
    Ready,
    Stopped,
    /// The shard has been aborted, and gets no further events.
    Dead,
}

/// Whether a shard may trade latency for throughput.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// Some producer waits for each of its small records.
    Quiet,
    OnlyBulk,
}

/// One shard, shared by the tasks of its executor.
pub struct Core {
    inner: RefCell<Inner>,
}

/// The state behind [`Core`].
pub struct Inner {
    machine: Box<dyn Machine>,
    pub memory: DmaMemory,
    /// The buffer into which all connections receive data, unless the shard specifies another buffer.
    pub receive: Slot,
    /// The buffer into which all TLS connections receive their ciphertext.
    pub ciphertext: Box<[u8; CIPHERTEXT_BYTES]>,
    /// The buffer in which a send joins many small pieces.
    pub gathered: Vec<u8>,
    /// The handle to the handshake thread. Present if the broker has a cluster key, in which case every connection goes
    /// through that thread.
    pub gate: Option<GateHandle>,
    /// The channel to the helper thread, until the shard exits.
    helper: Option<Sender<Task>>,
    /// The handle to the bucket thread, until the shard exits.
    pub bucket: Option<BucketHandle>,
    audit: AuditHandle,
    pub connections: Connections,
    pub disks: Disks,
    pub mailbox: Mailbox,
    pub dials: DialQueue,
    pub preambles: PendingPreambles,
    /// The shard's listening sockets, while it accepts connections.
    pub listeners: Vec<std::net::TcpListener>,
    pub listener_names: ListenerNames,
    /// Limits log lines about rejected connections.
    pub rejection_log: OncePerSecond,
    pub schedule: Schedule,
    pub counters: DriverCounters,
    lifecycle: Lifecycle,
    step_timer: StepTimer,
    effects: Effects,
    /// Completions that occurred while an effect was being applied. They are queued for the next steps.
    pub pending: VecDeque<Event>,
}

#[derive(Debug)]
struct Lifecycle {
    life: Life,
    /// The task that reports changes of `life`.
    task: WaitingTask,
}

impl Lifecycle {
    fn set(&mut self, life: Life) {
        self.life = life;
        self.task.wake();
    }
}

impl Core {
    pub fn new(
        mut machine: Box<dyn Machine>,
        disks: Disks,
        mailbox: Mailbox,
        gate: Option<GateHandle>,
        helper: Sender<Task>,
        audit: AuditHandle,
    ) -> Rc<Self> {
        let mut memory = DmaMemory::new();
        if let Some(config) = machine.as_shard().map(|shard| shard.config()) {
            memory.set_budget(
                config.memory_bytes,
                config.caching_bytes_max(),
                config.shards.into(),
            );
        }

        let receive = memory.allocate(RECEIVE_BYTES);
        Rc::new(Self {
            inner: RefCell::new(Inner {
                machine,
                memory,
                receive,
                ciphertext: Box::new([0; CIPHERTEXT_BYTES]),
                gathered: Vec::new(),
                gate,
                helper: Some(helper),
                bucket: None,
                audit,
                connections: Connections::default(),
                disks,
                mailbox,
                dials: DialQueue::default(),
                preambles: PendingPreambles::default(),
                listeners: Vec::new(),
                listener_names: ListenerNames::default(),
                rejection_log: OncePerSecond::default(),
                schedule: Schedule::new(),
                counters: DriverCounters {
                    io_threads: backend() == IoBackend::Threads,
                    ..DriverCounters::default()
                },
                lifecycle: Lifecycle { life: Life::Recovering, task: WaitingTask::default() },
                step_timer: StepTimer::default(),
                effects: Effects::default(),
                pending: VecDeque::new(),
            }),
        })
    }

    /// Gives access to the state. `act` is synchronous, so the borrow cannot last across an await.
    pub fn with<R>(&self, act: impl FnOnce(&mut Inner) -> R) -> R {
        let mut inner = self.inner.borrow_mut();
        let result = act(&mut inner);
        inner.counters.shard_wakeups += inner.mailbox.wake_recipients();
        result
    }

    /// Delivers one event, followed by all events that result from it immediately.
    pub fn deliver(&self, event: Event) {
        self.with(|inner| inner.deliver(event));
    }

    pub fn life(&self) -> Life {
        self.inner.borrow().life()
    }
}

impl Inner {
    pub fn life(&self) -> Life {
        self.lifecycle.life
    }

    /// Becomes ready once the lifecycle state differs from `known`.
    pub fn poll_life(&mut self, known: Life, cx: &Context<'_>) -> Poll<Life> {
        match self.lifecycle.life {
            life if life != known => Poll::Ready(life),
            _ => self.lifecycle.task.wait(cx),
        }
    }

    pub fn load(&mut self) -> Load {
        let now = self.schedule.now().monotonic;
        match self.machine.as_shard() {
            Some(shard) if !shard.expects_quiet_producer(now) => Load::OnlyBulk,
            _ => Load::Quiet,
        }
    }

    /// Calls `visit` with each counter of the shard and of the driver, in a fixed order.
    pub fn each_counter(&self, mut visit: impl FnMut(&'static str, u64)) {
        self.machine.each_counter(&mut visit);
        self.counters.each(visit);
    }

    /// Returns what to report when the shard has finished its recovery.
    pub fn recovery_report(&mut self) -> ShardReport {
        if let Some((directory, error @ ReplayError::Unreadable { .. })) =
            self.machine.as_shard().and_then(|shard| shard.replay_error())
        {
            let directory = self.disks.directory(*directory);
            return ShardReport::Failed(format!(
                "cannot replay the redo journals in {}: {error}",
                directory.display()
            ));
        }

        // Recovery can get past isolated bad sectors, so a read error alone does not abort startup.
        let mut has_failed = false;
        self.each_counter(|name, value| has_failed |= name == "failures" && value > 0);
        let unreadable = self.disks.unreadable.take().filter(|_| has_failed);
        unreadable.map_or(ShardReport::Ready, ShardReport::Unreadable)
    }

    /// Reads the shard's state between two steps, and sends the result to another thread.
    pub fn inspect<T>(
        &mut self,
        reply: &SyncSender<T>,
        read: impl FnOnce(&mut Shard, Now, &mut DmaMemory) -> T,
    ) {
        if let Some(shard) = self.machine.as_shard() {
            let now = self.schedule.now();
            self.step_timer.begin(now.monotonic, cpu_time_ns);
            // The receiver may have timed out.
            _ = reply.try_send(read(shard, now, &mut self.memory));
            self.end_step("report");
        }
    }

    fn end_step(&mut self, cause: &str) {
        self.step_timer.end(self.schedule.now().monotonic, cpu_time_ns, cause, &mut self.counters);
    }

    pub fn deliver(&mut self, event: Event) {
        assert!(self.pending.is_empty(), "a step is entered from the top only");
        let mut next = Some(event);
        while let Some(event) = next {
            if matches!(self.life(), Life::Stopped | Life::Dead) {
                self.pending.clear();
                return;
            }
            let now = self.schedule.now();
            let mut effects = std::mem::take(&mut self.effects);
            let cause = cause_of(&event);
            self.step_timer.begin(now.monotonic, cpu_time_ns);

            self.machine.step(now, event, &mut self.memory, &mut effects);
            for effect in effects.list.drain(..) {
                self.apply(now, effect, &effects.pieces);
            }
            effects.pieces.clear();
            self.effects = effects;

            self.end_step(cause);
            next = self.pending.pop_front();
        }
    }

    fn apply(&mut self, now: Now, effect: Effect, pieces: &[Piece]) {
        match effect {
            Effect::Receive { conn, target } => self.connections.receive(conn, target),
            Effect::Pause { conn } => {
                if let Some(connection) = self.connections.get(conn) {
                    connection.reading = Reading::Paused;
                }
            }
            Effect::Send { conn, pieces: range } => {
                self.send(conn, &pieces[range.start as usize..range.end as usize]);
            }
            Effect::Close { conn, after_sends } => {
                let closing = if after_sends { Closing::AfterSends } else { Closing::Now };
                self.connections.close(conn, closing);
            }
            Effect::Prioritize { conn } => self.connections.prioritize(conn),
            Effect::ResetOnClose { conn } => {
                if let Some(connection) = self.connections.get(conn) {
                    connection.reset_on_close();
                }
            }
            Effect::Dial { dial, address, broker, shard } => {
                self.dials.push(Dial { dial, address, broker, shard });
            }
            Effect::Verify { conn, peer, credential } => match &self.gate {
                Some(gate) => gate.verify(conn, peer.socket_address(), credential),
                None => {
                    let verdict = Verdict::Refused { reason: "this broker has no key".into() };
                    self.pending.push_back(Event::Verified { conn, verdict });
                }
            },
            Effect::Audit(event) => self.audit.log.record(*event),
            Effect::FlushAudit => self.audit.flush(),
            Effect::Disk { op, request } => self.disks.push(now.monotonic, op, request),
            Effect::Bucket(pending) => {
                if let Some(bucket) = &self.bucket {
                    bucket.submit(*pending);
                }
            }
            Effect::Offload(task) => {
                if let Some(helper) = &self.helper {
                    helper.send(task).expect("the helper thread outlives its sender");
                }
            }
            Effect::SendToShard { to, message } => {
                self.counters.shard_messages += 1;
                self.mailbox.send(usize::from(to.0), Mail::Message(message));
            }
            Effect::Turn => self.schedule.request_turn(),
            Effect::Wake { at } => self.schedule.set_deadline(at),
            Effect::Ready => {
                if self.life() == Life::Recovering {
                    self.lifecycle.set(Life::Ready);
                }
            }
            Effect::Stopped => {
                self.stop_accepting();
                self.lifecycle.set(Life::Stopped);
            }
        }
    }

    /// Returns the next disk request for a worker, or `None` after an abort.
    pub fn poll_disk_request(&mut self, cx: &Context<'_>) -> Poll<Option<(OpId, DiskRequest)>> {
        if self.life() == Life::Dead {
            return Poll::Ready(None);
        }
        self.disks.poll_next(cx).map(|(op, request)| {
            self.counters.on_disk_request(&request);
            Some((op, request))
        })
    }

    /// Reports a completed disk request to the shard.
    pub fn on_disk_done(&mut self, op: OpId, done: DiskDone) {
        if let Some((directory, until)) =
            self.disks.finish_request(self.schedule.now().monotonic, op)
        {
            self.deliver(Event::DiskPaced { directory, until });
        }
        self.deliver(Event::Disk { op, done });
    }

    /// Stops all work: the shard gets no further events, and no queued disk request is started.
    pub fn mark_dead(&mut self) {
        self.lifecycle.set(Life::Dead);
        self.disks.clear_queue();
        self.helper = None;
        self.bucket = None;
        self.stop_accepting();
        self.preambles.wake_all();
        self.dials.clear();
    }

    /// Stops accepting connections. The sockets are shut down rather than closed, because the accept task holds a
    /// duplicate descriptor for each socket.
    fn stop_accepting(&mut self) {
        for listener in self.listeners.drain(..) {
            if let Err(error) = SockRef::from(&listener).shutdown(Shutdown::Both) {
                tracing::warn!(%error, "cannot shut down the listening socket");
            }
        }
    }

    /// Called when the executor shuts down. Takes everything that holds a waker or a descriptor. The caller drops the
    /// result after releasing the borrow.
    pub fn take_resources(&mut self) -> impl Sized + use<> {
        let connections: Vec<Connection> = self.connections.drain().collect();
        (connections, std::mem::take(&mut self.dials), std::mem::take(&mut self.lifecycle.task))
    }
}

/// The event name to log for a long step.
fn cause_of(event: &Event) -> &'static str {
    match event {
        Event::Received { .. } => "received bytes",
        Event::Closed { .. } => "closed connection",
        Event::Disk { .. } => "disk",
        Event::FromShard { .. } => "message of a shard",
        Event::Turn => "turn",
        Event::Woken => "timer",
        _ => "other",
    }
}
