//! A shard: everything that one core of a broker owns, as one state machine behind [`Shard::step`].
//!
//! A broker runs one shard per core. A shard owns client connections, the logs of its lanes, timers, and links to the
//! shards of other brokers. A *lane* is a replicated log that many partitions share. Shards share no mutable state; they
//! exchange messages ([`message::ShardMessage`]).
//!
//! ```text
//!                  ┌────────────────── Shard::step ──────────────────┐
//! event ─────────▶ │ Parts::on_event          ──▶  finish_step       │ ─────────▶ effects
//! bytes, disk done,│ one owner or handler          log events, fetches│  send, write, flush,
//! timer, message   │ per event                     replies, deadline  │  set timer, message
//!                  └─────────────────────────────────────────────────┘
//! ```
//!
//! A shard never opens a file or socket, never reads a clock, and never draws a random number that it was not given.
//! The driver (`driver/`) and the simulator (`sim/`) deliver events and carry out effects.
//!
//! State belongs to **owners**: `Connections`, `Lanes`, `Fetches`, `Controller` and the other fields of `Parts`.
//! Each has its own methods. Work that needs several owners is done by a **handler** that borrows just these, such as
//! `ProduceHandler`. Owners and handlers get the `Cx` of the step: time, memory, effects,
//! configuration, metadata, counters. Only `Parts` sees all owners; its methods pass events on.
//!
//! | To read about | see |
//! | --- | --- |
//! | bytes, frames, requests | `receive`, `connections`, `replies`; `admission` for the memory budget |
//! | produce | `batch` (checks), `produce` (append), `acks` (when the producer is told) |
//! | fetch, offsets | `fetch`, `offsets` |
//! | requests for another shard's partitions | `forward` (one other shard), `fan_out` (several) |
//! | topics and cluster requests | `topics`, `topic_info`, `cluster`, `status` |
//! | disk space | `space` (use, pause of the cleaner), `delete_records` |
//! | health and metrics | `observe` (facts), `health` (reports and requests) |
//! | stage times, slow requests | `stage_clock`, `recorder` |
//! | consumer groups | `groups` |
//! | work queues | `queues` |
//! | lanes and their partitions | `lane`, `lanes`, `partitions`, `assignment` |
//! | other brokers | `links` (connections), `replication`, `controller` (metadata, on shard 0) |
//! | start, new metadata, stop | `lifecycle`; `finish_step` for the end of each step |
//!
//! Invariants:
//! - A step touches about 64 KiB of data. Work beyond that waits for the next `Event::Turn`.
//! - Every request is answered as long as its connection lives, except produce requests of level `none`.

#![forbid(unsafe_code)]

mod admin;
mod cluster;
mod data;
mod hosted;
mod lanes;
mod observe;
mod parts;
mod route;
mod step;
mod wire;

use std::sync::Arc;

use admin::space::DiskSpace;
use admin::status::Counters;
use admin::topics::AdminHandler;
use cluster::Controller;
use corelog_base::io::disk::{DiskDone, OpId};
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::io::memory::Memory;
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Now};
use corelog_controller::view::View;
use corelog_log::OpIds;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{LaneId, ShardId};
use data::assignment::Assignment;
use data::delete_records::{Deletion, DeletionHandler};
use data::fetch::{FetchHandler, Fetches};
use data::offsets::OffsetsJobs;
use data::produce::ProduceHandler;
use hosted::groups::{Groups, GroupsHandler};
use hosted::queues::{Queues, QueuesHandler};
use lanes::Lanes;
use lanes::batch::KeyCheck;
use lanes::lane::ReplyTarget;
use lanes::partitions::Partitions;
use observe::health::HealthExchange;
pub use observe::recorder::CoreSample;
use observe::recorder::Recorder;
use parts::lifecycle::Lifecycle;
pub use parts::test_access;
use route::fan_out::FanOut;
use route::forward::{ForwardKind, Forwards};
pub use step::config::ShardConfig;
pub(crate) use step::context::Cx;
pub use step::counters::ShardCounters;
use step::effect::{Effect, Effects};
use step::event::Event;
use step::message::{Answer, ShardMessage, Token};
use step::timers::Timers;
pub use step::{admission, config, counters, effect, event, message};
use wire::connections::Connections;

/// One core's part of a broker: the state that all parts have in common, and the parts.
pub struct Shard {
    config: ShardConfig,
    /// The metadata that is in force on this shard.
    view: Arc<View>,
    counters: ShardCounters,
    /// Heap bytes held for clients: fetches, and batches on their way to another shard. Part of the memory budget.
    held_bytes: usize,
    ops: OpIds,
    random: Random,
    parts: Parts,
}

/// The owners of a shard's state. Passes each event to its handler.
#[derive(Default)]
pub(crate) struct Parts {
    lifecycle: Lifecycle,
    connections: Connections,
    lanes: Lanes,
    partitions: Partitions,
    fetches: Fetches,
    offsets: OffsetsJobs,
    deletions: Vec<Deletion>,
    space: DiskSpace,
    health: HealthExchange,
    keys: KeyCheck,
    recorder: Recorder,
    groups: Groups,
    queues: Queues,
    /// Requests with parts on several shards.
    fan_outs: Jobs<FanOut>,
    /// Requests to other shards that are not answered yet.
    forwards: Forwards,
    /// Takes part in the metadata's Raft group. Only on shard 0.
    controller: Option<Controller>,
    timers: Timers,
}

impl Shard {
    /// # Panics
    /// If `config.check()` fails.
    pub fn new(config: ShardConfig, random: Random) -> Self {
        if let Err(reason) = config.check() {
            panic!("{reason}");
        }
        Self {
            config,
            view: Arc::default(),
            counters: ShardCounters::default(),
            held_bytes: 0,
            ops: OpIds::default(),
            random,
            parts: Parts::default(),
        }
    }

    /// Handles one event and appends the resulting orders to `effects`.
    pub fn step(&mut self, now: Now, event: Event, memory: &mut dyn Memory, effects: &mut Effects) {
        self.counters.steps += 1;
        let (parts, cx) = &mut self.split(now, memory, effects);
        parts.on_event(cx, event);
        parts.finish_step(cx);
    }

    fn split<'a>(
        &'a mut self,
        now: Now,
        memory: &'a mut dyn Memory,
        effects: &'a mut Effects,
    ) -> (&'a mut Parts, Cx<'a>) {
        let Self { config, view, counters, held_bytes, ops, random, parts } = self;
        (parts, Cx { now, memory, effects, config, view, counters, held_bytes, ops, random })
    }

    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    pub fn counters(&self) -> &ShardCounters {
        &self.counters
    }

    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Counters of each lane that has a replica here.
    pub fn lane_counters(&self) -> impl Iterator<Item = (LaneId, &corelog_log::LogCounters)> {
        self.parts.lanes.iter().map(|lane| (lane.id, lane.log.counters()))
    }

    /// Number of established links to shards of other brokers.
    pub fn peer_links_up(&self) -> u64 {
        self.parts.connections.links.links_up()
    }

    /// Whether this broker leads the metadata's Raft group. Always false on shards other than 0.
    pub fn is_leading_metadata(&self) -> bool {
        self.parts.is_leading_metadata()
    }

    /// Readable end of a lane's log. `None` for lanes with a single replica, and for lanes without a replica here.
    pub fn lane_position(&self, lane: LaneId) -> Option<corelog_protocol::ids::Position> {
        let lane = &self.parts.lanes[usize::from(self.parts.lanes.index_of(lane)?)];
        lane.replica_context.is_some().then(|| lane.log.readable_end())
    }

    /// Whether no lane here has known damage that could hide acknowledged entries.
    pub fn are_logs_intact(&self) -> bool {
        self.parts.lanes.iter().all(|lane| lane.log.unreadable_end().is_none())
    }

    /// End of the committed entries of each data lane, as far as this shard knows.
    pub fn committed_ends(
        &self,
    ) -> impl Iterator<Item = (LaneId, corelog_protocol::ids::Lsn)> + '_ {
        let data = self.parts.lanes.iter().filter(|lane| lane.id != LaneId::METADATA);
        data.map(|lane| (lane.id, lane.log.committed_end()))
    }

    /// Whether no request is in flight.
    pub fn is_idle(&self) -> bool {
        let parts = &self.parts;
        parts.fetches.jobs.is_empty()
            && parts.offsets.jobs.is_empty()
            && parts.deletions.is_empty()
            && parts.fan_outs.is_empty()
            && parts.forwards.is_empty()
            && self.held_bytes == 0
            && parts.lanes.iter().all(|lane| lane.pending.is_empty())
    }
}

impl Parts {
    /// Borrows what produce requests may change.
    fn produce(&mut self) -> ProduceHandler<'_> {
        ProduceHandler {
            keys: &mut self.keys,
            recorder: &mut self.recorder,
            queues: &mut self.queues,
            lifecycle: &self.lifecycle,
            groups: &self.groups,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &mut self.partitions,
            fetches: &mut self.fetches,
            forwards: &mut self.forwards,
        }
    }

    /// Borrows what fetch and offsets requests may change.
    fn reads(&mut self) -> FetchHandler<'_> {
        FetchHandler {
            lifecycle: &self.lifecycle,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &mut self.partitions,
            fetches: &mut self.fetches,
            offsets: &mut self.offsets,
            fan_outs: &mut self.fan_outs,
            forwards: &mut self.forwards,
        }
    }

    fn deletions(&mut self) -> DeletionHandler<'_> {
        DeletionHandler {
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &self.partitions,
            forwards: &mut self.forwards,
            groups: &self.groups,
            waiting: &mut self.deletions,
        }
    }

    /// Borrows what group requests may change.
    fn groups(&mut self) -> GroupsHandler<'_> {
        GroupsHandler {
            groups: &mut self.groups,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &self.partitions,
        }
    }

    /// Borrows what queue requests may change.
    fn queues(&mut self) -> QueuesHandler<'_> {
        QueuesHandler {
            queues: &mut self.queues,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &self.partitions,
            groups: &self.groups,
        }
    }

    /// Borrows what changes when partitions come and go.
    fn assignment(&mut self) -> Assignment<'_> {
        Assignment {
            lanes: &mut self.lanes,
            partitions: &mut self.partitions,
            fetches: &mut self.fetches,
        }
    }

    fn counters(&self) -> Counters<'_> {
        Counters {
            connections: &self.connections,
            queues: &self.queues,
            groups: &self.groups,
            lanes: &self.lanes,
            partitions: &self.partitions,
            fetches: &self.fetches,
            recorder: &self.recorder,
        }
    }

    /// Borrows what requests about topics and the cluster may change.
    fn admin(&mut self) -> AdminHandler<'_> {
        AdminHandler {
            connections: &mut self.connections,
            lanes: &self.lanes,
            forwards: &mut self.forwards,
        }
    }

    fn on_event(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
            Event::Start => self.on_start(cx),
            Event::Opened { conn, peer } => self.on_opened(cx, conn, peer),
            Event::Dialed { dial, conn } => self.on_dialed(cx, dial, conn),
            Event::DialRefused { dial } => self.on_dial_refused(cx, dial),
            Event::Received { conn, piece } => self.on_received(cx, conn, piece),
            Event::Sent { conn } => self.connections.on_sent(cx, conn),
            Event::Closed { conn } => self.on_closed(cx, conn),
            Event::Disk { op, done } => self.on_disk(cx, op, done),
            Event::FromShard { from, message } => self.on_shard_message(cx, from, *message),
            Event::AddressesResolved { brokers } => self.on_located(cx, &brokers),
            Event::DirectoriesAged { age } => cx.config.age = age,
            Event::HealthReported { report } => {
                observe::health::broadcast(cx, &mut self.connections, &report)
            }
            Event::HealthEvaluated { reply } => self.health.reply = Some((cx.now.monotonic, reply)),
            Event::SpaceMeasured { free_bytes } => {
                self.space.on_measured(cx, &self.lanes, free_bytes)
            }
            Event::CoreSampled(sample) => self.recorder.on_core_sampled(cx.now.monotonic, sample),
            Event::Turn => self.on_turn(cx),
            Event::Woken => self.on_woken(cx),
            Event::Stop => self.on_stop(cx),
        }
    }

    fn on_disk(&mut self, cx: &mut Cx<'_>, op: OpId, done: DiskDone) {
        // The number of an order names the lane whose log or vote file gave it.
        if let Some(lane) = Self::lane_of_vote(OpIds::owner(op)) {
            return self.on_vote_disk(cx, lane, done);
        }
        let owner = usize::from(OpIds::owner(op));
        let lane = &mut self.lanes[owner];
        lane.log.on_disk(&mut cx.io(), op, done);
    }

    /// Handles `Event::Turn`: the driver has delivered all I/O that was ready. Queues run, connections that had used up
    /// their share continue, and each log writes the batches that it has gathered.
    fn on_turn(&mut self, cx: &mut Cx<'_>) {
        cx.counters.turns += 1;
        self.timers.is_turn_requested = false;
        // The queues go first, so that waiting producers cannot keep a busy log from their journal.
        self.run_queues(cx);
        self.resume_waiting(cx);
        for lane in self.lanes.iter_mut() {
            lane.on_turn(cx.now.monotonic);
            lane.log.on_turn(&mut cx.io());
        }
    }

    fn on_woken(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.monotonic;
        self.timers.wake_at = Monotonic(u64::MAX);
        while let Some(&(deadline, id)) = self.fetches.deadlines.first() {
            if deadline > now {
                break;
            }
            self.fetches.deadlines.pop_first();
            self.fetches.force_complete_fetch(id);
        }
        for lane in 0..self.lanes.len() {
            self.lanes[lane].log.on_wake(&mut cx.io());
            self.produce().expire_pending(cx, lane);
        }
        if now >= self.timers.metadata_tick_at {
            // One tick, however late: a process that was paused must not count the missed ones and take the leader of the
            // metadata's Raft group for dead.
            self.timers.metadata_tick_at = Monotonic(u64::MAX);
            self.tick_controller(cx);
        }
        if now >= self.timers.replica_tick_at {
            self.timers.replica_tick_at = Monotonic(u64::MAX);
            self.tick_replicas(cx);
        }
        if now >= self.timers.tick_at {
            self.tick(cx);
        }
    }

    fn tick(&mut self, cx: &mut Cx<'_>) {
        self.timers.tick_at = Monotonic(u64::MAX);
        for lane in 0..self.lanes.len() {
            self.expire_waiting(cx, lane);
        }
        let mut watched = std::mem::take(&mut self.connections.watched);
        watched.retain(|&conn| {
            let stays = self.connections.tick_session(cx, conn);
            if !stays && let Some(session) = self.connections.sessions.get_mut(conn) {
                session.timeouts.is_watched = false;
            }
            stays
        });
        // Closing a connection may have watched new ones.
        watched.append(&mut self.connections.watched);
        self.connections.watched = watched;
    }

    fn on_shard_message(&mut self, cx: &mut Cx<'_>, from: ShardId, message: ShardMessage) {
        let origin = |token| ReplyTarget::Shard { shard: from, token };
        match message {
            ShardMessage::View(view) => self.on_view(cx, view),
            ShardMessage::ViewApplied { version } => self.on_view_applied(cx, from, version),
            ShardMessage::Produce { token, produce, checked, batch } => {
                self.produce().on_forwarded_produce(cx, origin(token), produce, checked, &batch);
            }
            ShardMessage::Fetch { token, fetch } => {
                self.reads().on_forwarded_fetch(cx, from, token, fetch)
            }
            ShardMessage::Stop => self.stop_now(cx),
            ShardMessage::ForceCompleteFetch { token } => {
                if let Some(&id) = self.fetches.forwarded.get(&(from.0, token)) {
                    self.fetches.force_complete_fetch(id);
                }
            }
            ShardMessage::PayloadTaken { bytes } => *cx.held_bytes -= bytes,
            ShardMessage::Offsets { token, queries } => {
                cx.counters.requests_adopted += 1;
                self.reads().start_offsets(cx, origin(token), queries);
            }
            ShardMessage::DeleteRecords { token, request } => {
                cx.counters.requests_adopted += 1;
                self.deletions().start(cx, origin(token), request);
            }
            ShardMessage::Space { token, query } => {
                let report = self.space.on_query(cx, &mut self.lanes, &query);
                self.connections.answer(cx, origin(token), Answer::Space(report));
            }
            ShardMessage::Change { token, change } => {
                cx.counters.requests_adopted += 1;
                self.on_change(cx, origin(token), change);
            }
            ShardMessage::Propose(change) => self.on_change(cx, ReplyTarget::None, change),
            ShardMessage::Status { token } => {
                let values = self.counters().values(cx);
                self.connections.answer(cx, origin(token), Answer::Counters(values));
            }
            ShardMessage::SlowRequests { token, query } => {
                let slowest = self.recorder.slowest(cx, &query);
                self.connections.answer(cx, origin(token), Answer::SlowRequests(slowest));
            }
            ShardMessage::ClusterStatus { token } => {
                cx.counters.requests_adopted += 1;
                self.on_cluster_status_request(cx, origin(token));
            }
            ShardMessage::LaneReport(report) => self.report_lane(cx, report),
            ShardMessage::Answer { token, answer } => {
                if let Answer::Fetched { payload, .. } = &answer
                    && !payload.is_empty()
                {
                    let message = Box::new(ShardMessage::PayloadTaken { bytes: payload.len() });
                    cx.effects.push(Effect::SendToShard { to: from, message });
                }
                self.on_answer(cx, token, answer);
            }
            ShardMessage::DirectoryFailed { directory } => self.lanes.fail_directory(directory),
        }
    }

    fn on_answer(&mut self, cx: &mut Cx<'_>, token: Token, answer: Answer) {
        let Some(forward) = self.forwards.remove(JobId::unpack(token.0)) else { return };
        *cx.held_bytes -= forward.held_bytes;
        match (forward.kind, answer) {
            (ForwardKind::Produce { conn, correlation }, Answer::Produced(ack)) => {
                self.connections.ack(cx, ReplyTarget::Conn { conn, correlation }, &ack);
            }
            (ForwardKind::Produce { .. }, Answer::AppendedWithoutAck) => {}
            (ForwardKind::Produce { conn, correlation }, Answer::Refused(refusal)) => {
                let kind = FrameKind::Produce.to_wire();
                self.connections.refuse_conn(cx, conn, correlation, kind, refusal);
            }
            (ForwardKind::Part { gather, places }, answer) => {
                self.reads().on_part_answered(cx, gather, forward.shard, token, &places, answer);
            }
            (kind, answer) => self.admin().on_answer(cx, kind, answer),
        }
    }

    fn is_leading_metadata(&self) -> bool {
        self.controller.as_ref().is_some_and(Controller::is_leading)
    }
}

impl std::fmt::Debug for Shard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard")
            .field("shard", &self.config.shard)
            .field("lanes", &self.parts.lanes)
            .field("sessions", &self.parts.connections.sessions.count())
            .finish_non_exhaustive()
    }
}
