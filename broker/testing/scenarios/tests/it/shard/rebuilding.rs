//! Replicas that lack deleted or corrupt entries recover without an operator.

use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::pool::ShardLayout;
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::cluster::{Cluster, number};

use super::data::{fetch_of, records};
use super::world::{batch, produce};

/// Starts a cluster and creates a topic with three partitions, each led by a different broker.
fn begun(retention_bytes: Option<u64>) -> (Cluster, Vec<PartitionId>) {
    begun_with(retention_bytes, 0)
}

pub fn begun_with(retention_bytes: Option<u64>, scrub: u64) -> (Cluster, Vec<PartitionId>) {
    let mut cluster = Cluster::with(&[1; 3], move |config| {
        config.log.scrub_bytes_per_second = scrub;
        config.log.segment_bytes = 256 << 10;
        config.memory_bytes = 8 << 20;
    });
    cluster.pass(Nanos::from_secs(3));
    let topic = cluster.create_topic("t", 3, retention_bytes, Nanos::from_secs(2));
    (cluster, topic.places.iter().map(|place| place.partition).collect())
}

fn leads(cluster: &Cluster, at: usize, partition: PartitionId) -> bool {
    cluster.shard(at).view().locate(partition, ShardLayout::plain(1)).expect("it is known").broker
        == Some(number(at))
}

pub fn leader(cluster: &mut Cluster, partition: PartitionId) -> usize {
    let alive: Vec<usize> = (0..3).filter(|&at| cluster.brokers[at].is_alive).collect();
    alive.into_iter().find(|&at| leads(cluster, at, partition)).expect("somebody leads")
}

/// Produces values of about 20 kB at level `quorum_durable`. Follows leader changes.
pub fn fill(cluster: &mut Cluster, partition: PartitionId, values: std::ops::Range<u64>) {
    let mut at = leader(cluster, partition);
    let mut client = cluster.world(at).client(0);
    for value in values {
        loop {
            let frame =
                produce(partition, Durability::QuorumDurable, value, &batch(&text(value), 1));
            cluster.world(at).send(client, &frame);
            cluster.pass(Nanos::from_millis(50));
            let answer = cluster.world(at).take_one(client);
            if answer.kind != FrameKind::Error {
                assert_eq!(answer.ack().base_offset.0, value);
                break;
            }
            let code = answer.error().code;
            assert!(matches!(code, ErrorCode::NotLeader | ErrorCode::StorageFull), "{code:?}");
            cluster.pass(Nanos::from_secs(1));
            at = leader(cluster, partition);
            client = cluster.world(at).client(0);
        }
    }
}

pub fn name(value: u64) -> String {
    format!("value {value:06}")
}

pub fn text(value: u64) -> String {
    format!("{} {}", name(value), "x".repeat(20_000))
}

/// Reads all retained records of the partition from its leader.
fn left(cluster: &mut Cluster, partition: PartitionId, end: u64) -> Vec<(u64, String)> {
    let at = leader(cluster, partition);
    let client = cluster.world(at).client(0);
    let mut found: Vec<(u64, String)> = Vec::new();
    let mut next = 0;
    while next < end {
        cluster.world(at).ask(client, 5, &fetch_of(&[(partition, next)], 0, 0));
        cluster.pass(Nanos::from_millis(50));
        let frame = cluster.world(at).take_one(client);
        assert_eq!(frame.kind, FrameKind::FetchReply);
        let (fetched, records) = records(&frame).remove(0);
        next = match records.last() {
            Some((last, _)) => last + 1,
            None => fetched.log_start.0.max(next + 1),
        };
        found.extend(records);
    }
    found
}

#[test]
fn replica_behind_the_leaders_log_start_is_rebuilt_and_can_lead() {
    let (mut cluster, partitions) = begun(Some(300_000));
    let away = 2;
    let partition = preferred(&mut cluster, &partitions, away);
    fill(&mut cluster, partition, 0..20);
    cluster.kill(away);
    cluster.pass(Nanos::from_secs(3));
    // More than the tail cache holds, and many times the retention limit.
    fill(&mut cluster, partition, 20..200);
    cluster.pass(Nanos::from_secs(30));
    cluster.restart(away);
    cluster.pass(Nanos::from_secs(5));
    assert!(cluster.counter(away, 0, "lane_rebuilds") > 0);
    fill(&mut cluster, partition, 200..210);
    // The test needs the rebuilt broker to be the leader, so kill the current one.
    let leader_now = leader(&mut cluster, partition);
    if leader_now != away {
        cluster.kill(leader_now);
        cluster.pass(Nanos::from_secs(5));
    }
    assert_eq!(leader(&mut cluster, partition), away, "it is the preferred one");
    fill(&mut cluster, partition, 210..215);
    let found = left(&mut cluster, partition, 215);
    assert!(found.len() >= 15 && found[0].0 > 20, "{}", found.len());
    let expected: Vec<_> = (found[0].0..215).map(|value| (value, text(value))).collect();
    assert_eq!(found.len(), expected.len());
    assert!(found == expected, "each is there, and as it was");
}

/// Broker 2 returns with an uncommitted record. Retention has removed that record's LSN from the leader's epoch list,
/// while the leader's tail cache still has the entries after it.
#[test]
fn stale_tail_below_the_leaders_epoch_history_is_truncated() {
    let mut cluster = Cluster::with(&[1; 3], |config| {
        config.log.lanes_per_shard = 1;
        config.log.segment_bytes = 256 << 10;
    });
    cluster.pass(Nanos::from_secs(3));
    let [expiring, kept] = [("t", Some(100_000)), ("kept", None)].map(|(name, retention_bytes)| {
        let topic = cluster.create_topic(name, 3, retention_bytes, Nanos::from_secs(2));
        topic.places.iter().find(|place| place.broker == number(2)).expect("one each").partition
    });
    fill(&mut cluster, expiring, 0..1);
    cluster.isolate(2);
    let client = cluster.world(2).client(0);
    cluster.world(2).send(client, &produce(kept, Durability::QuorumDurable, 0, &batch("stale", 1)));
    cluster.pass(Nanos::from_millis(50));
    cluster.kill(2);
    cluster.reconnect(2);
    cluster.pass(Nanos::from_secs(3));
    // A second election, so that an epoch begins right after the stale record.
    let second = leader(&mut cluster, expiring);
    cluster.kill(second);
    cluster.restart(second);
    cluster.pass(Nanos::from_secs(5));
    fill(&mut cluster, expiring, 1..40);
    cluster.pass(Nanos::from_secs(10));
    cluster.restart(2);
    cluster.pass(Nanos::from_secs(5));
    let third = leader(&mut cluster, expiring);
    if third != 2 {
        cluster.kill(third);
        cluster.pass(Nanos::from_secs(5));
    }
    assert_eq!(leader(&mut cluster, expiring), 2, "broker 2 is the preferred leader");
    let frame = cluster.call(2, &fetch_of(&[(kept, 0)], 0, 0), Nanos::from_millis(50));
    let (fetched, found) = records(&frame).remove(0);
    assert_eq!(fetched.error, None);
    assert_eq!(found, []);
}

/// A partition whose preferred leader is this broker.
fn preferred(cluster: &mut Cluster, partitions: &[PartitionId], at: usize) -> PartitionId {
    *partitions.iter().find(|it| leads(cluster, at, **it)).expect("one")
}

/// Makes this broker the leader, by killing the current one if necessary. Checks that it has all values.
fn check_whole(cluster: &mut Cluster, partition: PartitionId, at: usize, end: u64) {
    let leader_now = leader(cluster, partition);
    if leader_now != at {
        cluster.kill(leader_now);
        cluster.pass(Nanos::from_secs(5));
    }
    assert_eq!(leader(cluster, partition), at, "it is the preferred one");
    let expected: Vec<_> = (0..end).map(|value| (value, text(value))).collect();
    assert!(left(cluster, partition, end) == expected, "each is there, and as it was");
}

#[test]
fn entry_corrupted_while_its_broker_was_down_is_repaired_at_start() {
    let (mut cluster, partitions) = begun(None);
    let partition = preferred(&mut cluster, &partitions, 2);
    fill(&mut cluster, partition, 0..30);
    cluster.kill(2);
    cluster.pass(Nanos::from_secs(3));
    fill(&mut cluster, partition, 30..32);
    // In the last segment, which recovery reads.
    assert!(cluster.world(2).corrupt(name(28).as_bytes()) > 0);
    cluster.restart(2);
    cluster.pass(Nanos::from_secs(5));
    check_whole(&mut cluster, partition, 2, 32);
}

#[test]
fn leader_with_a_corrupt_entry_transfers_leadership_and_is_repaired() {
    let (mut cluster, partitions) = begun(None);
    let partition = preferred(&mut cluster, &partitions, 2);
    fill(&mut cluster, partition, 0..60);
    cluster.pass(Nanos::from_secs(1));
    assert!(cluster.world(2).corrupt(name(5).as_bytes()) > 0);
    let frame = cluster.call(2, &fetch_of(&[(partition, 5)], 0, 0), Nanos::from_millis(10));
    let (fetched, found) = records(&frame).remove(0);
    assert_eq!((fetched.error, found), (Some(ErrorCode::NotLeader), vec![]), "others have it");
    cluster.pass(Nanos::from_secs(5));
    assert!(cluster.counter(2, 0, "repairs") > 0);
    fill(&mut cluster, partition, 60..62);
    check_whole(&mut cluster, partition, 2, 62);
}

#[test]
fn corrupt_entry_found_by_scrubbing_a_follower_is_repaired() {
    let (mut cluster, partitions) = begun_with(None, 1 << 20);
    let partition = preferred(&mut cluster, &partitions, 2);
    fill(&mut cluster, partition, 0..60);
    let other = 0;
    assert!(cluster.world(other).corrupt(name(5).as_bytes()) > 0);
    cluster.pass(Nanos::from_secs(120));
    assert!(cluster.counter(other, 0, "repairs") > 0);
    assert_eq!(leader(&mut cluster, partition), 2, "it goes on to lead");
    fill(&mut cluster, partition, 60..62);
    cluster.pass(Nanos::from_secs(1));
    // The two remaining brokers must have all values between them.
    cluster.kill(2);
    cluster.pass(Nanos::from_secs(5));
    let expected: Vec<_> = (0..62).map(|value| (value, text(value))).collect();
    assert!(left(&mut cluster, partition, 62) == expected);
    let now = leader(&mut cluster, partition);
    if now != other {
        // Checks the other remaining broker, too.
        cluster.restart(2);
        cluster.pass(Nanos::from_secs(5));
        cluster.kill(now);
        cluster.pass(Nanos::from_secs(5));
        assert!(left(&mut cluster, partition, 62) == expected);
    }
}
