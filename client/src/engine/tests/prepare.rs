//! Connecting to a topic's leaders before its first record.

use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::TopicDescribeReply;

use super::peer::*;
use crate::Durability::QuorumDurable;
use crate::engine::{AdminReply, AdminRequest};

#[test]
fn first_record_of_each_partition_is_sent_at_once_after_prepare() {
    let mut scene = Scene::new(config());
    scene.ask(AdminRequest::Prepare { topic: "t".into(), partition: 0 });
    let describe = scene.handshake().remove(0);
    scene.answer(&describe, &TopicDescribeReply { topic: topic("t", &[0, 1, 2, 3]) });
    assert_eq!((scene.open_links().len(), scene.reports()), (4, vec![]));

    for ping in scene.handshake() {
        scene.pong(&ping);
    }
    assert_eq!(scene.reports(), [Report::Answered(Ok(AdminReply::Done))]);

    for partition in 0..4 {
        scene.send("t", Some(partition), "first", QuorumDurable, 1).unwrap();
        let [request] = scene.requests().try_into().unwrap();
        assert_eq!(request.header.kind, FrameKind::Produce);
    }
}
