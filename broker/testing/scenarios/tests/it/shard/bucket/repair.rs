//! The bucket loses objects permanently, or appears to. No record that still exists is abandoned.

use corelog_base::io::bucket::{BucketDone, BucketError, BucketErrorKind, BucketRequest};
use corelog_base::io::random::Random;
use corelog_base::io::time::Nanos;
use corelog_controller::bucket::{BucketRecord, Defects};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use corelog_protocol::message::{
    BucketAction, BucketOperate, DeleteRecords, Operate, Operation, TopicDelete, TopicSettings,
};
use corelog_remote_log::{Index, Lineage, LogStarts, Needed, Repair, Times, Upload, point};
use corelog_restore::PointChoice;
use corelog_sim::bucket::unavailable;
use corelog_sim::scene::topic_create;

use super::compaction::compacted;
use super::reading::evicted;
use super::scene::{EVICTION, FAILOVER, HOUR_MS, Scene, attachment};
use crate::shard::transactions::reader::fetch_committed;

fn take_over() -> BucketOperate {
    BucketOperate { takes_over: true, ..attachment() }
}

fn has_loss(record: &BucketRecord) -> bool {
    record.is_emptied() || record.inspections.condition.defects().is_some_and(Defects::has_loss)
}

impl Scene {
    /// Writes a record and closes its pack.
    fn upload(&mut self, partition: PartitionId, text: &str) {
        self.produce(partition, text);
        self.checkpoint();
    }

    /// Evicts all uploaded records. A restart completes their segments.
    pub fn evict_all(&mut self) {
        self.restart_all();
        self.pass(FAILOVER);
    }

    fn corrupt_in_bucket(&self, text: &str) {
        let name = self.objects_with(text).remove(0);
        let mut content = self.bucket().content(&name).unwrap().to_vec();
        let at = content.windows(text.len()).position(|bytes| bytes == text.as_bytes()).unwrap();
        content[at] ^= 1;
        self.bucket().tamper(&name, Some(content.into()));
    }

    /// Runs a sweep. Both readers and a restore must then get `values`, and encounter `loss_count` losses.
    #[track_caller]
    fn assert_kept(&mut self, partition: PartitionId, values: &[&str], loss_count: usize) {
        self.checkpoint();
        assert!(self.verify().may_evict(), "{:?}", self.record());
        for scene in [&mut self.drill(), self] {
            let reading = scene.read_at(scene.leader(partition), partition);
            assert_eq!(reading.values, values);
            assert_eq!(reading.corrupt_count, loss_count);
        }
    }
}

#[test]
fn store_that_forgets_its_last_writes_is_repaired_before_their_records_are_evicted() {
    let (mut scene, partition) = evicted();
    scene.configure("local.retention.ms", "3600000");
    scene.checkpoint();
    let replica = scene.bucket().snapshot();
    scene.produce(partition, "forgotten");
    scene.evict(partition);
    assert_ne!(scene.objects_with("forgotten"), []);

    scene.bucket().set_back(&replica);
    scene.configure("local.retention.ms", "0");
    scene.pass(EVICTION);
    assert!(!scene.is_in_a_segment("forgotten"));
    scene.assert_kept(partition, &["the first record", "forgotten"], 0);
}

#[test]
fn verification_finds_a_lost_pack_that_no_point_has_yet() {
    let (mut scene, _) = evicted();
    scene.lose(&scene.objects_with("the first record"));
    assert!(scene.loss().contains("offsets 0 to"));
}

#[test]
fn waiting_reader_is_enough_to_get_a_loss_named() {
    let (mut scene, partition) = evicted();
    scene.lose(&scene.objects_with("the first record"));
    for _ in 0..3 {
        scene.call(partition, &fetch_committed(partition, 0, 0)).unwrap();
        scene.pass(FAILOVER);
    }
    scene.until_record(has_loss);
}

#[test]
fn lost_or_damaged_claim_is_written_again() {
    for content in [None, Some("rotten".into())] {
        let (mut scene, partition) = evicted();
        scene.bucket().tamper("claims/00000001", content);
        scene.assert_kept(partition, &["the first record"], 0);
        assert_eq!(scene.record().generation, 1);
    }
}

#[test]
fn former_owner_does_not_get_the_bucket_back_when_claims_are_lost() {
    for lost in ["claims/", "claims/00000002"] {
        let mut scene = Scene::with_bucket();
        scene.operate(BucketAction::Hold);
        scene.checkpoint();
        let mut successor = scene.successor(PointChoice::Newest);
        successor.checkpoint();
        scene.lose_all(lost);

        let claims = scene.bucket().names("claims/");
        scene.operate(BucketAction::Checkpoint);
        assert!(!scene.record().is_in_use());
        assert_eq!(scene.bucket().names("claims/"), claims);
        assert!(scene.attach(&attachment()).unwrap_err().contains("--take-over"));
        assert_eq!(successor.checkpoint().generation, 2);
    }
}

#[test]
fn objects_that_are_back_when_their_loss_is_accepted_are_kept() {
    for lost in [".pack", "lanes/"] {
        let (mut scene, partition) = evicted();
        let versions = scene.bucket().snapshot();
        scene.lose_all(lost);
        scene.loss();

        scene.bucket().put_back(&versions);
        scene.accept_loss();
        scene.assert_kept(partition, &["the first record"], 0);
    }
}

#[test]
fn loss_is_accepted_with_a_broker_down_and_further_damage_is_a_new_loss() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.produce(partition, "the first record");
    scene.produce(partition, "the second record");
    scene.upload(partition, "the third record");
    scene.evict_all();
    scene.fail_over(1);

    scene.corrupt_in_bucket("the second record");
    assert!(scene.loss().contains("offsets 1 to 1 "));
    scene.accept_loss();
    scene.assert_kept(partition, &["the first record", "the third record"], 1);

    scene.lose(&scene.objects_with("the third record"));
    assert!(scene.loss().contains("offsets 2 to 2 "));
    scene.accept_loss();
    scene.assert_kept(partition, &["the first record"], 1);
}

#[test]
fn reader_is_told_the_end_of_a_loss_that_spans_several_packs() {
    let (mut scene, partition) = evicted();
    scene.produce(partition, "on the disks");
    scene.lose_all(".pack");
    scene.loss();
    scene.accept_loss();
    scene.assert_kept(partition, &["on the disks"], 1);
}

#[test]
fn passing_wrong_answers_of_the_store_are_no_loss() {
    let answers: [fn(&BucketRequest) -> _; 3] = [
        |request| {
            matches!(request, BucketRequest::List { .. })
                .then(|| Ok(BucketDone::Listed { objects: Vec::new(), next_page: None }))
        },
        |request| {
            let is_hit =
                matches!(request, BucketRequest::Get { name, .. } if name.contains("/0000000000"));
            is_hit.then(|| Err(BucketError::new(BucketErrorKind::Missing, request.name(), "")))
        },
        |request| match request {
            BucketRequest::Get { .. } => Some(Ok(BucketDone::Read("<h1>Maintenance</h1>".into()))),
            BucketRequest::List { .. } => {
                Some(Ok(BucketDone::Listed { objects: Vec::new(), next_page: None }))
            }
            _ => Some(Ok(BucketDone::Done)),
        },
    ];
    for answer in answers {
        let (mut scene, partition) = evicted();
        scene.set_bucket_fault(answer);
        scene.operate(BucketAction::Verify);
        for second in 0..30 {
            if second == 8 {
                scene.set_bucket_down(false);
            }
            scene.pass(Nanos::from_secs(1));
            assert!(!has_loss(&scene.record()));
        }
        scene.assert_kept(partition, &["the first record"], 0);
    }
}

#[test]
fn repair_outlasts_the_loss_of_its_leader_and_of_the_controller() {
    let (mut scene, partition) = evicted();
    scene.lose_all(".catalog");
    let objects = scene.bucket().names("");
    scene.set_bucket_fault(|request| {
        matches!(request, BucketRequest::Put { name, .. } if name.ends_with(".root"))
            .then(|| unavailable(request))
    });
    scene.operate(BucketAction::Verify);

    for broker in 0..3 {
        scene.fail_over(broker);
        scene.restart(broker);
        assert!(!scene.record().may_evict());
    }
    assert!(objects.iter().all(|name| scene.bucket().content(name).is_some()));
    scene.set_bucket_down(false);
    scene.assert_kept(partition, &["the first record"], 0);
}

#[test]
fn earlier_root_does_not_bring_back_a_record_that_was_aborted_since() {
    for loses_marker in [false, true] {
        let mut scene = Scene::with_bucket();
        let partition = scene.partitions[1];
        let mut producer = scene.producer();
        scene.write(&mut producer, partition, "aborted");
        scene.upload(partition, "its neighbor");
        let earlier = scene.bucket().names("");
        scene.abort(&mut producer);
        scene.assert_settled(partition, &["its neighbor"]);
        scene.checkpoint();
        // The lane drops the aborted range with these segments.
        (0..2).for_each(|_| scene.evict(partition));

        let mut lost = scene.bucket().names(if loses_marker { "lanes/" } else { ".root" });
        lost.retain(|name| !earlier.contains(name));
        scene.lose(&lost);
        if loses_marker {
            let finding = scene.loss();
            assert!(finding.contains("offsets 0 to 0 "), "{finding}");
            scene.accept_loss();
        }
        scene.assert_kept(partition, &["its neighbor"], if loses_marker { 2 } else { 0 });
    }
}

#[test]
fn older_catalog_is_rebuilt_with_outcomes_from_the_next_one() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    let mut values: Vec<String> = (0..63).map(|number| format!("record {number}")).collect();
    values.iter().for_each(|value| scene.upload(partition, value));

    let [mut aborting, mut committing] = ["a", "c"].map(|name| scene.init(name, 600_000));
    scene.write(&mut aborting, partition, "aborted");
    scene.write(&mut committing, partition, "committed");
    scene.checkpoint();
    scene.abort(&mut aborting);
    scene.commit(&mut committing);
    scene.upload(partition, "in the next catalog");
    scene.evict_all();

    let mut full = scene.bucket().names(".catalog");
    full.retain(|name| scene.bucket().content(name).unwrap().len() > 4_000);
    scene.lose(&full);
    values.extend(["committed".into(), "in the next catalog".into()]);
    scene.assert_kept(partition, &values.iter().map(String::as_str).collect::<Vec<_>>(), 0);
}

#[test]
fn lost_pack_with_only_trimmed_records_is_no_loss() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.upload(partition, "trimmed");
    scene.upload(partition, "kept");
    scene.evict_all();
    scene.call(partition, &DeleteRecords { partition, before: Offset(1), timeout_ms: 0 }).unwrap();

    scene.lose(&scene.objects_with("trimmed"));
    assert!(scene.verify().may_evict());
    assert_eq!(scene.read_from(scene.leader(partition), partition, 1).values, ["kept"]);
}

#[test]
pub fn repair_never_lists_a_pack_of_the_superseded_cluster() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.operate(BucketAction::Hold);
    let backups = [0, 1, 2].map(|broker| scene.cluster.back_up(broker));
    scene.upload(partition, "of the former owner");

    (0..3).for_each(|broker| scene.cluster.kill(broker));
    (0..3).for_each(|broker| scene.cluster.restart_with(broker, &backups[broker]));
    scene.pass(FAILOVER);
    scene.attach(&take_over()).unwrap();
    scene.upload(partition, "with the same offset");
    scene.evict_all();

    scene.lose(&scene.objects_with("with the same offset"));
    assert!(scene.loss().contains("offsets 0 to 0 "));
}

#[test]
fn ordinary_inspection_finds_a_damaged_backup_and_the_lane_renews_it() {
    let (mut scene, partition) = compacted();
    scene.corrupt_in_bucket("other=kept");
    scene.attach(&BucketOperate { point_interval_ms: Some(5_000), ..attachment() }).unwrap();
    scene.pass(EVICTION);
    assert_eq!(scene.drill().values(partition), ["k=old", "other=kept"]);
}

#[test]
fn renewal_takes_a_record_that_all_disks_have_lost_from_the_damaged_backup() {
    for is_single in [true, false] {
        let (mut scene, partition) = compacted();
        if is_single {
            scene = scene.successor(PointChoice::Newest);
        }
        scene.upload(partition, "third=only in the backup");
        scene.upload(partition, "fourth=only on the disks");
        (0..2).for_each(|_| scene.restart_all());
        for broker in scene.live_brokers() {
            assert!(scene.cluster.world(broker).corrupt(b"only in the ba") > 0);
        }

        scene.lose(&scene.objects_with("only on the disks"));
        assert!(scene.verify().may_evict());
        assert_eq!(scene.drill().values(partition).len(), 4);
    }
}

#[test]
fn record_that_is_corrupt_on_the_only_disk_is_read_from_the_history() {
    corrupt_record_is_read_from_the_bucket("remote.storage.enable", "false");
}

#[test]
fn compacted_record_that_is_corrupt_on_the_only_disk_is_read_from_the_backup() {
    corrupt_record_is_read_from_the_bucket("cleanup.policy", "compact");
}

#[test]
fn readers_at_two_corrupt_records_do_not_undo_each_others_fallback_to_the_backup() {
    let mut scene = Scene::with_bucket().successor(PointChoice::Newest);
    let partition = scene.partitions[1];
    scene.configure("cleanup.policy", "compact");
    for text in ["a=corrupt first", "b=intact", "c=corrupt second", "d=intact"] {
        scene.upload(partition, text);
    }
    (0..2).for_each(|_| scene.restart_all());
    assert!(scene.cluster.world(0).corrupt(b"corrupt first") > 0);
    assert!(scene.cluster.world(0).corrupt(b"corrupt second") > 0);

    // The readers take turns. The first read of each fails, and switches its record to the backup.
    let end = scene.query(corelog_protocol::message::OffsetsQuery::bounds(partition)).committed_end;
    let mut read =
        |offset| scene.call(partition, &fetch_committed(partition, offset, 500)).unwrap();
    let [.., first, second] = [4, 2, 4, 2].map(|back| read(end.0 - back));
    let has = |payload: &[u8], text: &[u8]| payload.windows(text.len()).any(|bytes| bytes == text);
    assert!(has(&first.payload, b"corrupt first") && has(&second.payload, b"corrupt second"));
}

fn corrupt_record_is_read_from_the_bucket(config: &str, value: &str) {
    let mut scene = Scene::with_bucket().successor(PointChoice::Newest);
    let partition = scene.partitions[1];
    scene.configure(config, value);
    scene.upload(partition, "a=the corrupt record");
    scene.produce(partition, "b=the next record");
    (0..2).for_each(|_| scene.restart_all());
    assert!(scene.cluster.world(0).corrupt(b"the corrupt rec") > 0);

    // The first read of the record fails, and clients retry it.
    let end = scene.query(corelog_protocol::message::OffsetsQuery::bounds(partition)).committed_end;
    scene.call(partition, &fetch_committed(partition, end.0 - 2, 0)).unwrap();
    assert_eq!(scene.values(partition), ["a=the corrupt record", "b=the next record"]);
}

#[test]
fn attachment_refuses_half_a_copy_and_leaves_the_settings_alone() {
    let (mut scene, partition) = evicted();
    scene.operate(BucketAction::Detach);
    let whole = scene.bucket().snapshot();
    scene.lose(&scene.objects_with("the first record"));

    let request = BucketOperate { points_kept_ms: Some(HOUR_MS), ..attachment() };
    assert!(scene.attach(&request).unwrap_err().contains(".pack is missing"));
    assert_eq!(scene.record().settings.points_kept_ms, 1);
    assert_eq!(scene.bucket().names("claims/").len(), 1);

    scene.bucket().put_back(&whole);
    scene.attach(&request).unwrap();
    assert_eq!(scene.record().settings.points_kept_ms, HOUR_MS);
    scene.assert_kept(partition, &["the first record"], 0);
}

#[test]
fn cluster_whose_roots_a_successor_has_swept_goes_on_only_with_a_copy_of_the_bucket() {
    let (mut scene, partition) = evicted();
    scene.checkpoint();
    scene.operate(BucketAction::Detach);
    let mut successor = scene.successor(PointChoice::Newest);
    successor.assert_kept(partition, &["the first record"], 0);

    assert!(scene.attach(&take_over()).unwrap_err().contains("copy the folder `lanes`"));
    successor.checkpoint();

    scene.lose_all("claims/");
    scene.lose_all("points/");
    scene.attach(&take_over()).unwrap();
    assert_eq!(scene.record().generation, 3, "the successor's objects have generation 2");
    scene.assert_kept(partition, &["the first record"], 0);
}

#[test]
fn index_that_is_put_back_spares_the_download_of_its_packs() {
    let (mut scene, partition) = evicted();
    let versions = scene.bucket().snapshot();
    let pack = scene.objects_with("the first record").remove(0);
    scene.lose_all("lanes/");
    scene.loss();

    scene.bucket().put_back(&versions);
    scene.set_bucket_fault(move |request| (*request.name() == *pack).then(|| unavailable(request)));
    scene.operate(BucketAction::Recheck);
    scene.until_record(BucketRecord::may_evict);
    scene.set_bucket_down(false);
    scene.assert_kept(partition, &["the first record"], 0);
}

#[test]
fn loss_stays_a_finding_after_its_records_have_expired() {
    let (mut scene, partition) = evicted();
    scene.lose(&scene.objects_with("the first record"));
    scene.loss();

    scene.call(partition, &DeleteRecords { partition, before: Offset(72), timeout_ms: 0 }).unwrap();
    assert!(scene.loss().contains("offsets 0 to"));
    scene.accept_loss();
}

#[test]
fn erased_records_leave_a_bucket_again_that_was_set_back() {
    let mut scene = Scene::with_bucket();
    let other = scene.create(&topic_create("other", 3))[1];
    scene.produce(scene.partitions[1], "a secret");
    scene.produce(other, "the neighbor");
    scene.evict(other);
    let before = scene.bucket().snapshot();

    scene.administer(&TopicDelete { purge: true, ..TopicDelete::of("t") });
    let operation = Operation::Erase { lanes: Vec::new() };
    scene.administer(&Operate { operation, check_only: false, timeout_ms: 0 });
    for _ in 0..2 {
        scene.pass(Nanos::from_secs(90));
        scene.assert_kept(other, &["the neighbor"], 0);
        assert_eq!(scene.objects_with("a secret"), []);
        scene.pass(EVICTION);
        scene.bucket().set_back(&before);
    }
}

#[test]
fn pack_that_the_store_forgets_during_its_upload_is_stored_again() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    let mut has_forgotten = false;
    scene.set_bucket_fault(move |request| {
        let is_pack = matches!(request, BucketRequest::Put { name, .. } if name.ends_with(".pack"));
        (is_pack && !std::mem::replace(&mut has_forgotten, true)).then_some(Ok(BucketDone::Done))
    });
    scene.produce(partition, "the first record");
    scene.evict(partition);
    assert!(!scene.is_in_a_segment("the first record"));
    assert_eq!(scene.values(partition), ["the first record"]);
}

#[test]
fn large_loss_stays_accepted_when_the_metadata_has_forgotten_its_packs() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.produce(partition, "the record");
    let id = scene.checkpoint();
    scene.lose_all(".pack");

    scene.bucket().run(scene.wall(), async |bucket| {
        let point::LanePoint { folder, root, .. } =
            point::read(&bucket, id).await.unwrap().lanes[1];
        let pack_under = async |root| {
            let found = Index::new(bucket.clone(), folder, root, 0)
                .find(partition, Offset(0), |_| true)
                .await;
            found.unwrap().unwrap().first().1.object
        };
        let accepted: Vec<u64> = (0..2_000).chain([pack_under(root).await.id.nonce]).collect();

        let needed = Needed {
            log_start: Offset(0),
            local_start: Offset(1),
            remote_log_end: Offset(1),
            compacted_end: Offset(0),
            holes: Vec::new(),
            has_all_markers: true,
            aborted: Vec::new(),
            aborted_from: Offset(1),
            latest: Times::NONE,
        };
        let repair = Repair {
            lineage: Lineage { folder, number: root.id.number, skipped: Default::default() },
            root,
            generation: 1,
            uploaded_end: Lsn(100),
            starts: LogStarts([(partition, Offset(0))].into()),
            partitions: [(partition, needed)].into(),
            suspects: [].into(),
        };
        let mut upload =
            Upload::new(bucket.without(&accepted), folder, root.id.number + 1, Random::new(1));
        let repaired = repair.run(&mut upload).await.unwrap().unwrap();
        let root = upload.put_root(&repaired.root).await.unwrap();
        assert!(bucket.is_given_up(pack_under(root).await));
    });
}

#[test]
fn batch_without_its_marker_is_never_swept_and_returns_with_its_catalog() {
    for is_put_back in [false, true] {
        let mut scene = Scene::with_bucket();
        let partition = scene.partitions[1];
        let mut producer = scene.producer();
        scene.write(&mut producer, partition, "committed");
        scene.checkpoint();
        scene.commit(&mut producer);
        scene.assert_settled(partition, &["committed"]);
        scene.upload(partition, "beside the marker");
        scene.evict_all();

        scene.lose(&scene.objects_with("beside the marker"));
        let versions = scene.bucket().snapshot();
        scene.lose_all(".catalog");
        assert!(scene.loss().contains("offsets 0 to 2 "));
        if is_put_back {
            scene.bucket().put_back(&versions);
            assert!(scene.loss().contains("offsets 1 to 2 "));
        }
        scene.accept_loss();
        scene.assert_kept(partition, if is_put_back { &["committed"] } else { &[] }, 1);
        assert_ne!(scene.objects_with("committed"), []);
    }
}

#[test]
fn offsets_that_compaction_has_removed_in_front_of_a_pack_are_no_loss() {
    let (mut scene, partition) = compacted();
    scene.produce(partition, "k=new");
    scene.pass(Nanos::from_secs(120));
    assert!(!scene.is_in_a_segment("k=old"));
    scene.configure("cleanup.policy", "delete");
    scene.evict_all();
    scene.assert_kept(partition, &["other=kept", "k=new"], 0);
    assert_eq!(scene.objects_with("k=old"), []);

    scene.lose_all(".catalog");
    scene.assert_kept(partition, &["other=kept", "k=new"], 0);
}

#[test]
fn hole_within_a_pack_does_not_hide_the_outcome_of_a_transaction_from_an_earlier_pack() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    let mut producer = scene.init("p", 600_000);
    scene.write(&mut producer, partition, "a=committed");
    scene.checkpoint();

    scene.set_bucket_down(true);
    scene.configure("cleanup.policy", "compact");
    scene.produce(partition, "b=before the hole");
    scene.fill_segment(partition);
    scene.produce(partition, "filler=new");
    scene.commit(&mut producer);
    scene.restart_all();
    scene.pass(Nanos::from_secs(120));
    assert!(!scene.is_in_a_segment("filler=x"));

    scene.configure("cleanup.policy", "delete");
    scene.set_bucket_down(false);
    scene.checkpoint();
    scene.evict_all();
    scene.pass(EVICTION);
    assert!(!scene.is_in_a_segment("before the hole"));
    scene.lose_all(".catalog");
    scene.assert_kept(partition, &["a=committed", "b=before the hole", "filler=new"], 0);
}

#[test]
fn holes_from_aborted_records_do_not_hide_the_outcome_of_an_earlier_transaction() {
    let mut scene = Scene::with(TopicSettings::unlimited(3), |config| {
        config.transactions.lane_items_max = 16;
    });
    scene.attach(&attachment()).unwrap();
    let partition = scene.partitions[1];
    let (mut early, mut storm) = (scene.init("early", 600_000), scene.init("storm", 600_000));
    scene.write(&mut early, partition, "aborted after its upload");
    scene.checkpoint();

    // The storm of aborts makes the cleaner remove its records before they are uploaded.
    scene.set_bucket_down(true);
    scene.produce(partition, "before the holes");
    for round in 0..7 {
        scene.write(&mut storm, partition, "aborted before its upload");
        scene.abort(&mut storm);
        if round == 3 {
            scene.abort(&mut early);
        }
    }
    scene.produce(partition, "after the holes");
    scene.restart_all();
    scene.pass(Nanos::from_secs(120));
    assert!(!scene.is_in_a_segment("aborted before its upload"));

    scene.set_bucket_down(false);
    scene.checkpoint();
    scene.evict_all();
    scene.pass(EVICTION);
    assert!(!scene.is_in_a_segment("before the holes"));
    scene.lose_all(".catalog");
    scene.assert_kept(partition, &["before the holes", "after the holes"], 0);
}

#[test]
fn size_retention_keeps_its_bytes_after_a_repair_of_a_partly_trimmed_catalog() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.upload(partition, &"x".repeat(20_000));
    scene.upload(partition, "kept");
    // These restore points fill the first catalog, so that the totals continue in a second one.
    let other = scene.create(&corelog_sim::scene::topic_create("other", 3))[1];
    (0..70).for_each(|_| scene.upload(other, "record"));
    scene.evict_all();

    let trim = DeleteRecords { partition, before: Offset(1), timeout_ms: 0 };
    scene.call(partition, &trim).unwrap();
    let mut full = scene.bucket().names(".catalog");
    full.retain(|name| scene.bucket().content(name).unwrap().len() > 4_000);
    scene.lose(&full);
    assert!(scene.verify().may_evict());

    scene.configure("retention.bytes", "10000");
    scene.pass(Nanos::from_secs(300));
    assert_eq!(scene.read_from(scene.leader(partition), partition, 1).values, ["kept"]);
}
