//! Simulates one or more brokers and their clients from a single seed, with power cuts, killed and paused processes,
//! damaged disks, and network partitions. A single broker is a cluster of one.
//!
//! ```text
//! plan ──▶ faults ──▶ machines (a disk, a process of a few shards) ◀── streams ──▶ clients (real engines)
//!             │                      │                                   │
//!             └─▶ network (cuts)     └──────────── check/ listens ───────┘
//! ```
//! The applications on top of the clients are in `workload/`, and reach the world through `cx.rs` only.
//!
//! Actions happen one at a time, in queue order. A run starts with the planned faults. In the final phase (`ending`)
//! they stop, every partition must accept writes, and then all records and disks are compared.

mod aim;
mod answers;
mod backups;
mod bucket;
mod bucket_damage;
mod bytes;
mod clients;
mod corruption;
pub mod coverage;
mod cx;
mod damage;
mod ending;
mod faults;
mod lost_files;
mod machine;
pub mod month;
mod network;
mod peers;
mod placement;
pub mod plan;
pub mod pools;
mod power;
mod restores;
pub mod run;
mod sectors;
mod security;
mod shards;
mod streams;
mod swapped_disks;

use std::collections::VecDeque;

use clients::{Client, Notice};
use corelog::engine::AssignmentId;
use corelog_base::io::bucket::BucketResult;
use corelog_base::io::connection::{Conn, DialId};
use corelog_base::io::disk::OpId;
use corelog_base::io::random::Random;
use corelog_base::io::task::Task;
use corelog_base::io::time::Monotonic;
use corelog_base::io::verify::Verdict;
use corelog_protocol::ids::ShardId;
use corelog_shard::message::ShardMessage;
pub(crate) use cx::Cx;
use machine::Machine;
use network::Network;
use plan::{Aimed, FaultKind, Plan, Theme};
use streams::Stream;

use crate::check::Checks;
use crate::counts::Counts;
use crate::disk::Fault;
use crate::queue::Queue;
use crate::threads::caught;
use crate::trace::{Checked, Trace, Violation};
use crate::workload::Workloads;

/// 2026-11-01, ms since 1970.
const WALL_START_MS: i64 = 1_793_491_200_000;

/// A scheduled action.
#[derive(Debug)]
enum Action {
    /// Valid only for one lifetime of the broker's process. It is held while the process is paused.
    Broker {
        broker: usize,
        life: u64,
        shard: usize,
        what: BrokerAction,
    },
    /// The operator checks a single broker that has started after losing files.
    CheckFiles {
        broker: usize,
    },
    /// A connection attempt arrives.
    Dial {
        stream: usize,
    },
    /// The dialer learns that the connection is established.
    Established {
        stream: usize,
    },
    /// The dialer learns that the connection attempt has failed.
    DialFailed {
        stream: usize,
    },
    Pump {
        stream: usize,
        way: usize,
    },
    /// Breaks a connection whose bytes have been stalled for too long.
    Break {
        stream: usize,
        way: usize,
        stall: u64,
    },
    ClientTimer {
        client: usize,
        at: u64,
    },
    ClientWork {
        client: usize,
    },
    /// A name server responds to a client.
    Resolved {
        client: usize,
        name: String,
    },
    /// A consumer continues after an error.
    Seek {
        client: usize,
        assignment: AssignmentId,
    },
    /// A request reaches the bucket, even if its broker has exited since.
    BucketRequest(Box<bucket::Request>),
    Fault(FaultKind),
    /// Restores the network paths that a fault has cut.
    Heal {
        ways: Vec<(usize, usize)>,
        heals: u32,
    },
    Resume {
        broker: usize,
        until: u64,
    },
    Start {
        broker: usize,
    },
    /// The disk has free space again.
    FreeDisk {
        broker: usize,
    },
    /// A client closes its end.
    Close {
        stream: usize,
    },
    /// Forces a power cut that is waiting for disk requests that never come.
    PowerCut {
        broker: usize,
        life: u64,
    },
    EndOfDay,
    End,
    Ending,
}

#[derive(Debug)]
enum BrokerAction {
    DiskDone { op: OpId, fault: Option<Fault> },
    BucketDone { op: OpId, result: Box<BucketResult> },
    Turn,
    MeasureSpace,
    DialFailed { dial: DialId, is_refused: bool },
    Wake { at: Monotonic },
    ShardMessage { from: ShardId, message: Box<ShardMessage> },
    Closed { conn: Conn },
    Verified { conn: Conn, verdict: Verdict },
    AuditFlushed,
    RunTask(Task),
}

/// One simulated run. It has more than fifteen fields because it is the root of all components, and one action may
/// touch any of them.
pub struct World {
    plan: Plan,
    now: u64,
    queue: Queue<Action>,
    random: Random,
    pub trace: Trace,
    pub counts: Counts,
    pub checks: Checks,
    machines: Vec<Machine>,
    network: Network,
    store: bucket::Store,
    /// Power cuts that are waiting for their trigger.
    aimed: Vec<Aimed>,
    streams: Vec<Stream>,
    clients: Vec<Client>,
    /// `None` while a workload is running.
    workloads: Option<Box<Workloads>>,
    /// Client results that are queued until the running workload has returned.
    notices: VecDeque<Notice>,
    ending: ending::Ending,
    curve: month::Curve,
    violation: Option<Violation>,

    /// Sum of the small wall clock jumps, in ms. Records may appear older by this much.
    wall_slack_ms: i64,
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    pub violation: Option<Violation>,
    pub hash: u64,
    pub events: u64,
    pub virtual_nanos: u64,
    pub counts: Counts,
    pub lines: Vec<String>,
    /// Empty unless the plan simulates a month.
    pub days: Vec<month::Day>,
}

impl World {
    pub fn new(plan: Plan, keep_lines: bool) -> Self {
        let brokers = plan.brokers;
        let mut world = Self {
            now: 1_000_000,
            queue: Queue::default(),
            random: Random::new(plan.seed),
            trace: Trace::new(keep_lines),
            counts: Counts::default(),
            checks: Checks::new(brokers, plan.replicas),
            machines: (0..brokers).map(|broker| Machine::new(broker, WALL_START_MS)).collect(),
            network: Network::default(),
            store: bucket::Store::default(),
            aimed: Vec::new(),
            streams: Vec::new(),
            clients: Vec::new(),
            workloads: Some(Box::default()),
            notices: VecDeque::new(),
            ending: ending::Ending::default(),
            curve: month::Curve::default(),
            violation: None,

            wall_slack_ms: 0,
            plan,
        };
        world.start();
        world
    }

    fn start(&mut self) {
        if self.plan.is_month {
            self.plan_days();
        }
        for topic in &self.plan.topics {
            self.checks.history.add_topic(topic.kept);
        }
        if self.plan.theme == Theme::Medium {
            self.checks.disks.remember_records();
        }
        self.checks.commits.moves = self.plan.has_moves.then(Default::default);
        self.checks.deliveries.limits_pauses = self.plan.theme == Theme::Silence;
        self.checks.access.set_wall_start((!self.plan.has_clock_jumps()).then_some(WALL_START_MS));
        self.with_workloads(Workloads::start);
        for (at, fault) in self.plan.faults.clone() {
            self.queue.at(at, Action::Fault(fault));
        }
        self.queue.at(self.plan.end, Action::End);
        for broker in 0..self.plan.brokers {
            self.machines[broker].shards_next = self.plan.shards[broker];
            let delay = match broker.checked_sub(self.plan.first()) {
                Some(joiner) => self.plan.joins[joiner],
                None if self.plan.brokers == 1 => 1,
                None => self.random.below(100_000_000),
            };
            self.after(delay, Action::Start { broker });
        }
    }

    /// Runs to the end, or to the first violation. A panic, meaning a failed assertion in a broker or a client, is also
    /// a violation.
    pub fn run(mut self) -> Outcome {
        if let Err(text) = caught(|| self.go_on()) {
            self.violated(Violation::new("panic", text));
        }
        self.checks.count(&mut self.counts);
        for broker in 0..self.machines.len() {
            self.count_broker(broker);
        }
        self.check_index_was_exact();
        Outcome {
            violation: self.violation,
            hash: self.trace.hash(),
            events: self.trace.events(),
            virtual_nanos: self.now,
            counts: self.counts,
            days: self.curve.days,
            lines: self.trace.lines().map(str::to_owned).collect(),
        }
    }

    fn go_on(&mut self) {
        while self.violation.is_none() && !self.ending.is_over() {
            let Some((at, action)) = self.queue.take_next() else {
                self.violated(Violation::new("simulator", "nothing is planned any more"));
                break;
            };
            assert!(at >= self.now);
            self.now = at;
            self.happen(action);
        }
    }

    fn happen(&mut self, action: Action) {
        match action {
            Action::Broker { broker, life, shard, what } => {
                if self.machines[broker].life() != Some(life) {
                    return;
                }
                if self.machines[broker].paused_until.is_some() {
                    let action = Action::Broker { broker, life, shard, what };
                    return self.machines[broker].held.push(action);
                }
                self.broker_action(broker, shard, what);
            }
            Action::Dial { stream } => self.dial_arrives(stream),
            Action::Established { stream } => self.established(stream),
            Action::DialFailed { stream } => self.dial_failed(stream),
            Action::Pump { stream, way } => self.pump(stream, way),
            Action::Break { stream, way, stall } => self.break_stalled(stream, way, stall),
            Action::ClientTimer { client, at } => self.client_timer(client, at),
            Action::ClientWork { client } => self.client_work(client),
            Action::Resolved { client, name } => self.client_resolved(client, &name),
            Action::Seek { client, assignment } => {
                let role = self.clients[client].role;
                self.with_workloads(|workloads, cx| workloads.seek_next(cx, role, assignment));
            }
            Action::BucketRequest(request) => self.bucket_request_arrives(*request),
            Action::Fault(fault) => self.on_fault(fault),
            Action::Heal { ways, heals } => self.heal_ways(&ways, heals),
            Action::Resume { broker, until } => self.resume(broker, until),
            Action::Start { broker } => self.start_broker(broker),
            Action::CheckFiles { broker } => self.restore_files_if_refused(broker),
            Action::FreeDisk { broker } => self.free_disk(broker),
            Action::Close { stream } => {
                if !self.streams[stream].ends[0].is_over {
                    self.client_closes(stream);
                }
            }
            Action::PowerCut { broker, life } => self.overdue_power_cut(broker, life),
            Action::EndOfDay => self.end_day(),
            Action::End => self.end(),
            Action::Ending => self.go_on_ending(),
        }
    }

    /// Schedules an action `delay` ns from now.
    fn after(&mut self, delay: u64, action: Action) {
        self.queue.at(self.now + delay, action);
    }

    /// Draws a delay that is usually short, and occasionally up to `most`.
    fn draw_delay(&mut self, most: u64) -> u64 {
        let most = most.max(2);
        match self.random.below(16) {
            0 => 1 + self.random.below(most),
            1..=4 => 1 + self.random.below(most / 2),
            _ => 1 + self.random.below((most / 8).max(1)),
        }
    }

    fn check(&mut self, checked: Checked) {
        if let Err(violation) = checked {
            self.violated(violation);
        }
    }

    fn line(&mut self, text: impl FnOnce() -> String) {
        self.trace.line(self.now, text);
    }

    /// Keeps only the first violation, because later ones are its consequences.
    fn violated(&mut self, violation: Violation) {
        self.line(|| format!("VIOLATION {violation}"));
        self.violation.get_or_insert(violation);
    }
}
