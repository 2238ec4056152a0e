//! Requests about the cluster's bucket.

use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation::{Alter, AlterConfigs};
use corelog_protocol::message::{BucketAction, BucketOperate, BucketStatus, check_bucket_url};

use super::{AdminRoute, Cost, Freshness};
use crate::{ChangeDescription, Refusal};

declare!(BucketStatus {
    // The failures and problems in the reply contain topic names.
    rights: |_, check| check.all_names(),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::Here,
    freshness: |_, _| Freshness::CaughtUp,
});

declare!(BucketOperate {
    rights: |operate, check| {
        check.cluster(AlterConfigs)?;
        match operate.action {
            // The bucket receives all records and password verifiers, so choosing the bucket requires Alter. Access to
            // that data is no gain for a user with Alter, because such a user can already grant every other permission.
            BucketAction::Attach | BucketAction::Detach | BucketAction::AcceptLoss => {
                check.cluster(Alter)
            }
            BucketAction::Checkpoint
            | BucketAction::Verify
            | BucketAction::Recheck
            | BucketAction::Hold
            | BucketAction::Release => Ok(()),
        }
    },
    cost: |_| Cost::Request,
    validate: |operate| match (operate.action, check_bucket_url(&operate.url)) {
        (BucketAction::Attach, Err(reason)) => {
            Err(Refusal::new(ErrorCode::InvalidConfig, reason).into())
        }
        _ => Ok(()),
    },
    audit: |operate, _| Some(describe(operate)),
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
});

fn describe(operate: &BucketOperate) -> ChangeDescription {
    let change = ChangeDescription::of_cluster;
    match operate.action {
        BucketAction::Attach => {
            // Log the URL only if it is valid, because an invalid URL may contain a secret (I22).
            let url = check_bucket_url(&operate.url).ok().map(|()| &operate.url);
            change("attach bucket")
                .with_some("url", url)
                .with_some("local_retention_ms", operate.local_retention_ms)
                .with_some("point_interval_ms", operate.point_interval_ms)
                .with_some("points_kept_ms", operate.points_kept_ms)
                .with("takes_over", operate.takes_over)
        }
        BucketAction::Detach => change("detach bucket"),
        BucketAction::Checkpoint => change("take restore point"),
        BucketAction::Verify => change("verify bucket"),
        BucketAction::Recheck => change("recheck loss in bucket"),
        BucketAction::Hold => change("hold bucket"),
        BucketAction::Release => change("release bucket"),
        BucketAction::AcceptLoss => change("accept loss in bucket"),
    }
}
