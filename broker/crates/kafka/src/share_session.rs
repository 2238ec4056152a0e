//! [`ShareSession`]: the state of a share group member on one connection.
//!
//! As in Kafka, a session ends with its connection, and a client lists a partition only when it starts or stops
//! fetching it. Leases are not stored here, because the leader tracks them by member id. The session makes the member
//! look like a native worker:
//!
//! | A native worker | The session |
//! | --- | --- |
//! | keeps a watch open for each empty partition | does the same. A watch outlives the exchange that started it. |
//! | reports the fetches whose replies it will never get | reports all fetches from earlier sessions and leaders, since Kafka clients no longer acknowledge their records |
//! | takes only one isolated record at a time | remembers that record until it is acknowledged or its lease expires |

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use corelog_api::{Refusal, Reply};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::State;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Epoch, Offset, PartitionId};
use corelog_protocol::message::{QueueFetch, QueueFetchReply, QueueReply, QueueSettings};

use crate::KafkaError;
use crate::codec::Uuid;

/// The session epochs that open and close a session.
pub(crate) const OPEN: i32 = 0;
pub(crate) const CLOSE: i32 = -1;

/// A watch's call number has the partition in the high half and this value in the low half. No other call or batch uses
/// this value.
const WATCH_MARK: u32 = u32::MAX;
const ALL_FETCHES: Range<u64> = 0..u64::MAX;
/// Estimated heap bytes of a session without its partitions, and of one entry in its maps.
const SESSION_BYTES: usize = 1 << 10;
const ENTRY_BYTES: usize = 64;

/// Shared between a connection and its current exchange. Neither borrows it across an `await`.
#[derive(Clone, Debug, Default)]
pub struct ShareSession(Rc<RefCell<Session>>);

/// A partition as the client names it. It need not exist.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct TopicPartition {
    pub topic: Uuid,
    pub index: i32,
}

#[derive(Debug, Default)]
pub(crate) struct Session {
    /// `None` if no session is open.
    member: Option<Member>,
    /// The partitions that the client fetches.
    wanted: BTreeSet<TopicPartition>,
    /// The partitions that the session has used, including those that the client no longer fetches.
    used: BTreeMap<PartitionId, UsedPartition>,
    /// The partitions with an open watch, including watches from an earlier session.
    watched: BTreeSet<PartitionId>,
    /// Whether a watch has completed since the last [`Self::take_wake`].
    is_woken: bool,
    /// The partition that the previous fetch started with.
    first_fetched: PartitionId,
    fetch_count: u64,
    isolated: Option<IsolatedRecord>,
    /// Duration of the latest lease.
    lease_ms: Option<u32>,
}

#[derive(Debug)]
struct Member {
    group: String,
    id: String,
    next_epoch: i32,
}

#[derive(Debug)]
struct UsedPartition {
    /// Whether the last reply for this partition said that no record is available.
    is_empty: bool,
    /// Numbers of the fetches whose records the client will never acknowledge. Kept until they have been reported to
    /// the leader.
    lost: Range<u64>,
    /// The last epoch in which another broker may have led the partition. The value was recorded at the previous fetch
    /// request. If the current value differs, leadership has moved away and back since that request.
    led_elsewhere: Option<Epoch>,
}

impl Default for UsedPartition {
    fn default() -> Self {
        Self { is_empty: false, lost: ALL_FETCHES, led_elsewhere: None }
    }
}

#[derive(Debug)]
struct IsolatedRecord {
    partition: PartitionId,
    offset: Offset,
    deadline: Monotonic,
}

impl ShareSession {
    pub(crate) fn lock(&self) -> RefMut<'_, Session> {
        self.0.borrow_mut()
    }

    /// The number of the call that watches this partition.
    pub(crate) fn watch_number(partition: PartitionId) -> u64 {
        u64::from(partition.0) << 32 | u64::from(WATCH_MARK)
    }

    /// Records that a call is going to `dispatch`. Returns false if the call is a watch on a partition that is already
    /// watched.
    pub(crate) fn admit_call(&self, number: u64) -> bool {
        watched_partition(number).is_none_or(|partition| self.lock().watched.insert(partition))
    }

    /// Consumes the call's result if the call was a watch, and returns whether it was.
    pub fn take_watch_result(&self, number: u64, result: &Result<Reply, Refusal>) -> bool {
        let Some(partition) = watched_partition(number) else { return false };
        let mut session = self.lock();
        session.watched.remove(&partition);
        // After an error, the next fetch will find out the cause.
        let is_empty = matches!(result, Ok(Reply::Queue(reply))
            if matches!(**reply, QueueReply::Fetch(QueueFetchReply { more: false, .. })));
        if let Some(used) = session.used.get_mut(&partition) {
            used.is_empty &= is_empty;
        }
        // Do not wake the request if the watch was rejected because of overload. The partition is then fetched just
        // once per request.
        session.is_woken |=
            !result.as_ref().is_err_and(|refusal| refusal.code == ErrorCode::Overloaded);
        true
    }

    /// Estimated heap bytes, for the shard's memory budget.
    pub fn held_bytes(&self) -> usize {
        let session = self.lock();
        SESSION_BYTES
            + ENTRY_BYTES * (session.wanted.len() + session.used.len() + session.watched.len())
    }
}

fn watched_partition(number: u64) -> Option<PartitionId> {
    (number as u32 == WATCH_MARK).then_some(PartitionId((number >> 32) as u32))
}

impl Session {
    /// Opens a session, or checks that the request continues the open one.
    pub fn begin_request(&mut self, group: &str, id: &str, epoch: i32) -> Result<(), KafkaError> {
        if epoch == OPEN {
            self.close();
            self.member = Some(Member { group: group.into(), id: id.into(), next_epoch: 1 });
            return Ok(());
        }
        let member = self.member.as_mut().filter(|member| member.group == group && member.id == id);
        let member = member.ok_or(KafkaError::SHARE_SESSION_NOT_FOUND)?;
        if epoch == CLOSE {
            self.wanted.clear();
        } else if epoch == member.next_epoch {
            member.next_epoch = epoch.checked_add(1).unwrap_or(1);
        } else {
            return Err(KafkaError::INVALID_SHARE_SESSION_EPOCH);
        }
        Ok(())
    }

    pub fn close(&mut self) {
        *self = Self { watched: std::mem::take(&mut self.watched), ..Self::default() };
    }

    pub fn wanted(&mut self) -> &mut BTreeSet<TopicPartition> {
        &mut self.wanted
    }

    /// Adds these partitions to the set that the session has used, and forgets deleted partitions. Each partition comes
    /// with the last epoch in which another broker may have led it.
    pub fn use_partitions(
        &mut self,
        partitions: impl Iterator<Item = (PartitionId, Epoch)>,
        metadata: &State,
    ) {
        let count_before = self.used.len();
        for (partition, epoch) in partitions {
            let used = self.used.entry(partition).or_default();
            // Leadership may have moved away and back between two requests, in which case the client may have dropped
            // its acknowledgements.
            if used.led_elsewhere.replace(epoch).is_some_and(|before| before != epoch) {
                used.lost = ALL_FETCHES;
            }
        }
        if self.used.len() > count_before {
            self.used.retain(|partition, _| !metadata.is_deleted(*partition));
        }
    }

    pub fn used(&self) -> impl Iterator<Item = PartitionId> {
        self.used.keys().copied()
    }

    /// The partitions with lost fetches that have not been reported to the leader.
    pub fn unreported(&self) -> impl Iterator<Item = PartitionId> {
        self.used.iter().filter(|(_, used)| !used.lost.is_empty()).map(|(partition, _)| *partition)
    }

    /// The partitions that may have records. The starting partition rotates from one fetch to the next.
    pub fn fetchable(&self) -> impl Iterator<Item = PartitionId> {
        let turn = PartitionId(self.first_fetched.0 + 1);
        let all = self.used.range(turn..).chain(self.used.range(..turn));
        all.filter(|(_, used)| !used.is_empty).map(|(partition, _)| *partition)
    }

    /// The empty partitions without a watch.
    pub fn unwatched(&self) -> impl Iterator<Item = PartitionId> {
        let empty = self.used.iter().filter(|(_, used)| used.is_empty);
        empty.map(|(partition, _)| *partition).filter(|partition| !self.watched.contains(partition))
    }

    pub fn take_wake(&mut self) -> bool {
        std::mem::take(&mut self.is_woken)
    }

    /// Fills in the fetch's number and the lost fetches. Only the fetch with `goes_first` set may get an isolated
    /// record.
    pub fn prepare(&mut self, now: Monotonic, fetch: &mut QueueFetch, goes_first: bool) {
        self.fetch_count += 1;
        fetch.number = self.fetch_count;
        let lost = self.used.entry(fetch.partition).or_default().lost.clone();
        (fetch.lost_start, fetch.lost_end) = (lost.start, lost.end);
        if goes_first {
            self.first_fetched = fetch.partition;
        }
        let lease = Nanos::from_millis(self.lease_ms().into());
        if let Some(isolated) =
            self.isolated.as_mut().filter(|isolated| isolated.partition == fetch.partition)
            && let Some(ack) =
                fetch.acks.iter().find(|ack| ack.offsets().any(|offset| offset == isolated.offset))
        {
            isolated.deadline = if ack.action.is_final() { now } else { now + lease };
        }
        self.isolated.take_if(|isolated| isolated.deadline <= now);
        fetch.holds_isolated = self.isolated.is_some() || !goes_first;
    }

    pub fn on_fetched(&mut self, now: Monotonic, fetch: &QueueFetch, reply: &QueueFetchReply) {
        let used = self.used.entry(fetch.partition).or_default();
        used.is_empty = !reply.more;
        if used.lost == (fetch.lost_start..fetch.lost_end) {
            used.lost = 0..0;
        }
        let Some(first) = reply.records.first() else { return };
        self.lease_ms = Some(reply.lease_ms);
        if reply.is_isolated {
            let deadline = now + Nanos::from_millis(reply.lease_ms.into());
            self.isolated =
                Some(IsolatedRecord { partition: fetch.partition, offset: first.offset, deadline });
        }
    }

    pub fn on_refused(&mut self, fetch: &QueueFetch, refusal: Refusal) {
        let used = self.used.entry(fetch.partition).or_default();
        used.is_empty = false;

        // Kafka clients do not retry acknowledgements that fail during an election. Report all earlier fetches as lost,
        // so that their records are released. This is not needed if the rejected fetch carried no acknowledgements: the
        // same broker may lead the next epoch, and if another broker leads instead, `use_partitions` detects the
        // change.
        let may_be_election = matches!(refusal.code, ErrorCode::NotLeader | ErrorCode::Recovering)
            || !refusal.code.is_definite();
        if may_be_election && !fetch.acks.is_empty() {
            used.lost = ALL_FETCHES;
        } else if !refusal.code.is_definite() {
            // This fetch may have leased records, so add it to the lost range. The range cannot grow to include a
            // successful fetch, because that fetch would have reported and cleared the range.
            let start = if used.lost.is_empty() { fetch.number } else { used.lost.start };
            used.lost = start..used.lost.end.max(fetch.number + 1);
        }
    }

    pub fn lease_ms(&self) -> u32 {
        self.lease_ms.unwrap_or(QueueSettings::default().lease_ms)
    }
}

#[cfg(test)]
mod tests {
    use corelog_protocol::message::{AckAction, QueueAck};

    use super::*;

    /// Returns the fetches that a session reports as lost, after its second fetch was rejected.
    fn lost_after(code: ErrorCode, acks: &[QueueAck]) -> Range<u64> {
        let now = Monotonic(0);
        let mut session = Session::default();
        let mut fetch = QueueFetch::default();
        session.prepare(now, &mut fetch, true);
        session.on_fetched(now, &fetch, &QueueFetchReply::default());

        fetch.acks = acks.to_vec();
        session.prepare(now, &mut fetch, true);
        session.on_refused(&fetch, Refusal::new(code, "refused"));

        session.prepare(now, &mut fetch, true);
        fetch.lost_start..fetch.lost_end
    }

    #[test]
    fn only_answers_that_fail_in_an_election_return_all_records() {
        let acks = [QueueAck {
            lease: 0,
            first: Offset(0),
            count: 1,
            action: AckAction::Accept,
            time_ms: 0,
            reason: String::new(),
        }];
        for code in [ErrorCode::NotLeader, ErrorCode::Recovering, ErrorCode::OutcomeUnknown] {
            assert_eq!(lost_after(code, &acks), ALL_FETCHES, "{code:?}");
        }

        assert_eq!(lost_after(ErrorCode::Overloaded, &acks), 0..0);
        assert_eq!(lost_after(ErrorCode::NotLeader, &[]), 0..0);
        assert_eq!(lost_after(ErrorCode::OutcomeUnknown, &[]), 2..3);
    }
}
