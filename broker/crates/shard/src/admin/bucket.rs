//! An operator's requests about the bucket. The metadata decides whether a change is valid, but does not say why it
//! rejects one. So common mistakes are detected here, where the error can say what to do next.

use corelog_api::Refusal;
use corelog_controller::bucket::{
    BucketChange, BucketCondition, BucketRecord, BucketSettings, DefectStage,
};
use corelog_controller::{Change, State};
use corelog_protocol::ErrorCode;
use corelog_protocol::message::{BucketAction, BucketOperate};

const NO_BUCKET: Refusal =
    invalid("the cluster has no bucket: give it one with `corelog bucket attach URL`");

const NOT_OWNER: Refusal = invalid(
    "the cluster does not write to a bucket now: `corelog bucket status` says why, and `corelog \
     bucket attach URL` starts the uploads",
);

const OTHER_URL: Refusal = invalid(
    "the cluster has another bucket. To move it, run `corelog bucket detach`, copy all objects to \
     the new location, and attach that",
);

const BAD_SETTINGS: Refusal = invalid(
    "restore points are from a second to a day apart, and at most 20,000 are kept: choose another \
     interval, or keep them for less time",
);

const NOT_DAMAGED: Refusal =
    invalid("no loss is known: `corelog bucket verify` looks for missing and corrupt objects");

const IS_REPAIRING: Refusal = invalid(
    "the cluster is still searching for other copies: wait until `corelog bucket status` names the lost records",
);

const NO_CLAIM: Refusal = invalid(
    "the cluster's claim is missing, so the loss is unknown: check the mount or the endpoint, and \
     then run `corelog bucket attach URL --take-over`",
);

const fn invalid(message: &'static str) -> Refusal {
    Refusal::new(ErrorCode::InvalidConfig, message)
}

pub(crate) fn change(state: &State, operate: &BucketOperate) -> Result<Change, Refusal> {
    let change = match (operate.action, state.bucket()) {
        (BucketAction::Attach, record) => attachment(record, operate)?,
        (_, None) => return Err(NO_BUCKET),
        (
            BucketAction::Checkpoint
            | BucketAction::Verify
            | BucketAction::AcceptLoss
            | BucketAction::Recheck,
            Some(record),
        ) if !record.is_owner() => {
            return Err(NOT_OWNER);
        }
        (BucketAction::Checkpoint, _) => BucketChange::WantPoint,
        (BucketAction::Verify, _) => BucketChange::WantVerification,
        (BucketAction::Hold, _) => BucketChange::Hold { is_held: true },
        (BucketAction::Release, _) => BucketChange::Hold { is_held: false },
        (BucketAction::Detach, _) => BucketChange::Detach,
        (BucketAction::Recheck, Some(record)) => {
            stage_of_defects(record)?;
            BucketChange::Recheck
        }
        (BucketAction::AcceptLoss, Some(record)) => match stage_of_defects(record)? {
            DefectStage::Lost => BucketChange::GiveUpLost,
            _ => return Err(IS_REPAIRING),
        },
    };
    Ok(Change::Bucket { change })
}

fn stage_of_defects(record: &BucketRecord) -> Result<DefectStage, Refusal> {
    match &record.inspections.condition {
        _ if record.is_emptied() => Err(NO_CLAIM),
        BucketCondition::Damaged { .. } => Err(IS_REPAIRING),
        condition => condition.defects().map(|defects| defects.stage).ok_or(NOT_DAMAGED),
    }
}

fn attachment(
    record: Option<&BucketRecord>,
    operate: &BucketOperate,
) -> Result<BucketChange, Refusal> {
    let url = operate.url.trim_end_matches('/');
    if record.is_some_and(|record| record.is_owner() && *record.url != *url) {
        return Err(OTHER_URL);
    }

    // Ignore the recorded settings if no bucket was ever claimed, because the settings of a failed first attachment
    // never took effect.
    let claimed = record.filter(|record| record.generation > 0);
    let old = claimed.map(|record| record.settings).unwrap_or_default();
    let settings = BucketSettings {
        local_retention_ms: operate.local_retention_ms.unwrap_or(old.local_retention_ms),
        point_interval_ms: operate.point_interval_ms.unwrap_or(old.point_interval_ms),
        points_kept_ms: operate.points_kept_ms.unwrap_or(old.points_kept_ms),
    };
    if !settings.is_valid() {
        return Err(BAD_SETTINGS);
    }
    Ok(BucketChange::Attach { url: url.into(), settings, takes_over: operate.takes_over })
}
