//! Tests the timing of the health checks in virtual time. `tests/health` produces each condition on real brokers.

mod bucket;
mod shares;

use std::sync::Arc;

use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_controller::admission::AdmissionWait;
use corelog_controller::boot::boot_command;
use corelog_controller::view::View;
use corelog_controller::{BrokerRecord, Command, State, TopicSettings};
use corelog_protocol::ids::{BrokerId, LaneId, Lsn, Offset};
use corelog_protocol::message::{CleanupPolicy, HealingState, HealingStatus};
use corelog_protocol::pool::Pool;

use super::observation::{ClusterFacts, Follower, Observation};
use super::report::{BrokerReport, Disk, Fault, Membership, SlowCause};
use super::{Evaluator, Reporter};
use crate::activity::{Backlog, ShardTotals};

/// A cluster with one lane per broker and ten topics, as broker 1 sees it.
struct Rig {
    facts: ClusterFacts,
    /// Each broker's report. Brokers past the end of the list send none.
    reports: Vec<BrokerReport>,
    evaluator: Evaluator,
    changes: usize,
}

impl Rig {
    fn new(brokers: u32, replicas: usize) -> Self {
        let (mut state, ids) = (State::default(), (1..=brokers).map(BrokerId).collect::<Vec<_>>());
        for &id in &ids {
            state.apply(&Command::BrokerRegister { record: BrokerRecord::for_test(id, 1) });
        }
        state.apply(&boot_command(&state.brokers().collect::<Vec<_>>(), 1, replicas));
        for number in 0..10 {
            state.apply(
                &state.topic_create(&format!("t{number}"), TopicSettings::unlimited(1)).unwrap(),
            );
        }
        let (membership, served) = (Membership::Member, (1..=brokers).map(LaneId).collect());
        let reports =
            vec![BrokerReport { membership, served, ..BrokerReport::default() }; ids.len()];
        let facts = ClusterFacts {
            now: Now { monotonic: Monotonic(0), wall: Wall(0) },
            me: ids[0],
            bucket_url: String::new(),
            own_record: BrokerRecord::for_test(ids[0], 1),
            view: Arc::new(View::new(ids[0], state, 0, Vec::new())),
            membership,
            brokers: ids.iter().map(|id| (*id, None)).collect(),
            linked: ids[1..].to_vec(),
            down: Vec::new(),
            rejection: None,
            waiting_empty: Vec::new(),
            voters: ids,
            knows_controller: true,
            healing: None,
            directories: vec!["/data".into()],
            replicas_wanted: replicas as u8,
            reports: Vec::new(),
        };
        let mut rig = Self { facts, reports, evaluator: Evaluator::new(Nanos(0)), changes: 0 };
        assert_eq!(rig.after(1), "");
        rig
    }

    fn pass(&mut self, seconds: u64) {
        self.facts.now.monotonic = self.facts.now.monotonic + Nanos::from_secs(seconds);
    }

    /// Runs one evaluation per second, and returns the conditions.
    fn after(&mut self, seconds: u64) -> String {
        let others = (2..).map(BrokerId).zip(&self.reports[1..]);
        self.facts.reports = others.map(|(id, it)| (id, (Wall(0), it.encode()))).collect();
        for _ in 0..seconds {
            self.pass(1);
            self.changes += self.evaluator.evaluate(&self.facts, self.reports[0].clone()).len();
        }
        self.evaluator
            .reply()
            .findings
            .into_iter()
            .map(|it| it.condition)
            .collect::<Vec<_>>()
            .join(" ")
    }
}

#[test]
fn lost_link_is_found_in_the_next_evaluation_and_its_replicas_after_ten_seconds() {
    let mut rig = Rig::new(3, 3);
    rig.facts.linked.pop();
    assert_eq!(rig.after(1), "broker_unreachable quorum_at_risk");
    assert_eq!(rig.after(9), "broker_unreachable quorum_at_risk");
    assert_eq!(rig.after(1), "broker_unreachable quorum_at_risk replica_missing");
    assert!(rig.evaluator.reply().findings[2].summary.ends_with("(topics t0, t1, t2 and 7 more)"));
    rig.facts.linked.push(BrokerId(3));
    assert_eq!(rig.after(1), "");
    assert_eq!(rig.changes, 6);
}

#[test]
fn old_data_names_the_broker_that_it_waits_for() {
    let mut state = State::default();
    let record = |id| BrokerRecord::for_test(BrokerId(id), 1);
    for record in [record(1), record(2), BrokerRecord { cluster_version: 4, ..record(3) }] {
        state.apply(&Command::BrokerRegister { record });
    }
    state.apply(&boot_command(&state.brokers().collect::<Vec<_>>(), 1, 3));
    let mut rig = Rig::new(3, 3);
    rig.facts.view = Arc::new(View::new(BrokerId(1), state, 0, Vec::new()));
    rig.facts.linked.pop();

    assert_eq!(rig.after(20), "quorum_lost");
    let finding = &rig.evaluator.reply().findings[0];
    assert!(finding.summary.contains("until broker 3"), "{}", finding.summary);
    assert!(finding.advice.contains("corelogd recover"), "{}", finding.advice);
}

#[test]
fn slow_broker_is_named_with_its_cause_before_its_flapping() {
    let mut rig = Rig::new(3, 3);
    let flapping = Fault::BrokerFlapping { broker: BrokerId(3), failures: 2, wait_seconds: 15 };
    rig.reports[1].faults = vec![flapping.clone()];
    rig.reports[2].faults = vec![
        flapping,
        Fault::BrokerSlow { cause: SlowCause::Disk, delay_us: 180_000, majority_delay_us: 200 },
    ];
    assert_eq!(rig.after(1), "broker_slow broker_flapping");
    let summary = &rig.evaluator.reply().findings[0].summary;
    assert!(summary.starts_with("broker 3 "), "{summary}");
    assert!(summary.contains("disk takes 180 ms per write, compared with 0.2 ms"), "{summary}");
}

#[test]
fn advised_detect_ms_suits_the_longest_round_trip() {
    let mut rig = Rig::new(3, 3);
    for (report, round_trip_ms) in rig.reports[1..].iter_mut().zip([301, 180]) {
        report.faults =
            vec![Fault::DetectTooShort { broker: BrokerId(1), round_trip_ms, detect_ms: 500 }];
    }
    assert_eq!(rig.after(1), "detect_too_short");
    let advice = &rig.evaluator.reply().findings[0].advice;
    assert!(advice.contains("`cluster.detect_ms = 1600`"), "{advice}");
}

#[test]
fn healing_is_a_finding_only_if_it_needs_an_operator() {
    let mut rig = Rig::new(4, 3);
    let mut after = |state, replicas_lost| {
        rig.reports[1].healing = Some(HealingStatus { state, replicas_lost, wait_ms: 0 });
        rig.after(1)
    };
    assert_eq!(after(HealingState::Paused, 0), "");
    assert_eq!(after(HealingState::Paused, 2), "healing_stopped");
    assert_eq!(after(HealingState::Rebuilding, 2), "");
    assert_eq!(after(HealingState::TooManyAbsent, 0), "healing_stopped");
    assert_eq!(after(HealingState::NoRoom, 2), "healing_stopped");

    after(HealingState::Rebuilding, 2);
    rig.facts.linked.pop();
    rig.after(1);
    let advice = &rig.evaluator.reply().findings[0].advice;
    assert!(advice.contains("healing is rebuilding the lost replicas now"), "{advice}");
}

#[test]
fn hot_partitions_that_share_a_lane_are_named_and_are_no_finding() {
    // Topics t0 and t3 are in lane 1, and t1 is in lane 2.
    let remark = |hot: &[(&str, u64)]| {
        let mut rig = Rig::new(3, 3);
        let state = rig.facts.view.state().clone();
        let traffic = hot.iter().map(|&(name, requests)| {
            let (partition, _) = state.topic(name).unwrap().partitions().next().unwrap();
            (partition, corelog_replica::Traffic { requests, ..Default::default() })
        });
        let traffic: Vec<_> = traffic.collect();
        let mut reporter = Reporter::new(0);
        for _ in 0..6 {
            let observation = Observation { traffic: traffic.clone(), ..Observation::default() };
            rig.reports[1].busy_lanes = reporter.report(&rig.facts, vec![observation]).busy_lanes;
            rig.reports.iter_mut().for_each(|report| report.busy_percent = vec![0]);
            assert_eq!(rig.after(1), "");
        }
        rig.evaluator.reply().uneven_load
    };
    let shared = remark(&[("t0", 100), ("t3", 200)]);
    assert!(shared.contains("t3/0 and t0/0 share lane 1, so one of 3 cores has 100 %"), "{shared}");
    assert!(shared.contains("`corelog topic move t0 --partition 0 --to-lane "), "{shared}");
    assert_eq!(remark(&[("t0", 100), ("t1", 200)]), "");
    assert_eq!(remark(&[("t0", 1_000), ("t3", 50)]), "", "one partition has the load");
    assert_eq!(remark(&[("t0", 100), ("t3", 100), ("t1", 200), ("t2", 200)]), "", "it is level");
    assert_eq!(remark(&[("t0", 5), ("t3", 5)]), "", "it is idle");
}

#[test]
fn dead_disk_of_a_running_broker_has_one_cure() {
    let mut rig = Rig::new(3, 3);
    rig.reports[2].disks.push(Disk {
        path: "/data".into(),
        free_bytes: 1 << 40,
        ..Disk::default()
    });
    rig.reports[2].faults.push(Fault::LogFailed { lane: LaneId(1), directory: 0 });
    rig.reports[0].faults.push(Fault::FollowerSilent { lane: LaneId(1), broker: BrokerId(3) });
    assert_eq!(rig.after(20), "directory_failed quorum_at_risk");

    let advice = &rig.evaluator.reply().findings[1].advice;
    assert_eq!(advice, "repair the failed disk of broker 3 before you stop another broker");
}

#[test]
fn account_near_its_share_of_the_partitions_is_named() {
    let mut rig = Rig::new(1, 1);
    let mut state = rig.facts.view.state().clone();
    for number in 0..12 {
        assert_eq!(rig.after(1), "");
        let command =
            state.topic_create(&format!("wide{number}"), TopicSettings::unlimited(10_000)).unwrap();
        let account = corelog_base::account::Account::of_client([10, 0, 0, 1].into(), "shop");
        state.apply(&Command::Charged { account, command: Box::new(command) });
        rig.facts.view = Arc::new(View::new(rig.facts.me, state.clone(), 0, Vec::new()));
    }
    assert_eq!(rig.after(1), "share_nearly_full");
    assert!(
        rig.evaluator.reply().findings[0]
            .summary
            .contains(r#""shop@10.0.0.1" has 120000 partitions"#)
    );
}

#[test]
fn effect_of_one_failure_depends_on_the_number_of_replicas() {
    for (replicas, conditions) in [(5, "broker_unreachable"), (1, "quorum_lost broker_unreachable")]
    {
        let mut rig = Rig::new(5, replicas);
        rig.facts.linked.pop();
        assert_eq!(rig.after(1), conditions);
        assert_eq!(rig.evaluator.unready(), None);
    }
}

#[test]
fn broker_without_contact_claims_a_lost_quorum_only_if_the_silent_ones_are_no_majority() {
    let mut rig = Rig::new(3, 3);
    (rig.facts.linked, rig.facts.knows_controller) = (Vec::new(), false);
    (rig.facts.membership, rig.reports[0].membership) =
        (Membership::OutOfDate, Membership::OutOfDate);
    assert_eq!(rig.after(20), "broker_cut_off");
    assert!(rig.evaluator.unready().is_some());
    assert!(rig.evaluator.reply().peers.iter().all(|peer| !peer.is_reachable));
    for down in [2, 3] {
        rig.facts.down.push(BrokerId(down));
        assert!(rig.after(20).starts_with("quorum_lost quorum_lost broker_unreachable"));
        assert!(rig.evaluator.unready().is_some());
    }
    let findings = rig.evaluator.reply().findings;
    assert!(findings.iter().all(|finding| !finding.advice.contains("remove")), "{findings:?}");
}

#[test]
fn empty_majority_is_named_with_its_reason_and_is_no_network_cut() {
    let mut rig = Rig::new(3, 3);
    rig.reports.truncate(1);
    rig.facts.linked.clear();
    rig.facts.waiting_empty =
        [2, 3].map(|id| (BrokerId(id), AdmissionWait::NoMetadataQuorum)).into();

    let conditions = rig.after(6);
    assert!(
        conditions.contains("quorum_lost") && !conditions.contains("broker_cut_off"),
        "{conditions}"
    );
    let findings = rig.evaluator.reply().findings;
    let waits = |finding: &&corelog_protocol::message::Finding| {
        finding.summary.contains("empty data directory, which waits because the metadata")
    };
    assert_eq!(findings.iter().filter(waits).count(), 2, "{findings:?}");
}

#[test]
fn empty_disk_beside_a_running_broker_is_reported_and_that_broker_stays_ready() {
    let mut rig = Rig::new(3, 3);
    rig.facts.waiting_empty = vec![(BrokerId(3), AdmissionWait::FormerRuns)];
    assert_eq!(rig.after(1), "broker_not_ready");
    assert_eq!(rig.evaluator.reply().findings[0].subject, "3/twin");
}

#[test]
fn copy_that_has_given_up_is_not_called_removed() {
    let mut rig = Rig::new(3, 3);
    rig.facts.membership = Membership::Removed;
    rig.reports[0].membership = Membership::Removed;
    rig.facts.rejection = Some((BrokerId(2), "an outdated copy".into()));
    assert_eq!(rig.after(1), "broker_not_ready");
    let finding = &rig.evaluator.reply().findings[0];
    assert!(finding.summary.contains("has given up"), "{finding:?}");
}

#[test]
fn new_disk_is_one_finding_and_counts_in_no_quorum_while_it_copies() {
    let mut rig = Rig::new(3, 3);
    rig.reports[2].faults = (1..=3).map(|lane| Fault::FirstCopy { lane: LaneId(lane) }).collect();
    assert_eq!(rig.after(1), "quorum_at_risk data_repairing");
}

#[test]
fn advice_for_a_lost_disk_is_an_empty_one_unless_there_is_a_spare_broker() {
    for (brokers, advice) in
        [(3, "start it with an empty data directory"), (4, "`corelog cluster remove 4`")]
    {
        let mut rig = Rig::new(brokers, 3);
        rig.facts.linked.pop();
        assert_eq!(rig.after(12), "broker_unreachable quorum_at_risk replica_missing");
        let findings = rig.evaluator.reply().findings;
        assert!(
            findings[0].advice.ends_with(advice) && findings[2].advice.ends_with(advice),
            "{findings:?}"
        );
    }
}

#[test]
fn broker_that_is_out_of_date_or_whose_disk_hangs_is_not_ready_and_the_cluster_keeps_its_quorum() {
    let mut rig = Rig::new(3, 3);
    rig.facts.knows_controller = false;
    (rig.facts.membership, rig.reports[0].membership) =
        (Membership::OutOfDate, Membership::OutOfDate);
    assert_eq!(rig.after(20), "broker_not_ready");
    assert!(rig.evaluator.unready().is_some_and(|reason| reason.contains("out of date")));

    let mut rig = Rig::new(3, 3);
    rig.reports[1].faults.push(Fault::FollowerBehind {
        lane: LaneId(1),
        broker: BrokerId(2),
        entries: 1,
    });
    assert_eq!((&*rig.after(1), rig.evaluator.unready()), ("replica_behind", None));
    rig.reports[0].faults.push(Fault::FollowerBehind {
        lane: LaneId(1),
        broker: BrokerId(1),
        entries: 1,
    });
    rig.after(1);
    assert!(rig.evaluator.unready().is_some());
}

#[test]
fn restarted_broker_is_ready_once_it_has_caught_up_and_stays_ready_when_it_lags() {
    let mut rig = Rig::new(3, 3);
    rig.evaluator = Evaluator::new(Nanos(0));

    for (is_behind, is_ready) in [(true, false), (false, true), (true, true)] {
        let replica = (LaneId(2), BrokerId(1));
        rig.reports[1].out_of_sync = is_behind.then_some(replica).into_iter().collect();
        rig.after(1);
        assert_eq!(rig.evaluator.unready().is_none(), is_ready);
    }
}

#[test]
fn only_a_long_election_is_a_finding() {
    let mut rig = Rig::new(3, 3);
    rig.facts.knows_controller = false;
    assert_eq!(rig.after(5), "");
    assert_eq!(rig.after(1), "quorum_lost");
    assert!(rig.evaluator.unready().is_some());
}

#[test]
fn own_pause_does_not_count_as_silence_of_other_brokers() {
    let mut rig = Rig::new(3, 3);
    rig.reports.pop();
    rig.pass(60);
    assert_eq!(rig.after(1), "");
    assert_eq!(rig.after(2), "broker_unreachable quorum_at_risk");
}

#[test]
fn disk_at_the_threshold_does_not_flap_and_a_short_burst_is_no_finding() {
    let mut rig = Rig::new(3, 3);
    for (free_bytes, seconds_until_full, seconds, is_found) in [
        (110, None, 1, false),
        (99, None, 1, true),
        (110, None, 1, true),
        (500, Some(600), 120, false),
        (500, Some(600), 1, true),
    ] {
        rig.reports[1].disks = vec![Disk {
            path: "/data".into(),
            used_bytes: 1_000 - free_bytes,
            free_bytes,
            seconds_until_full,
            ..Disk::default()
        }];
        assert_eq!(rig.after(seconds) == "disk_nearly_full", is_found, "{free_bytes}");
    }
}

#[test]
fn follower_is_behind_by_age_of_entries_not_by_their_number() {
    for (lag_seconds, faults) in [(9, 0), (11, 1)] {
        let (mut rig, mut reporter, mut report) =
            (Rig::new(3, 3), Reporter::default(), BrokerReport::default());
        for second in 20..60 {
            let (leader_end, durable_end) =
                (Lsn(second << 20), Some(Lsn((second - lag_seconds) << 20)));
            let followers =
                vec![Follower { lane: LaneId(1), broker: BrokerId(2), leader_end, durable_end }];
            rig.pass(1);
            report = reporter
                .report(&rig.facts, vec![Observation { followers, ..Observation::default() }]);
        }
        assert_eq!(report.faults.len(), faults);
    }
}

#[test]
fn extreme_or_damaged_reports_cause_no_panic() {
    let mut rig = Rig::new(3, 3);
    let (report, max) = (&mut rig.reports[1], u64::MAX);
    report.wall_ms = 1 << 63;
    report.disks = vec![Disk {
        path: "\n".into(),
        used_bytes: max,
        live_bytes: max,
        free_bytes: max,
        reserve_bytes: max,
        seconds_until_full: Some(max),
    }];
    report.faults =
        vec![Fault::FollowerBehind { lane: LaneId(99), broker: BrokerId(99), entries: max }; 2];
    report.activity.shards = vec![ShardTotals { produce_buckets: vec![max], ..Default::default() }];
    report.activity.slowest = vec![Default::default()];
    report.activity.backlogs.groups = vec![("\n".into(), Backlog { records: max, seconds: max })];
    assert_eq!(BrokerReport::decode(&report.encode()).as_ref(), Ok(&*report));
    corelog_testkit::assert_rejects_damage(&report.encode(), BrokerReport::decode);
    assert_eq!(rig.after(6), "replica_behind clock_off");
}

#[test]
fn hung_disk_of_a_single_broker_is_a_finding() {
    let mut rig = Rig::new(1, 1);
    rig.reports[0].faults =
        vec![Fault::FollowerBehind { lane: LaneId(1), broker: BrokerId(1), entries: 1 }];
    assert_eq!(rig.after(1), "replica_behind");
    assert!(rig.evaluator.reply().findings[0].summary.contains("for its disk to fsync"));
}

#[test]
fn advice_for_a_loss_in_a_compacted_topic_saves_the_keys_before_the_trim() {
    let mut rig = Rig::new(3, 3);
    let mut settings = TopicSettings::unlimited(1);
    settings.cleanup.policy = CleanupPolicy::Compact;
    let mut state = rig.facts.view.state().clone();
    state.apply(&state.topic_create("prices", settings).unwrap());
    let (partition, _) = state.topic("prices").unwrap().partitions().next().unwrap();
    rig.facts.view = Arc::new(View::new(rig.facts.me, state, 0, Vec::new()));

    let lost = Fault::RecordsLost { partition, first: Offset(3), last: Offset(4) };
    rig.reports[0].faults = vec![lost];
    assert_eq!(rig.after(1), "data_lost");
    assert!(rig.evaluator.reply().findings[0].advice.contains("every key again"));
}

#[test]
fn lost_queue_state_is_a_finding_beside_lost_records() {
    let mut rig = Rig::new(3, 3);
    let (id, _) = rig.facts.view.state().topic("t0").unwrap().partitions().next().unwrap();
    let lost = |partition| Fault::RecordsLost { partition, first: Offset(0), last: Offset(0) };
    rig.reports[0].faults = vec![lost(id), lost(id.queue_state())];
    assert_eq!(rig.after(1), "data_lost data_lost");
    assert!(rig.evaluator.reply().findings[1].summary.contains("has lost queue state"));
}

#[test]
fn overlong_lists_are_rejected_and_never_sent() {
    let mut faults = vec![Fault::RecentlyRepaired; 5_000];
    faults.push(Fault::LogFull { directory: 0 });
    let overlong = BrokerReport { faults: faults.clone(), ..BrokerReport::default() };
    assert!(BrokerReport::decode(&overlong.encode()).is_err());
    let mut reporter = Reporter::new(0);
    let directories = (0..300).map(|number| format!("/{number}")).collect();
    let report = reporter.report(
        &ClusterFacts { directories, ..Rig::new(3, 3).facts },
        vec![Observation { faults, ..Observation::default() }],
    );
    assert_eq!(report.faults[0], Fault::LogFull { directory: 0 });
    assert_eq!(BrokerReport::decode(&report.encode()), Ok(report));
}

#[test]
fn certificate_warns_before_its_end_and_is_critical_on_its_last_day() {
    const DAY: u64 = 86_400;
    let mut rig = Rig::new(3, 3);
    for (life, left, conditions) in [
        (365 * DAY, 31 * DAY, ""),
        (365 * DAY, 30 * DAY, "certificate_expiring"),
        (90 * DAY, 19 * DAY, ""),
        (90 * DAY, 18 * DAY, "certificate_expiring"),
        (90 * DAY, DAY, "certificate_expired"),
        (DAY, DAY / 2, ""),
        (DAY, 0, "certificate_expired"),
    ] {
        rig.reports[1].faults =
            Fault::of_certificate("tls.certificate", life, left).into_iter().collect();
        assert_eq!(rig.after(1), conditions, "{left} of {life} seconds");
    }
    assert_eq!(
        rig.evaluator.reply().findings[0].summary,
        "a certificate in `tls.certificate` of broker 2 has expired"
    );
    rig.reports[1].faults = vec![Fault::KeysNotReloaded { problem: "own.pem is empty.".into() }];
    assert_eq!(rig.after(1), "keys_not_reloaded");
    // The text must also be correct if the very first fetch failed, in which case there are no earlier keys.
    assert_eq!(
        rig.evaluator.reply().findings[0].summary,
        "broker 2 has a problem with keys or certificates: own.pem is empty"
    );
    rig.reports[1].faults = vec![Fault::AuditDropped { dropped: 7, unstored: 0 }];
    assert_eq!(rig.after(1), "audit_dropped");
}

#[test]
fn pool_is_a_finding_while_a_broker_lacks_it_or_its_isolation_fails() {
    let mut rig = Rig::new(3, 3);
    let name = "fast".parse().unwrap();
    let register = |rig: &mut Rig, id, lanes: &[u32], disk| {
        let mut record = BrokerRecord::for_test(BrokerId(id), 2);
        record.options.pools.push(Pool {
            name,
            shards: 1,
            lanes: lanes.iter().copied().map(LaneId).collect(),
            disk,
        });
        let mut state = rig.facts.view.state().clone();
        state.apply(&Command::BrokerRegister { record });
        state.apply(&Command::LaneGive { lane: LaneId(2), pool: Some(name) });
        rig.facts.view = Arc::new(View::new(rig.facts.me, state, 0, Vec::new()));
        rig.after(1)
    };

    register(&mut rig, 1, &[2], None);
    assert_eq!(register(&mut rig, 2, &[2], None), "pool_missing");
    let summary = &rig.evaluator.reply().findings[0].summary;
    assert!(summary.starts_with("broker 3 runs lane 2 (topics t1, t4, t7)"), "{summary}");
    assert_eq!(register(&mut rig, 3, &[2, 99], None), "pool_missing");

    assert_eq!(register(&mut rig, 3, &[2], Some(1)), "");
    assert_eq!(rig.after(30), "pool_not_isolated");
    assert_eq!(register(&mut rig, 3, &[2], None), "");

    rig.reports[1].faults.push(Fault::PoolForwarded { pool: name });
    assert_eq!(rig.after(20), "");
    assert_eq!(rig.after(20), "pool_not_isolated");
}
