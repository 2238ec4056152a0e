//! Fuzzes metadata commands and snapshots: they are decoded, applied, encoded and decoded again.

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Wall;
use corelog_controller::{BrokerRecord, Command, LaneReplica, State};
use corelog_protocol::access::{Membership, Operation, Pattern, Principal, ResourceKind, Rule};
use corelog_protocol::ids::{BrokerId, Epoch, Incarnation, LaneId, Lsn, PartitionId, Position};
use corelog_protocol::message::{AccessEdit, PasswordVerifier};
use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism, Verifier};

use crate::tape::{Script, Tape, repair_body};

/// Runs one input: an optional snapshot, followed by commands. Each is length-prefixed.
pub fn run(input: &[u8]) {
    let mut tape = Tape::new(input);
    let mut state = State::default();
    if tape.u8() & 1 == 1 {
        let mut body = tape.bytes().to_vec();
        repair_body(&mut body);
        let Ok(read) = State::from_image(&body) else { return };
        check(&read);
        state = read;
    }
    while !tape.is_over() {
        let mut body = tape.bytes().to_vec();
        repair_body(&mut body);
        let Ok(command) = Command::decode(&body) else { continue };
        assert!(command.encode() == body);
        let before = state.version();
        state.apply(&command);
        assert!(state.version() == before.wrapping_add(1));
        check(&state);
    }
}

/// Checks that the encoded state decodes to the same state, and that lookups match the lists.
fn check(state: &State) {
    assert!(State::from_image(&state.image()).as_ref() == Ok(state));
    for topic in state.topics().values() {
        assert!(state.topic(&topic.name) == Some(topic));
        for (partition, _) in topic.partitions().take(3) {
            assert!(state.topic_of(partition) == Some(topic));
            assert!(!state.is_deleted(partition));
        }
    }
    for range in state.purged() {
        assert!(state.is_deleted(range.first));
        let last = PartitionId(range.first.0 + (range.count - 1));
        assert!(state.is_deleted(last) && state.topic_of(last).is_none());
    }
}

/// A bootstrap, created and deleted topics, and the resulting snapshot.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let alone = || [LaneReplica { broker: BrokerId(1), directory: DirectoryId(0) }].into();
    let mut state = State::default();
    let mut commands = vec![Command::Boot { lanes: vec![alone(), alone()] }];
    state.apply(&commands[0]);
    for (name, partitions) in [("a", 1), ("bb", 3), ("c", 2)] {
        let settings = corelog_controller::TopicSettings {
            partitions,
            retention_ms: Some(60_000),
            retention_bytes: None,
            cleanup: Default::default(),
        };
        let mut command = state.topic_create(name, settings).expect("a good topic");
        if partitions > 1 {
            let account = corelog_base::account::Account::of_client([10, 0, 0, 1].into(), name);
            command = Command::Charged { account, command: Box::new(command) };
        }
        state.apply(&command);
        commands.push(command);
    }
    commands.push(Command::TopicDeleteAndPurge { name: "a".into() });
    commands.push(Command::TopicDeleteAndPurge { name: "bb".into() });
    state.apply(&commands[4]);
    let script = |script, commands: &[Command]| {
        commands.iter().fold(script, |script: Script, one| script.bytes(&one.encode())).0
    };
    let moving = cluster();
    let mut moved = State::default();
    moving.iter().for_each(|command| _ = moved.apply(command));
    let securing = access();
    let mut secured = State::default();
    securing.iter().for_each(|command| _ = secured.apply(command));
    vec![
        script(Script::default().numbers(&[0]), &commands),
        script(Script::default().numbers(&[1]).bytes(&state.image()), &commands[5..]),
        script(Script::default().numbers(&[0]), &moving),
        script(Script::default().numbers(&[1]).bytes(&moved.image()), &moving[5..]),
        script(Script::default().numbers(&[0]), &securing),
        script(Script::default().numbers(&[1]).bytes(&secured.image()), &securing[2..]),
    ]
}

/// The first admin, and a user with a role, ACL rules and two passwords.
pub(crate) fn access() -> Vec<Command> {
    let (stored_key, server_key) = (vec![2; 32], vec![3; 32]);
    let verifier = Verifier { salt: vec![1], iterations: ITERATIONS_MIN, stored_key, server_key };
    let verifiers =
        || vec![PasswordVerifier { mechanism: Mechanism::Sha256, verifier: verifier.clone() }];
    let shop = Principal::user("shop").expect("a good name");
    let rule =
        Rule::allow(shop.clone(), Operation::Read, ResourceKind::Topic, Pattern::from_text("a*"));
    let change = |edits| Command::Access { now: Wall(1_000), edits };
    vec![
        Command::FirstAdmin { name: "admin".into(), verifiers: verifiers() },
        change(vec![
            AccessEdit::CreateUser { name: "shop".into(), verifiers: verifiers() },
            AccessEdit::AddMember(Membership::new("monitor", shop).expect("a good name")),
            AccessEdit::AddRule(Rule { host: Some([10, 0, 0, 7].into()), ..rule.clone() }),
        ]),
        change(vec![
            AccessEdit::SetPassword {
                name: "shop".into(),
                verifiers: verifiers(),
                keep_previous_ms: 9,
            },
            AccessEdit::RemoveRule(rule),
        ]),
    ]
}

/// Four brokers, and a lane with changes of leader, epoch and replicas.
fn cluster() -> Vec<Command> {
    let register = |id: u32| Command::BrokerRegister {
        record: BrokerRecord {
            id: BrokerId(id),
            incarnation: Incarnation(u64::from(id)),
            life: 1,
            address: ([127, 0, 0, 1], 7420).into(),
            rack: "r".into(),
            kafka: None,
            shards: 1,
            age: 9,
            directories: [0, 1].map(DirectoryId).into(),
            cluster_version: 1,
            options: Default::default(),
        },
    };
    let mut commands: Vec<Command> = (1..=4).map(register).collect();
    let set = |ids: [u32; 3]| {
        ids.map(|id| LaneReplica { broker: BrokerId(id), directory: DirectoryId(0) }).into()
    };
    let lane = LaneId(1);
    let lead = |epoch, broker| Command::LaneLeader {
        lane,
        epoch: Epoch(epoch),
        broker: BrokerId(broker),
        position: Position { epoch: Epoch(epoch - 1), end: Lsn(7) },
    };
    commands.extend([
        Command::Boot { lanes: vec![set([1, 2, 3]), set([2, 3, 1])] },
        lead(1, 2),
        Command::LaneReassign { lane, epoch: Epoch(1), replicas: set([2, 3, 4]) },
        Command::LaneFinishTransfer { lane, epoch: Epoch(1), number: 7 },
        Command::LaneFence { lane, epoch: Epoch(3) },
        lead(3, 4),
        Command::LaneReassigned { lane, epoch: Epoch(3) },
        Command::LanePreferLeader { lane, epoch: Epoch(3), to: BrokerId(2) },
        Command::LaneSetTransfer { lane, epoch: Epoch(3), to: None },
        Command::LaneReassign { lane, epoch: Epoch(3), replicas: set([4, 3, 1]) },
        Command::LaneFinishTransfer { lane, epoch: Epoch(3), number: 14 },
        Command::BrokerRemove { id: BrokerId(1) },
        Command::BrokerRemove { id: BrokerId(4) },
    ]);
    commands
}
