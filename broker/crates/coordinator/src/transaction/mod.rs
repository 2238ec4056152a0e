//! The transaction coordinator: a two-phase commit whose participants are lanes.
//!
//! ```text
//! producer       write ─────────────────────────► answered    End ──────────► answered
//! coordinator             adds the lane ─ commit                  decides ─ commit
//! lane               Join ┘               Joined └ appends                   Decide └ End, markers, Done ─ commit ─ Confirm
//! ```
//! A transactional id lives in one partition of an internal topic, its coordinator partition. Like the group
//! coordinator, this one knows nothing about logs or connections. `handler` contains the rules for one id, and `state`
//! defines its records. `broker/testing/model/README.md` explains why the rules are safe.

mod handler;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use corelog_api::refusal::{OVERLOADED, TRANSACTIONAL_ID_DENIED};
use corelog_api::transaction::{Action, CommitMessage, Coordination};
use corelog_api::{Refusal, Rights, Subject};
use corelog_base::account::{Account, Ledger, Use};
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_base::producer::{ProducerEpoch, is_foreign};
use corelog_controller::state::State;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Operation, ResourceKind};
use corelog_protocol::batch::{PRODUCER_EPOCH_MAX, TransactionOutcome};
use corelog_protocol::ids::{LaneId, Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    TransactionChanged, TransactionList, TransactionListReply, TransactionStatus,
};
use corelog_protocol::random::Random;
use handler::{ABORTED, FENCED, Id, IdHandler, NOT_ADDED, TOO_MANY_LANES, UNKNOWN_ID};
use state::IdState;
pub use state::Record;

/// Backoff before an unconfirmed decision is resent to a lane.
const DECIDE_PAUSE: Nanos = Nanos::from_millis(100);
/// How long the coordinator keeps an unanswered join request. Dropping the request is safe, because the lane retries.
const JOIN_WAIT_MAX: Nanos = Nanos::from_secs(3);
/// Ids are similar if they are the same up to their first digit. Once a coordinator partition has this many similar
/// ids, they are assumed to come from one program that leaks ids.
const SIMILAR_IDS_MAX: usize = 8;
/// The number of ids that are handled at a time. One tick forgets this many, one page lists this many, and one snapshot
/// step adds this many to the journal.
const PAGE: usize = 200;
/// Estimated heap bytes of an id and its index entries, excluding its name and its lanes.
const ID_BYTES: usize = 768;

const NO_ROOM: Refusal = Refusal {
    message: "this account has no room for another transactional id in the shard's memory: reuse ids, \
              lower groups.transactional_id_retention_ms, or raise memory.shard_bytes",
    ..OVERLOADED
};

pub type Journal = crate::journal::Journal<Record>;

/// The coordinator's environment for one call.
pub struct Context<'a> {
    pub now: Now,
    pub metadata: &'a State,
    pub journal: &'a mut Journal,
    /// The coordinator partition's high watermark.
    pub high_watermark: Offset,
    pub random: &'a mut Random,
    pub counts: &'a mut Counts,
    /// The highest epoch that a producer id can reach.
    pub epoch_max: u16,
    /// An id is forgotten after this long without a transaction.
    pub idle_ms_max: i64,
    /// The ledger that tracks the bytes of the shard's stored state.
    pub stored: &'a Ledger,
}

/// Counts of decided transactions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub committed: u64,
    /// The number of aborted transactions, including those that timed out.
    pub aborted: u64,
    pub timed_out: u64,
}

/// When to respond to a request that was not rejected.
#[derive(Debug)]
pub enum Answer {
    Now(TransactionChanged),
    /// Respond once the journal is committed up to its current end.
    AfterCommit(TransactionChanged),
    /// The request must be handled again after the next commit or confirmation.
    Later,
}

/// The transactional ids of one coordinator partition.
#[derive(Debug, Default)]
pub struct Coordinator {
    ids: BTreeMap<Arc<str>, Id>,
    /// Maps producer ids to transactional ids. For each transactional id, the map contains the current producer id and
    /// the producer ids from the latest decisions.
    by_producer: BTreeMap<ProducerId, Arc<str>>,
    /// The ids with an open or ending transaction.
    unfinished: BTreeSet<Arc<str>>,
    /// The ids with no open or ending transaction, sorted by last use.
    idle: BTreeSet<(Wall, Arc<str>)>,
    /// The ids whose ending transaction has completed, but whose completion is not in the journal yet. The write is
    /// deferred because no response depends on it. Deferring it saves an fsync, because the id's next record usually
    /// includes the completion.
    completed: BTreeSet<Arc<str>>,
    joins: BTreeMap<(ProducerId, LaneId), PendingJoin>,
    /// Messages that wait until the journal is committed up to an offset.
    held: Vec<(Offset, CommitMessage)>,
    loaded_at: Monotonic,
    /// The name of the last id that the current snapshot has written. Empty between snapshots.
    snapshot_at: Arc<str>,
    bytes: usize,
}

/// A lane that is part of the open transaction and is waiting for permission to append.
#[derive(Debug)]
struct PendingJoin {
    epoch: u16,
    until: Monotonic,
}

impl Coordinator {
    /// Applies a record during the replay.
    pub fn apply_committed(&mut self, name: &str, record: Record) {
        match record {
            Record::State(state) => self.insert(name.into(), Id::new(state)),
            Record::Forgotten => _ = self.remove(name),
            Record::Barrier => {}
        }
    }

    /// Finishes replay. An open transaction's timeout keeps running, because otherwise frequent leader changes would
    /// keep the transaction open forever.
    ///
    /// At least a tenth of the timeout always remains, so that a producer can still commit after an outage or despite
    /// clock skew.
    pub fn start(&mut self, now: Now, stored: &Ledger) {
        self.loaded_at = now.monotonic;
        for (name, id) in &mut self.ids {
            let charge = id.charge.insert(stored.charge(&id.state.owner, Use::Transactions));
            charge.set(bytes_of(name, &id.state));

            let Some(open) = &id.state.open else { continue };
            let timeout_ms = u64::from(id.state.timeout_ms);
            let age_ms = u64::try_from(now.wall.0.saturating_sub(open.began_at.0)).unwrap_or(0);
            let left_ms = timeout_ms.saturating_sub(age_ms).max(timeout_ms / 10);
            id.deadline = now.monotonic + Nanos::from_millis(left_ms);
        }
    }

    /// Writes the records that fence the producers of all ids after a restore. Returns the number of open transactions.
    ///
    /// A producer that outlived the old cluster may have a later epoch than the restored one. Each id is therefore set
    /// to the highest epoch, which is never issued to a producer. The next change to the id then generates a new
    /// producer id. Decided transactions still finish, and open ones time out immediately.
    pub fn fence_restored(&self, journal: &mut Journal) -> usize {
        for (name, id) in &self.ids {
            let producer = ProducerEpoch { epoch: PRODUCER_EPOCH_MAX, ..id.state.producer };
            let fenced = IdState {
                producer,
                previous: None,
                last_end: None,
                timeout_ms: 0,
                ..id.state.clone()
            };
            journal.push(name, Record::State(fenced));
        }
        self.ids.values().filter(|id| id.state.open.is_some()).count()
    }

    /// Executes a client's request. A rejection must not be sent until the journal is committed up to its current end.
    pub fn handle(
        &mut self,
        cx: &mut Context<'_>,
        request: &Coordination,
        sender: &Account,
    ) -> Result<Answer, Refusal> {
        let Coordination { id: name, action, connected_at } = request;
        let (loaded_at, journal_end) = (self.loaded_at, cx.journal.end());
        let result = match (
            self.change(cx, name, |handler| {
                handler.handle(action, sender, *connected_at, loaded_at)
            }),
            action,
        ) {
            (Some(result), _) => result,
            (None, Action::Init { timeout_ms, current }) => {
                self.create(cx, name, sender, *timeout_ms, *current, *connected_at)
            }
            (None, _) => Err(UNKNOWN_ID),
        };
        // I19: a deposed coordinator must not give a final response, and only a commit proves that this coordinator has
        // not been deposed.
        if cx.journal.end() == journal_end && !matches!(result, Ok(Answer::Now(_) | Answer::Later))
        {
            write_barrier(cx.journal);
        }
        result
    }

    fn create(
        &mut self,
        cx: &mut Context<'_>,
        name: &str,
        sender: &Account,
        timeout_ms: u32,
        current: Option<ProducerEpoch>,
        connected_at: Option<Monotonic>,
    ) -> Result<Answer, Refusal> {
        if !self.has_room_for(cx.stored, name, sender) {
            return Err(NO_ROOM);
        }
        let producer = handler::new_producer(cx, name);
        // If a transactional id has expired, its producer names the old producer id and epoch here. Remember them so
        // that a retry of this request is recognized, unless that producer id belongs to another transactional id.
        let previous = current.filter(|current| !self.by_producer.contains_key(&current.id));
        let (open, ending, last_end) = Default::default();
        let state = IdState {
            producer,
            previous,
            timeout_ms,
            used_at: cx.now.wall,
            open,
            ending,
            last_end,
            owner: Account::Unknown,
        };

        let charge = Some(cx.stored.charge(sender, Use::Transactions));
        self.insert(name.into(), Id { newest_connection: connected_at, charge, ..Id::new(state) });
        self.change(cx, name, |handler| {
            handler.set_owner(sender);
            handler.write();
        });
        Ok(Answer::AfterCommit(handler::changed(producer)))
    }

    /// Whether an account may store a new id. Ids are never evicted to make space, because the zombie producers of an
    /// evicted id would no longer be fenced.
    fn has_room_for(&self, stored: &Ledger, name: &str, sender: &Account) -> bool {
        let Some(room) = stored.room(sender).checked_sub(ID_BYTES + name.len()) else {
            return false;
        };
        if room >= stored.held_by(sender) / 8 {
            return true;
        }

        // A program that leaks ids, such as `job-1` and `job-2`, must not use the last part of the account's share,
        // because other programs may use the same account.
        let stem = name.split(|letter: char| letter.is_ascii_digit()).next().unwrap_or_default();
        let mut from_stem = self.ids.range::<str, _>((Bound::Included(stem), Bound::Unbounded));
        from_stem.nth(SIMILAR_IDS_MAX - 1).is_none_or(|(other, _)| !other.starts_with(stem))
    }

    /// Handles a message from a lane. The response is returned by [`Self::take_messages`].
    pub fn on_message(&mut self, cx: &mut Context<'_>, message: CommitMessage) {
        match message {
            CommitMessage::Join {
                producer,
                lane,
                partition,
                may_open,
                subject,
                token,
                decided_end,
            } => {
                // If this journal was recovered from an outdated replica, the lane may have seen a later journal
                // offset, and would reject all responses as stale. Pad the journal with barriers until it reaches that
                // offset.
                while cx.journal.end() < decided_end && cx.journal.backlog() < PAGE {
                    cx.journal.push(&Arc::default(), Record::Barrier);
                }
                if let Err(Refusal { code, .. }) =
                    self.join(cx, producer, (lane, partition), may_open, &subject)
                {
                    self.hold(
                        cx,
                        CommitMessage::JoinRefused { producer: producer.id, lane, token, code },
                    );
                }
            }
            CommitMessage::Confirm { producer, lane, number } => {
                self.confirm(cx, producer, lane, number)
            }
            CommitMessage::Abort { producer, lane, number } => {
                self.abort_for_lane(cx, producer, lane, number)
            }
            CommitMessage::Joined { .. }
            | CommitMessage::JoinRefused { .. }
            | CommitMessage::Decide { .. } => {}
        }
    }

    fn join(
        &mut self,
        cx: &mut Context<'_>,
        producer: ProducerEpoch,
        (lane, partition): (LaneId, PartitionId),
        may_open: bool,
        subject: &Subject,
    ) -> Result<(), Refusal> {
        let name = self.by_producer.get(&producer.id).cloned().ok_or(UNKNOWN_ID)?;
        if !Rights::new(subject, cx.metadata).allows(
            Operation::Write,
            ResourceKind::TransactionalId,
            &name,
        ) {
            return Err(TRANSACTIONAL_ID_DENIED);
        }

        // In version 1 of Kafka's protocol, the client has added the partition earlier, perhaps before it moved.
        let topic = cx.metadata.topic_of(partition);
        let lanes = Vec::from_iter(topic.into_iter().flat_map(|topic| topic.lanes_of(partition)));

        let result = self.change(cx, &name, |handler| {
            handler.check_producer(producer)?;
            if is_foreign(&handler.id.state.owner, &subject.account()) {
                return Err(FENCED);
            }
            match &handler.id.state.open {
                _ if may_open => handler.add_lanes([(lane, partition)].into_iter()),
                Some(open) if open.has_lane(lane) => Ok(()),
                Some(open)
                    if lanes.contains(&lane) && lanes.iter().any(|it| open.has_lane(*it)) =>
                {
                    handler.add_lanes([(lane, partition)].into_iter())
                }
                _ => Err(NOT_ADDED),
            }
        });
        result.unwrap_or(Err(UNKNOWN_ID))?;

        // The lane may append only once this change is committed, so `take_messages` responds later.
        self.joins.insert(
            (producer.id, lane),
            PendingJoin { epoch: producer.epoch, until: cx.now.monotonic + JOIN_WAIT_MAX },
        );
        Ok(())
    }

    fn confirm(
        &mut self,
        cx: &mut Context<'_>,
        producer: ProducerId,
        lane: LaneId,
        number: Offset,
    ) {
        let Some(name) = self.by_producer.get(&producer).cloned() else { return };
        let is_complete = self.change(cx, &name, |handler| {
            let ending = &mut handler.id.state.ending;
            if let Some(ending) =
                ending.as_mut().filter(|ending| ending.transaction.number == number)
            {
                ending.transaction.lanes.retain(|(unconfirmed, _)| *unconfirmed != lane);
            }
            ending.take_if(|ending| ending.transaction.lanes.is_empty()).is_some()
        });
        if is_complete == Some(true) {
            self.completed.insert(name);
        }
    }

    /// Handles an operator's request to abort a transaction, which the request identifies by its records. If the
    /// transaction is known here, it ends in all its lanes. Otherwise, corruption in the lane or in this journal has
    /// destroyed the transaction's outcome, and the operator's decision stands.
    fn abort_for_lane(
        &mut self,
        cx: &mut Context<'_>,
        producer: ProducerId,
        lane: LaneId,
        number: Offset,
    ) {
        let name = self.by_producer.get(&producer).cloned().unwrap_or_default();
        let is_known = self.change(cx, &name, |handler| {
            let IdState { open, ending, .. } = &handler.id.state;
            if open.as_ref().is_some_and(|open| open.number == number) {
                handler.abort();
                return true;
            }
            ending.as_ref().is_some_and(|ending| {
                ending.transaction.number == number && ending.transaction.has_lane(lane)
            })
        });
        if is_known != Some(true) {
            self.hold(
                cx,
                CommitMessage::Decide {
                    producer,
                    lane,
                    number,
                    outcome: TransactionOutcome::Abort,
                    decided_end: Offset(0),
                },
            );
        }
    }

    /// Holds back a message that only the current coordinator may send.
    fn hold(&mut self, cx: &mut Context<'_>, message: CommitMessage) {
        if self.held.iter().all(|(_, held)| *held != message) {
            write_barrier(cx.journal);
            self.held.push((cx.journal.end(), message));
        }
    }

    /// Adds all due messages to `out`. Join responses come first, because a lane that received its join response after
    /// a decision would have to ask again.
    pub fn take_messages(&mut self, cx: &mut Context<'_>, out: &mut Vec<CommitMessage>) {
        let (now, journal_end) = (cx.now.monotonic, cx.high_watermark);
        self.joins.retain(|&(producer_id, lane), join| {
            let producer = ProducerEpoch { id: producer_id, epoch: join.epoch };
            let Some((name, id)) = self
                .by_producer
                .get(&producer_id)
                .and_then(|name| Some((name, self.ids.get_mut(name)?)))
            else {
                return false;
            };
            // Base the response on the current state, not on the state at the time when the lane asked. If the
            // transaction has ended, the lane asks again.
            let open = id
                .state
                .open
                .as_ref()
                .filter(|open| id.state.producer == producer && open.has_lane(lane));
            let Some(number) = open.map(|open| open.number) else { return false };

            let remaining_ms = (id.deadline - now).as_millis() as u32;
            let is_ready = IdHandler { name, id, cx }.is_ready_for_writes();
            out.extend(is_ready.then_some(CommitMessage::Joined {
                producer,
                lane,
                number,
                journal_end,
                remaining_ms,
                owner: id.state.owner.clone(),
            }));
            !is_ready && now < join.until
        });

        out.extend(
            self.held.extract_if(.., |(end, _)| *end <= journal_end).map(|(_, message)| message),
        );

        // A decision is sent only once it is committed, because the next coordinator could otherwise decide
        // differently. It is resent until every lane has confirmed it.
        for name in &self.unfinished {
            let Some(Id { state: IdState { ending: Some(ending), .. }, decide_at, .. }) =
                self.ids.get_mut(name)
            else {
                continue;
            };
            let is_committed = ending.decided_end <= journal_end;
            if is_committed && *decide_at <= now {
                *decide_at = now + DECIDE_PAUSE;
                let (producer, number) = (ending.producer.id, ending.transaction.number);
                let (outcome, decided_end) = (ending.outcome, ending.decided_end);
                let lanes = ending.transaction.lanes.iter();
                out.extend(lanes.map(|&(lane, _)| CommitMessage::Decide {
                    producer,
                    lane,
                    number,
                    outcome,
                    decided_end,
                }));
            }
        }
    }

    /// Aborts overdue transactions, records completed ones, and forgets idle ids. Ids expire only if `is_wall_trusted`
    /// is set.
    pub fn on_tick(&mut self, cx: &mut Context<'_>, is_wall_trusted: bool) {
        let is_overdue = |id: &Id| {
            id.state.open.is_some() && id.state.ending.is_none() && id.deadline <= cx.now.monotonic
        };
        let overdue =
            self.unfinished.iter().filter(|name| self.ids.get(*name).is_some_and(is_overdue));
        for name in overdue.cloned().collect::<Vec<_>>() {
            tracing::info!(transactional_id = &*name, "aborted a transaction after its timeout");
            cx.counts.timed_out += 1;
            self.change(cx, &name, |handler| handler.abort());
        }
        for name in std::mem::take(&mut self.completed) {
            // Leave `written_end` unchanged, because no client or lane waits for this record.
            if let Some(id) = self.ids.get(&name) {
                cx.journal.push(&name, Record::State(id.state.clone()));
            }
        }
        if is_wall_trusted {
            self.forget_idle(cx);
        }
    }

    /// Forgets one page of expired ids.
    fn forget_idle(&mut self, cx: &mut Context<'_>) {
        let expired = self
            .idle
            .iter()
            .take_while(|(used_at, _)| cx.now.wall.0.saturating_sub(used_at.0) >= cx.idle_ms_max);
        let names: Vec<_> = expired.take(PAGE).map(|(_, name)| Arc::clone(name)).collect();
        for name in &names {
            self.remove(name);
            cx.journal.push(name, Record::Forgotten);
        }
    }

    /// One page of the ids that the subject may describe.
    pub fn list(&self, rights: Rights<'_>, request: &TransactionList) -> TransactionListReply {
        let names = match request.id.as_str() {
            "" => (Bound::Excluded(request.after.as_str()), Bound::Unbounded),
            id => (Bound::Included(id), Bound::Included(id)),
        };
        let wanted = self
            .ids
            .range::<str, _>(names)
            .filter(|(_, id)| !request.unfinished_only || id.state.is_unfinished());
        let mut visible = wanted.filter(|(name, _)| {
            rights.allows(Operation::Describe, ResourceKind::TransactionalId, name)
        });

        let describe = |(name, Id { state, .. }): (&Arc<str>, &Id)| {
            let unfinished = state.oldest_unfinished();
            let partitions = unfinished
                .iter()
                .flat_map(|transaction| &transaction.lanes)
                .map(|(_, partition)| *partition);
            TransactionStatus {
                id: name.to_string(),
                producer: state.producer.id,
                epoch: state.producer.epoch,
                state: state.transaction_state(),
                timeout_ms: state.timeout_ms,
                began_ms: unfinished.map_or(0, |transaction| transaction.began_at.0),
                partitions: partitions
                    .filter(|partition| rights.on_partition(Operation::Describe, *partition))
                    .map(|partition| partition.0)
                    .collect(),
            }
        };

        let transactions = visible.by_ref().take(PAGE).map(describe).collect();
        TransactionListReply { transactions, more: visible.next().is_some() }
    }

    /// Adds the next ids of a snapshot to the journal. Returns true when the last id is written.
    pub fn continue_snapshot(&mut self, journal: &mut Journal) -> bool {
        let after = Arc::clone(&self.snapshot_at);
        for (name, id) in self.ids.range((Bound::Excluded(after), Bound::Unbounded)) {
            if journal.backlog() >= PAGE {
                return false;
            }
            journal.push(name, Record::State(id.state.clone()));
            self.snapshot_at = Arc::clone(name);
        }
        self.snapshot_at = Arc::default();
        true
    }

    /// Whether the coordinator may have work to do after a tick or a commit.
    pub fn is_active(&self) -> bool {
        !self.unfinished.is_empty()
            || !self.completed.is_empty()
            || !self.held.is_empty()
            || !self.joins.is_empty()
    }

    pub fn id_count(&self) -> usize {
        self.ids.len()
    }

    /// Ids with a transaction that is open or ending.
    pub fn unfinished_count(&self) -> usize {
        self.unfinished.len()
    }

    /// When the oldest open or ending transaction began.
    pub fn oldest_began_at(&self) -> Option<Wall> {
        let ids = self.unfinished.iter().filter_map(|name| self.ids.get(name));
        ids.filter_map(|id| id.state.oldest_unfinished()).map(|oldest| oldest.began_at).min()
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes an id, and keeps the indexes up to date. `None` if the id is unknown.
    fn change<R>(
        &mut self,
        cx: &mut Context<'_>,
        name: &str,
        change: impl FnOnce(&mut IdHandler<'_, '_>) -> R,
    ) -> Option<R> {
        let (name, mut id) = self.remove(name)?;
        let written_end = id.written_end;
        let result = change(&mut IdHandler { name: &name, id: &mut id, cx });
        if id.written_end != written_end {
            self.completed.remove(&name);
        }
        self.insert(name, id);
        Some(result)
    }

    fn insert(&mut self, name: Arc<str>, mut id: Id) {
        self.remove(&name);
        let bytes = bytes_of(&name, &id.state);
        self.bytes += bytes;
        if let Some(charge) = &mut id.charge {
            charge.set(bytes);
        }

        self.by_producer
            .extend(producers_of(&id.state).map(|producer| (producer, Arc::clone(&name))));
        match id.state.is_unfinished() {
            true => self.unfinished.insert(Arc::clone(&name)),
            false => self.idle.insert((id.state.used_at, Arc::clone(&name))),
        };
        self.ids.insert(name, id);
    }

    fn remove(&mut self, name: &str) -> Option<(Arc<str>, Id)> {
        let (name, id) = self.ids.remove_entry(name)?;
        self.bytes -= bytes_of(&name, &id.state);
        producers_of(&id.state).for_each(|producer| _ = self.by_producer.remove(&producer));
        self.unfinished.remove(&name);
        self.idle.remove(&(id.state.used_at, Arc::clone(&name)));
        Some((name, id))
    }
}

/// Translates the error code that a coordinator sent to a lane back into the reason for the rejection.
pub fn join_refusal(code: ErrorCode) -> Refusal {
    let known = [FENCED, UNKNOWN_ID, ABORTED, NOT_ADDED, TOO_MANY_LANES, TRANSACTIONAL_ID_DENIED];
    let unknown = Refusal::new(code, "the coordinator has refused the write");
    known.into_iter().find(|refusal| refusal.code == code).unwrap_or(unknown)
}

/// Adds a barrier to the journal unless a record is already pending. Any pending record acts as a barrier, so barriers
/// never pile up while the log is rejecting appends.
fn write_barrier(journal: &mut Journal) {
    if journal.backlog() == 0 {
        journal.push(&Arc::default(), Record::Barrier);
    }
}

fn producers_of(state: &IdState) -> impl Iterator<Item = ProducerId> {
    let former = [
        state.previous,
        state.ending.as_ref().map(|ending| ending.producer),
        state.last_end.map(|last| last.producer),
    ];
    former.into_iter().flatten().chain([state.producer]).map(|producer| producer.id)
}

fn bytes_of(name: &str, state: &IdState) -> usize {
    ID_BYTES + name.len() + state.lane_count() * size_of::<(LaneId, PartitionId)>()
}

#[cfg(test)]
mod tests {
    use corelog_protocol::access::Principal;

    use super::*;

    #[test]
    fn id_without_an_owner_goes_to_the_user_that_ends_its_next_transaction() {
        let mut cx = Context {
            now: Now { monotonic: Monotonic(1), wall: Wall(1) },
            metadata: &State::default(),
            journal: &mut Journal::default(),
            high_watermark: Offset(0),
            random: &mut Random::new(1),
            counts: &mut Counts::default(),
            epoch_max: 100,
            idle_ms_max: 60_000,
            stored: &Ledger::new(96 << 20),
        };
        let mut coordinator = Coordinator::default();
        let request = |action| Coordination { id: "shop".into(), action, connected_at: None };
        let init = Action::Init { timeout_ms: 1_000, current: None };
        coordinator.handle(&mut cx, &request(init), &Account::Unknown).unwrap();

        let user = Account::User(Principal::user("shop").unwrap());
        let producer = coordinator.ids["shop"].state.producer;
        let end = Action::End { producer, outcome: TransactionOutcome::Abort, raises_epoch: true };
        coordinator.handle(&mut cx, &request(end), &user).unwrap();
        assert_eq!(coordinator.ids["shop"].state.owner, user);
    }
}
