//! Failover: leaders change, brokers stop and return, and a client of three brokers continues.

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{AdminAnswer, TopicDelete, TopicDeleteReply};
use corelog_protocol::random::Random;

use super::consuming::{take, values};
use super::peer::*;
use super::producing::refused;
use super::three_brokers::*;
use crate::Durability::{LeaderMemory, None as Unanswered, QuorumDurable};
use crate::Error;
use crate::engine::*;

fn send(cluster: &mut ThreeBrokers, token: u64) {
    cluster.scene.send("t", Some(0), &format!("r{token}"), QuorumDurable, token).unwrap();
}

fn delivered(tokens: std::ops::RangeInclusive<u64>) -> Vec<Report> {
    let one =
        |token| Report::Delivered { partition: 0, base: Some(token - 1), tokens: vec![token] };
    tokens.map(one).collect()
}

/// Checks that one record has failed because the topic does not exist.
fn assert_unknown_topic(cluster: &mut ThreeBrokers) {
    let reports = cluster.scene.reports();
    let [Report::Failed { error, .. }] = &reports[..] else { panic!("{reports:?}") };
    assert_eq!(*error, Error::UnknownTopic("t".into()));
}

/// Tokens delivered since the last call, in order.
fn tokens(cluster: &mut ThreeBrokers) -> Vec<u64> {
    let tokens = |report| match report {
        Report::Delivered { tokens, .. } => tokens,
        report => panic!("{report:?}"),
    };
    cluster.scene.reports().into_iter().flat_map(tokens).collect()
}

/// A client that has delivered its first record to broker 1.
fn started() -> ThreeBrokers {
    let mut cluster = ThreeBrokers::new(|_| {});
    send(&mut cluster, 1);
    cluster.run(5);
    assert_eq!(cluster.scene.reports(), delivered(1..=1));
    cluster
}

#[test]
fn one_bootstrap_address_reaches_all_brokers_and_its_connection_is_reused() {
    let mut cluster = ThreeBrokers::new(|config| config.addresses = vec![address(2)]);
    send(&mut cluster, 1);
    cluster.run(5);
    assert_eq!(cluster.scene.reports(), delivered(1..=1));
    assert_eq!(cluster.scene.links.len(), 2, "one for metadata, one to the leader");
    cluster.elect_and_tell(2, &[1, 2, 3]);
    send(&mut cluster, 2);
    cluster.run(50);
    assert_eq!(cluster.scene.reports(), delivered(2..=2));
    assert_eq!(cluster.scene.links.len(), 2, "the metadata broker is the leader now");
}

#[test]
fn broker_that_has_not_joined_is_skipped_for_the_next_address() {
    let mut cluster = ThreeBrokers::new(|config| config.addresses = vec![address(3), address(2)]);
    cluster.broker(3).is_joining = true;
    cluster.scene.ask(AdminRequest::ListTopics);
    send(&mut cluster, 1);
    cluster.run(1_000);
    assert!(cluster.values() == named(1..=1), "no other broker was asked");
    let reports = cluster.scene.reports();
    assert_eq!(reports.len(), 2);
    assert!(reports.iter().any(|it| matches!(it, Report::Answered(Ok(_)))), "{reports:?}");
    // A single address is retried until its broker has joined.
    let mut cluster = ThreeBrokers::new(|config| config.addresses = vec![address(3)]);
    cluster.broker(3).is_joining = true;
    send(&mut cluster, 1);
    cluster.run(1_000);
    assert_eq!((cluster.values(), cluster.scene.links.len()), (vec![], 1));
    cluster.broker(3).is_joining = false;
    cluster.run(1_000);
    assert_eq!(cluster.values(), named(1..=1));
}

#[test]
fn batches_in_flight_during_an_election_are_appended_once_and_in_order() {
    let mut cluster = started();
    cluster.elect(2);
    // The old leader accepts all three batches, and later reports that their outcome is unknown.
    (2..=4).for_each(|token| send(&mut cluster, token));
    cluster.run(3);
    assert_eq!(cluster.values(), named(1..=1));
    cluster.update_all_views();
    (5..=6).for_each(|token| send(&mut cluster, token));
    cluster.run(100);
    assert_eq!(tokens(&mut cluster), [2, 3, 4, 5, 6]);
    assert_eq!(cluster.values(), named(1..=6));
    assert_eq!(cluster.scene.engine.memory_used(), 0);
}

#[test]
fn batches_appended_before_a_crash_are_deduplicated_by_the_next_leader() {
    let mut cluster = started();
    cluster.drops_acks = true;
    (2..=4).for_each(|token| send(&mut cluster, token));
    cluster.run(3);
    assert_eq!(cluster.values(), named(1..=4));
    assert!(cluster.scene.reports().is_empty());
    cluster.drops_acks = false;
    cluster.kill(1);
    cluster.elect(3);
    cluster.run(200);
    assert!(cluster.scene.reports().is_empty(), "the other brokers do not know the new leader yet");
    cluster.update_view(3);
    cluster.update_view(2);
    send(&mut cluster, 5);
    cluster.run(1_100);
    assert_eq!(cluster.scene.reports(), delivered(2..=5));
    assert_eq!(cluster.values(), named(1..=5));
}

#[test]
fn silent_leader_is_abandoned_after_an_election() {
    let mut cluster = started();
    cluster.broker(1).is_silent = true;
    (2..=3).for_each(|token| send(&mut cluster, token));
    cluster.run(2_000);
    assert!(
        cluster.scene.reports().is_empty(),
        "the leader may be slow, and there is no other one"
    );
    assert!(
        cluster.count(2, FrameKind::TopicDescribe) + cluster.count(3, FrameKind::TopicDescribe) > 0
    );
    cluster.elect_and_tell(2, &[2, 3]);
    cluster.run(1_100);
    assert_eq!(cluster.scene.reports(), delivered(2..=3));
    assert_eq!(cluster.values(), named(1..=3));
}

#[test]
fn slow_leader_is_kept_and_its_late_answer_counts() {
    let mut cluster = started();
    send(&mut cluster, 2);
    let requests: Vec<ClientRequest> = cluster.scene.requests();
    assert_eq!(requests.len(), 1);
    cluster.run(3_000);
    assert!(!cluster.scene.links[&requests[0].link].closed);
    cluster.scene.ack(&requests[0], 1);
    assert_eq!(cluster.scene.reports(), delivered(2..=2));
}

#[test]
fn brokers_that_redirect_in_circles_are_asked_with_backoff() {
    let mut cluster = started();
    // Broker 1 reports 2 as leader. Broker 2 has a stale view and reports 1.
    cluster.broker(1).view = View { leader: 2, epoch: 2 };
    cluster.broker(3).is_down = true;
    cluster.cut(3);
    cluster.request_counts.clear();
    send(&mut cluster, 2);
    cluster.run(10_000);
    assert!(cluster.scene.reports().is_empty());
    let produced = cluster.count(1, FrameKind::Produce) + cluster.count(2, FrameKind::Produce);
    let described =
        cluster.count(1, FrameKind::TopicDescribe) + cluster.count(2, FrameKind::TopicDescribe);
    assert!((5..40).contains(&produced), "{produced}");
    assert!((5..80).contains(&described), "{described}");
    cluster.elect_and_tell(2, &[1, 2, 3]);
    cluster.run(1_100);
    assert_eq!(cluster.scene.reports(), delivered(2..=2));
}

#[test]
fn new_leader_is_asked_at_once_after_many_refusals() {
    let mut cluster = started();
    let consumer = cluster.scene.consume(ConsumerConfig::default(), [0], 1);
    // Each broker reports a different leader, in an epoch that all of them know.
    for id in 1..=3 {
        cluster.broker(id).view = View { leader: id % 3 + 1, epoch: 2 };
    }
    cluster.truth = View { leader: 0, epoch: 2 };
    send(&mut cluster, 2);
    cluster.run(10_000);
    assert!(cluster.scene.reports().is_empty());
    cluster.elect_and_tell(2, &[1, 2, 3]);
    let describes = |cluster: &ThreeBrokers| {
        (1..=3).map(|id| cluster.count(id, FrameKind::TopicDescribe)).sum()
    };
    let before: usize = describes(&cluster);
    while describes(&cluster) == before {
        cluster.run(1);
    }
    cluster.run(5);
    assert_eq!(cluster.scene.reports(), delivered(2..=2));
    assert_eq!(values(take(&mut cluster.scene, consumer)), [(1, "r2".into())]);
}

#[test]
fn ever_higher_epochs_do_not_disable_the_backoff() {
    let mut cluster = started();
    cluster.request_counts.clear();
    send(&mut cluster, 2);
    // Each broker reports a different leader, with an ever higher epoch.
    for round in 0..2_000 {
        for id in 1..=3 {
            cluster.broker(id).view = View { leader: id % 3 + 1, epoch: 10 + round };
        }
        cluster.truth = View { leader: 0, epoch: 10 + round };
        cluster.run(1);
    }
    let produced: usize = (1..=3).map(|id| cluster.count(id, FrameKind::Produce)).sum();
    assert!((3..40).contains(&produced), "{produced}");
}

#[test]
fn broker_with_a_new_incarnation_is_not_mistaken_for_the_old_one() {
    let mut cluster = started();
    cluster.kill(1);
    send(&mut cluster, 2);
    cluster.run(5);
    // Broker 1 returns without its data. Brokers 2 and 3 do not know that yet, and broker 1 believes it leads.
    let stale = cluster.describe(2).brokers;
    cluster.broker(1).is_down = false;
    cluster.broker(1).incarnation = 999;
    assert_ne!(cluster.describe(2).brokers, stale);
    cluster.elect_and_tell(2, &[2, 3]);
    cluster.run(1_100);
    assert_eq!(cluster.scene.reports(), delivered(2..=2));
    assert_eq!(cluster.scene.engine.counters().protocol_errors, 0);
    // The new list contains the broker, so it may lead.
    cluster.elect_and_tell(1, &[1, 2, 3]);
    send(&mut cluster, 3);
    cluster.run(100);
    assert_eq!(cluster.scene.reports(), delivered(3..=3));
}

#[test]
fn refused_hello_for_an_old_incarnation_switches_to_other_brokers() {
    let mut cluster = started();
    // The list contains incarnation 101, but the broker at that address has 999.
    cluster.kill(1);
    cluster.run(5);
    cluster.brokers[0].incarnation = 999;
    cluster.broker(1).is_down = false;
    send(&mut cluster, 2);
    cluster.run(30);
    let hellos = cluster.count(1, FrameKind::Hello);
    assert!(hellos >= 1);
    cluster.elect_and_tell(3, &[2, 3]);
    cluster.run(1_100);
    assert_eq!(cluster.scene.reports(), delivered(2..=2));
    assert_eq!(cluster.scene.engine.counters().protocol_errors, 0);
}

#[test]
fn leader_with_a_new_disk_causes_an_error_that_may_be_retried() {
    let mut cluster = started();
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.run(5);

    cluster.broker(1).incarnation = 999;
    cluster.broker(1).is_joining = true;
    cluster.broker(1).is_down = false;
    send(&mut cluster, 2);
    cluster.run(31_000);

    let reports = cluster.scene.reports();
    let [Report::Failed { error, .. }] = &reports[..] else { panic!("{reports:?}") };
    assert!(error.may_retry(), "{error}");
}

#[test]
fn other_cluster_at_all_addresses_causes_a_final_error() {
    let mut cluster = started();
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.run(5);

    for broker in &mut cluster.brokers {
        broker.is_of_other_cluster = true;
        broker.is_down = false;
    }
    send(&mut cluster, 2);
    cluster.run(31_000);
    assert_eq!(cluster.scene.reports(), [Report::failed(refused(ErrorCode::WrongCluster, 0), 2)]);
}

#[test]
fn records_survive_an_outage_of_all_brokers() {
    let mut cluster = started();
    (1..=3).for_each(|id| cluster.kill(id));
    (2..=5).for_each(|token| send(&mut cluster, token));
    cluster.run(10_000);
    assert!(cluster.scene.reports().is_empty());
    let connects = cluster.scene.engine.counters().connects;
    assert!(connects < 100, "{connects}");
    (1..=3).for_each(|id| cluster.broker(id).is_down = false);
    cluster.elect_and_tell(2, &[1, 2, 3]);
    cluster.run(3_100);
    assert_eq!(tokens(&mut cluster), [2, 3, 4, 5]);
    assert_eq!(cluster.values(), named(1..=5));
}

#[test]
fn deadline_without_a_leader_is_a_definite_error() {
    let mut cluster =
        ThreeBrokers::new(|config| config.producer.delivery_nanos_max = 2_000_000_000);
    cluster.elect_and_tell(0, &[1, 2, 3]);
    send(&mut cluster, 1);
    cluster.run(2_100);
    let error = Error::DeadlineExceeded { sent: false };
    assert_eq!(cluster.scene.reports(), [Report::failed(error, 1)]);
    send(&mut cluster, 2);
    cluster.run(20);
    cluster.elect_and_tell(3, &[1, 2, 3]);
    cluster.run(1_100);
    assert_eq!(cluster.values(), ["r2"]);
}

#[test]
fn consumer_continues_at_the_new_leader_without_a_gap() {
    let mut cluster = started();
    let consumer = cluster.scene.consume(ConsumerConfig::default(), [0], 0);
    cluster.run(5);
    assert_eq!(values(take(&mut cluster.scene, consumer)), [(0, "r1".into())]);
    // The consumer's fetch waits at broker 1, which stops.
    cluster.run(5);
    cluster.kill(1);
    cluster.elect_and_tell(2, &[2, 3]);
    send(&mut cluster, 2);
    cluster.run(100);
    assert_eq!(values(take(&mut cluster.scene, consumer)), [(1, "r2".into())]);
    // The next leader becomes silent.
    cluster.broker(2).is_silent = true;
    cluster.elect_and_tell(3, &[3]);
    cluster.run(2_500);
    send(&mut cluster, 3);
    cluster.run(1_100);
    assert_eq!(values(take(&mut cluster.scene, consumer)), [(2, "r3".into())]);
    assert!(take(&mut cluster.scene, consumer).is_none());
}

#[test]
fn admin_request_moves_to_another_broker_when_the_first_is_silent_or_dead() {
    let mut cluster = started();
    for spoil in 0..2 {
        let metadata_broker =
            (1..=3).max_by_key(|&id| cluster.count(id, FrameKind::TopicDescribe)).unwrap();
        match spoil {
            0 => cluster.broker(metadata_broker).is_silent = true,
            _ => cluster.kill(metadata_broker),
        }
        cluster.scene.ask(AdminRequest::ListTopics);
        cluster.run(1_000);
        assert_eq!(cluster.scene.reports(), [Report::Answered(Ok(AdminReply::Topics(Vec::new())))]);
        cluster.broker(metadata_broker).is_silent = false;
        cluster.request_counts.clear();
        cluster.run(2_000);
    }
}

#[test]
fn change_after_an_idle_time_moves_to_another_broker_when_the_first_is_silent() {
    let mut cluster = started();
    cluster.run(2_000);
    cluster.broker(1).is_silent = true;
    cluster.scene.ask(AdminRequest::call(TopicDelete::of("t")));
    cluster.run(1_500);
    let deleted = AdminAnswer::TopicDelete(TopicDeleteReply { id: crate::TopicId(1) });
    assert_eq!(cluster.scene.reports(), [Report::Answered(Ok(AdminReply::Call(deleted)))]);
    assert_eq!([1, 2, 3].map(|id| cluster.count(id, FrameKind::TopicDelete)), [0, 1, 0]);
}

#[test]
fn offset_requests_without_a_leader_refresh_metadata_with_backoff() {
    let mut cluster = started();
    cluster.truth = View { leader: 0, epoch: 10 };
    cluster.update_all_views();
    for _ in 0..3 {
        cluster.scene.ask(AdminRequest::Offsets {
            topic: "t".into(),
            partition: 0,
            at: Position::End,
        });
    }
    cluster.request_counts.clear();
    cluster.run(1_000);
    assert_eq!(cluster.scene.reports(), []);
    let requests: usize = (1..=3).map(|id| cluster.count(id, FrameKind::TopicDescribe)).sum();
    assert!((2..40).contains(&requests), "{requests} times in a second");
}

#[test]
fn records_fail_with_the_lost_quorum_and_not_with_its_symptoms() {
    // The leader is among the dead, or it survives and steps down.
    for (dead, survivor) in [([1, 2], 3), ([2, 3], 1)] {
        let mut cluster = started();
        cluster.drops_acks = true;
        send(&mut cluster, 2);
        cluster.run(3);
        dead.into_iter().for_each(|broker| cluster.kill(broker));
        cluster.elect_and_tell(0, &[survivor]);
        cluster.cut(survivor);
        cluster.describe_error = Some(ErrorCode::NoQuorum);
        cluster.run(100);
        cluster.scene.send("new", None, "r3", QuorumDurable, 3).unwrap();
        cluster.run(35_000);
        let mut outcomes = Vec::new();
        for report in cluster.scene.reports() {
            let Report::Failed { error: error @ Error::QuorumLost { .. }, tokens } = report else {
                panic!("{report:?}")
            };
            let text = error.to_string();
            assert!(
                text.starts_with("the quorum is lost") && !text.contains("advertise"),
                "{text}"
            );
            outcomes.push((tokens[0], error.is_definite()));
        }
        outcomes.sort_unstable();
        assert_eq!(outcomes, [(2, false), (3, true)]);
    }
}

#[test]
fn only_a_leader_that_has_never_answered_is_suspected_of_a_wrong_address() {
    for has_answered in [true, false] {
        let mut cluster = if has_answered { started() } else { ThreeBrokers::new(|_| {}) };
        cluster.kill(1);
        cluster.run(5);
        send(&mut cluster, 2);
        cluster.run(35_000);
        let reports = cluster.scene.reports();
        let [Report::Failed { error, .. }] = &reports[..] else { panic!("{reports:?}") };
        assert_eq!(error.to_string().contains("`cluster.advertise`"), !has_answered, "{error}");
    }
}

#[test]
fn unknown_topic_is_believed_at_once() {
    let mut cluster = ThreeBrokers::new(|config| config.addresses = vec![address(2)]);
    cluster.describe_error = Some(ErrorCode::UnknownTopic);
    send(&mut cluster, 1);
    cluster.run(5);
    assert_unknown_topic(&mut cluster);
}

#[test]
fn record_sent_before_its_topic_is_denied_has_an_unknown_outcome() {
    let mut cluster = started();
    cluster.drops_acks = true;
    send(&mut cluster, 2);
    cluster.run(3);
    assert_eq!(cluster.values(), named(1..=2), "appended, but not acknowledged");
    // The leader is lost permanently, and the remaining brokers do not know the topic.
    cluster.kill(1);
    cluster.describe_error = Some(ErrorCode::UnknownTopic);
    send(&mut cluster, 3);
    cluster.run(2_000);
    let mut reports = cluster.scene.reports();
    reports.sort_by_key(|report| matches!(report, Report::Failed { tokens, .. } if tokens[0] == 3));
    let [Report::Failed { error: doubt, tokens: first }, Report::Failed { error, tokens }] =
        &reports[..]
    else {
        panic!("{reports:?}")
    };
    assert_eq!((first, tokens), (&vec![2], &vec![3]));
    assert!(!doubt.is_definite(), "{doubt}");
    assert_eq!(*error, Error::UnknownTopic("t".into()));
}

#[test]
fn refusal_by_a_former_leader_is_retried_with_mixed_levels() {
    let mut cluster = started();
    cluster.elect_and_tell(2, &[1]);
    for token in 2..=7 {
        let level = if token % 2 == 0 { QuorumDurable } else { Unanswered };
        cluster.scene.send("t", Some(0), &format!("r{token}"), level, token).unwrap();
    }
    cluster.run(50);
    cluster.update_all_views();
    cluster.run(1_100);
    let reports = cluster.scene.reports();
    let delivered = |report: &Report| matches!(report, Report::Delivered { .. });
    assert!(reports.iter().all(delivered), "{reports:?}");
    assert_eq!(cluster.values(), named(1..=7));
}

#[test]
fn record_lost_with_its_leader_does_not_block_later_ones() {
    let mut cluster = started();
    cluster.scene.send("t", Some(0), "r2", LeaderMemory, 2).unwrap();
    cluster.run(3);
    assert_eq!(cluster.scene.reports(), delivered(2..=2), "only the leader has the record");
    cluster.drops_acks = true;
    (3..=4).for_each(|token| send(&mut cluster, token));
    cluster.run(3);
    cluster.drops_acks = false;
    // The next leader lacks r2 and everything after it.
    cluster.log.truncate(1);
    cluster.kill(1);
    cluster.elect_and_tell(2, &[2, 3]);
    send(&mut cluster, 5);
    cluster.run(1_100);
    let at =
        |base, token| Report::Delivered { partition: 0, base: Some(base), tokens: vec![token] };
    assert_eq!(cluster.scene.reports(), [at(1, 3), at(2, 4), at(3, 5)]);
    assert_eq!(cluster.values(), ["r1", "r3", "r4", "r5"]);
    assert_eq!(cluster.scene.engine.counters().producer_epochs, 1);
}

/// Random elections, stale views, silent brokers and crashes, after which all brokers recover. Each record must then
/// have been reported once, acknowledged records must be in the log once and in order, and definitely failed records
/// must not be in it.
#[test]
fn random_failovers_append_each_acknowledged_record_once_and_in_order() {
    let (mut moved, mut failed, mut told_all) = (0, 0, 0);
    for seed in 0..300 {
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let mut cluster =
            ThreeBrokers::new(|config| config.producer.delivery_nanos_max = 3_000_000_000);
        let mut token = 0;
        for _ in 0..60 {
            match random.below(12) {
                0..=4 => {
                    for _ in 0..=random.below(4) {
                        token += 1;
                        send(&mut cluster, token);
                    }
                }
                5 => {
                    cluster.elect(random.below(4) as u32);
                    moved += 1;
                }
                6 => cluster.update_view(1 + random.below(3) as u32),
                7 => cluster.kill(1 + random.below(3) as u32),
                8 => cluster.broker(1 + random.below(3) as u32).is_down = false,
                9 => {
                    let id = 1 + random.below(3) as u32;
                    // Requests to the silent broker are lost together with its connections.
                    cluster.cut(id);
                    cluster.broker(id).is_silent ^= true;
                }
                10 => cluster.cut(1 + random.below(3) as u32),
                _ => {
                    (1..=3).for_each(|id| cluster.cut(id));
                    cluster.drops_acks ^= true;
                }
            }
            let width = random.below(10);
            let ms = random.below(1 << width);
            cluster.run(ms);
        }
        cluster.drops_acks = false;
        for id in 1..=3 {
            cluster.cut(id);
            cluster.broker(id).is_down = false;
            cluster.broker(id).is_silent = false;
        }
        cluster.elect_and_tell(1 + random.below(3) as u32, &[1, 2, 3]);
        // Earlier batches are either delivered or expire.
        cluster.run(4_000);
        token += 1;
        send(&mut cluster, token);
        cluster.run(2_000);
        let appended = cluster.values();
        let mut once = appended.clone();
        once.sort_unstable();
        once.dedup();
        assert_eq!(once.len(), appended.len(), "a record was appended twice: {appended:?}");
        let mut seen = Vec::new();
        let mut last_base = None;
        for report in cluster.scene.reports() {
            match report {
                Report::Delivered { base, tokens, .. } => {
                    assert!(base > last_base, "out of order: {base:?} after {last_base:?}");
                    last_base = base;
                    for (at, token) in tokens.iter().enumerate() {
                        let place = base.unwrap() as usize + at;
                        assert_eq!(appended.get(place), Some(&format!("r{token}")));
                    }
                    seen.extend(tokens);
                }
                Report::Failed { error, tokens } => {
                    failed += tokens.len();
                    for token in tokens.iter().filter(|_| error.is_definite()) {
                        assert!(
                            !appended.contains(&format!("r{token}")),
                            "{error}: r{token} was appended"
                        );
                    }
                    seen.extend(tokens);
                }
                report => panic!("{report:?}"),
            }
        }
        seen.sort_unstable();
        assert_eq!(seen, (1..=token).collect::<Vec<_>>());
        assert!(
            appended.contains(&format!("r{token}")),
            "the last record was sent to a healthy cluster"
        );
        assert_eq!(cluster.scene.engine.memory_used(), 0);
        assert_eq!(cluster.scene.engine.counters().protocol_errors, 0);
        told_all += seen.len();
    }
    // The run must have covered elections, failures and deliveries.
    assert!(moved > 500 && failed > 100 && told_all > 10_000, "{moved} {failed} {told_all}");
}

#[test]
fn consumer_that_asks_a_removed_broker_goes_on_at_the_new_leader() {
    let mut cluster = ThreeBrokers::new(|_| {});
    let consumer = cluster.scene.consume(ConsumerConfig::default(), [0], 0);
    cluster.run(20);
    cluster.elect_and_tell(2, &[1, 2, 3]);
    let waiting = cluster.fetches.pop().expect("a fetch at broker 1");
    cluster.scene.refuse(&waiting, ErrorCode::BrokerRemoved, 0);
    send(&mut cluster, 1);
    cluster.run(500);
    assert_eq!(values(take(&mut cluster.scene, consumer)), [(0, "r1".to_owned())]);
}
