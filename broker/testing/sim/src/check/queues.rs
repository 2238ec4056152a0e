//! Checks a queue's guarantees in one partition, on the wire.
//!
//! - I17: a record is not delivered after its acceptance or rejection, and a lease has one holder.
//! - A lease lasts for its full duration, whatever happens to the brokers.
//! - A worker reports an acknowledgment as durable only after a leader has confirmed it, or an earlier attempt of it.
//! - Delivery counts increase and stay within their limit. No record is delivered before its delay or backoff has
//!   passed.
//! - With order by key, a key's records are delivered in order, one at a time.
//!
//! Replies on different connections can overtake each other, so deliveries are ordered by their lease ids.
//! `workload/queues.rs` checks that every record is finished after the faults.

use std::collections::{BTreeMap, BTreeSet};

use corelog_protocol::ids::Offset;
use corelog_protocol::message::queue_headers::{DELAY_MS, NOT_BEFORE_MS};
use corelog_protocol::message::{
    AckAction, LeaseEnd, QueueAck, QueueFetch, QueueFetchReply, QueueRecord, QueueSettings,
    QueueStatus, WORKER_GRACE_MS,
};

use super::groups::demand;
use crate::trace::Checked;

const MILLIS: u64 = 1_000_000;

/// When a request arrived, or a reply was sent.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub now: u64,
    /// `None` in runs with clocks that jump.
    pub wall_ms: Option<i64>,
}

#[derive(Debug, Default)]
pub struct QueueCheck {
    settings: QueueSettings,
    /// Whether retention or compaction may remove a record at any time.
    may_expire: bool,
    /// All deliveries by offset and lease.
    deliveries: BTreeMap<Offset, BTreeMap<u64, Delivery>>,
    /// Lease and offset of each key's deliveries.
    keys: BTreeMap<Vec<u8>, BTreeSet<(u64, Offset)>>,
    /// Worker and number of the fetches that were reported as lost.
    lost_fetches: BTreeSet<(u64, u64)>,
    pub dead_letters: BTreeSet<Offset>,
}

#[derive(Debug)]
struct Delivery {
    count: u32,
    /// Worker and number of the fetch.
    fetch: (u64, u64),
    is_isolated: bool,
    asked: Moment,
    sent: Moment,
    /// Lower bounds for the lease's expiry, and for the next delivery after a release.
    held_until: u64,
    retry_at: u64,
    /// The acknowledgments that have reached a broker, and the confirmed one with its time. Only acknowledgments that
    /// end a lease count.
    requested: BTreeSet<AckAction>,
    confirmed: Option<(AckAction, u64)>,
    /// Whether a reply has reported that an acknowledgment took effect in that request, rather than in an earlier one.
    is_applied: bool,
}

impl Delivery {
    /// When a broker confirmed an acceptance or a rejection.
    fn finished_at(&self) -> Option<u64> {
        let (action, at) = self.confirmed?;
        matches!(action, AckAction::Accept | AckAction::Reject).then_some(at)
    }
}

impl QueueCheck {
    pub fn new(settings: QueueSettings, may_expire: bool) -> Self {
        Self { settings, may_expire, ..Self::default() }
    }

    /// Whether the first lease was definitely still active when the other delivery was sent.
    fn overlap(&self, first: &Delivery, other: &Delivery) -> bool {
        first.requested.is_empty()
            && !self.lost_fetches.contains(&first.fetch)
            && other.sent.now < first.held_until
    }

    pub fn on_request(&mut self, fetch: &QueueFetch) {
        let lost = fetch.lost_start..fetch.lost_end;
        self.lost_fetches.extend(lost.map(|number| (fetch.worker, number)));
        for (ack, offset) in each(&fetch.acks).filter(|(ack, _)| ack.action.is_final()) {
            if let Some(delivery) = self.delivery(offset, ack.lease) {
                delivery.requested.insert(ack.action);
            }
        }
    }

    pub fn on_reply(
        &mut self,
        fetch: &QueueFetch,
        asked: Moment,
        reply: &QueueFetchReply,
        sent: Moment,
    ) -> Checked {
        for (position, (ack, offset)) in (0..).zip(each(&fetch.acks)) {
            match reply.refusal_at(position) {
                None => self.on_confirmed(ack, offset, asked.now, sent.now)?,
                Some(LeaseEnd::Answered) => self.on_answered_before(ack, offset, sent.now)?,
                Some(_) => {}
            }
        }
        demand(
            !reply.is_isolated || reply.records.len() == 1 && !fetch.holds_isolated,
            "isolation",
            || {
                format!(
                    "lease {} gives an isolated record to a worker with other ones",
                    reply.lease
                )
            },
        )?;
        for record in &reply.records {
            // The lower half of a lease's id is the position of its record in the journal.
            demand(u64::from(reply.lease as u32) < reply.committed_end, "one holder", || {
                format!("lease {} is sent before its commit", reply.lease)
            })?;
            let held_until = asked.now + certain_nanos(self.settings.lease_ms);
            let (retry_at, requested, confirmed) = Default::default();
            let delivery = Delivery {
                count: record.deliveries,
                fetch: (fetch.worker, fetch.number),
                is_isolated: reply.is_isolated,
                asked,
                sent,
                held_until,
                retry_at,
                requested,
                confirmed,
                is_applied: false,
            };
            let earlier =
                self.deliveries.entry(record.offset).or_default().insert(reply.lease, delivery);
            demand(earlier.is_none(), "one holder", || {
                format!("{:?} is sent twice under lease {}", record.offset, reply.lease)
            })?;
            self.check_history(record.offset)?;
            self.check_record(record, sent)?;
            self.check_key(record, reply.lease)?;
        }
        Ok(())
    }

    /// Without retention and compaction, no record is removed from the log before it is finished.
    pub fn on_status(&self, status: &QueueStatus) -> Checked {
        demand(self.may_expire || status.expired == 0, "I17", || {
            format!("unfinished records were removed: {status:?}")
        })
    }

    /// Called when a worker has told its application that this acknowledgment is durable.
    pub fn on_completed(&mut self, offset: Offset, lease: u64) -> Checked {
        let is_confirmed = self.delivery(offset, lease).is_some_and(|it| it.confirmed.is_some());
        demand(is_confirmed, "I17", || {
            format!("no leader has confirmed the answer to {offset:?} under lease {lease}")
        })
    }

    fn on_confirmed(&mut self, ack: &QueueAck, offset: Offset, asked_at: u64, now: u64) -> Checked {
        let QueueSettings { lease_ms, backoff_ms, backoff_ms_max, .. } = self.settings;
        let text =
            || format!("{ack:?} is confirmed for {offset:?}, which was not held under this lease");
        let Some(delivery) = self.delivery(offset, ack.lease) else {
            return demand(false, "one holder", text);
        };
        let time_ms = |default: u32| if ack.time_ms > 0 { ack.time_ms } else { default };
        match ack.action {
            AckAction::Renew => {
                let until = asked_at + certain_nanos(time_ms(lease_ms));
                delivery.held_until = delivery.held_until.max(until);
            }
            AckAction::Detach => {}
            // The reply to a retry may overtake the reply to the first attempt.
            action => {
                let earlier = delivery.confirmed.replace((action, now));
                demand(earlier.is_none_or(|(earlier, _)| earlier == action), "one holder", text)?;
                demand(!std::mem::replace(&mut delivery.is_applied, true), "one holder", text)?;
            }
        }
        if ack.action == AckAction::Release {
            let backoff_ms = (backoff_ms << (delivery.count.clamp(1, 16) - 1)).min(backoff_ms_max);
            delivery.retry_at = asked_at + u64::from(time_ms(backoff_ms)) * MILLIS;
        }
        self.check_history(offset)
    }

    /// Called when a leader reports that an earlier acknowledgment ended this lease. Workers send one acknowledgment
    /// per record, and retry it.
    fn on_answered_before(&mut self, ack: &QueueAck, offset: Offset, now: u64) -> Checked {
        let Some(delivery) = self.delivery(offset, ack.lease) else { return Ok(()) };
        let Some(&action) = delivery.requested.first() else {
            let text = || format!("{offset:?} under lease {} is said to have an answer", ack.lease);
            return demand(false, "I17", text);
        };
        delivery.confirmed.get_or_insert((action, now));
        self.check_history(offset)
    }

    fn check_history(&self, offset: Offset) -> Checked {
        let all = self.deliveries[&offset].values();
        let finished_at = all.clone().next_back().and_then(Delivery::finished_at);
        for (first, next) in all.clone().zip(all.skip(1)) {
            let text = || format!("{offset:?} had {first:?}, and then {next:?}");
            demand(first.finished_at().is_none(), "I17", text)?;
            // A deposed leader must not deliver the record to a fetch that arrives after it was finished.
            demand(finished_at.is_none_or(|at| first.asked.now <= at), "I17", text)?;
            demand(!self.overlap(first, next), "one holder", text)?;
            // If the worker died during the last delivery, the record is delivered once more in isolation.
            let may_be_repeated = first.count == self.settings.deliveries_max && !first.is_isolated;
            let counts = !first.requested.contains(&AckAction::Return)
                && !self.lost_fetches.contains(&first.fetch)
                && !may_be_repeated;
            demand(next.count >= first.count + u32::from(counts), "delivery count", text)?;
            demand(
                next.sent.now >= first.retry_at || next.sent.wall_ms.is_none(),
                "backoff",
                text,
            )?;
        }
        Ok(())
    }

    fn check_record(&self, record: &QueueRecord, sent: Moment) -> Checked {
        let number = |name| record.header(name).and_then(|it| it.parse::<i64>().ok());
        let delayed =
            record.timestamp_ms + number(DELAY_MS).unwrap_or(self.settings.delay_ms.into());
        let due = delayed.max(number(NOT_BEFORE_MS).unwrap_or(0));
        let text = || {
            format!(
                "delivery {} of {:?}, due at {due}, is sent at {sent:?}",
                record.deliveries, record.offset
            )
        };
        demand(sent.wall_ms.is_none_or(|now| now >= due), "not early", text)?;
        demand(
            !(1..record.deliveries).contains(&self.settings.deliveries_max),
            "delivery count",
            text,
        )
    }

    fn check_key(&mut self, record: &QueueRecord, lease: u64) -> Checked {
        let Some(key) = record.key.as_ref().filter(|_| self.settings.order_by_key) else {
            return Ok(());
        };
        self.keys.entry(key.clone()).or_default().insert((lease, record.offset));
        let all = &self.keys[key];
        for (first, next) in
            all.iter().zip(all.iter().skip(1)).filter(|(a, b)| a.0 == lease || b.0 == lease)
        {
            let [earlier, later] =
                [first, next].map(|(lease, offset)| &self.deliveries[offset][lease]);
            let is_in_order =
                first.1 <= next.1 && (self.may_expire || !self.overlap(earlier, later));
            demand(is_in_order, "order by key", || {
                format!("a key had {first:?} {earlier:?}, then {next:?} {later:?}")
            })?;
        }
        Ok(())
    }

    /// The first offset below `end` that has no dead letter, although no worker can have accepted it.
    pub fn first_unexplained(&self, end: u64) -> Option<Offset> {
        let may_be_accepted = |offset: &Offset| {
            let last = self.deliveries.get(offset).and_then(|all| all.values().next_back());
            last.is_some_and(|it| it.requested.contains(&AckAction::Accept))
        };
        (0..end)
            .map(Offset)
            .find(|it| !self.may_expire && !may_be_accepted(it) && !self.dead_letters.contains(it))
    }

    fn delivery(&mut self, offset: Offset, lease: u64) -> Option<&mut Delivery> {
        self.deliveries.get_mut(&offset)?.get_mut(&lease)
    }
}

fn each(acks: &[QueueAck]) -> impl Iterator<Item = (&QueueAck, Offset)> {
    acks.iter().flat_map(|ack| ack.offsets().map(move |offset| (ack, offset)))
}

/// The minimum time that a lease of this length lasts, even if its connection closes immediately.
fn certain_nanos(length_ms: u32) -> u64 {
    u64::from(length_ms.min(WORKER_GRACE_MS)) * MILLIS
}
