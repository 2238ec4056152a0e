//! Runs the work queues of the partitions that this shard leads.
//!
//! The first request about a partition creates its *host*, which replays the state partition (`load`) and then serves
//! (`partition`). A host runs after a request, a commit in its partition, a read, or a deadline. It ends with the
//! leadership, or when it has been unused for a while.

mod answers;
mod load;
mod partition;
mod store;
mod waiters;

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::refusal::{INTERNAL_TOPIC, NOT_LEADER, OVERLOADED, RECOVERING};
use corelog_api::{Caller, Callers, Refusal};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::BODY_BYTES_HARD;
use corelog_controller::Change;
use corelog_coordinator::queue::{Budget, Context, Journal, Progress};
use corelog_log::{Read, ReadId, Retention};
use corelog_protocol::ids::{Epoch, Offset, PartitionId};
use corelog_protocol::message::QueueRequest;
use load::Load;
use partition::Served;

use super::groups::Groups;
use super::reader::Reader;
use crate::Cx;
use crate::lanes::Lanes;
use crate::lanes::lane::{Lane, LaneState};
use crate::lanes::partitions::Partitions;
use crate::wire::Connections;

/// A host runs at least this often: for retention, sweeps, overdue answers and the end of its leadership.
const TICK: Nanos = Nanos::from_millis(200);
/// Replaces the tick while the journal waits for the log.
const BUSY_TICK: Nanos = Nanos::from_millis(5);
/// A host without requests and leases is dropped after this time.
const UNUSED: Nanos = Nanos::from_secs(60);
const HOSTS_PER_TURN: usize = 16;

const LOADING: Refusal =
    Refusal { message: "the leader is loading the partition's queues", ..RECOVERING };
const NO_ROOM: Refusal =
    Refusal { message: "the shard's memory for queues is used up", ..OVERLOADED };

/// The caller of a request that may have to wait.
#[derive(Clone, Copy, Debug)]
struct Requester {
    caller: Caller,
    /// The request changes nothing, so its outcome is never unknown.
    is_read_only: bool,
}

impl Requester {
    fn refuse(self, cx: &mut Cx<'_>, connections: &mut Connections, refusal: Refusal) {
        connections.refuse(cx, self.caller, refusal);
    }
}

/// The hosts of this shard.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    hosts: BTreeMap<PartitionId, Host>,
    /// When each host runs next.
    schedule: BTreeSet<(Monotonic, PartitionId)>,
    usage: Usage,
}

/// The number of loaded queues, and estimates of their heap bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub queues: usize,
    pub state_bytes: usize,
    pub cached_bytes: usize,
    request_bytes: usize,
}

/// The queues of one partition during one leadership.
#[derive(Debug)]
struct Host {
    /// Index of the lane on this shard, and the epoch of the leadership.
    led: (usize, Epoch),
    phase: Phase,
    reader: Reader,
    runs_at: Monotonic,
    used_at: Monotonic,
    /// This host's part of the shard's usage.
    usage: Usage,
}

#[derive(Debug)]
enum Phase {
    Loading(Load),
    Serving(Box<Served>, Journal),
}

/// Work that hosts leave to other parts of the shard.
#[derive(Debug, Default)]
pub(crate) struct FollowUp {
    pub damaged_lanes: Vec<usize>,
    pub changes: Vec<Change>,
}

impl Queues {
    /// Lets the host of a partition or state partition run in the next turn, if there is one.
    #[inline]
    pub fn wake(&mut self, partition: PartitionId, now: Monotonic) {
        let partition = partition.without_queue_state();
        if let Some(host) = self.hosts.get_mut(&partition).filter(|it| it.runs_at > now) {
            self.schedule.remove(&(std::mem::replace(&mut host.runs_at, now), partition));
            self.schedule.insert((now, partition));
        }
    }

    /// A read from the disk is complete.
    pub fn on_read(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &Lane,
        partition: PartitionId,
        id: ReadId,
        read: Read,
        pieces: Vec<Piece>,
    ) {
        if let Some(host) = self.hosts.get_mut(&partition) {
            host.reader.on_read(cx, lane, id, read, &pieces);
        }
        pieces.into_iter().for_each(|piece| cx.memory.release(piece.slot));
        self.wake(partition, cx.now.monotonic);
    }

    #[inline]
    pub fn next_run(&self) -> Option<Monotonic> {
        self.schedule.first().map(|it| it.0)
    }

    #[inline]
    pub fn is_due(&self, now: Monotonic) -> bool {
        self.next_run().is_some_and(|at| at <= now)
    }

    pub fn usage(&self) -> Usage {
        self.usage
    }
}

impl Usage {
    fn bytes(&self) -> usize {
        self.state_bytes + self.cached_bytes + self.request_bytes
    }

    /// Replaces one host's part of this sum, and of the shard's held bytes.
    fn update(&mut self, held_bytes: &mut usize, part: &mut Self, new: Self) {
        let old = std::mem::replace(part, new);
        *held_bytes = *held_bytes + new.bytes() - old.bytes();
        self.queues = self.queues + new.queues - old.queues;
        self.state_bytes = self.state_bytes + new.state_bytes - old.state_bytes;
        self.cached_bytes = self.cached_bytes + new.cached_bytes - old.cached_bytes;
        self.request_bytes = self.request_bytes + new.request_bytes - old.request_bytes;
    }

    /// Windows share an eighth of the shard's memory. Once states have filled another eighth, only those below half their
    /// share may grow.
    fn budget(&self, memory_bytes: usize) -> Budget {
        let eighth = memory_bytes / 8;
        let share = eighth / self.queues.max(1);
        let state_bytes = if self.state_bytes < eighth { eighth } else { share / 2 };
        Budget { window_bytes: share, state_bytes, record_bytes: eighth.min(BODY_BYTES_HARD) }
    }
}

impl Host {
    fn measure(&self) -> Usage {
        let mut usage = match &self.phase {
            Phase::Loading(load) => Usage {
                state_bytes: load.replay.queues.values().map(Progress::bytes).sum(),
                ..Usage::default()
            },
            Phase::Serving(served, _) => served.usage(),
        };
        usage.state_bytes += 2 * size_of::<(Self, Served)>();
        usage.cached_bytes += self.reader.bytes();
        usage
    }

    fn continue_load(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        partition: PartitionId,
        all: Usage,
    ) {
        if let Phase::Loading(load) = &mut self.phase
            && let Some(mut journal) = load.advance(cx, lane, &mut self.reader, partition)
        {
            let context = &mut context(cx, lane, partition, all, &mut journal);
            let served = Served::new(context, std::mem::take(&mut load.replay));
            self.phase = Phase::Serving(Box::new(served), journal);
        }
    }

    fn is_unused(&self, now: Monotonic) -> bool {
        self.used_at + UNUSED <= now
            && matches!(&self.phase, Phase::Serving(served, journal) if served.is_at_rest() && journal.backlog() == 0)
    }
}

fn context<'a>(
    cx: &Cx<'_>,
    lane: &Lane,
    partition: PartitionId,
    all: Usage,
    journal: &'a mut Journal,
) -> Context<'a> {
    let readable =
        lane.log.partition(partition).map(|it| it.log_start..it.committed_end).unwrap_or_default();
    let committed_end =
        lane.log.partition(partition.queue_state()).map_or(Offset(0), |it| it.committed_end);
    let budget = all.budget(cx.config.memory_bytes);
    Context { now: cx.now, partition, readable, budget, journal, committed_end }
}

/// Borrows what queue requests may change.
pub(crate) struct QueuesHandler<'a> {
    pub queues: &'a mut Queues,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a Partitions,
    pub groups: &'a Groups,
}

impl QueuesHandler<'_> {
    pub fn on_request(&mut self, cx: &mut Cx<'_>, caller: Caller, request: QueueRequest) {
        let from = Requester { caller, is_read_only: request.is_read_only() };
        if let Err(refusal) = self.execute(cx, from, request) {
            from.refuse(cx, self.connections, refusal);
        }
    }

    fn execute(
        &mut self,
        cx: &mut Cx<'_>,
        from: Requester,
        request: QueueRequest,
    ) -> Result<(), Refusal> {
        let (partition, now) = (request.partition(), cx.now.monotonic);
        if self.groups.is_home(partition) {
            return Err(INTERNAL_TOPIC);
        }
        let led = self.follow_leadership(cx, partition);
        let led = led.filter(|it| !self.lanes[it.0].is_refusing_batches()).ok_or(NOT_LEADER)?;
        let (Queues { hosts, usage, .. }, lane) = (&mut *self.queues, &mut self.lanes[led.0]);
        if !cx.can_hold(0) {
            return Err(OVERLOADED);
        }
        let adds_state =
            || !hosts.contains_key(&partition) || matches!(request, QueueRequest::Configure(_));
        if usage.state_bytes >= cx.config.memory_bytes / 4 && adds_state() {
            return Err(NO_ROOM);
        }
        let host = hosts.entry(partition).or_insert_with(|| {
            lane.log
                .open_partition(partition.queue_state(), Retention { age_ms: None, bytes: None });
            let (phase, runs_at) = (Phase::Loading(Load::default()), Monotonic::NEVER);
            Host {
                led,
                phase,
                reader: Reader::Idle,
                runs_at,
                used_at: now,
                usage: Usage::default(),
            }
        });
        host.used_at = now;
        host.continue_load(cx, lane, partition, *usage);
        match &mut host.phase {
            Phase::Loading(_) => from.refuse(cx, self.connections, LOADING),
            Phase::Serving(served, journal) => {
                let context = &mut context(cx, lane, partition, *usage, journal);
                served.on_request(cx, self.connections, context, from, request);
            }
        }
        let measured = host.measure();
        usage.update(cx.held_bytes, &mut host.usage, measured);
        self.queues.wake(partition, now);
        Ok(())
    }

    /// Ends the watches of these callers. Their other requests wait for one read or one commit at most.
    pub fn cancel(&mut self, cx: &mut Cx<'_>, callers: Callers) {
        for host in self.queues.hosts.values_mut() {
            if let Phase::Serving(served, _) = &mut host.phase {
                served.cancel_watches(cx, self.connections, callers);
                let measured = host.measure();
                self.queues.usage.update(cx.held_bytes, &mut host.usage, measured);
            }
        }
    }

    /// Runs some of the hosts that are due, each once. The rest waits for the next turn.
    pub fn run_due(&mut self, cx: &mut Cx<'_>) -> FollowUp {
        let due = self.queues.schedule.iter().take_while(|it| it.0 <= cx.now.monotonic);
        let mut follow_up = FollowUp::default();
        for partition in due.take(HOSTS_PER_TURN).map(|it| it.1).collect::<Vec<_>>() {
            self.follow_leadership(cx, partition);
            self.run(cx, partition, &mut follow_up);
        }
        follow_up
    }

    fn run(&mut self, cx: &mut Cx<'_>, partition: PartitionId, follow_up: &mut FollowUp) {
        let Queues { hosts, schedule, usage } = &mut *self.queues;
        let Some(host) = hosts.get_mut(&partition) else { return };
        let (lane, now) = (&mut self.lanes[host.led.0], cx.now.monotonic);
        host.continue_load(cx, lane, partition, *usage);
        let mut next = now + TICK;
        if let Phase::Serving(served, journal) = &mut host.phase {
            // Large records reach beyond the limits of their windows.
            let may_grow = usage.cached_bytes < cx.config.memory_bytes / 4;
            let context = &mut context(cx, lane, partition, *usage, journal);
            served.advance(cx, self.connections, lane, &mut host.reader, context, may_grow);
            follow_up.changes.append(&mut served.store.changes);
            if journal.backlog() > 0 && lane.is_busy {
                next = now + BUSY_TICK;
            }
            next = next.min(served.next_deadline(cx.now).unwrap_or(next));
        }
        if host.reader.take_damage(now) {
            follow_up.damaged_lanes.push(host.led.0);
        }
        next = next.min(host.reader.next_deadline(now).unwrap_or(next));
        schedule.remove(&(std::mem::replace(&mut host.runs_at, next), partition));
        schedule.insert((next, partition));
        let measured = host.measure();
        usage.update(cx.held_bytes, &mut host.usage, measured);
    }

    /// Drops a host that is unused, or whose leadership has ended. Returns the current leadership.
    fn follow_leadership(
        &mut self,
        cx: &mut Cx<'_>,
        partition: PartitionId,
    ) -> Option<(usize, Epoch)> {
        let serves = |lane: &Lane| lane.state == LaneState::Serving && lane.read_error().is_none();
        let lane = self.partitions.get(partition).map(|found| usize::from(found.lane));
        let led =
            lane.filter(|at| serves(&self.lanes[*at])).map(|at| (at, self.lanes[at].log.epoch()));
        let Queues { hosts, schedule, usage } = &mut *self.queues;
        if hosts
            .get(&partition)
            .is_some_and(|it| Some(it.led) != led || it.is_unused(cx.now.monotonic))
            && let Some(mut host) = hosts.remove(&partition)
        {
            schedule.remove(&(host.runs_at, partition));
            usage.update(cx.held_bytes, &mut host.usage, Usage::default());
            if let Phase::Serving(served, _) = host.phase {
                served.fail_requests(cx, self.connections);
            }
        }
        led
    }
}
