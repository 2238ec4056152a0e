//! Batches that another shard has forwarded. A forwarded batch has no receive buffer to wait in, so it waits in its
//! lane's queue.

use corelog_api::refusal::OVERLOADED;
use corelog_base::account::{Account, Use, share};
use corelog_lanes::batch::NewBatch;
use corelog_lanes::waiting::Source;
use corelog_protocol::ids::PartitionId;
use corelog_step::loan::Loan;
use corelog_step::work::{Payer, cost};
use corelog_step::{Cx, LaneIndex};

use super::produce::{EXPIRED, NotAppended, ProduceHandler};

#[derive(PartialEq, Eq)]
enum Attempt {
    /// The batch has been appended or refused, and its copy has been released.
    Ended,
    WaitsForLane,
    WaitsForInspection,
}

impl ProduceHandler<'_> {
    /// Appends a batch now, or queues it behind earlier batches from the same account for the same partition.
    #[inline(never)]
    pub(super) fn queue_forwarded(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        account: &Account,
        new: NewBatch,
    ) {
        let now = cx.now.monotonic;
        let payer = cx.work.payer(account);
        payer.inflow().add(now, new.batch.len);

        let work_before = cx.work.total();
        let has_ended = cx.work.admit(now, &payer) > 0
            && !self.lanes[lane].is_busy()
            && !self.lanes[lane].waiting().has_backlog(account, new.produce.partition)
            && self.try_forwarded(cx, lane, &payer, &new) == Attempt::Ended;
        cx.work.charge(now, &payer, cx.work.total() - work_before);

        if has_ended {
            return;
        }

        // Each sending shard already throttles an account to one share of the memory. An account is therefore refused
        // here only if it sends through several shards.
        let mut loan = Loan::of_account(&cx.ledgers.borrowed, account, Use::Requests);
        loan.set(cx.memory.capacity(new.batch.slot));
        if loan.charge().held_by_account() > share::ceiling(cx.ledgers.borrowed.capacity(), 0) {
            cx.memory.release(new.batch.slot);
            return self.connections.refuse(cx, new.caller, OVERLOADED);
        }
        self.lanes[lane].waiting_mut().push_forwarded(new, loan);
    }

    /// Tries to append the oldest batch of a backlog. Returns whether that batch was appended or refused.
    pub fn append_next_forwarded(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        account: &Account,
        partition: PartitionId,
    ) -> bool {
        let payer = cx.work.payer(account);
        let oldest = self.lanes[lane].waiting().oldest_forwarded(account, partition);
        let attempt =
            oldest.map_or(Attempt::Ended, |new| self.try_forwarded(cx, lane, &payer, &new));

        let lane = &mut self.lanes[lane];
        match attempt {
            Attempt::Ended => lane.waiting_mut().remove_oldest_forwarded(account, partition),
            Attempt::WaitsForLane => lane.queue_up(account, Source::Forwarded(partition)),
            Attempt::WaitsForInspection => lane.waiting_mut().await_inspection(account, partition),
        }
        attempt == Attempt::Ended
    }

    fn try_forwarded(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        payer: &Payer,
        new: &NewBatch,
    ) -> Attempt {
        let is_bulk = payer.inflow().is_bulk(cx.now.monotonic);
        let admitted = self.admit_to_window(cx, lane, new.caller, &new.produce, new.batch, is_bulk);

        match admitted.and_then(|()| self.append_batch(cx, lane, new)) {
            Ok(()) if !is_bulk => self.pause_for_write_group(cx, lane, payer.account(), new),
            Ok(()) | Err(NotAppended::Answered) => {}
            Err(NotAppended::Refused(refusal)) => self.connections.refuse(cx, new.caller, refusal),
            Err(NotAppended::Wait) => return Attempt::WaitsForLane,
            Err(NotAppended::Costly) => {
                self.inspector.offload(cx, lane, payer.account(), new);
                return Attempt::WaitsForInspection;
            }
            Err(NotAppended::Parked) => return Attempt::WaitsForInspection,
            Err(NotAppended::NeedsJoin) => {
                unreachable!("transactional batches have a queue of their own")
            }
        }

        cx.work.add(cost::FRAME + cost::copy(new.batch.len.into()));
        cx.memory.release(new.batch.slot);
        Attempt::Ended
    }

    /// Refuses the waiting batches whose deadline has passed.
    pub fn expire_forwarded(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        for expired in self.lanes[lane].waiting_mut().take_expired_forwarded(cx.now.monotonic) {
            cx.counters.requests_expired += 1;
            cx.memory.release(expired.batch.slot);
            self.connections.refuse(cx, expired.caller, EXPIRED);
        }
    }
}
