//! Follower fetch: what a follower serves, when it redirects the reader to the leader, and when it stops serving.

use corelog_base::io::time::Nanos;
use corelog_base::planted::{self, Bug};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{LaneId, PartitionId};
use corelog_protocol::message::{Fetch, FetchedPartition};
use corelog_protocol::{Durability, ErrorCode};
use corelog_replica::{Append, LaneMessage};
use corelog_shard::test_access::Intervention;
use corelog_sim::cluster::{Cluster, number};

use super::data::{fetch_of, records};
use super::world::{Client, batch, produce};

const LANE: LaneId = LaneId(1);

/// Starts three brokers with `shards` shards each, one lane per shard. Broker 0 leads lane 1. Returns a partition of
/// that lane.
fn begun_with(shards: u16, retention_bytes: Option<u64>) -> (Cluster, PartitionId) {
    let mut cluster = Cluster::with(&[shards; 3], |config| {
        config.log.lanes_per_shard = 1;
        config.log.segment_bytes = 256 << 10;
        config.memory_bytes = 8 << 20;
    });
    cluster.pass(Nanos::from_secs(3));
    let topic =
        cluster.create_topic("t", 3 * u32::from(shards), retention_bytes, Nanos::from_secs(1));
    let partition =
        topic.places.iter().find(|place| place.lane == LANE).expect("one each").partition;
    assert_eq!(leader(&cluster, 1), Some(0));
    (cluster, partition)
}

fn begun() -> (Cluster, PartitionId) {
    begun_with(1, None)
}

/// Leader of lane 1 in the view of a broker.
fn leader(cluster: &Cluster, seen_by: usize) -> Option<usize> {
    let view = cluster.shard(seen_by).view();
    let leader = view.lane(LANE).and_then(|lane| lane.leader_id())?;
    (0..3).find(|&broker| number(broker) == leader)
}

fn near(partition: PartitionId, offset: u64, wait_ms: u32) -> Fetch {
    Fetch { any_replica: true, ..fetch_of(&[(partition, offset)], wait_ms, 1) }
}

/// The reply, if it has arrived.
fn answer(
    cluster: &mut Cluster,
    broker: usize,
    client: Client,
) -> Option<(FetchedPartition, Vec<u64>)> {
    let frame = cluster.world(broker).take(client).pop()?;
    let (fetched, found) = records(&frame).remove(0);
    Some((fetched, found.into_iter().map(|(offset, _)| offset).collect()))
}

/// Fetches from a broker as a reader that accepts any replica, without a long poll.
pub(super) fn read(
    cluster: &mut Cluster,
    broker: usize,
    (partition, offset): (PartitionId, u64),
) -> Result<Vec<u64>, ErrorCode> {
    let client = cluster.ask(broker, &near(partition, offset, 0));
    cluster.pass(Nanos::from_millis(20));
    let (fetched, found) = answer(cluster, broker, client).expect("it waits for nothing");
    cluster.world(broker).hang_up(client);
    fetched.error.map_or(Ok(found), Err)
}

/// Sends a record to the leader.
fn write(cluster: &mut Cluster, leader: usize, partition: PartitionId, text: &str) -> Client {
    let client = cluster.world(leader).client(0);
    let frame = produce(partition, Durability::QuorumDurable, 9, &batch(text, 1));
    cluster.world(leader).send(client, &frame);
    cluster.run();
    client
}

/// Produces a record and waits until it is acknowledged and the followers know that it is committed.
fn commit(cluster: &mut Cluster, leader: usize, partition: PartitionId, text: &str) -> u64 {
    let client = write(cluster, leader, partition, text);
    cluster.pass(Nanos::from_millis(300));
    cluster.world(leader).take_one(client).ack().base_offset.0
}

#[test]
fn follower_serves_committed_records_only_to_readers_that_accept_any_replica() {
    let (mut cluster, partition) = begun();
    (0..3).for_each(|_| _ = commit(&mut cluster, 0, partition, "record"));
    for follower in [1, 2] {
        assert_eq!(read(&mut cluster, follower, (partition, 0)), Ok(vec![0, 1, 2]));
        assert_eq!(read(&mut cluster, follower, (partition, 2)), Ok(vec![2]));
        assert_eq!(read(&mut cluster, follower, (partition, 3)), Ok(vec![]));
        assert_eq!(cluster.counter(follower, 0, "follower_reads"), 2);
        let client = cluster.ask(follower, &fetch_of(&[(partition, 0)], 0, 1));
        let (refused, found) = answer(&mut cluster, follower, client).expect("at once");
        assert_eq!((refused.error, found), (Some(ErrorCode::NotLeader), vec![]));
    }
    assert_eq!(read(&mut cluster, 0, (partition, 0)), Ok(vec![0, 1, 2]), "the leader as well");
    assert_eq!(cluster.counter(0, 0, "follower_reads"), 0);
}

/// Holds the leader's disk and disconnects one follower, so that only the other follower has fsynced the record.
#[test]
fn follower_serves_a_record_only_after_its_commit() {
    let (mut cluster, partition) = begun();
    commit(&mut cluster, 0, partition, "first");
    cluster.cut(0, 2);
    cluster.world(0).is_disk_held = true;
    let reader = cluster.ask(1, &near(partition, 1, 5_000));
    let writer = write(&mut cluster, 0, partition, "second");
    cluster.pass(Nanos::from_millis(400));
    assert!(cluster.world(0).take(writer).is_empty());
    assert!(answer(&mut cluster, 1, reader).is_none(), "served before its commit");
    cluster.world(0).release_disk();
    cluster.pass(Nanos::from_millis(400));
    assert_eq!(cluster.world(0).take_one(writer).ack().base_offset.0, 1);
    let (_, found) = answer(&mut cluster, 1, reader).expect("the commit wakes the reader");
    assert_eq!(found, [1]);
}

#[test]
fn long_polls_at_a_follower_are_woken_by_new_commits() {
    let (mut cluster, partition) = begun();
    commit(&mut cluster, 0, partition, "first");
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(cluster.ask(2, &near(partition, 1, 20_000)));
    }
    let many = Fetch { bytes_min: 300, ..near(partition, 1, 20_000) };
    let patient = cluster.ask(2, &many);
    cluster.pass(Nanos::from_secs(5));
    assert!(clients.iter().all(|&client| cluster.world(2).take(client).is_empty()));
    commit(&mut cluster, 0, partition, "second");
    for client in clients {
        let (fetched, found) = answer(&mut cluster, 2, client).expect("woken");
        assert_eq!((fetched.committed_end.0, found), (2, vec![1]));
    }
    assert!(cluster.world(2).take(patient).is_empty(), "it wants more");
    (0..3).for_each(|_| _ = commit(&mut cluster, 0, partition, "more"));
    let (_, found) = answer(&mut cluster, 2, patient).expect("that is enough");
    assert!(found.starts_with(&[1, 2, 3]), "{found:?}");
    assert!(cluster.shard(2).is_idle());
}

#[test]
fn follower_does_not_report_an_offset_beyond_its_end_as_out_of_range() {
    let (mut cluster, partition) = begun();
    commit(&mut cluster, 0, partition, "first");
    // Beyond the follower's end: the reader may have read that far at another replica.
    let client = cluster.ask(1, &near(partition, 7, 300));
    assert!(answer(&mut cluster, 1, client).is_none(), "it waits");
    cluster.pass(Nanos::from_millis(400));
    let (fetched, found) = answer(&mut cluster, 1, client).expect("its time is up");
    assert_eq!((fetched.error, fetched.committed_end.0, found), (None, 1, vec![]));
    assert_eq!(read(&mut cluster, 0, (partition, 7)), Err(ErrorCode::OffsetOutOfRange));
}

#[test]
fn follower_serves_a_committed_record_that_its_own_disk_lacks() {
    let (mut cluster, partition) = begun();
    commit(&mut cluster, 0, partition, "first");
    cluster.world(1).is_disk_held = true;
    commit(&mut cluster, 0, partition, "second");
    assert_eq!(read(&mut cluster, 1, (partition, 1)), Ok(vec![1]));
}

#[test]
fn follower_redirects_reads_below_its_log_start_to_the_leader() {
    let (mut cluster, partition) = begun_with(1, Some(100_000));
    for value in 0..60 {
        let text = format!("{value} {}", "x".repeat(20_000));
        commit(&mut cluster, 0, partition, &text);
    }
    cluster.pass(Nanos::from_secs(30));
    commit(&mut cluster, 0, partition, "last");
    assert_eq!(read(&mut cluster, 0, (partition, 0)), Err(ErrorCode::OffsetOutOfRange));
    assert_eq!(read(&mut cluster, 1, (partition, 0)), Err(ErrorCode::NotLeader));
    assert_eq!(read(&mut cluster, 1, (partition, 60)), Ok(vec![60]));
}

#[test]
fn follower_of_an_idle_lane_keeps_serving() {
    let (mut cluster, partition) = begun();
    commit(&mut cluster, 0, partition, "first");
    for _ in 0..6 {
        cluster.pass(Nanos::from_secs(7));
        assert_eq!(read(&mut cluster, 1, (partition, 0)), Ok(vec![0]));
    }
}

/// Isolates a follower while the other two replicas continue in a later epoch.
fn a_follower_that_is_cut_off_stops() -> Result<(), String> {
    let (mut cluster, partition) = begun();
    commit(&mut cluster, 0, partition, "first");
    let waiting = cluster.ask(2, &near(partition, 1, 20_000));
    cluster.isolate(2);
    cluster.pass(Nanos::from_millis(500));
    assert_eq!(read(&mut cluster, 2, (partition, 0)), Ok(vec![0]), "it is not old yet");
    cluster.pass(Nanos::from_secs(3));
    commit(&mut cluster, 0, partition, "second");
    let stale = read(&mut cluster, 2, (partition, 0));
    if stale != Err(ErrorCode::NotLeader) {
        return Err(format!("it serves what is old: {stale:?}"));
    }
    let (sent_away, _) =
        answer(&mut cluster, 2, waiting).ok_or("the waiting fetch is not answered")?;
    assert_eq!(sent_away.error, Some(ErrorCode::NotLeader));
    cluster.reconnect(2);
    cluster.pass(Nanos::from_secs(3));
    assert_eq!(read(&mut cluster, 2, (partition, 0)), Ok(vec![0, 1]));
    Ok(())
}

#[test]
fn isolated_follower_stops_serving_after_two_seconds() {
    a_follower_that_is_cut_off_stops().unwrap();
    let planted = planted::with(Bug::FollowerServesStaleEpoch, a_follower_that_is_cut_off_stops);
    assert!(planted.is_err(), "the bug is not noticed");
}

#[test]
fn follower_with_a_stalled_disk_stops_serving_until_caught_up() {
    let (mut cluster, partition) = begun();
    commit(&mut cluster, 0, partition, "first");
    cluster.world(2).is_disk_held = true;
    // The follower serves from memory at first, so these records must be more than it can hold.
    for _ in 0..30 {
        commit(&mut cluster, 0, partition, &"x".repeat(24 << 10));
    }
    assert_eq!(read(&mut cluster, 2, (partition, 30)), Err(ErrorCode::NotLeader));
    assert_eq!(read(&mut cluster, 1, (partition, 30)), Ok(vec![30]));
    cluster.world(2).release_disk();
    cluster.pass(Nanos::from_secs(3));
    assert_eq!(read(&mut cluster, 2, (partition, 30)), Ok(vec![30]));
}

#[test]
fn leader_change_ends_long_polls_at_followers_which_then_serve_the_new_epoch() {
    let (mut cluster, partition) = begun();
    commit(&mut cluster, 0, partition, "first");
    let waiting = cluster.ask(2, &near(partition, 1, 20_000));
    cluster.kill(0);
    cluster.pass(Nanos::from_secs(4));
    let (sent_away, _) = answer(&mut cluster, 2, waiting).expect("it need not wait any longer");
    assert_eq!(sent_away.error, Some(ErrorCode::NotLeader));
    let next = leader(&cluster, 1).expect("another one leads");
    assert_ne!(next, 0);
    let follower = 3 - next;
    let offset = commit(&mut cluster, next, partition, "second");
    assert_eq!(read(&mut cluster, follower, (partition, 0)), Ok(vec![0, offset]));
    cluster.restart(0);
    cluster.pass(Nanos::from_secs(2));
    // A read from the disk returns one segment at a time.
    assert_eq!(read(&mut cluster, 0, (partition, 0)), Ok(vec![0]), "it follows now");
    assert_eq!(read(&mut cluster, 0, (partition, offset)), Ok(vec![offset]));
}

#[test]
fn corrupt_entry_on_a_follower_redirects_the_reader_and_is_repaired() {
    let (mut cluster, partition) = begun();
    commit(&mut cluster, 0, partition, "a record of which a byte will rot: ");
    for value in 0..120 {
        commit(&mut cluster, 0, partition, &format!("{value} {}", "x".repeat(20_000)));
    }
    // The entry is no longer in the tail cache, so the read hits the damage.
    assert!(cluster.world(2).corrupt(b"a record of which a byte will rot") > 0);
    let first = read(&mut cluster, 2, (partition, 0));
    assert_eq!(first, Err(ErrorCode::NotLeader));
    cluster.pass(Nanos::from_secs(10));
    assert!(cluster.counter(2, 0, "repairs") > 0);
    let found = read(&mut cluster, 2, (partition, 0)).expect("it is whole again");
    assert_eq!(found[0], 0);
}

#[test]
fn follower_read_at_the_wrong_shard_is_forwarded_to_the_shard_with_the_replica() {
    let (mut cluster, partition) = begun_with(2, None);
    commit(&mut cluster, 0, partition, "first");
    let client = cluster.world(1).client(1);
    cluster.world(1).ask(client, 5, &near(partition, 0, 0));
    cluster.pass(Nanos::from_millis(20));
    let (fetched, found) = answer(&mut cluster, 1, client).expect("answered");
    assert_eq!((fetched.error, found), (None, vec![0]));
    assert_eq!(cluster.counter(1, 0, "follower_reads"), 1);
}

#[test]
fn follower_with_a_gap_serves_nothing_until_it_has_the_entries_that_justify_it() {
    let (mut cluster, partition) = begun();
    write(&mut cluster, 0, partition, "first");
    cluster.pass(Nanos::from_secs(1));
    assert_eq!(read(&mut cluster, 1, (partition, 0)), Ok(vec![0]));
    let epoch = cluster.shard(1).view().lane(LANE).expect("a lane").epoch;
    let (_, first) = cluster.shard(1).commit_indexes().find(|it| it.0 == LANE).expect("a replica");
    let append = Append {
        first,
        committed: first.advance(9),
        wants_memory_acks: false,
        may_linger: false,
        may_use_reserve: false,
    };
    let control = LaneMessage::Append(append).encode(LANE, epoch);
    let gap =
        [&EntryHeader::gap(LANE, epoch, first..first.advance(5)).encode()[..], &[0; 8]].concat();
    cluster.isolate(0);
    let message =
        Intervention::ReceiveLaneMessage { from: number(0), control: &control, payload: &gap };
    cluster.world(1).intervene(0, message);
    assert!(read(&mut cluster, 1, (partition, 0)).is_err());
}
