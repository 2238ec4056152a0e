//! Under the `queue` policy, a queue deletes records, so a reader may consume from a queue but not create one.

use corelog_kafka::KafkaError;
use corelog_kafka::message::{ShareFetchRequest, ShareRequestTopic};
use corelog_protocol::ErrorCode::{self, AccessDenied, Recovering};
use corelog_protocol::access::Operation::{Delete, Read};
use corelog_protocol::access::ResourceKind::{Group, Topic};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    CleanupPolicy, QueueConfigure, QueueFetch, QueueFetchReply, QueueSettings, TopicSettings,
};
use corelog_sim::scene::{Client, batch};

use super::{MOMENT, Scene, refusal, with};

/// The topic "jobs" has a job in each of two partitions. The user "reader" may read it under any queue's name.
fn scene_with_jobs() -> (Scene, [PartitionId; 2]) {
    let mut scene = Scene::new();
    let mut settings = TopicSettings { retention_ms: None, ..TopicSettings::new(2) };
    settings.cleanup.policy = CleanupPolicy::Queue;
    let places = scene.world.create_topic_with(scene.superuser, "jobs", settings).places;
    for place in &places {
        scene.world.commit(scene.superuser, place.partition, &batch("job", 1));
    }

    scene.allow("reader", &[(Read, Topic, "jobs"), (Read, Group, "*")]);
    (scene, [places[0].partition, places[1].partition])
}

/// Retries several times, as a client does while the queues are being replayed. Returns the last refusal.
fn create(
    scene: &mut Scene,
    client: Client,
    partition: PartitionId,
    queue: &str,
) -> Option<ErrorCode> {
    let settings = Some(QueueSettings::default());
    let request = with!(QueueConfigure { partition, queue: queue.into(), settings });
    for _ in 0..3 {
        scene.world.ask(client, 1, &request);
        scene.world.pass(MOMENT);
    }
    refusal(scene.world.take(client).last().unwrap())
}

#[test]
fn reader_copies_and_works_on_a_queue_but_creates_none() {
    let (mut scene, [first, second]) = scene_with_jobs();
    let reader = scene.native(0, "reader");
    assert_eq!(create(&mut scene, reader, first, "mail"), Some(AccessDenied));
    assert_eq!(create(&mut scene, reader, second, "mail"), Some(Recovering));

    scene.allow("owner", &[(Read, Topic, "jobs"), (Delete, Topic, "jobs"), (Read, Group, "mail")]);
    let owner = scene.native(0, "owner");
    assert_eq!(create(&mut scene, owner, first, "mail"), None);
    for partition in [first, second] {
        assert_eq!(create(&mut scene, reader, partition, "mail"), None);
        let fetch = with!(QueueFetch { partition, queue: "mail".into(), records_max: 1 });
        let reply = QueueFetchReply::decode(&scene.call(reader, &fetch).control).unwrap();
        assert_eq!(reply.records.len(), 1);
    }

    // An idle queue would keep all jobs forever.
    assert_eq!(create(&mut scene, reader, first, "idle"), Some(AccessDenied));
    assert_eq!(create(&mut scene, reader, second, "idle"), Some(Recovering));
}

#[test]
fn reader_copies_only_the_queues_of_partition_0_to_a_partition_that_lacks_them() {
    let (mut scene, [first, second]) = scene_with_jobs();
    let superuser = scene.superuser;
    for queue in ["mail", "post"] {
        assert_eq!(create(&mut scene, superuser, first, queue), None);
    }

    for queue in ["post", "mail"] {
        let reader = scene.native(0, "reader");
        assert_eq!(create(&mut scene, reader, second, "idle"), Some(Recovering));
        assert_eq!(create(&mut scene, reader, second, queue), None);
        scene.restart();
    }
}

#[test]
fn share_group_of_a_reader_gets_jobs_only_from_an_existing_queue() {
    let (mut scene, [first, _]) = scene_with_jobs();
    let superuser = scene.superuser;
    assert_eq!(create(&mut scene, superuser, first, "mail"), None);

    let topic_id = scene.uuid("jobs");
    for (group, expected) in
        [("own", KafkaError::TOPIC_AUTHORIZATION_FAILED), ("mail", KafkaError::NONE)]
    {
        let client = scene.kafka(0, "reader");
        let topics = vec![ShareRequestTopic { topic_id, partitions: vec![Default::default()] }];
        let group_id = Some(group.into());
        let member_id = Some("member".into());
        let fetch = with!(ShareFetchRequest { group_id, member_id, max_records: 1, topics });
        let response =
            scene.kafka_call(client, 2, &ShareFetchRequest { max_wait_ms: 2_000, ..fetch });
        assert_eq!(response.responses[0].partitions[0].error_code, expected, "{group}");
    }
}
