//! The log lines about administrative changes.

use corelog::cluster::Operation;
use corelog::group::ResetTo;
use corelog::queue::{QueueConfig, QueueStart};
use corelog::{Offset, Position, TopicChanges};
use corelog_protocol::ids::BrokerId;

use crate::cluster::{Broker, prepared, start};
use crate::until;

fn admin_lines(brokers: &[Broker]) -> String {
    let logs: String = brokers.iter().map(Broker::log).collect();
    let lines: Vec<_> = logs.lines().filter(|line| line.contains(" INFO admin: ")).collect();
    lines.join("\n")
}

/// Only one broker is the controller, so the other two forward their topic changes.
#[test]
fn each_change_is_logged_with_origin_and_outcome_whichever_broker_executes_it() {
    let mut brokers = prepared::<3>();
    let admin = start(&mut brokers).admin();
    for (number, broker) in brokers.iter().enumerate() {
        broker.json(&["topic", "create", &format!("t{number}")]);
        until(
            || admin_lines(std::slice::from_ref(broker)),
            |it| it.contains(&format!("create topic \"t{number}\"")),
        );
    }
    admin.create_topic("t0", 1).unwrap_err();
    admin
        .alter_topic(
            "t0",
            TopicChanges { retention_ms: Some(7_777_777), ..TopicChanges::default() },
        )
        .unwrap();
    admin.delete_records("orders", 1, Offset(1)).unwrap();
    let plan = admin.plan_reset("a\nb", "t0", ResetTo::Position(Position::End)).unwrap();
    admin.reset_group("a\nb", &plan).unwrap();
    admin.delete_group("a\nb").unwrap();
    for _ in 0..3 {
        admin.create_queue(&QueueConfig::new("t0"), QueueStart::Beginning).unwrap();
    }
    admin.alter_queue(&QueueConfig::new("t0")).unwrap();
    admin.delete_queue("t0", "default").unwrap();
    admin.pause_cleaner(true).unwrap();
    admin.space().unwrap();
    admin.delete_topic("t1").unwrap();
    admin.operate(&Operation::Undrain { broker: BrokerId(2) }).unwrap();

    for (change, outcome) in [
        (r#"create topic "t0""#, "done"),
        (r#"create topic "t0""#, "refused"),
        ("7777777", "done"),
        (r#"trim topic "orders" before="1" partition="1""#, "done"),
        (r#"reset group "a\nb" offsets="t0/0 to offset 0""#, "done"),
        (r#"delete group "a\nb""#, "done"),
        (r#"create queue "default""#, "done"),
        (r#"alter queue "default""#, "done"),
        (r#"delete queue "default""#, "done"),
        ("the cleaner", "done"),
        (r#"delete topic "t1""#, "done"),
        ("undrain broker", "begun"),
    ] {
        let is_wanted = |line: &&str| {
            line.contains(change)
                && line.contains(" client=127.0.0.1:")
                && line.contains(&format!("outcome=\"{outcome}\""))
        };
        let lines = until(|| admin_lines(&brokers), |it| it.lines().any(|line| is_wanted(&line)));
        assert_eq!(lines.lines().filter(is_wanted).count(), 1, "{change}:\n{lines}");
    }
}
