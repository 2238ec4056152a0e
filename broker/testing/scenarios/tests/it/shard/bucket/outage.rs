//! Work on new records while the bucket fails or is silent (I29).

use corelog_base::io::time::Nanos;
use corelog_protocol::ids::PartitionId;

use super::scene::{FAILOVER, Scene};
use crate::shard::delayed_jobs::delayed_batch;

impl Scene {
    fn begin_outage(&mut self, is_silent: bool) {
        self.set_bucket_down(true);
        for member in &mut self.cluster.brokers {
            member.world.held_bucket_orders = is_silent.then(Vec::new);
        }
    }

    fn end_outage(&mut self) {
        self.set_bucket_down(false);
        for member in &mut self.cluster.brokers {
            for (shard, pending) in member.world.held_bucket_orders.take().unwrap_or_default() {
                member.world.complete_bucket_order(shard, &pending);
            }
        }
    }

    /// Another topic of the same lane, whose fillers evict the records of the second partition.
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
        assert!(!scene.is_on_a_disk("the delayed job"));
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
