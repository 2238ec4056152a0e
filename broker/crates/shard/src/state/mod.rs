//! The wiring: [`ShardState`] holds all owners of a shard's state, and passes each event to the owners that it
//! concerns.
//!
//! Only this folder sees all owners. It makes few decisions itself, and mostly calls the owners in the right order.
//!
//! | file | subject |
//! | --- | --- |
//! | `receive` | the loop over a connection's frames |
//! | `kafka` | the same for Kafka clients, and the scheduling of their exchanges |
//! | `dispatch` | the single entry point for requests |
//! | `admin` | the handler for each admin request |
//! | `audit` | changes that wait for their line in the audit log |
//! | `denial` | requests that the ACL rules do not allow |
//! | `confirm` | requests that wait until this broker knows that it is up to date |
//! | `finish_step` | the end of each step: log events, prompt work, sends |
//! | `waiters` | the single list of all pending work |
//! | `turn` | write groups first, then one time slice; the next turn and deadline |
//! | `replication`, `damage` | the inputs and actions of the lanes' replicas |
//! | `transactions` | transaction requests and messages |
//! | `bucket` | bucket requests and restore point messages |
//! | `controller`, `links`, `standings` | the metadata, and other brokers |
//! | `lifecycle` | startup, new views, shutdown |
//! | `observe`, `inventory`, `test_access` | what health checks and tests see of a shard |

mod admin;
mod audit;
mod bucket;
mod confirm;
mod controller;
mod damage;
mod denial;
mod dispatch;
mod finish_step;
mod inventory;
mod kafka;
mod lifecycle;
mod links;
mod observe;
mod placement;
mod receive;
mod replication;
mod standings;
pub mod test_access;
mod transactions;
mod turn;
mod waiters;

use std::collections::VecDeque;

use corelog_api::transaction::CommitMessage;
use corelog_api::{Caller, Callers, Request};
use corelog_base::io::connection::Conn;
use corelog_base::io::disk::{DirectoryId, DiskDone, OpId};
use corelog_connections::route::{FanOuts, Forwards, Relays};
use corelog_connections::{Connections, Handshakes, Intake, Links, ReaderId, Receiver};
use corelog_control_plane::degraded::DegradedBrokers;
use corelog_control_plane::{Controller, ControllerHandler};
use corelog_coordinator::group::ConnectionId;
use corelog_hosts::groups::{Groups, GroupsHandler};
use corelog_hosts::queues::{Queues, QueuesHandler};
use corelog_hosts::transactions::Coordinators;
use corelog_lanes::Lanes;
use corelog_lanes::inspection::Inspector;
use corelog_lanes::journals::{REPLAY_OWNER, directory_of_journal};
use corelog_lanes::leftovers::LEFTOVERS_OWNER;
use corelog_lanes::partitions::Partitions;
use corelog_lanes::replication::lane_of_vote;
use corelog_log::{OpIds, RedoJournal};
use corelog_protocol::ids::ShardId;
use corelog_step::delays::DelaySampler;
use corelog_step::event::Event;
use corelog_step::lifecycle::Lifecycle;
use corelog_step::message::ShardMessage;
use corelog_step::timers::{Tick, Timers};
use corelog_step::turns::Demand;
use corelog_step::{Cx, LaneIndex};

use self::placement::PlacementState;
use self::turn::TurnOrder;
use self::waiters::each_waiter;
use crate::admin::space::DiskSpace;
use crate::admin::status::Counters;
use crate::admin::unconfirmed::Unconfirmed;
use crate::data::assignment::Assignment;
use crate::data::cuts::Cuts;
use crate::data::delete_records::{Deletion, DeletionHandler, DeletionPermits};
use crate::data::fetch::{FetchHandler, Fetches};
use crate::data::offsets::{OffsetsHandler, OffsetsJobs};
use crate::data::produce::ProduceHandler;
use crate::data::transactions::Participants;
use crate::data::watch::{WatchHandler, Watches};
use crate::observe::health::HealthExchange;
use crate::observe::recorder::Recorder;

/// The owners of a shard's state. Passes each event to its handler.
#[derive(Default)]
pub(crate) struct ShardState {
    lifecycle: Lifecycle,
    intake: Intake,
    connections: Connections,
    links: Links,
    lanes: Lanes,
    placement: PlacementState,
    partitions: Partitions,
    fetches: Fetches,
    watches: Watches,
    offsets: OffsetsJobs,
    deletions: Vec<Deletion>,
    deletion_permits: DeletionPermits,
    moves: crate::moves::MoveRequests,
    unconfirmed: Unconfirmed,
    /// Oldest first.
    unaudited: VecDeque<audit::UnauditedChange>,
    space: DiskSpace,
    health: HealthExchange,
    /// Finds slow and flapping brokers. Used only on shard 0.
    degraded: DegradedBrokers,
    delay_sampler: DelaySampler,
    inventory: inventory::PartialInventory,
    inspector: Inspector,
    recorder: Recorder,
    /// The latest counters of the driver, for status replies.
    driver_counters: Vec<(&'static str, u64)>,
    groups: Groups,
    queues: Queues,
    coordinators: Coordinators,
    participants: Participants,
    /// Messages from coordinators and participants that this step has not sent yet.
    commit_messages: Vec<CommitMessage>,
    cuts: Cuts,
    /// The bytes that uploads and bucket reads have charged to the budget.
    bucket_bytes: usize,
    bucket_reads: bucket::ArrivedReads,
    /// Requests with parts on several shards.
    fan_outs: FanOuts,
    /// Requests to other shards that are not answered yet.
    forwards: Forwards,
    /// Requests to other brokers that are not answered yet. Used only on shard 0.
    relays: Relays,
    /// The controller, which participates in the metadata Raft group. Only shard 0 has one.
    controller: Option<Controller>,
    timers: Timers,
    turn_order: TurnOrder,
}

/// Whether an event may have given other components work. Many events on the produce path do not, and skipping
/// `finish_step` makes those nearly free.
#[derive(PartialEq, Eq)]
enum FollowUp {
    None,
    Needed,
}

impl ShardState {
    #[inline]
    fn receiver(&mut self) -> Receiver<'_> {
        self.intake.receiver(&mut self.connections)
    }

    fn handshakes(&mut self) -> Handshakes<'_> {
        self.intake.handshakes(&mut self.connections, &mut self.links)
    }

    /// Borrows the state that produce requests may change.
    fn produce(&mut self) -> ProduceHandler<'_> {
        ProduceHandler {
            inspector: &mut self.inspector,
            recorder: &mut self.recorder,
            participants: &mut self.participants,
            queues: &mut self.queues,
            groups: &self.groups,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &mut self.partitions,
            fetches: &mut self.fetches,
        }
    }

    /// Borrows the state that fetches may change.
    fn fetches(&mut self) -> FetchHandler<'_> {
        FetchHandler {
            lifecycle: &self.lifecycle,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &mut self.partitions,
            fetches: &mut self.fetches,
        }
    }

    fn watches(&mut self) -> WatchHandler<'_> {
        WatchHandler {
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &mut self.partitions,
            watches: &mut self.watches,
        }
    }

    fn offsets(&mut self) -> OffsetsHandler<'_> {
        OffsetsHandler {
            lifecycle: &self.lifecycle,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &self.partitions,
            offsets: &mut self.offsets,
            kafka_readers: &mut self.fetches.kafka_readers,
        }
    }

    fn deletions(&mut self) -> DeletionHandler<'_> {
        DeletionHandler {
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &self.partitions,
            groups: &self.groups,
            waiting: &mut self.deletions,
            permits: &self.deletion_permits,
        }
    }

    /// Borrows the state that group requests may change.
    fn groups(&mut self) -> GroupsHandler<'_> {
        GroupsHandler {
            groups: &mut self.groups,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &self.partitions,
        }
    }

    /// Borrows the state that queue requests may change.
    fn queues(&mut self) -> QueuesHandler<'_> {
        QueuesHandler {
            queues: &mut self.queues,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &self.partitions,
            groups: &self.groups,
        }
    }

    /// Borrows the state that changes when partitions are opened or closed.
    fn assignment(&mut self) -> Assignment<'_> {
        Assignment {
            lanes: &mut self.lanes,
            partitions: &mut self.partitions,
            fetches: &mut self.fetches,
        }
    }

    fn counters(&self) -> Counters<'_> {
        Counters {
            driver: &self.driver_counters,
            coordinators: &self.coordinators,
            lifecycle: &self.lifecycle,
            connections: &self.connections,
            links: &self.links,
            queues: &self.queues,
            groups: &self.groups,
            lanes: &self.lanes,
            partitions: &self.partitions,
            fetches: &self.fetches,
            recorder: &self.recorder,
            degraded: &self.degraded,
        }
    }

    /// Borrows the state that requests to the controller may change. Returns `None` on all shards but 0.
    fn controller(&mut self) -> Option<ControllerHandler<'_>> {
        Some(ControllerHandler {
            lifecycle: &self.lifecycle,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            links: &mut self.links,
            controller: self.controller.as_mut()?,
        })
    }

    /// Handles one event, and everything that follows from it.
    #[inline]
    pub(crate) fn step(&mut self, cx: &mut Cx<'_>, event: Event) {
        if self.on_event(cx, event) == FollowUp::Needed {
            self.finish_step(cx);
        }
    }

    fn on_event(&mut self, cx: &mut Cx<'_>, event: Event) -> FollowUp {
        match event {
            Event::Start => self.on_start(cx),
            Event::Opened(accepted) => {
                let mut acceptor = self.intake.acceptor(&mut self.connections, &self.links);
                acceptor.on_opened(cx, accepted, self.lifecycle.is_stopping())
            }
            Event::KafkaOpened(accepted) => {
                let mut acceptor = self.intake.acceptor(&mut self.connections, &self.links);
                acceptor.on_kafka_opened(cx, accepted, self.lifecycle.is_stopping())
            }
            Event::Dialed { dial, conn } => {
                self.links.note_dial_result(dial, false);
                self.links.on_dialed(
                    cx,
                    self.connections.sessions_mut(),
                    dial,
                    conn,
                    self.lifecycle.is_stopping(),
                )
            }
            Event::DialRefused { dial } => self.on_dial_refused(cx, dial),
            Event::Received { conn, piece } => self.on_received(cx, conn, piece),
            Event::Sent { conn } => return self.on_sent(cx, conn),
            Event::Progressed { conn } => self.connections.sessions_mut().on_progressed(conn),
            Event::PeerClosed { conn } => self.on_client_leaving(cx, conn),
            Event::Closed { conn } => self.on_closed(cx, conn),
            Event::Verified { conn, verdict } => {
                self.intake.login(&mut self.connections).on_verified(cx, conn, verdict)
            }
            Event::AuditFlushed => self.on_audit_flushed(cx),
            Event::Offloaded => self.on_offloaded(cx),
            Event::Disk { op, done } => match directory_of_journal(OpIds::owner(op)) {
                Some(directory) => return self.on_journal_disk(cx, directory, done),
                None => self.on_disk(cx, op, done),
            },
            Event::Bucket { op, result } => self.on_bucket_result(cx, op, *result),
            Event::FromShard { from, message } => self.on_shard_message(cx, from, *message),
            Event::AddressesResolved { brokers } => self.on_addresses_resolved(cx, &brokers),
            Event::DirectoriesAged { age } => cx.config.age = age,
            Event::FoundingPermitted => cx.config.may_found = true,
            Event::DiskPaced { directory, until } => {
                cx.counters.writes_paced += 1;
                self.lanes.on_disk_paced(directory, cx.now.monotonic, until);
            }
            Event::JournalLost { directory } => self.lanes.on_journal_lost(cx, directory),
            Event::DirectoryLost { directory } => self.fail_directory_everywhere(cx, directory),
            Event::HealthReported { report } => {
                self.links.sender(&mut self.connections).broadcast_health(cx, &report)
            }
            Event::HealthEvaluated { reply } => self.health.on_evaluated(cx.now.monotonic, *reply),
            Event::SyncMeasured { out_of_sync } => self.health.on_sync_measured(out_of_sync),
            Event::DiskQuotasMeasured { quotas } => *cx.disk_quotas = quotas,
            Event::SpaceMeasured { directories } => {
                self.space.on_measured(cx, &self.lanes, directories);
                self.report_usage(cx);
                // Recheck the placement, because a replica's old files become obsolete once its new files are recovered
                // or rebuilt.
                self.place_lanes(cx);
            }
            Event::CoreSampled(sample) => self.on_core_sampled(cx, sample),
            Event::DriverCounted { counters } => self.driver_counters = counters,
            Event::Turn => self.on_turn(cx),
            Event::Woken => self.on_woken(cx),
            Event::Stop => self.on_stop(cx),
        }
        FollowUp::Needed
    }

    /// A completed send frees memory and space in its connection's queue. Usually nothing is waiting for either.
    fn on_sent(&mut self, cx: &Cx<'_>, conn: Conn) -> FollowUp {
        self.connections.sessions_mut().on_sent(conn);

        // A lane stays active for as long as it has entries that a link could not take.
        let is_awaited = self.connections.sessions().demand() != Demand::None
            || self.lanes.active().next().is_some()
            || !self.intake.claims().is_empty()
            || self.connections.pacing().has_work(cx)
            || self.lifecycle.is_stopping();
        if is_awaited { FollowUp::Needed } else { FollowUp::None }
    }

    fn on_journal_disk(
        &mut self,
        cx: &mut Cx<'_>,
        directory: DirectoryId,
        done: DiskDone,
    ) -> FollowUp {
        if !self.lanes.on_journal_disk(cx, directory, done) {
            tracing::error!(directory = directory.0, "the redo journal cannot be written");
            self.fail_directory_everywhere(cx, directory);
        }

        // If the journal has only gone from its write to its fsync, no lane has changed.
        match self.lanes.journals().get(directory).is_some_and(RedoJournal::is_flushing) {
            true => FollowUp::None,
            false => FollowUp::Needed,
        }
    }

    fn on_disk(&mut self, cx: &mut Cx<'_>, op: OpId, done: DiskDone) {
        if OpIds::owner(op) == LEFTOVERS_OWNER {
            return self.on_leftovers_disk(cx, done);
        }
        if OpIds::owner(op) == REPLAY_OWNER {
            return self.on_replay_disk(cx, done);
        }
        // A disk request's id identifies the lane whose log or vote file issued the request.
        if let Some(lane) = lane_of_vote(OpIds::owner(op)) {
            return self.on_vote_disk(cx, lane, done);
        }
        self.lanes[LaneIndex(OpIds::owner(op))].log_mut().on_disk(&mut cx.io(), op, done);
    }

    fn on_woken(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.monotonic;
        if let Some(lateness) = self.timers.on_woken(now) {
            self.delay_sampler.on_woken(lateness);
        }
        each_waiter(|waiter| (waiter.on_woken)(self, cx));

        if self.timers.take_due(Tick::Metadata, now) {
            self.tick_standings(cx);
            self.tick_controller(cx);
        }
        if self.timers.take_due(Tick::Replicas, now) {
            self.skip_lost_offsets(cx);
            self.tick_replicas(cx);
        }
        if self.timers.take_due(Tick::Placement, now) {
            self.tick_placement(cx);
        }
        if self.timers.take_due(Tick::Bucket, now) {
            self.tick_bucket(cx);
        }
        if self.timers.take_due(Tick::Connections, now) {
            for lane in self.lanes.indexes() {
                self.expire_waiting(cx, lane);
            }
            self.intake.on_tick(cx, &mut self.connections);
            self.recall_memory(cx);
        }
    }

    fn on_shard_message(&mut self, cx: &mut Cx<'_>, from: ShardId, message: ShardMessage) {
        match message {
            ShardMessage::Request { token, request, read_payer } => {
                if request.may_read_storage() {
                    let reader = ReaderId { shard: from, conn: token.conn };
                    self.connections.metering().set_remote_payer(reader, read_payer);
                }
                cx.counters.requests_adopted += u64::from(!matches!(*request, Request::Admin(_)));
                cx.counters.produces_adopted += u64::from(matches!(*request, Request::Produce(..)));
                // A forwarded batch waits in its lane, so the flow is always `Done`.
                self.dispatch_allowed(cx, Caller::Shard { shard: from, token }, request, Ok(()));
            }
            ShardMessage::Reply { token, result } => {
                self.forwards.on_reply(cx, &mut self.connections, from, token, result);
                self.merge_parts(cx);
            }
            ShardMessage::Produces { messages, .. } => {
                messages.into_iter().for_each(|message| self.on_shard_message(cx, from, message));
            }
            ShardMessage::FinishFetch { token } => {
                self.finish_fetch(cx, Caller::Shard { shard: from, token })
            }
            ShardMessage::CancelReads { conn } => {
                self.connections.metering().on_reader_leaving(ReaderId { shard: from, conn });
                self.cancel_reads(cx, Callers::ForwardedFor { shard: from, conn });
            }
            ShardMessage::ConnectionClosed { conn } => {
                self.connections.metering().on_reader_closed(ReaderId { shard: from, conn });
                self.on_client_gone(cx, ConnectionId { shard: from, conn });
                let callers = Callers::ForwardedFor { shard: from, conn };
                self.cancel_reads(cx, callers);
                self.cancel_unconfirmed(cx, callers);
                self.cancel_hosted(cx, callers);
            }
            ShardMessage::ReplyTaken { bytes } => cx.release(bytes),
            ShardMessage::Watch(message) => self.watches().on_message(cx, from, message),
            ShardMessage::Commit(message) => self.on_commit_message(cx, message),
            ShardMessage::Cut(address, message) => self.on_cut_message(cx, address, message),
            ShardMessage::BucketFailed => self.on_bucket_failed(cx),
            ShardMessage::Fitness(fitness) => self.on_fitness(cx, fitness),
            ShardMessage::Delays(sample) => self.degraded.on_shard_sample(sample),
            ShardMessage::Propose(change) => self.on_change(cx, Caller::Broker, change),
            ShardMessage::View(view) => self.on_view(cx, view),
            ShardMessage::ViewApplied { version } => self.on_view_applied(cx, from, version),
            ShardMessage::LaneReport(report) => self.report_lane(cx, report),
            ShardMessage::QuotaUses(uses) => self.connections.metering().on_quota_uses(cx, &uses),
            ShardMessage::Stop => self.stop_now(cx),
            ShardMessage::DirectoryFailed { directory } => self.lanes.fail_directory(directory),
        }
    }

    pub(crate) fn is_leading_metadata(&self) -> bool {
        self.controller.as_ref().is_some_and(Controller::is_leading)
    }

    pub(crate) fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn connections(&self) -> &Connections {
        &self.connections
    }

    /// True if no request is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        let mut is_idle = true;
        each_waiter(|waiter| is_idle &= (waiter.is_idle)(self));
        is_idle
    }
}
