//! A client with many topics in one lane loses a connection.

use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{ClusterId, ShardId};
use corelog_protocol::message::{HelloReply, TopicDescribe, TopicDescribeReply};

use super::peer::*;
use super::three_brokers::*;
use crate::Durability::QuorumDurable;
use crate::engine::*;

const TOPICS: u64 = 200;

/// Asks the leader for the end of each of these topics.
fn ask(cluster: &mut ThreeBrokers, topics: std::ops::Range<u64>) {
    for number in topics {
        let topic = format!("t{number}").as_str().into();
        cluster.scene.ask(AdminRequest::Offsets { topic, partition: 0, at: Position::End });
    }
}

fn answered(cluster: &mut ThreeBrokers) -> u64 {
    cluster
        .scene
        .reports()
        .iter()
        .filter(|report| matches!(report, Report::Answered(Ok(_))))
        .count() as u64
}

fn describes(cluster: &ThreeBrokers) -> usize {
    (1..=3).map(|id| cluster.count(id, FrameKind::TopicDescribe)).sum()
}

fn started() -> ThreeBrokers {
    let mut cluster = ThreeBrokers::new(|_| {});
    ask(&mut cluster, 0..TOPICS);
    cluster.run(5);
    assert_eq!(answered(&mut cluster), TOPICS);
    cluster.request_counts.clear();
    cluster
}

#[test]
fn one_description_moves_all_topics_of_a_lane_to_its_new_leader() {
    let mut cluster = started();
    cluster.elect_and_tell(2, &[2, 3]);
    cluster.kill(1);
    ask(&mut cluster, 0..TOPICS);
    cluster.run(100);
    assert_eq!((answered(&mut cluster), describes(&cluster)), (TOPICS, 1));
}

#[test]
fn waiting_topic_keeps_asking_for_a_silent_leader_although_the_first_scout_is_idle() {
    let mut cluster = started();
    cluster.broker(1).is_silent = true;
    cluster.scene.send("t7", Some(0), "r1", QuorumDurable, 1).unwrap();
    cluster.run(2_000);
    cluster.elect_and_tell(2, &[2, 3]);
    cluster.run(1_000);
    assert_eq!(cluster.values(), named(1..=1));
    assert!(describes(&cluster) < 50, "{}", describes(&cluster));
}

#[test]
fn all_topics_are_described_again_only_if_a_lone_broker_has_another_cluster_id() {
    let same = hello_reply(ShardId(0));
    let other = HelloReply { cluster: ClusterId(same.cluster.0 ^ 1), ..same.clone() };
    for (hello, expected) in [(same, &["t"][..]), (other, &["t", "u"])] {
        let mut scene = Scene::with_topic(config(), &[0]);
        scene.send("u", Some(0), "r1", QuorumDurable, 1).unwrap();
        let describe = scene.requests().remove(0);
        scene.answer(&describe, &TopicDescribeReply { topic: topic("u", &[0]) });

        scene.cut();
        scene.sleep(20);
        scene.event(Event::Connected { link: scene.open_links()[0] });
        let greeting = scene.requests().remove(0);
        scene.answer(&greeting, &hello);

        let requests = scene.requests();
        let describes =
            requests.iter().filter(|request| request.header.kind == FrameKind::TopicDescribe);
        let names: Vec<_> = describes
            .map(|request| TopicDescribe::decode(&request.control).unwrap().name)
            .collect();
        assert_eq!(names, expected);
    }
}
