//! Tests that new records are still served while the bucket is failing or unresponsive (I29).

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{OffsetSearch, OffsetsQuery};
use corelog_restore::PointChoice;

use super::scene::{FAILOVER, Scene};
use crate::shard::delayed_jobs::delayed_batch;

impl Scene {
    fn begin_outage(&mut self, is_silent: bool) {
        self.set_bucket_down(true);
        for member in &mut self.cluster.brokers {
            member.world.held_bucket_requests = is_silent.then(Vec::new);
        }
    }

    fn end_outage(&mut self) {
        self.set_bucket_down(false);
        for member in &mut self.cluster.brokers {
            for (shard, pending) in member.world.held_bucket_requests.take().unwrap_or_default() {
                member.world.complete_bucket_request(shard, &pending);
            }
        }
    }

    fn produce_at(&mut self, timestamp: i64) {
        let mut builder = BatchBuilder::new(1 << 20, 1);
        builder.push(&NewRecord { timestamp, ..NewRecord::default() }).unwrap();
        self.produce_batch(self.partitions[1], builder.finish()).unwrap();
    }

    fn look_up(&mut self, search: OffsetSearch) -> Result<Option<Offset>, ErrorCode> {
        let answer = self.query(OffsetsQuery {
            search: Some(search),
            ..OffsetsQuery::bounds(self.partitions[1])
        });
        answer.error.map_or(Ok(answer.offset_at), Err)
    }

    /// Another topic in the same lane, whose filler records cause the second partition's records to be evicted.
    fn neighbor(&mut self) -> PartitionId {
        self.create(&corelog_sim::scene::topic_create("fillers", 3))[1]
    }
}

#[test]
fn new_job_passes_an_evicted_delayed_one_which_follows_when_the_bucket_is_back() {
    for is_silent in [false, true] {
        let mut scene = Scene::with_bucket();
        let (partition, neighbor) = (scene.partitions[1], scene.neighbor());
        scene.create_queue(partition);
        let delayed = delayed_batch(b"the delayed job", &[scene.wall().0 + 10_000]);
        scene.produce_batch(partition, &delayed).unwrap();
        scene.evict(neighbor);
        assert!(!scene.is_in_a_segment("the delayed job"));
        scene.restart_all();

        scene.begin_outage(is_silent);
        scene.produce(partition, "first");
        scene.lease(partition);
        assert_eq!(scene.jobs_after(Nanos::from_secs(1), partition), ["first"]);
        scene.produce(partition, "second");
        assert_eq!(scene.jobs_after(Nanos(0), partition), ["second"]);

        scene.end_outage();
        let mut jobs = scene.jobs_after(FAILOVER, partition);
        jobs.extend(scene.jobs_after(Nanos(0), partition));
        assert!(jobs.contains(&"the delayed job".into()), "{jobs:?}");
    }
}

/// Two evictions have removed one record each, with timestamps 500 and 100.
fn with_evicted_timestamps() -> Scene {
    let mut scene = Scene::with_bucket();
    let neighbor = scene.neighbor();
    for timestamp in [500, 100] {
        scene.produce_at(timestamp);
        scene.evict(neighbor);
    }
    scene
}

/// A new group that starts at the end looks up the time of its creation.
#[test]
fn lookup_of_a_later_time_than_all_evicted_ones_needs_no_bucket_after_a_restart() {
    let mut scene = with_evicted_timestamps();
    scene.restart_all();
    scene.begin_outage(false);

    let since_now = OffsetSearch::AppendTime(scene.wall().0);
    assert_eq!(scene.look_up(since_now), Ok(None));
    scene.produce_at(600);
    assert_eq!(scene.look_up(since_now), Ok(Some(Offset(2))));
    assert_eq!(scene.look_up(OffsetSearch::Timestamp(501)), Ok(Some(Offset(2))));

    // Returning the record on local disk would be wrong.
    assert_eq!(scene.look_up(OffsetSearch::Timestamp(500)), Err(ErrorCode::StorageUnavailable));
    scene.end_outage();
    scene.pass(FAILOVER);
    assert_eq!(scene.look_up(OffsetSearch::Timestamp(500)), Ok(Some(Offset(0))));
}

#[test]
fn restored_cluster_learns_the_evicted_times_from_its_catalogs() {
    let mut scene = with_evicted_timestamps();
    scene.produce_at(600);
    scene.checkpoint();
    let mut scene = scene.successor(PointChoice::Newest);
    assert_eq!(scene.look_up(OffsetSearch::Timestamp(600)), Ok(Some(Offset(2))));

    scene.pass(Nanos::from_secs(130));
    scene.restart_all();
    scene.begin_outage(false);
    assert_eq!(scene.look_up(OffsetSearch::Timestamp(601)), Ok(None));
}
