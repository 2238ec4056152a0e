//! Tests the cost of disk reads, counted in blocks (I23), and the cost of startup.

use std::collections::BTreeSet;
use std::ops::Range;

use corelog_base::io::disk::DiskRequest;
use corelog_base::io::memory::Memory;
use corelog_base::io::random::Random;
use corelog_base::planted::{self, Bug};
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::Offset;

use super::rig::{Disk, P, PartitionId, Q, Rig, body, config};
use crate::format::footer::Trailer;
use crate::{AppendError, ColdFetch, ColdPartition, ColdSource, LogConfig, Read, Retention};

const REPLY_BYTES: u32 = 1 << 20;

fn uncached() -> LogConfig {
    LogConfig {
        segment_bytes: 4 << 20,
        segment_bytes_first: 1 << 20,
        body_bytes_max: 300 << 10,
        tail_cache_bytes: 0,
        ..config()
    }
}

/// Writes single-record batches to random partitions, in large write groups.
fn scattered(config: LogConfig, partitions: u32, batches: u32, len: usize) -> Rig {
    let mut rig = Rig::started(config, Disk::new());
    for partition in 1..=partitions {
        rig.log.open_partition(PartitionId(partition), Retention::default());
    }

    let mut random = Random::new(1);
    let body = body(1, len);
    for number in 0..batches {
        let partition = PartitionId(1 + (random.next_u64() % u64::from(partitions)) as u32);
        while let Err(error) = rig.append(partition, &body) {
            assert_eq!(error, AppendError::Busy);
            rig.run();
        }
        if number % 100 == 0 {
            rig.run();
        }
    }
    rig.run();
    rig
}

/// A copy joins a partition's batches into one piece. In a read buffer, the headers of their write groups separate them.
#[test]
fn large_batches_stay_in_the_read_buffer_unless_it_has_others_too() {
    for (len, partitions, is_copied) in
        [(20_000, &[P][..], false), (20_000, &[P, Q], true), (3_900, &[P], true)]
    {
        let mut rig = Rig::started(uncached(), Disk::new());
        for &partition in partitions {
            rig.log.open_partition(partition, Retention::default());
        }
        for tag in 0..60 {
            partitions.iter().for_each(|partition| _ = rig.commit(*partition, &body(tag, len)));
        }
        rig.read(P, 30, 1).unwrap();

        let consumer = Consumer::new(P.0..P.0 + 1, 200 << 10);
        assert!(consumer.load(&mut rig));
        rig.run();
        let mut pieces = Vec::new();
        rig.call(|log, io| {
            log.read_loaded(io, ColdSource::Disk, P, Offset(0), 100 << 10, &mut pieces)
        });
        let is_joined = pieces[0].len as usize > 2 * len;
        assert_eq!(is_joined, is_copied, "{len} bytes in {partitions:?}");

        let entries = rig.memory.take_pieces(pieces);
        for (tag, entry) in (0..).zip(Entries::new(&entries)) {
            let (header, stored) = entry.unwrap();
            assert_eq!((header.base_offset, stored), (Offset(tag.into()), &body(tag, len)[..]));
        }
    }
}

/// Fetches as a shard does, and checks each batch.
struct Consumer {
    partitions: Vec<ColdPartition>,
    room: usize,
    bytes: u64,
    fetches: u32,
    waits: u32,
}

impl Consumer {
    fn new(ids: Range<u32>, bytes_max: u32) -> Self {
        let start = |id| ColdPartition {
            partition: PartitionId(id),
            offset: Offset(0),
            bytes_max,
            found_bytes: 0,
        };
        Self { partitions: ids.map(start).collect(), room: 1 << 30, bytes: 0, fetches: 0, waits: 0 }
    }

    fn request(&self) -> ColdFetch<'_> {
        ColdFetch {
            partitions: &self.partitions,
            bytes_max: REPLY_BYTES as usize,
            room: self.room,
            ahead_room: self.room,
            is_sequential: false,
        }
    }

    /// Returns whether a load is in progress.
    fn load(&self, rig: &mut Rig) -> bool {
        !rig.call(|log, io| log.load(io, ColdSource::Disk, &self.request())).is_empty()
    }

    /// Returns the end offsets of the loaded batches.
    fn pass(&mut self, rig: &mut Rig) -> Vec<Offset> {
        let mut ends = Vec::new();
        for cold in &mut self.partitions {
            let mut pieces = Vec::new();
            let found = rig.call(|log, io| {
                assert!(
                    !log.take_miss(cold.partition, cold.offset),
                    "the index leads to each batch"
                );
                log.read_loaded(
                    io,
                    ColdSource::Disk,
                    cold.partition,
                    cold.offset,
                    cold.bytes_max,
                    &mut pieces,
                )
            });
            cold.found_bytes = if let Some(Read::Ready { bytes }) = found { bytes } else { 0 };

            let mut next = cold.offset;
            for (header, body) in Entries::new(&rig.memory.take_pieces(pieces)).map(Result::unwrap)
            {
                assert_eq!((header.partition, header.base_offset), (cold.partition, next));
                header.check_body(body).unwrap();
                next = header.next_offset();
            }
            ends.push(next);
        }
        ends
    }

    fn fetch(&mut self, rig: &mut Rig) {
        self.partitions
            .retain(|cold| rig.log.cold_source((cold.partition, 0), cold.offset).is_some());
        let mut ends = self.pass(rig);
        while self.load(rig) && self.partitions.iter().all(|cold| cold.found_bytes == 0) {
            self.waits += 1;
            read_no_block_twice(rig);
            ends = self.pass(rig);
        }

        self.fetches += u32::from(!ends.is_empty());
        for (cold, end) in self.partitions.iter_mut().zip(ends) {
            cold.offset = end;
            self.bytes += u64::from(cold.found_bytes);
        }
        // Java's consumer moves the partitions that got records to the end.
        self.partitions.sort_by_key(|cold| cold.found_bytes > 0);
    }

    /// Reads to the end, and returns the number of bytes read from disk.
    fn catch_up(&mut self, rig: &mut Rig) -> u64 {
        let before = rig.log.counters().reads_cold_bytes;
        while !self.partitions.is_empty() {
            self.fetch(rig);
            read_no_block_twice(rig);
            assert!(self.fetches < 1_000, "no progress");
        }
        rig.log.counters().reads_cold_bytes - before
    }
}

/// Completes all disk requests, newest first. Two batched reads may share the blocks at their boundary.
fn read_no_block_twice(rig: &mut Rig) {
    let mut seen = BTreeSet::new();
    while !rig.requests.is_empty() {
        let batched_read = rig.log.counters().reads_cold;
        rig.requests.rotate_right(1);
        if let DiskRequest::Read { file, position, len, .. } = rig.complete(|_| true) {
            for block in (position..position + u64::from(len)).step_by(4096) {
                assert!(
                    seen.insert((batched_read, file, block)),
                    "the block at {block} is read twice"
                );
            }
        }
    }
}

#[test]
fn topic_costs_the_blocks_of_its_batches_and_all_topics_cost_the_lane_once() {
    // The last number is the size of the blocks that a batch touches, as a percentage of the batch size.
    for (partitions, batches, len, percent) in [
        (12, 8_000, 256, 1_360),
        (1_000, 8_000, 1_056, 460),
        (200, 500, 16_056, 124),
        (12, 100, 80_056, 105),
    ] {
        let mut rig = scattered(uncached(), partitions, batches, len);
        let mut topic = Consumer::new(5..9, REPLY_BYTES);
        let read = topic.catch_up(&mut rig);
        let for_pages = 4 * 8_192 * rig.log.segment_count() as u64;
        assert!(
            read <= topic.bytes * percent / 100 * 13 / 10 + for_pages,
            "{read} for {}",
            topic.bytes
        );
        assert!(topic.fetches <= 2 + topic.bytes as u32 / REPLY_BYTES, "{} fetches", topic.fetches);

        rig.pass(2_000);
        let mut all = Consumer::new(1..partitions + 1, REPLY_BYTES);
        let read = all.catch_up(&mut rig);
        assert_eq!(all.bytes, u64::from(batches) * (64 + len as u64));
        assert!(
            read <= all.bytes * 115 / 100,
            "{read} for {} in {partitions} partitions",
            all.bytes
        );
        rig.stop();
    }
}

/// 20 pairs of small batches in `Q`, between large batches in `P`.
fn quiet_beside_loud(config: LogConfig) -> Rig {
    let mut rig = Rig::started(config, Disk::new());
    let loud = body(0, 300_000);
    for pair in 0..20 {
        rig.commit_each(Q, 2 * pair..2 * pair + 2, 200);
        rig.commit(P, &loud);
    }
    rig
}

fn assert_quiet_is_whole(rig: &mut Rig) {
    let expected: Vec<_> = (0..40).map(|tag| (u64::from(tag), body(tag, 200))).collect();
    assert!(rig.read_all(Q, 0) == (expected, vec![]));
}

/// Queues, replay and compaction read in this way.
#[test]
fn reader_of_a_quiet_partition_takes_only_its_blocks_and_its_pages() {
    let mut rig = quiet_beside_loud(uncached());
    for _ in 0..2 {
        assert_quiet_is_whole(&mut rig);
        let counters = rig.log.counters();
        assert_eq!(counters.reads_walked, 0);
        assert_eq!(counters.reads_cold_bytes, 4_096 * (40 + counters.index_pages_read));
        assert!(counters.reads_cold <= rig.log.segment_count() as u64);
        rig = Rig::started(uncached(), rig.shut_down());
    }
}

#[test]
fn planted_short_index_entry_is_caught_and_costs_no_record() {
    let scenario = reader_of_a_quiet_partition_takes_only_its_blocks_and_its_pages;
    assert!(std::panic::catch_unwind(|| planted::with(Bug::IndexEntryTooShort, scenario)).is_err());
    planted::with(Bug::IndexEntryTooShort, || {
        assert_quiet_is_whole(&mut quiet_beside_loud(uncached()))
    });
}

fn trailer_of(rig: &Rig, name: &str) -> Option<Trailer> {
    let bytes = &rig.disk.files[name].live;
    Trailer::decode(bytes, bytes.len() as u64)
}

#[test]
fn trailer_reaches_the_disk_only_after_its_pages_are_durable() {
    let mut rig = Rig::started(LogConfig { segment_bytes: 512 << 10, ..config() }, Disk::new());
    rig.commit_each(P, 0..100, 6_000);
    let footers_before = rig.log.counters().footers_written;

    rig.call(|log, io| log.stop_for_restart(io));
    while !rig.requests.is_empty() {
        rig.complete(|_| true);
        for name in rig.disk.segments() {
            let Some(trailer) = trailer_of(&rig, name) else { continue };
            let start = trailer.image_position as usize;
            let index = start..start + trailer.index_bytes() as usize;
            let file = &rig.disk.files[name];
            assert!(file.durable[index.clone()] == file.live[index], "{name}");
        }
    }
    assert!(rig.log.counters().footers_written > footers_before);
    rig.stop();
}

#[test]
fn damaged_or_unreadable_page_costs_no_record() {
    let mut rig = quiet_beside_loud(uncached());
    let [first, second] = [0, 1].map(|at| rig.disk.segments()[at].to_owned());
    let trailer = trailer_of(&rig, &first).unwrap();
    for at in trailer.image_bytes..trailer.index_bytes() {
        rig.disk.flip(&first, (trailer.image_position + at) as usize);
    }
    rig.disk.unreadable = trailer_of(&rig, &second).map(|trailer| (second, trailer.image_position));

    assert_quiet_is_whole(&mut rig);
    assert!(rig.log.counters().footers_unreadable > 0);
    assert!(rig.log.counters().reads_walked > 0);
    rig.stop();
}

#[test]
fn damaged_page_does_not_slow_down_its_neighbor() {
    let mut rig = quiet_beside_loud(uncached());
    let name = rig.disk.segments()[0].to_owned();
    let trailer = trailer_of(&rig, &name).unwrap();
    rig.disk.flip(&name, (trailer.image_position + trailer.image_bytes) as usize);

    Consumer::new(1..3, REPLY_BYTES).load(&mut rig);
    rig.run();
    assert!(rig.log.take_miss(P, Offset(0)));
    assert_eq!(Consumer::new(2..3, 1).pass(&mut rig), [Offset(1)]);
    rig.stop();
}

#[test]
fn partitions_in_many_segments_all_make_progress() {
    let mut rig = Rig::started(LogConfig { segment_bytes: 1 << 20, ..uncached() }, Disk::new());
    for partition in (1..=12).map(PartitionId) {
        rig.log.open_partition(partition, Retention::default());
        for _ in 0..70 {
            rig.append(partition, &body(1, 16_000)).unwrap();
            rig.run();
        }
    }

    // This client always lists its partitions in the same order.
    let mut consumer = Consumer::new(1..13, 20_000);
    for _ in 0..10 {
        consumer.fetch(&mut rig);
        rig.run();
        consumer.partitions.sort_by_key(|cold| cold.partition);
    }
    let offsets: Vec<u64> = consumer.partitions.iter().map(|cold| cold.offset.0).collect();
    assert!(offsets.iter().all(|offset| *offset > 0), "{offsets:?}");
}

#[test]
fn sequential_consumer_waits_only_for_its_first_two_fetches() {
    let mut rig = scattered(uncached(), 2, 200, 20_000);
    let mut consumer = Consumer::new(1..2, 70_000);
    consumer.catch_up(&mut rig);
    assert_eq!(consumer.waits, 2);
    assert_eq!(consumer.fetches, (consumer.bytes as u32).div_ceil(3 * 20_064));
    rig.stop();
}

#[test]
fn log_reads_ahead_after_a_pause_but_not_after_a_seek_or_without_memory() {
    let mut rig = scattered(uncached(), 2, 200, 20_000);
    let mut consumer = Consumer::new(1..2, 70_000);
    consumer.fetch(&mut rig);
    consumer.partitions[0].offset = Offset(50);
    consumer.fetch(&mut rig);
    assert!(rig.requests.is_empty());
    assert_eq!(rig.log.unread_bytes(), 0);

    rig.pass(60_000);
    consumer.room = 0;
    consumer.pass(&mut rig);
    assert!(!consumer.load(&mut rig));

    consumer.room = 1 << 30;
    consumer.fetch(&mut rig);
    assert!(rig.log.unread_bytes() > 500_000);
}

#[test]
fn unread_batches_stay_until_their_memory_is_needed_and_their_consumer_then_reads_by_itself() {
    let mut rig = scattered(uncached(), 100, 20_000, 256);
    let before = rig.memory.used_bytes();
    let mut consumers = [1, 2].map(|id| Consumer::new(id..id + 1, REPLY_BYTES));
    for consumer in &consumers {
        consumer.load(&mut rig);
        rig.run();
    }

    rig.pass(600_000);
    assert_eq!(consumers[1].catch_up(&mut rig), 0);
    while rig.call(|log, io| log.drop_unread(io.memory, ColdSource::Disk)) > 0 {}
    assert!(rig.log.take_miss(P, Offset(0)));
    rig.pass(2_000);
    assert_eq!(rig.memory.used_bytes(), before);
}

#[test]
fn index_pages_of_many_readers_stay_within_the_limit() {
    let read_bytes_max = 256 << 10;
    let mut rig = scattered(LogConfig { read_bytes_max, ..uncached() }, 100, 20_000, 256);
    let before = rig.memory.used_bytes();
    for id in 1..=100 {
        rig.read(PartitionId(id), 50, 1).unwrap();
        assert!(rig.memory.used_bytes() <= before + read_bytes_max);
    }
}

#[test]
fn partition_in_which_the_consumer_is_stuck_does_not_hold_up_its_neighbor() {
    let mut rig = scattered(uncached(), 4, 12_000, 1_000);
    let mut consumer = Consumer::new(1..3, 100_000);
    for _ in 0..100 {
        consumer.fetch(&mut rig);
        rig.run();
        consumer.partitions.sort_by_key(|cold| cold.partition);
        consumer.partitions[0].offset = Offset(0);
    }
    assert_eq!(consumer.partitions.len(), 1, "the neighbor has reached its end");
}

#[test]
fn segment_ends_when_its_index_is_full_and_later_ones_are_sized_for_theirs() {
    let config = LogConfig { segment_bytes: 16 << 20, segment_bytes_first: 16 << 20, ..uncached() };
    let mut rig = scattered(config, 2_000, 130_000, 8);
    assert_eq!(rig.log.segments.sealed()[0].index_entry_count(), 125_000);
    assert_eq!(rig.log.counters().footers_written, 1);

    rig.log.common.config.segment_bytes_first = 1 << 20;
    rig.log.segments.preparer.take_ready().unwrap();
    rig.log.appender().begin_preparation();
    rig.pass(0);
    assert!(rig.log.segments.preparer.file_bytes() < rig.log.segments.sealed()[0].written_bytes());
}

#[test]
fn start_after_a_clean_stop_scans_little_and_a_power_cut_during_that_stop_loses_nothing() {
    let config = LogConfig { segment_bytes: 512 << 10, ..config() };
    let mut rig = Rig::started(config.clone(), Disk::new());
    rig.commit_each(P, 0..100, 6_000);
    let expected = rig.read_all(P, 0);

    rig.call(|log, io| log.stop_for_restart(io));
    let mut read_bytes = Vec::new();
    while !rig.requests.is_empty() {
        rig.complete(|_| true);
        let mut next = Rig::started(config.clone(), rig.disk.after_power_cut(|_, _| false));
        read_bytes.push(next.log.counters().recovery_read_bytes);
        assert!(next.read_all(P, 0) == expected);
    }
    rig.stop();
    assert!(read_bytes.first() > Some(&(1 << 20)), "{read_bytes:?}");
    assert!(read_bytes.last() < Some(&(200 << 10)), "{read_bytes:?}");
}
