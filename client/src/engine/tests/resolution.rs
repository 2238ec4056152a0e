//! Records with an unknown outcome get a final one, and are never sent again.

use corelog_protocol::ErrorCode;
use corelog_protocol::produce::Intent;

use super::deadlines::{UNKNOWN, UNSENT, delivered, patient, send_together};
use super::peer::*;
use crate::{Error, Offset, Resolution};

const FENCE: Intent = Intent::Fence { is_old: false };

/// Record 1 was sent and has passed its deadline. Returns the request that carried it.
fn in_doubt() -> (Scene, ClientRequest) {
    let mut scene = Scene::with_topic(patient(30), &[0]);
    send_together(&mut scene, &[(1, Some(20))]);
    let request = scene.requests().remove(0);
    scene.sleep(20);
    assert_eq!(scene.reports(), [Report::failed(UNKNOWN, 1)]);
    assert_eq!(scene.resolutions, []);
    (scene, request)
}

/// Cuts the connection, and returns the only request that follows on the next one.
fn request_after_cut(scene: &mut Scene) -> ClientRequest {
    scene.cut();
    let [request] = scene.resent().try_into().unwrap();
    request
}

fn stored_offset(scene: &Scene) -> Option<Offset> {
    match &scene.resolutions[..] {
        [Resolution::Stored(report)] => report.offset,
        other => panic!("{other:?}"),
    }
}

#[test]
fn late_acknowledgment_resolves_a_record_as_stored() {
    let (mut scene, request) = in_doubt();
    scene.ack(&request, 7);
    assert_eq!(stored_offset(&scene), Some(Offset(7)));
    assert_eq!((scene.reports(), scene.engine.memory_used()), (vec![], 0));
}

#[test]
fn late_refusal_resolves_a_record_as_never_stored() {
    let (mut scene, request) = in_doubt();
    scene.refuse(&request, ErrorCode::Expired, 0);
    assert_eq!(scene.resolutions, [Resolution::NeverStored]);
    assert_eq!((scene.requests().len(), scene.engine.memory_used()), (0, 0));
}

#[test]
fn lost_reply_is_resolved_by_a_request_without_the_records() {
    let (mut scene, _) = in_doubt();
    let fence = request_after_cut(&mut scene);
    assert_eq!(fence.intent(), FENCE);
    scene.ack(&fence, 7);
    assert_eq!(stored_offset(&scene), Some(Offset(7)));
}

#[test]
fn records_with_time_left_are_sent_again_in_order_after_a_fence() {
    let mut scene = Scene::with_topic(patient(30), &[0]);
    send_together(&mut scene, &[(1, None), (2, Some(20)), (3, None)]);
    send_together(&mut scene, &[(4, None)]);
    let epoch = scene.requests()[0].batch_header().producer_epoch;
    scene.sleep(20);
    assert_eq!(scene.reports(), [Report::failed(UNKNOWN, 2)]);

    scene.cut();
    let [fence, later] = scene.resent().try_into().unwrap();
    scene.refuse(&later, ErrorCode::OutOfOrder, 0);
    scene.fence(&fence, 1);
    assert_eq!(scene.resolutions, [Resolution::NeverStored]);

    let again = scene.requests();
    let values: Vec<_> = again.iter().flat_map(ClientRequest::values).collect();
    assert_eq!(values, ["r1", "r3", "r4"]);
    let first = again[0].batch_header();
    assert_eq!((first.producer_epoch, first.base_sequence), (epoch + 1, 0));
    scene.ack(&again[0], 1);
    assert_eq!(scene.reports(), [delivered(1, &[1, 3])]);
}

/// The leader remembers five batches, so a producer that went on sending would overwrite the evidence.
#[test]
fn later_batches_wait_until_the_unknown_one_is_resolved() {
    let (mut scene, _) = in_doubt();
    let fence = request_after_cut(&mut scene);
    scene.produce_named(2..=20);
    let later = scene.requests();
    assert!(later.len() < 5, "{} batches have passed", later.len());
    scene.ack(&fence, 1);
    assert_eq!(stored_offset(&scene), Some(Offset(1)));
    assert!(!scene.requests().is_empty());
}

#[test]
fn fence_request_is_repeated_until_a_quorum_is_back() {
    let (mut scene, _) = in_doubt();
    let mut fence = request_after_cut(&mut scene);
    for code in [ErrorCode::DeadlineExceeded, ErrorCode::Overloaded, ErrorCode::Expired] {
        scene.refuse(&fence, code, 0);
        scene.sleep(1_000);
        [fence] = scene.requests().try_into().unwrap();
        assert_eq!((fence.intent(), scene.resolutions.len()), (FENCE, 0), "{code}");
    }
    scene.fence(&fence, 1);
    assert_eq!(scene.resolutions, [Resolution::NeverStored]);
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn forgotten_producer_and_older_broker_leave_the_outcome_indeterminate() {
    for code in [ErrorCode::UnknownProducer, ErrorCode::Unsupported, ErrorCode::UpgradeRequired] {
        let (mut scene, _) = in_doubt();
        let fence = request_after_cut(&mut scene);
        scene.refuse(&fence, code, 0);
        assert!(matches!(scene.resolutions[..], [Resolution::Indeterminate(_)]), "{code}");

        scene.produce("next", 2);
        assert_eq!(scene.requests()[0].values(), ["next"]);
    }
}

#[test]
fn fence_request_after_a_suspension_of_half_a_day_is_marked_as_old() {
    let (mut scene, _) = in_doubt();
    scene.now.wall.0 += 13 * 3_600_000;
    assert_eq!(request_after_cut(&mut scene).intent(), Intent::Fence { is_old: true });
}

#[test]
fn client_gives_up_after_a_day_and_frees_the_batch() {
    let (mut scene, _) = in_doubt();
    scene.cut();
    scene.later(24 * 3_600_000);
    scene.tick();
    assert!(matches!(scene.resolutions[..], [Resolution::Indeterminate(_)]));
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn closing_ends_the_wait_for_a_resolution() {
    let (mut scene, _) = in_doubt();
    scene.engine.close(scene.now, &mut scene.effects);
    scene.apply_effects();
    assert_eq!(scene.resolutions, [Resolution::Indeterminate(Error::Closed)]);
}

#[test]
fn sequence_gap_at_the_deadline_is_reported_as_a_passed_deadline() {
    let mut scene = Scene::with_topic(patient(30), &[0]);
    send_together(&mut scene, &[(1, None)]);
    send_together(&mut scene, &[(2, Some(20))]);
    let [_, second] = scene.requests().try_into().unwrap();
    scene.refuse(&second, ErrorCode::OutOfOrder, 0);
    scene.sleep(20);
    assert_eq!(scene.reports(), [Report::failed(UNSENT, 2)]);
}
