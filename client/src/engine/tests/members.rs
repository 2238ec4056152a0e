//! A group member whose coordinator rejects it or is unreachable.

use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    GROUP_HOMES, GROUPS_TOPIC, GroupHeartbeatReply, GroupPartition, TopicDescribe,
    TopicDescribeReply,
};

use super::peer::{ClientRequest, Scene, config, topic};
use crate::engine::ConsumerId;
use crate::engine::group::{GroupConfig, GroupEvent, Member};
use crate::{Error, ErrorCode};

/// Returns a static member, and its join request.
fn joining() -> (Scene, ConsumerId, ClientRequest) {
    let mut scene = Scene::new(config());
    let mut settings = GroupConfig::new("g", ["t"]);
    settings.instance = Some("host-1".into());
    let id = scene.engine.join(scene.now, settings, &mut scene.effects).unwrap();
    scene.apply_effects();
    let join = group_request(&mut scene).unwrap();
    (scene, id, join)
}

/// Accepts connections and describes topics. Returns the request that the coordinator has received, if any.
fn group_request(scene: &mut Scene) -> Option<ClientRequest> {
    let mut found = None;
    for _ in 0..4 {
        for request in scene.handshake() {
            match request.header.kind {
                FrameKind::TopicDescribe => {
                    let name = TopicDescribe::decode(&request.control).unwrap().name;
                    let count = if name == GROUPS_TOPIC { GROUP_HOMES as usize } else { 1 };
                    let topic = topic(&name, &vec![0; count]);
                    scene.answer(&request, &TopicDescribeReply { topic });
                }
                FrameKind::GroupHeartbeat | FrameKind::GroupCommit => found = Some(request),
                _ => {}
            }
        }
    }
    found
}

fn act<R>(scene: &mut Scene, id: ConsumerId, act: impl FnOnce(&mut Member<'_, u64>) -> R) -> R {
    let result = scene.engine.member(scene.now, id, &mut scene.effects, act).unwrap();
    scene.apply_effects();
    result
}

#[test]
fn fenced_member_never_joins_again_and_keeps_saying_so() {
    let (mut scene, id, join) = joining();
    scene.refuse(&join, ErrorCode::FencedInstance, 0);
    assert!(scene.readable > 0);
    for _ in 0..3 {
        let event = act(&mut scene, id, |member| member.next_record());
        let Some(GroupEvent::Error(failure)) = event else { panic!("{event:?}") };
        assert!(
            matches!(failure.error, Error::Refused(it) if it.code == ErrorCode::FencedInstance)
        );
        scene.sleep(1_000);
        assert!(group_request(&mut scene).is_none());
    }
}

#[test]
fn waiting_member_tries_to_connect_four_times_a_second() {
    let (mut scene, ..) = joining();
    for attempt in 0..12 {
        scene.cut();
        scene.sleep(250);
        assert!(!scene.open_links().is_empty(), "attempt {attempt}");
    }
}

#[test]
fn heartbeat_precedes_a_commit_after_a_lost_connection() {
    let (mut scene, id, join) = joining();
    let owned = GroupPartition { id: PartitionId(100), topic: "t".into(), ..Default::default() };
    let reply = GroupHeartbeatReply {
        epoch: 1,
        interval_ms: 1_000,
        session_timeout_ms: 45_000,
        lease_ms: 3_000,
        assignment: Some(vec![owned]),
        ..Default::default()
    };
    scene.answer(&join, &reply);
    scene.cut();
    act(&mut scene, id, |member| member.commit_offset("t", 0, Offset(0), ""));
    scene.sleep(100);
    let first = group_request(&mut scene).unwrap();
    assert_eq!(first.header.kind, FrameKind::GroupHeartbeat);
    scene.answer(&first, &reply);
    assert_eq!(group_request(&mut scene).unwrap().header.kind, FrameKind::GroupCommit);
}
