//! The state of one group. Only [`Group::apply`] changes its durable values, so replaying the records reproduces the
//! same group. Targets and deadlines are not durable: a new coordinator derives them again. The classic part writes its
//! own records, see `classic/image.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_base::account::{Account, Charge};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{PartitionId, ProducerId, TopicId};
use corelog_protocol::message::{CommittedOffset, Subscription};

use super::ConnectionId;
use super::classic::Classic;
use super::coverage::{Coverage, Subscribed};
use super::expiry::LeftTopics;
use super::record::{Header, Ownership, Record, Registration};
use super::selection::{Pause, SelectionId, Selections};
use super::setbacks::{Removal, Setbacks};
use super::share::AssignmentDigest;
use super::subscriptions::Subscriptions;

/// Estimated heap bytes of a group and of the items in it. The estimates include map nodes but exclude strings.
pub const GROUP_BYTES: usize = 1_024;
pub const MEMBER_BYTES: usize = 656;
pub const OWNERSHIP_BYTES: usize = 32;
pub const OFFSET_BYTES: usize = 120;
pub const SHARE_TOPIC_BYTES: usize = 32;

#[derive(Debug)]
pub struct Group {
    pub name: Arc<str>,
    pub header: Header,
    /// The account stored in the group's records.
    pub stored_account: Account,
    /// The memory that is charged to the group's account; see `room`. `None` only if the group was deleted or never
    /// written.
    pub charge: Option<Charge>,
    pub members: BTreeMap<Arc<str>, Box<Member>>,
    pub subscriptions: Subscriptions,
    pub selections: Selections,
    /// The partitions that the members subscribe to, as of the last rebalance. In a classic group, the value is as of
    /// the last count.
    pub subscribed: Subscribed,
    /// The heap bytes of all members' targets at the time they were computed.
    pub target_bytes: usize,
    pub coverage: Coverage,
    /// Why the selections or the targets are out of date, if they are.
    pub pause: Option<Pause>,
    /// Whether the group is in its coordinator's queue for a slice of work.
    pub is_waiting: bool,
    /// The state of the classic protocol. It can have members only while `members` is empty.
    pub classic: Classic,
    pub offsets: BTreeMap<PartitionId, Arc<CommittedOffset>>,
    /// Estimated heap usage of `offsets` in bytes.
    pub offsets_bytes: usize,
    /// The partitions whose offset has a range of skipped records.
    pub skipping: BTreeSet<PartitionId>,
    /// The offsets of unfinished transactions.
    pub staged: BTreeMap<(PartitionId, ProducerId), Arc<CommittedOffset>>,
    /// The topics on which a share group may have queues.
    pub share_topics: BTreeSet<TopicId>,
    pub rebalance: Rebalance,
    /// When the rebalance began or a partition last moved. `None` if no rebalance is running.
    pub progress_at: Option<Monotonic>,
    /// The metadata's `deletion_version` when the group last dropped its offsets for purged topics.
    pub deletion_version: usize,
    /// A lower bound on all members' deadlines. `None` if the group had no members at the last check.
    pub deadline_min: Option<Monotonic>,
    pub setbacks: Setbacks,
    pub left_topics: LeftTopics,
    /// Estimated heap usage of this group in bytes, excluding the parts that [`Self::total_bytes`] adds.
    pub bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rebalance {
    /// The targets must be computed again.
    Due,
    /// Members are moving to their targets.
    Running,
    Done,
}

#[derive(Debug, Default)]
pub struct Member {
    pub registration: Arc<Registration>,
    pub owned: BTreeMap<PartitionId, Ownership>,
    /// The partitions that a KIP-848 member gained in its current epoch. After a snapshot is replayed, the set contains
    /// all of the member's partitions.
    gained: BTreeSet<PartitionId>,
    /// The partitions that the member will own after the rebalance, ascending.
    pub target: Vec<PartitionId>,
    /// When the next heartbeat becomes overdue. `None` if it is already overdue, in which case unassigned partitions go
    /// to other members.
    pub late_at: Option<Monotonic>,
    pub session_deadline: Monotonic,
    /// The deadline by which the member must release its revoked partitions. If it misses the deadline, it is removed.
    pub revoke_deadline: Option<Monotonic>,
    /// When the member's current run of stale-epoch heartbeats began.
    pub outdated_since: Option<Monotonic>,
    pub contact: Contact,
    /// When this coordinator first received a heartbeat from the member.
    pub known_since: Option<Monotonic>,
    /// The topics that the member reads. `None` until the group's selections are updated.
    pub selection: Option<SelectionId>,
    /// The largest assignment that a native member accepts, according to its last heartbeat.
    pub assignment_bytes_max: u32,
    /// A digest of the assignment last sent to a share group member. `None` until this coordinator has sent the member
    /// its partitions.
    pub assignment_digest: Option<AssignmentDigest>,
}

/// The connection on which a member's last heartbeat arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Contact {
    /// The member has sent no heartbeat to this coordinator, or has left for a restart.
    #[default]
    None,
    /// `lease` is how long the last heartbeat allows the member to keep reading. If the connection closes, the member
    /// is removed once that much time has passed.
    Open {
        connection: ConnectionId,
        lease: Nanos,
    },
    Closed,
}

impl Member {
    /// Partitions that the member owns in this state, ascending.
    pub fn partitions(&self, state: Ownership) -> impl Iterator<Item = PartitionId> + '_ {
        self.owned.iter().filter(move |(_, ownership)| **ownership == state).map(|(id, _)| *id)
    }

    /// Whether a KIP-848 member owns the partition and also owned it in its previous epoch.
    pub fn has_kept(&self, partition: PartitionId) -> bool {
        self.owned.contains_key(&partition) && !self.gained.contains(&partition)
    }

    pub fn is_at_target(&self) -> bool {
        self.owned.len() == self.target.len()
            && self.partitions(Ownership::Assigned).eq(self.target.iter().copied())
    }

    /// When the member will be removed unless it acts first.
    pub fn deadline(&self) -> Monotonic {
        self.revoke_deadline
            .map_or(self.session_deadline, |revoke| revoke.min(self.session_deadline))
    }

    /// Why the member is removed at its deadline.
    pub fn expiry(&self) -> Removal {
        match self.contact {
            _ if self.registration.is_away => Removal::NotRestarted,
            _ if self.deadline() < self.session_deadline => Removal::RebalanceTimeout,
            Contact::Closed => Removal::ConnectionClosed,
            Contact::None | Contact::Open { .. } => Removal::SessionTimeout,
        }
    }

    fn bytes(&self, id: &str) -> usize {
        let Registration { instance, rack, kafka, subject, .. } = &*self.registration;
        let client = kafka.as_ref().map_or(0, |client| client.client_id.len() + client.host.len());
        let principal = subject.principal().map_or(0, |principal| principal.as_str().len());
        let strings = id.len() + instance.len() + rack.len() + client + principal;
        MEMBER_BYTES + strings + self.owned.len() * OWNERSHIP_BYTES
    }
}

impl Group {
    pub fn new(name: Arc<str>) -> Self {
        Self {
            bytes: GROUP_BYTES + name.len(),
            name,
            header: Header::default(),
            stored_account: Account::Unknown,
            charge: None,
            members: BTreeMap::new(),
            subscriptions: Subscriptions::default(),
            selections: Selections::default(),
            subscribed: Subscribed::default(),
            coverage: Coverage::default(),
            target_bytes: 0,
            pause: None,
            is_waiting: false,
            classic: Classic::default(),
            offsets: BTreeMap::new(),
            offsets_bytes: 0,
            skipping: BTreeSet::new(),
            staged: BTreeMap::new(),
            share_topics: BTreeSet::new(),
            rebalance: Rebalance::Due,
            progress_at: None,
            deletion_version: 0,
            // Make the first refresh check all members, including replayed ones.
            deadline_min: Some(Monotonic(0)),
            setbacks: Setbacks::default(),
            left_topics: LeftTopics::default(),
        }
    }

    /// Starts the reconnect grace period for members that were using one of these connections.
    pub fn on_connections_closed(&mut self, now: Monotonic, closed: &BTreeSet<ConnectionId>) {
        for member in self.members.values_mut() {
            if let Contact::Open { connection, lease } = member.contact
                && closed.contains(&connection)
            {
                let grace = if is_planted(Bug::NoReconnectGrace) { Nanos(0) } else { lease };
                member.contact = Contact::Closed;
                member.session_deadline = member.session_deadline.min(now + grace);
                self.deadline_min =
                    self.deadline_min.map(|earliest| earliest.min(member.session_deadline));
            }
        }
    }

    /// Whether the group was deleted, or never written.
    pub fn is_void(&self) -> bool {
        self.header == Header::default()
            && !self.has_members()
            && self.offsets.is_empty()
            && self.staged.is_empty()
    }

    /// Whether the group has members of either kind.
    pub fn has_members(&self) -> bool {
        self.member_count() > 0
    }

    /// Whether the group has sessions or other state that a new coordinator must initialize after replay.
    pub fn is_active(&self) -> bool {
        !self.is_void() && (self.has_members() || self.classic.bytes() > 0)
    }

    pub fn member_count(&self) -> usize {
        self.members.len() + self.classic.member_count()
    }

    /// Estimated heap usage of the group and all its parts, in bytes.
    pub fn total_bytes(&self) -> usize {
        let share_bytes = self.share_topics.len() * SHARE_TOPIC_BYTES;
        let topic_bytes = self.subscriptions.bytes()
            + self.selections.bytes()
            + self.subscribed.bytes()
            + self.target_bytes;
        let own_bytes = self.bytes + self.offsets_bytes + self.setbacks.bytes();
        own_bytes + topic_bytes + self.classic.bytes() + share_bytes
    }

    pub fn apply(&mut self, record: &Record) {
        match record {
            Record::Header(header) => self.header = *header,
            Record::Account(account) => self.stored_account = account.clone(),
            Record::Deleted => *self = Self::new(Arc::clone(&self.name)),
            Record::Classic(record) => self.classic.replay(record),
            Record::Member(id, registration) => {
                self.set_member(id, registration, &registration.subscription)
            }
            Record::SubscriptionPart { position, bytes } => {
                self.subscriptions.replay_part(*position, bytes)
            }
            Record::LargeMember { id, rest, like } => {
                let subscription = match like {
                    Some(like) => self
                        .members
                        .get(like)
                        .map(|other| Arc::clone(&other.registration.subscription)),
                    None => self.subscriptions.take_parts(),
                };
                self.set_member(id, rest, &subscription.unwrap_or_default());
            }
            Record::MemberRemoved(id) => {
                let Some(member) = self.members.remove(id) else { return };
                self.bytes -= member.bytes(id);
                self.subscriptions.remove(&member.registration.subscription);
            }
            Record::Ownership(id, partition, ownership) => {
                // The member may be unknown if the record that added it is below the log start offset. Skipping the
                // current record is safe, because in that case a snapshot of the group follows later in the log.
                let Some(member) = self.members.get_mut(id) else { return };
                self.bytes -= member.owned.len() * OWNERSHIP_BYTES;
                match ownership {
                    Some(ownership) => {
                        let is_new = member.owned.insert(*partition, *ownership).is_none();
                        if is_new && member.registration.kafka.is_some() {
                            member.gained.insert(*partition);
                        }
                    }
                    None => {
                        member.owned.remove(partition);
                        member.gained.remove(partition);
                    }
                }
                self.bytes += member.owned.len() * OWNERSHIP_BYTES;
            }
            Record::Offset(committed) => {
                self.offsets_bytes += offset_bytes(committed);
                self.left_topics.on_committed(committed.partition);
                match committed.skipped_start < committed.skipped_end {
                    true => self.skipping.insert(committed.partition),
                    false => self.skipping.remove(&committed.partition),
                };
                let old = self.offsets.insert(committed.partition, Arc::clone(committed));
                self.offsets_bytes -= old.as_deref().map_or(0, offset_bytes);
            }
            Record::Staged(producer, staged) => {
                self.bytes += offset_bytes(staged);
                let old = self.staged.insert((staged.partition, *producer), Arc::clone(staged));
                self.bytes -= old.as_deref().map_or(0, offset_bytes);
            }
            Record::Unstaged(producer, partition) => {
                self.bytes -=
                    self.staged.remove(&(*partition, *producer)).as_deref().map_or(0, offset_bytes);
            }
            Record::ShareTopic { topic, is_used: true } => _ = self.share_topics.insert(*topic),
            Record::ShareTopic { topic, is_used: false } => _ = self.share_topics.remove(topic),
            Record::OffsetRemoved(partition) => {
                self.skipping.remove(partition);
                self.offsets_bytes -=
                    self.offsets.remove(partition).as_deref().map_or(0, offset_bytes);
            }
        }
    }

    fn set_member(&mut self, id: &Arc<str>, rest: &Registration, subscription: &Arc<Subscription>) {
        self.classic.on_kind_changed();

        // Add before removing, so that an unchanged subscription keeps its shared allocation, and therefore its
        // selection.
        let subscription = self.subscriptions.add(subscription);
        if let Some(old) = self.members.get(id) {
            self.bytes -= old.bytes(id);
            self.subscriptions.remove(&old.registration.subscription);
        }

        let member = self.members.entry(Arc::clone(id)).or_default();
        if member.registration.epoch != rest.epoch {
            member.gained.clear();
        }
        member.registration = Arc::new(Registration { subscription, ..rest.clone() });
        self.bytes += member.bytes(id);
    }
}

/// Estimated heap usage of a committed or staged offset, in bytes.
pub fn offset_bytes(offset: &CommittedOffset) -> usize {
    OFFSET_BYTES + offset.text.len()
}
