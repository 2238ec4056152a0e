//! The tasks that run on one shard's executor, from the shard's first event to its last. This includes the loop that
//! receives commands from the thread that started the broker.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use corelog_data_directory::directories::Directories;
use corelog_runtime::{Socket, sleep, spawn, yield_if_due};
use corelog_shard::event::Event;

use super::bucket::BucketHandle;
use super::command::{Command, CommandQueue, CommandReceiver, ShardReport};
use super::core::{Core, Life};
use super::core_sampler::sample_loop;
use super::counters::ShardCounters;
use super::event_loop;
use super::helper::Helper;
use super::machine::Machine;
use super::mail::Mailbox;
use crate::disk::devices::Devices;
use crate::disk::reclaim::Reclaimer;
use crate::disk::requests::Disks;
use crate::disk::workers;
use crate::net::accept::{self, AcceptConfig};
use crate::net::dial::dial_loop;
use crate::net::further_ports::ListenerNames;
use crate::net::gate::GateHandle;
use crate::net::readiness;
use crate::net::serve::{check_progress_loop, close_distrusted};
use crate::process::audit::AuditHandle;

/// The interval between a shard's heartbeats to the watchdog.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// A buffer that was idle for this long may be freed.
const SHRINK_INTERVAL: Duration = Duration::from_secs(5);

/// Everything that an executor needs to start.
pub struct Setup {
    pub shard: usize,
    /// Creates the state machine on the executor's thread.
    pub machine: Box<dyn FnOnce() -> Box<dyn Machine> + Send>,
    pub directories: Directories,
    pub devices: Devices,
    /// The reclaimer is started outside the executor, because its thread would otherwise inherit the executor's core.
    pub reclaimer: Reclaimer,
    pub helper: Helper,
    pub bucket: BucketHandle,
    pub accept_config: AcceptConfig,
    pub listener_names: ListenerNames,
    pub gate: Option<GateHandle>,
    pub audit: AuditHandle,
    /// The number of descriptors above which the shard closes those of idle files.
    pub log_files_max: usize,
    pub mailbox: Mailbox,
    pub command_receiver: CommandReceiver,
    /// Counts heartbeats for the watchdog.
    pub heartbeats: Arc<AtomicU64>,
    pub reports: mpsc::Sender<(usize, ShardReport)>,
}

/// Runs one shard until it receives [`Command::Exit`].
pub async fn run(setup: Setup) {
    let Setup { shard, machine, directories, accept_config, mailbox, command_receiver, .. } = setup;
    let watched = readiness::watch_mailbox(mailbox.signal());
    let wake_socket = match watched.and_then(|()| Socket::new(command_receiver.wake_socket.into()))
    {
        Ok(socket) => socket,
        Err(error) => {
            let text = format!("cannot watch a socket ({error}): check fs.epoll.max_user_watches");
            _ = setup.reports.send((shard, ShardReport::Failed(text)));
            return;
        }
    };

    let disks = Disks::new(directories, setup.devices, setup.reclaimer, setup.log_files_max);
    let core = Core::new(machine(), disks, mailbox, setup.gate, setup.helper.tasks, setup.audit);
    core.with(|inner| {
        inner.listener_names = setup.listener_names;
        inner.bucket = Some(setup.bucket);
    });

    workers::spawn_workers(&core);
    let mut tasks = vec![
        spawn(dial_loop(Rc::clone(&core))),
        spawn(shrink_pool_loop(Rc::clone(&core))),
        spawn(heartbeat_loop(setup.heartbeats)),
        spawn(report_loop(Rc::clone(&core), shard, setup.reports)),
        spawn(check_progress_loop(Rc::clone(&core))),
    ];
    core.deliver(Event::Start);
    tasks.push(spawn(sample_loop(Rc::clone(&core))));

    spawn(command_loop(Rc::clone(&core), wake_socket, command_receiver.commands, accept_config));
    spawn(event_loop::run(Rc::clone(&core))).await;

    drop(core.with(|inner| inner.take_resources()));
    core.with(|inner| inner.disks.close_all());
    // glommio never drops a task that is asleep when the executor exits. Such a task would leak the shard's memory and
    // descriptors.
    for task in tasks {
        task.cancel().await;
    }
    _ = setup.helper.thread.join();
}

/// Executes commands until [`Command::Exit`], and then stops the shard. Its queued disk requests are dropped, and the
/// results of in-flight requests are not reported.
async fn command_loop(
    core: Rc<Core>,
    mut wake_socket: Socket,
    commands: CommandQueue,
    accept_config: AcceptConfig,
) {
    let mut is_open = true;
    while is_open {
        is_open = wake_socket.read(&mut [0; 64]).await.is_ok_and(|count| count > 0);
        while let Some(command) = commands.pop() {
            yield_if_due().await;
            is_open &= !matches!(command, Command::Exit);
            execute(&core, command, accept_config);
        }
    }
    core.with(|inner| inner.mark_dead());
}

fn execute(core: &Rc<Core>, command: Command, accept_config: AcceptConfig) {
    match command {
        Command::Serve(listener, protocol) => {
            spawn(accept::accept_loop(Rc::clone(core), listener, protocol, accept_config));
        }
        // Keep the listener open, because other brokers must be able to connect until the shard has released its lanes.
        Command::Stop => core.deliver(Event::Stop),
        Command::Exit => {}
        Command::Located(brokers) => core.deliver(Event::AddressesResolved { brokers }),
        Command::SpaceMeasured(directories) => core.deliver(Event::SpaceMeasured { directories }),
        Command::SpareMemoryMeasured(offer) => core.with(|inner| inner.memory.accept(offer)),
        Command::ListFiles(index, reply) => {
            _ = reply.send((index, core.with(|inner| inner.disks.files_to_check())));
        }
        Command::FileMissed(id, file) => {
            if core.with(|inner| inner.disks.confirm_loss(id, &file)) {
                let directory = file.directory;
                core.deliver(match file.is_journal {
                    true => Event::JournalLost { directory },
                    false => Event::DirectoryLost { directory },
                });
            }
        }
        Command::DirectoryLost(directory) => core.deliver(Event::DirectoryLost { directory }),
        Command::ClockAhead(time) => crate::disk::delays::CLOCK_AHEAD.set(time),
        Command::Delays(delays) => crate::disk::delays::DELAYS.set(delays),
        Command::PermitFounding => core.deliver(Event::FoundingPermitted),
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
        Command::Admit { stream, protocol, peer, transport, handshake } => {
            core.with(|inner| inner.open(stream, protocol, peer, transport, handshake))
        }
        Command::Dialed(dial, stream) => core.with(|inner| inner.on_dialed(dial, stream)),
        Command::Verified(conn, verdict) => core.deliver(Event::Verified { conn, verdict }),
        Command::Offloaded { has_panicked } => {
            assert!(!has_panicked, "a task of the helper thread has panicked");
            core.deliver(Event::Offloaded);
        }
        Command::AuditFlushed => core.deliver(Event::AuditFlushed),
        Command::BucketDone(op, result) => core.deliver(Event::Bucket { op, result }),
        Command::Rejected(count) => core.with(|inner| inner.counters.preambles_refused += count),
        Command::TrustChanged(keyring) => {
            spawn(close_distrusted(Rc::clone(core), keyring));
        }
        // The receiver may have timed out.
        Command::Counters(reply) => _ = reply.send(counters(core, accept_config.shard)),
    }
}

fn counters(core: &Core, shard: usize) -> ShardCounters {
    let mut values = Vec::new();
    core.with(|inner| {
        inner.each_counter(|name, value| values.push((name.to_owned(), value)));
    });
    ShardCounters { shard: shard as u16, values }
}

/// Periodically makes the buffer pool release memory left over from past bursts.
async fn shrink_pool_loop(core: Rc<Core>) {
    loop {
        sleep(SHRINK_INTERVAL).await;
        core.with(|inner| inner.memory.free_unused());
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
        // Sending fails if the broker was dropped, which needs no action.
        match known {
            Life::Ready => _ = reports.send((shard, core.with(|inner| inner.recovery_report()))),
            Life::Stopped => _ = reports.send((shard, ShardReport::Stopped)),
            Life::Recovering | Life::Dead => return,
        }
    }
}
