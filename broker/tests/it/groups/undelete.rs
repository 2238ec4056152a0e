//! Clients that keep running while their topic is deleted and undeleted.

use corelog_kafka::message::{FetchRequest, FetchRequestPartition, FetchRequestTopic};

use super::*;
use crate::kafka_nodes::ask;

impl Host {
    fn delete(&self, name: &str) -> corelog::TopicId {
        let id = self.admin().describe_topic(name).unwrap().id;
        self.admin().delete_topic(name).unwrap();
        id
    }

    fn end_of(&self, topic: &str) -> u64 {
        self.admin().offsets(topic, 0, Position::End).unwrap().committed_end.0
    }
}

#[test]
fn members_continue_at_their_committed_offsets() {
    for config in [GroupConfig::new("g", ["t"]), GroupConfig::matching("g", "t.*")] {
        let Some(host) = Host::start(1) else { return };
        host.send("t", 0, 1);
        let mut member = host.client.join(config.assume_done_on_next_recv()).unwrap();
        assert_eq!(next(&mut member), (0, 0));
        member.commit().wait().unwrap();

        let id = host.delete("t");
        until(|| {
            // A member that names the topic reports that it is missing, sooner or later.
            match member.recv_blocking(Duration::ZERO) {
                Ok(record) => assert!(record.is_none()),
                Err(failed) => assert!(matches!(failed.error, Error::UnknownTopic(_)), "{failed}"),
            }
            member.assignment().is_empty()
        });
        assert!(host.committed().is_empty());

        host.admin().undelete_topic(id, "t").unwrap();
        host.send("t", 0, 1);
        // A member that names the topic may first report that it was missing.
        let record = eventually(PATIENCE, || member.recv_blocking(PATIENCE)).unwrap();
        assert_eq!(record.offset().0, 1);
    }
}

#[test]
fn pattern_follows_the_new_name() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    let join = |group, pattern| {
        host.client.join(GroupConfig::matching(group, pattern).assume_done_on_next_recv())
    };
    let (mut by_old, mut by_new) = (join("old", "t").unwrap(), join("new", "saved").unwrap());
    assert_eq!(next(&mut by_old), (0, 0));

    let id = host.delete("t");
    host.admin().undelete_topic(id, "saved").unwrap();
    assert_eq!(next(&mut by_new), (0, 0));
    until(|| idle(&mut by_old) == 0);
}

#[test]
fn idle_producer_writes_to_the_topic_that_has_the_name_now() {
    let Some(host) = Host::start(1) else { return };
    let idle = Client::builder().address(host.config.listen).connect().unwrap();
    let send = || idle.producer().send(&Record::to("t")).unwrap().wait().unwrap();
    send();

    let old = host.delete("t");
    host.admin().create_topic("t", 1).unwrap();
    host.admin().undelete_topic(old, "saved").unwrap();
    send();
    assert_eq!((host.end_of("saved"), host.end_of("t")), (1, 1));

    // The name returns to the topic with the lower id.
    host.delete("t");
    host.delete("saved");
    host.admin().undelete_topic(old, "t").unwrap();
    send();
    assert_eq!(host.end_of("t"), 2);
}

#[test]
fn swap_under_a_kafka_consumer_without_a_group_needs_force() {
    let Some(host) = Host::start(1) else { return };
    let (admin, kafka) = (host.admin(), host.broker.as_ref().unwrap().kafka_addresses()[0]);
    let old = host.delete("t");
    admin.create_topic("t", 1).unwrap();
    let partitions = vec![FetchRequestPartition::default()];
    let topics = vec![FetchRequestTopic { topic: "t".into(), partitions, ..Default::default() }];
    ask(kafka, &FetchRequest { topics, ..Default::default() }, 11).unwrap();
    // The leader's report is committed before this later change.
    admin.create_topic("later", 1).unwrap();
    host.delete("t");

    let refusal = admin.undelete_topic(old, "t").unwrap_err();
    assert!(refusal.to_string().contains("with `--force`"), "{refusal}");
    assert_eq!(admin.force_undelete_topic(old, "t").unwrap().id, old);
}
