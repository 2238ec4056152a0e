//! Read-ahead for consumers that catch up.

use corelog_base::io::memory::Memory;
use corelog_base::io::time::Nanos;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::Offset;

use super::rig::{Disk, P, Q, Rig, body, config};
use crate::{LogConfig, Read};

/// 100 entries of 20 KB in each of two partitions, on the disk only. The consumer has read the first one.
fn begun() -> Rig {
    let sizes = LogConfig {
        segment_bytes: 8 << 20,
        segment_bytes_first: 8 << 20,
        body_bytes_max: 20_000,
        ..config()
    };
    let mut rig = Rig::started(LogConfig { tail_cache_bytes: 0, ..sizes }, Disk::new());
    for tag in 0..100 {
        rig.commit(P, &body(tag, 20_000));
        rig.commit(Q, &body(1_000 + tag, 20_000));
    }
    assert_eq!(rig.read(P, 0, 1).unwrap().len(), 1);
    rig
}

fn fetch(rig: &mut Rig, offset: u32, room: usize) -> (Option<Read>, Vec<u8>) {
    let mut pieces = Vec::new();
    let read = rig.call(|log, io| {
        log.read_ahead(io, (P, 0), Offset(offset.into()), 70_000, room, &mut pieces)
    });
    (read, rig.memory.take_pieces(pieces))
}

#[test]
fn sequential_consumer_waits_for_the_disk_once_and_gets_each_batch_in_order() {
    let mut rig = begun();
    assert_eq!(fetch(&mut rig, 1, usize::MAX).0, Some(Read::Busy));
    assert_eq!(rig.orders.len(), 6, "reads in flight");
    for first in (1..100).step_by(3) {
        rig.run();
        let (read, bytes) = fetch(&mut rig, first, usize::MAX);
        assert_eq!(read, Some(Read::Ready { bytes: 3 * 20_064 }));
        for (offset, entry) in (first..).zip(bytes.chunks(20_064)) {
            assert_eq!(EntryHeader::decode(entry).unwrap().base_offset, Offset(offset.into()));
            assert_eq!(entry[64..], body(offset, 20_000));
        }
    }
    rig.stop();
}

#[test]
fn nothing_is_read_ahead_after_a_seek_or_a_pause_or_without_memory() {
    let mut rig = begun();
    assert_eq!(fetch(&mut rig, 50, usize::MAX).0, None);
    assert_eq!(fetch(&mut rig, 1, 100_000).0, None);
    rig.now.monotonic = rig.now.monotonic + Nanos::from_secs(1);
    assert_eq!(fetch(&mut rig, 1, usize::MAX).0, None);
    assert!(rig.orders.is_empty());
}

#[test]
fn spans_of_a_departed_consumer_give_their_memory_back() {
    let mut rig = begun();
    let before = rig.memory.used_bytes();
    fetch(&mut rig, 1, usize::MAX);
    rig.run();
    assert!(rig.memory.used_bytes() > before);
    rig.now.monotonic = rig.now.monotonic + Nanos::from_secs(1);
    rig.call(|log, io| log.on_wake(io));
    rig.run();
    assert_eq!(rig.memory.used_bytes(), before);
}
