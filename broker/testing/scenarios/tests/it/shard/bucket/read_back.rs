//! The bucket damages an object while the disks still have its records, or long after (I27).

use corelog_base::io::bucket::BucketRequest;
use corelog_base::io::time::Nanos;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{BucketOperate, TopicDelete, TopicSettings};
use corelog_sim::bucket::unavailable;

use super::scene::{EVICTION, Scene, attachment};

type Damage = fn(Vec<u8>) -> Option<Vec<u8>>;

fn flip_a_bit(mut content: Vec<u8>) -> Option<Vec<u8>> {
    let at = content.windows(10).position(|bytes| bytes == b"the record");
    *content.get_mut(at.unwrap_or(20))? ^= 1;
    Some(content)
}

impl Scene {
    fn damage(&self, names: &[Box<str>], damage: Damage) {
        assert!(!names.is_empty());
        for name in names {
            let content = self.bucket().content(name).unwrap().to_vec();
            self.bucket().tamper(name, damage(content).map(Into::into));
        }
    }
}

/// "the record" is uploaded and in a sealed segment, but its local retention has not passed.
fn uploaded() -> (Scene, PartitionId) {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.configure("local.retention.ms", "3600000");
    scene.produce(partition, "the record");
    scene.evict(partition);
    scene.checkpoint();
    (scene, partition)
}

#[test]
pub fn damaged_object_is_uploaded_again_before_its_records_are_evicted() {
    let damages: [Damage; 3] = [flip_a_bit, |_| None, |content| Some(content[..30].into())];
    for damage in damages {
        for is_pack in [true, false] {
            let (mut scene, partition) = uploaded();
            let names = match is_pack {
                true => scene.objects_with("the record"),
                false => scene.bucket().names(".catalog"),
            };
            scene.damage(&names, damage);

            scene.configure("local.retention.ms", "0");
            (0..2).for_each(|_| scene.evict(partition));
            assert!(!scene.is_in_a_segment("the record"));
            assert_eq!(scene.values(partition), ["the record"]);
            assert!(scene.verify().may_evict());
        }
    }
}

#[test]
fn low_disk_evicts_nothing_that_cannot_be_read_back() {
    let (mut scene, partition) = uploaded();
    scene.set_bucket_fault(|request| {
        let is_read = matches!(request, BucketRequest::Get { name, .. } if name.ends_with(".pack"));
        is_read.then(|| unavailable(request))
    });
    scene.make_disks_low();
    scene.pass(EVICTION);
    assert!(scene.is_in_a_segment("the record"));

    scene.set_bucket_down(false);
    scene.pass(Nanos(2 * EVICTION.0));
    assert!(!scene.is_in_a_segment("the record"));
    assert_eq!(scene.values(partition), ["the record"]);
}

#[test]
fn deleted_topic_that_can_be_evicted_is_not_purged_for_disk_space() {
    let (mut scene, _) = uploaded();
    scene.administer(&TopicDelete::of("t"));
    scene.pass_with_free_space(30, 0);
    assert_eq!(scene.cluster.shard(0).view().state().deleted_topics().count(), 1);
}

#[test]
fn scrub_finds_damage_in_evicted_records_that_no_one_reads() {
    for (scrub_interval_ms, is_found) in [(30_000, true), (0, false)] {
        let mut scene = Scene::with(TopicSettings::unlimited(3), move |config| {
            config.bucket.scrub_interval_ms = scrub_interval_ms
        });
        scene.attach(&BucketOperate { point_interval_ms: Some(5_000), ..attachment() }).unwrap();
        scene.produce(scene.partitions[1], "the record");
        scene.evict(scene.partitions[1]);
        scene.damage(&scene.objects_with("the record"), flip_a_bit);

        scene.pass(Nanos(3 * EVICTION.0));
        assert_eq!(scene.record().inspections.condition.defects().is_some(), is_found);
    }
}
