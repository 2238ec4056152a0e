//! The tasks on one shard's executor, from its first event to its last, and the loop that receives commands from the
//! thread that started the broker.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use corelog_runtime::{
    IoBackend, ReadableWatch, Socket, backend, sleep, spawn, yield_now, yield_to_io,
};
use corelog_shard::event::Event;

use super::bucket::BucketHandle;
use super::command::{Command, CommandReceiver, ShardReport};
use super::core::{Core, Inner, Life};
use super::core_sampler::sample_loop;
use super::counters::ShardCounters;
use super::helper::Helper;
use super::machine::Machine;
use super::mail::{Mail, Mailbox};
use crate::config::FlushMethod;
use crate::disk::commit_ring::CommitRing;
use crate::disk::directories::Directories;
use crate::disk::orders::Disks;
use crate::disk::reclaim::Reclaimer;
use crate::disk::workers;
use crate::net::accept::{
    AcceptConfig, Protocol, {self},
};
use crate::net::dial::dial_loop;
use crate::net::further_ports::ListenerNames;
use crate::net::gate::GateHandle;
use crate::net::readiness::{
    Readiness, {self},
};
use crate::net::serve::{close_distrusted, close_stalled_loop};
use crate::process::audit::AuditLog;

/// After a turn of this length, sockets and timers are served before the next. Such a turn has used up a slice.
const LONG_TURN: Duration = Duration::from_micros(200);

/// Interval of a shard's heartbeats to the watchdog.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// A buffer that was idle for this long may be freed.
const SHRINK_INTERVAL: Duration = Duration::from_secs(5);

/// Turns in a row, after which the executor processes I/O completions.
const TURNS_IN_A_ROW: u32 = 4;

/// Messages of other shards in a row, after which the executor processes I/O completions.
const MAIL_IN_A_ROW: u32 = 1024;

/// What an executor needs to start.
pub struct Setup {
    pub shard: usize,
    /// Creates the state machine on the executor's thread.
    pub machine: Box<dyn FnOnce() -> Box<dyn Machine> + Send>,
    pub directories: Directories,
    pub flush: FlushMethod,
    /// Longest wait on the commit ring. Zero: the shard has none.
    pub disk_wait: Duration,
    /// The executor spins before it parks, so the shard must not sleep between requests.
    pub spins: bool,
    /// Started outside the executor, whose core its thread would inherit.
    pub reclaimer: Reclaimer,
    pub helper: Helper,
    pub bucket: BucketHandle,
    pub accept_config: AcceptConfig,
    pub listener_names: ListenerNames,
    pub gate: Option<GateHandle>,
    pub audit: Arc<AuditLog>,
    pub mailbox: Mailbox,
    pub command_receiver: CommandReceiver,
    /// Counts heartbeats for the watchdog.
    pub heartbeats: Arc<AtomicU64>,
    pub reports: mpsc::Sender<(usize, ShardReport)>,
}

/// Runs one shard until it receives [`Command::Exit`].
pub async fn run(setup: Setup, watch: ReadableWatch<Rc<Readiness>>) {
    let Setup { shard, machine, directories, accept_config, mailbox, command_receiver, .. } = setup;
    for (_, directory) in directories.iter() {
        if let Err(error) = workers::probe(directory).await {
            let text =
                format!("cannot read {} directly: {error}: check the disk", directory.display());
            _ = setup.reports.send((shard, ShardReport::Failed(text)));
            return;
        }
    }

    let watched = watch.source().watch_mailbox(mailbox.signal());
    let mut wake_socket = match watched
        .and_then(|()| Socket::new(command_receiver.wake_socket.into()))
    {
        Ok(socket) => socket,
        Err(error) => {
            let text = format!("cannot watch a socket ({error}): check fs.epoll.max_user_watches");
            _ = setup.reports.send((shard, ShardReport::Failed(text)));
            return;
        }
    };

    let readiness = Rc::clone(watch.source());
    let commit_ring = (backend() == IoBackend::IoUring && !setup.disk_wait.is_zero())
        .then(|| CommitRing::new(Rc::clone(&readiness), setup.disk_wait));
    let commit_ring = commit_ring.transpose().unwrap_or_else(|error| {
        tracing::warn!(shard, %error, "cannot create the commit ring: single durable records take longer");
        None
    });
    let disks = Disks::new(directories, setup.flush, setup.reclaimer, commit_ring);
    let core = Core::new(
        machine(),
        readiness,
        disks,
        mailbox,
        setup.gate,
        setup.helper.tasks,
        setup.audit,
    );
    core.with(|inner| {
        inner.listener_names = setup.listener_names;
        inner.bucket = Some(setup.bucket);
    });

    workers::spawn_workers(&core);
    let poll_task = spawn(readiness::poll_loop(Rc::clone(&core), watch));
    let mut tasks = vec![
        spawn(turn_loop(Rc::clone(&core))),
        spawn(timer_loop(Rc::clone(&core))),
        spawn(mail_loop(Rc::clone(&core))),
        spawn(dial_loop(Rc::clone(&core))),
        spawn(shrink_pool_loop(Rc::clone(&core))),
        spawn(heartbeat_loop(setup.heartbeats)),
        spawn(report_loop(Rc::clone(&core), shard, setup.reports)),
    ];
    if !setup.spins && core.with(|inner| inner.disks.commit_ring.is_some()) {
        tasks.push(spawn(workers::idle_loop(Rc::clone(&core))));
    }
    if core.with(|inner| inner.gate.is_some()) {
        tasks.push(spawn(close_stalled_loop(Rc::clone(&core))));
    }
    core.deliver(Event::Start);
    tasks.push(spawn(sample_loop(Rc::clone(&core))));

    let mut open = true;
    while open {
        open = wake_socket.read(&mut [0; 64]).await.is_ok_and(|count| count > 0);
        while let Some(command) = command_receiver.commands.pop() {
            open &= !matches!(command, Command::Exit);
            execute(&core, command, accept_config);
        }
    }
    poll_task.cancel().await;
    end(&core).await;

    // glommio never drops a task that sleeps when its executor ends. That would leak the shard's memory and descriptors.
    for task in tasks {
        task.cancel().await;
    }
    _ = setup.helper.thread.join();
}

fn execute(core: &Rc<Core>, command: Command, accept_config: AcceptConfig) {
    match command {
        Command::Serve(listener, protocol) => {
            spawn(accept::accept_loop(Rc::clone(core), listener, protocol, accept_config));
        }
        // The listener stays open: until the shard has released its lanes, other brokers must still be able to
        // connect to it.
        Command::Stop => core.deliver(Event::Stop),
        Command::Exit => {}
        Command::Located(brokers) => core.deliver(Event::AddressesResolved { brokers }),
        Command::SpaceMeasured(directories) => core.deliver(Event::SpaceMeasured { directories }),
        Command::ListFiles(index, reply) => {
            _ = reply.send((index, core.with(|inner| inner.disks.files_to_check())));
        }
        Command::FileMissed(id, file) => {
            if core.with(|inner| inner.disks.confirm_loss(id, &file)) {
                core.deliver(Event::DirectoryLost { directory: file.directory });
            }
        }
        Command::DirectoryLost(directory) => core.deliver(Event::DirectoryLost { directory }),
        Command::ClockAhead(time) => crate::disk::delays::CLOCK_AHEAD.set(time),
        Command::Delays(delays) => crate::disk::delays::DELAYS.set(delays),
        Command::Aged(age) => core.deliver(Event::DirectoriesAged { age }),
        Command::Status(reply) => {
            core.with(|inner| inner.inspect(&reply, |it, now, memory| it.status(now, memory)))
        }
        Command::PrepareInventory(groups_max, reply) => core.with(|inner| {
            inner.inspect(&reply, |shard, now, memory| {
                shard.prepare_inventory(now, memory, groups_max)
            });
        }),
        Command::Observe(depth, reply) => core.with(|inner| {
            inner.inspect(&reply, |it, now, memory| it.observe(now, memory, depth));
        }),
        Command::View(reply) => core.with(|inner| {
            inner.inspect(&reply, |shard, _, _| {
                Some(shard.view().clone()).filter(|view| shard.config().is_view_caught_up(view))
            });
        }),
        Command::HealthReport(report) => core.deliver(Event::HealthReported { report }),
        Command::DiskQuotasMeasured(quotas) => core.deliver(Event::DiskQuotasMeasured { quotas }),
        Command::SyncMeasured(out_of_sync) => core.deliver(Event::SyncMeasured { out_of_sync }),
        Command::HealthEvaluated(reply) => core.deliver(Event::HealthEvaluated { reply }),
        Command::Admit { stream, protocol, peer, transport } => {
            core.open(stream, protocol, peer, transport)
        }
        Command::Dialed(dial, stream) => core.on_dialed(dial, stream),
        Command::Verified(conn, verdict) => core.deliver(Event::Verified { conn, verdict }),
        Command::Offloaded { has_panicked } => {
            assert!(!has_panicked, "a task of the helper thread has panicked");
            core.deliver(Event::Offloaded);
        }
        Command::BucketDone(op, result) => core.deliver(Event::Bucket { op, result }),
        Command::Rejected(count) => core.with(|inner| inner.counters.preambles_refused += count),
        Command::TrustChanged(keyring) => {
            spawn(close_distrusted(Rc::clone(core), keyring));
        }
        // The receiver may have timed out.
        Command::Counters(reply) => _ = reply.send(counters(core, accept_config.shard)),
    }
}

/// Ends the shard. Waits until the kernel no longer uses its memory and files, and releases everything. Queued disk
/// orders are dropped; the results of started ones are not reported.
async fn end(core: &Rc<Core>) {
    core.with(|inner| inner.mark_dead());
    while core.with(|inner| inner.disks.in_flight()) > 0 {
        sleep(Duration::from_micros(200)).await;
    }
    let left = core.with(|inner| inner.take_resources());
    drop(left);
    workers::close_all(core).await;
    // The tasks see `Life::Dead`, and end.
    for _ in 0..4 {
        yield_to_io().await;
    }
}

fn counters(core: &Core, shard: usize) -> ShardCounters {
    let mut values = Vec::new();
    core.with(|inner| {
        inner.each_counter(|name, value| values.push((name.to_owned(), value)));
    });
    ShardCounters { shard: shard as u16, values }
}

/// Delivers `Event::Turn` when the shard has requested it. The task is queued behind all ready tasks, so that one turn
/// handles what all of them have brought.
async fn turn_loop(core: Rc<Core>) {
    let mut in_a_row = 0;
    loop {
        poll_fn(|cx| core.with(|inner| inner.schedule.poll_turn(cx))).await;
        let started = Instant::now();
        core.deliver(Event::Turn);
        if core.life() == Life::Dead {
            return;
        }
        if !core.with(|inner| inner.schedule.is_turn_requested()) {
            in_a_row = 0;
            continue;
        }
        in_a_row += 1;
        if in_a_row % TURNS_IN_A_ROW == 0 || started.elapsed() > LONG_TURN {
            yield_to_io().await;
        } else {
            yield_now().await;
        }
    }
}

/// Lets the pool of buffers give back the memory of past bursts.
async fn shrink_pool_loop(core: Rc<Core>) {
    loop {
        sleep(SHRINK_INTERVAL).await;
        core.with(|inner| inner.memory.free_unused());
    }
}

/// Delivers `Event::Woken` at the shard's deadline.
async fn timer_loop(core: Rc<Core>) {
    let poll_deadline = |cx: &mut Context<'_>| core.with(|inner| inner.schedule.poll_deadline(cx));
    let until = |at| core.with(|inner| inner.schedule.until(at));
    let mut at = poll_fn(poll_deadline).await;
    loop {
        let mut timer = sleep(until(at));
        let earlier = poll_fn(|cx| match poll_deadline(cx) {
            Poll::Ready(at) => Poll::Ready(Some(at)),
            Poll::Pending => Pin::new(&mut timer).poll(cx).map(|_| None),
        })
        .await;
        at = match earlier {
            Some(at) => at,
            None => {
                core.with(Inner::on_timer);
                let at = poll_fn(poll_deadline).await;
                if until(at).is_zero() {
                    // A shard whose deadline has always passed already must not starve the other tasks.
                    yield_to_io().await;
                }
                at
            }
        };
    }
}

async fn heartbeat_loop(heartbeats: Arc<AtomicU64>) {
    loop {
        heartbeats.fetch_add(1, Ordering::Relaxed);
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Reports each change of the shard's lifecycle once.
async fn report_loop(core: Rc<Core>, shard: usize, reports: mpsc::Sender<(usize, ShardReport)>) {
    let mut known = Life::Recovering;
    loop {
        known = poll_fn(|cx| core.with(|inner| inner.poll_life(known, cx))).await;
        // Fails if the broker was dropped, which needs no action.
        match known {
            Life::Ready => {
                // Recovery gets past single bad sectors, so a read error alone does not end the start.
                let has_failed = counters(&core, shard).get("failures") > 0;
                let path = core.with(|inner| inner.disks.unreadable.take()).filter(|_| has_failed);
                _ = reports.send((shard, path.map_or(ShardReport::Ready, ShardReport::Unreadable)));
            }
            Life::Stopped => _ = reports.send((shard, ShardReport::Stopped)),
            Life::Recovering | Life::Dead => return,
        }
    }
}

/// Delivers the messages of other shards.
async fn mail_loop(core: Rc<Core>) {
    let readiness = core.with(|inner| Rc::clone(&inner.readiness));
    let mut in_a_row = 0;
    loop {
        let next = poll_fn(|cx| {
            if core.life() == Life::Dead {
                return Poll::Ready(None);
            }
            let next = core.with(|inner| inner.mailbox.poll_next(cx));
            in_a_row = if next.is_ready() { in_a_row + 1 } else { 0 };
            next.map(Some)
        });
        let Some((from, mail)) = next.await else { return };

        match mail {
            Mail::Socket { descriptor, peer } => {
                core.open_plain(descriptor, Protocol::Native, peer)
            }
            Mail::Message(message) => core.deliver(Event::FromShard { from, message }),
        }
        if in_a_row == MAIL_IN_A_ROW {
            in_a_row = 0;
            readiness.hold_unread(yield_to_io()).await;
        }
    }
}
