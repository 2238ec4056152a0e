//! Small scenarios that each test one event and its consequences.

use super::rig::{Rig, id};
use crate::raft::*;

fn committed(rig: &mut Rig, leader: u64) -> u64 {
    let command = rig.propose(leader).expect("it leads");
    rig.run(6);
    assert!(rig.is_acknowledged(command));
    command
}

fn all(voters: &[u64]) -> Vec<ReplicaId> {
    voters.iter().copied().map(id).collect()
}

/// Elects a leader, which commits a command.
fn led(mut rig: Rig) -> (Rig, u64) {
    let leader = rig.elect();
    committed(&mut rig, leader);
    (rig, leader)
}

fn isolate(rig: &mut Rig, node: u64) {
    rig.cut.extend(rig.nodes.keys().flat_map(|&other| [(node, other), (other, node)]));
}

/// `last` is the index and term of the candidate's last entry.
fn vote_request(from: u64, to: u64, term: u64, last: u64) -> PeerMessage {
    let body = PeerBody::VoteRequest {
        ballot: VoteKind::Vote,
        is_transfer: false,
        last_index: last,
        last_term: last,
        commit: 1,
        commit_term: 1,
    };
    PeerMessage { from: id(from), to: id(to), term, body }
}

#[test]
fn only_member_elects_itself_and_commits_once_durable() {
    let mut rig = Rig::new(1, 1, 1);
    rig.is_disk_instant = false;
    rig.group(1).campaign();
    let command = rig.propose(1).expect("elected without a word from anyone");
    rig.run(3);
    assert!(!rig.is_acknowledged(command), "nothing is durable yet");
    // The snapshot, the hard state, the election's hard state, the leader's first entry, and the command.
    rig.make_durable(1, 6);
    assert_eq!(rig.nodes[&1].disk.len(), 5);
    assert!(rig.is_acknowledged(command));
    assert!(!rig.group(1).wants_ticks(), "there is nobody to talk to");
}

#[test]
fn only_member_applies_its_durable_log_before_leading_again() {
    let mut rig = Rig::new(2, 1, 1);
    rig.group(1).campaign();
    for _ in 0..5 {
        let command = rig.propose(1).unwrap();
        assert!(rig.is_acknowledged(command));
    }
    rig.crash(1);
    rig.is_disk_instant = false;
    rig.start(1);
    assert_eq!(rig.group(1).status().role, Role::Follower);
    assert_eq!(rig.agreement(&all(&[1])), Some(rig.nodes[&1].chain.last_command));
}

#[test]
fn three_members_elect_a_leader_and_apply_its_commands() {
    let mut rig = Rig::new(3, 3, 3);
    let leader = rig.elect();
    for _ in 0..20 {
        committed(&mut rig, leader);
    }
    assert!(rig.agreement(&all(&[1, 2, 3])).is_some());
    assert_eq!(rig.seen.leaders.len(), 1, "nobody else stood");
}

#[test]
fn follower_with_stalled_disk_keeps_only_the_latest_heartbeat_reply() {
    let (mut rig, leader) = led(Rig::new(5, 3, 3));
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    rig.is_disk_instant = false;
    let command = rig.propose(leader).expect("it leads");
    rig.run(3);
    rig.make_durable(leader, usize::MAX);
    rig.make_durable(others[0], usize::MAX);
    rig.run(100);
    assert!(rig.is_acknowledged(command));
    let &(through, _) = rig.nodes[&others[1]].written.back().expect("under way");
    let group = rig.group(others[1]);
    group.on_durable(through);
    let is_reply = |output: &Output| match output {
        Output::Send(message) => matches!(message.body, PeerBody::HeartbeatReply { .. }),
        _ => false,
    };
    let outputs = std::iter::from_fn(|| group.poll());
    let replies = outputs.filter(is_reply).count();
    // One reply for the record, and one for each advance of the commit index.
    assert!((1..5).contains(&replies), "{replies} of some 50");
}

#[test]
fn leader_in_a_minority_commits_nothing_and_steps_down() {
    let (mut rig, old) = led(Rig::new(4, 5, 5));
    let friend = (1..=5).find(|node| *node != old).unwrap();
    for a in 1..=5 {
        for b in 1..=5 {
            if [old, friend].contains(&a) != [old, friend].contains(&b) {
                rig.cut.insert((a, b));
            }
        }
    }
    let lost = rig.propose(old).expect("it does not know yet");
    rig.run(30);
    assert!(!rig.is_acknowledged(lost));
    assert_ne!(rig.group(old).status().role, Role::Leader, "it hears of no quorum");
    let new = rig.elect();
    assert!(![old, friend].contains(&new));
    committed(&mut rig, new);
    rig.cut.clear();
    rig.run(60);
    assert!(rig.seen.lost.contains(&lost), "its proposer is notified");
    rig.check_lost();
    assert!(rig.agreement(&all(&[1, 2, 3, 4, 5])).is_some());
}

#[test]
fn reconnected_member_does_not_cause_an_election() {
    let mut rig = Rig::new(5, 3, 3);
    let leader = rig.elect();
    let other = (1..=3).find(|node| *node != leader).unwrap();
    isolate(&mut rig, other);
    rig.run(200);
    let term = rig.group(leader).status().term;
    rig.cut.clear();
    committed(&mut rig, leader);
    rig.run(20);
    assert_eq!(rig.group(leader).status().term, term, "asking before standing disturbs nobody");
    assert!(rig.agreement(&all(&[1, 2, 3])).is_some());
}

#[test]
fn vote_is_sent_only_once_durable_and_not_given_twice_per_term() {
    let mut rig = Rig::new(6, 3, 3);
    rig.is_disk_instant = false;
    // The bootstrap records are durable on all nodes.
    (1..=3).for_each(|node| rig.make_durable(node, usize::MAX));
    let request = |from: u64| vote_request(from, 1, 9, 1);
    let replies = |rig: &mut Rig| -> Vec<Output> {
        let mut replies = Vec::new();
        while let Some(output) = rig.group(1).poll() {
            if let Output::Append { number, body } = &output {
                rig.nodes.get_mut(&1).unwrap().written.push_back((*number, body.clone()));
            } else {
                replies.push(output);
            }
        }
        replies.retain(|output| matches!(output, Output::Send(_)));
        replies
    };
    rig.group(1).on_message(&request(2)).unwrap();
    assert_eq!(replies(&mut rig), [], "the vote is on its way to the disk");
    let node = rig.nodes.get_mut(&1).unwrap();
    let number = node.written.back().unwrap().0;
    let bodies: Vec<_> = node.written.drain(..).map(|(_, body)| body).collect();
    node.disk.extend(bodies);
    rig.group(1).on_durable(number);
    let is_granted = |outputs: &[Output], to: u64| {
        outputs.iter().any(|output| {
            let Output::Send(message) = output else { return false };
            let PeerBody::VoteReply { is_granted, .. } = message.body else { return false };
            message.to == id(to) && is_granted
        })
    };
    assert!(is_granted(&replies(&mut rig), 2));
    rig.crash(1);
    rig.start(1);
    rig.group(1).on_message(&request(3)).unwrap();
    let to_other = replies(&mut rig);
    assert!(!to_other.is_empty() && !is_granted(&to_other, 3), "2 has the vote of this term");
    rig.group(1).on_message(&request(2)).unwrap();
    assert!(is_granted(&replies(&mut rig), 2), "said again, it is the same vote");
}

#[test]
fn joining_member_gets_snapshot_then_entries_then_a_vote() {
    let mut rig = Rig::new(7, 2, 1);
    rig.group(1).campaign();
    for _ in 0..10 {
        committed(&mut rig, 1);
    }
    rig.checkpoint(1);
    rig.change(1, &[MemberChange::AddLearner(id(2))]).unwrap();
    rig.run(20);
    assert_eq!(rig.seen.installs, 1, "the members of the bootstrap are in no entry");
    assert_eq!(rig.group(2).members().learners, [id(2)]);
    committed(&mut rig, 1);
    assert!(rig.agreement(&all(&[1, 2])).is_some());
    rig.change(1, &[MemberChange::AddVoter(id(2))]).unwrap();
    rig.run(5);
    assert_eq!(rig.group(2).members(), &Members::of_voters(&all(&[1, 2])));
    rig.crash(2);
    let command = rig.propose(1).unwrap();
    rig.run(5);
    assert!(!rig.is_acknowledged(command), "its ack is needed from now on");
    rig.start(2);
    rig.elect();
    rig.run(30);
    assert!(rig.is_acknowledged(command));
}

#[test]
fn lost_snapshot_is_sent_again() {
    let mut rig = Rig::new(8, 2, 1);
    rig.group(1).campaign();
    committed(&mut rig, 1);
    rig.change(1, &[MemberChange::AddLearner(id(2))]).unwrap();
    rig.cut.insert((1, 2));
    rig.run(10);
    rig.cut.clear();
    rig.run(150);
    assert!(rig.agreement(&all(&[1, 2])).is_some());
}

#[test]
fn several_members_change_through_a_joint_majority() {
    let mut rig = Rig::new(9, 5, 3);
    let leader = rig.elect();
    let out = (1..=3).find(|node| *node != leader).unwrap();
    let steps = [
        MemberChange::AddVoter(id(4)),
        MemberChange::AddVoter(id(5)),
        MemberChange::Remove(id(out)),
    ];
    rig.change(leader, &steps).unwrap();
    assert_eq!(rig.change(leader, &steps), Err(ProposeError::Busy));
    rig.run(60);
    let members = rig.group(leader).members().clone();
    assert!(!members.is_joint() && members.voters.len() == 4 && !members.is_voter(id(out)));
    committed(&mut rig, leader);
    assert!(rig.agreement(&members.voters).is_some());
    let term = rig.group(leader).status().term;
    rig.run(300);
    assert_eq!(rig.group(leader).status().term, term, "who was removed disturbs nobody");
}

#[test]
fn leader_must_transfer_leadership_before_its_removal() {
    let mut rig = Rig::new(10, 3, 3);
    let leader = rig.elect();
    let next = (1..=3).find(|node| *node != leader).unwrap();
    let remove = [MemberChange::Remove(id(leader))];
    assert_eq!(rig.change(leader, &remove), Err(ProposeError::TransferFirst));
    rig.group(leader).transfer_leader(id(next)).unwrap();
    assert_eq!(rig.group(leader).propose(vec![1], 99), Err(ProposeError::Busy));
    rig.run(5);
    assert_eq!(rig.leader(), Some(next), "without waiting for a timeout");
    rig.change(next, &remove).unwrap();
    rig.run(10);
    committed(&mut rig, next);
    let known = Some(id(next));
    let not_leader = Err(ProposeError::NotLeader { leader: known });
    let follower = (1..=3).find(|node| ![leader, next].contains(node)).unwrap();
    assert_eq!(rig.group(follower).propose(vec![1], 99), not_leader);
}

#[test]
fn first_remaining_voter_leads_at_once_when_the_leader_exits() {
    for seed in 20..26 {
        let (mut rig, leader) = led(Rig::new(seed, 3, 3));
        let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
        rig.crash(leader);
        // The second voter keeps waiting when the leader exits, and both keep waiting when a follower exits.
        for (node, gone) in [(others[1], leader), (others[0], others[1]), (others[0], leader)] {
            assert!(others.iter().all(|other| rig.group(*other).status().role != Role::Leader));
            rig.group(node).on_peer_exited(id(gone));
            rig.run(3);
        }
        assert_eq!(rig.leader(), Some(others[0]), "without waiting for a timeout");
        committed(&mut rig, others[0]);
    }
}

#[test]
fn member_with_a_lost_disk_does_not_vote() {
    let (mut rig, leader) = led(Rig::new(11, 3, 3));
    let other = (1..=3).find(|node| *node != leader).unwrap();
    rig.crash(other);
    rig.nodes.get_mut(&other).unwrap().disk.clear();
    rig.start(other);
    let heartbeat = PeerMessage {
        from: id(leader),
        to: id(other),
        term: rig.group(leader).status().term,
        body: PeerBody::Heartbeat { commit: 3 },
    };
    let refused = rig.group(other).on_message(&heartbeat);
    assert_eq!(refused, Err(Refused::LostLog { known: 3, last: 1 }));
    let vote = vote_request(leader, other, 50, 9);
    assert_eq!(rig.group(other).on_message(&vote), refused, "no vote, whoever asks");
    for _ in 0..50 {
        rig.group(other).tick();
    }
    assert_ne!(rig.group(other).status().role, Role::Candidate);
}

#[test]
fn invalid_messages_are_refused() {
    let mut rig = Rig::new(12, 3, 3);
    let leader = rig.elect();
    let other = (1..=3).find(|node| *node != leader).unwrap();
    let term = rig.group(leader).status().term;
    let from = |from: u64, to: u64, body| PeerMessage { from: id(from), to: id(to), term, body };
    let ack = PeerBody::AppendReply { index: 1_000, commit: 1, hint: None };
    let refused = rig.group(leader).on_message(&from(other, leader, ack.clone()));
    assert_eq!(refused, Err(Refused::AheadOfLeader { from: id(other), index: 1_000 }));
    let refused = rig.group(leader).on_message(&from(other, other + 7, ack));
    assert_eq!(refused, Err(Refused::WrongRecipient { to: id(other + 7) }));
    let ack = PeerBody::AppendReply { index: 1, commit: 1, hint: None };
    let refused = rig.group(leader).on_message(&from(9, leader, ack));
    assert_eq!(refused, Err(Refused::UnknownSender { from: id(9) }));
    let snapshot = Snapshot {
        index: 100,
        term,
        members: Members::of_voters(&all(&[8, 9])),
        image: bytes::Bytes::new(),
    };
    let refused = rig.group(other).on_message(&from(leader, other, PeerBody::Snapshot(snapshot)));
    assert_eq!(refused, Err(Refused::NotAMember));
    committed(&mut rig, leader);
}

/// An isolated leader, two nodes that continue without it, and a fourth one that can be added.
fn cut_off_leader(seed: u64) -> (Rig, u64, u64) {
    let (mut rig, old) = led(Rig::new(seed, 4, 3));
    isolate(&mut rig, old);
    let new = loop {
        rig.run(10);
        let leads = |node: &u64| {
            *node != old && rig.nodes[node].group.as_ref().unwrap().status().role == Role::Leader
        };
        if let Some(new) = (1..=3).find(leads) {
            break new;
        }
    };
    (rig, old, new)
}

#[test]
fn isolated_leader_removed_from_the_group_can_neither_commit_nor_win() {
    let (mut rig, old) = led(Rig::new(13, 4, 3));
    isolate(&mut rig, old);
    // The isolated leader still accepts proposals, including membership changes.
    let lost = rig.propose(old).expect("it leads, as far as it knows");
    rig.change(old, &[MemberChange::AddVoter(id(4))]).expect("it leads, as far as it knows");
    rig.run(60);
    let new = rig.elect();
    assert_ne!(new, old);
    rig.change(new, &[MemberChange::AddLearner(id(4))]).unwrap();
    rig.run(30);
    rig.change(new, &[MemberChange::AddVoter(id(4)), MemberChange::Remove(id(old))]).unwrap();
    rig.run(60);
    let members = rig.group(new).members().clone();
    assert!(!members.is_joint() && members.voters.len() == 3 && !members.is_voter(id(old)));
    let command = committed(&mut rig, new);
    // After reconnecting, the old leader still considers itself a voter in the old configuration, two of whose members
    // are also in the new one.
    rig.cut.clear();
    let term = rig.group(new).status().term;
    rig.run(300);
    assert!(!rig.is_acknowledged(lost) && rig.is_acknowledged(command));
    assert_ne!(rig.group(old).status().role, Role::Leader);
    let status = rig.group(new).status();
    assert_eq!((status.role, status.term), (Role::Leader, term), "who was removed disturbs nobody");
    // Even after one of the other voters has crashed, the removed node cannot win an election, and the group
    // continues.
    let friend = (1..=3).find(|node| ![old, new].contains(node)).unwrap();
    rig.crash(friend);
    committed(&mut rig, new);
    rig.run(100);
    assert_ne!(rig.group(old).status().role, Role::Leader);
}

#[test]
fn change_of_members_waits_for_the_previous_one_across_leaders() {
    let (mut rig, old, new) = cut_off_leader(14);
    let friend = (1..=3).find(|node| ![old, new].contains(node)).unwrap();
    // The change is only in the leader's log.
    rig.cut.insert((new, friend));
    rig.change(new, &[MemberChange::AddLearner(id(4))]).unwrap();
    for changes in [
        &[MemberChange::Remove(id(old))][..],
        &[MemberChange::AddVoter(id(4)), MemberChange::Remove(id(old))],
    ] {
        assert_eq!(rig.change(new, changes), Err(ProposeError::Busy));
    }
    rig.run(3);
    assert_eq!(rig.change(new, &[MemberChange::Remove(id(old))]), Err(ProposeError::Busy));
    rig.cut.remove(&(new, friend));
    rig.run(20);
    let leader = rig.elect();
    assert_eq!(rig.group(leader).members().learners, [id(4)]);
    // A restart during the change makes no difference.
    rig.change(leader, &[MemberChange::AddVoter(id(4)), MemberChange::Remove(id(old))]).unwrap();
    assert_eq!(rig.change(leader, &[MemberChange::Remove(id(friend))]), Err(ProposeError::Busy));
    rig.crash(leader);
    rig.run(60);
    rig.start(leader);
    rig.cut.clear();
    rig.run(60);
    let leader = rig.elect();
    let members = rig.group(leader).members().clone();
    assert!(!members.is_joint(), "{members:?}");
    committed(&mut rig, leader);
    assert!(rig.agreement(&members.voters).is_some());
}

#[test]
fn each_joining_member_gets_a_snapshot_that_includes_it() {
    let mut rig = Rig::new(15, 3, 1);
    rig.group(1).campaign();
    committed(&mut rig, 1);
    // The snapshot for the first node is still being offered when the second node joins.
    rig.cut.insert((1, 2));
    rig.change(1, &[MemberChange::AddLearner(id(2))]).unwrap();
    rig.run(3);
    rig.change(1, &[MemberChange::AddLearner(id(3))]).unwrap();
    rig.run(30);
    rig.cut.clear();
    rig.run(150);
    assert!(rig.agreement(&all(&[1, 2, 3])).is_some());
}

#[test]
fn only_voter_sends_nothing_before_its_term_is_durable() {
    let mut rig = Rig::new(16, 2, 1);
    rig.group(1).campaign();
    rig.change(1, &[MemberChange::AddLearner(id(2))]).unwrap();
    rig.run(20);
    committed(&mut rig, 1);
    rig.crash(1);
    rig.is_disk_instant = false;
    rig.start(1);
    rig.group(1).campaign();
    let forgotten = rig.propose(1).expect("it leads again");
    for _ in 0..5 {
        rig.run(1);
        rig.make_durable(2, usize::MAX);
    }
    // Nothing from that term is on its disk, so it becomes leader of the same term again.
    let term = rig.group(1).status().term;
    rig.crash(1);
    rig.is_disk_instant = true;
    rig.start(1);
    rig.group(1).campaign();
    committed(&mut rig, 1);
    assert_eq!(rig.group(1).status().term, term);
    assert!(!rig.is_acknowledged(forgotten) && rig.agreement(&all(&[1, 2])).is_some());
}

#[test]
fn reelected_leader_reports_its_overwritten_proposals_as_lost() {
    let (mut rig, old) = led(Rig::new(17, 3, 3));
    isolate(&mut rig, old);
    let lost: Vec<u64> = (0..5).map(|_| rig.propose(old).expect("it leads")).collect();
    rig.run(60);
    // The five entries are replaced by the first entries of two leaders.
    rig.cut.clear();
    let new = rig.elect();
    assert_ne!(new, old);
    rig.run(20);
    rig.group(new).transfer_leader(id(old)).unwrap();
    rig.run(10);
    assert_eq!(rig.leader(), Some(old));
    assert!(lost.iter().all(|command| rig.seen.lost.contains(command)), "{:?}", rig.seen.lost);
}
