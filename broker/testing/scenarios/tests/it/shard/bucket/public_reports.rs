//! Tiered storage and restore bugs reported in other brokers. The numbers refer to issues or pull requests.

use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::{
    DeleteRecords, OffsetSearch, OffsetsQuery, Operate, OperateReply, Operation,
};
use corelog_restore::PointChoice;
use corelog_sim::cluster::number;
use corelog_sim::restore::request;

use super::reading::evicted;
use super::scene::{EVICTION, FAILOVER, HOUR_MS, SEGMENT_FILLERS, Scene};
use crate::shard::data::{fetch_of, records};
use crate::shard::transactions::producer::builder_of;
use crate::shard::transactions::reader::FILLER_BYTES;

const MONTH_MS: i64 = 30 * 24 * HOUR_MS as i64;

/// Writes one batch, with a record for each timestamp.
fn produce_at(scene: &mut Scene, partition: PartitionId, text: &str, timestamps: &[i64]) {
    let mut builder = BatchBuilder::new(1 << 20, 100);
    for &timestamp in timestamps {
        let record = NewRecord { timestamp, key: None, value: Some(text.as_bytes()), headers: &[] };
        builder.push(&record).unwrap();
    }
    scene.produce_batch(partition, builder.finish()).unwrap();
}

fn trim(scene: &mut Scene, partition: PartitionId, before: u64) {
    let deletion = DeleteRecords { partition, before: Offset(before), timeout_ms: 0 };
    scene.call(partition, &deletion).unwrap();
}

/// The log start offset and the high watermark.
fn bounds(scene: &mut Scene, partition: PartitionId) -> std::ops::Range<u64> {
    let answer = scene.query(OffsetsQuery::bounds(partition));
    assert_eq!(answer.error, None);
    answer.log_start.0..answer.committed_end.0
}

#[track_caller]
fn find(scene: &mut Scene, partition: PartitionId, search: OffsetSearch) -> u64 {
    let query = OffsetsQuery { search: Some(search), ..OffsetsQuery::bounds(partition) };
    scene.query(query).offset_at.expect("the search finds an offset").0
}

/// In Redpanda 27952, housekeeping of the bucket's index undid a trim.
#[test]
fn trim_below_the_local_start_outlasts_uploads_a_failover_and_a_restore() {
    let (mut scene, partition) = evicted();
    assert!(find(&mut scene, partition, OffsetSearch::LocalStart) > 5);
    trim(&mut scene, partition, 5);

    // A new leader starts by running housekeeping.
    scene.fail_over(1);
    scene.evict(partition);
    scene.checkpoint();

    for scene in &mut [scene.drill(), scene] {
        assert_eq!(bounds(scene, partition).start, 5);
        let reply = scene.call(partition, &fetch_of(&[(partition, 4)], 0, 1)).unwrap();
        assert_eq!(records(&reply)[0].0.error, Some(ErrorCode::OffsetOutOfRange));

        let reading = scene.read_from(scene.leader(partition), partition, 5);
        assert_eq!(reading.filler_count, 4 * SEGMENT_FILLERS - 4);
    }
}

/// In Redpanda 9815, a timestamp lookup near the local start offset skipped records in the bucket.
#[test]
fn lookup_by_timestamp_is_exact_around_the_local_start_and_in_a_trimmed_batch() {
    const END: u64 = 2 * SEGMENT_FILLERS as u64;
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    let time_of = |offset: u64| 1_000 + 10 * offset as i64;
    let filler = "x".repeat(FILLER_BYTES);
    for offset in (0..END).step_by(2) {
        produce_at(&mut scene, partition, &filler, &[time_of(offset), time_of(offset + 1)]);
    }
    scene.pass(EVICTION);
    produce_at(&mut scene, partition, "local", &[time_of(END)]);

    trim(&mut scene, partition, 3);
    assert!((4..=END).contains(&find(&mut scene, partition, OffsetSearch::LocalStart)));
    for offset in 0..=END {
        for time in [time_of(offset) - 5, time_of(offset)] {
            let found = find(&mut scene, partition, OffsetSearch::Timestamp(time));
            assert_eq!(found, offset.max(3), "at time {time}");
        }
    }
}

/// In Redpanda 7758 fetches failed on a restored partition whose local log was empty.
#[test]
fn restored_partition_without_records_serves_fetches_and_continues_its_offsets() {
    let (mut scene, partition) = evicted();
    let end = bounds(&mut scene, partition).end;
    trim(&mut scene, partition, end);
    scene.checkpoint();

    let mut restored = scene.successor(PointChoice::Newest);
    restored.restart_all();
    let Range { start, end: first_new } = bounds(&mut restored, partition);
    assert_eq!((start, (first_new - end) / 1_000_000_000), (end, 1));
    assert_eq!(restored.read_from(0, partition, end).values, [""; 0]);
    assert_eq!(restored.produce_batch(partition, builder_of(&["next"]).finish()), Ok(first_new));

    restored.checkpoint();
    assert_eq!(restored.drill().read_from(0, partition, end).values, ["next"]);
}

/// In Redpanda 2976 the log's own entries shifted the high watermark of a restored partition.
#[test]
fn restore_keeps_the_high_watermark_behind_markers_checkpoints_and_epoch_starts() {
    let (mut scene, partition) = evicted();
    let mut producer = scene.producer();
    scene.write(&mut producer, partition, "aborted");
    scene.abort(&mut producer);
    scene.assert_settled(partition, &["the first record"]);
    scene.fail_over(1);
    scene.checkpoint();

    let mut restored = scene.drill();
    assert_eq!(bounds(&mut restored, partition), bounds(&mut scene, partition));
    restored.assert_settled(partition, &["the first record"]);
}

/// In Redpanda 14325 and 10297, a restored topic fell back to the default retention, or to an earlier setting.
#[test]
fn restore_a_month_later_keeps_a_retention_that_was_lifted_before_the_point() {
    let (mut scene, partition) = evicted();
    for retention_ms in ["3600000", "-1"] {
        scene.configure("retention.ms", retention_ms);
        scene.checkpoint();
    }

    let later = request(Wall(scene.wall().0 + MONTH_MS));
    let mut restored = scene.restore(&scene.bucket(), &later).unwrap();
    restored.pass(EVICTION);

    let configs = |scene: &Scene| scene.cluster.shard(0).view().topic("t").unwrap().configs.clone();
    assert_eq!(configs(&restored), configs(&scene));
    assert_eq!(restored.values(partition), ["the first record"]);
}

/// In KAFKA-20609 a timestamp in the future kept an uploaded segment on the disk.
#[test]
fn record_with_a_future_timestamp_is_evicted_and_still_found() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    let future = scene.wall().0 + MONTH_MS;
    produce_at(&mut scene, partition, "from the future", &[future]);
    scene.evict(partition);

    assert!(!scene.is_in_a_segment("from the future"));
    assert_eq!(find(&mut scene, partition, OffsetSearch::HighestTimestamp), 0);
    assert_eq!(scene.values(partition), ["from the future"]);
}

/// In issue 663 of Aiven's tiered storage for Kafka, a move to another broker put tiered offsets out of range.
#[test]
fn new_broker_serves_evicted_offsets_as_soon_as_it_leads() {
    let (mut scene, partition) = evicted();
    let new = scene.cluster.join(&[0]);
    let lane = LaneId(2);
    for operation in [
        Operation::Replace { lane, replicas: [1, 0, new].map(number).to_vec() },
        Operation::Transfer { lane, to: number(new) },
    ] {
        scene.pass(FAILOVER);
        let reply = scene.administer(&Operate { operation, check_only: false, timeout_ms: 0 });
        OperateReply::decode(&reply).unwrap().result.unwrap();
    }

    let is_led = |scene: &Scene| {
        scene.cluster.shard(new).view().lane(lane).unwrap().leader_id() == Some(number(new))
    };
    scene.until(|scene| is_led(scene).then_some(()));
    assert_eq!(scene.values(partition), ["the first record"]);
    assert_eq!(bounds(&mut scene, partition).start, 0);
}

/// In Pulsar 13219 an upload failed, because retention had deleted its records meanwhile.
#[test]
fn retention_that_overtakes_an_upload_leaves_an_intact_bucket() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.cluster.world(1).held_bucket_requests = Some(Vec::new());
    scene.produce(partition, "expired");
    scene.evict(partition);
    scene.configure("retention.ms", "1000");
    scene.pass(EVICTION);
    scene.configure("retention.ms", "-1");

    let world = scene.cluster.world(1);
    let held = world.held_bucket_requests.take().unwrap();
    assert!(!held.is_empty(), "an upload is in flight");
    for (shard, pending) in held {
        world.complete_bucket_request(shard, &pending);
    }
    scene.produce(partition, "the next record");
    scene.evict(partition);
    scene.checkpoint();
    assert!(scene.verify().may_evict());
    assert!(!scene.is_in_a_segment("the next record"));

    for scene in &mut [scene.drill(), scene] {
        let start = bounds(scene, partition).start;
        let reading = scene.read_from(scene.leader(partition), partition, start);
        assert_eq!(reading.values, ["the next record"]);
        assert_eq!(reading.corrupt_count, 0);
    }
}
