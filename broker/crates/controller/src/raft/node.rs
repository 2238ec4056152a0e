//! One member of the Raft group. It wraps the node of the crate `raft` and adds what the crate leaves to its user:
//! the order of disk and network, members, snapshots, and the origin of each proposal.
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
//! timeouts come from the given random numbers: the crate draws its own from the operating system, and they are
//! replaced before the crate uses them.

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
    /// Election timeout. Each member draws 1 to 2 times this value. A leader without contact to a quorum for this
    /// long steps down. Must exceed `heartbeat_ticks`.
    pub election_ticks: u32,
    /// Bytes of entries per message. A larger entry is sent alone.
    pub message_bytes_max: u64,
    /// Messages with entries in flight to one member.
    pub messages_in_flight_max: usize,
    /// Bytes proposed but not committed. One proposal of any size always fits.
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
    /// Try later: too many uncommitted bytes, a leadership transfer, or another change of members in progress.
    Busy,
    /// The leader cannot remove or demote itself. Transfer the leadership first.
    TransferFirst,
    /// The change does not fit the current members.
    Invalid,
}

/// Number of a record, consecutive from 1 in each life of a `RaftNode`.
pub type RecordNumber = u64;

/// Work that waits until a record and all earlier ones are durable.
struct InFlight {
    number: RecordNumber,
    ready: u64,
    messages: Vec<PeerMessage>,
    snapshot: Option<Snapshot>,
}

/// Records of this member, and the work that waits for them.
struct Disk {
    next_record: RecordNumber,
    /// All records through this one are durable.
    durable: RecordNumber,
    in_flight: VecDeque<InFlight>,
    /// Term and vote of the last hard state record, and the number of that record.
    vote: (u64, u64),
    vote_record: RecordNumber,
    /// Commit index at the start. The changes of members up to it are known to be committed after any restart.
    recovered_commit: u64,
}

/// The election timeout of this member, from the given random numbers.
struct ElectionTimeout {
    random: Random,
    ticks: usize,
    /// Term and role for which the timeout was drawn. Each new one gets another timeout.
    drawn_for: (u64, StateRole),
}

impl ElectionTimeout {
    /// Draws 1 to 2 times `election_ticks`.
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

/// Snapshots that take too long are given up.
#[derive(Default)]
struct SnapshotTimers {
    /// Ticks since a snapshot is in flight, by member.
    in_flight: BTreeMap<u64, u32>,
    /// Ticks since a snapshot was offered.
    offer: u32,
}

struct Proposal {
    index: u64,
    term: u64,
    context: u64,
}

/// A member of the Raft group, see the top of this file.
pub struct RaftNode {
    config: RaftNodeConfig,
    raw: RawNode<Store>,
    timeout: ElectionTimeout,
    disk: Disk,
    proposals: VecDeque<Proposal>,
    outputs: VecDeque<Output>,
    status: Status,
    members: Members,
    /// A proposal has been made that the crate has not processed yet.
    has_proposed: bool,
    /// Set once this member has found that its disk is not the one it had. It then refuses all messages.
    lost_log: Option<Refused>,
    snapshots: SnapshotTimers,
    read: ReadRound,
}

impl RaftNode {
    /// First start of a new group. All first members start with the same members and image. Later members use
    /// [`Self::join`].
    pub fn bootstrap(
        config: RaftNodeConfig,
        members: Members,
        image: Bytes,
        random: Random,
    ) -> Self {
        // The log begins with a snapshot, so that it never exists without its members.
        let snapshot = Snapshot { index: 1, term: 1, members, image };
        let hard = HardState { term: 1, vote: None, commit: 1 };
        let recovered = Recovered { hard, snapshot: Some(snapshot.clone()), log: VecDeque::new() };
        let mut node = Self::restart(config, recovered, random);
        node.record(&Record::Snapshot(snapshot));
        node.record(&Record::HardState(hard));
        node
    }

    /// First start of a member that joins an existing group. The leader sends it everything.
    pub fn join(config: RaftNodeConfig, random: Random) -> Self {
        Self::restart(config, Recovered::default(), random)
    }

    /// Continues from the replayed records. The state starts as the image of the recovered snapshot; commands
    /// committed after it arrive as [`Output::Committed`].
    ///
    /// # Panics
    /// If the recovered members or the config are invalid.
    pub fn restart(config: RaftNodeConfig, mut recovered: Recovered, random: Random) -> Self {
        let snapshot = recovered.snapshot.take();
        let members = snapshot.as_ref().map(|snapshot| snapshot.members.clone());
        assert!(members.as_ref().is_none_or(Members::is_valid));
        let members = members.unwrap_or_default();
        let base = snapshot.map_or((0, 0), |snapshot| (snapshot.index, snapshot.term));

        let mut hard = recovered.hard;
        let changes_members = |entry: &LogEntry| matches!(entry.payload, Payload::Members(_));
        if members.is_only_voter(config.id) && !recovered.log.iter().any(changes_members) {
            // Entries that are durable on the only voter are committed. No election is needed to know that.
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

    pub fn id(&self) -> ReplicaId {
        self.config.id
    }

    pub fn status(&self) -> Status {
        self.status
    }

    /// Members after the last committed entry that was reported.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// All entries through this index were reported as committed, or are in the image of the state.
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

    /// True if this member leads and a follower has made more entries durable than this member itself.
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

    /// True if the member has every committed entry, as far as this leader knows. False for non-members, and on
    /// followers.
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

    /// False for a leader without other members: it needs no ticks.
    pub fn wants_ticks(&self) -> bool {
        self.status.role != Role::Leader || !self.members.is_alone(self.config.id)
    }

    /// Returns the next output, in order. Callers poll until `None` after every other call.
    pub fn poll(&mut self) -> Option<Output> {
        self.flush_proposals();
        self.outputs.pop_front()
    }

    /// One tick has passed. Ticks have a fixed length.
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

    /// Starts an election now. The only voter of a group wins at once.
    pub fn campaign(&mut self) {
        self.flush_proposals();
        if self.lost_log.is_none() && self.may_campaign() && self.raw.raft.promotable() {
            // Refused only during a change of members. A later tick tries again.
            _ = self.raw.campaign();
        }
        self.pump();
    }

    /// The process of a member has exited. If it led, the first of the remaining voters starts an election, as after
    /// a leadership transfer: voters grant that even if they had contact with a leader recently. The other voters
    /// keep their timeouts, so there is no competition, and one of them takes over if the first cannot lead.
    pub fn on_peer_exited(&mut self, peer: ReplicaId) {
        self.flush_proposals();
        let first = self.members.voters.iter().find(|voter| **voter != peer);
        let is_due = self.raw.raft.leader_id == peer.0 && first == Some(&self.config.id);
        if is_due && self.lost_log.is_none() && self.may_campaign() {
            let (to, term) = (self.config.id, self.raw.raft.term);
            let message = PeerMessage { from: peer, to, term, body: PeerBody::TimeoutNow };
            // Refused only on members that may not vote.
            _ = self.raw.step(convert::message_to_crate(&message));
        }
        self.pump();
    }

    /// Proposes a non-empty command. `context` returns with its output.
    pub fn propose(&mut self, command: Vec<u8>, context: u64) -> Result<(), ProposeError> {
        assert!(!command.is_empty());
        self.check_leads()?;
        self.raw.propose(Vec::new(), command).map_err(|_| ProposeError::Busy)?;
        self.on_proposed(context);
        Ok(())
    }

    /// Changes the members: one step directly, several through a joint majority. `context` returns with the output,
    /// as for a command.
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

        // The change is tried here first. Once it is committed, every member has to apply it.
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

    /// Transfers the leadership to a voter. Gives up after one election timeout.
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

    /// Handles a message of another member. A refused message changes nothing. After `Refused::LostLog` all messages
    /// are refused.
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

    /// Forgets the progress of a member, so that it gets a snapshot of the present state. Every log begins with a
    /// snapshot, so no leader has the entry with index 1.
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

    /// A message could not be sent. The receiver is probed for its log end before it gets more entries.
    pub fn on_unreachable(&mut self, peer: ReplicaId) {
        self.flush_proposals();
        self.raw.report_unreachable(peer.0);
        self.pump();
    }

    /// Reports whether a snapshot has arrived. Without a report it counts as lost after a while.
    pub fn on_snapshot_sent(&mut self, peer: ReplicaId, has_arrived: bool) {
        self.flush_proposals();
        self.snapshots.in_flight.remove(&peer.0);
        let status = if has_arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(peer.0, status);
        self.pump();
    }

    /// All records through this number are durable.
    pub fn on_durable(&mut self, through: RecordNumber) {
        assert!(through < self.disk.next_record);
        self.flush_proposals();
        self.disk.durable = self.disk.durable.max(through);
        self.pump();
    }

    /// Provides an image of the state as of [`Self::applied`], in response to [`Output::SnapshotWanted`].
    ///
    /// # Panics
    /// If outputs have not been polled: the image would be too old.
    pub fn offer_snapshot(&mut self, image: Bytes) {
        assert!(self.outputs.is_empty() && !self.has_proposed);
        if let Some(snapshot) = self.snapshot_of(image) {
            self.raw.mut_store().offer(Some(convert::snapshot_to_crate(&snapshot)));
            self.snapshots.offer = 0;
        }
    }

    /// Size of the first record of a [`Self::checkpoint`] with an image of so many bytes.
    pub fn snapshot_record_bytes(&self, image: usize) -> usize {
        let snapshot = self.snapshot_of(Bytes::new());
        snapshot.map_or(0, |snapshot| Record::Snapshot(snapshot).encode().len()) + image
    }

    /// Writes a checkpoint: a snapshot with this image as of [`Self::applied`], then all entries behind it. Returns
    /// the first and the last of its records. Once the last one is durable, records before the first are no longer
    /// needed. `None`: not possible now.
    ///
    /// # Panics
    /// If outputs have not been polled: the image would be too old.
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

    /// This member must not start an election while its own log is uncertain: a snapshot is not durable yet, or, if
    /// it is the only voter, any record.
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
        // The crate ends a joint majority when the change is applied. If the leader has changed before, the new one
        // has to do it.
        if self.members.is_joint() && !self.raw.raft.has_pending_conf() {
            let leave = convert::changes_to_crate(&[]);
            _ = self.raw.propose_conf_change(convert::changes_to_context(&[]), leave);
        }

        // The crate sends a member nothing while its snapshot is in flight. A lost one must therefore be reported as
        // failed.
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

        // A member that has lost its log answers no heartbeats, which would make the crate send the snapshot.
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
