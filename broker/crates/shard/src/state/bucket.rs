//! Connects the bucket to the lanes and the keeper: passes on the bucket's responses, and carries restore point
//! messages.
//!
//! A message for another broker goes through shard 0 of both brokers. Any message may be lost.

use std::collections::VecDeque;
use std::sync::Arc;

use corelog_base::io::bucket::{BucketDone, BucketErrorKind, BucketResult};
use corelog_base::io::disk::OpId;
use corelog_base::io::time::Nanos;
use corelog_control_plane::{Proposer, awaits_own_bucket};
use corelog_log::{BucketAccess, RepairRequest};
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_remote_log::cut::{CutAddress, CutMessage};
use corelog_step::Cx;
use corelog_step::effect::Effect;
use corelog_step::message::ShardMessage;
use corelog_step::turns::Demand;
use corelog_step::work::cost;

use super::ShardState;

/// Size of a pack, if the shard has the memory for it.
const PACK_BYTES_MAX: usize = 16 << 20;
/// The bucket is searched for expired records once per this many retention intervals. Each search costs bucket
/// requests.
const HOUSEKEEPING_TICKS: u64 = 60;
/// Largest bucket read whose result is handled immediately. A larger result waits for a time slice, and is then
/// checksummed and split among its readers.
const PROMPT_READ_BYTES_MAX: usize = 64 << 10;

/// The results of large reads, oldest first. Their requests still count as in flight, which bounds this queue.
#[derive(Debug, Default)]
pub(super) struct ArrivedReads(VecDeque<(OpId, BucketResult)>);

impl ArrivedReads {
    #[inline]
    pub fn demand(&self) -> Demand {
        Demand::slice_if(!self.0.is_empty())
    }
}

fn read_bytes(result: &BucketResult) -> usize {
    if let Ok(BucketDone::Read(bytes)) = result { bytes.len() } else { 0 }
}

/// The lanes' access to the bucket, according to the view. Returns `None` until the cluster has claimed a bucket.
pub(super) fn bucket_access(cx: &Cx<'_>) -> Option<BucketAccess> {
    let record = cx.view.state().bucket().filter(|record| record.generation > 0)?;
    let housekeeping_every = Nanos(cx.config.retention_every.0.saturating_mul(HOUSEKEEPING_TICKS));
    let repair = record.inspections.condition.defects().map(|defects| RepairRequest {
        round: defects.round,
        lanes: defects.lanes.clone(),
        suspects: defects.objects.clone(),
    });

    Some(BucketAccess {
        bucket: cx.bucket.at(&record.url).without(&record.inspections.accepted),
        generation: record.is_owner().then_some(record.generation),
        founder: record.founder,
        may_evict: record.may_evict(),
        stored_attempt: record.points.stored_attempt(),
        repair: repair.map(Arc::new),
        local_age_ms: record.settings.local_retention_ms,
        pack_bytes: pack_bytes(cx),
        bytes_per_second: cx.view.state().settings().copy_bytes_per_second,
        housekeeping_every: housekeeping_every
            .min(Nanos::from_millis(record.settings.point_interval_ms)),
    })
}

fn pack_bytes(cx: &Cx<'_>) -> usize {
    PACK_BYTES_MAX.min(cx.config.memory_bytes / 16).min(cx.config.log.segment_bytes as usize)
}

impl ShardState {
    pub(super) fn on_bucket_result(&mut self, cx: &mut Cx<'_>, op: OpId, result: BucketResult) {
        if result.as_ref().is_err_and(|error| error.kind != BucketErrorKind::Exists) {
            self.on_bucket_failed(cx);
        }
        if read_bytes(&result) > PROMPT_READ_BYTES_MAX {
            return self.bucket_reads.0.push_back((op, result));
        }
        cx.bucket.on_done(op, result);
        self.poll_bucket_work(cx);
    }

    /// Delivers one time slice's worth of large reads. This work is not charged to an account here; each account is
    /// charged when its fetch takes the bytes.
    pub(super) fn take_bucket_reads(&mut self, cx: &mut Cx<'_>) {
        while cx.work.has_slice()
            && let Some((op, result)) = self.bucket_reads.0.pop_front()
        {
            cx.work.add(cost::copy(read_bytes(&result) as u64));
            cx.bucket.on_done(op, result);
        }
        self.poll_bucket_work(cx);
    }

    /// Continues all work that waits for the bucket.
    pub(super) fn poll_bucket_work(&mut self, cx: &mut Cx<'_>) {
        for lane in self.lanes.data_lanes() {
            self.lanes[lane].log_mut().on_bucket(&mut cx.io());
        }
        self.run_keeper(cx);
    }

    pub(super) fn tick_bucket(&mut self, cx: &mut Cx<'_>) {
        for lane in self.lanes.iter_mut() {
            let is_full = lane.leader().is_some_and(|leader| leader.has_full_follower());
            lane.log_mut().set_follower_full(is_full);
        }
        self.cuts.on_tick(&mut self.lanes);
        self.run_keeper(cx);
    }

    pub(super) fn wants_bucket_ticks(&self, cx: &Cx<'_>) -> bool {
        cx.view.state().bucket().is_some_and(|record| record.is_in_use())
            || !self.cuts.is_empty()
            || self.controller.is_some() && awaits_own_bucket(cx, cx.view.state())
    }

    /// Called at the end of a step. Submits the bucket requests, and charges the budget for the memory that bucket work
    /// uses.
    #[inline(never)]
    pub(super) fn submit_to_bucket(&mut self, cx: &mut Cx<'_>) {
        if cx.bucket.has_requests() {
            for request in cx.bucket.take_requests() {
                cx.effects.push(Effect::Bucket(Box::new(request)));
            }
        }

        let bytes =
            cx.bucket.read_bytes() + if cx.bucket.is_uploading() { 2 * pack_bytes(cx) } else { 0 };
        cx.hold(bytes);
        cx.release(std::mem::replace(&mut self.bucket_bytes, bytes));
    }

    pub(crate) fn bucket_bytes(&self) -> usize {
        self.bucket_bytes
    }

    /// Runs the keeper until it has nothing more to send. This shard's lanes respond immediately.
    fn run_keeper(&mut self, cx: &mut Cx<'_>) {
        while let Some(controller) = &mut self.controller {
            let requests = controller.run_keeper(cx, self.lifecycle.is_stopping());
            for command in &requests.commands {
                // If the proposal fails, the keeper proposes the command again.
                _ = self.propose(cx, Proposer::Unattended, command);
            }
            if requests.messages.is_empty() {
                return;
            }

            for (address, message) in requests.messages {
                if let Some(leader) = cx.view.lane(address.lane).and_then(|lane| lane.leader_id()) {
                    self.send_cut(cx, leader, address, message);
                }
            }
        }
    }

    /// Handles a message from another shard or broker.
    pub(super) fn on_cut_message(
        &mut self,
        cx: &mut Cx<'_>,
        address: CutAddress,
        message: CutMessage,
    ) {
        let is_request = message.is_request();
        self.send_cut(
            cx,
            if is_request { cx.view.me() } else { address.controller },
            address,
            message,
        );
        if !is_request {
            self.run_keeper(cx);
        }
    }

    /// Forwards a message one hop toward a broker, or delivers it.
    fn send_cut(
        &mut self,
        cx: &mut Cx<'_>,
        to: BrokerId,
        address: CutAddress,
        message: CutMessage,
    ) {
        let is_local = to == cx.view.me();
        let is_for_lane = is_local && message.is_request();
        let shard = if is_for_lane {
            cx.view.lane_shard(address.lane, cx.config.layout())
        } else {
            ShardId(0)
        };

        if shard != cx.config.shard {
            cx.send_to_shard(shard, ShardMessage::Cut(address, message));
        } else if !is_local {
            self.links.sender(&mut self.connections).send_cut_message(
                cx,
                to,
                &message.encode(&address),
            );
        } else if let CutMessage::Do(step) = message {
            let answer =
                self.cuts.on_step(cx, &mut self.lanes, &mut self.coordinators, &address, step);
            if let Some(answer) = answer {
                self.send_cut(cx, address.controller, address, answer);
            }
        } else if message == CutMessage::AskRoot {
            let lane = self.lanes.index_of(address.lane).map(|index| &self.lanes[index]);
            if let Some(lane) = lane.filter(|lane| lane.serves_as_leader()) {
                let report = lane.log().root_report();
                self.send_cut(cx, address.controller, address, CutMessage::Root(report));
            }
        } else if let Some(controller) = &mut self.controller {
            controller.on_cut_answer(&address, message);
        }
    }
}
