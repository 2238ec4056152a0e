//! One member of the Raft group. It wraps a node from the `raft` crate and does the work that the crate leaves to the
//! application: it holds messages until the disk writes they depend on are durable, manages membership and snapshots,
//! and tracks where each proposal came from.
//!
//! ```text
//! tick, message, proposal ─►  crate  ─► records (numbered) ─► disk ─► on_durable(n) ─┐
//!                              │ ▲                                                  │
//!                              │ └───────────── what waited for record n ◄──────────┘
//!                              ├─► messages of a leader: at once, if its term is durable
//!                              ├─► all others (votes, acks): once all earlier records are durable
//!                              └─► committed entries: durable here, and on a quorum
//! ```
//! Several records may be in flight to the disk, and nothing here waits for them. Time arrives as ticks. Election
//! timeouts come from the caller's random number generator. The crate draws its own timeouts from the operating
//! system's generator, but this module overwrites them before the crate uses them.

mod read_index;
mod ready;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use corelog_base::io::random::Random;
use corelog_base::planted::{Bug, is_planted};
use raft::{ProgressState, RawNode, SnapshotStatus, StateRole};
pub use read_index::ReadProgress;
use read_index::ReadRound;
use slog::{Discard, Logger, o};

use super::convert;
use super::entry::{LogEntry, Payload, Snapshot};
use super::guard::{LocalState, Refused};
use super::members::{MEMBERS_MAX, MemberChange, Members, ReplicaId};
use super::message::{PeerBody, PeerMessage};
use super::output::{Output, Role, Status};
use super::record::{HardState, Record};
use super::replay::Recovered;
use super::store::Store;

/// Settings of a member. Times are in ticks.
#[derive(Clone, Copy, Debug)]
pub struct RaftNodeConfig {
    pub id: ReplicaId,
    pub heartbeat_ticks: u32,
    /// Base election timeout. Each member picks a random timeout of 1 to 2 times this value. A leader that has not
    /// heard from a quorum for this long steps down. Must exceed `heartbeat_ticks`.
    pub election_ticks: u32,
    /// Maximum bytes of entries per message. A larger entry is sent alone.
    pub message_bytes_max: u64,
    /// Maximum number of append messages in flight to one member.
    pub messages_in_flight_max: usize,
    /// Limit on bytes proposed but not yet committed. A single proposal of any size is always allowed.
    pub uncommitted_bytes_max: u64,
}

impl RaftNodeConfig {
    pub fn new(id: ReplicaId) -> Self {
        Self {
            id,
            heartbeat_ticks: 2,
            election_ticks: 10,
            message_bytes_max: 256 << 10,
            messages_in_flight_max: 64,
            uncommitted_bytes_max: 8 << 20,
        }
    }
}

/// Why a proposal was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposeError {
    NotLeader {
        leader: Option<ReplicaId>,
    },
    /// Retry later: there are too many uncommitted bytes, or a leadership transfer or another membership change is in
    /// progress.
    Busy,
    /// The leader cannot remove or demote itself. Transfer the leadership first.
    TransferFirst,
    /// The change is not valid for the current membership.
    Invalid,
}

/// A record's sequence number. Each `RaftNode` instance counts consecutively from 1.
pub type RecordNumber = u64;

/// Work that waits until a record and all earlier ones are durable.
struct InFlight {
    number: RecordNumber,
    ready: u64,
    messages: Vec<PeerMessage>,
    snapshot: Option<Snapshot>,
}

/// Tracks this member's disk writes and the work that waits for them.
struct Disk {
    next_record: RecordNumber,
    /// All records up to and including this one are durable.
    durable: RecordNumber,
    in_flight: VecDeque<InFlight>,
    /// The term and vote in the last hard state record, together with that record's number.
    vote: (u64, u64),
    vote_record: RecordNumber,
    /// The commit index at startup. It was read from disk, so membership changes up to this index need no new hard
    /// state record.
    recovered_commit: u64,
}

/// This member's randomized election timeout, drawn from the caller's generator.
struct ElectionTimeout {
    random: Random,
    ticks: usize,
    /// The term and role for which the timeout was drawn. A new timeout is drawn when either changes.
    drawn_for: (u64, StateRole),
}

impl ElectionTimeout {
    /// Draws a timeout of 1 to 2 times `election_ticks`.
    fn new(mut random: Random, election_ticks: u32, term: u64) -> Self {
        let ticks = Self::draw(&mut random, election_ticks);
        Self { random, ticks, drawn_for: (term, StateRole::Follower) }
    }

    fn draw(random: &mut Random, election_ticks: u32) -> usize {
        let ticks = u64::from(election_ticks);
        (ticks + random.below(ticks)) as usize
    }

    fn on_status(&mut self, term: u64, role: StateRole, election_ticks: u32) {
        if self.drawn_for != (term, role) {
            self.drawn_for = (term, role);
            self.ticks = Self::draw(&mut self.random, election_ticks);
        }
    }
}

/// Timers for abandoning snapshots that take too long.
#[derive(Default)]
struct SnapshotTimers {
    /// For each member with a snapshot in flight, the ticks since it was sent.
    in_flight: BTreeMap<u64, u32>,
    /// Ticks since a snapshot was offered.
    offer: u32,
}

struct Proposal {
    index: u64,
    term: u64,
    context: u64,
}

/// A member of the Raft group. See the module documentation.
pub struct RaftNode {
    config: RaftNodeConfig,
    raw: RawNode<Store>,
    timeout: ElectionTimeout,
    disk: Disk,
    proposals: VecDeque<Proposal>,
    outputs: VecDeque<Output>,
    status: Status,
    members: Members,
    /// Whether a proposal has been made that the crate has not processed yet.
    has_proposed: bool,
    /// Set once this member detects that it no longer has its original disk. From then on it rejects all messages.
    lost_log: Option<Refused>,
    snapshots: SnapshotTimers,
    read: ReadRound,
}

impl RaftNode {
    /// Creates a founding member of a new group. All founding members must start with the same membership and
    /// serialized state. A member that is added later uses [`Self::join`].
    pub fn bootstrap(
        config: RaftNodeConfig,
        members: Members,
        image: Bytes,
        random: Random,
    ) -> Self {
        // The log begins with a snapshot, so that every log has a membership.
        let snapshot = Snapshot { index: 1, term: 1, members, image };
        let hard = HardState { term: 1, vote: None, commit: 1 };
        let recovered = Recovered { hard, snapshot: Some(snapshot.clone()), log: VecDeque::new() };
        let mut node = Self::restart(config, recovered, random);
        node.record(&Record::Snapshot(snapshot));
        node.record(&Record::HardState(hard));
        node
    }

    /// Creates a new member that joins an existing group. The leader sends it the entire state.
    pub fn join(config: RaftNodeConfig, random: Random) -> Self {
        Self::restart(config, Recovered::default(), random)
    }

    /// Resumes from the replayed records. The state machine starts from the recovered snapshot, and receives each later
    /// committed command as [`Output::Committed`].
    ///
    /// # Panics
    /// If the recovered membership or the config is invalid.
    pub fn restart(config: RaftNodeConfig, mut recovered: Recovered, random: Random) -> Self {
        let snapshot = recovered.snapshot.take();
        let members = snapshot.as_ref().map(|snapshot| snapshot.members.clone());
        assert!(members.as_ref().is_none_or(Members::is_valid));
        let members = members.unwrap_or_default();
        let base = snapshot.map_or((0, 0), |snapshot| (snapshot.index, snapshot.term));

        let mut hard = recovered.hard;
        let changes_members = |entry: &LogEntry| matches!(entry.payload, Payload::Members(_));
        if members.is_only_voter(config.id) && !recovered.log.iter().any(changes_members) {
            // On a sole voter, every durable entry is committed, so the commit index is known without an election.
            hard.commit = base.0 + recovered.log.len() as u64;
        }

        let raw_hard = convert::hard_to_crate(&hard);
        let mut store = Store::new(raw_hard, convert::members_to_crate(&members), base);
        let entries: Vec<_> = recovered.log.iter().map(convert::entry_to_crate).collect();
        store.append(&entries);

        let raft_config = raft::Config {
            id: config.id.0,
            election_tick: config.election_ticks as usize,
            heartbeat_tick: config.heartbeat_ticks as usize,
            applied: base.0,
            max_size_per_msg: config.message_bytes_max,
            max_inflight_msgs: config.messages_in_flight_max,
            check_quorum: true,
            pre_vote: true,
            batch_append: true,
            max_uncommitted_size: config.uncommitted_bytes_max,
            ..raft::Config::default()
        };
        let raw = RawNode::new(&raft_config, store, &Logger::root(Discard, o!()))
            .expect("the config is ours and the state was checked");

        let timeout = ElectionTimeout::new(random, config.election_ticks, hard.term);
        let disk = Disk {
            next_record: 1,
            durable: 0,
            in_flight: VecDeque::new(),
            vote: (hard.term, hard.vote.map_or(0, |id| id.0)),
            vote_record: 0,
            recovered_commit: hard.commit,
        };
        let mut node = Self {
            config,
            raw,
            timeout,
            disk,
            proposals: VecDeque::new(),
            outputs: VecDeque::new(),
            status: Status { role: Role::Follower, leader: None, term: hard.term },
            members,
            has_proposed: false,
            lost_log: None,
            snapshots: SnapshotTimers::default(),
            read: ReadRound::default(),
        };
        node.pump();
        node
    }

    pub fn status(&self) -> Status {
        self.status
    }

    /// The membership as of the last committed entry that was reported.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Every entry up to and including this index has been reported as committed or is covered by the snapshot.
    pub fn applied(&self) -> u64 {
        self.raw.raft.raft_log.applied
    }

    /// Index of the last entry, durable or not.
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Term of an entry, if it is still in memory.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.raw.raft.raft_log.term(index).ok().filter(|&term| term > 0)
    }

    /// Whether this member is the leader, and some follower has more durable entries than the leader.
    pub fn is_behind_followers(&self) -> bool {
        let id = self.config.id.0;
        let progress = self.raw.raft.prs();
        let own = progress.get(id).map_or(0, |own| own.matched);
        self.raw.raft.state == StateRole::Leader
            && progress.iter().any(|(other, progress)| *other != id && progress.matched > own)
    }

    /// True while this new member waits for a leader to send it the log.
    pub fn is_joining(&self) -> bool {
        self.members.voters.is_empty()
    }

    /// Whether member `id` has every committed entry, as far as this leader knows. Always false if `id` is not a
    /// member, or when called on a follower.
    pub fn is_caught_up(&self, id: ReplicaId) -> bool {
        let raft = &self.raw.raft;
        let progress = raft.prs().get(id.0).filter(|_| raft.state == StateRole::Leader);
        progress.is_some_and(|progress| progress.matched >= raft.raft_log.committed)
    }

    /// Commit index, and the durable index of each member as far as this leader knows. `None` on followers.
    pub fn commit_progress(&self) -> Option<(u64, impl Iterator<Item = (ReplicaId, u64)>)> {
        let raft = &self.raw.raft;
        let members = raft.prs().iter().map(|(id, progress)| (ReplicaId(*id), progress.matched));
        (raft.state == StateRole::Leader).then_some((raft.raft_log.committed, members))
    }

    /// Returns false for a leader with no other members, which needs no ticks.
    pub fn wants_ticks(&self) -> bool {
        self.status.role != Role::Leader || !self.members.is_alone(self.config.id)
    }

    /// Returns the next output, in order. After calling any other method, the caller must poll until this returns
    /// `None`.
    pub fn poll(&mut self) -> Option<Output> {
        self.flush_proposals();
        self.outputs.pop_front()
    }

    /// Advances time by one tick. Ticks have a fixed length.
    pub fn tick(&mut self) {
        self.flush_proposals();
        let is_leader = self.raw.raft.state == StateRole::Leader;
        if self.lost_log.is_some() || (!is_leader && !self.may_campaign()) {
            return;
        }
        self.raw.raft.set_randomized_election_timeout(self.timeout.ticks);
        self.raw.tick();
        if self.raw.raft.state == StateRole::Leader {
            self.tick_leader();
        }
        self.pump();
    }

    /// Starts an election now. A sole voter wins immediately.
    pub fn campaign(&mut self) {
        self.flush_proposals();
        if self.lost_log.is_none() && self.may_campaign() && self.raw.raft.promotable() {
            // This fails only during a membership change. A later tick retries.
            _ = self.raw.campaign();
        }
        self.pump();
    }

    /// Called when a member's process has exited. If that member was the leader, the first remaining voter starts an
    /// election. As in a leadership transfer, the other voters grant their votes even if they recently heard from a
    /// leader. They keep their normal timeouts, so they do not compete with the first voter, but one of them takes over
    /// if it cannot win.
    pub fn on_peer_exited(&mut self, peer: ReplicaId) {
        self.flush_proposals();
        let first = self.members.voters.iter().find(|voter| **voter != peer);
        let is_due = self.raw.raft.leader_id == peer.0 && first == Some(&self.config.id);
        if is_due && self.lost_log.is_none() && self.may_campaign() {
            let (to, term) = (self.config.id, self.raw.raft.term);
            let message = PeerMessage { from: peer, to, term, body: PeerBody::TimeoutNow };
            // This fails only on non-voting members.
            _ = self.raw.step(convert::message_to_crate(&message));
        }
        self.pump();
    }

    /// Proposes a non-empty command. `context` is returned in the resulting output.
    pub fn propose(&mut self, command: Vec<u8>, context: u64) -> Result<(), ProposeError> {
        assert!(!command.is_empty());
        self.check_leads()?;
        self.raw.propose(Vec::new(), command).map_err(|_| ProposeError::Busy)?;
        self.on_proposed(context);
        Ok(())
    }

    /// Proposes a membership change. A single change is applied directly, whereas multiple changes go through joint
    /// consensus. `context` is returned in the resulting output, as for a command.
    pub fn change_members(
        &mut self,
        changes: &[MemberChange],
        context: u64,
    ) -> Result<(), ProposeError> {
        self.check_leads()?;
        let raft = &self.raw.raft;
        if raft.has_pending_conf() || self.members.is_joint() {
            return Err(ProposeError::Busy);
        }

        let demotes_self = |change: &MemberChange| match *change {
            MemberChange::AddLearner(id) | MemberChange::Remove(id) => id == self.config.id,
            MemberChange::AddVoter(_) => false,
        };
        if changes.iter().any(demotes_self) {
            return Err(ProposeError::TransferFirst);
        }

        // Do a dry run first, because every member must be able to apply the change once it is committed.
        let conf_change = convert::changes_to_crate(changes);
        let mut changer = raft::Changer::new(raft.prs());
        let changed = match conf_change.enter_joint() {
            Some(auto_leave) => changer.enter_joint(auto_leave, &conf_change.changes),
            None => changer.simple(&conf_change.changes),
        };
        let is_too_many = self.members.all().len() + changes.len() > MEMBERS_MAX;
        if changes.is_empty() || changed.is_err() || is_too_many {
            return Err(ProposeError::Invalid);
        }

        let encoded = convert::changes_to_context(changes);
        self.raw.propose_conf_change(encoded, conf_change).map_err(|_| ProposeError::Busy)?;
        self.on_proposed(context);
        Ok(())
    }

    /// Transfers leadership to a voter. The attempt times out after one election timeout.
    pub fn transfer_leader(&mut self, to: ReplicaId) -> Result<(), ProposeError> {
        self.check_leads()?;
        if !self.members.is_voter(to) || to == self.config.id {
            return Err(ProposeError::Invalid);
        }
        self.flush_proposals();
        self.raw.transfer_leader(to.0);
        self.pump();
        Ok(())
    }

    /// Handles a message from another member. A rejected message changes nothing. After `Refused::LostLog`, all
    /// messages are rejected.
    pub fn on_message(&mut self, message: &PeerMessage) -> Result<(), Refused> {
        if let Some(lost_log) = self.lost_log {
            return Err(lost_log);
        }

        self.flush_proposals();
        let state = LocalState {
            id: self.config.id,
            term: self.raw.raft.term,
            last_index: self.last_index(),
            is_leader: self.raw.raft.state == StateRole::Leader,
            may_campaign: self.may_campaign(),
        };
        if let Err(refused) = state.check(message) {
            if matches!(refused, Refused::LostLog { .. }) {
                self.lost_log = Some(refused);
            }
            return Err(refused);
        }

        if message.body == PeerBody::LogLost {
            self.on_log_lost(message.from);
            return Ok(());
        }
        if let PeerBody::ReadIndex { round } = message.body {
            self.on_read_index(message.from, round);
            return Ok(());
        }
        if let PeerBody::ReadIndexReply { round, index } = message.body {
            self.on_read_index_reply(message.from, message.term, round, index);
            return Ok(());
        }

        let stepped = self.raw.step(convert::message_to_crate(message));
        self.pump();
        stepped.map_err(|_| Refused::UnknownSender { from: message.from })
    }

    /// Resets a member's progress to index 1, so that the member is sent a snapshot of the current state. Every log
    /// begins with a snapshot at index 1, so a leader never has an entry at that index to send instead.
    fn on_log_lost(&mut self, member: ReplicaId) {
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Leader {
            return;
        }
        let Some(progress) = raft.mut_prs().get_mut(member.0) else { return };
        progress.matched = 0;
        progress.become_probe();
        progress.next_idx = 1;
        progress.recent_active = true;
        self.raw.mut_store().offer(None);
        self.raw.raft.send_append(member.0);
        self.pump();
    }

    /// Called when a message could not be sent. Before sending more entries, the leader probes the peer to find where
    /// the peer's log ends.
    pub fn on_unreachable(&mut self, peer: ReplicaId) {
        self.flush_proposals();
        self.raw.report_unreachable(peer.0);
        self.pump();
    }

    /// Reports whether a snapshot was delivered. Without a report, the snapshot eventually counts as lost.
    pub fn on_snapshot_sent(&mut self, peer: ReplicaId, has_arrived: bool) {
        self.flush_proposals();
        self.snapshots.in_flight.remove(&peer.0);
        let status = if has_arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(peer.0, status);
        self.pump();
    }

    /// Called when all records up to and including this number are durable.
    pub fn on_durable(&mut self, through: RecordNumber) {
        assert!(through < self.disk.next_record);
        self.flush_proposals();
        self.disk.durable = self.disk.durable.max(through);
        self.pump();
    }

    /// Provides the serialized state as of [`Self::applied`], in response to [`Output::SnapshotWanted`].
    ///
    /// # Panics
    /// If there are unpolled outputs. The state would be stale in that case.
    pub fn offer_snapshot(&mut self, image: Bytes) {
        assert!(self.outputs.is_empty() && !self.has_proposed);
        if let Some(snapshot) = self.snapshot_of(image) {
            self.raw.mut_store().offer(Some(convert::snapshot_to_crate(&snapshot)));
            self.snapshots.offer = 0;
        }
    }

    /// The size of the first record of a [`Self::checkpoint`], given the size of the serialized state in bytes.
    pub fn snapshot_record_bytes(&self, image: usize) -> usize {
        let snapshot = self.snapshot_of(Bytes::new());
        snapshot.map_or(0, |snapshot| Record::Snapshot(snapshot).encode().len()) + image
    }

    /// Writes a checkpoint: a snapshot of the given state as of [`Self::applied`], followed by all later entries.
    /// Returns the numbers of its first and last records, or `None` if a checkpoint is not possible right now. Once the
    /// last record is durable, the records before the first are no longer needed.
    ///
    /// # Panics
    /// If there are unpolled outputs. The state would be stale in that case.
    pub fn checkpoint(&mut self, image: Bytes) -> Option<(RecordNumber, RecordNumber)> {
        assert!(self.outputs.is_empty() && !self.has_proposed);
        if self.is_installing() {
            return None;
        }

        let snapshot = self.snapshot_of(image)?;
        let applied = snapshot.index;
        let first = self.record(&Record::Snapshot(snapshot));
        let hard = convert::hard_from_crate(&self.raw.raft.hard_state());
        let mut last = self.record(&Record::HardState(hard));

        let behind: Vec<LogEntry> =
            self.raw.store().since(applied).map(convert::entry_from_crate).collect();
        for entry in behind {
            if is_planted(Bug::CheckpointForgetsTail) {
                break;
            }
            last = self.record(&Record::Entry { commit: hard.commit, entry });
        }

        self.raw.mut_store().compact(applied);
        Some((first, last))
    }

    fn snapshot_of(&self, image: Bytes) -> Option<Snapshot> {
        let index = self.applied();
        let term = self.term_at(index)?;
        Some(Snapshot { index, term, members: self.members.clone(), image })
    }

    fn check_leads(&self) -> Result<(), ProposeError> {
        if self.raw.raft.state != StateRole::Leader {
            return Err(ProposeError::NotLeader { leader: self.status.leader });
        }
        if self.raw.raft.lead_transferee.is_some() {
            return Err(ProposeError::Busy);
        }
        Ok(())
    }

    fn on_proposed(&mut self, context: u64) {
        let (index, term) = (self.last_index(), self.raw.raft.term);
        self.proposals.push_back(Proposal { index, term, context });
        self.has_proposed = true;
    }

    /// A member must not start an election while its own log is uncertain, that is, while a snapshot is not yet
    /// durable. A sole voter must wait until all of its records are durable.
    fn may_campaign(&self) -> bool {
        let alone = [self.config.id];
        let decides_alone = self.members.voters == alone
            && (!self.members.is_joint() || self.members.voters_outgoing == alone);
        !self.is_installing() && (!decides_alone || self.disk.in_flight.is_empty())
    }

    fn is_installing(&self) -> bool {
        self.disk.in_flight.iter().any(|waiting| waiting.snapshot.is_some())
    }

    fn tick_leader(&mut self) {
        // When the crate applies a membership change, it proposes leaving joint consensus. If the leader changed before
        // that point, the new leader has to make the proposal here.
        if self.members.is_joint() && !self.raw.raft.has_pending_conf() {
            let leave = convert::changes_to_crate(&[]);
            _ = self.raw.propose_conf_change(convert::changes_to_context(&[]), leave);
        }

        // While a snapshot is in flight to a member, the crate sends nothing else to that member. A lost snapshot must
        // therefore be reported as failed.
        let receiving: Vec<u64> = (self.raw.raft.prs().iter())
            .filter(|(_, progress)| progress.state == ProgressState::Snapshot)
            .map(|(id, _)| *id)
            .collect();
        self.snapshots.in_flight.retain(|id, _| receiving.contains(id));
        for id in &receiving {
            let ticks = self.snapshots.in_flight.entry(*id).or_default();
            *ticks += 1;
            if *ticks > 10 * self.config.election_ticks {
                self.snapshots.in_flight.remove(id);
                self.raw.report_snapshot(*id, SnapshotStatus::Failure);
            }
        }

        // Send the snapshot explicitly. The crate normally sends it after receiving a heartbeat reply, but a member
        // that has lost its log does not reply to heartbeats.
        let is_empty = |(_, progress): &(&u64, &raft::Progress)| progress.next_idx == 1;
        let empty: Vec<u64> =
            self.raw.raft.prs().iter().filter(is_empty).map(|(id, _)| *id).collect();
        for id in empty {
            self.raw.raft.send_append(id);
        }

        self.snapshots.offer += 1;
        if receiving.is_empty()
            && self.snapshots.offer > 4 * self.config.election_ticks
            && self.raw.store().has_offer()
        {
            self.raw.mut_store().offer(None);
        }
    }

    fn flush_proposals(&mut self) {
        if self.has_proposed {
            self.pump();
        }
    }

    fn record(&mut self, record: &Record) -> RecordNumber {
        let number = self.disk.next_record;
        self.disk.next_record += 1;
        self.outputs.push_back(Output::Append { number, body: record.encode() });
        number
    }
}

impl std::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftNode")
            .field("id", &self.config.id)
            .field("status", &self.status)
            .field("members", &self.members)
            .field("applied", &self.applied())
            .finish_non_exhaustive()
    }
}
