//! The thread that runs the health evaluation: it observes the shards, logs changes, and keeps the result for the admin port.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant, SystemTime};

use corelog_base::io::time::Nanos;
use corelog_base::limits::CLUSTER_VERSION_0_7;
use corelog_controller::view::View;
use corelog_health::observation::Depth;
use corelog_health::report::{Fault, Membership};
use corelog_health::{Change, Condition, Evaluator, Reporter};
use corelog_keys::Keyring;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::{Finding, HealthReply, Severity};
use corelog_runtime::IoBackend;
use corelog_tuning::Cgroup;

use super::audit::AuditLog;
use super::log_queue::LogLosses;
use super::periodic_thread::PeriodicThread;
use super::{marker, security};
use crate::Driver;
use crate::config::Config;
use crate::disk::throttling::ThrottleWatch;
use crate::executor::command::{Command, ShardHandle};
use crate::executor::spare_memory::Offer;

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval used until the broker has caught up, so that it reports readiness promptly.
const STARTING_INTERVAL: Duration = Duration::from_millis(200);
const ROUNDS_PER_INVENTORY: u64 = 5;
/// The time that one evaluation may spend on inventories. It is limited because other brokers treat a late report as a
/// failure.
const INVENTORY_TIME_MAX: Duration = Duration::from_millis(250);
/// The timeout for a shard's reply. A result also becomes stale at this age.
const PATIENCE: Duration = Duration::from_secs(5);
/// The number of evaluations that are kept in the time series of shard load.
const RECENT_SAMPLES: usize = 120;
const CHANGES_MAX: usize = 20;

/// Shared by the monitor's thread and the admin port. Shards never lock the monitor's results.
#[derive(Debug)]
pub struct Monitor {
    results: Mutex<Results>,
    audit: Arc<AuditLog>,
}

#[derive(Debug, Default)]
pub struct Results {
    pub reporter: Reporter,
    pub evaluator: Evaluator,
    pub health: HealthReply,
    pub view: Arc<View>,
    pub shards: Vec<ShardHandle>,
    /// The keys and certificates. `None` if the broker is not secured.
    pub keyring: Option<Arc<Keyring>>,
    /// For each evaluation, the busy percentage of each shard on each reachable broker. The oldest evaluation comes
    /// first.
    pub recent_busy: VecDeque<BTreeMap<BrokerId, Vec<u8>>>,
    /// Changes with their Unix time in ms, newest first.
    pub changes: VecDeque<(i64, Change)>,
    io_backend: &'static str,
    evaluated_at: Option<Instant>,
    open_files_fault: Option<Fault>,
    log_losses: LogLosses,
}

/// Why there is no current result.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum NoResult {
    #[error("the broker is starting and is recovering its logs")]
    Recovering,
    #[error("a shard of this broker is not responding")]
    ShardSilent,
}

impl Monitor {
    pub fn new(config: &Config) -> Arc<Self> {
        let results = Mutex::new(Results {
            reporter: Reporter::new(config.free_bytes_min),
            evaluator: Evaluator::new(Nanos::from_millis(config.cluster.detect_ms)),
            ..Results::default()
        });
        Arc::new(Self { results, audit: Arc::default() })
    }

    /// The broker's audit log. The monitor reports when this log loses events.
    pub fn audit(&self) -> &Arc<AuditLog> {
        &self.audit
    }

    /// Called when the shards have started on this backend.
    pub(crate) fn on_io_backend(&self, backend: IoBackend) {
        self.lock().io_backend = backend.name();
    }

    /// Records that the process has this many open files, and may have `files_max`.
    pub(crate) fn on_file_count(&self, files: u64, files_max: u64) {
        let files = files.min(files_max);
        self.lock().open_files_fault =
            (files > files_max / 10 * 9).then_some(Fault::OpenFilesScarce { files, files_max });
    }

    /// Evaluates now, and then periodically from a thread. Writes the cluster marker once the cluster has its first lanes.
    pub(crate) fn start(
        self: Arc<Self>,
        config: &Config,
        broker: &Driver,
        mut throttle_watch: ThrottleWatch,
    ) -> io::Result<PeriodicThread> {
        let (shards, groups_max) = (broker.handles(), config.admin.series_max as usize);
        let mut on_founded = marker::writer(config, broker.cluster());
        self.lock().shards.clone_from(&shards);
        self.lock().keyring = broker.keyring();
        // A budget that the operator has set covers all of a shard's memory.
        let uses_spare_memory = config.memory.shard_bytes == 0;
        let mut rounds = 0;
        let mut work = move || {
            // The first report needs an inventory. If a later inventory does not finish in time, it continues in the
            // next evaluation.
            let is_due = rounds % ROUNDS_PER_INVENTORY == 0;
            let has_inventory = is_due && (prepare_inventories(&shards, groups_max) || rounds == 0);
            let depth = if has_inventory { Depth::Inventory { groups_max } } else { Depth::Lanes };

            let cgroup = Cgroup::of_this_process();
            if let Some(offer) = Offer::of(&cgroup, shards.len()).filter(|_| uses_spare_memory) {
                shards.iter().for_each(|shard| shard.send(Command::SpareMemoryMeasured(offer)));
            }
            let disk_faults = throttle_watch.sample(&cgroup);
            let membership = self.run_round(&shards, depth, disk_faults);
            rounds += u64::from(membership.is_some() && has_inventory == is_due);
            if let Some(call) = on_founded.take_if(|_| !self.lock().view.state().lanes().is_empty())
            {
                call();
            }
            if membership == Some(Membership::Starting) { STARTING_INTERVAL } else { INTERVAL }
        };
        PeriodicThread::start("corelog-health", work(), work)
    }

    pub fn results(&self) -> Result<MutexGuard<'_, Results>, NoResult> {
        let results = self.lock();
        match results.evaluated_at {
            None => Err(NoResult::Recovering),
            Some(at) if at.elapsed() > PATIENCE => Err(NoResult::ShardSilent),
            Some(_) => Ok(results),
        }
    }

    /// Asks shard 0 for the metadata. Unlike [`Results::view`], the result includes every change that this broker has
    /// confirmed. There is no result until the broker has caught up, because older metadata may contain users that have
    /// since been deleted.
    pub fn current_view(&self) -> Result<Arc<View>, NoResult> {
        let first = self.results()?.shards.first().cloned();
        ask_shards(first.as_slice(), Command::View)?.pop().flatten().ok_or(NoResult::Recovering)
    }

    /// The brokers' host names, taken from the most recently observed metadata. Stale metadata is acceptable here,
    /// because the broker needs these names to reach the other brokers and catch up.
    pub(crate) fn registered_names(&self) -> Vec<(BrokerId, String)> {
        let view = Arc::clone(&self.lock().view);
        let brokers = view.state().brokers();
        brokers
            .filter_map(|broker| Some((broker.id, broker.options.name.as_deref()?.into())))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one evaluation. Returns `None` if a shard does not respond. No report is sent in that case, so the other
    /// brokers see this broker as unreachable.
    fn run_round(
        &self,
        shards: &[ShardHandle],
        depth: Depth,
        disk_faults: Vec<Fault>,
    ) -> Option<Membership> {
        let mut observations = ask_shards(shards, |reply| Command::Observe(depth, reply)).ok()?;
        let facts = observations.first_mut()?.cluster.take()?;
        let mut results = self.lock();
        let mut report = results.reporter.report(&facts, observations);
        report.io_backend = results.io_backend.into();
        report.faults.extend(results.open_files_fault.clone());
        if let Some(keyring) = &results.keyring {
            report.faults.extend(security::faults(keyring, SystemTime::now()));
            report.faults.extend(self.audit.fault());
        }

        report.faults.extend(disk_faults.into_iter().chain(results.log_losses.fault()));
        // Brokers of release 0.6.0 would reject a report that contains the newer faults. These are therefore shown only
        // on this broker until the cluster is upgraded.
        let mut new_faults = Vec::new();
        if facts.view.state().settings().version < CLUSTER_VERSION_0_7 {
            new_faults.extend(report.faults.extract_if(.., |fault| fault.needs_version_6()));
        }
        report.truncate();
        if !facts.linked.is_empty() {
            shards[0].send(Command::HealthReport(report.encode()));
        }
        report.faults.append(&mut new_faults);

        let changes = results.evaluator.evaluate(&facts, report);
        let topic_loads = Some(results.reporter.topic_loads());
        let health = HealthReply { topic_loads, ..results.evaluator.reply() };
        results.evaluated_at = Some(Instant::now());
        // Send the result even if it is unchanged, because a shard refuses to respond with a stale result.
        for shard in shards {
            shard.send(Command::HealthEvaluated(Box::new(health.clone())));
            shard.send(Command::DiskQuotasMeasured(Arc::clone(results.evaluator.disk_quotas())));
        }
        shards[0].send(Command::SyncMeasured(Arc::new(results.evaluator.out_of_sync(&facts))));
        (results.health, results.view) = (health, facts.view);
        results.add_recent_busy(facts.now.wall.0, &changes);
        drop(results);
        changes.iter().for_each(log);
        Some(facts.membership)
    }
}

impl Results {
    fn add_recent_busy(&mut self, wall_ms: i64, changes: &[Change]) {
        let brokers = self.evaluator.brokers.iter();
        let busy =
            brokers.filter_map(|(id, it)| Some((*id, it.current_report()?.busy_percent.clone())));
        if self.recent_busy.len() == RECENT_SAMPLES {
            self.recent_busy.pop_front();
        }
        self.recent_busy.push_back(busy.collect());
        changes.iter().for_each(|change| self.changes.push_front((wall_ms, change.clone())));
        self.changes.truncate(CHANGES_MAX);
    }
}

/// Lets the shards collect their inventories, slice by slice. Returns whether all are complete.
fn prepare_inventories(shards: &[ShardHandle], groups_max: usize) -> bool {
    let started = Instant::now();
    while started.elapsed() < INVENTORY_TIME_MAX
        && let Ok(answers) =
            ask_shards(shards, |reply| Command::PrepareInventory(groups_max, reply))
    {
        if answers.into_iter().all(|is_complete| is_complete) {
            return true;
        }
    }
    false
}

/// Returns the counters of all shards, by name.
pub fn shard_status(shards: &[ShardHandle]) -> Result<Vec<Vec<(String, u64)>>, NoResult> {
    ask_shards(shards, Command::Status)
}

/// Sends a command to all shards concurrently, and returns their replies in order.
fn ask_shards<T>(
    shards: &[ShardHandle],
    command: impl Fn(mpsc::SyncSender<T>) -> Command,
) -> Result<Vec<T>, NoResult> {
    let mut answers = Vec::new();
    for shard in shards {
        let (sender, receiver) = mpsc::sync_channel(1);
        shard.send(command(sender));
        answers.push(receiver);
    }
    answers.iter().map(|it| it.recv_timeout(PATIENCE).map_err(|_| NoResult::ShardSilent)).collect()
}

fn log(change: &Change) {
    let (Change::Began(finding) | Change::Ended(finding)) = change;
    let Finding { condition, severity, summary, advice, .. } = finding;
    match (change, severity) {
        (Change::Ended(_), _) => tracing::info!(target: "health", %condition, "ended: {summary}"),
        // Log this only as info, because a broker is briefly not ready during every startup.
        _ if condition == Condition::BrokerNotReady.name() => {
            tracing::info!(target: "health", %condition, next = advice, "{summary}");
        }
        (_, Severity::Degraded) => {
            tracing::warn!(target: "health", %condition, next = advice, "{summary}")
        }
        (_, Severity::Critical) => {
            tracing::error!(target: "health", %condition, next = advice, "{summary}")
        }
    }
}
