//! Produce requests: each batch is checked once and appended once. Acknowledgments are handled in `acks`.
//!
//! Every refusal in this file is definite: the batch was not appended.
//!
//! A Kafka client is treated differently in the following ways, and in those described in `sequences`:
//! - Even its uncompressed records are checked just before the append. A wrong maximum timestamp is corrected.
//! - A retry is recognized by its records and not by its checksum, because some clients rebuild the batch.
//! - Its batch is appended even if the lane has forgotten the producer, because some clients cannot recover from a
//!   refusal. The exception is a batch that may have overtaken an earlier one (`kafka/src/produce/unconfirmed.rs`). If
//!   the later batch were appended, the earlier one could never be stored.

use corelog_api::refusal::{INTERNAL_TOPIC, MOVING, NOT_LEADER, OVERLOADED, UNKNOWN_PARTITION};
use corelog_api::{
    Allowed, Batch, Caller, Dialect, ProduceRequest, Refusal, Reply, Request, Subject,
};
use corelog_base::account::Account;
use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::RETRY_AFTER_MS;
use corelog_base::planted::{Bug, is_planted};
use corelog_base::producer::{ProducerEpoch, is_foreign};
use corelog_connections::route::unknown_partition;
use corelog_connections::{Connections, Flow, Wait, loans, rights};
use corelog_hosts::groups::Groups;
use corelog_hosts::queues::Queues;
use corelog_lanes::Lanes;
use corelog_lanes::batch::{CheckedBatch, NewBatch, deadline_of};
use corelog_lanes::inspection::{
    BATCH_TOO_LARGE, Inspected, Inspector, RENAMED, storable_bytes_max,
};
use corelog_lanes::own_batch::append_refusal;
use corelog_lanes::partitions::Partitions;
use corelog_lanes::stage_clock::saturating_ns;
use corelog_log::{AppendError, Body, DedupResult, Log, NewEntry, ProducerInfo, TransactionNumber};
use corelog_protocol::access::ResourceKind;
use corelog_protocol::batch::{BatchError, set_max_timestamp};
use corelog_protocol::entry::EntryKind;
use corelog_protocol::produce::{Intent, Produce};
use corelog_protocol::{Durability, ErrorCode};
use corelog_replica::Leader;
use corelog_step::admission::Line;
use corelog_step::loan::QUIET_BYTES;
use corelog_step::pause::QuietWriteGroup;
use corelog_step::work::cost;
use corelog_step::{Cx, LaneIndex};

use super::fence::check_conditional;
use super::fetch::Fetches;
use super::sequences::{self, may_begin_anywhere};
use super::transactions::{Participants, open_transaction, require_room};
use crate::observe::recorder::Recorder;

/// Why a batch was not appended.
pub(super) enum NotAppended {
    Wait,
    /// The caller must ask the helper thread to inspect the batch, and then retry.
    Costly,
    /// The batch stays where it is, like a costly one, until its lane wakes it.
    Parked,
    /// The batch is new, and its transaction is not open in the lane.
    NeedsJoin,
    Refused(Refusal),
    /// The caller has already received a reply that lists the invalid records.
    Answered,
}

impl From<Refusal> for NotAppended {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// A produce request (excluding its batch), together with its partition's lane.
struct Arrival {
    caller: Caller,
    lane: LaneIndex,
    produce: Produce,
    intent: Intent,
    dialect: Dialect,
}

/// Handles produce requests and their acknowledgments.
pub(crate) struct ProduceHandler<'a> {
    pub groups: &'a Groups,
    pub queues: &'a mut Queues,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a mut Partitions,
    pub fetches: &'a mut Fetches,
    pub inspector: &'a mut Inspector,
    pub recorder: &'a mut Recorder,
    pub participants: &'a mut Participants,
}

impl ProduceHandler<'_> {
    /// Appends a batch, lets it wait for space in its lane, or refuses it. Only a forwarded batch needs its `sender`.
    #[inline(always)]
    pub fn on_request(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        sender: &Subject,
        request: ProduceRequest,
    ) -> Flow {
        let ProduceRequest { header: produce, intent, dialect, batch } = request;
        let lane = match self.partitions.get(produce.partition) {
            Some(found) if found.rules().accepts(produce.name_tag) => found.lane(),
            found => {
                let refusal =
                    found.map_or_else(|| unknown_partition(cx, produce.partition), |_| RENAMED);
                self.connections.refuse(cx, caller, refusal);
                return Flow::Done;
            }
        };

        let arrival = Arrival { caller, lane, produce, intent, dialect };
        let outcome = match batch {
            Batch::Received { piece, first_byte_at, last_byte_at } => {
                self.on_received(cx, arrival, piece, first_byte_at, last_byte_at)
            }
            Batch::Forwarded(bytes) => self.on_forwarded(cx, arrival, bytes, sender),
        };

        match outcome {
            Ok(()) | Err(NotAppended::Answered) => {}
            Err(NotAppended::Refused(refusal)) => self.connections.refuse(cx, caller, refusal),
            Err(NotAppended::NeedsJoin) => unreachable!("`on_transactional` has queued it"),
            Err(NotAppended::Costly | NotAppended::Parked) => return Flow::Wait(Wait::Inspection),
            Err(NotAppended::Wait) => {
                // The frame stays in the session's buffer until the log has space.
                cx.counters.lane_busy += u64::from(self.lanes[lane].is_busy());
                return Flow::Wait(Wait::Lane(lane));
            }
        }
        Flow::Done
    }

    /// Checks and appends a batch that is in its connection's receive buffer.
    #[inline(always)]
    fn on_received(
        &mut self,
        cx: &mut Cx<'_>,
        arrival: Arrival,
        batch: Piece,
        first_byte_at: Monotonic,
        received_at: Monotonic,
    ) -> Result<(), NotAppended> {
        let Arrival { caller, lane, produce, intent, dialect } = arrival;

        // Check admission before validating the batch. A batch that has to wait is dispatched again, and should not be
        // validated each time.
        self.admit_received(cx, caller, lane, &produce, batch, received_at)?;
        let is_bulk = self.connections.sessions().is_bulk(cx, caller, batch.len);
        self.admit_to_window(cx, lane, caller, &produce, batch, is_bulk)?;

        let bytes = cx.memory.piece(batch);
        let checked = CheckedBatch::of_request(dialect, intent, produce.partition, bytes)
            .map_err(|error| batch_refusal(cx, dialect, error))?;

        let socket_ns = saturating_ns(received_at - first_byte_at);
        let sender = checked
            .producer
            .map(|_| rights::sender_of(self.connections.sessions(), caller))
            .unwrap_or_default();
        let new =
            NewBatch { caller, sender, produce, dialect, checked, batch, socket_ns, received_at };
        let outcome = if checked.is_transactional {
            self.on_transactional(cx, lane, new.clone())
        } else {
            self.append_batch(cx, lane, &new)
        };

        // First check whether any account is busy. For most batches, that avoids looking up the paying account.
        if cx.work.has_busy_account(cx.now.monotonic)
            && outcome.is_ok()
            && !is_bulk
            && let Some(conn) = caller.conn()
        {
            self.pause_for_write_group(
                cx,
                lane,
                &self.connections.sessions().paying_account(conn),
                &new,
            );
        }
        if matches!(outcome, Err(NotAppended::Costly)) {
            self.inspector.offload(
                cx,
                lane,
                &rights::subject_of(self.connections.sessions(), caller).account(),
                &new,
            );
        }
        outcome
    }

    /// Accepts a batch copied from another shard. The batch has no receive buffer to wait in, so it is queued.
    fn on_forwarded(
        &mut self,
        cx: &mut Cx<'_>,
        arrival: Arrival,
        bytes: Vec<u8>,
        sender: &Subject,
    ) -> Result<(), NotAppended> {
        let Arrival { caller, lane, produce, intent, dialect } = arrival;
        let checked = CheckedBatch::of_forwarded(intent, produce.partition, &bytes)
            .map_err(|error| batch_refusal(cx, dialect, error))?;

        // The batch needs memory twice: one copy waits in the queue, and the write group needs another. The sending
        // shard has already checked the account's share.
        let line = if bytes.len() <= QUIET_BYTES { Line::SmallAccount } else { Line::Admitted };
        if 2 * bytes.len() > cx.room_below(line) {
            return Err(self.memory_refusal(cx, &produce, bytes.len() as u32).into());
        }
        let batch = cx.memory.move_in(bytes);

        let received_at = cx.now.monotonic;
        let new = NewBatch {
            caller,
            sender: sender.account(),
            produce,
            dialect,
            checked,
            batch,
            socket_ns: 0,
            received_at,
        };
        if checked.is_transactional {
            let sender = sender.clone();
            self.participants.push_batch(cx, self.connections, self.lanes, lane, new, sender);
        } else {
            self.queue_forwarded(cx, lane, &sender.account(), new);
        }
        Ok(())
    }

    /// Appends a client's transactional batch, or queues a copy behind the earlier writes of its producer.
    #[inline(never)]
    fn on_transactional(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: NewBatch,
    ) -> Result<(), NotAppended> {
        let is_queued = new.checked.producer.is_some_and(|batch| {
            self.participants.has_writes_of(lane, batch.producer, &new.sender)
        });
        let outcome = if is_queued {
            Err(NotAppended::NeedsJoin)
        } else {
            self.append_transactional(cx, lane, &new)
        };
        if !matches!(outcome, Err(NotAppended::NeedsJoin)) {
            return outcome;
        }
        let copy = cx.memory.piece(new.batch).to_vec();
        let new = NewBatch { batch: cx.memory.move_in(copy), ..new };
        let sender = rights::subject_of(self.connections.sessions(), new.caller);
        self.participants.push_batch(cx, self.connections, self.lanes, lane, new, sender);
        Ok(())
    }

    /// Like [`Self::append_batch`], but always uses the one durability level that a transaction may rely on.
    #[inline(never)]
    pub(super) fn append_transactional(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
    ) -> Result<(), NotAppended> {
        let is_acknowledged = new.produce.durability.is_acknowledged();
        let durability =
            if is_acknowledged { Durability::QuorumDurable } else { new.produce.durability };
        self.append_batch(
            cx,
            lane,
            &NewBatch { produce: Produce { durability, ..new.produce }, ..new.clone() },
        )
    }

    /// Checks whether the lane and the budget have capacity for a client's batch now.
    #[inline(always)]
    fn admit_received(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        lane: LaneIndex,
        produce: &Produce,
        batch: Piece,
        received_at: Monotonic,
    ) -> Result<(), NotAppended> {
        if self.lanes[lane].is_led_elsewhere() {
            return Err(NotAppended::Refused(self.lanes[lane].redirect()));
        }
        let is_busy = self.lanes[lane].is_busy();
        let may_wait = is_busy || !self.lanes[lane].has_room_for_bulk();
        if may_wait && cx.now.monotonic > deadline_of(produce, received_at) {
            cx.counters.requests_expired += 1;
            return Err(NotAppended::Refused(EXPIRED));
        }
        // The log already limits the memory of its write groups. The account's share therefore needs checking only if
        // the batch has to wait, or if memory is short.
        let is_ample = !may_wait && cx.can_hold(batch.len as usize);
        if !is_ample
            && !loans::has_room_for_batch(cx, self.connections.sessions(), caller, batch, is_busy)
        {
            return Err(self.memory_refusal(cx, produce, batch.len).into());
        }
        if is_busy {
            return Err(NotAppended::Wait);
        }
        Ok(())
    }

    #[cold]
    fn memory_refusal(&mut self, cx: &Cx<'_>, produce: &Produce, bytes: u32) -> Refusal {
        // The batch can never be stored, so do not return a retriable error.
        if bytes as usize > storable_bytes_max(cx.config) {
            return BATCH_TOO_LARGE;
        }
        self.recorder.on_memory_refusal(cx, Some(produce.partition), bytes);
        OVERLOADED
    }

    /// Delays a bulk producer's batch if it would lengthen an fsync that a quiet producer is about to need.
    #[inline(always)]
    pub(super) fn admit_to_window(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        caller: Caller,
        produce: &Produce,
        batch: Piece,
        is_bulk: bool,
    ) -> Result<(), NotAppended> {
        let now = cx.now.monotonic;
        let quiet = self.lanes.quiet_producers();
        if !is_bulk {
            if produce.durability.is_durable() {
                quiet.on_quiet_batch(now, caller);
                self.lanes[lane].on_quiet_batch();
            }
            return Ok(());
        }

        if quiet.on_bulk_batch(now, caller) && !self.lanes[lane].enter_bulk_window(batch.len) {
            cx.counters.bulk_waits += 1;
            return Err(NotAppended::Wait);
        }
        Ok(())
    }

    /// Prevents other accounts' time slices from delaying the write group that contains the batch just appended.
    #[inline(never)]
    pub(super) fn pause_for_write_group(
        &self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        account: &Account,
        new: &NewBatch,
    ) {
        if new.produce.durability.is_durable() {
            let end = self.lanes[lane].log().next_lsn();
            let producer = Some(cx.work.payer(account));
            cx.work.pause_for(cx.now.monotonic, QuietWriteGroup { lane, end, producer });
        }
    }

    /// Appends a checked batch, or detects that it is already stored. Either way, `acks` is then responsible for
    /// replying to the batch's sender.
    pub(super) fn append_batch(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
    ) -> Result<(), NotAppended> {
        let NewBatch { produce, dialect, checked, batch, .. } = *new;
        let CheckedBatch { record_count, producer, intent, is_transactional, .. } = checked;

        self.check_lane(cx, lane, new)?;
        self.check_move(cx, lane, new)?;
        match intent {
            Intent::Append | Intent::Query => {}
            Intent::AppendAt(_) => check_conditional(new)?,
            Intent::Fence { is_old } => return self.resolve(cx, lane, new, is_old),
        }

        let is_query = intent == Intent::Query;
        let mut is_producer_unknown = false;
        let open = producer
            .and_then(|producer| open_number(self.lanes[lane].log(), &producer, &new.sender));
        // Skip deduplication for an atomic write. Its batches have no sequences, and a retry is recognized by the
        // write's number instead.
        let is_atomic = is_transactional
            && new.caller == Caller::Broker
            && matches!(open, Some(TransactionNumber::Atomic(_)));
        if let Some(producer) = producer.as_ref().filter(|_| !is_atomic) {
            let mut result = sequences::deduplicate(self.lanes[lane].log(), producer, new);
            if !matches!(result, DedupResult::New) {
                result = self.review_sequence(cx, lane, producer, new, result)?;
            }
            match result {
                DedupResult::New => {}
                DedupResult::Duplicate(known) => {
                    cx.counters.batches_duplicate += 1;
                    self.acknowledge_duplicate(cx, lane, new, &known);
                    return Ok(());
                }
                DedupResult::Unknown if may_begin_anywhere(new, producer) => {
                    is_producer_unknown = true
                }
                // Never refuse a query because of its sequence. A query consists of only a header, which no checksum
                // protects, so its sequence may be corrupt. Only the full batch can be refused for its sequence.
                _ if is_query => {}
                refused => {
                    cx.counters.batches_out_of_sequence += 1;
                    return Err(NotAppended::Refused(sequences::refusal(refused)));
                }
            }
        }
        if is_query {
            return Err(NotAppended::Refused(BATCH_MISSING));
        }
        if let Some(producer) = producer.as_ref().filter(|_| is_transactional || open.is_some()) {
            check_transaction(cx, self.lanes[lane].log(), producer, new, is_atomic)?;
        }
        self.check_disk_space(cx, lane, new)?;
        // The offset is checked after deduplication, so that the retry of a stored batch is acknowledged.
        if let Intent::AppendAt(expected) = intent
            && !self.ends_at(lane, produce.partition, expected)
        {
            return self.fence(cx, lane, new);
        }
        let found = self.partitions.get(produce.partition);
        let partition_at = found.map_or(0, |found| found.log_index());
        let has_waiters = found.is_some_and(|found| found.has_consumers());
        let is_plain = dialect == Dialect::Native
            && !(produce.check_delays || checked.is_compressed)
            && found.is_some_and(|found| found.rules().allows_plain_append(batch.len));

        if let Some(producer) = &producer {
            let is_first = producer.sequence == 0 || is_producer_unknown;
            if is_first && !is_atomic {
                let (log, writer) = (self.lanes[lane].log_mut(), (producer.producer, &new.sender));
                sequences::require_producer_room(cx, log, writer, [produce.partition])?;
            }
            if is_first && !is_transactional {
                cx.work.add(cost::NEW_PRODUCER);
            }

            let may_be_new_pair = is_first || is_atomic;
            if may_be_new_pair || self.lanes[lane].log().producers().may_share_producer_id(producer)
            {
                let is_coordinated = is_transactional && !is_atomic;
                self.announce_owner(cx, lane, producer, &new.sender, is_coordinated)?;
            }
        }

        let entry = NewEntry {
            kind: EntryKind::Batch.to_wire(),
            partition: produce.partition,
            partition_at,
            record_count,
            body: Body::Piece(batch),
            crc_checked: true,
            producer,
            awaited: produce.durability.is_durable() || has_waiters,
        };
        if is_plain {
            return self.append_entry(cx, lane, new, entry);
        }
        self.inspect_and_append(cx, lane, new, entry, is_atomic)?;
        cx.counters.batches_unknown_producer += u64::from(is_producer_unknown);
        Ok(())
    }

    /// Refuses a batch that arrived too late, or whose lane is not accepting batches right now.
    #[inline(always)]
    fn check_lane(
        &self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
    ) -> Result<(), NotAppended> {
        if cx.now.monotonic > new.deadline() {
            cx.counters.requests_expired += 1;
            return Err(NotAppended::Refused(EXPIRED));
        }
        if self.groups.is_coordinator_partition(new.produce.partition) {
            return Err(NotAppended::Refused(INTERNAL_TOPIC));
        }
        if self.lanes[lane].is_refusing_batches() {
            return Err(NotAppended::Refused(NOT_LEADER));
        }
        // Before recovery ends, the log knows no producers and cannot detect duplicates.
        let log = self.lanes[lane].log();
        if !log.is_recovered()
            && let Err(error) = log.check_open()
        {
            return Err(NotAppended::Refused(append_refusal(error)));
        }
        if self.lanes[lane].is_commit_backlog_full() {
            return Err(NotAppended::Refused(COMMIT_BACKLOG_FULL));
        }
        Ok(())
    }

    /// Refuses a batch whose partition is being handed over to another lane, or has moved while the batch was waiting.
    #[inline(always)]
    fn check_move(
        &mut self,
        cx: &Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
    ) -> Result<(), NotAppended> {
        let (partition, target) = (new.produce.partition, &self.lanes[lane]);
        let is_refused = match new.checked.producer.filter(|_| new.checked.is_transactional) {
            Some(batch) => !target.admits_transaction(cx.view, partition, batch.producer),
            None => target.is_closed_for_move(cx.view, partition),
        };
        let has_left = self.partitions.get(partition).is_none_or(|found| found.lane() != lane)
            && cx.view.state().is_former_lane(partition, target.id());

        // Some Kafka clients follow a new leader only once per send, so they must not be sent away before there is one.
        // Transactional batches are not held, because the seal may be waiting for a transaction that is behind them.
        let awaits_switch =
            is_refused && new.dialect != Dialect::Native && !new.checked.is_transactional;
        if awaits_switch && !has_left && target.log().check_open().is_ok() {
            self.lanes[lane].waiting_mut().park(lane, new);
            return Err(NotAppended::Parked);
        }
        if is_refused || has_left { Err(MOVING.into()) } else { Ok(()) }
    }

    fn check_disk_space(
        &self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
    ) -> Result<(), Refusal> {
        if self.lanes[lane].leader().is_some_and(Leader::quorum_lacks_disk_space) {
            return Err(FOLLOWER_DISKS_FULL);
        }
        let refusal = cx.disk_quota_refusal(new.produce.partition);
        cx.counters.quota_disk_refusals += u64::from(refusal.is_some());
        refusal.map_or(Ok(()), Err)
    }

    #[inline(never)]
    pub(super) fn announce_owner(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        batch: &ProducerInfo,
        sender: &Account,
        is_coordinated: bool,
    ) -> Result<(), NotAppended> {
        let log = self.lanes[lane].log_mut();

        // Only a transaction coordinator may transfer a producer id from one principal to another.
        if !is_coordinated && log.producers().replaces_foreign_producer(batch, sender) {
            return Err(FOREIGN_PRODUCER.into());
        }
        let announced = log.announce_owner(&mut cx.io(), batch, sender);
        announced.map_err(|error| self.on_append_error(lane, error))
    }

    /// Applies the topic's rules and the dialect's rules to a new batch, and appends the batch. `is_inspected` means
    /// that the batch belongs to an atomic write, whose records were checked before the write began.
    #[inline(never)]
    fn inspect_and_append(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
        entry: NewEntry<'_>,
        is_inspected: bool,
    ) -> Result<(), NotAppended> {
        let batch = new.batch;
        let rules = *self.partitions.get(entry.partition).ok_or(UNKNOWN_PARTITION)?.rules();
        if !rules.allows_size(batch.len) {
            cx.counters.batches_invalid += 1;
            return Err(NotAppended::Refused(BATCH_TOO_LARGE));
        }
        // A batch that has to wait passes through here again, so inspect it only once it can be appended.
        let room =
            self.lanes[lane].log_mut().check_room_for_batch(&mut cx.io(), batch.len as usize);
        room.map_err(|error| self.on_append_error(lane, error))?;

        let inspected = match is_inspected {
            true => Inspected::Valid { corrected_max: None },
            false => self.inspector.inspect(cx, lane, rules, new)?,
        };
        let corrected_max = match inspected {
            Inspected::Valid { corrected_max } => corrected_max,
            Inspected::Costly => return Err(NotAppended::Costly),
            Inspected::KeysMissing(indexes) => {
                cx.counters.batches_invalid += 1;
                self.connections.reply(cx, new.caller, Ok(Reply::KeysMissing(indexes)));
                return Err(NotAppended::Answered);
            }
        };

        // The producer entry must match the one that followers and recovery derive from the stored batch.
        let mut patched;
        let (body, producer) = if rules.stamps_append_time() {
            (Body::Stamped(batch), entry.producer.map(ProducerInfo::without_crc))
        } else if let Some(max_timestamp) = corrected_max {
            patched = cx.memory.piece(batch).to_vec();
            set_max_timestamp(&mut patched, max_timestamp);
            (Body::Bytes(&patched), ProducerInfo::read(entry.partition, &patched))
        } else {
            (entry.body, entry.producer)
        };
        self.append_entry(cx, lane, new, NewEntry { body, producer, ..entry })
    }

    pub(super) fn on_append_error(&mut self, lane: LaneIndex, error: AppendError) -> NotAppended {
        if error != AppendError::Busy {
            return NotAppended::Refused(append_refusal(error));
        }
        self.lanes[lane].mark_busy();
        NotAppended::Wait
    }

    /// Appends a batch that has passed all checks as an entry, and counts the batch.
    #[inline(always)]
    fn append_entry(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
        entry: NewEntry<'_>,
    ) -> Result<(), NotAppended> {
        let NewBatch { produce, checked: CheckedBatch { record_count, .. }, batch, .. } = *new;
        let target = &mut self.lanes[lane];
        let appended = match target.log_mut().append(&mut cx.io(), entry) {
            Ok(appended) => appended,
            Err(error) => return Err(self.on_append_error(lane, error)),
        };
        target.count_appended(u64::from(batch.len), u64::from(record_count));
        if let Some(found) = self.partitions.get_active(produce.partition) {
            found.count_appended(u64::from(batch.len), u64::from(record_count));
            found.set_log_index(appended.partition_at);
        }
        cx.counters.batches_in += 1;
        cx.counters.records_in += u64::from(record_count);
        cx.counters.batch_bytes_in += u64::from(batch.len);
        self.acknowledge(cx, lane, new, &appended);
        Ok(())
    }
}

/// The number that identifies the producer's open transaction in the lane. Another principal's transaction is ignored.
#[inline(always)]
pub(super) fn open_number(
    log: &Log,
    batch: &ProducerInfo,
    sender: &Account,
) -> Option<TransactionNumber> {
    let unfinished = log.transactions().get(batch.producer)?;
    let is_own = !is_foreign(&unfinished.owner, sender);
    (is_own && unfinished.outcome.is_none()).then_some(unfinished.number)
}

/// Checks a new batch against its producer's transaction in the lane.
#[inline(never)]
fn check_transaction(
    cx: &Cx<'_>,
    log: &Log,
    batch: &ProducerInfo,
    new: &NewBatch,
    is_atomic: bool,
) -> Result<(), NotAppended> {
    if !new.checked.is_transactional {
        return Err(OUTSIDE_TRANSACTION.into());
    }
    let producer = ProducerEpoch { id: batch.producer, epoch: batch.epoch };
    let Some(open) = open_transaction(log, producer, &new.sender, is_atomic) else {
        return if is_planted(Bug::AppendBeforeJoin) {
            Ok(())
        } else {
            Err(NotAppended::NeedsJoin)
        };
    };

    if open.first_offset(batch.partition).is_none() {
        require_room(cx, log, &open.owner, batch.partition, 1)?;
    }
    Ok(())
}

/// Checks a received batch that is destined for another shard, and copies the batch out of the receive buffer.
pub(crate) fn copy_for_forwarding(
    cx: &mut Cx<'_>,
    allowed: &mut Allowed,
    sender: impl FnOnce() -> Subject,
) -> Result<(), Refusal> {
    let Request::Produce(ProduceRequest {
        header,
        intent,
        dialect,
        batch: Batch::Received { piece, .. },
    }) = **allowed
    else {
        return Ok(());
    };
    if piece.len as usize > storable_bytes_max(cx.config) {
        return Err(BATCH_TOO_LARGE);
    }
    CheckedBatch::of_request(dialect, intent, header.partition, cx.memory.piece(piece))
        .map_err(|error| batch_refusal(cx, dialect, error))?;
    allowed.set_batch_copy(cx.memory.piece(piece).to_vec(), sender());
    Ok(())
}

pub(super) fn batch_refusal(cx: &mut Cx<'_>, dialect: Dialect, error: BatchError) -> Refusal {
    cx.counters.batches_invalid += 1;
    match (dialect, error) {
        (Dialect::Kafka { .. }, BatchError::Attributes { .. }) => Refusal::new(
            ErrorCode::InvalidBatch,
            "the batch is a control batch, is transactional without a producer id, or has other \
             attributes that a producer may not set",
        ),
        _ => Refusal::new(error.code(), "the batch is invalid; nothing was appended"),
    }
}

pub(super) const EXPIRED: Refusal =
    Refusal::new(ErrorCode::Expired, "the deadline passed before the batch was appended");

pub(super) const OUTSIDE_TRANSACTION: Refusal = Refusal::new(
    ErrorCode::InvalidTransactionState,
    "the producer has an open transaction, and the batch is not transactional",
);
const FOREIGN_PRODUCER: Refusal = Refusal::denied(
    ResourceKind::Topic,
    "this producer id belongs to another user: create a new producer",
);
const BATCH_MISSING: Refusal = Refusal::new(ErrorCode::BatchMissing, "the batch has not arrived");

const COMMIT_BACKLOG_FULL: Refusal = Refusal {
    message: "the commit backlog is full: too many batches are waiting for a quorum; nothing was appended",
    ..OVERLOADED
};

/// The lane accepts no batches, because too few replicas have disk space to form a quorum. Expired segments are deleted
/// in the meantime.
const FOLLOWER_DISKS_FULL: Refusal = Refusal {
    retry_after_ms: 20 * RETRY_AFTER_MS,
    ..Refusal::new(
        ErrorCode::StorageFull,
        "the disks of too many followers are full; nothing was appended",
    )
};
