//! Records that a queue cannot deliver, because they are oversized or damaged.

use corelog_protocol::message::queue_headers::{ORIGIN, REASON, TRUNCATED};

use super::*;

#[test]
fn oversized_record_gets_a_dead_letter_with_its_origin_across_a_failover() {
    let mut rig =
        Rig::new(QueueSettings { dead_letter_topic: "t.dead".into(), ..Default::default() });
    rig.world.record_bytes = Some(1);
    rig.send(&[(None, 0)]);
    assert!(rig.step());
    rig.fail_over();
    assert!(rig.step());
    assert_eq!((rig.status().rejecting, rig.status().unreadable), (1, 0));

    let mut bytes = Vec::new();
    rig.queue.finish_rejections(&mut rig.world.cx(), |letter| {
        let copied;
        (bytes, copied) = letter.batch("t", corelog_protocol::ids::TopicId(1), 3, 5_000, 5_000);
        Some(copied)
    });
    let record = BatchView::parse(&bytes).unwrap().records().next().unwrap().unwrap();
    let letter = copy(Offset(0), &record);
    assert_eq!(letter.header(ORIGIN), Some("t/q/3/0"));
    assert_eq!(letter.header(TRUNCATED), Some("true"));
    assert!(letter.header(REASON).unwrap().starts_with("too large for a queue"));
    assert_eq!((rig.status().rejecting, rig.status().unreadable), (0, 1));
}

#[test]
fn rejected_record_whose_dead_letter_is_truncated_is_not_removed() {
    let mut rig =
        Rig::new(QueueSettings { dead_letter_topic: "t.dead".into(), ..Default::default() });
    rig.send(&[(None, 0)]);
    let held = rig.fetch(Fetcher::default(), 1);
    rig.ack(0, held.id, AckAction::Reject);
    assert!(rig.step(), "the record is read again");

    rig.queue.finish_rejections(&mut rig.world.cx(), |_| Some(Copied::Reference));
    rig.commit();
    assert_eq!((rig.status().rejecting, rig.status().unreadable), (0, 1));
    let start = Removal::default().advance_log_start(&rig.world.cx(), [&rig.queue].into_iter());
    assert_eq!(start.unwrap_or_default(), Offset(0));
}

#[test]
fn leader_with_less_memory_rejects_an_oversized_retry_and_keeps_a_lease() {
    let mut rig =
        Rig::new(QueueSettings { dead_letter_topic: "t.dead".into(), ..Default::default() });
    rig.send(&[(None, 0); 2]);
    let held = rig.fetch(Fetcher::default(), 2);
    rig.ack(0, held.id, AckAction::Return);

    rig.world.record_bytes = Some(1);
    rig.fail_over();
    assert!(rig.step());
    assert_eq!((rig.status().retrying, rig.status().rejecting), (0, 1));
    assert_eq!(rig.lease(), None);
    assert_eq!(rig.dead_letters, BTreeSet::from([0]));
    assert_eq!(rig.ack(1, held.id, AckAction::Accept), None);
}

#[test]
fn leased_record_holds_its_key_under_a_leader_for_which_it_is_oversized() {
    for (action, unreadable) in [(AckAction::Accept, 0), (AckAction::Return, 1)] {
        let mut rig = Rig::new(QueueSettings { order_by_key: true, ..QueueSettings::default() });
        // The header with the delay makes the first record one byte larger than the second.
        rig.send(&[(Some(1), 10), (Some(1), 0)]);
        rig.pass(1_000);
        let held = rig.fetch(Fetcher::default(), 2);
        assert_eq!(ids(&held), [(0, 1)]);

        rig.world.record_bytes = Some(held.records[0].heap_bytes() - 1);
        rig.fail_over();
        assert_eq!(rig.lease(), None);

        assert_eq!(rig.ack(0, held.id, action), None);
        assert_eq!(rig.lease(), Some((1, 1)));
        assert_eq!(rig.status().unreadable, unreadable);
    }
}

#[test]
fn record_that_was_skipped_as_unreadable_is_not_removed() {
    let mut rig = Rig::new(QueueSettings::default());
    rig.send(&[(None, 0); 4]);
    rig.queue.on_unreadable(&mut rig.world.cx(), Offset(1)..Offset(2));
    while let Some((offset, _)) = rig.lease() {
        rig.ack(offset, rig.lease_id, AckAction::Accept);
    }
    rig.commit();
    rig.state.clear();
    rig.queue.write_snapshot(&mut rig.world.journal);
    rig.fail_over();
    let (mut removal, queues) = (Removal::default(), || [&rig.queue].into_iter());
    assert_eq!(removal.advance_log_start(&rig.world.cx(), queues()), Some(Offset(1)));
    for _ in 0..2 {
        removal.remove_holes(&mut rig.world.cx(), corelog_base::io::time::Nanos(0), queues());
    }
    assert_eq!(removal.gone().ranges(), [Offset(0)..Offset(1), Offset(2)..Offset(4)]);
}
