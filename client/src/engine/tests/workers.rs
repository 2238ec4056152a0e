//! A worker whose process is stopped while a reply waits in its socket, and one that is idle.

use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{
    QueueDescribeReply, QueueFetchReply, QueueWatch, TopicDescribeReply,
};

use super::peer::{Scene, config, topic};
use crate::queue::{QueueConfig, QueueRecord, QueueSettings, QueueStatus};

/// Returns whether the application gets a job with a 2 s lease, if the client only reads the reply after this pause.
fn gets_job_after(pause_ms: u64) -> bool {
    let mut scene = Scene::with_topic(config(), &[0]);
    let id = scene.engine.add_worker(QueueConfig::new("t")).unwrap();
    let take = |scene: &mut Scene| {
        let taken = scene.engine.worker(scene.now, id, &mut scene.effects, |worker| worker.take(1));
        scene.apply_effects();
        taken.flatten().is_some()
    };
    for _ in 0..10 {
        assert!(!take(&mut scene));
        for request in scene.handshake() {
            match request.header.kind {
                FrameKind::QueueDescribe | FrameKind::QueueConfigure => {
                    let settings = Some(QueueSettings::default());
                    let status =
                        QueueStatus { queue: "default".into(), settings, ..Default::default() };
                    scene.answer(
                        &request,
                        &QueueDescribeReply { queues: vec![status], ..Default::default() },
                    );
                }
                FrameKind::QueueWatch => {
                    scene.answer(&request, &QueueFetchReply { more: true, ..Default::default() });
                }
                FrameKind::QueueFetch => {
                    scene.later(pause_ms);
                    let records = vec![QueueRecord { deliveries: 1, ..Default::default() }];
                    scene.answer(
                        &request,
                        &QueueFetchReply {
                            lease: 1,
                            lease_ms: 2_000,
                            records,
                            ..Default::default()
                        },
                    );
                    return take(&mut scene);
                }
                _ => {}
            }
        }
    }
    panic!("the worker has not fetched");
}

#[test]
fn job_whose_lease_may_have_ended_is_not_handed_out() {
    assert!(gets_job_after(100));
    assert!(!gets_job_after(3_000));
}

#[test]
fn idle_worker_of_a_wide_queue_asks_often_only_for_one_partition_and_keeps_its_connection() {
    const TICK_MS: u32 = 400;
    const MINUTE: u32 = 150;
    let mut scene = Scene::with_topic(config(), &[0; 20]);
    let links = scene.open_links();
    let id = scene.engine.add_worker(QueueConfig::new("t")).unwrap();
    scene.engine.worker(scene.now, id, &mut scene.effects, |worker| worker.take(1));
    scene.apply_effects();

    let mut open = Vec::new();
    let mut watches_in_last_minute = 0;
    for tick in 0..3 * MINUTE {
        for request in scene.requests() {
            if request.header.kind == FrameKind::TopicDescribe {
                scene.answer(&request, &TopicDescribeReply { topic: topic("t", &[0; 20]) });
                continue;
            }
            let wait_ms = QueueWatch::decode(&request.control).unwrap().wait_ms;
            watches_in_last_minute += u32::from(tick >= 2 * MINUTE);
            open.push((tick + wait_ms / TICK_MS, request));
        }
        scene.sleep(TICK_MS.into());
        for (_, request) in open.extract_if(.., |(due, _)| *due == tick + 1) {
            scene.answer(&request, &QueueFetchReply::default());
        }
    }
    assert_eq!(watches_in_last_minute, MINUTE + 19);
    assert_eq!(scene.open_links(), links);
}
