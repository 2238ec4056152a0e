//! Tests leases across failovers, lost replies and worker crashes.

use super::*;
use crate::journal::JournalRecord;

#[test]
fn forged_lease_of_many_offsets_is_not_decoded() {
    let lease = record::Lease {
        id: 1,
        worker: None,
        fetch: Default::default(),
        length_ms: 1,
        is_isolated: false,
    };
    let decodes = |end| {
        let ranges = vec![Offset(0)..Offset(1), Offset(1)..Offset(end)];
        Record::decode(&Record::Granted { lease, ranges }.encode()).is_ok()
    };
    assert_eq!([1_000, 1_001, 1 << 60, 0].map(decodes), [true, false, false, false]);
}

/// Neither a failover nor a lost reply counts as a delivery, so the jobs survive a delivery limit of one.
#[test]
fn lease_and_its_answer_survive_failovers_and_a_lost_reply_does_not_count() {
    let mut rig = Rig::new(QueueSettings { deliveries_max: 1, ..QueueSettings::default() });
    rig.send(&[(None, 0); 2]);
    let (held, lost) = (rig.fetch(worker(7, 0), 1), rig.fetch(worker(7, 1), 1));
    for _ in 0..3 {
        rig.pass(29_000);
        rig.fail_over();
        assert_eq!(rig.lease(), None);
    }
    rig.queue.on_replies_lost(&mut rig.world.cx(), 7, 1..2);
    assert_eq!(ids(&rig.fetch(worker(7, 2), 2)), ids(&lost));
    assert_eq!(rig.ack(0, held.id, AckAction::Accept), None);
    rig.fail_over();
    assert_eq!(rig.ack(0, held.id, AckAction::Accept), Some(LeaseEnd::Answered));
    assert_eq!(rig.ack(0, held.id + 1_000, AckAction::Accept), Some(LeaseEnd::Unknown));
}

#[test]
fn renewal_beyond_the_lease_time_survives_a_failover() {
    let mut rig = Rig::new(QueueSettings::default());
    rig.send(&[(None, 0)]);
    rig.lease();
    let (lease, action) = (rig.lease_id, AckAction::Renew);
    let renewal = QueueAck { lease, count: 1, action, time_ms: 90_000, ..QueueAck::default() };
    rig.queue.acknowledge(&mut rig.world.cx(), None, &[renewal]);
    rig.fail_over();
    rig.pass(89_999);
    assert_eq!(rig.lease(), None);
    rig.pass(1);
    assert_eq!(rig.lease(), Some((0, 2)));
    assert_eq!(rig.ack(0, lease, AckAction::Accept), Some(LeaseEnd::Expired));
}

#[test]
fn forgotten_revocation_is_not_taken_for_an_answer() {
    let mut rig = Rig::new(QueueSettings { deliveries_max: 0, ..QueueSettings::default() });
    rig.send(&[(None, 0)]);
    let first = rig.fetch(Fetcher::default(), 1);
    for _ in 0..300 {
        rig.pass(30_000);
        assert!(rig.lease().is_some());
    }
    assert_eq!(rig.ack(0, first.id, AckAction::Accept), Some(LeaseEnd::Unknown));
}

/// Each worker takes every record it is offered, and dies at offset 4.
#[test]
fn only_the_record_that_kills_its_workers_is_rejected() {
    for deliveries_max in [1, 2, 5] {
        let dead_letter_topic = "dead".into();
        let mut rig =
            Rig::new(QueueSettings { deliveries_max, dead_letter_topic, ..Default::default() });
        rig.send(&[(None, 0); 10]);
        for id in 1..20 {
            let grant = rig.fetch(worker(id, 0), 10);
            for (offset, _) in ids(&grant).into_iter().take_while(|(offset, _)| *offset != 4) {
                rig.ack(offset, grant.id, AckAction::Accept);
            }
            rig.queue.on_worker_gone(&mut rig.world.cx(), id);
            rig.fail_over();
        }
        assert_eq!((rig.status().accepted, rig.dead_letters), (9, [4].into()));
    }
}

#[test]
fn worker_with_an_isolated_record_gets_fresh_records_but_no_second_isolated_one() {
    let mut rig = Rig::new(QueueSettings { deliveries_max: 1, ..QueueSettings::default() });
    rig.send(&[(None, 0); 3]);
    rig.fetch(worker(1, 0), 2);
    rig.queue.on_worker_gone(&mut rig.world.cx(), 1);
    let isolated = rig.fetch(worker(2, 0), 10);
    assert_eq!((ids(&isolated), isolated.is_isolated), (vec![(0, 1)], true));
    assert_eq!(ids(&rig.fetch(Fetcher { holds_isolated: true, ..worker(2, 1) }, 10)), [(2, 1)]);
    assert_eq!(ids(&rig.fetch(worker(3, 0), 10)), [(1, 1)]);
}
