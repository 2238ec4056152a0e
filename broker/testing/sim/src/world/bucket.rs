//! The way to the bucket: it is slow, fails, flips bits, and completes orders after their timeout.

use corelog_base::io::bucket::{BucketDone, BucketOrder, BucketResult};
use corelog_base::io::disk::OpId;
use corelog_base::io::time::Wall;
use corelog_history::PendingOrder;

use super::{Action, BrokerAction, WALL_START_MS, World};
use crate::bucket::{SimBucket, unavailable};

/// Longest time of a request, and of one that takes effect after its broker has given up, in ns.
const REQUEST_NANOS_MAX: u64 = 60_000_000;
const LATE_NANOS_MAX: u64 = 20_000_000_000;

#[derive(Debug, Default)]
pub(super) struct Store {
    objects: SimBucket,
    /// Every order fails until then.
    down_until: u64,
    /// One order in so many meets a fault. 0: none does.
    fault_period: u64,
}

#[derive(Debug)]
pub(super) struct Request {
    order: BucketOrder,
    /// `None` if the broker has been told of a failure already.
    caller: Option<Caller>,
}

#[derive(Clone, Copy, Debug)]
struct Caller {
    broker: usize,
    life: u64,
    shard: usize,
    op: OpId,
}

impl World {
    pub(super) fn bucket_order(&mut self, broker: usize, shard: usize, pending: PendingOrder) {
        let Some(life) = self.machines[broker].life() else { return };
        let (caller, order) = (Caller { broker, life, shard, op: pending.op }, pending.order);
        self.counts.one("bucket orders");

        if self.now < self.store.down_until || self.draw_bucket_fault() {
            self.counts.one("bucket orders refused");
            return self.answer_bucket_order(caller, unavailable(&order));
        }
        if self.draw_bucket_fault() {
            self.counts.one("bucket orders completed after their timeout");
            self.answer_bucket_order(caller, unavailable(&order));
            let delay = self.draw_delay(LATE_NANOS_MAX);
            return self
                .after(delay, Action::BucketOrder(Box::new(Request { order, caller: None })));
        }

        let delay = self.draw_delay(REQUEST_NANOS_MAX);
        self.after(delay, Action::BucketOrder(Box::new(Request { order, caller: Some(caller) })));
    }

    pub(super) fn bucket_order_arrives(&mut self, Request { order, caller }: Request) {
        self.line(|| format!("bucket: {order:?}"));
        let mut result = self.store.objects.execute(&order, self.bucket_time());
        let Some(caller) = caller else { return };

        if let Ok(BucketDone::Read(bytes)) = &mut result
            && !bytes.is_empty()
            && self.draw_bucket_fault()
        {
            self.counts.one("bucket reads with a flipped bit");
            let mut flipped = bytes.to_vec();
            flipped[self.random.below(bytes.len() as u64) as usize] ^= 1 << self.random.below(8);
            *bytes = flipped.into();
        }
        self.answer_bucket_order(caller, result);
    }

    fn answer_bucket_order(
        &mut self,
        Caller { broker, life, shard, op }: Caller,
        result: BucketResult,
    ) {
        let what = BrokerAction::BucketDone { op, result: Box::new(result) };
        let delay = self.draw_delay(REQUEST_NANOS_MAX);
        self.after(delay, Action::Broker { broker, life, shard, what });
    }

    fn draw_bucket_fault(&mut self) -> bool {
        self.store.fault_period > 0 && self.random.below(self.store.fault_period) == 0
    }

    fn bucket_time(&self) -> Wall {
        Wall(WALL_START_MS + (self.now / 1_000_000) as i64)
    }
}
