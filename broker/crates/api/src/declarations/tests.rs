//! Tests of the rules and costs that depend on the contents of a request.

use corelog_protocol::ErrorCode;
use corelog_protocol::message::{
    CommittedOffset, GROUPS_TOPIC, GroupCommit, QueueConfigure, QueueFetch, QueueSettings,
    TopicDelete,
};

use super::*;

fn is_malformed(request: Request) -> bool {
    matches!(request.validate(), Err(Invalid::Malformed(_)))
}

#[test]
fn rules_of_nested_tables_hold_without_the_native_decoder() {
    let configure = |dead_letter_topic: &str| {
        let settings =
            QueueSettings { dead_letter_topic: dead_letter_topic.into(), ..Default::default() };
        let configure =
            QueueConfigure { queue: "jobs".into(), settings: Some(settings), ..Default::default() };
        Request::Queue(Box::new(QueueRequest::Configure(configure)))
    };
    assert_eq!(configure("failed").validate(), Ok(()));
    assert!(is_malformed(configure(GROUPS_TOPIC)));

    let commit = |text_bytes| {
        let offsets = vec![CommittedOffset { text: "x".repeat(text_bytes), ..Default::default() }];
        let commit = GroupCommit { group: "shop".into(), offsets, ..Default::default() };
        Request::Group(Box::new(GroupRequest::Commit(commit)))
    };
    assert_eq!(commit(10).validate(), Ok(()));
    assert!(is_malformed(commit(5_000)));
}

#[test]
fn request_without_partitions_is_malformed() {
    assert!(is_malformed(Request::Offsets(Vec::new())));
}

#[test]
fn internal_topic_and_impossible_names_are_refused_before_the_controller() {
    let code = |name: &str| {
        let delete = TopicDelete::of(name);
        match Request::from(AdminRequest::call(delete)).validate() {
            Err(Invalid::Refused(refusal)) => Some(refusal.code),
            _ => None,
        }
    };
    assert_eq!(code("orders"), None);
    assert_eq!(code(GROUPS_TOPIC), Some(ErrorCode::InvalidTopic));
    assert_eq!(code(&"x".repeat(70_000)), Some(ErrorCode::UnknownTopic));
}

#[test]
fn queue_fetch_is_free_only_if_it_just_acknowledges() {
    let cost = |ack_count, records_max| {
        let acks = vec![Default::default(); ack_count];
        QueueFetch { acks, records_max, ..Default::default() }.cost()
    };
    assert_eq!(cost(1, 0), Cost::Free);
    assert_eq!(cost(1, 1), Cost::Read);
    assert_eq!(cost(0, 0), Cost::Read);
}
