//! A simulated operator that attaches the bucket. It occasionally requests a restore point or a verification, or
//! briefly detaches the bucket.

use corelog::engine::AdminRequest;
use corelog_controller::bucket::DefectStage;
use corelog_protocol::message::{BucketAction, BucketOperate};

use crate::bucket::BUCKET_URL;
use crate::world::Cx;

const PAUSE_MAX: u64 = 500_000_000;

pub fn work(cx: &mut Cx, client: usize) {
    let Some(plan) = cx.plan().bucket else { return };
    let is_attached = cx
        .latest_metadata()
        .bucket()
        .is_some_and(|record| record.is_in_use() && !(record.is_owner() && record.is_emptied()));

    // Records that expire while their pack is damaged can never be repaired, so the broker reports them until an
    // operator accepts their loss. The checkers do not tolerate the loss of an unexpired record.
    let record = cx.latest_metadata().bucket();
    let defects = record.and_then(|record| record.inspections.condition.defects());
    let has_expired_loss = defects.is_some_and(|defects| {
        defects.stage == DefectStage::Lost && defects.finding.contains("have expired since")
    });

    let request = match cx.below(24) {
        _ if !is_attached => BucketOperate {
            local_retention_ms: Some(plan.local_retention_ms),
            point_interval_ms: Some(1_000),
            points_kept_ms: Some(plan.points_kept_ms),
            takes_over: plan.damage_period.is_some(),
            ..BucketOperate::attach(BUCKET_URL)
        },
        _ if cx.is_ending() && has_expired_loss => BucketOperate::of(BucketAction::AcceptLoss),
        _ if cx.is_ending() && cx.is_bucket_damaged() => BucketOperate::of(BucketAction::Verify),
        _ if cx.is_ending() => return cx.plan_work(client, PAUSE_MAX),
        0 => BucketOperate::of(BucketAction::Detach),
        1..=4 => BucketOperate::of(BucketAction::Verify),
        _ => BucketOperate::of(BucketAction::Checkpoint),
    };
    cx.ask(client, AdminRequest::call(request));
}

pub fn on_answered(cx: &mut Cx, client: usize) {
    let pause = 1 + cx.below(PAUSE_MAX);
    cx.plan_work(client, pause);
}
