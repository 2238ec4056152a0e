//! Tracks which subscribed topics each member may read, and updates that set as the metadata changes.
//!
//! Members with the same subscription and permissions share one `Selection`. Updates are incremental:
//!
//! | Change | The selection rechecks |
//! | --- | --- |
//! | a topic is created or gains partitions | that topic |
//! | a topic is deleted | its own topics and names |
//! | a topic is undeleted | everything, because the topic keeps its ids and may have another name |
//! | users or ACL rules | its names, and the permissions on each topic that may match |
//! | anything else | nothing |
//!
//! Permissions are checked before the pattern, and a topic that failed to match the pattern is never tested again. The
//! work pauses whenever the shard's budget is spent; see `budget`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use corelog_api::{Rights, Subject};
use corelog_controller::topic::is_internal_name;
use corelog_controller::{State, Topic};
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{PartitionId, TopicId};
use corelog_protocol::message::{Subscription, is_state_topic};

use super::Context;
use super::budget::{CHECK_UNITS, ITEM_UNITS};
use super::pattern::Pattern;
use super::record::Registration;
use super::share::AssignmentDigest;
use super::state::Member;

/// Estimated heap bytes of an empty selection, of one number in a set, and of one word of [`TopicBits`], respectively.
const SELECTION_BYTES: usize = 384;
const NUMBER_BYTES: usize = 12;
const WORD_BYTES: usize = 32;
/// A selection may reach this size even while its group is otherwise not allowed to grow, so that small groups can
/// still rebalance.
const SMALL_SELECTION_BYTES: usize = 8 << 10;

static NO_TOPICS: BTreeSet<TopicId> = BTreeSet::new();

/// The selections of one group.
#[derive(Debug, Default)]
pub struct Selections {
    all: BTreeMap<SelectionId, Box<Selection>>,
    next_id: SelectionId,
    /// The metadata version when the latest update began.
    metadata_version: u64,
    /// The selection at which a paused update continues.
    paused_at: Option<SelectionId>,
    /// The update in progress has found a change in topics or partitions.
    has_changed: bool,
    bytes: usize,
}

/// Identifies a selection within its group. Later selections have higher ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SelectionId(u64);

/// Why the work has paused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pause {
    /// The work budget is spent, so the group continues in a later turn.
    BudgetSpent,
    /// Memory is short, so the group tries again at its next request or sweep.
    NoMemory,
}

impl Selections {
    pub fn is_current(&self, metadata: &State) -> bool {
        self.paused_at.is_none() && self.metadata_version == metadata.version()
    }

    /// Brings the selections up to date with the members and the metadata. Returns whether any selection's partitions
    /// have changed.
    ///
    /// A paused update resumes instead of restarting, so it finishes no matter how often the metadata changes. The next
    /// update picks up any changes made in the meantime.
    pub fn update(
        &mut self,
        cx: &Context<'_>,
        members: &mut BTreeMap<Arc<str>, Box<Member>>,
        room_bytes: usize,
    ) -> Result<bool, Pause> {
        if !members.is_empty() {
            spend(cx, members.len() * CHECK_UNITS)?;
        }
        if self.paused_at.is_none() {
            self.metadata_version = cx.metadata.version();
        }

        self.follow_members(cx.metadata, members);
        let result = self.update_each(cx, room_bytes);
        self.bytes = self.all.values().map(|selection| selection.bytes()).sum();
        result.map(|()| std::mem::take(&mut self.has_changed))
    }

    /// Assigns a selection to each member, and drops the selections that no member uses.
    fn follow_members(&mut self, metadata: &State, members: &mut BTreeMap<Arc<str>, Box<Member>>) {
        let mut used = BTreeSet::new();
        for member in members.values_mut() {
            let id = self.find_or_add(metadata, member);
            self.has_changed |= member.selection.replace(id) != Some(id);
            used.insert(id);
        }
        self.has_changed |= used.len() < self.all.len();
        self.all.retain(|id, _| used.contains(id));
    }

    fn find_or_add(&mut self, metadata: &State, member: &Member) -> SelectionId {
        let subscription = &member.registration.subscription;
        let subject = deciding_subject(metadata, &member.registration);

        // A group stores equal subscriptions once, so comparing their addresses is enough.
        let previous = member.selection.and_then(|id| self.all.get_key_value(&id));
        let found = previous.into_iter().chain(&self.all).find(|(_, selection)| {
            Arc::ptr_eq(&selection.subscription, subscription) && selection.subject == subject
        });
        if let Some((id, _)) = found {
            return *id;
        }

        let id = self.next_id;
        self.next_id.0 += 1;
        self.all.insert(id, Box::new(Selection::new(metadata, Arc::clone(subscription), subject)));
        id
    }

    fn update_each(&mut self, cx: &Context<'_>, mut room_bytes: usize) -> Result<(), Pause> {
        let paused_at = self.paused_at;
        for (id, selection) in self.all.range_mut(paused_at.unwrap_or_default()..) {
            self.paused_at = Some(*id);
            if paused_at != Some(*id) {
                selection.begin_update(cx.metadata);
            }

            selection.bytes_max = selection.bytes() + room_bytes;
            self.has_changed |= selection.continue_update(cx)?;
            room_bytes = selection.bytes_max.saturating_sub(selection.bytes());
        }
        self.paused_at = None;
        Ok(())
    }

    fn of(&self, member: &Member) -> Option<&Selection> {
        self.all.get(&member.selection?).map(|selection| &**selection)
    }

    /// The topics that a member reads, as far as they are known. Some may have been deleted since the last update.
    pub fn topics_of(&self, member: &Member) -> &BTreeSet<TopicId> {
        self.of(member).map_or(&NO_TOPICS, |selection| &selection.topics)
    }

    /// A digest of all partitions in the topics that [`Self::topics_of`] returns. Returns `None` while those partitions
    /// are changing.
    pub fn digest_of(&self, member: &Member) -> Option<AssignmentDigest> {
        self.of(member)?.digest
    }

    /// The topic names that a member subscribes to but that do not exist.
    pub fn missing_of<'a>(&'a self, member: &Member) -> impl Iterator<Item = &'a String> + use<'a> {
        self.of(member).into_iter().flat_map(|selection| {
            let names = &selection.subscription.topics;
            selection.missing.iter().filter_map(|position| names.get(*position as usize))
        })
    }

    /// Number of topics that [`Self::topics`] visits. A topic counts once for each selection that contains it.
    pub fn topic_count(&self) -> usize {
        self.all.values().map(|selection| selection.topics.len()).sum()
    }

    /// The topics that any member reads.
    pub fn topics(&self, cx: &Context<'_>) -> BTreeSet<TopicId> {
        let mut topics = BTreeSet::new();
        for selection in self.all.values() {
            cx.budget.spend(selection.topics.len() * CHECK_UNITS);
            topics.extend(&selection.topics);
        }
        topics
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The member's subject. The address is included only if some ACL rule depends on addresses. Omitting it lets members
/// of the same user share a selection even if they run on different hosts.
fn deciding_subject(metadata: &State, registration: &Registration) -> Subject {
    match &registration.subject {
        Subject::User { principal, .. } if !metadata.access().has_host_rules() => {
            Subject::User { principal: principal.clone(), address: Ipv4Addr::UNSPECIFIED.into() }
        }
        subject => subject.clone(),
    }
}

fn spend(cx: &Context<'_>, units: usize) -> Result<(), Pause> {
    if cx.budget.is_spent() {
        return Err(Pause::BudgetSpent);
    }
    cx.budget.spend(units);
    Ok(())
}

#[derive(Debug)]
struct Selection {
    /// The names in this subscription are sorted.
    subscription: Arc<Subscription>,
    subject: Subject,
    program: Program,
    topics: BTreeSet<TopicId>,
    /// A digest of the selected partitions. It is `None` from the time the topics or their partitions change until the
    /// update finishes.
    digest: Option<AssignmentDigest>,
    /// The positions of the subscribed names for which no topic exists.
    missing: BTreeSet<u32>,
    /// The topics that did not match the pattern.
    mismatches: TopicBits,
    /// Metadata counters used to detect ACL rule changes, topic deletions and undeletes.
    security_version: u64,
    deleted_topics: usize,
    last_undelete: u32,
    /// While the kept topics are being checked after an undelete: `last_undelete` before that undelete.
    undeleted_after: Option<u32>,
    /// Partitions from this id on were created after the last complete update.
    first_new_partition: PartitionId,
    /// Cursors for the remaining work: checking for deleted topics, checking the subscribed names, and scanning topics
    /// in partition id order.
    next_kept_topic: Option<TopicId>,
    next_name: u32,
    next_partition: PartitionId,
    /// The size to which the group's account allows the selection to grow during the current time slice.
    bytes_max: usize,
}

#[derive(Debug)]
enum Program {
    /// The subscription has no pattern, or has one that this broker cannot compile.
    None,
    /// The pattern is compiled on first use. It has not been needed yet, because so far the member has not been
    /// permitted to read any topic.
    NotCompiled,
    Compiled(Pattern),
}

impl Selection {
    fn new(metadata: &State, subscription: Arc<Subscription>, subject: Subject) -> Self {
        let has_pattern = !subscription.pattern.is_empty();
        Self {
            subscription,
            subject,
            program: if has_pattern { Program::NotCompiled } else { Program::None },
            topics: BTreeSet::new(),
            digest: None,
            missing: BTreeSet::new(),
            mismatches: TopicBits::default(),
            security_version: metadata.security_version(),
            deleted_topics: metadata.deletion_count(),
            last_undelete: metadata.last_undelete(),
            first_new_partition: metadata.next_partition(),
            next_kept_topic: None,
            undeleted_after: None,
            next_name: 0,
            bytes_max: 0,
            next_partition: if has_pattern { PartitionId(0) } else { metadata.next_partition() },
        }
    }

    /// Plans the work that is needed to process the changes made since the previous update began.
    fn begin_update(&mut self, metadata: &State) {
        if self.deleted_topics != metadata.deletion_count() {
            self.deleted_topics = metadata.deletion_count();
            self.next_kept_topic = Some(TopicId(0));
            self.next_name = 0;
        }

        if self.last_undelete != metadata.last_undelete() {
            self.undeleted_after = self.undeleted_after.or(Some(self.last_undelete));
            self.last_undelete = metadata.last_undelete();
            self.next_kept_topic = Some(TopicId(0));
            self.next_name = 0;
            if !self.subscription.pattern.is_empty() {
                self.mismatches = TopicBits::default();
                self.next_partition = PartitionId(0);
            }
        }

        if self.security_version != metadata.security_version() && !self.subject.is_unlimited() {
            self.security_version = metadata.security_version();
            self.next_name = 0;
            if !self.subscription.pattern.is_empty() {
                self.next_partition = PartitionId(0);
            }
        }
    }

    /// Returns whether the topics or their partitions have changed.
    fn continue_update(&mut self, cx: &Context<'_>) -> Result<bool, Pause> {
        let metadata = cx.metadata;
        self.remove_deleted_topics(cx)?;

        while let Some(name) = self.subscription.topics.get(self.next_name as usize) {
            spend(cx, ITEM_UNITS)?;
            match metadata.topic(name) {
                Some(topic) => self.examine(cx, topic)?,
                None if self.missing.contains(&self.next_name) => {}
                None => {
                    self.require_room(0)?;
                    self.missing.insert(self.next_name);
                }
            }
            self.next_name += 1;
        }

        // Partition ids only increase, so this finds both new topics and topics that gained partitions.
        for (first, topic) in metadata.partition_ranges_from(self.next_partition) {
            self.next_partition = first;
            spend(cx, ITEM_UNITS)?;
            self.examine(cx, topic)?;
            if first >= self.first_new_partition && self.topics.contains(&topic.id) {
                self.digest = None;
            }
        }
        self.next_partition = metadata.next_partition();
        self.first_new_partition = metadata.next_partition();

        let has_changed = self.digest.is_none();
        if has_changed {
            cx.budget.spend(self.topics.len() * ITEM_UNITS);
            self.digest =
                Some(AssignmentDigest::of(super::topics::existing(metadata, &self.topics)));
        }
        Ok(has_changed)
    }

    fn remove_deleted_topics(&mut self, cx: &Context<'_>) -> Result<(), Pause> {
        while let Some(from) = self.next_kept_topic {
            spend(cx, ITEM_UNITS)?;
            let id = self.topics.range(from..).next().copied();
            // A topic that was deleted and undeleted since the last update is removed too, and then examined again.
            let is_stale = |id| {
                let topic = cx.metadata.topic_with_id(id);
                let is_undeleted = |topic: &Topic| {
                    topic.generation != id.0
                        && self.undeleted_after.is_some_and(|last| topic.generation > last)
                };
                topic.is_none_or(|topic| is_undeleted(topic))
            };
            match id {
                Some(id) if is_stale(id) => {
                    self.topics.remove(&id);
                    self.digest = None;
                }
                Some(_) => {}
                None => self.mismatches.remove_deleted(cx),
            }
            self.next_kept_topic = id.and_then(|id| id.0.checked_add(1)).map(TopicId);
        }
        self.undeleted_after = None;
        Ok(())
    }

    /// Adds or removes one topic.
    fn examine(&mut self, cx: &Context<'_>, topic: &Topic) -> Result<(), Pause> {
        let names = &self.subscription.topics;
        let position = names.binary_search_by(|name| name.as_str().cmp(&topic.name)).ok();
        if let Some(position) = position {
            self.missing.remove(&(position as u32));
        }

        let is_candidate = match position {
            Some(_) => !is_state_topic(&topic.name),
            None if matches!(self.program, Program::None) => false,
            None => !is_internal_name(&topic.name) && !self.mismatches.contains(topic.id),
        };
        let rights = Rights::new(&self.subject, cx.metadata);
        if !is_candidate || !rights.on_topic(Operation::Read, &topic.name) {
            if self.topics.remove(&topic.id) {
                self.digest = None;
            }
            return Ok(());
        }
        if self.topics.contains(&topic.id) {
            return Ok(());
        }

        if position.is_some() || self.matches(cx, &topic.name)? {
            self.require_room(0)?;
            self.topics.insert(topic.id);
            self.digest = None;
        } else {
            self.mismatches.insert(topic.id);
        }
        Ok(())
    }

    fn matches(&mut self, cx: &Context<'_>, name: &str) -> Result<bool, Pause> {
        if matches!(self.program, Program::NotCompiled) {
            let pattern = Pattern::compile(&self.subscription.pattern, &cx.budget);
            self.require_room(pattern.as_ref().map_or(0, Pattern::heap_bytes))?;
            self.program = pattern.map_or(Program::None, Program::Compiled);
        }
        let Program::Compiled(pattern) = &self.program else { return Ok(false) };
        Ok(pattern.matches(name, &cx.budget))
    }

    /// A selection can grow long after its member was admitted, so it needs its own memory check.
    fn require_room(&self, more_bytes: usize) -> Result<(), Pause> {
        let has_room = self.bytes() + more_bytes <= self.bytes_max.max(SMALL_SELECTION_BYTES);
        if has_room { Ok(()) } else { Err(Pause::NoMemory) }
    }

    fn bytes(&self) -> usize {
        let program = match &self.program {
            Program::Compiled(pattern) => pattern.heap_bytes(),
            Program::None | Program::NotCompiled => 0,
        };
        let numbers = self.topics.len() + self.missing.len();
        SELECTION_BYTES
            + program
            + numbers * NUMBER_BYTES
            + self.mismatches.words.len() * WORD_BYTES
    }
}

/// A bitset of topics. 10,000 consecutive ids take 5 KB.
#[derive(Debug, Default)]
struct TopicBits {
    words: BTreeMap<u32, u64>,
}

impl TopicBits {
    fn insert(&mut self, id: TopicId) {
        *self.words.entry(id.0 / u64::BITS).or_default() |= 1 << (id.0 % u64::BITS);
    }

    fn contains(&self, id: TopicId) -> bool {
        self.words
            .get(&(id.0 / u64::BITS))
            .is_some_and(|word| word & (1 << (id.0 % u64::BITS)) != 0)
    }

    /// Drops the words whose topics are all deleted. Ids are never reused, so the remaining stale bits are harmless.
    fn remove_deleted(&mut self, cx: &Context<'_>) {
        cx.budget.spend(self.words.len() * ITEM_UNITS);
        self.words.retain(|number, _| {
            let next = cx.metadata.topics().range(TopicId(number * u64::BITS)..).next();
            next.is_some_and(|(id, _)| id.0 / u64::BITS == *number)
        });
    }
}
