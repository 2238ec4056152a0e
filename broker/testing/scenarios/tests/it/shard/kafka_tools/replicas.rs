//! Replication factors, assignments, elections and the quorum.

use corelog_base::io::time::Nanos;
use corelog_base::limits::{SLICE_WORK, STEP_WORK_MAX};
use corelog_kafka::KafkaError;
use corelog_kafka::message::*;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{Operation, TopicDescribe, TopicDescribeReply};
use corelog_sim::scene::{World, kafka_fetch};

use super::{Brokers, OK, configure, new_topic};

const NO_LANE: KafkaError = KafkaError::INVALID_REPLICA_ASSIGNMENT;

fn assigned(name: &str, assignments: &[&[i32]]) -> CreateTopicsRequestCreatableTopic {
    let assignments = (0..).zip(assignments).map(|(partition_index, nodes)| {
        CreateTopicsRequestCreatableReplicaAssignment {
            partition_index,
            broker_ids: nodes.to_vec(),
        }
    });
    CreateTopicsRequestCreatableTopic {
        assignments: assignments.collect(),
        ..new_topic(name, -1, -1)
    }
}

/// Reassigns the first partitions of the topic "t".
fn reassign(brokers: &mut Brokers, assignments: &[&[i32]]) -> Vec<KafkaError> {
    let partitions = (0..).zip(assignments).map(|(partition_index, nodes)| {
        AlterPartitionReassignmentsRequestPartition {
            partition_index,
            replicas: Some(nodes.to_vec()),
        }
    });
    let topic = AlterPartitionReassignmentsRequestTopic {
        name: "t".into(),
        partitions: partitions.collect(),
    };
    let request = AlterPartitionReassignmentsRequest { topics: vec![topic], ..Default::default() };
    codes(&brokers.call(&request).responses)
}

fn codes(results: &[PartitionResults]) -> Vec<KafkaError> {
    results.iter().flat_map(|topic| &topic.partitions).map(|result| result.error_code).collect()
}

fn leaders(brokers: &mut Brokers) -> Vec<i32> {
    brokers.listed("t").iter().map(|partition| partition.leader_id).collect()
}

#[test]
fn lower_factor_lists_the_leader_and_live_replicas_while_the_topic_keeps_all_copies() {
    let mut brokers = Brokers::cluster(3, 3);
    for factor in [1, 2] {
        assert_eq!(brokers.create(new_topic(&format!("t{factor}"), 3, factor)), OK);
    }
    let client = brokers.world().superuser(0);
    brokers.world().ask(client, 1, &TopicDescribe { name: "t1".into() });
    brokers.pass(Nanos::from_millis(200));
    let described = TopicDescribeReply::decode(&brokers.world().take_one(client).control).unwrap();
    assert_eq!(described.topic.settings.replicas, 3);

    brokers.members().kill(2);
    brokers.pass(Nanos::from_secs(5));
    for factor in [1, 2] {
        let name = format!("t{factor}");
        for partition in brokers.listed(&name) {
            assert!(partition.replica_nodes.contains(&partition.leader_id), "{partition:?}");
            assert_eq!(
                (partition.isr_nodes.len(), &partition.isr_nodes),
                (factor, &partition.replica_nodes)
            );
        }
        let configs = brokers.configs(&name);
        let needed = configs.iter().find(|config| config.name == "min.insync.replicas").unwrap();
        assert_eq!(needed.value, Some(factor.to_string()));
    }
}

#[test]
fn consumer_is_sent_only_to_a_listed_follower() {
    let mut brokers = Brokers::cluster(3, 3);
    assert_eq!(brokers.create(assigned("t", &[&[1, 2]])), OK);
    brokers.pass(Nanos::from_secs(7));
    let listed = brokers.replicas("t").remove(0);
    for follower in [2, 3] {
        let request = FetchRequest { rack_id: format!("rack{follower}"), ..kafka_fetch("t", 0, 0) };
        let answer = &brokers.call_in(12, &request).responses[0].partitions[0];
        let expected = if listed.contains(&follower) { follower } else { -1 };
        assert_eq!((answer.error_code, answer.preferred_read_replica), (OK, expected));
    }
}

#[test]
fn assignment_chooses_a_lane_that_has_its_brokers_and_that_its_first_broker_leads() {
    let mut brokers = Brokers::cluster(3, 3);
    assert_eq!(brokers.create(assigned("t", &[&[3], &[3], &[1]])), OK);
    let grow = |brokers: &mut Brokers, nodes: &[i32]| {
        let assignments =
            Some(vec![CreatePartitionsRequestAssignment { broker_ids: nodes.into() }]);
        let topics = vec![CreatePartitionsRequestTopic { name: "t".into(), count: 4, assignments }];
        brokers.call(&CreatePartitionsRequest { topics, ..Default::default() }).results[0]
            .error_code
    };
    assert_eq!(grow(&mut brokers, &[3, 1]), NO_LANE, "the topic has the factor 1");
    assert_eq!(grow(&mut brokers, &[3]), OK);
    assert_eq!(brokers.replicas("t"), [[3], [3], [1], [3]]);

    let invalid: [&[&[i32]]; 4] = [&[&[]], &[&[1, 1]], &[&[4]], &[&[1], &[2, 3]]];
    for assignments in invalid {
        assert_eq!(brokers.create(assigned("other", assignments)), NO_LANE, "{assignments:?}");
    }

    let mut brokers = Brokers::cluster(3, 1);
    assert_eq!(brokers.create(assigned("t", &[&[1, 2]])), NO_LANE);
}

#[test]
fn ranking_of_lanes_for_many_assignments_is_counted_and_spread_over_steps() {
    // Returns the work done by CreateTopics and by CreatePartitions.
    let work_with = |lane_count| {
        let mut brokers = Brokers::Lone(Box::new(World::with(1, move |config| {
            configure(config);
            config.log.lanes_per_shard = lane_count;
        })));
        assert_eq!(brokers.create(assigned("t", &[&[1]])), OK);
        let total = |brokers: &mut Brokers| brokers.world().nodes[0].shard.work().total();
        brokers.world().step_work_max = 0;
        let at_start = total(&mut brokers);

        // No single topic fills a slice.
        let topics = (0..40).map(|number| assigned(&format!("t{number}"), &[&[1][..]; 100]));
        let create = CreateTopicsRequest {
            topics: topics.collect(),
            validate_only: true,
            ..Default::default()
        };
        assert!(brokers.call(&create).topics.iter().all(|topic| topic.error_code == OK));
        let after_create = total(&mut brokers);

        let assignments =
            Some(vec![CreatePartitionsRequestAssignment { broker_ids: vec![1] }; 4_000]);
        let topics =
            vec![CreatePartitionsRequestTopic { name: "t".into(), count: 4_001, assignments }];
        let grow = CreatePartitionsRequest { topics, validate_only: true, ..Default::default() };
        assert_eq!(brokers.call(&grow).results[0].error_code, OK);

        assert!(brokers.world().step_work_max <= STEP_WORK_MAX);
        [after_create - at_start, total(&mut brokers) - after_create]
    };

    for (few, many) in work_with(1).into_iter().zip(work_with(16)) {
        assert!(many > few + 20 * SLICE_WORK, "{few} with one lane, {many} with 16");
    }
}

#[test]
fn reassignment_changes_the_factor_of_a_whole_topic_or_the_leader_of_a_whole_lane() {
    let mut brokers = Brokers::cluster(3, 3);
    assert_eq!(brokers.create(assigned("t", &[&[1], &[1], &[2]])), OK);
    assert_eq!(reassign(&mut brokers, &[&[1, 2]]), [KafkaError::INVALID_REPLICATION_FACTOR]);
    assert_eq!(reassign(&mut brokers, &[&[1, 2], &[1, 2], &[2, 3]]), [OK; 3]);
    assert!(brokers.replicas("t").iter().all(|nodes| nodes.len() == 2));

    assert_eq!(reassign(&mut brokers, &[&[3, 1], &[1, 2]]), [NO_LANE, OK], "they share a lane");
    assert_eq!(leaders(&mut brokers), [1, 1, 2]);
    assert_eq!(reassign(&mut brokers, &[&[3, 1]]), [OK]);
    assert_eq!(leaders(&mut brokers), [3, 3, 2]);
}

#[test]
fn accepted_reassignment_reads_back_as_it_was_given() {
    let mut brokers = Brokers::cluster(3, 3);
    assert_eq!(brokers.create(assigned("t", &[&[1, 2, 3]])), OK);
    let mut accepted = 0;
    for wanted in [&[1, 3, 2][..], &[2, 3, 1], &[2, 1, 3], &[2, 3], &[3, 2], &[1, 3, 2]] {
        let before = brokers.replicas("t");
        let is_accepted = reassign(&mut brokers, &[wanted]) == [OK];
        assert_eq!(brokers.replicas("t"), if is_accepted { vec![wanted.to_vec()] } else { before });
        accepted += usize::from(is_accepted);
    }
    assert_eq!(accepted, 3);
}

#[test]
fn move_of_a_lane_is_listed_but_no_reassignment_begins_one() {
    let mut brokers = Brokers::cluster(4, 3);
    assert_eq!(brokers.create(assigned("t", &[&[1]])), OK);
    let present: Vec<i32> =
        brokers.lanes()[0].replicas.iter().map(|replica| replica.broker.0 as i32).collect();
    let joins = (1..=4).find(|node| !present.contains(node)).unwrap();
    let target = [1, present[1], joins];
    assert_eq!(reassign(&mut brokers, &[&target]), [NO_LANE]);
    assert_eq!(reassign(&mut brokers, &[&present]), [OK]);
    assert_eq!(brokers.call(&ListPartitionReassignmentsRequest::default()).topics, []);

    // The new replica gets no entries, so the move never completes.
    brokers
        .members()
        .withhold(move |said| said.to == joins as usize - 1 && said.kind == FrameKind::PeerLane);
    let replicas = target.map(|node| BrokerId(node as u32)).into();
    brokers.operate(Operation::Replace { lane: LaneId(1), replicas });
    let ongoing = ListPartitionReassignmentsResponsePartition {
        partition_index: 0,
        replicas: [&target[..], &present[2..]].concat(),
        adding_replicas: vec![joins],
        removing_replicas: vec![present[2]],
    };
    let topics = brokers.call(&ListPartitionReassignmentsRequest::default()).topics;
    assert_eq!(topics[0].partitions, [ongoing]);

    let named = NamedPartitions { name: "t".into(), partition_indexes: vec![0; 100] };
    let repeating =
        ListPartitionReassignmentsRequest { topics: Some(vec![named; 2]), ..Default::default() };
    let topics = brokers.call(&repeating).topics;
    let answer_count: usize = topics.iter().map(|topic| topic.partitions.len()).sum();
    assert_eq!(answer_count, 9, "the partition, and eight of its repeats");
}

#[test]
fn election_returns_a_lane_to_its_preferred_leader_once_that_has_caught_up() {
    let mut brokers = Brokers::cluster(3, 3);
    assert_eq!(brokers.create(assigned("t", &[&[1, 2, 3], &[3, 1, 2]])), OK);
    let elect = |brokers: &mut Brokers, election_type| {
        let named = NamedPartitions { name: "t".into(), partition_indexes: vec![0, 1, 2] };
        let topic_partitions = Some(vec![named]);
        let request = ElectLeadersRequest { election_type, topic_partitions, timeout_ms: 0 };
        codes(&brokers.call(&request).replica_election_results)
    };
    let (not_needed, unknown) =
        (KafkaError::ELECTION_NOT_NEEDED, KafkaError::UNKNOWN_TOPIC_OR_PARTITION);

    brokers.members().kill(2);
    brokers.pass(Nanos::from_secs(5));
    let absent = KafkaError::PREFERRED_LEADER_NOT_AVAILABLE;
    assert_eq!(elect(&mut brokers, 0), [not_needed, absent, unknown]);
    assert_eq!(elect(&mut brokers, 1), [not_needed, not_needed, unknown]);

    brokers.members().restart(2);
    brokers.pass(Nanos::from_secs(2));
    assert_eq!(elect(&mut brokers, 0), [not_needed, OK, unknown]);
    assert_eq!(leaders(&mut brokers), [1, 3]);
}

#[test]
fn quorum_names_the_controller_and_the_voter_without_contact() {
    let describe = |brokers: &mut Brokers| {
        let topic_name = "__cluster_metadata".into();
        let topic = DescribeQuorumRequestTopic { topic_name, partitions: vec![Default::default()] };
        let mut response = brokers.call(&DescribeQuorumRequest { topics: vec![topic] });
        let quorum = response.topics.remove(0).partitions.remove(0);
        let voters = quorum.current_voters.iter();
        let voters = voters.map(|voter| (voter.replica_id, voter.log_end_offset > 0));
        (quorum.leader_id, voters.collect::<Vec<_>>())
    };
    assert_eq!(describe(&mut Brokers::lone()), (1, vec![(1, true)]));

    let mut brokers = Brokers::cluster(3, 3);
    brokers.members().kill(2);
    brokers.pass(Nanos::from_secs(5));
    let controller = brokers.members().metadata_leader().unwrap() as i32 + 1;
    assert_eq!(describe(&mut brokers), (controller, vec![(1, true), (2, true), (3, false)]));
}
