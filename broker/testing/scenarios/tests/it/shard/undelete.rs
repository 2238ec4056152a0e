//! A deleted topic keeps its records, group offsets, queues and transactions until it is purged (I35).

use corelog_base::io::time::Nanos;
use corelog_health::report::Fault;
use corelog_protocol::ids::{NameTag, PartitionId, TopicId};
use corelog_protocol::message::{
    DeletedTopicList, DeletedTopicListReply, Operate, Operation, QueueWatch, TopicDelete,
    TopicDeleteReply, TopicPurge, TopicSettings, TopicUndelete, TopicUndeleteReply,
};
use corelog_protocol::produce::Produce;
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::event::{DirectoryMeasure, Event};
use corelog_sim::scene::{batch, produce_with, topic_create};

use super::transactions::queues::REDELIVERY;
use super::transactions::scene::{Connection, MOMENT, Scene};

const ROOMY_BYTES: u64 = 1 << 40;

impl Scene {
    fn delete(&mut self, name: &str) -> TopicId {
        TopicDeleteReply::decode(&self.administer(&TopicDelete::of(name))).unwrap().id
    }

    fn undelete(&mut self, id: TopicId, name: &str) -> NameTag {
        let reply = self.administer(&TopicUndelete { id, name: name.into(), force: false });
        TopicUndeleteReply::decode(&reply).unwrap().topic.name_tag
    }

    fn deleted_names(&mut self) -> Vec<String> {
        let reply = self.administer(&DeletedTopicList { after: TopicId(0) });
        DeletedTopicListReply::decode(&reply)
            .unwrap()
            .topics
            .into_iter()
            .map(|topic| topic.name)
            .collect()
    }

    /// Lets time pass while the brokers measure their disks, as their drivers do.
    pub fn pass_with_free_space(&mut self, seconds: u32, free_bytes: u64) {
        for _ in 0..seconds {
            for broker in self.live_brokers() {
                let directories = vec![DirectoryMeasure { free_bytes, file_bytes: 0 }];
                self.cluster.world(broker).tell(0, Event::SpaceMeasured { directories });
            }
            self.pass(Nanos::from_secs(1));
        }
    }

    fn produce_tagged(
        &mut self,
        partition: PartitionId,
        name_tag: NameTag,
        text: &str,
    ) -> Result<(), ErrorCode> {
        let broker = self.leader(partition);
        let client = self.cluster.world(broker).client(0);
        let head = Produce { name_tag, ..Produce::new(partition, Durability::QuorumDurable) };
        self.cluster.world(broker).send(client, &produce_with(head, 1, &batch(text, 1)));
        self.wait(Connection { broker, client }).map(drop)
    }
}

#[test]
fn records_outlive_the_cleaner_and_restarts_and_return_beside_a_new_topic_of_the_same_name() {
    let mut scene = Scene::new();
    let old = scene.partitions[1];
    scene.produce(old, "old");
    let id = scene.delete("t");

    let new = scene.create(&topic_create("t", 3))[1];
    scene.produce(new, "new");
    let filler = scene.create(&topic_create("filler", 3))[1];
    (0..6).for_each(|_| scene.fill_segment(filler));
    scene.administer(&TopicDelete { purge: true, ..TopicDelete::of("filler") });
    scene.restart_all();
    scene.pass_with_free_space(20, ROOMY_BYTES);
    assert_eq!(scene.deleted_names(), ["t"]);

    let refused =
        scene.cluster.call(0, &TopicUndelete { id, name: "t".into(), force: false }, MOMENT);
    assert_eq!(refused.error().code, ErrorCode::TopicExists);
    scene.undelete(id, "saved");
    scene.produce(old, "later");
    scene.assert_settled(old, &["old", "later"]);
    scene.assert_settled(new, &["new"]);
}

#[test]
fn broker_that_lost_its_disk_during_the_grace_period_copies_the_deleted_topic() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    scene.produce(partition, "kept");
    let id = scene.delete("t");

    scene.cluster.kill(1);
    scene.cluster.restart_wiped(1);
    scene.pass_with_free_space(30, ROOMY_BYTES);
    scene.undelete(id, "t");
    scene.assert_settled(partition, &["kept"]);
}

#[test]
fn transaction_that_ends_during_the_grace_period_has_one_outcome_for_records_offsets_and_jobs() {
    for (commit, restarts) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut scene = Scene::new();
        let [written, _, queued] = scene.partitions;
        let other = scene.create(&topic_create("other", 3))[1];
        let group = scene.group_at(1);
        let job = scene.lease_new_job(queued);

        let mut producer = scene.producer();
        scene.write(&mut producer, written, "in t");
        scene.write(&mut producer, other, "in other");
        scene.stage(&mut producer, &group, written, 1).unwrap();
        scene.accept(&mut producer, &job).unwrap();

        let id = scene.delete("t");
        scene.pass(Nanos::from_secs(3));
        if restarts {
            scene.restart_all();
        }
        scene.try_end(&mut producer, commit).unwrap();
        assert_eq!(scene.committed_offset(&group, written), None, "the offset is hidden");
        scene.pass(Nanos::from_secs(3));
        scene.undelete(id, "t");

        let if_committed = |value| if commit { vec![value] } else { Vec::new() };
        scene.assert_settled(written, &if_committed("in t"));
        scene.assert_settled(other, &if_committed("in other"));
        assert_eq!(scene.committed_offset(&group, written), commit.then_some(1));
        assert_eq!(scene.jobs_after(REDELIVERY, queued).is_empty(), commit);
    }
}

#[test]
fn waiting_worker_is_refused_at_the_deletion_and_its_job_returns_with_the_topic() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    scene.lease_new_job(partition);
    let watch = QueueWatch { partition, queue: "q".into(), wait_ms: 30_000 };
    let waiting = scene.ask(scene.leader(partition), &watch);
    scene.pass(MOMENT);

    let id = scene.delete("t");
    assert!(scene.poll(waiting).expect("a reply").is_err());
    scene.pass(REDELIVERY);
    scene.undelete(id, "t");
    assert_eq!(scene.jobs_after(REDELIVERY, partition), ["job"]);
}

#[test]
fn producer_that_knows_the_old_name_cannot_write_to_the_renamed_topic() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    let id = scene.delete("t");
    let old_tag = scene.undelete(id, "t");
    assert_eq!(scene.produce_tagged(partition, old_tag, "before"), Ok(()));

    scene.delete("t");
    let new_tag = scene.undelete(id, "saved");
    assert_eq!(scene.produce_tagged(partition, old_tag, "stray"), Err(ErrorCode::UnknownPartition));
    assert_eq!(scene.produce_tagged(partition, new_tag, "after"), Ok(()));

    let mut producer = scene.producer();
    let mut write = producer.write(&[(partition, "stray")]);
    write.batches[0].name_tag = old_tag;
    assert_eq!(scene.call(partition, &write).err(), Some(ErrorCode::UnknownPartition));
    assert_eq!(scene.read_at(1, partition).values.len(), 2);
}

#[test]
fn retention_keeps_running_during_the_grace_period() {
    let settings = TopicSettings { retention_ms: Some(20_000), ..TopicSettings::unlimited(3) };
    let mut scene = Scene::with(settings, |_| {});
    let partition = scene.partitions[1];
    scene.produce(partition, "expires");
    scene.delete("t");

    scene.restart_all();
    let filler = scene.create(&topic_create("filler", 3))[1];
    scene.fill_segment(filler);
    scene.administer(&TopicDelete { purge: true, ..TopicDelete::of("filler") });
    scene.pass(Nanos::from_secs(400));
    assert!(!scene.is_in_a_segment("expires"));
}

#[test]
fn topic_is_purged_when_its_grace_period_ends() {
    let mut scene =
        Scene::with(TopicSettings::unlimited(3), |config| config.log.delete_grace_ms = 20_000);
    scene.delete("t");
    scene.pass_with_free_space(18, ROOMY_BYTES);
    assert_eq!(scene.deleted_names(), ["t"]);

    scene.pass_with_free_space(5, ROOMY_BYTES);
    assert_eq!(scene.deleted_names(), [""; 0]);
}

#[test]
fn clock_that_jumps_ahead_ends_no_grace_period() {
    let mut scene = Scene::new();
    scene.delete("t");
    scene.pass_with_free_space(2, ROOMY_BYTES);
    scene.pass(Nanos::from_secs(3_700));

    for member in &mut scene.cluster.brokers {
        member.world.now.wall.0 += 30 * 24 * 3_600_000;
    }
    scene.pass_with_free_space(30, ROOMY_BYTES);
    assert_eq!(scene.deleted_names(), ["t"]);
}

#[test]
fn low_disk_purges_a_topic_with_records_and_health_says_so() {
    let mut scene = Scene::new();
    scene.fill_segment(scene.partitions[1]);
    scene.create(&topic_create("empty", 3));
    scene.delete("t");
    scene.delete("empty");

    scene.pass_with_free_space(3, 0);
    assert_eq!(scene.deleted_names(), ["empty"]);
    let controller = scene.cluster.metadata_leader().unwrap();
    let faults = scene.cluster.world(controller).faults();
    assert!(
        faults
            .iter()
            .any(|fault| matches!(fault, Fault::PurgedEarly { topic, .. } if &**topic == "t"))
    );
}

#[test]
fn erasure_removes_a_purged_topic_and_spares_one_in_its_grace_period() {
    let mut scene = Scene::new();
    let spared = scene.partitions[1];
    let secret = scene.create(&topic_create("secret", 3))[1];
    scene.produce(spared, "still needed");
    scene.produce(secret, "a secret");
    let spared_id = scene.delete("t");
    let secret_id = scene.delete("secret");

    scene.administer(&TopicPurge { ids: vec![secret_id] });
    let operation = Operation::Erase { lanes: Vec::new() };
    scene.administer(&Operate { operation, check_only: false, timeout_ms: 0 });
    scene.pass_with_free_space(30, ROOMY_BYTES);
    assert!(!scene.is_in_a_segment("a secret"));

    scene.undelete(spared_id, "t");
    scene.assert_settled(spared, &["still needed"]);
}

#[test]
fn evicted_records_can_be_undeleted_after_a_sweep_and_in_a_restored_cluster() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    let filler = scene.create(&topic_create("filler", 3))[1];
    scene.produce(partition, "evicted");
    scene.evict(filler);
    assert!(!scene.is_in_a_segment("evicted"));
    scene.produce(partition, "not uploaded");

    let id = scene.delete("t");
    scene.pass(Nanos::from_secs(70));
    scene.checkpoint();
    scene.verify();

    let mut restored = scene.drill();
    for scene in [&mut scene, &mut restored] {
        scene.undelete(id, "t");
        assert_eq!(scene.values(partition), ["evicted", "not uploaded"]);
    }
}
