use corelog_base::account::Account;
use corelog_base::codec::DecodeError;
use corelog_base::io::disk::DirectoryId;
use corelog_base::limits::{
    ACCESS_BYTES_MAX, METADATA_BODY_BYTES_MAX, PARTITIONS_PER_TOPIC_MAX, TOPIC_NAME_BYTES_MAX,
};
use corelog_protocol::message::LANES_MAX;
use corelog_testkit::{assert_rejects_damage, sealed};

use super::*;
use crate::LaneReplica;
use crate::config::tests::{configs, set};
use crate::state::lanes::tests::cluster;

impl State {
    /// Brokers 1 to `count` with one shard each, and no lanes.
    pub fn with_brokers(count: u32) -> Self {
        let mut state = Self::default();
        for id in (1..=count).map(BrokerId) {
            state.apply(&Command::BrokerRegister { record: BrokerRecord::for_test(id, 1) });
        }
        state
    }
}

const THROTTLED: &str = "leader.replication.throttled.replicas";

fn lanes(count: u32) -> Command {
    let alone = || [LaneReplica { broker: BrokerId(1), directory: DirectoryId(0) }].into();
    Command::Boot { lanes: (0..count).map(|_| alone()).collect() }
}

fn booted(count: u32) -> State {
    let mut state = State::default();
    state.apply(&lanes(count));
    state
}

fn settings(partitions: u32) -> TopicSettings {
    TopicSettings::unlimited(partitions)
}

fn create(state: &mut State, name: &str, partitions: u32) -> Outcome {
    state
        .topic_create(name, settings(partitions))
        .map_or_else(|no| no, |command| state.apply(&command))
}

fn delete(state: &mut State, name: &str) -> Outcome {
    state.apply(&Command::TopicDeleteAndPurge { name: name.into() })
}

#[test]
fn new_topic_is_spread_over_lanes_and_found_by_name_and_partition() {
    let mut state = State::default();
    assert_eq!(state.apply(&lanes(2)), Outcome::Done(TopicId(0)));
    assert_eq!(create(&mut state, "a", 3), Outcome::Done(TopicId(1)));
    assert_eq!(create(&mut state, "b", 1), Outcome::Done(TopicId(2)));
    let a = state.topic("a").unwrap();
    let places: Vec<(u32, u32)> = a.partitions().map(|(id, link)| (id.0, link.lane.0)).collect();
    assert_eq!(places, [(1, 1), (2, 2), (3, 1)]);
    let b = state.topic("b").unwrap();
    assert_eq!(b.assignments[0].lane, LaneId(2), "lane 2 had one partition less");
    for (partition, name) in [(0, None), (1, Some("a")), (3, Some("a")), (4, Some("b")), (5, None)]
    {
        let found = state.topic_of(PartitionId(partition)).map(|topic| &*topic.name);
        assert_eq!(found, name, "partition {partition}");
    }
}

#[test]
fn second_creation_of_the_same_topic_name_is_refused() {
    let mut state = booted(1);
    let first = state.topic_create("a", settings(1)).unwrap();
    let second = state.topic_create("a", settings(2)).unwrap();
    assert_eq!(state.apply(&first), Outcome::Done(TopicId(1)));
    assert_eq!(state.apply(&second), Outcome::TopicExists);
    assert_eq!(state.topic("a").unwrap().settings.partitions, 1);
}

#[test]
fn ids_of_deleted_topics_are_never_reused() {
    let mut state = booted(1);
    create(&mut state, "a", 2);
    assert_eq!(delete(&mut state, "a"), Outcome::Done(TopicId(1)));
    assert_eq!(delete(&mut state, "a"), Outcome::UnknownTopic);
    assert_eq!(create(&mut state, "a", 2), Outcome::Done(TopicId(2)));
    assert_eq!(state.topic("a").unwrap().ranges[0].first, PartitionId(3));
    let deleted: Vec<bool> = (0..6).map(|id| state.is_deleted(PartitionId(id))).collect();
    assert_eq!(deleted, [false, true, true, false, false, false]);
}

#[test]
fn deleted_ranges_merge_in_any_order() {
    let mut state = booted(1);
    for name in ["a", "b", "c", "d"] {
        create(&mut state, name, 2);
    }
    for name in ["a", "c", "b"] {
        delete(&mut state, name);
    }
    assert_eq!(state.purged(), [PartitionRange { first: PartitionId(1), count: 6 }]);
}

#[test]
fn topic_is_found_by_partition_despite_deleted_topics() {
    let mut state = booted(3);
    for n in 0..100 {
        create(&mut state, &format!("t{n}"), 1 + n % 4);
    }
    for n in (0..100).filter(|n| n % 3 != 0) {
        delete(&mut state, &format!("t{n}"));
    }
    let mut found = 0;
    for id in 0..300 {
        let slow =
            state.topics().values().find(|topic| topic.assignment(PartitionId(id)).is_some());
        assert_eq!(state.topic_of(PartitionId(id)), slow, "partition {id}");
        found += u32::from(slow.is_some());
    }
    assert!(found > 50);
}

fn alter(state: &mut State, name: &str, changes: TopicChanges) -> Outcome {
    state.topic_alter(name, changes, &[]).map_or_else(|no| no, |command| state.apply(&command))
}

fn grow(partitions: u32) -> TopicChanges {
    TopicChanges { partitions: Some(partitions), ..TopicChanges::default() }
}

#[test]
fn topic_alteration_changes_only_the_given_settings() {
    let mut state = booted(1);
    create(&mut state, "a", 2);
    let keep = TopicChanges { retention_bytes: Some(7), ..TopicChanges::default() };
    assert_eq!(alter(&mut state, "a", keep), Outcome::Done(TopicId(1)));
    let age = TopicChanges { retention_ms: Some(9), ..TopicChanges::default() };
    assert_eq!(alter(&mut state, "a", age), Outcome::Done(TopicId(1)));
    let both = TopicSettings {
        partitions: 2,
        retention_ms: Some(9),
        retention_bytes: Some(7),
        cleanup: Default::default(),
    };
    assert_eq!(state.topic("a").unwrap().settings, both);
    let for_ever = TopicChanges { retention_ms: Some(0), ..TopicChanges::default() };
    alter(&mut state, "a", for_ever);
    assert_eq!(
        state.topic("a").unwrap().settings,
        TopicSettings { retention_ms: None, ..both },
        "0 takes the bound away"
    );
    assert_eq!(alter(&mut state, "b", age), Outcome::UnknownTopic);
}

#[test]
fn added_partitions_leave_existing_ids_and_lanes_unchanged() {
    let mut state = booted(2);
    create(&mut state, "a", 2);
    create(&mut state, "b", 1);
    let before: Vec<_> = state.topic("a").unwrap().partitions().collect();
    assert_eq!(alter(&mut state, "a", grow(4)), Outcome::Done(TopicId(1)));
    let a = Arc::clone(state.topic("a").unwrap());
    let after: Vec<_> = a.partitions().collect();
    assert_eq!(after[..2], before[..]);
    assert_eq!([after[2].0, after[3].0], [PartitionId(4), PartitionId(5)]);
    assert_eq!(a.settings.partitions, 4);
    for (partition, name) in [(1, "a"), (2, "a"), (3, "b"), (4, "a"), (5, "a")] {
        assert_eq!(&*state.topic_of(PartitionId(partition)).unwrap().name, name);
    }
    assert_eq!(state.topic_of(PartitionId(6)), None);
    assert_eq!(alter(&mut state, "a", grow(3)), Outcome::FewerPartitions);
    assert_eq!(alter(&mut state, "a", grow(PARTITIONS_PER_TOPIC_MAX + 1)), Outcome::Invalid);
    assert_eq!(State::from_image(&state.image()), Ok(state.clone()));
    delete(&mut state, "a");
    let gone: Vec<bool> = (1..6).map(|id| state.is_deleted(PartitionId(id))).collect();
    assert_eq!(gone, [true, true, false, true, true]);
    assert_eq!(state.topic_of(PartitionId(4)), None);
}

#[test]
fn concurrent_alterations_do_not_add_partitions_twice() {
    let mut state = booted(2);
    create(&mut state, "a", 1);
    let first = state.topic_alter("a", grow(3), &[]).unwrap();
    let second = state.topic_alter("a", grow(4), &[]).unwrap();
    let fewer = state.topic_alter("a", grow(2), &[]).unwrap();
    assert_eq!(state.apply(&first), Outcome::Done(TopicId(1)));
    assert_eq!(state.apply(&second), Outcome::Done(TopicId(1)));
    assert_eq!(state.apply(&fewer), Outcome::FewerPartitions);
    let a = state.topic("a").unwrap();
    assert_eq!((a.settings.partitions, a.assignments.len()), (4, 4));
    let ids: Vec<u32> = a.partitions().map(|(id, _)| id.0).collect();
    assert_eq!(ids, [1, 2, 3, 4]);
}

#[test]
fn late_alteration_does_not_hit_a_recreated_topic() {
    let mut state = booted(1);
    create(&mut state, "a", 1);
    let late = state.topic_alter("a", grow(2), &[]).unwrap();
    delete(&mut state, "a");
    create(&mut state, "a", 1);
    assert_eq!(state.apply(&late), Outcome::UnknownTopic);
    assert_eq!(state.topic("a").unwrap().settings.partitions, 1);
}

#[test]
fn second_boot_and_unknown_lanes_are_refused() {
    let mut state = State::default();
    assert_eq!(create(&mut state, "a", 1), Outcome::Invalid, "no lanes yet");
    state.apply(&lanes(1));
    assert_eq!(state.apply(&lanes(2)), Outcome::Invalid);
    let command = Command::TopicCreate {
        name: "a".into(),
        configs: TopicConfigs::default(),
        lanes: vec![LaneId(2)],
    };
    assert_eq!(state.apply(&command), Outcome::Invalid);
    assert_eq!(state.version(), 3, "a refused command counts too");
}

#[test]
fn image_round_trips_and_flipped_bits_are_refused() {
    let mut state = State::default();
    assert_eq!(State::from_image(&state.image()), Ok(state.clone()));
    state.apply(&lanes(2));
    create(&mut state, "a", 3);
    create(&mut state, "b", 1);
    create(&mut state, "c", 1);
    delete(&mut state, "b");
    alter(&mut state, "a", grow(5));
    refuse_flipped_bits(&state);
}

#[test]
fn image_of_a_cluster_round_trips_and_flipped_bits_are_refused() {
    let mut state = cluster(4);
    create(&mut state, "a", 3);
    refuse_flipped_bits(&state);
}

fn refuse_flipped_bits(state: &State) {
    let image = state.image();
    assert_eq!(State::from_image(&image), Ok(state.clone()));
    assert_rejects_damage(&image, State::from_image);
}

#[test]
fn contradictory_image_is_refused_without_a_panic() {
    let mut state = booted(2);
    create(&mut state, "a", 3);
    delete(&mut state, "a");
    create(&mut state, "b", 2);
    alter(&mut state, "b", grow(3));
    assert!(refused_forgeries(&state) > 50);
    // Repeat for a cluster, whose state has more relationships to check.
    assert!(refused_forgeries(&cluster(4)) > 200);
}

fn refused_forgeries(state: &State) -> u32 {
    let image = state.image();
    let mut refused = 0;
    // Changes each byte and corrects the checksum.
    for at in 4..image.len() {
        for value in [0, 1, 0x7f, 0xff] {
            match State::from_image(&forged(state, |image| image[at] = value)) {
                Err(DecodeError) => refused += 1,
                // If the snapshot is accepted, it must be a different but complete state.
                Ok(other) => assert_eq!(State::from_image(&other.image()), Ok(other)),
            }
        }
    }
    refused
}

/// Returns a modified snapshot with a correct checksum.
fn forged(state: &State, change: impl Fn(&mut [u8])) -> Vec<u8> {
    let mut image = state.image();
    change(&mut image);
    sealed(&image)
}

#[test]
fn image_with_invalid_deleted_ranges_is_refused() {
    let mut state = booted(1);
    for name in ["a", "b", "c"] {
        create(&mut state, name, 2);
    }
    delete(&mut state, "b");
    let end = state.image().len();
    // The last eight bytes hold the only range: partitions 3 and 4 of those below 7.
    for (first, count) in [(3, u32::MAX), (u32::MAX, 2), (3, 5), (3, 0), (2, 1), (4, 2), (0, 1)] {
        let image = forged(&state, |image| {
            image[end - 8..end - 4].copy_from_slice(&u32::to_le_bytes(first));
            image[end - 4..].copy_from_slice(&count.to_le_bytes());
        });
        assert_eq!(State::from_image(&image), Err(DecodeError), "{count} from {first}");
    }
    let counted_too_far =
        forged(&state, |image| image[8..16].copy_from_slice(&u64::MAX.to_le_bytes()));
    assert_eq!(State::from_image(&counted_too_far), Err(DecodeError));
    assert_eq!(State::from_image(&state.image()), Ok(state));
}

/// Every partition was added separately, with a deleted partition between each pair.
#[test]
fn image_of_the_largest_state_fits_into_one_entry() {
    use corelog_protocol::ids::Offset;
    use corelog_protocol::message::{MOVES_MAX, MOVING_PARTITIONS_MAX};

    let mut state = booted(LANES_MAX as u32);
    let link = LaneAssignment { lane: LaneId(1), epoch_base: 0 };
    let range = |number: u32| PartitionRange { first: PartitionId(number), count: 1 };
    let each = PARTITIONS_MAX / TOPICS_MAX as u32;
    let replicas: Vec<String> = (100..125).map(|partition| format!("{partition}:1")).collect();
    let configs = configs(&[(THROTTLED, &replicas.join(",")), ("segment.ms", "10")]);
    assert_eq!(configs.stored_bytes(), CONFIG_BYTES_MAX / TOPICS_MAX);
    for at in 0..TOPICS_MAX as u32 {
        let numbers = (at * each..(at + 1) * each).map(|number| 2 * number + 1);
        let topic = Topic {
            id: TopicId(at + 1),
            generation: at + 1,
            renames: 0,
            first_offset: Offset(0),
            name: format!("{at:0width$}", width = TOPIC_NAME_BYTES_MAX).into(),
            settings: configs.settings(each),
            configs: configs.clone(),
            ranges: numbers.map(range).collect(),
            assignments: vec![link; each as usize],
            other_lanes: Vec::new(),
            has_ordered_queue: false,
            queues_digest: u32::MAX,
            queue_marks: Vec::new(),
        };
        state.topics.insert_mut(topic.id, Arc::new(topic));
    }
    state.purged = (1..=PARTITIONS_MAX).map(|number| range(2 * number)).collect();
    (state.next_topic, state.next_partition) = (TOPICS_MAX as u32 + 1, 2 * PARTITIONS_MAX + 1);
    let assert_fits = |state: &State| {
        let image = state.image();
        assert!(State::from_image(&image).is_ok(), "it could be");
        let bytes = image.len() + ACCESS_BYTES_MAX;
        assert!(bytes < METADATA_BODY_BYTES_MAX * 49 / 50, "{bytes} bytes");
    };
    assert_fits(&state);

    // Every topic has replaced one that was being read, and the table of read names is full.
    state.settings.version = corelog_base::limits::CLUSTER_VERSION;
    for mut topic in Vec::from_iter(state.topics.values().map(|topic| Topic::clone(topic))) {
        for name in [topic.name.clone(), "earlier".into()] {
            let id = topic.id;
            state.topics.insert_mut(id, Arc::new(Topic { name, ..topic.clone() }));
            state.note_reads(&[(id, Offset(0))], corelog_base::io::time::Wall(0));
        }
        topic.first_offset = Offset(1);
        state.topics.insert_mut(topic.id, Arc::new(topic));
    }
    assert_eq!(state.read_names.size(), super::read_names::NAMES_MAX);
    assert_fits(&state);
    let move_bytes = 32 * MOVES_MAX + 4 * MOVING_PARTITIONS_MAX;
    assert!(move_bytes < METADATA_BODY_BYTES_MAX / 100);
}

#[test]
fn only_a_dead_letter_topic_without_compaction_grows_for_dead_letters() {
    let mut state = booted(2);
    let mut compacted = settings(1);
    compacted.cleanup.policy = corelog_protocol::message::CleanupPolicy::Compact;
    for (name, settings, grows) in
        [("a.dead", settings(1), true), ("users", settings(1), false), ("b.dead", compacted, false)]
    {
        state.apply(&state.topic_create(name, settings).unwrap());
        let other_lane = LaneId(3 - state.topic(name).unwrap().assignments[0].lane.0);
        assert_eq!(state.topic_extend(name, other_lane).is_ok(), grows, "{name}");
    }
}

#[test]
fn concurrent_changes_of_configs_and_settings_all_take_effect() {
    let mut state = booted(1);
    create(&mut state, "a", 1);
    let none = TopicChanges::default();
    let commands = [
        state.topic_alter("a", none, &[set("retention.ms", "0")]),
        state.topic_alter("a", TopicChanges { retention_bytes: Some(7), ..none }, &[]),
        state.topic_alter("a", grow(2), &[set("message.timestamp.type", "LogAppendTime")]),
        state.topic_alter("a", none, &[set("max.message.bytes", "2147483647")]),
    ];
    for command in commands {
        assert_eq!(state.apply(&command.unwrap()), Outcome::Done(TopicId(1)));
    }
    let topic = state.topic("a").unwrap();
    assert_eq!((topic.settings.retention_ms, topic.settings.retention_bytes), (Some(1), Some(7)));
    assert_eq!(topic.configs.get(ConfigKey::RETENTION_MS), Some("0"));
    assert_eq!(topic.timestamp_type(), crate::TimestampType::LogAppendTime);
    assert_eq!(topic.batch_bytes_max() as usize, corelog_base::limits::BODY_BYTES_HARD);
    refuse_flipped_bits(&state);
}

#[test]
fn change_that_contradicts_a_concurrent_one_changes_nothing() {
    let mut state = booted(1);
    create(&mut state, "a", 1);
    let propose = |edits| state.topic_alter("a", TopicChanges::default(), edits).unwrap();
    let (low, high) = (set("max.compaction.lag.ms", "5"), set("min.compaction.lag.ms", "6"));
    let (first, second) = ([low], [set("segment.ms", "1"), high]);
    let (first, second) = (propose(&first), propose(&second));
    state.apply(&first);
    assert_eq!(state.apply(&second), Outcome::Invalid);
    assert_eq!(state.topic("a").unwrap().configs.get(ConfigKey::SEGMENT_MS), None);
}

#[test]
fn more_copies_than_the_quorum_are_refused() {
    let mut state = cluster(3);
    create(&mut state, "a", 1);
    for (copies, refusal) in [("2", None), ("3", Some(Outcome::QuorumTooSmall))] {
        let name = "min.insync.replicas";
        assert_eq!(state.topic_create_with("b", 1, configs(&[(name, copies)])).err(), refusal);
        let edits = [set(name, copies)];
        assert_eq!(state.topic_alter("a", TopicChanges::default(), &edits).err(), refusal);
    }
}

#[test]
fn configs_of_all_topics_are_bounded_and_a_deletion_frees_their_room() {
    let mut state = booted(1);
    create(&mut state, "small", 1);
    let replicas: Vec<String> = (100..270).map(|partition| format!("{partition}:1")).collect();
    let large = configs(&[(THROTTLED, &replicas.join(","))]);
    let create_large = |state: &mut State, number: usize| {
        state.apply(&state.topic_create_with(&format!("t{number}"), 1, large.clone()).unwrap())
    };
    let fitting = CONFIG_BYTES_MAX / large.stored_bytes();
    for number in 0..fitting {
        assert!(matches!(create_large(&mut state, number), Outcome::Done(_)));
    }
    assert_eq!(create_large(&mut state, fitting), Outcome::LimitReached);
    let edits = [set(THROTTLED, &replicas.join(","))];
    let alteration = state.topic_alter("small", TopicChanges::default(), &edits).unwrap();
    assert_eq!(state.apply(&alteration), Outcome::LimitReached);
    delete(&mut state, "t0");
    assert_eq!(state.apply(&alteration), Outcome::Done(TopicId(1)));
}

/// Applies a command on behalf of the application on `host`, decoding it as a follower would.
fn apply_for(state: &mut State, host: u8, command: Command) -> Outcome {
    let account = Account::of_client([10, 0, 0, host].into(), "shop");
    let charged = Command::Charged { account, command: Box::new(command) };
    state.apply(&Command::decode(&charged.encode()).unwrap())
}

/// Creates topics for `host` until its share is used up, and returns how many were created.
fn fill_share(state: &mut State, host: u8, partitions: u32, configs: &TopicConfigs) -> usize {
    let mut count = 0;
    loop {
        let command = state.topic_create_with(
            &format!("{host}-{partitions}-{count}"),
            partitions,
            configs.clone(),
        );
        match apply_for(state, host, command.unwrap()) {
            Outcome::Done(_) => count += 1,
            refusal => {
                assert_eq!(refusal, Outcome::ShareUsedUp);
                return count;
            }
        }
    }
}

#[test]
fn account_that_fills_its_share_of_the_metadata_leaves_room_for_another() {
    let replicas: Vec<String> = (100..270).map(|partition| format!("{partition}:1")).collect();
    let large = configs(&[(THROTTLED, &replicas.join(","))]);
    let usual = configs(&[("retention.ms", "2592000000")]);
    for (partitions, configs, fitting) in
        [(10, &usual, 12_000..13_000), (10_000, &usual, 12..13), (1, &large, 1_900..2_000)]
    {
        let mut state = booted(2);
        let count = fill_share(&mut state, 1, partitions, configs);
        assert!(fitting.contains(&count), "{count} topics of {partitions} partitions");

        let mut restarted = State::from_image(&state.image()).unwrap();
        let command = state.topic_create_with("next", partitions, configs.clone()).unwrap();
        assert_eq!(apply_for(&mut restarted, 1, command.clone()), Outcome::ShareUsedUp);
        assert!(matches!(apply_for(&mut restarted, 2, command), Outcome::Done(_)));
    }
}

#[test]
fn admin_creates_a_topic_after_any_number_of_accounts_have_filled_their_shares() {
    let mut state = booted(2);
    let counts: Vec<_> =
        (0..100).map(|host| fill_share(&mut state, host, 380, &configs(&[]))).collect();
    assert_eq!(counts.last(), Some(&0));
    assert!(matches!(create(&mut state, "urgent", 3_000), Outcome::Done(_)));
}

#[test]
fn holder_pays_for_growth_and_gets_all_back_at_the_deletion() {
    let mut state = booted(1);
    create(&mut state, "a", 1);
    for (host, partitions) in [(1, 5), (2, 9)] {
        let command = state.topic_alter("a", grow(partitions), &[]).unwrap();
        assert_eq!(apply_for(&mut state, host, command), Outcome::Done(TopicId(1)));
    }
    let shares = state.shares().filter(|share| share.resource == Resource::Partitions);
    let held: Vec<_> = shares.map(|share| (share.account.to_string(), share.held)).collect();
    assert_eq!(held, [("shop@10.0.0.1".to_owned(), 9)]);

    let alter_group = |value| {
        let edit = GroupConfigEdit::new(crate::GroupConfigKey::DeliveryLimit, value).unwrap();
        Command::GroupAlter { group: "mails".into(), edits: vec![edit] }
    };
    assert_eq!(apply_for(&mut state, 3, alter_group(Some("3"))), Outcome::Applied);
    assert_eq!(state.shares().count(), 6);
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&state));
    refuse_flipped_bits(&state);

    state.apply(&alter_group(None));
    delete(&mut state, "a");
    assert_eq!((state.shares().count(), state.config_bytes), (0, 0));
}

#[test]
fn marks_that_were_left_out_are_proposed_again_once_they_have_room() {
    let mut state = booted(1);
    let creation = state.topic_create("a", settings(1)).unwrap();
    let Outcome::Done(topic) = apply_for(&mut state, 1, creation) else { panic!("no topic") };
    let change = crate::Change::TopicSetQueues { topic, digest: 7, marks: vec![5, 6] };

    let real_bytes = std::mem::replace(&mut state.config_bytes, CONFIG_BYTES_MAX);
    state.apply(&change.command(&state, None).unwrap());
    assert_eq!(change.command(&state, None), Err(Outcome::Done(topic)));

    state.config_bytes = real_bytes;
    state.apply(&change.command(&state, None).expect("the marks have room"));
    assert_eq!(state.topic("a").unwrap().queue_marks, [5, 6]);
    assert_eq!(change.command(&state, None), Err(Outcome::Done(topic)));
}

#[test]
fn marks_of_queues_count_as_configs_of_their_holder_and_are_left_out_without_room() {
    let mut state = booted(1);
    let creation = state.topic_create("a", settings(1)).unwrap();
    let Outcome::Done(topic) = apply_for(&mut state, 1, creation) else { panic!("no topic") };
    let mark = Command::TopicMarkQueues { topic, digest: 7, marks: vec![5, 6] };

    let bytes_before = state.config_bytes;
    state.apply(&mark);
    assert_eq!(state.config_bytes, bytes_before + 20);
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&state));

    let mut full = state.clone();
    full.apply(&Command::TopicSetQueues { topic, digest: 0 });
    full.config_bytes = CONFIG_BYTES_MAX;
    full.apply(&mark);
    let unmarked = full.topic("a").unwrap();
    assert_eq!((unmarked.queues_digest, unmarked.queue_marks.len()), (7, 0));

    delete(&mut state, "a");
    assert_eq!((state.shares().count(), state.config_bytes), (0, 0));
}
