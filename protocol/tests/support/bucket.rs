//! Sample messages for tiered storage.

use corelog_protocol::message::*;

pub fn bucket_status() -> BucketStatus {
    BucketStatus
}

fn bucket_activity() -> BucketActivity {
    BucketActivity {
        backlog_bytes: 1 << 24,
        history_bytes: 1 << 44,
        backup_bytes: 1 << 30,
        evicted_partitions: 9,
        lanes_unknown: 1,
        seconds_until_full: Some(86_400),
        puts: 2,
        gets: 3,
        lists: 4,
        deleted_objects: 5,
        put_bytes: 6,
        get_bytes: 7,
        failures: 8,
        upload_failure: "upload".into(),
        read_failure: "read".into(),
        point_failure: "point".into(),
        inspection_failure: "inspection".into(),
        inspection_done: 10,
        inspection_total: 11,
    }
}

pub fn bucket_status_reply() -> BucketStatusReply {
    BucketStatusReply {
        version: 90,
        now_ms: 1_800_000_060_000,
        state: BucketState::ReadOnly,
        url: "s3://company/corelog".into(),
        reason: "an operator has detached it".into(),
        generation: 2,
        local_retention_ms: 86_400_000,
        point_interval_ms: 300_000,
        points_kept_ms: 172_800_000,
        is_held: true,
        point_number: 17,
        point_time_ms: 1_800_000_000_000,
        point_version: 80,
        integrity: BucketIntegrity::Damaged,
        finding: "a pack is missing".into(),
        inspected_at_ms: 1_799_000_000_000,
        verified_version: 70,
        activity: Some(bucket_activity()),
    }
}

pub fn bucket_status_reply_none() -> BucketStatusReply {
    BucketStatusReply::default()
}

pub fn bucket_operate() -> BucketOperate {
    BucketOperate::of(BucketAction::AcceptLoss)
}

pub fn bucket_operate_attach() -> BucketOperate {
    BucketOperate {
        local_retention_ms: Some(0),
        point_interval_ms: Some(1_000),
        points_kept_ms: Some(60_000),
        takes_over: true,
        ..BucketOperate::attach("file:///mnt/archive")
    }
}

pub fn bucket_operate_reply() -> BucketOperateReply {
    BucketOperateReply { version: 91 }
}

pub fn health_reply_bucket() -> HealthReply {
    HealthReply { bucket: Some(bucket_activity()), ..super::health_reply() }
}
