//! A consumer of many partitions, on a broker that supports watches.

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{Watch, WatchReply, WatchedPartition};

use super::peer::{ClientRequest, Scene, config, entry};
use crate::engine::ConsumerConfig;

/// Returns a consumer of 100 empty partitions with its only pending request, which is a watch.
fn idle() -> (Scene, ClientRequest) {
    let mut scene = Scene::with_topic(config(), &[0; 100]);
    scene.has_watches = true;
    scene.cut();
    scene.consume(ConsumerConfig::default(), 0..100, 0);

    let mut open = None;
    let mut watched = 0;
    for _ in 0..10 {
        scene.sleep(20);
        for request in scene.handshake() {
            if request.header.kind == FrameKind::Fetch {
                let wanted = request.fetch().partitions.into_iter();
                let empty: Vec<_> = wanted.map(|wanted| (wanted.partition.0, Vec::new())).collect();
                scene.answer_fetch(&request, 0, &empty);
            } else if request.header.kind == FrameKind::Watch {
                watched += added(&request).len();
                if let Some(previous) = open.replace(request) {
                    scene.answer(&previous, &WatchReply::default());
                }
            }
        }
    }
    assert_eq!(watched, 100);
    (scene, open.unwrap())
}

fn added(request: &ClientRequest) -> Vec<WatchedPartition> {
    assert_eq!(request.header.kind, FrameKind::Watch);
    Watch::decode(&request.control).unwrap().partitions
}

fn fetched_count(requests: &[ClientRequest]) -> usize {
    let fetches = requests.iter().filter(|request| request.header.kind == FrameKind::Fetch);
    fetches.map(|request| request.fetch().partitions.len()).sum()
}

#[test]
fn only_the_changed_partition_is_fetched_and_watched_again() {
    let (mut scene, watch) = idle();
    let partition = PartitionId(107);
    scene.answer(&watch, &WatchReply { changed: vec![partition] });
    let [fetch, renewal] = scene.requests().try_into().unwrap();
    assert_eq!(fetch.fetch().partitions.len(), 1);
    assert_eq!(added(&renewal), []);

    scene.answer_fetch(&fetch, 1, &[(107, entry(107, 0, &["a"]))]);
    let [again] = scene.requests().try_into().unwrap();
    assert_eq!(added(&again), [WatchedPartition { partition, offset: Offset(1) }]);
    assert_eq!(scene.readable, 1);
}

#[test]
fn all_partitions_are_fetched_after_a_refused_watch() {
    let (mut scene, watch) = idle();
    scene.refuse(&watch, ErrorCode::Overloaded, 0);
    assert_eq!(fetched_count(&scene.requests()), 100);
}

#[test]
fn all_partitions_are_fetched_after_a_lost_connection() {
    let (mut scene, _) = idle();
    scene.cut();
    scene.sleep(100);
    assert_eq!(fetched_count(&scene.handshake()), 100);
}
