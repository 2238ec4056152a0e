//! Tests group offsets committed within transactions (T4).

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    CommittedOffset, GROUPS_TOPIC, GroupCommit, GroupDelete, GroupHeartbeat, GroupHeartbeatReply,
    GroupOffsets, GroupOffsetsReply, GroupPartition, GroupRemoveMember, Subscription,
    TopicSettings, TransactionOffset, TransactionWrite, group_home,
};

use super::producer::Producer;
use super::scene::{MOMENT, Scene};

/// A group as seen by one of its members, or by a client that is not a member.
#[derive(Clone, Default)]
pub struct Group {
    pub name: String,
    pub home: PartitionId,
    member: String,
    epoch: i32,
    assignment: Vec<GroupPartition>,
}

impl Group {
    /// Adds an offset to a write.
    pub fn add_offset(&self, write: &mut TransactionWrite, partition: PartitionId, offset: u64) {
        (write.group, write.member) = (self.name.clone(), self.member.clone());
        write.member_epoch = self.epoch;
        let offset = Offset(offset);
        write.offsets.push(TransactionOffset { partition, offset, ..Default::default() });
    }

    /// Returns the member's start offset, or `None` if it does not own the partition.
    fn start_of(&self, partition: PartitionId) -> Option<u64> {
        let assigned = self.assignment.iter().find(|assigned| assigned.id == partition)?;
        Some(assigned.committed.as_ref().map_or(0, |committed| committed.offset.0))
    }
}

impl Scene {
    /// A group whose coordinator is this broker.
    pub fn group_at(&self, broker: usize) -> Group {
        let name = self.name_at(broker, GROUPS_TOPIC, group_home);
        Group { home: self.home(GROUPS_TOPIC, group_home(&name)), name, ..Group::default() }
    }

    pub fn stage(
        &mut self,
        producer: &mut Producer,
        group: &Group,
        partition: PartitionId,
        offset: u64,
    ) -> Result<(), ErrorCode> {
        let mut write = producer.write(&[]);
        group.add_offset(&mut write, partition, offset);
        self.call(group.home, &write).map(drop)
    }

    /// Waits a moment, and returns the group's offset.
    pub fn committed_offset(&mut self, group: &Group, partition: PartitionId) -> Option<u64> {
        self.pass(MOMENT);
        let request = GroupOffsets { group: group.name.clone(), ..Default::default() };
        let reply = self.call(group.home, &request).ok()?;
        let partitions = GroupOffsetsReply::decode(&reply.control).unwrap().partitions;
        Some(partitions.into_iter().find(|known| known.id == partition)?.committed?.offset.0)
    }

    /// Commits an offset outside any transaction.
    pub fn commit_offset(&mut self, group: &Group, partition: PartitionId, offset: u64) {
        let offset = CommittedOffset { partition, offset: Offset(offset), ..Default::default() };
        let commit =
            GroupCommit { group: group.name.clone(), offsets: vec![offset], ..Default::default() };
        self.call(group.home, &commit).unwrap();
    }

    fn join(&mut self, group: &Group, member: &str) -> Group {
        let mut member = Group { member: member.into(), ..group.clone() };
        self.beat(&mut member);
        member
    }

    fn beat(&mut self, member: &mut Group) {
        let owned = member.assignment.iter().map(|partition| partition.id).collect();
        let heartbeat = GroupHeartbeat {
            group: member.name.clone(),
            member: member.member.clone(),
            epoch: member.epoch,
            owned: (member.epoch > 0).then_some(owned),
            subscription: Some(Subscription { topics: vec!["t".into()], pattern: String::new() }),
            ..Default::default()
        };
        let reply = self.call(member.home, &heartbeat).unwrap();
        let reply = GroupHeartbeatReply::decode(&reply.control).unwrap();
        member.epoch = reply.epoch;
        reply.assignment.into_iter().for_each(|assignment| member.assignment = assignment);
    }
}

#[test]
fn staged_offset_takes_effect_with_the_commit_and_not_with_an_abort() {
    let mut scene = Scene::new();
    let (mut producer, group, input) = (scene.producer(), scene.group_at(2), scene.partitions[0]);
    scene.stage(&mut producer, &group, input, 5).unwrap();
    assert_eq!(scene.committed_offset(&group, input), None);
    let delete = GroupDelete { group: group.name.clone() };
    assert_eq!(scene.call(group.home, &delete), Err(ErrorCode::GroupNotEmpty));
    scene.commit(&mut producer);
    assert_eq!(scene.committed_offset(&group, input), Some(5));
    scene.stage(&mut producer, &group, input, 9).unwrap();
    scene.abort(&mut producer);
    assert_eq!(scene.committed_offset(&group, input), Some(5));
    scene.restart_all();
    assert_eq!(scene.committed_offset(&group, input), Some(5));
    scene.call(group.home, &delete).unwrap();
}

/// Rule 10.
#[test]
pub fn next_owner_gets_a_partition_only_with_the_outcome_of_its_staged_offset() {
    for (commit, start) in [(true, 5), (false, 0)] {
        let mut scene = Scene::new();
        let (mut producer, group, [input, other, _]) =
            (scene.producer(), scene.group_at(2), scene.partitions);
        let former = scene.join(&group, "former");
        scene.stage(&mut producer, &former, input, 5).unwrap();
        let removal = GroupRemoveMember { group: group.name.clone(), member: "former".into() };
        scene.call(group.home, &removal).unwrap();
        assert_eq!(scene.stage(&mut producer, &former, input, 6), Err(ErrorCode::UnknownMember));
        let mut next = scene.join(&group, "next");
        scene.beat(&mut next);
        assert_eq!([input, other].map(|partition| next.start_of(partition)), [None, Some(0)]);
        scene.try_end(&mut producer, commit).unwrap();
        scene.pass(MOMENT);
        scene.beat(&mut next);
        assert_eq!(next.start_of(input), Some(start));
    }
}

#[test]
fn staged_offset_survives_snapshots_of_its_home_and_a_change_of_leaders() {
    let mut scene =
        Scene::with(TopicSettings::unlimited(3), |config| config.groups.snapshot_bytes = 1_024);
    let (mut producer, group, [input, other, _]) =
        (scene.producer(), scene.group_at(2), scene.partitions);
    scene.stage(&mut producer, &group, input, 5).unwrap();
    (1..100).for_each(|offset| scene.commit_offset(&group, other, offset));
    scene.pass(Nanos::from_secs(3));
    assert!(scene.cluster.counter(2, 0, "group_snapshots") > 0);
    scene.fail_over(2);
    scene.commit(&mut producer);
    assert_eq!(scene.committed_offset(&group, input), Some(5));
}

/// I11.
#[test]
fn staged_offset_does_not_take_back_a_higher_one_that_was_committed_meanwhile() {
    let mut scene = Scene::new();
    let (group, input) = (scene.group_at(2), scene.partitions[0]);
    let [mut slow, mut quick] = ["slow", "quick"].map(|name| scene.init(name, 60_000));
    scene.stage(&mut slow, &group, input, 5).unwrap();
    scene.commit_offset(&group, input, 7);
    scene.commit(&mut slow);
    assert_eq!(scene.committed_offset(&group, input), Some(7));

    scene.stage(&mut slow, &group, input, 8).unwrap();
    scene.stage(&mut quick, &group, input, 9).unwrap();
    scene.commit(&mut quick);
    assert_eq!(scene.committed_offset(&group, input), Some(9));
    scene.commit(&mut slow);
    assert_eq!(scene.committed_offset(&group, input), Some(9));
}
