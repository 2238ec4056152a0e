//! A worker whose process is stopped while a reply waits in its socket.

use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{QueueDescribeReply, QueueFetchReply};

use super::peer::{Scene, config};
use crate::queue::{QueueConfig, QueueRecord, QueueSettings, QueueStatus};

/// Returns whether the application gets a job with a lease of 2 s, whose reply the client reads after this pause.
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
