use std::net::Ipv4Addr;

use corelog_base::io::disk::DirectoryId;
use corelog_base::limits::{PARTITIONS_MAX, PARTITIONS_PER_TOPIC_MAX, TOPICS_MAX};
use corelog_protocol::ids::BrokerId;

use super::*;
use crate::{LaneReplica, TopicSettings};

const GRACE_MS: u64 = 1_000;

impl State {
    /// Two lanes, which both have their only replica on broker 1.
    pub(crate) fn with_two_lanes() -> Self {
        let alone = || [LaneReplica { broker: BrokerId(1), directory: DirectoryId(0) }].into();
        let mut state = Self::default();
        state.apply(&Command::Boot { lanes: vec![alone(), alone()] });
        state
    }

    /// Creates a topic for an application on the host `10.0.0.<host>`.
    pub(crate) fn create_for(
        &mut self,
        (host, client): (u8, &str),
        name: &str,
        partitions: u32,
    ) -> TopicId {
        let account = Account::of_client(Ipv4Addr::new(10, 0, 0, host).into(), client);
        let command = self.topic_create(name, TopicSettings::unlimited(partitions)).unwrap().into();
        match self.apply(&Command::Charged { account, command }) {
            Outcome::Done(id) => id,
            refused => panic!("{name}: {refused:?}"),
        }
    }

    /// Creates a topic, and deletes it at time 0 with a grace period of one second.
    pub(crate) fn create_and_delete(
        &mut self,
        owner: (u8, &str),
        name: &str,
        partitions: u32,
    ) -> TopicId {
        let topic = self.create_for(owner, name, partitions);
        let delete = Command::TopicDelete { topic, deleted_at: Wall(0), grace_ms: GRACE_MS };
        assert_eq!(self.apply(&delete), Outcome::Done(topic));
        topic
    }
}

const SHOP: (u8, &str) = (1, "shop");

fn undelete(state: &mut State, topic: TopicId, name: &str) -> Outcome {
    state.apply(&Command::TopicUndelete { topic, name: name.into() })
}

fn assert_round_trips(state: &State) {
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(state));
}

#[test]
fn deleted_topic_is_hidden_and_uncharged_but_keeps_its_partitions_until_the_purge() {
    let mut state = State::with_two_lanes();
    let id = state.create_and_delete(SHOP, "orders", 2);
    let partition = PartitionId(1);

    assert!(state.topic("orders").is_none() && state.topic_of(partition).is_none());
    assert_eq!((state.partition_count(), state.shares().count()), (0, 0));
    assert!(state.is_deleted(partition) && !state.is_purged(partition));
    assert_eq!(state.stored_topic_of(partition).map(|topic| topic.id), Some(id));
    assert_round_trips(&state);

    state.apply(&state.topics_purge(vec![id], PurgeReason::Requested));
    assert!(state.is_deleted(partition) && state.is_purged(partition.queue_state()));
    assert_eq!(undelete(&mut state, id, "orders"), Outcome::UnknownTopic);
    assert_round_trips(&state);
}

#[test]
fn undelete_never_replaces_a_live_topic_and_keeps_the_ids_under_a_new_name() {
    let mut state = State::with_two_lanes();
    let old = state.create_and_delete(SHOP, "orders", 2);
    let new = state.create_for(SHOP, "orders", 1);
    let before = Arc::clone(state.stored_topic(old).unwrap());

    assert_eq!(undelete(&mut state, old, "orders"), Outcome::TopicExists);
    assert_eq!(undelete(&mut state, old, "__groups"), Outcome::Invalid);
    assert_eq!(undelete(&mut state, old, "saved"), Outcome::Done(old));

    let saved = state.topic("saved").unwrap();
    assert_eq!((&saved.ranges, &saved.configs), (&before.ranges, &before.configs));
    assert!(saved.generation > new.0 && !before.name_tag().matches(saved.name_tag()));
    assert_eq!(state.topic("orders").unwrap().id, new);
    let held = state.shares().find(|share| share.resource == Resource::Partitions).unwrap().held;
    assert_eq!(held, 3);
    assert_round_trips(&state);
}

#[test]
fn counters_never_go_back() {
    let mut state = State::with_two_lanes();
    let topic = state.create_for(SHOP, "orders", 1);
    let delete = Command::TopicDelete { topic, deleted_at: Wall(0), grace_ms: GRACE_MS };
    let undelete = Command::TopicUndelete { topic, name: "orders".into() };
    let purge = Command::TopicsPurge {
        topics: vec![topic],
        reason: PurgeReason::Expired,
        version_max: u64::MAX,
    };

    let mut counts = Vec::new();
    for command in [&delete, &undelete, &delete, &purge] {
        state.apply(command);
        counts.push((state.deletion_count(), state.deletion_version()));
    }
    assert_eq!(counts, [(1, 1), (1, 2), (2, 3), (2, 4)]);
}

#[test]
fn purge_spares_a_topic_that_was_undeleted_and_deleted_again_meanwhile() {
    let mut state = State::with_two_lanes();
    let topic = state.create_and_delete(SHOP, "orders", 1);
    let purge = state.topics_purge(vec![topic], PurgeReason::Expired);

    undelete(&mut state, topic, "orders");
    state.apply(&Command::TopicDelete { topic, deleted_at: Wall(5_000), grace_ms: GRACE_MS });
    assert_eq!(state.apply(&purge), Outcome::UnknownTopic);
    assert!(state.deleted_topics().get(topic).is_some());
}

#[test]
fn endless_creation_and_deletion_never_fails_and_spares_other_accounts() {
    let mut state = State::with_two_lanes();
    let same_host = state.create_and_delete(SHOP, "orders", 1);
    let other_host = state.create_and_delete((2, "billing"), "invoices", 1);

    for _ in 0..TOPICS_MAX + 200 {
        state.create_and_delete((1, "tests"), "scratch", 1);
    }
    assert!((TOPICS_MAX - 100..=TOPICS_MAX).contains(&state.deleted_topics().count()));
    for id in [same_host, other_host] {
        assert!(state.deleted_topics().get(id).is_some());
    }
    assert!(state.is_topic_purged(TopicId(3)), "the oldest of the busy account goes first");
    assert_round_trips(&state);
}

#[test]
fn client_that_changes_its_id_for_each_topic_cannot_push_out_other_deleted_topics() {
    let mut state = State::with_two_lanes();
    let other_host = state.create_and_delete((2, "billing"), "invoices", PARTITIONS_PER_TOPIC_MAX);

    for letter in ('a'..='z').take((PARTITIONS_MAX / PARTITIONS_PER_TOPIC_MAX) as usize + 2) {
        state.create_and_delete((1, &format!("app-{letter}")), "wide", PARTITIONS_PER_TOPIC_MAX);
    }
    assert!(state.stored_amount(Resource::Partitions) <= PARTITIONS_MAX as usize);
    assert!(state.deleted_topics().get(other_host).is_some());
}

#[test]
fn stored_topics_are_in_the_order_of_their_ids() {
    let mut state = State::with_two_lanes();
    state.create_and_delete(SHOP, "a", 1);
    state.create_for(SHOP, "b", 1);
    state.create_and_delete(SHOP, "c", 1);
    state.create_and_delete(SHOP, "d", 1);

    let names: Vec<_> = state.stored_topics().map(|topic| &*topic.name).collect();
    assert_eq!(names, ["a", "b", "c", "d"]);
    assert_eq!(state.stored_topics_from(TopicId(2)).count(), 3);
}
