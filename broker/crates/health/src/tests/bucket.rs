//! Tests the health checks for tiered storage.

use corelog_controller::bucket::{
    BucketChange, BucketCondition, BucketSettings, DefectStage, Defects, InspectionResult,
    StoredPoint, Successor,
};
use corelog_protocol::ids::ClusterId;

use super::*;
use crate::bucket::{BucketReport, FailedRead, LaneUse};

impl Rig {
    /// Three brokers that own a bucket, with a restore point taken at time 0.
    fn with_bucket() -> Self {
        let mut rig = Self::new(3, 3);

        let settings = BucketSettings::default();
        rig.change(BucketChange::Attach { url: "s3://b".into(), settings, takes_over: false });
        let attempt = rig.facts.view.version();
        rig.change(BucketChange::Attached {
            attempt,
            generation: 1,
            founder: ClusterId(1),
            time: Wall(0),
        });

        let point = StoredPoint { number: 1, time: Wall(0), version: attempt };
        rig.change(BucketChange::PointStored { generation: 1, point });
        assert_eq!(rig.after(1), "");
        assert!(rig.facts.view.state().owns_bucket());
        rig
    }

    fn apply(&mut self, command: &Command) {
        let mut state = self.facts.view.state().clone();
        state.apply(command);
        self.facts.view = Arc::new(View::new(self.facts.me, state, 0, Vec::new()));
    }

    fn change(&mut self, change: BucketChange) {
        self.apply(&Command::Bucket { change });
    }

    fn summary(&self) -> String {
        self.evaluator.reply().findings[0].summary.clone()
    }
}

#[test]
fn failing_upload_is_a_finding_after_ten_seconds_and_explains_the_old_point() {
    let mut rig = Rig::with_bucket();
    let upload_failure = Some((LaneId(2), "access denied".into()));
    rig.reports[1].bucket = Some(BucketReport { upload_failure, ..BucketReport::default() });
    assert_eq!(rig.after(10), "");
    assert_eq!(rig.after(1), "bucket_failing");
    assert!(rig.summary().starts_with("broker 2 cannot upload lane 2: access denied"));

    let point = StoredPoint { number: 2, time: Wall(-16 * 60_000), version: 0 };
    rig.change(BucketChange::PointStored { generation: 1, point });
    assert_eq!(rig.after(11), "bucket_failing restore_point_old");
    let old = &rig.evaluator.reply().findings[1].summary;
    assert!(old.contains("16 minutes old") && old.ends_with("access denied"), "{old}");
}

#[test]
fn failed_read_names_its_topic_and_offset() {
    let mut rig = Rig::with_bucket();
    let (partition, _) = rig.facts.view.topic("t4").unwrap().partitions().next().unwrap();
    let failure =
        FailedRead { partition, offset: Offset(70), cause: "missing".into(), is_defect: true };
    rig.reports[2].bucket =
        Some(BucketReport { read_failure: Some(failure), ..BucketReport::default() });

    assert_eq!(rig.after(1), "bucket_failing");
    assert!(rig.summary().contains("topic t4, partition 0, at offset 70"), "{}", rig.summary());
}

#[test]
fn damaged_bucket_is_critical_until_the_loss_is_accepted() {
    let mut rig = Rig::with_bucket();
    let finding = "a pack of topic t1 is missing".into();
    let condition = BucketCondition::Defective(Defects {
        stage: DefectStage::Lost,
        finding,
        objects: vec![7],
        ..Defects::default()
    });
    let result =
        InspectionResult { condition, ended_at: Wall(0), verified_at: 0, erased: Vec::new() };
    rig.change(BucketChange::Inspected { generation: 1, result });

    assert_eq!(rig.after(1), "bucket_damaged");
    assert_eq!(rig.evaluator.reply().state(), "critical");
    assert!(rig.summary().ends_with("a pack of topic t1 is missing"));

    rig.change(BucketChange::GiveUpLost);
    assert_eq!(rig.after(1), "bucket_failing");
    assert!(rig.summary().contains("is being repaired"));
}

#[test]
fn detached_bucket_ends_a_lost_claim_and_is_reported_until_its_points_would_expire() {
    let mut rig = Rig::with_bucket();
    rig.change(BucketChange::Superseded { generation: 1, by: Successor::Claim { generation: 2 } });
    assert_eq!(rig.after(1), "cluster_superseded");
    assert_eq!(rig.evaluator.reply().state(), "critical");

    rig.change(BucketChange::Detach);
    assert_eq!(rig.after(1), "bucket_read_only");
    assert!(rig.summary().contains("is detached"));

    rig.facts.now.wall.0 += 8 * 24 * 3_600_000;
    assert!(!rig.after(60).contains("bucket_read_only"));
}

#[test]
fn lane_that_two_brokers_report_counts_once() {
    let mut rig = Rig::with_bucket();
    let (lane, broker) = (LaneId(1), BrokerId(2));
    let epoch = rig.facts.view.lane(lane).unwrap().epoch;
    rig.apply(&Command::LaneLeader { lane, epoch, broker, position: Default::default() });

    let used = LaneUse {
        lane,
        backlog_bytes: 5,
        history_bytes: 7,
        backup_bytes: 0,
        evicted_partitions: 1,
    };
    for report in &mut rig.reports {
        report.bucket = Some(BucketReport { lanes: vec![used], ..BucketReport::default() });
    }
    rig.after(1);

    let activity = rig.evaluator.reply().bucket.unwrap();
    assert_eq!((activity.backlog_bytes, activity.history_bytes, activity.lanes_unknown), (5, 7, 2));
}
