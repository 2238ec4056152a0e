//! Full disks in a cluster: a replica with free space leads. If there is none, retention frees space and the lanes
//! continue.

use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{TopicAlter, TopicAlterReply, TopicChanges};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::cluster::Cluster;

use super::rebuilding::{begun_with, fill, leader, text};
use super::world::{batch, produce};

/// Produces values until the end of the range, or until the leaders have refused batches for ten seconds. Returns the
/// next value.
fn fill_up(cluster: &mut Cluster, partition: PartitionId, values: std::ops::Range<u64>) -> u64 {
    let (mut value, mut refused) = (values.start, 0);
    let mut at = leader(cluster, partition);
    let mut client = cluster.world(at).client(0);
    while refused < 100 && value < values.end {
        let frame = produce(partition, Durability::QuorumDurable, value, &batch(&text(value), 1));
        cluster.world(at).send(client, &frame);
        let mut answer = None;
        for _ in 0..200 {
            cluster.pass(Nanos::from_millis(50));
            answer = cluster.world(at).take(client).pop();
            if answer.is_some() {
                break;
            }
        }
        let answer = answer.expect("each is answered");
        if answer.kind != FrameKind::Error {
            assert_eq!(answer.ack().base_offset.0, value);
            (value, refused) = (value + 1, 0);
            continue;
        }
        refused += 1;
        cluster.pass(Nanos::from_millis(100));
        match answer.error().code {
            ErrorCode::StorageFull => {}
            ErrorCode::NotLeader => {
                at = leader(cluster, partition);
                client = cluster.world(at).client(0);
            }
            code => panic!("{code:?}"),
        }
    }
    value
}

#[test]
fn full_cluster_frees_disk_space_after_retention_is_lowered() {
    check_freed([9 << 20; 3], 0);
}

#[test]
fn full_cluster_frees_disk_space_also_after_restarts() {
    check_freed([16 << 20; 3], 4);
}

#[test]
fn full_followers_free_disk_space_while_their_leader_has_room() {
    check_freed([32 << 20, 9 << 20, 10 << 20], 0);
}

#[test]
fn follower_that_is_full_alone_frees_its_disk_although_the_lane_keeps_an_old_record() {
    check_full_follower_is_freed(|_, _| {});
}

/// The first entries after the restart come from a leader that has not committed anything yet.
#[test]
fn full_follower_learns_the_committed_lsn_while_entries_wait_for_room() {
    check_full_follower_is_freed(|cluster, full| {
        (0..3).for_each(|at| cluster.kill(at));
        cluster.world(full).disk_bytes_max -= 1 << 20;
        for at in [full, (full + 1) % 3, (full + 2) % 3] {
            cluster.restart(at);
            cluster.pass(Nanos::from_secs(5));
        }
    });
}

/// `meanwhile` is called with the index of the full follower, before the retention is lowered.
fn check_full_follower_is_freed(meanwhile: impl FnOnce(&mut Cluster, usize)) {
    let (mut cluster, partitions) = begun_with(None, 0);
    let kept = cluster.create_topic("kept", 6, None, Nanos::from_secs(1));
    for place in &kept.places {
        let at = place.broker.0 as usize - 1;
        let client = cluster.world(at).client(0);
        cluster.world(at).send(
            client,
            &produce(place.partition, Durability::QuorumDurable, 1, &batch("old", 1)),
        );
    }
    let full = (leader(&mut cluster, partitions[0]) + 1) % 3;
    cluster.world(full).disk_bytes_max = 12 << 20;
    fill(&mut cluster, partitions[0], 0..600);
    let committed = |cluster: &Cluster, at: usize| {
        cluster.shard(at).commit_indexes().map(|(_, end)| end.0).sum::<u64>()
    };
    let end = committed(&cluster, (full + 1) % 3);
    assert!(committed(&cluster, full) + 100 < end);
    meanwhile(&mut cluster, full);
    let changes = TopicChanges { retention_bytes: Some(1_000_000), ..TopicChanges::default() };
    cluster.call(
        0,
        &TopicAlter { name: "t".into(), changes, configs: Vec::new(), timeout_ms: 0 },
        Nanos::from_secs(60),
    );
    assert!(committed(&cluster, full) >= end);
}

fn check_freed(disks: [u64; 3], restarts: usize) {
    let (mut cluster, partitions) = begun_with(None, 0);
    for (at, bytes) in disks.into_iter().enumerate() {
        cluster.world(at).disk_bytes_max = bytes;
    }
    let mut ends: Vec<u64> = Vec::new();
    for &partition in &partitions {
        ends.push(fill_up(&mut cluster, partition, 0..5_000));
    }
    for at in (0..restarts).flat_map(|_| 0..3) {
        cluster.kill(at);
        cluster.pass(Nanos::from_secs(1));
        cluster.restart(at);
        cluster.pass(Nanos::from_secs(2));
    }
    cluster.pass(Nanos::from_secs(10));
    let client = cluster.world(0).client(0);
    let changes = TopicChanges { retention_bytes: Some(300_000), ..TopicChanges::default() };
    cluster.world(0).ask(
        client,
        9,
        &TopicAlter { name: "t".into(), changes, configs: Vec::new(), timeout_ms: 0 },
    );
    cluster.pass(Nanos::from_secs(30));
    let frame = cluster.world(0).take_one(client);
    TopicAlterReply::decode(&frame.control).expect("metadata finds room");
    for (&partition, end) in partitions.iter().zip(ends) {
        // Many times the capacity of the disks.
        assert_eq!(fill_up(&mut cluster, partition, end..end + 600), end + 600);
    }
}

#[test]
fn leader_with_a_full_disk_transfers_leadership_and_leads_again_later() {
    let (mut cluster, partitions) = begun_with(None, 0);
    let partition = partitions[0];
    fill(&mut cluster, partition, 0..10);
    let full = leader(&mut cluster, partition);
    cluster.world(full).disk_bytes_max = 0;
    fill(&mut cluster, partition, 10..200);
    assert_ne!(leader(&mut cluster, partition), full);
    cluster.world(full).disk_bytes_max = 1 << 40;
    cluster.pass(Nanos::from_secs(60));
    assert_eq!(leader(&mut cluster, partition), full, "it is the preferred one");
    fill(&mut cluster, partition, 200..210);
}
