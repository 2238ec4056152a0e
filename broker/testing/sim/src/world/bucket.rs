//! The simulated connection to the bucket. It is slow, fails, flips bits, and completes requests after they have timed
//! out.

use corelog_base::io::bucket::{BucketDone, BucketRequest, BucketResult};
use corelog_base::io::disk::OpId;
use corelog_base::io::time::Wall;
use corelog_remote_log::PendingRequest;

use super::bucket_damage::BucketDamage;
use super::restores::Points;
use super::{Action, BrokerAction, WALL_START_MS, World};
use crate::bucket::{SimBucket, unavailable};
use crate::check::commits::Commits;
use crate::trace::Checked;

/// Maximum latency, in ns, of a request that takes effect after its broker has abandoned it.
const LATE_NANOS_MAX: u64 = 20_000_000_000;

#[derive(Debug, Default)]
pub(super) struct Store {
    pub objects: SimBucket,
    pub points: Points,
    pub damage: BucketDamage,
}

#[derive(Debug)]
pub(super) struct Request {
    request: BucketRequest,
    /// `None` if the broker has already received a failure.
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
    pub(super) fn bucket_request(&mut self, broker: usize, shard: usize, pending: PendingRequest) {
        let Some(life) = self.machines[broker].life() else { return };
        let (caller, request) = (Caller { broker, life, shard, op: pending.op }, pending.request);
        self.counts.one("bucket orders");

        if self.is_bucket_down() || self.draw_bucket_fault() {
            self.counts.one("bucket orders refused");
            return self.answer_bucket_request(caller, unavailable(&request));
        }
        if self.draw_bucket_fault() {
            self.counts.one("bucket orders completed after their timeout");
            self.answer_bucket_request(caller, unavailable(&request));
            let delay = self.draw_delay(LATE_NANOS_MAX);
            return self
                .after(delay, Action::BucketRequest(Box::new(Request { request, caller: None })));
        }

        let delay = self.draw_delay(self.bucket_latency());
        self.after(
            delay,
            Action::BucketRequest(Box::new(Request { request, caller: Some(caller) })),
        );
    }

    pub(super) fn bucket_request_arrives(&mut self, Request { request, caller }: Request) {
        self.line(|| format!("bucket: {request:?}"));
        let mut result = self.store.objects.execute(&request, self.bucket_time());
        if result.is_ok() {
            let checked = self.check_bucket_request(&request, caller.map(|caller| caller.broker));
            self.check(checked);
            self.damage_bucket(&request);
        }
        if let (BucketRequest::Get { name, range }, Ok(BucketDone::Read(bytes))) =
            (&request, &result)
        {
            let start = range.as_ref().map_or(0, |range| range.start as usize);
            self.checks.commits.bucket.on_pack_read(name, start, bytes);
        }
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
        self.answer_bucket_request(caller, result);
    }

    fn answer_bucket_request(
        &mut self,
        Caller { broker, life, shard, op }: Caller,
        result: BucketResult,
    ) {
        let what = BrokerAction::BucketDone { op, result: Box::new(result) };
        let delay = self.draw_delay(self.bucket_latency());
        self.after(delay, Action::Broker { broker, life, shard, what });
    }

    /// Checks the effect of a bucket request on the records and the restore points.
    fn check_bucket_request(&mut self, request: &BucketRequest, broker: Option<usize>) -> Checked {
        let Commits { bucket, expired, .. } = &mut self.checks.commits;
        match request {
            _ if self.checks.disks.is_damaged => Ok(()),
            BucketRequest::Put { name, parts } if name.ends_with(".pack") => {
                bucket.on_pack_stored(name, &parts.concat())
            }
            BucketRequest::Create { name, .. } if name.starts_with("points/") => {
                self.on_point_stored(name, broker);
                Ok(())
            }
            BucketRequest::Delete { names } => {
                self.counts.add("objects deleted", names.len() as u64);
                names.iter().try_for_each(|name| bucket.on_deleted(name, expired))?;
                self.check_kept_points()
            }
            _ => Ok(()),
        }
    }

    fn bucket_latency(&self) -> u64 {
        self.plan.bucket.map_or(0, |plan| plan.latency)
    }

    fn is_bucket_down(&self) -> bool {
        let outage = self.plan.bucket.map(|plan| plan.outage.0..plan.outage.1);
        outage.is_some_and(|outage| outage.contains(&self.now)) && !self.ending.has_begun()
    }

    fn draw_bucket_fault(&mut self) -> bool {
        let period = self.plan.bucket.map_or(0, |plan| plan.fault_period);
        period > 0 && !self.ending.has_begun() && self.random.chance(1, period)
    }

    pub(super) fn bucket_time(&self) -> Wall {
        Wall(WALL_START_MS + (self.now / 1_000_000) as i64)
    }
}
