//! The controller's state: the metadata, this broker's Raft node, pending requests, and lane supervision.
//!
//! Nothing here sends a frame or writes to a log. Instead, the methods return the work that the shard has to do.

use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::GROUP_TICK_MS;
use corelog_controller::deleted::Purge;
use corelog_controller::membership::{Facts, MembershipStep, broker_of, member_id, next_step};
use corelog_controller::metadata::Metadata;
use corelog_controller::moves::{Move, SealTimers};
use corelog_controller::raft::{
    MemberChange, Members, PeerMessage, RaftNode, RaftNodeConfig, ReadProgress, ReplicaId, Role,
    Status,
};
use corelog_controller::state::Outcome;
use corelog_controller::status::ReplicationStatus;
use corelog_controller::supervisor::Supervisor;
use corelog_controller::usage::Usage;
use corelog_controller::{BrokerRecord, Change, Command, LiveCluster, Observed, State, add_lanes};
use corelog_health::report::Fault;
use corelog_log::RecoveryReport;
use corelog_protocol::entry::EntryKind;
use corelog_protocol::ids::BrokerId;
use corelog_replica::LaneReport;
use corelog_step::{Cx, ShardConfig};

use super::bucket::Keeper;
use super::first_start::{Claims, FirstStart};
use super::lane_growth::LaneGrowth;
use super::purges::Purges;
use super::raft_group::{Group, GroupEvent};
use super::registration::{Registration, own_record};
use super::rejoin::Rejoin;
use super::requests::{Requester, Requests};
use super::view_check::{ViewCheck, ViewTicket};

/// Ticks to wait before retrying a failed Raft leadership transfer with the next broker.
const TRANSFER_RETRY_TICKS: u64 = 8;
/// Ticks between attempts to provide lanes for pools (half a second).
const POOL_CHECK_TICKS: u64 = 10;

/// The origin of a proposed command.
#[derive(Debug)]
pub enum Proposer {
    /// Nobody waits for the result. The proposal is retried for as long as it is needed.
    Unattended,
    Requester(Requester),
    /// The lane supervisor, which must be notified if the command is not committed.
    Supervisor(Box<Command>),
}

#[derive(Debug)]
pub struct Controller {
    pub(super) me: BrokerId,
    pub(super) metadata: Metadata,
    pub(super) group: Group<Proposer>,
    pub(super) requests: Requests,
    pub(super) registration: Registration,
    /// Set while this broker is waiting for a snapshot, because it lost its metadata or never had any.
    pub(super) rejoin: Option<Rejoin>,
    /// Set, together with `rejoin`, while this broker has never had metadata.
    pub(super) first_start: Option<FirstStart>,
    pub(super) claims: Claims,
    /// Supervises lanes while this broker is the controller leader. `None` on a standalone broker.
    pub(super) supervisor: Option<Supervisor>,
    /// The brokers' disk reports, collected while this broker is the controller leader.
    usage: Usage,
    pub(super) purges: Purges,
    view_check: ViewCheck,
    /// A copy of the metadata that also includes the topics that are still being created. Used only to place new
    /// topics.
    with_proposed_topics: Option<State>,
    pub(super) lane_growth: LaneGrowth,
    seal_timers: SealTimers,
    pub(super) keeper: Keeper,
    /// Raft ticks since startup.
    ticks: u64,
    /// The last controller leader other than this broker.
    last_leader: Option<BrokerId>,
    /// Whether the Raft membership has changed since the connections to brokers were last checked.
    pub(super) members_changed: bool,
}

/// Work for the shard to do after the Raft group has processed its input.
#[derive(Default)]
pub(super) struct GroupWork {
    pub messages: Vec<PeerMessage>,
    /// Origins of proposals that will not be reported as committed. The flag is true if the proposal is definitely
    /// lost, and false if its outcome is unknown.
    pub dropped: Vec<(Proposer, bool)>,
    /// A follower needs a snapshot, see [`Controller::offer_snapshot`].
    pub wants_snapshot: bool,
    /// The purges that were caused by this process's own proposals.
    pub purges: Vec<Purge>,
}

impl Controller {
    pub fn new(config: &ShardConfig) -> Self {
        let supervisor =
            || Supervisor::new(config.broker, config.detect, config.balance, config.replace_after);
        Self {
            me: config.broker,
            metadata: Metadata::new(config.broker),
            group: Group::default(),
            requests: Requests::new(config.shards, config.life),
            registration: Registration::default(),
            rejoin: None,
            first_start: None,
            claims: Claims::default(),
            supervisor: config.is_clustered().then(supervisor),
            usage: Usage::default(),
            purges: Purges::default(),
            view_check: ViewCheck::new(config.life),
            with_proposed_topics: None,
            lane_growth: LaneGrowth::default(),
            seal_timers: SealTimers::default(),
            keeper: Keeper::default(),
            ticks: 0,
            last_leader: None,
            members_changed: false,
        }
    }

    /// The health fault for a recent purge that has cut a grace period short.
    pub fn purge_fault(&self, now: Monotonic) -> Option<Fault> {
        self.purges.fault(now)
    }

    pub fn is_idle(&self) -> bool {
        self.requests.is_idle() && !self.group.has_proposals()
    }

    /// Whether a client or another shard is waiting for a reply.
    pub fn has_callers(&self) -> bool {
        self.requests.caller_count > 0
    }

    /// Whether all Raft records are durable.
    pub fn is_durable(&self) -> bool {
        self.group.records.are_durable()
    }

    pub fn is_leading(&self) -> bool {
        self.group.is_leading()
    }

    pub fn knows_leader(&self) -> bool {
        self.is_leading() || self.leader_elsewhere().is_some()
    }

    /// Asks a quorum whether the view is current. The caller must then run the Raft group.
    pub fn confirm_view(&mut self) -> ViewTicket {
        self.view_check.request()
    }

    pub fn view_check(&self) -> &ViewCheck {
        &self.view_check
    }

    /// Whether the leader has reported committed commands that this broker has not applied yet.
    pub fn is_behind(&self) -> bool {
        self.group.node().is_some_and(|node| node.read_progress() == ReadProgress::Behind)
    }

    /// Whether the metadata cannot be read or written, in which case this broker sees no further changes.
    pub fn has_failed(&self) -> bool {
        self.metadata.is_failed()
    }

    /// Called when the log of lane 0 has rolled to a new segment.
    pub fn on_segment_rolled(&mut self) {
        self.group.records.on_segment_rolled();
    }

    /// Called when the log of lane 0 has space again.
    pub fn on_room(&mut self) {
        self.group.records.on_room();
    }

    /// The controller leader, if it is another broker and known.
    pub(super) fn leader_elsewhere(&self) -> Option<BrokerId> {
        let leader = self.group.node()?.status().leader?;
        // Every member id is a broker id.
        broker_of(leader).filter(|id| *id != self.me)
    }

    /// Current members of the Raft group. Returns `None` if this broker is not participating, or has not recovered yet.
    pub fn members(&self) -> Option<&Members> {
        self.group.members()
    }

    pub(super) fn is_member(&self, id: BrokerId) -> bool {
        self.members().is_some_and(|members| members.all().contains(&member_id(id)))
    }

    /// The clock for lane supervision, derived from the ticks since startup. A process pause counts as a single tick,
    /// because a paused process receives no messages and would otherwise declare the other brokers unreachable.
    pub(super) fn time(&self) -> Monotonic {
        Monotonic(0) + Nanos(self.ticks.saturating_mul(Nanos::from_millis(GROUP_TICK_MS).0))
    }

    /// Whether the Raft group needs ticks. Always true in a cluster, because even a leader without other members has to
    /// notice a joining broker.
    pub fn wants_ticks(&self) -> bool {
        let is_clustered = self.supervisor.is_some();
        let has_seal = || self.metadata.state().moves().started().any(Move::is_sealed);
        let wants = |node: &RaftNode| is_clustered || node.wants_ticks() || has_seal();
        !self.metadata.is_failed() && self.group.node().is_some_and(wants)
    }

    /// The command that ends a move's seal after its timeout, if one is due and this broker is the leader.
    #[inline]
    pub fn due_unseal(&mut self, now: Monotonic) -> Option<Command> {
        let moves = Some(self.metadata.state().moves()).filter(|moves| !moves.is_empty())?;
        self.seal_timers.next_command(moves, now).filter(|_| self.is_leading())
    }

    /// Sets the brokers that should lead lanes only if no other broker can.
    pub fn set_unfit(&mut self, brokers: &[BrokerId]) {
        let now = self.time();
        if let Some(supervisor) = &mut self.supervisor {
            supervisor.failover.brokers.set_unfit(brokers, now);
        }
    }

    /// Called on each Raft tick.
    pub fn on_tick(&mut self) {
        self.ticks += 1;
        self.group.on_tick();
        self.rejoin.iter_mut().for_each(Rejoin::on_tick);
        self.view_check.on_tick();
        if self.ticks.is_multiple_of(POOL_CHECK_TICKS) {
            self.lane_growth.check_pools_again();
        }
        let (now, me) = (self.time(), self.me);
        let progress = self.group.node().and_then(RaftNode::commit_progress);
        if let (Some(supervisor), Some((committed, members))) = (&mut self.supervisor, progress) {
            let brokers = members.filter_map(|(id, durable)| Some((broker_of(id)?, durable)));
            let others = brokers.filter(|(broker, _)| *broker != me);
            supervisor.failover.on_replicated(committed, others, now);
        }
    }

    /// Replays an entry found by recovery.
    pub fn replay(&mut self, kind: u8, body: &[u8]) {
        if kind == EntryKind::Consensus.to_wire() {
            self.group.replay(body);
        }
    }

    /// Creates the Raft node from the replayed records. If there are none, see `first_start.rs`.
    pub(super) fn end_recovery(
        &mut self,
        config: &ShardConfig,
        report: &RecoveryReport,
        random: Random,
    ) {
        let replay = self.group.take_replay();
        let node = node_config(config);
        let is_corrupt = report.entries_corrupt > 0;
        // If the log lost all its records at an earlier startup, recovery now finds no missing range. The metadata is
        // still incomplete, so this broker must not bootstrap a new group.
        let is_incomplete = report.has_lost_files && replay.salvage().0.is_none();

        // A broker that has forgotten its votes or entries could help to elect a leader that lacks committed entries.
        if (is_corrupt || is_incomplete) && config.may_copy_metadata() {
            tracing::error!(
                "the metadata of this broker is lost or corrupt: it does not vote until the other \
                 brokers have sent theirs"
            );
            self.rejoin = Some(Rejoin::default());
            return self.group.start(RaftNode::join(node, random));
        }
        if is_corrupt || is_incomplete {
            // A missing command may have assigned ids, and a new command could assign the same ids again. So the
            // remaining metadata is served, but can never change.
            self.metadata.fail();
        }

        // After a crash, the term of the first snapshot may be on disk without the snapshot itself.
        let has_no_metadata = replay.salvage().0.is_none() && replay.salvage().1.next().is_none();
        let may_have_others = config.cluster_brokers.len() > 1
            || config.is_clustered() && config.founding_delay > Nanos(0);
        let is_recovered = config.recovered_metadata.is_some();
        if has_no_metadata && may_have_others && !is_recovered && !self.metadata.is_failed() {
            self.first_start = Some(FirstStart::new(config, !config.join && replay.is_empty()));
            self.rejoin = Some(Rejoin::default());
            return self.group.start(RaftNode::join(node, random));
        }

        if replay.is_empty() {
            if let Some(state) = &config.recovered_metadata {
                self.metadata.install(&state.image());
            }
            if !self.metadata.is_failed() {
                match config.join && config.recovered_metadata.is_none() {
                    true => self.group.start(RaftNode::join(node, random)),
                    false => self.found(config, random),
                }
            }
            return;
        }

        match replay.clone().finish() {
            Ok(recovered) if !self.metadata.is_failed() => {
                self.metadata.recover(&recovered);
                if !self.metadata.is_failed() {
                    self.group.start(RaftNode::restart(node, recovered, random));
                }
            }
            _ => self.metadata.salvage(&replay),
        }
    }

    /// Bootstraps a new Raft group with the configured brokers.
    pub(super) fn found(&mut self, config: &ShardConfig, random: Random) {
        (self.first_start, self.rejoin) = (None, None);
        let image = self.metadata.state().image().into();
        self.group.start(RaftNode::bootstrap(
            node_config(config),
            first_members(config),
            image,
            random,
        ));
    }

    /// Processes the Raft group's events: applies committed commands and adds to `work`.
    pub(super) fn run_group(&mut self, work: &mut GroupWork) {
        self.handle_group_events(work);
        // A standalone broker holds the only copy of the metadata, so it needs no view check.
        while self.supervisor.is_some()
            && self.group.node_mut().is_some_and(|node| self.view_check.advance(node))
        {
            self.handle_group_events(work);
        }
    }

    fn handle_group_events(&mut self, work: &mut GroupWork) {
        while let Some(event) = self.group.poll() {
            match event {
                GroupEvent::Send(message) => work.messages.push(message),
                GroupEvent::Committed { command, origin } => {
                    self.on_committed(&command, origin, work)
                }
                GroupEvent::InstallSnapshot(image) => {
                    self.members_changed |= self.metadata.install(&image);
                }
                GroupEvent::MembersChanged => self.members_changed = true,
                GroupEvent::Dropped { origin, is_lost } => work.dropped.push((origin, is_lost)),
                GroupEvent::SnapshotWanted => work.wants_snapshot = true,
                GroupEvent::Status(status) => self.on_status(status),
            }
        }
    }

    fn on_committed(&mut self, command: &[u8], origin: Option<Proposer>, work: &mut GroupWork) {
        let Some((outcome, purges)) = self.metadata.apply(command) else { return };
        // Every broker applies the command, also when it replays its log, but a purge should be announced only once.
        if origin.is_some() {
            work.purges.extend(purges);
        }
        if let Some(Proposer::Requester(requester)) = origin {
            self.requests.on_decided(requester, outcome, self.metadata.state().version());
        }
    }

    /// Called when this broker's role, the leader or the term has changed.
    fn on_status(&mut self, status: Status) {
        tracing::debug!(?status, "controller status");
        self.registration.retry_now();
        self.view_check.repeat();
        let now = self.time();
        self.last_leader = self.leader_elsewhere().or(self.last_leader);
        if let Some(supervisor) = &mut self.supervisor
            && status.role == Role::Leader
        {
            tracing::info!(term = status.term, "became controller leader");
            supervisor.on_elected(now, self.last_leader);
            self.usage = Usage::default();
        }
    }

    /// Offers the current state to followers that need a snapshot.
    pub(super) fn offer_snapshot(&mut self) {
        if let Some(node) = self.group.node_mut() {
            node.offer_snapshot(self.metadata.state().image().into());
        }
    }

    pub(super) fn on_send_failed(&mut self, to: ReplicaId, has_snapshot: bool) {
        let Some(node) = self.group.node_mut() else { return };
        node.on_unreachable(to);
        if has_snapshot {
            node.on_snapshot_sent(to, false);
        }
    }

    /// Builds the command for a change, or returns the result if no command is needed.
    pub(super) fn command_of(&mut self, cx: &Cx<'_>, change: &Change) -> Result<Command, Outcome> {
        let own = own_record(cx.config);
        let command = change.command(self.metadata.state(), Some(self.observed(&own)))?;
        Ok(self.place_behind_proposals(change).unwrap_or(command).at(cx.now.wall))
    }

    pub(super) fn observed<'a>(&'a self, own: &'a BrokerRecord) -> Observed<'a> {
        let cluster = match (&self.supervisor, self.group.members()) {
            (Some(supervisor), Some(members)) => {
                let failover = &supervisor.failover;
                Some(LiveCluster { failover, now: self.time(), members })
            }
            _ => None,
        };
        Observed { usage: &self.usage, own, cluster }
    }

    /// Builds the command for a new topic as if the creations in flight were committed. Otherwise, topics created
    /// concurrently would all pick the same least-loaded lane.
    fn place_behind_proposals(&mut self, change: &Change) -> Option<Command> {
        let lanes = self.metadata.state().lanes().len();
        let lacks_lanes =
            self.with_proposed_topics.as_ref().is_some_and(|copy| copy.lanes().len() < lanes);
        if !self.group.has_proposals() || lacks_lanes {
            self.with_proposed_topics = None;
        }
        if !matches!(change.innermost(), Change::TopicCreate { .. }) {
            return None;
        }
        let state = self.with_proposed_topics.get_or_insert_with(|| self.metadata.state().clone());
        let command = change.command(state, None).ok()?;
        state.apply(&command);
        Some(command)
    }

    /// Whether this broker has been removed from the cluster and then from the Raft group.
    pub(super) fn has_left_group(&self) -> bool {
        let is_removed = self.metadata.state().is_removed(self.me);
        is_removed && self.group.node().is_some() && !self.is_member(self.me)
    }

    /// Status of brokers and replicas, if this broker is the controller leader.
    pub(super) fn replication_status(&self) -> Option<ReplicationStatus> {
        let status = match &self.supervisor {
            Some(_) if !self.is_leading() => return None,
            Some(supervisor) => {
                supervisor.failover.replication_status(self.metadata.state(), self.time())
            }
            None => ReplicationStatus::default(),
        };
        Some(ReplicationStatus {
            usage: self.usage.clone(),
            healing: self.healing_status(),
            ..status
        })
    }

    /// Called when a broker's process has exited.
    pub fn on_broker_exited(&mut self, broker: BrokerId) {
        let now = self.time();
        if let Some(supervisor) = &mut self.supervisor {
            supervisor.failover.on_exited(broker, now);
        }
        if let Some(node) = self.group.node_mut() {
            node.on_peer_exited(member_id(broker));
        }
    }

    /// Called when a message arrives from another broker's controller.
    pub(super) fn on_contact(&mut self, from: BrokerId) {
        let now = self.time();
        if let Some(supervisor) = &mut self.supervisor {
            supervisor.failover.brokers.on_contact(from, now);
        }
    }

    /// Called on the controller leader to handle a lane replica's report. Returns a command to propose.
    pub(super) fn on_lane_report(
        &mut self,
        cx: &Cx<'_>,
        from: BrokerId,
        report: LaneReport,
    ) -> Option<Command> {
        let (now, state) = (self.time(), self.metadata.state());
        match report {
            LaneReport::Reassigned { lane, epoch } => state.lane_reassigned(from, lane, epoch),
            LaneReport::LostOffsetsSkipped { lane, epoch } => {
                state.lost_offsets_skipped(lane, epoch)
            }
            LaneReport::DiskMoveEnded { lane, number, life, is_complete } => {
                state.disk_move_ended(lane, number, life, is_complete)
            }
            LaneReport::Files(usage) => self.usage.on_replica(state, from, usage),
            LaneReport::Deleted(usage) => {
                self.purges.on_report(from, usage);
                None
            }
            LaneReport::Disks(disks) => {
                self.usage.prune(state, from);
                self.usage.on_disks(from, disks);
                self.lane_growth.check_pools_again();
                let purge = self.purges.next_command(cx, state, &self.usage, from);
                purge.or_else(|| self.command_after_disk_report(cx, from))
            }
            report => {
                self.supervisor.as_mut()?.failover.on_report(from, report, now);
                None
            }
        }
    }

    /// Returns a command that relieves a full disk on `broker`. If there is no such command, returns one that assigns
    /// lanes to that broker's idle shards.
    fn command_after_disk_report(&mut self, cx: &Cx<'_>, broker: BrokerId) -> Option<Command> {
        let (state, own) = (self.metadata.state(), own_record(cx.config));
        let record = if cx.config.is_clustered() { state.broker(broker)? } else { &own };
        if let Some(command) = self.usage.relieve_full_disk(state, record) {
            tracing::info!(?command, "moving a replica off a full disk, or for a pool");
            return Some(command);
        }
        let operation = add_lanes::for_idle_shards(state, record)?;
        let command =
            self.command_of(cx, &Change::Operate { operation, check_only: false }).ok()?;
        tracing::info!(%broker, "adding lanes for shards that lead none");
        Some(command)
    }

    /// The commands that are due for lanes, if this broker is the controller leader.
    pub fn due_lane_commands(&mut self) -> Vec<Command> {
        let now = self.time();
        match &mut self.supervisor {
            Some(supervisor) if self.group.is_leading() => {
                supervisor.due_commands(now, self.metadata.state())
            }
            _ => Vec::new(),
        }
    }

    /// Returns a transfer that moves load to another broker, if one is due. Returns `None` while a proposal is in
    /// flight, because the proposal may change the load.
    pub fn next_balancing_transfer(&mut self) -> Option<Command> {
        if !self.is_leading() || self.group.has_proposals() {
            return None;
        }
        let now = self.time();
        self.supervisor.as_mut()?.balance(now, self.metadata.state())
    }

    /// Called when a supervisor command was not proposed, or will never be committed.
    pub fn on_lane_command_dropped(&mut self, command: &Command) {
        // Retry on the next tick, because an immediate attempt would be refused again.
        let next = self.time() + Nanos::from_millis(GROUP_TICK_MS);
        if let Some(supervisor) = &mut self.supervisor {
            supervisor.failover.on_dropped(command, next);
        }
    }

    /// The membership change that is due now, if this broker leads the Raft group.
    pub(super) fn next_members(&self) -> Option<Vec<MemberChange>> {
        if !self.is_leading() || self.metadata.is_failed() || self.group.records.are_waiting() {
            return None;
        }
        let (Some(node), Some(supervisor)) = (self.group.node(), &self.supervisor) else {
            return None;
        };
        let now = self.time();
        let facts = Facts {
            leader: self.me,
            members: node.members(),
            state: self.metadata.state(),
            is_alive: &|id| supervisor.failover.brokers.is_reachable(id, now),
            is_caught_up: &|id| node.is_caught_up(member_id(id)),
        };
        match next_step(&facts) {
            None => self.next_healing_of_votes(&facts),
            Some(MembershipStep::Change(changes)) => Some(changes),
            // A leader that was removed transfers its leadership in the same way as a draining leader. See `successor`.
            Some(MembershipStep::TransferLeadership) => None,
        }
    }

    /// Whether a Raft leadership transfer may be attempted on this tick. Raft abandons a transfer after one election
    /// timeout.
    pub(super) fn is_transfer_tick(&self) -> bool {
        self.ticks.is_multiple_of(TRANSFER_RETRY_TICKS)
    }

    /// The broker that should lead the Raft group next. `is_urgent` means that this broker can no longer lead.
    pub(super) fn successor(&self, is_urgent: bool, unfit: &[BrokerId]) -> Option<ReplicaId> {
        let (node, supervisor) = (self.group.node()?, self.supervisor.as_ref()?);
        let (now, state) = (self.time(), self.metadata.state());
        // Candidates are reachable voters that have every committed entry. A voter with a stalled disk lacks some
        // entries, so it must not be chosen over a draining voter that could lead.
        let could_lead = |id: &BrokerId| {
            let member = member_id(*id);
            let is_able = node.members().is_voter(member) && node.is_caught_up(member);
            *id != self.me && is_able && supervisor.failover.brokers.is_reachable(*id, now)
        };
        let mut others: Vec<BrokerId> =
            state.brokers().map(|broker| broker.id).filter(could_lead).collect();

        // A draining or unfit broker is chosen only as a last resort, when the leader has to step down. In addition, an
        // unfit leader hands over to a draining broker, because an unfit leader is slow or cannot create restore points.
        let is_preferred = |id: &BrokerId| !state.is_draining(*id) && !unfit.contains(id);
        if others.iter().any(is_preferred) {
            others.retain(is_preferred);
        } else if !is_urgent {
            others.retain(|id| unfit.contains(&self.me) && !unfit.contains(id));
        }
        let attempt = self.ticks / TRANSFER_RETRY_TICKS;
        others.get(attempt as usize % others.len().max(1)).copied().map(member_id)
    }
}

/// Initial members of the Raft group: the survivors of a recovery, or otherwise the configured brokers. A standalone
/// broker appears in neither list.
fn first_members(config: &ShardConfig) -> Members {
    let mut ids: Vec<ReplicaId> = match &config.recovered_metadata {
        Some(state) => state.brokers().map(|broker| member_id(broker.id)).collect(),
        None => config.cluster_brokers.iter().map(|(id, _)| member_id(*id)).collect(),
    };
    if ids.is_empty() {
        ids.push(member_id(config.broker));
    }
    Members::of_voters(&ids)
}

/// Heartbeats are sent every 100 ms. The election timeout is 0.6 to 1.1 times `detect`, but at least 200 ms. For
/// example, if `detect` is 500 ms, the timeout is 300 to 550 ms.
fn node_config(config: &ShardConfig) -> RaftNodeConfig {
    let new = RaftNodeConfig::new(member_id(config.broker));
    let ticks = config.detect.as_millis() * 3 / 5 / GROUP_TICK_MS;
    RaftNodeConfig { heartbeat_ticks: 2, election_ticks: ticks.clamp(4, 1_000) as u32, ..new }
}

#[cfg(test)]
mod tests {
    use corelog_controller::TopicSettings;
    use corelog_controller::boot::boot_command;
    use corelog_protocol::ids::{ClusterId, Incarnation, ShardId};

    use super::*;

    fn config() -> ShardConfig {
        ShardConfig::new(ShardId(0), 1, ClusterId(1), Incarnation(1))
    }

    /// The records in lane 0.
    type Disk = Vec<Vec<u8>>;

    fn start(disk: &Disk, is_corrupt: bool) -> Controller {
        let config = config();
        let mut controller = Controller::new(&config);
        disk.iter().for_each(|body| controller.replay(EntryKind::Consensus.to_wire(), body));
        let report =
            RecoveryReport { entries_corrupt: u64::from(is_corrupt), ..RecoveryReport::default() };
        controller.end_recovery(&config, &report, Random::new(1));
        run(&mut controller);
        controller
    }

    fn run(controller: &mut Controller) {
        let mut work = GroupWork::default();
        controller.run_group(&mut work);
        assert!(work.messages.is_empty(), "there is no other member");
    }

    fn write(controller: &mut Controller, disk: &mut Disk) {
        let (last, bodies) = controller.group.records.take_waiting();
        disk.extend(bodies);
        controller.group.node_mut().unwrap().on_durable(last);
        run(controller);
    }

    fn propose(controller: &mut Controller, command: &Command) {
        controller.group.propose(command.encode(), Proposer::Unattended).unwrap();
        run(controller);
    }

    fn create(controller: &mut Controller, disk: &mut Disk, name: &str) {
        let settings = TopicSettings::unlimited(2);
        let command = controller.metadata.state().topic_create(name, settings).unwrap();
        propose(controller, &command);
        assert!(controller.metadata.state().topic(name).is_none(), "not durable yet");
        write(controller, disk);
        assert!(controller.metadata.state().topic(name).is_some());
    }

    /// A standalone broker that has created these topics.
    fn disk_with(topics: &[&str]) -> (Disk, Controller) {
        let mut disk = Disk::new();
        let mut controller = start(&disk, false);
        controller.group.node_mut().unwrap().campaign();
        run(&mut controller);
        write(&mut controller, &mut disk);
        let own = BrokerRecord::for_test(controller.me, 1);
        propose(&mut controller, &boot_command(&[&own], 1, 3));
        write(&mut controller, &mut disk);
        topics.iter().for_each(|name| create(&mut controller, &mut disk, name));
        (disk, controller)
    }

    #[test]
    fn restart_recovers_the_state_from_its_records() {
        let (disk, controller) = disk_with(&["a", "b"]);
        let again = start(&disk, false);
        assert!(!again.metadata.is_failed() && again.group.node().is_some());
        assert_eq!(again.metadata.state(), controller.metadata.state());
    }

    #[test]
    fn interrupted_first_start_begins_again() {
        let (disk, _) = disk_with(&[]);
        for written in 0..disk.len() {
            let controller = start(&disk[..written].to_vec(), false);
            let is_member = !controller.metadata.is_failed() && controller.group.node().is_some();
            assert!(is_member, "{written} records");
            assert_eq!(controller.metadata.state(), &State::default(), "{written} records");
        }
    }

    #[test]
    fn corrupt_metadata_is_served_read_only() {
        let (mut disk, controller) = disk_with(&["b", "c", "d"]);
        let whole = start(&disk, true);
        let is_left = whole.metadata.is_failed() && whole.group.node().is_none();
        assert!(is_left, "what is missing is not known");
        assert_eq!(whole.metadata.state(), controller.metadata.state());
        // The record for topic "c" is second to last.
        disk.remove(disk.len() - 2);
        let damaged = start(&disk, true);
        let state = damaged.metadata.state();
        assert!(damaged.metadata.is_failed() && state.topic("c").is_none());
        assert!(state.topic("b").is_some() && state.topic("d").is_some());
    }
}
