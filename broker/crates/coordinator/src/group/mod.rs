//! Consumer groups: members, their partitions, and committed offsets.
//!
//! Each group lives in one partition of an internal topic, its coordinator partition. That partition's leader runs a
//! [`Coordinator`], whose state is a fold over the partition's records. The coordinator knows nothing about logs or
//! connections: the shard replays the partition, appends the [`Journal`], and holds back each response until the
//! journal is committed. A periodic sweep expires members and offsets in groups that receive no requests.
//!
//! | To read about | see |
//! | --- | --- |
//! | the state and its records | `state`, `record` |
//! | joining, leaving, moving partitions | `heartbeat`; `assign` and `range` for the target assignments |
//! | subscriptions and their topics | `subscriptions`, `selection`, `pattern`; `budget` for the work limit of one step |
//! | unowned partitions | `coverage` |
//! | KIP-848 members; Kafka offset commits | `consumer`; `kafka_offsets` |
//! | deadlines, commits, resets | `handler`; `timing` for member timeouts |
//! | Kafka's classic protocol, with client-side assignment | `classic` |
//! | Kafka's share groups | `share` |
//! | transactional offset commits | `staging` |
//! | failing members and lost records | `setbacks`; `misses` for what Kafka consumers lose and skip |
//! | accounts and their shares | `room` for memory, `backlog` for the journal |
//! | removing dead groups | `expiry`, `prune` |
//! | groups in a restore point | `restore` |
//! | keeping replay short | `snapshot` |

mod assign;
mod backlog;
mod budget;
mod classic;
mod consumer;
#[cfg(test)]
mod consumer_tests;
mod coverage;
mod describe;
mod expiry;
mod handler;
mod heartbeat;
mod kafka;
mod kafka_offsets;
mod misses;
mod pattern;
mod prune;
mod range;
mod record;
mod restore;
mod room;
mod selection;
mod setbacks;
mod settings;
mod share;
mod snapshot;
mod staging;
mod state;
#[cfg(test)]
mod storage_tests;
#[cfg(test)]
mod subscription_tests;
mod subscriptions;
#[cfg(test)]
mod tests;
mod timing;
mod topics;
mod wall_watch;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use backlog::Backlog;
use budget::ITEM_UNITS;
pub use budget::{Work, WorkBudget};
pub use classic::Answer;
use corelog_api::{Rights, Subject};
use corelog_base::account::{Account, FairQueue, Ledger};
use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Monotonic, Nanos, Now};
use corelog_base::limits::{PARTITIONS_MAX, TOPICS_MAX};
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::State;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_protocol::message::{
    GroupChanged, GroupListReply, GroupLoss, GroupReply, GroupRequest, GroupStandstill,
    GroupSummary, MEMBER_PARTITIONS_MAX, SUBSCRIPTION_TOPICS_MAX,
};
use handler::{GroupHandler, UNKNOWN_GROUP};
pub use record::Record;
use record::{Beginning, Header};
use room::Sender;
use selection::Pause;
use setbacks::Removal;
pub use settings::GroupSettings;
use snapshot::SnapshotCursor;
use state::Group;
use timing::Timing;
pub use wall_watch::WallWatch;

/// The number of groups or partitions per response. With maximum-length strings, a full response is about 1 MiB.
const PAGE: usize = 200;
/// The number of idle groups that one sweep checks.
const SWEPT_GROUPS: usize = 16;
/// One sweep handles the expired deadlines of at most this many classic groups.
const DUE_GROUPS_MAX: usize = 64;

// A single member must be able to subscribe to every topic in the cluster.
const _: () = assert!(SUBSCRIPTION_TOPICS_MAX >= TOPICS_MAX);
const _: () = assert!(MEMBER_PARTITIONS_MAX >= PARTITIONS_MAX as usize);

/// The changes that a coordinator has not yet appended to its coordinator partition.
pub type Journal = crate::journal::Journal<Record>;

/// The reason for rejecting a request, together with a human-readable explanation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupError {
    pub code: ErrorCode,
    pub message: &'static str,
}

impl GroupError {
    const fn new(code: ErrorCode, message: &'static str) -> Self {
        Self { code, message }
    }
}

/// The coordinator's environment for one call.
#[derive(Clone, Debug)]
pub struct Context<'a> {
    pub now: Now,
    pub metadata: &'a State,
    pub settings: GroupSettings,
    /// Heartbeat interval of a stable group.
    pub interval: Nanos,
    /// The shard's memory for stored state.
    pub stored: Ledger,
    /// False during a temporary resource shortage. Members then keep their sessions but gain no partitions.
    pub may_grow: bool,
    /// Limit on the total size of all members' subscriptions in a classic group.
    pub classic_bytes_max: usize,
    pub budget: WorkBudget,
    /// The longest retention period that the wall clock may end; see [`WallWatch`].
    pub wall_trusted_ms: u64,
    /// How far this broker's clock may be ahead of the clock of a partition's leader, in ms.
    pub clock_lead_ms: u64,
    /// The connection on which the current request arrived.
    pub connection: Option<ConnectionId>,
    /// The sender of the current request. The response includes only groups and topics that this subject may describe.
    pub subject: &'a Subject,
}

impl Context<'_> {
    fn rights(&self) -> Rights<'_> {
        Rights::new(self.subject, self.metadata)
    }

    fn may_see_topic(&self, name: &str) -> bool {
        self.rights().on_topic(Operation::Describe, name)
    }

    fn may_see_partition(&self, partition: PartitionId) -> bool {
        self.rights().on_partition(Operation::Describe, partition)
    }
}

/// Identifies a client's connection to a shard of this broker. The coordinator treats the id as opaque, and only
/// compares it with other ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ConnectionId {
    pub shard: ShardId,
    pub conn: Conn,
}

/// A condition in a group that needs an operator's attention.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Problem {
    /// A rebalance has made no progress for a session timeout.
    RebalanceStuck,
    /// Subscribed partitions have had no owner for a whole session timeout.
    Unowned {
        partitions: usize,
    },
    Standstill(GroupStandstill),
    Loss(GroupLoss),
    /// A Kafka consumer has jumped over records that are still retained.
    Skip(GroupLoss),
}

/// The size of a coordinator's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    pub groups: usize,
    pub members: usize,
    /// Estimated heap usage in bytes.
    pub bytes: usize,
}

/// The groups of one coordinator partition.
#[derive(Debug, Default)]
pub struct Coordinator {
    groups: BTreeMap<Arc<str>, Group>,
    usage: Usage,
    /// The name of the last group that the sweep checked.
    swept: Arc<str>,
    snapshot: SnapshotCursor,
    backlog: Backlog,
    /// The groups that have members or a partially replayed classic state. Dead groups may be far more numerous, so no
    /// step scans all of them.
    active: BTreeSet<Arc<str>>,
    /// The earliest deadline of each classic group that has one. This index is needed because all members of a classic
    /// group may be waiting for responses, in which case no request arrives to trigger the deadline check.
    deadlines: BTreeSet<(Monotonic, Arc<str>)>,
    answers: Vec<Answer>,
    /// The groups with staged offsets.
    staging: BTreeSet<Arc<str>>,
    /// The groups that are waiting because the work budget was spent.
    waiting: FairQueue<Arc<str>>,
}

impl Coordinator {
    /// Applies a record for the named group during replay. The group's account is charged even if the account is over
    /// its share.
    pub fn apply_committed(&mut self, stored: &Ledger, name: &str, record: &Record) {
        match record {
            Record::Offset(_) if is_planted(Bug::OffsetsNotReplayed) => {}
            _ => self.change(name, |group| {
                group.apply(record);
                if group.charge.is_none() || matches!(record, Record::Account(_)) {
                    group.charge_to(stored, &group.stored_account.clone());
                }
            }),
        }
    }

    /// Finishes replay. Every member gets `grace` to find its new coordinator, on top of its usual timeout.
    ///
    /// A native member has lost its connection to the old coordinator, so that timeout is its reconnect grace period.
    /// Kafka clients do not stop reading without a coordinator, and get a full session timeout.
    pub fn start(&mut self, cx: &Context<'_>, grace: Nanos) {
        let now = cx.now.monotonic;
        for name in self.active.clone() {
            self.change(&name, |group| {
                for member in group.members.values_mut() {
                    let timing = Timing::of(&member.registration, cx);
                    let mut timeout = timing.session;
                    if member.registration.kafka.is_none() && !member.registration.is_away {
                        (timeout, member.contact) = (timing.lease, state::Contact::Closed);
                    }
                    member.session_deadline = now + timeout + grace;
                    member.late_at = Some(now + timing.interval + grace);
                }
                group.deadline_min = Some(now);
                group.classic.start(now, now + grace);
            });
        }
    }

    /// Starts the reconnect grace period for members whose last heartbeat came on one of these connections. Scans all
    /// members.
    pub fn on_connections_closed(&mut self, cx: &Context<'_>, closed: &BTreeSet<ConnectionId>) {
        for name in &self.active {
            if let Some(group) = self.groups.get_mut(name) {
                group.on_connections_closed(cx.now.monotonic, closed);
            }
        }
    }

    /// Whether a request from this account may add records to the journal now.
    pub fn admits(&self, journal: &Journal, account: &Account) -> bool {
        self.backlog.admits(journal, account)
    }

    /// Called when replay has skipped lost records. A partition without an offset may have had one, so all its records
    /// count as new to the group, which would otherwise skip to the end.
    pub fn recover_from_loss(&mut self, cx: &Context<'_>, journal: &mut Journal) {
        self.remove_all_members(cx, journal);
        for name in self.names_after("", usize::MAX) {
            self.change(&name, |group| {
                let header = Header { beginning: Beginning::default(), ..group.header };
                GroupHandler { group, journal, cx }.write(Record::Header(header));
            });
        }
    }

    /// Makes all members rejoin, because two of them may appear to own the same partition in an incomplete journal.
    fn remove_all_members(&mut self, cx: &Context<'_>, journal: &mut Journal) {
        for name in self.names_after("", usize::MAX) {
            self.change(&name, |group| {
                let members: Vec<_> = group.members.keys().cloned().collect();
                let mut handler = GroupHandler { group, journal, cx };
                handler.mark_used();
                handler.classic().recover_from_loss();
                members.into_iter().for_each(|id| handler.remove_member(id, Removal::StateLost));
            });
        }
    }

    /// Executes a request. The response must not be sent until the journal is committed, even if it is an error.
    pub fn handle(
        &mut self,
        cx: &Context<'_>,
        journal: &mut Journal,
        request: GroupRequest,
    ) -> Result<GroupReply, GroupError> {
        if let GroupRequest::List(list) = &request {
            let names = self.visible_names_after(cx, &list.after);
            let groups =
                names.iter().take(PAGE).map(|name| self.groups[name].summary(cx)).collect();
            return Ok(GroupReply::List(GroupListReply { groups, more: names.len() > PAGE }));
        }

        let name = request.group().to_owned();
        let sender = match request {
            GroupRequest::Heartbeat(_) | GroupRequest::Commit(_) => Sender::Consumer,
            _ => Sender::Tool,
        };
        self.serve(cx, journal, &name, sender, |handler| {
            let changed = GroupReply::Changed(GroupChanged { epoch: handler.group.header.epoch });
            match request {
                GroupRequest::Heartbeat(_) | GroupRequest::Commit(_) | GroupRequest::Reset(_)
                    if handler.group.is_share_group() =>
                {
                    Err(share::IS_SHARE_GROUP)
                }
                GroupRequest::Heartbeat(heartbeat) => {
                    handler.heartbeat(heartbeat).map(GroupReply::Heartbeat)
                }
                GroupRequest::Commit(commit) => handler.commit(commit).map(|()| changed),
                GroupRequest::Reset(reset) => handler.reset(reset.offsets).map(|()| changed),
                _ if handler.group.is_void() => Err(UNKNOWN_GROUP),
                GroupRequest::Delete(_) => handler.delete().map(|()| changed),
                GroupRequest::Prune(prune) => handler.prune(&prune).map(|()| changed),
                GroupRequest::RemoveMember(removal) => {
                    handler.remove_by_name(&removal.member).map(|()| changed)
                }
                GroupRequest::Offsets(offsets) => {
                    handler.offsets_page(offsets.first).map(GroupReply::Offsets)
                }
                GroupRequest::Describe(_) => Ok(GroupReply::Describe(handler.group.describe(cx))),
                GroupRequest::List(_) => unreachable!("answered above"),
            }
        })
    }

    /// Expires members and offsets in the next few groups, and acts on the deadlines of all classic groups. Groups that
    /// receive requests need no sweep.
    pub fn sweep(&mut self, cx: &Context<'_>, journal: &mut Journal) {
        let due = self.deadlines.iter().take_while(|(deadline, _)| *deadline <= cx.now.monotonic);
        let due: Vec<_> = due.take(DUE_GROUPS_MAX).map(|(_, name)| Arc::clone(name)).collect();
        for name in due {
            self.sweep_group(cx, journal, &name);
        }

        // The sweep stops when the budget is spent, but it always checks at least one group first. It therefore reaches
        // every group eventually, however busy the shard is.
        let names = self.names_after(&self.swept, SWEPT_GROUPS + 1);
        for (count, name) in names.into_iter().enumerate() {
            if count == SWEPT_GROUPS || count > 0 && cx.budget.is_spent() {
                return;
            }
            self.sweep_group(cx, journal, &name);
            self.swept = name;
        }
        self.swept = Arc::default();
    }

    fn sweep_group(&mut self, cx: &Context<'_>, journal: &mut Journal, name: &str) {
        let backlog_before = journal.backlog();
        self.change(name, |group| {
            let mut handler = GroupHandler { group, journal, cx };
            handler.refresh();
            handler.expire_left_topics();
            group.watch_coverage(cx);
        });
        cx.budget.spend((journal.backlog() - backlog_before) * ITEM_UNITS);
    }

    /// Whether any group is waiting for [`Self::continue_waiting`].
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Resumes the groups that ran out of work budget, until the budget is spent again. Writes no records. `on_work` is
    /// called with each group's account and the units that the group spent.
    pub fn continue_waiting(
        &mut self,
        cx: &Context<'_>,
        journal: &mut Journal,
        mut on_work: impl FnMut(&Account, u64),
    ) {
        while !cx.budget.is_spent()
            && let Some((account, name)) = self.waiting.pop()
        {
            let spent_before = cx.budget.spent_units();
            self.change(&name, |group| {
                group.is_waiting = false;
                group.pause = None;
                GroupHandler { group, journal, cx }.rebalance();
            });

            let units = cx.budget.spent_units() - spent_before;
            self.waiting.spend(&account, units);
            on_work(&account, units);
        }
    }

    /// The groups whose names sort after this name, each with its problems.
    pub fn reports_after(
        &self,
        cx: &Context<'_>,
        name: &str,
    ) -> impl Iterator<Item = (GroupSummary, Vec<Problem>)> {
        let after = self.groups.range::<str, _>((Bound::Excluded(name), Bound::Unbounded));
        after.map(|(_, group)| (group.summary(cx), group.problems(cx).collect()))
    }

    pub fn usage(&self) -> Usage {
        Usage { groups: self.groups.len(), ..self.usage }
    }

    /// The names for one page of a listing, plus the next name if there is one. Hidden groups do not count toward the
    /// page size.
    fn visible_names_after(&self, cx: &Context<'_>, name: &str) -> Vec<Arc<str>> {
        let after = self.groups.range::<str, _>((Bound::Excluded(name), Bound::Unbounded));
        let visible = after.filter(|(name, _)| cx.rights().on_group(Operation::Describe, name));
        visible.take(PAGE + 1).map(|(name, _)| Arc::clone(name)).collect()
    }

    fn names_after(&self, name: &str, count: usize) -> Vec<Arc<str>> {
        let after = self.groups.range::<str, _>((Bound::Excluded(name), Bound::Unbounded));
        after.take(count).map(|(name, _)| Arc::clone(name)).collect()
    }

    /// Runs a client request against a group.
    fn serve<R>(
        &mut self,
        cx: &Context<'_>,
        journal: &mut Journal,
        name: &str,
        sender: Sender,
        work: impl FnOnce(&mut GroupHandler<'_>) -> R,
    ) -> R {
        let backlog_before = journal.backlog();
        let result = self.change(name, |group| {
            let mut handler = GroupHandler { group, journal, cx };
            // A request must not find a member whose session has expired since the last sweep.
            handler.refresh();
            handler.choose_account(sender);

            let result = work(&mut handler);
            handler.store_account();
            result
        });
        self.backlog.on_request(journal, cx.subject.account(), backlog_before);
        result
    }

    /// Applies a change to a group, starting from a blank group if none exists. Keeps the group's charge, the usage
    /// totals and the indexes up to date.
    fn change<R>(&mut self, name: &str, change: impl FnOnce(&mut Group) -> R) -> R {
        // Remove the group from the totals here and add it back with its new size afterwards, so that individual
        // changes need no accounting of their own.
        let group = match self.groups.get_mut(name) {
            Some(group) => {
                self.usage.members -= group.member_count();
                self.usage.bytes -= group.total_bytes();
                group
            }
            None => {
                self.groups.entry(name.into()).or_insert_with_key(|name| Group::new(name.clone()))
            }
        };

        let old_deadline = group.classic.deadline_min();
        let was_active = group.is_active();
        let result = change(group);
        self.answers.append(&mut group.classic.take_answers());

        let deadline = group.classic.deadline_min().filter(|_| !group.is_void());
        if deadline != old_deadline {
            if let Some(old) = old_deadline {
                self.deadlines.remove(&(old, Arc::clone(&group.name)));
            }
            self.deadlines.extend(deadline.map(|deadline| (deadline, Arc::clone(&group.name))));
        }

        if group.pause == Some(Pause::BudgetSpent) && !group.is_waiting {
            group.is_waiting = true;
            self.waiting.push(group.account(), Arc::clone(&group.name));
        }

        match (was_active, group.is_active()) {
            (false, true) => _ = self.active.insert(Arc::clone(&group.name)),
            (true, false) => _ = self.active.remove(name),
            _ => {}
        }

        if !group.staged.is_empty() {
            self.staging.insert(Arc::clone(&group.name));
        } else if !self.staging.is_empty() {
            self.staging.remove(name);
        }

        if group.is_void() {
            self.groups.remove(name);
        } else {
            self.usage.members += group.member_count();
            self.usage.bytes += group.total_bytes();
            let charged_bytes = group.charged_bytes();
            if let Some(charge) = &mut group.charge {
                charge.set(charged_bytes);
            }
        }
        result
    }
}
