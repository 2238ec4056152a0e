//! A group member whose coordinator rejects it or is unreachable.

use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    CommittedOffset, GROUP_HOMES, GROUPS_TOPIC, GroupChanged, GroupHeartbeat, GroupHeartbeatReply,
    GroupPartition, TopicDescribe, TopicDescribeReply,
};

use super::peer::{ClientRequest, Scene, config, entry, topic};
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

/// The request that the coordinator has received, if any.
fn group_request(scene: &mut Scene) -> Option<ClientRequest> {
    next_request(scene, &[FrameKind::GroupHeartbeat, FrameKind::GroupCommit])
}

/// Accepts connections and describes topics. Returns a request of one of these kinds, if one has arrived.
fn next_request(scene: &mut Scene, kinds: &[FrameKind]) -> Option<ClientRequest> {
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
                kind if kinds.contains(&kind) => found = Some(request),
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

#[test]
fn record_that_is_unfinished_a_minute_after_a_later_one_is_reported() {
    let (mut scene, id, join) = joining();
    let owned = GroupPartition {
        id: PartitionId(100),
        topic: "t".into(),
        committed: Some(CommittedOffset { partition: PartitionId(100), ..Default::default() }),
        ..Default::default()
    };
    let mut reply = GroupHeartbeatReply {
        epoch: 1,
        interval_ms: 10_000,
        session_timeout_ms: 45_000,
        lease_ms: 45_000,
        assignment: Some(vec![owned]),
        ..Default::default()
    };
    scene.answer(&join, &reply);
    reply.assignment = None;
    while act(&mut scene, id, |member| member.next_record()).is_some() {}
    let fetch = next_request(&mut scene, &[FrameKind::Fetch]).unwrap();
    scene.answer_fetch(&fetch, 2, &[(100, entry(100, 0, &["hangs", "quick"]))]);

    let [_hung, quick] = [(); 2].map(|()| {
        act(&mut scene, id, |member| {
            while !matches!(member.next_record().unwrap(), GroupEvent::Data(_)) {}
            member.hold().unwrap()
        })
    });
    act(&mut scene, id, |member| member.on_done(quick));

    let mut reported = Vec::new();
    for _ in 0..7 {
        scene.sleep(10_000);
        while let Some(request) = group_request(&mut scene) {
            if request.header.kind == FrameKind::GroupCommit {
                scene.answer(&request, &GroupChanged::default());
                continue;
            }
            let heartbeat = GroupHeartbeat::decode(&request.control).unwrap();
            reported.push(heartbeat.stalled_at.map(|record| record.offset));
            scene.answer(&request, &reply);
        }
    }
    assert_eq!(reported[..4], [None; 4]);
    assert_eq!(reported.last(), Some(&Some(Offset(0))));
}
