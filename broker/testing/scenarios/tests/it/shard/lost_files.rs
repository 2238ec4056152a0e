//! Tests files that are removed, emptied or replaced by an old copy. No acknowledged record may go missing without an
//! error.
//!
//! The two sweeps try each file and folder of a data directory in turn, after a clean shutdown and after a kill.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use corelog_base::io::disk::{DirectoryId, DiskPath};
use corelog_base::io::time::Nanos;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::DeleteRecords;
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::ShardConfig;
use corelog_shard::event::Event;
use corelog_sim::cluster::Cluster;
use corelog_sim::disk::image::disk_path;
use corelog_sim::disk::loss::{Loss, targets};

use super::data::{fetch_of, records};
use super::world::{Files, World, batch, produce, topic_create};

const LANE: LaneId = LaneId(1);

fn small(config: &mut ShardConfig) {
    (config.log.lanes_per_shard, config.log.segment_bytes, config.frame_bytes_max) =
        (1, 64 << 10, 16 << 10);
}

fn at(relative: &str) -> DiskPath {
    disk_path(DirectoryId(0), relative)
}

/// How a broker's process ends before its files are changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    Stop,
    /// Right after the last acknowledgment.
    Kill,
}

/// The value of the record at an offset. A few of them fill a segment.
fn value(offset: u64) -> String {
    format!("{offset:>7000}")
}

/// Reads a partition from its start. Returns the number of intact records, and the error that ended the read.
fn read_all(world: &mut World, partition: PartitionId) -> (u64, Option<ErrorCode>) {
    let (client, mut next) = (world.client(0), 0);
    loop {
        let (fetched, found) =
            records(&world.call(client, 2, &fetch_of(&[(partition, next)], 0, 0))).remove(0);
        if found.is_empty() {
            return (next, fetched.error);
        }
        for (offset, text) in found {
            assert!(offset == next && text == value(next), "offset {next} has another record");
            next += 1;
        }
    }
}

/// A single broker that has acknowledged several segments of records over two process runs, and is now down.
struct Single {
    world: World,
    partition: PartitionId,
    acknowledged: u64,
    accepts_lost_files: Rc<Cell<bool>>,
    /// The files at several times, the last one more than 10 s before a kill.
    backups: Vec<Files>,
}

impl Single {
    fn new(end: End) -> Self {
        let accepts_lost_files = Rc::new(Cell::new(false));
        let accepts = Rc::clone(&accepts_lost_files);
        let mut world = World::with(1, move |config| {
            small(config);
            config.accepts_lost_files = accepts.get();
        });
        let partition = world.orders(1).1[0];
        let mut single =
            Self { world, partition, acknowledged: 0, accepts_lost_files, backups: Vec::new() };
        for count in [2, 9, 5] {
            single.write(count);
            single.backups.push(single.world.files.clone());
            if count == 2 {
                single.write(1);
                single.world.crash_and_restart(1);
            }
        }
        let client = single.world.client(0);
        single.world.create_topic(client, "later", 1);
        single.write(1);
        if end == End::Kill {
            single.world.pass(Nanos::from_secs(10));
            single.write(1);
        } else {
            single.world.tell(0, Event::Stop);
            assert!(single.world.nodes[0].is_stopped);
        }
        single.world.crash();
        single
    }

    fn write(&mut self, count: u64) {
        let client = self.world.client(0);
        for _ in 0..count {
            self.world.commit(client, self.partition, &batch(&value(self.acknowledged), 1));
            self.acknowledged += 1;
        }
        self.world.hang_up(client);
    }

    /// Returns the offset of one more record.
    fn next_offset(&mut self) -> Result<u64, ErrorCode> {
        let client = self.world.client(0);
        self.world
            .send(client, &produce(self.partition, Durability::QuorumDurable, 1, &batch("new", 1)));
        self.world.take_one(client).offset().map(|offset| offset.0)
    }

    /// Starts the broker, which must either have all its data or report a lost file. Returns true in the latter case.
    fn check_start(&mut self) -> Result<bool, String> {
        self.world.crash_and_restart(1);
        let shard = &self.world.nodes[0].shard;
        let (has_lost, is_incomplete) = (shard.has_lost_file(), shard.view().is_incomplete());
        if is_incomplete {
            let client = self.world.client(0);
            let refusal = self.world.call(client, 2, &topic_create("new", 1)).error();
            return has_lost.then_some(true).ok_or(format!("{refusal:?} without a lost file"));
        }
        if shard.view().state().topic("later").is_none() {
            return Err("a topic is gone".into());
        }
        match (has_lost, read_all(&mut self.world, self.partition), self.next_offset()) {
            (true, (0, Some(ErrorCode::StorageUnavailable)), Err(_)) => Ok(true),
            (false, (count, None), Ok(next)) if count == self.acknowledged && next == count => {
                Ok(false)
            }
            other => Err(format!("{other:?} after {} records", self.acknowledged)),
        }
    }

    /// The operator accepts the loss, for one startup. From then on, reads of the lost offsets must return an error.
    fn check_accepted_loss(&mut self) -> Result<(), String> {
        for accepts in [true, false] {
            self.accepts_lost_files.set(accepts);
            self.world.crash_and_restart(1);
            self.accepts_lost_files.set(false);
            // Metadata loss cannot be accepted.
            if self.world.nodes[0].shard.view().is_incomplete() {
                return Ok(());
            }
            let client = self.world.client(0);
            for offset in 0..self.acknowledged {
                let reply =
                    self.world.call(client, 2, &fetch_of(&[(self.partition, offset)], 0, 0));
                let (fetched, found) = records(&reply).remove(0);
                let is_intact = found.first() == Some(&(offset, value(offset)));
                if !is_intact && fetched.error != Some(ErrorCode::RangeCorrupt) {
                    return Err(format!(
                        "offset {offset} after the loss was accepted: {fetched:?}"
                    ));
                }
            }
            let next = self.next_offset();
            if !next.is_ok_and(|next| next >= self.acknowledged) {
                return Err(format!("the next offset after the loss was accepted is {next:?}"));
            }
        }
        Ok(())
    }
}

/// Every kind of loss for every file and folder, with the resulting files.
fn losses<'a>(
    files: &'a Files,
    backups: &'a [Files],
) -> impl Iterator<Item = (String, Files)> + 'a {
    let kinds = [(Loss::Removed, files), (Loss::Emptied, files)];
    let kinds: Vec<_> =
        kinds.into_iter().chain(backups.iter().map(|old| (Loss::OldCopy, old))).collect();
    let mut seen = vec![files.clone()];
    let cases = targets(files).into_iter().flat_map(move |target| {
        kinds.clone().into_iter().enumerate().map(move |(number, (loss, old))| {
            let mut left = files.clone();
            loss.apply(&target, &mut left, old);
            (format!("{} {loss:?} ({number})", target.relative), left)
        })
    });
    cases.filter(move |(_, left)| {
        let is_new = !seen.contains(left);
        seen.extend(is_new.then(|| left.clone()));
        is_new
    })
}

fn sweep_single(end: End) -> Result<(), String> {
    let mut single = Single::new(end);
    let (files, backups) = (single.world.files.clone(), single.backups.clone());
    let mut refused = 0;
    for (name, left) in losses(&files, &backups) {
        single.world.files = left;
        let named = |error| format!("{name} after {end:?}: {error}");
        if single.check_start().map_err(named)? {
            refused += 1;
            single.check_accepted_loss().map_err(named)?;
        }
    }
    assert!(refused >= 20, "only {refused} losses were noticed");
    Ok(())
}

#[test]
fn single_broker_has_every_record_or_names_the_lost_file() {
    assert_eq!([End::Stop, End::Kill].map(sweep_single), [Ok(()), Ok(())]);
}

/// Startup begins no segment, since the disk is full. Shutdown must still record what that startup recovered.
#[test]
fn old_copy_is_noticed_after_a_kill_a_start_on_a_full_disk_and_a_stop() {
    let mut single = Single::new(End::Stop);
    single.world.crash_and_restart(1);
    let before_write = single.world.files.clone();
    single.write(1);
    single.world.crash();
    let (written, _) = (single.world.files.iter())
        .find(|(path, bytes)| {
            path.relative.starts_with("lanes/1/")
                && before_write.get(*path).is_some_and(|old| old != *bytes)
        })
        .expect("the active segment");
    let written = written.clone();
    // Without its spare segments and without space, the lane cannot begin another one.
    single.world.files.retain(|path, _| {
        !path.relative.starts_with("lanes/1/")
            || path.relative <= written.relative && path.relative.ends_with(".seg")
    });
    single.world.disk_bytes_max = 0;
    single.world.crash_and_restart(1);
    single.world.tell(0, Event::Stop);
    assert!(single.world.nodes[0].is_stopped);
    single.world.crash();
    single.world.disk_bytes_max = 1 << 40;
    Loss::OldCopy.apply(&written, &mut single.world.files, &before_write);
    assert_eq!(single.check_start(), Ok(true));
}

fn remove_lane_and_manifest(files: &mut Files) {
    for target in ["lanes/1", "manifests/1.manifest"] {
        Loss::Removed.apply(&at(target), files, &Files::new());
    }
}

#[test]
fn lane_that_is_gone_with_its_manifest_is_not_taken_for_a_new_one() {
    let mut single = Single::new(End::Stop);
    remove_lane_and_manifest(&mut single.world.files);
    assert_eq!(single.check_start(), Ok(true));
    assert_eq!(single.check_accepted_loss(), Ok(()));
    let mut three = Three::new(End::Kill);
    let mut files = three.files[1].clone();
    remove_lane_and_manifest(&mut files);
    three.reset(files);
    assert_eq!(three.check_start(), Ok(()));
}

#[test]
fn segment_of_another_broker_is_refused_and_kept() {
    let mut single = Single::new(End::Stop);
    let foreign = Three::new(End::Stop).files.remove(0);
    let first = at("lanes/1/00000000000000000000.seg");
    let bytes = foreign[&first].clone();
    single.world.files.insert(first, bytes.clone());
    assert_eq!(single.check_start(), Ok(true));
    assert_eq!(single.check_accepted_loss(), Ok(()));
    assert!(single.world.files[&at("lanes/1/00000000000000000000.unusable")] == bytes);
}

#[test]
fn broker_whose_directory_is_gone_acknowledges_nothing() {
    let mut single = Single::new(End::Stop);
    assert_eq!(single.check_start(), Ok(false));
    single.world.tell(0, Event::DirectoryLost { directory: DirectoryId(0) });
    assert_eq!(single.next_offset(), Err(ErrorCode::StorageUnavailable));
}

/// A segment without its footer block. A copy that lacks only the footer is as good as the original.
fn commits_of(segment: &[u8]) -> &[u8] {
    &segment[..segment.len() - 4096]
}

/// The records in one segment are deleted: the cleaner drops it if it is the first, and rewrites it otherwise. Then each
/// segment is replaced by each earlier copy of it.
fn restore_cleaned_segments(deleted_segment: usize) -> Result<(), String> {
    let mut world = World::with(1, small);
    let (client, partitions) = world.orders(2);
    let (mut backups, mut deleted) = (Vec::new(), 0);
    for round in 0..20 {
        let is_deleted = world.nodes[0].shard.segment_count(LANE) == deleted_segment + 1;
        deleted += u64::from(is_deleted);
        world.commit(client, partitions[usize::from(!is_deleted)], &batch(&value(round), 1));
        backups.push(world.files.clone());
    }
    world.ask(
        client,
        5,
        &DeleteRecords { partition: partitions[0], before: Offset(deleted), timeout_ms: 0 },
    );
    world.pass(Nanos::from_secs(200));
    let cleanings: u64 = world.nodes[0].shard.lane_counters().map(|(_, log)| log.cleanings).sum();
    assert_eq!(cleanings > 0, deleted_segment > 0);
    world.tell(0, Event::Stop);
    let files = world.files.clone();
    let newest =
        files.keys().rfind(|path| path.relative.ends_with(".seg")).expect("the prepared segment");
    let copies: BTreeSet<_> = backups
        .into_iter()
        .flatten()
        .filter(|(path, bytes)| {
            path.relative.starts_with("lanes/1/")
                && path != newest
                && files.get(path).is_some_and(|now| commits_of(now) != commits_of(bytes))
        })
        .collect();
    assert!(copies.len() > 3, "{} copies", copies.len());
    for (path, bytes) in copies {
        world.files.clone_from(&files);
        world.files.insert(path.clone(), bytes);
        world.crash_and_restart(1);
        if !world.nodes[0].shard.has_lost_file() {
            return Err(format!("an old copy of {} passes", path.relative));
        }
    }
    Ok(())
}

#[test]
fn old_copy_of_a_segment_is_noticed_after_the_cleaner_has_worked() {
    assert_eq!([0, 2].map(restore_cleaned_segments), [Ok(()), Ok(())]);
}

#[test]
fn metadata_of_two_brokers_comes_back_with_its_files() {
    let mut cluster = Cluster::with(&[1, 1], small);
    cluster.pass(Nanos::from_secs(3));
    cluster.kill(1);
    let before = cluster.world(1).files.clone();
    for loss in [Loss::Removed, Loss::OldCopy] {
        cluster.kill(1);
        loss.apply(&at("lanes/0"), &mut cluster.world(1).files, &before);
        cluster.restart(1);
        cluster.pass(Nanos::from_secs(3));
        assert_eq!(cluster.shard(1).has_lost_file(), loss == Loss::Removed);
    }
    cluster.create_topic("t", 1, None, Nanos::from_secs(1));
}

/// Three brokers that are down. Brokers 0 and 1 have all records and topics. Broker 2 has missed the last ones.
struct Three {
    cluster: Cluster,
    partition: PartitionId,
    acknowledged: u64,
    accepts_lost_files: Rc<Cell<bool>>,
    files: Vec<Files>,
    /// The files of broker 1 at earlier times.
    backups: Vec<Files>,
}

impl Three {
    fn new(end: End) -> Self {
        let accepts_lost_files = Rc::new(Cell::new(false));
        let accepts = Rc::clone(&accepts_lost_files);
        let mut cluster = Cluster::with(&[1, 1, 1], move |config| {
            small(config);
            config.accepts_lost_files = accepts.get();
        });
        cluster.pass(Nanos::from_secs(3));
        let topic = cluster.create_topic("t", 3, None, Nanos::from_secs(1));
        let partition = topic.places.iter().find(|it| it.lane == LANE).expect("one each").partition;
        let (files, backups) = (Vec::new(), Vec::new());
        let mut three =
            Self { cluster, partition, acknowledged: 0, accepts_lost_files, files, backups };
        three.write(2);
        three.backups.push(three.cluster.world(1).files.clone());
        three.write(6);
        three.cluster.kill(2);
        three.cluster.pass(Nanos::from_secs(2));
        three.backups.push(three.cluster.world(1).files.clone());
        three.cluster.create_topic("later", 1, None, Nanos::from_secs(1));
        three.write(1);
        three.cluster.pass(Nanos::from_secs(10));
        three.write(1);
        for broker in [1, 0] {
            if end == End::Stop {
                three.cluster.world(broker).tell(0, Event::Stop);
                three.cluster.pass(Nanos::from_secs(10));
            }
            three.cluster.kill(broker);
        }
        three.files = (0..3).map(|broker| three.cluster.world(broker).files.clone()).collect();
        three
    }

    fn write(&mut self, count: u64) {
        for _ in 0..count {
            let client = self.cluster.world(0).client(0);
            let batch = batch(&value(self.acknowledged), 1);
            self.cluster
                .world(0)
                .send(client, &produce(self.partition, Durability::QuorumDurable, 1, &batch));
            self.cluster.pass(Nanos::from_millis(20));
            self.cluster.world(0).take_one(client).ack();
            self.acknowledged += 1;
        }
    }

    /// Stops all brokers and restores their files. Broker 1 gets `files`.
    fn reset(&mut self, files: Files) {
        for broker in 0..3 {
            self.cluster.kill(broker);
            self.cluster.world(broker).files.clone_from(&self.files[broker]);
        }
        self.cluster.world(1).files = files;
        self.cluster.said.clear();
    }

    /// Returns whether one of these brokers serves the lane. If so, it must have every record and topic.
    fn check_served(&mut self, brokers: &[usize]) -> Result<bool, String> {
        for &broker in brokers {
            match read_all(self.cluster.world(broker), self.partition) {
                (0, Some(_)) => {}
                (count, _) if count < self.acknowledged => {
                    return Err(format!("broker {broker} has {count} records"));
                }
                _ if self.cluster.shard(broker).view().state().topic("later").is_none() => {
                    return Err(format!("broker {broker} has lost a topic"));
                }
                _ => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Starts the damaged broker and the lagging one, and later the intact one, which then dies permanently.
    fn check_start(&mut self) -> Result<(), String> {
        [1, 2].into_iter().for_each(|broker| self.cluster.restart(broker));
        self.cluster.pass(Nanos::from_secs(3));
        self.check_served(&[1, 2])?;
        self.cluster.restart(0);
        self.cluster.pass(Nanos::from_secs(6));
        self.cluster.kill(0);
        self.cluster.pass(Nanos::from_secs(2));
        match self.check_served(&[1, 2])? {
            true if !self.cluster.shard(1).has_lost_file() => Ok(()),
            _ => Err("broker 1 has not caught up".into()),
        }
    }

    /// Like [`Self::check_start`], after one loss on broker 1.
    fn check_loss(&mut self, target: &str, loss: Loss) -> Result<(), String> {
        let mut files = self.files[1].clone();
        loss.apply(&at(target), &mut files, &self.backups[0]);
        self.reset(files);
        self.check_start()
    }
}

fn sweep_three(end: End) {
    let mut three = Three::new(end);
    let (files, backups) = (three.files[1].clone(), three.backups.clone());
    for (name, left) in losses(&files, &backups) {
        three.reset(left);
        assert_eq!(three.check_start(), Ok(()), "{name}");
    }
}

#[test]
fn replica_that_lost_a_file_after_a_stop_catches_up_before_it_votes() {
    sweep_three(End::Stop);
}

#[test]
fn replica_that_lost_a_file_after_a_kill_catches_up_before_it_votes() {
    sweep_three(End::Kill);
}

/// Both replicas that have the latest records lose the lane's files. The third must not be mistaken for complete.
#[test]
fn lane_waits_for_the_operator_if_a_quorum_has_lost_files() {
    let mut three = Three::new(End::Stop);
    for broker in [0, 1] {
        Loss::Removed.apply(&at("lanes/1"), &mut three.cluster.world(broker).files, &Files::new());
    }
    (0..3).for_each(|broker| three.cluster.restart(broker));
    three.cluster.pass(Nanos::from_secs(6));
    assert_eq!(three.check_served(&[0, 1, 2]), Ok(false));

    three.accepts_lost_files.set(true);
    for broker in [0, 1] {
        three.cluster.kill(broker);
        three.cluster.restart(broker);
    }
    three.cluster.pass(Nanos::from_secs(6));
    // The records that broker 2 received before it was killed.
    three.acknowledged = 8;
    assert_eq!(three.check_served(&[0, 1, 2]), Ok(true));
}

/// The lane has had another epoch since the backup: broker 2, its leader, was killed.
#[test]
fn old_copy_of_a_vote_is_replaced() {
    let mut three = Three::new(End::Stop);
    assert_eq!(three.check_loss("votes/3.vote", Loss::OldCopy), Ok(()));
    assert_eq!(three.cluster.counter(1, 0, "votes_lost"), 1);
}
