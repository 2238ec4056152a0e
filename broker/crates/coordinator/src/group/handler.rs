//! Applies changes to one group: deadlines, target assignments and offsets. Heartbeats are handled in `heartbeat`.

use std::sync::Arc;

use corelog_api::kafka_group::Assignor;
use corelog_base::io::time::{Nanos, Wall};
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::State;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{CommittedOffset, GroupCommit};

use super::assign::{Candidate, assign};
use super::budget::{CHECK_UNITS, ITEM_UNITS};
use super::coverage::Subscribed;
use super::misses::with_skip_of;
use super::range::{self, Subscriber};
use super::record::{Beginning, Header, Ownership, Record};
use super::room::NO_MEMORY;
use super::selection::Pause;
use super::setbacks::{Removal, Setbacks};
use super::staging::HAS_STAGED_OFFSETS;
use super::state::{Group, Rebalance};
use super::{Context, GroupError, Journal, topics};

/// The target assignments may always grow by this many partitions, even while the group is otherwise not allowed to
/// grow.
const SMALL_GROWTH_PARTITIONS: usize = 256;

pub const UNKNOWN_GROUP: GroupError =
    GroupError::new(ErrorCode::UnknownGroup, "the group does not exist");
pub const UNKNOWN_MEMBER: GroupError =
    GroupError::new(ErrorCode::UnknownMember, "the member was removed from the group: join again");
pub const STALE_EPOCH: GroupError =
    GroupError::new(ErrorCode::StaleMemberEpoch, "the member has a newer epoch");
pub const NOT_EMPTY: GroupError =
    GroupError::new(ErrorCode::GroupNotEmpty, "the group has members: stop or remove them first");

/// Borrows everything that a request for one group may change.
pub struct GroupHandler<'a> {
    pub group: &'a mut Group,
    pub journal: &'a mut Journal,
    pub cx: &'a Context<'a>,
}

impl GroupHandler<'_> {
    /// Applies a record and queues it for the log. A crash may preserve any prefix of the records, so the state must be
    /// safe after each record.
    pub fn write(&mut self, record: Record) {
        self.group.apply(&record);
        self.journal.push(&self.group.name, record);
    }

    /// Makes the current response wait for a new commit, which a deposed coordinator cannot obtain (I19). Changes no
    /// state.
    pub fn write_barrier(&mut self) {
        // Any pending record already acts as a barrier, so barriers never pile up while the log is rejecting appends.
        if self.journal.backlog() == 0 {
            self.write(Record::Header(self.group.header));
        }
    }

    /// Brings the group up to date with the clock and the metadata. Runs before each request, and periodically for idle
    /// groups.
    pub fn refresh(&mut self) {
        let metadata = self.cx.metadata;
        // `deadline_min` is only a lower bound on the members' deadlines, but it is used to schedule heartbeats. If it
        // falls within the next heartbeat interval, check all members, which also makes `deadline_min` exact.
        let next_heartbeat = self.cx.now.monotonic + self.cx.interval;
        if self.group.deadline_min.is_some_and(|deadline| deadline <= next_heartbeat) {
            self.expire_members();
        }
        self.classic().expire();

        if self.group.deletion_version != metadata.deletion_version() {
            self.group.deletion_version = metadata.deletion_version();
            self.forget_purged_topics();
        }

        self.group.setbacks.forget_old(self.cx.now.monotonic, metadata);
        self.expire_idle_group();
        self.rebalance();
    }

    /// Removes the group's state for purged topics. The state for a topic in its grace period stays for an undelete,
    /// unless it would soon keep the group from storing other offsets.
    fn forget_purged_topics(&mut self) {
        let metadata = self.cx.metadata;
        self.cx.budget.spend(self.group.offsets.len() * CHECK_UNITS);
        let is_gone = if self.is_short_of_memory() { State::is_deleted } else { State::is_purged };
        let partitions = self.group.offsets.keys().filter(|id| is_gone(metadata, **id));
        for partition in partitions.copied().collect::<Vec<_>>() {
            self.write(Record::OffsetRemoved(partition));
        }

        let topics = self.group.share_topics.iter().filter(|id| metadata.is_topic_purged(**id));
        for topic in topics.copied().collect::<Vec<_>>() {
            self.write(Record::ShareTopic { topic, is_used: false });
        }
    }

    fn expire_members(&mut self) {
        let mut expired = Vec::new();
        for (id, member) in &self.group.members {
            if member.deadline() <= self.cx.now.monotonic {
                expired.push((Arc::clone(id), member.expiry()));
            }
        }
        for (id, removal) in expired {
            self.remove_member(id, removal);
        }
        let deadlines = self.group.members.values().map(|member| member.deadline());
        self.group.deadline_min = deadlines.min();
    }

    /// Removes the member with this id or instance id on behalf of an operator.
    pub fn remove_by_name(&mut self, name: &str) -> Result<(), GroupError> {
        if self.classic().remove_by_name(name) {
            return Ok(());
        }
        let mut members = self.group.members.iter();
        let found =
            members.find(|(id, member)| &***id == name || member.registration.instance == name);
        let (id, _) = found.ok_or(GroupError::new(
            ErrorCode::UnknownMember,
            "the group has no member with this id or instance id",
        ))?;
        self.remove_member(Arc::clone(id), Removal::ByOperator);
        Ok(())
    }

    pub fn remove_member(&mut self, id: Arc<str>, removal: Removal) {
        self.remove_member_at(id, removal, None);
    }

    /// `in_progress` is the record that the member's application was processing, if the member reported it.
    pub fn remove_member_at(
        &mut self,
        id: Arc<str>,
        removal: Removal,
        in_progress: Option<&CommittedOffset>,
    ) {
        let named = in_progress
            .and_then(|record| topics::name_partition(self.cx.metadata, record.partition));
        tracing::info!(
            group = &*self.group.name,
            member = &*id,
            reason = removal.reason(),
            topic = named.as_ref().map(|partition| &*partition.topic),
            partition = named.as_ref().map(|partition| partition.index),
            offset = in_progress.map(|record| record.offset.0),
            "removed a member"
        );
        if removal.is_failure() {
            self.count_failure(&id, removal, in_progress);
        }
        self.mark_used();
        self.write(Record::MemberRemoved(id));
        if !is_planted(Bug::OrphansNotReassigned) {
            self.group.rebalance = Rebalance::Due;
        }
    }

    /// Attributes a failure to the record in progress. If there is none, attributes it to the committed offsets of all
    /// the member's partitions.
    fn count_failure(&mut self, id: &str, removal: Removal, in_progress: Option<&CommittedOffset>) {
        let Group { members, offsets, setbacks, .. } = &mut *self.group;
        let Some(member) = members.get(id) else { return };
        let processing_max = match removal {
            Removal::Stalled => Nanos::from_millis(member.registration.rebalance_timeout_ms.into()),
            _ => Nanos(0),
        };
        for &partition in member.owned.keys() {
            let offset = match in_progress {
                Some(record) if record.partition == partition => record.offset,
                Some(_) => continue,
                None => {
                    offsets.get(&partition).map(|committed| committed.offset).unwrap_or_default()
                }
            };
            setbacks.on_failure(self.cx.now.monotonic, partition, offset, removal, processing_max);
        }
    }

    /// Restarts the expiry timer for an empty group's offsets.
    pub fn mark_used(&mut self) {
        self.write_header(self.group.header.epoch);
    }

    /// Writes the header with this epoch. A group's first header also stores the group's start time. Records appended
    /// after that time count as new to the group.
    pub fn write_header(&mut self, epoch: i32) {
        // A clock that is behind must not make the group look idle.
        let used_at = self.cx.now.wall.max(self.group.header.used_at);
        let mut header = Header { epoch, used_at, ..self.group.header };
        if self.group.is_void() {
            // Use the slowest broker's clock, so that every later record counts as new. Add 1 ms, so that records
            // appended earlier in this same millisecond do not.
            let slowest_ms = self.cx.now.wall.0.saturating_sub_unsigned(self.cx.clock_lead_ms);
            header.beginning = Beginning {
                at: Wall(slowest_ms.saturating_add(1)),
                first_new_partition: self.cx.metadata.next_partition(),
            };
        }
        self.write(Record::Header(header));
    }

    /// Recomputes the target assignments if they are out of date, and ends the rebalance once all members have reached
    /// their targets. If the computation has to pause, a later call tries again.
    pub fn rebalance(&mut self) {
        let now = self.cx.now.monotonic;
        // A group that is queued for a time slice must not jump the queue by sending requests.
        if self.group.pause != Some(Pause::BudgetSpent) || self.group.members.is_empty() {
            self.group.pause = self.update_targets().err();
        }
        if self.group.rebalance == Rebalance::Done {
            return;
        }

        self.group.progress_at.get_or_insert(now);
        if self.group.rebalance == Rebalance::Running
            && self.group.members.values().all(|member| member.is_at_target())
        {
            self.group.rebalance = Rebalance::Done;
            self.group.progress_at = None;
        }
    }

    fn update_targets(&mut self) -> Result<(), Pause> {
        self.note_late_members();

        let room_bytes = self.room_for_members();
        let Group { selections, members, rebalance, .. } = &mut *self.group;
        if *rebalance == Rebalance::Due || !selections.is_current(self.cx.metadata) {
            let has_changed = selections.update(self.cx, members, room_bytes);
            // If a topic was skipped for lack of memory, its partitions have no owner, so the group must not count as
            // stable.
            if matches!(has_changed, Ok(true) | Err(Pause::NoMemory)) {
                *rebalance = Rebalance::Due;
            }
            if has_changed? {
                // Clear any earlier out-of-memory pause, because the subscribed partitions have changed and may fit
                // now.
                self.group.pause = None;
            }
            self.note_late_members();
        }

        if self.group.rebalance == Rebalance::Due {
            self.compute_targets()?;
            self.group.rebalance = Rebalance::Running;
        }
        Ok(())
    }

    /// During a rebalance, schedules a recomputation of the targets if a member's heartbeat has become overdue, so that
    /// unassigned partitions go to other members instead of waiting for the late member.
    fn note_late_members(&mut self) {
        if self.group.rebalance == Rebalance::Done {
            return;
        }
        for member in self.group.members.values_mut() {
            if member.late_at.take_if(|at| *at < self.cx.now.monotonic).is_some() {
                self.group.rebalance = Rebalance::Due;
            }
        }
    }

    fn compute_targets(&mut self) -> Result<(), Pause> {
        if self.group.is_share_group() {
            return Ok(());
        }

        let was_refused = self.group.pause == Some(Pause::NoMemory);
        let assignor = self.group.assignor();
        let growth_max =
            SMALL_GROWTH_PARTITIONS.max(self.room_for_members() / size_of::<PartitionId>());
        let metadata = self.cx.metadata;
        let Group { members, selections, subscribed, target_bytes, .. } = &mut *self.group;

        // Memory was checked when a member joined, but the targets may be computed much later, so check it again.
        let present: usize =
            members.values().map(|member| member.target.len().max(member.owned.len())).sum();
        // Reassigning the partitions of a member that has left does not count as growth.
        let present = present.max(*target_bytes / size_of::<PartitionId>());
        let lacks_room = |wanted: &Subscribed| wanted.count() > present + growth_max;
        if was_refused && !members.is_empty() && lacks_room(subscribed) {
            return Err(Pause::NoMemory);
        }

        let topic_ids = selections.topics(self.cx);
        *subscribed = Subscribed::of(topics::existing(metadata, &topic_ids));
        self.cx.budget.spend((members.len() + subscribed.count()) * ITEM_UNITS);
        if lacks_room(subscribed) {
            return Err(Pause::NoMemory);
        }

        self.cx.budget.count_assignment();
        let partitions = topics::existing(metadata, &topic_ids)
            .flat_map(|topic| topic.partitions().map(|(id, _)| (id, topic.id)))
            .collect();

        let targets = match assignor {
            Assignor::Uniform => {
                let candidates = members.values().map(|member| Candidate {
                    topics: selections.topics_of(member),
                    rack: &member.registration.rack,
                    assigned: member.partitions(Ownership::Assigned).collect(),
                    may_gain: member.late_at.is_some() && !member.registration.is_away,
                });
                let candidates: Vec<_> = candidates.collect();
                assign(&candidates, &partitions, |id, rack| topics::is_in_rack(metadata, id, rack))
            }
            Assignor::Range => {
                let subscribers = members.iter().map(|(id, member)| {
                    let instance = &member.registration.instance;
                    Subscriber {
                        topics: selections.topics_of(member),
                        name: if instance.is_empty() { id } else { instance },
                    }
                });
                range::assign(&subscribers.collect::<Vec<_>>(), &partitions)
            }
        };

        *target_bytes = subscribed.count() * size_of::<PartitionId>();
        for (member, target) in members.values_mut().zip(targets) {
            member.target = target;
        }
        Ok(())
    }

    /// I11: in the native protocol, only the owner may commit, only in its current epoch, and only to move the offset
    /// forward.
    pub fn commit(&mut self, mut commit: GroupCommit) -> Result<(), GroupError> {
        let memory = if self.may_store(&commit.offsets) { Ok(()) } else { Err(NO_MEMORY) };
        if commit.member.is_empty() {
            memory?;
        }
        self.admit_commit(&commit)?;
        commit.offsets.retain(|offset| !self.cx.metadata.is_purged(offset.partition));
        // If memory is short, drop only the offsets that would need additional memory, and still commit the member's
        // other offsets.
        commit.offsets.retain(|offset| memory.is_ok() || self.fits(offset));
        commit.offsets.into_iter().for_each(|offset| self.advance_offset(offset));
        memory
    }

    /// Checks that the sender of a native commit owns the partitions that it commits.
    pub fn admit_commit(&mut self, commit: &GroupCommit) -> Result<(), GroupError> {
        self.check_sender(&commit.member)?;
        if commit.member.is_empty() {
            self.admit_outsider(&commit.offsets)?;
        } else {
            let member = self.group.members.get(&*commit.member);
            let member =
                member.filter(|member| !member.registration.is_away).ok_or(UNKNOWN_MEMBER)?;
            if commit.epoch != member.registration.epoch && !is_planted(Bug::StaleEpochCommits) {
                return Err(STALE_EPOCH);
            }
            if !commit.offsets.iter().all(|offset| member.owned.contains_key(&offset.partition)) {
                return Err(GroupError::new(
                    ErrorCode::PartitionNotOwned,
                    "the member does not own a partition",
                ));
            }
        }
        Ok(())
    }

    fn advance_offset(&mut self, mut new: CommittedOffset) {
        if is_planted(Bug::CommitOneTooHigh) {
            new.offset = new.offset.next();
        }
        let old = self.group.offsets.get(&new.partition);
        new = with_skip_of(new, old.map(AsRef::as_ref));
        let lost_before = old.map_or(0, |old| old.lost);
        new.lost = new.lost.max(lost_before);
        let is_newer = old.is_none_or(|old| old.offset <= new.offset && **old != new);
        if !is_newer {
            return;
        }
        self.report_loss(new.partition, new.lost - lost_before);
        self.group.setbacks.on_committed(new.partition, new.offset);
        let (partition, offset) = (new.partition, new.offset);
        self.write(Record::Offset(Arc::new(new)));
        self.supersede_staged(partition, offset);
    }

    pub fn reset(&mut self, offsets: Vec<CommittedOffset>) -> Result<(), GroupError> {
        if offsets.iter().any(|offset| self.group.has_staged(offset.partition)) {
            return Err(HAS_STAGED_OFFSETS);
        }
        if !self.may_store(&offsets) {
            return Err(NO_MEMORY);
        }
        self.admit_outsider(&offsets)?;
        self.group.setbacks = Setbacks::default();
        for offset in offsets {
            self.write(Record::Offset(Arc::new(with_skip_of(offset, None))));
        }
        Ok(())
    }

    pub fn delete(&mut self) -> Result<(), GroupError> {
        if self.group.has_members() {
            return Err(NOT_EMPTY);
        }
        if !self.group.staged.is_empty() {
            return Err(HAS_STAGED_OFFSETS);
        }
        self.write(Record::Deleted);
        Ok(())
    }

    /// Checks an offset change from a client that is not a member.
    fn admit_outsider(&mut self, offsets: &[CommittedOffset]) -> Result<(), GroupError> {
        if self.group.has_members() {
            return Err(NOT_EMPTY);
        }
        if offsets.iter().any(|offset| self.cx.metadata.topic_of(offset.partition).is_none()) {
            return Err(GroupError::new(ErrorCode::UnknownPartition, "no such partition"));
        }
        self.mark_used();
        Ok(())
    }
}
