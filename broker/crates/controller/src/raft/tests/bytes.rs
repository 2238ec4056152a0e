//! Tests that the encoding of records and messages is stable, and that decoding is strict.

use bytes::Bytes;
use corelog_base::codec::{DecodeError, Writer};
use corelog_base::io::random::Random;
use corelog_testkit::{assert_rejects_damage, sealed};

use super::rig::id;
use crate::raft::members::ReplicaId;
use crate::raft::*;

fn members() -> Members {
    Members {
        voters: vec![id(1), id(4)],
        learners: vec![id(5)],
        voters_outgoing: vec![id(1), id(2)],
        learners_next: vec![id(2)],
        auto_leave: true,
    }
}

fn entries() -> Vec<LogEntry> {
    let command = Payload::Command(Bytes::from_static(b"topic"));
    let changes = vec![
        MemberChange::AddVoter(id(4)),
        MemberChange::AddLearner(id(2)),
        MemberChange::Remove(id(3)),
    ];
    vec![
        LogEntry { index: 8, term: 2, payload: Payload::Noop },
        LogEntry { index: 9, term: 3, payload: command },
        LogEntry { index: 10, term: 3, payload: Payload::Members(changes) },
        LogEntry { index: 11, term: 3, payload: Payload::Members(vec![]) },
    ]
}

fn snapshot() -> Snapshot {
    Snapshot { index: 7, term: 2, members: members(), image: Bytes::from_static(b"state") }
}

fn records() -> Vec<Record> {
    let mut records = vec![
        Record::HardState(HardState { term: 3, vote: Some(id(2)), commit: 9 }),
        Record::HardState(HardState::default()),
        Record::Snapshot(snapshot()),
    ];
    records.extend(entries().into_iter().map(|entry| Record::Entry { commit: 9, entry }));
    records
}

fn messages() -> Vec<PeerMessage> {
    let request = |ballot, is_transfer| PeerBody::VoteRequest {
        ballot,
        is_transfer,
        last_index: 9,
        last_term: 3,
        commit: 8,
        commit_term: 2,
    };
    let bodies = vec![
        PeerBody::Append { previous_index: 7, previous_term: 2, commit: 9, entries: entries() },
        PeerBody::Append { previous_index: 0, previous_term: 0, commit: 0, entries: vec![] },
        PeerBody::AppendReply { index: 9, commit: 8, hint: None },
        PeerBody::AppendReply { index: 9, commit: 8, hint: Some((4, 2)) },
        request(VoteKind::PreVote, false),
        request(VoteKind::Vote, true),
        PeerBody::VoteReply { ballot: VoteKind::Vote, is_granted: true, commit: 0, commit_term: 0 },
        PeerBody::VoteReply {
            ballot: VoteKind::PreVote,
            is_granted: false,
            commit: 8,
            commit_term: 2,
        },
        PeerBody::Snapshot(snapshot()),
        PeerBody::Heartbeat { commit: 8 },
        PeerBody::HeartbeatReply { commit: 8 },
        PeerBody::TimeoutNow,
        PeerBody::LogLost,
        PeerBody::ReadIndex { round: u64::MAX },
        PeerBody::ReadIndexReply { round: 3, index: 9 },
    ];
    bodies.into_iter().map(|body| PeerMessage { from: id(1), to: id(2), term: 3, body }).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn record_encoding_is_stable() {
    let golden: Vec<&str> = include_str!("testdata/records.txt").lines().collect();
    let found: Vec<String> = records().iter().map(|record| hex(&record.encode())).collect();
    assert_eq!(found, golden);
}

#[test]
fn message_encoding_is_stable() {
    let golden: Vec<&str> = include_str!("testdata/messages.txt").lines().collect();
    let found: Vec<String> = messages().iter().map(|message| hex(&message.encode())).collect();
    assert_eq!(found, golden);
}

#[test]
fn records_and_messages_round_trip_and_corrupt_ones_are_refused() {
    for record in records() {
        let bytes = record.encode();
        assert_eq!(Record::decode(&bytes), Ok(record));
        assert_rejects_damage(&bytes, Record::decode);
    }
    for message in messages() {
        let bytes = message.encode();
        assert_eq!(PeerMessage::decode(&bytes), Ok(message));
        assert_rejects_damage(&bytes, PeerMessage::decode);
    }
}

#[test]
fn corrupt_fields_with_valid_checksum_never_panic() {
    let mut random = Random::new(3);
    let bodies: Vec<Vec<u8>> = (records().iter().map(Record::encode))
        .chain(messages().iter().map(PeerMessage::encode))
        .collect();
    let mut read = 0;
    for _ in 0..40_000 {
        let mut body = bodies[random.below(bodies.len() as u64) as usize].clone();
        for _ in 0..1 + random.below(3) {
            let at = 4 + random.below(body.len() as u64 - 4) as usize;
            body[at] = match random.below(3) {
                0 => random.below(5) as u8,
                1 => 0xff,
                _ => random.next_u64() as u8,
            };
        }
        let body = sealed(&body);
        if let Ok(record) = Record::decode(&body) {
            assert_eq!(record.encode(), body);
            read += 1;
        }
        if let Ok(message) = PeerMessage::decode(&body) {
            assert_eq!(message.encode(), body);
            read += 1;
        }
    }
    assert!(read > 1_000, "or nothing was tried");
}

#[test]
fn contradictory_messages_are_refused() {
    let refused = |from: u64, to: u64, term, body| {
        let message = PeerMessage { from: id(from), to: id(to), term, body };
        assert_eq!(PeerMessage::decode(&message.encode()), Err(DecodeError), "{message:?}");
    };
    let append = |previous_index, previous_term, entries| PeerBody::Append {
        previous_index,
        previous_term,
        commit: 0,
        entries,
    };
    refused(1, 1, 3, PeerBody::TimeoutNow);
    refused(0, 1, 3, PeerBody::TimeoutNow);
    refused(1, 2, 0, PeerBody::TimeoutNow);
    refused(1, 2, u64::MAX, PeerBody::TimeoutNow);
    refused(1, 2, 3, PeerBody::Heartbeat { commit: u64::MAX });
    refused(1, 2, 3, append(6, 2, entries()));
    refused(1, 2, 2, append(7, 2, entries()));
    refused(1, 2, 3, append(7, 3, entries()));
    refused(1, 2, 3, append(7, 0, vec![]));
    refused(1, 2, 1, PeerBody::Snapshot(snapshot()));
    let mut strange = snapshot();
    strange.members.learners = vec![id(4)];
    refused(1, 2, 3, PeerBody::Snapshot(strange));
}

#[test]
fn raft_crate_accepts_all_valid_members() {
    let mut random = Random::new(5);
    let mut taken = 0;
    for seed in 0..20_000 {
        let mut list = |percent| {
            (1..=6).filter(|_| random.chance(percent, 100)).map(ReplicaId).collect::<Vec<_>>()
        };
        let mut members = Members { voters: list(50), ..Members::default() };
        members.learners = list(20);
        if seed % 2 == 0 {
            members.voters_outgoing = list(50);
            members.learners_next = list(10);
            members.auto_leave = seed % 4 == 0;
        }
        if !members.is_valid() {
            continue;
        }
        taken += 1;
        let snapshot = Snapshot { index: 4, term: 2, members, image: Bytes::new() };
        let mut fold = LogReplay::default();
        fold.on_record(&Record::Snapshot(snapshot.clone()).encode());
        let config = RaftNodeConfig::new(id(1));
        let group = RaftNode::restart(config, fold.finish().unwrap(), Random::new(seed));
        assert_eq!(group.members(), &snapshot.members);
    }
    assert!(taken > 2_000, "{taken}");
}

#[test]
fn newer_format_is_refused() {
    let mut writer = Writer::new(RECORD_FORMAT + 1, 1);
    (0..3).for_each(|_| writer.u64(1));
    assert_eq!(Record::decode(&writer.finish()), Err(DecodeError));
    let writer = Writer::new(MESSAGE_FORMAT + 1, 8);
    assert_eq!(PeerMessage::decode(&writer.finish()), Err(DecodeError));
}
