//! Segments and disk space: rolls, reuse of files, retention, and full disks.

use corelog_base::io::disk::DiskRequest;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::FULL_FOLLOWER_RETRY_NS;
use corelog_protocol::ids::{Epoch, Offset, PartitionId};

use super::durability::is_write;
use super::producers::batch;
use super::replica::{
    dormant, follow, follower_of, leader, leader_of, replica, report, resume, resumed,
};
use super::rig::{Disk, P, Rig, body, config};
use crate::{AppendError, CopyError, LogConfig, LogEvent, Read, Retention};

const WEEK_MS: u64 = 7 * 24 * 3_600_000;

#[test]
fn segment_name_is_durable_before_its_first_write_group_is_written() {
    let mut rig = Rig::new(config(), Disk::new());
    let mut request_of = Vec::new();
    for _ in 0..40 {
        if rig.requests.is_empty() {
            break;
        }
        let request = rig.complete(|_| true);
        request_of.push(match request {
            DiskRequest::Create { .. } => "create",
            DiskRequest::Write { position: 0, .. } => "head",
            DiskRequest::Write { .. } => "commit",
            DiskRequest::Flush { .. } => "flush",
            DiskRequest::Rename { .. } => "name",
            DiskRequest::SyncFolder { .. } => "sync",
            _ => "other",
        });
        if rig.events.iter().any(|event| matches!(event, LogEvent::Recovered(_))) {
            break;
        }
    }
    let at = |what| request_of.iter().position(|done| *done == what).unwrap();
    assert!(at("create") < at("head"));
    assert_eq!(request_of[at("head") + 1], "flush");
    assert!(at("head") < at("name") && at("name") < at("sync"));
    assert!(at("sync") < at("commit"), "{request_of:?}");
}

#[test]
fn startup_makes_the_name_of_an_existing_manifest_durable() {
    let mut rig = Rig::new(config(), Rig::fresh().disk.after_power_cut(|_, _| true));
    let mut synced = Vec::new();
    while !rig.requests.is_empty() {
        if let DiskRequest::SyncFolder { path } = rig.complete(|_| true) {
            synced.push(path.relative.to_string());
        }
    }
    assert!(synced.contains(&"manifests".to_owned()), "{synced:?}");
}

#[test]
fn roll_requests_only_write_groups_and_flushes() {
    let mut rig = Rig::fresh();
    while rig.log.counters().rolls == 0 {
        let rolls = rig.log.counters().rolls;
        rig.append(P, &body(1, 6_000)).unwrap();
        if rig.log.counters().rolls > rolls {
            let writes = rig.requests.iter().filter(|(_, request)| is_write(request)).count();
            assert!(
                writes <= 1,
                "the last write group of the old segment at most: {:?}",
                rig.requests
            );
        }
        rig.run();
    }
    assert!(rig.events.iter().any(|event| matches!(event, LogEvent::Rolled { .. })));
    assert_eq!(rig.log.durable_end(), rig.log.next_lsn());
    assert_eq!(rig.log.counters().footers_written, 1);
    rig.stop();
}

#[test]
fn expired_segments_are_dropped_oldest_first_and_their_files_reused() {
    let mut rig = Rig::fresh();
    rig.log.open_partition(P, Retention { age_ms: Some(WEEK_MS), bytes: None });
    rig.commit_each(P, 0..60, 3_000);
    let before = rig.disk.segments().len();
    rig.pass(2_000);
    assert_eq!(rig.disk.segments().len(), before, "nothing is a week old");
    rig.pass(WEEK_MS + 30_000);
    rig.pass(2_000);
    let bounds = rig.log.partition(P).unwrap();
    assert!(bounds.log_start > Offset(0) && bounds.log_start <= Offset(60));
    assert_eq!(bounds.next_offset, Offset(60));
    assert!(matches!(rig.read(P, 0, 100), Err(Read::OutOfRange { .. })));
    let (found, lost) = rig.read_all(P, bounds.log_start.0);
    assert!(rig.log.counters().segments_dropped >= 4);
    assert_eq!((found.len() as u64, lost), (60 - bounds.log_start.0, vec![]));
    rig.commit_each(P, 60..90, 3_000);
    assert!(rig.log.counters().segments_recycled > 0);
    // The log start survives a restart, and stale bytes of reused files are not mistaken for entries.
    let mut rig = Rig::started(config(), rig.disk.after_power_cut(|_, _| true));
    let again = rig.log.partition(P).unwrap();
    assert_eq!(again.log_start, bounds.log_start);
    let (found, lost) = rig.read_all(P, again.log_start.0);
    assert_eq!(lost, []);
    for (offset, bytes) in &found {
        assert_eq!(*bytes, body(*offset as u32, 3_000));
    }
    assert_eq!(found.last().unwrap().0, 89);
    rig.stop();
}

#[test]
fn spare_file_whose_header_finds_the_disk_full_is_removed() {
    let mut rig = Rig::fresh();
    rig.log.open_partition(P, Retention { age_ms: Some(WEEK_MS), bytes: None });
    rig.commit_each(P, 0..60, 3_000);
    rig.pass(WEEK_MS + 30_000);
    rig.pass(2_000);
    let spares = |rig: &Rig| rig.disk.files.keys().filter(|name| name.ends_with(".new")).count();
    let (spares_before, recycled) = (spares(&rig), rig.log.counters().segments_recycled);

    // Fill the active segment, so that the log prepares the next one from a spare file.
    rig.disk.is_full_for_headers = true;
    let mut tags = 60..;
    while rig.log.counters().segments_recycled == recycled {
        let tag = tags.next().unwrap();
        rig.commit_each(P, tag..tag + 1, 3_000);
    }
    let tried = rig.log.counters().segments_recycled - recycled;
    assert_eq!(spares(&rig), spares_before - tried as usize);
}

#[test]
fn retention_by_size_keeps_at_least_the_configured_bytes() {
    let mut rig = Rig::fresh();
    rig.log.open_partition(P, Retention { age_ms: None, bytes: Some(100_000) });
    for tag in 0..100 {
        rig.commit(P, &body(tag, 3_000));
        rig.pass(1_100);
    }
    let bounds = rig.log.partition(P).unwrap();
    let kept = (bounds.next_offset.0 - bounds.log_start.0) * 3_064;
    assert!((100_000..100_000 + 2 * 65_536).contains(&kept), "{kept}");
    rig.stop();
}

#[test]
fn size_limit_far_below_a_segment_holds_before_the_segment_is_sealed() {
    let large =
        crate::LogConfig { segment_bytes: 4 << 20, segment_bytes_first: 4 << 20, ..config() };
    let mut rig = Rig::started(large, Disk::new());
    rig.log.open_partition(P, Retention { age_ms: None, bytes: Some(100_000) });
    rig.commit_each(P, 0..300, 3_000);
    (0..5).for_each(|_| rig.pass(1_100));

    let bounds = rig.log.partition(P).unwrap();
    let kept = (bounds.next_offset.0 - bounds.log_start.0) * 3_064;
    assert!((100_000..100_000 + 65_536).contains(&kept), "{kept}");
    rig.stop();
}

#[test]
fn deleted_partitions_do_not_enlarge_later_segments() {
    let mut rig = Rig::fresh();
    let retention = Retention { age_ms: Some(1), bytes: None };
    rig.log.open_partition(P, retention);
    for first in [1_000, 20_000] {
        let least = rig.log.segment_sizes().min();
        let all = (first..first + 10_000).map(PartitionId);
        all.clone().for_each(|partition| rig.log.open_partition(partition, retention));
        rig.commit(PartitionId(first), &body(1, 100));
        assert!(rig.log.segment_sizes().min() > least + 500_000);
        all.for_each(|partition| rig.log.delete_partition(partition));
        // The partition that has data is removed along with its segment.
        for tag in 0..60 {
            rig.commit(P, &body(tag, 3_000));
            rig.pass(2_000);
        }
        assert_eq!(rig.log.segment_sizes().min(), least);
        let disk = rig.disk.clone();
        rig = Rig::started(config(), disk.after_power_cut(|_, _| false));
        rig.log.open_partition(P, retention);
    }
    rig.stop();
}

#[test]
fn segment_is_not_dropped_while_a_reader_uses_it() {
    let config = LogConfig { tail_cache_bytes: 0, ..config() };
    let mut rig = Rig::started(config, Disk::new());
    rig.commit_each(P, 0..40, 3_000);
    rig.log.open_partition(P, Retention { age_ms: Some(1), bytes: None });
    let mut pieces = Vec::new();
    let answer = rig.call(|log, io| log.read(io, (P, 0), Offset(0), 5_000, &mut pieces));
    assert!(matches!(answer, Read::Waiting(_)));
    rig.now.wall.0 += 10_000;
    rig.now.monotonic.0 += 10_000_000_000;
    rig.call(|log, io| log.on_wake(io));
    assert_eq!(rig.log.partition(P).unwrap().log_start, Offset(0));
    rig.run();
    let served = rig
        .events
        .iter()
        .any(|event| matches!(event, LogEvent::ReadDone { answer: Read::Ready { .. }, .. }));
    assert!(served);
    rig.pass_times(5, 2_000);
    assert!(rig.log.partition(P).unwrap().log_start > Offset(0));
    rig.stop();
}

/// Appends batches until the disk is full, and returns how many were appended.
fn fill_disk(rig: &mut Rig) -> u32 {
    let mut tag = 0;
    loop {
        match rig.append(P, &body(tag, 3_000)) {
            Ok(_) => tag += 1,
            Err(AppendError::Full) => return tag,
            Err(error) => assert_eq!(error, AppendError::Busy),
        }
        rig.run();
        assert!(tag < 1_000);
    }
}

#[test]
fn full_disk_refuses_appends_serves_reads_and_recovers_when_space_returns() {
    let mut disk = Disk::new();
    disk.free_bytes = 3 * 65_536;
    let mut rig = Rig::started(config(), disk);
    let tag = fill_disk(&mut rig);
    assert!(rig.log.counters().disk_full > 0);
    assert_eq!(rig.read_all(P, 0).0.len() as u32, tag);
    rig.events.clear();
    rig.pass(60_000);
    assert_eq!(rig.append(P, &body(tag, 3_000)), Err(AppendError::Full));
    rig.disk.free_bytes = 1 << 30;
    rig.pass(60_000);
    assert!(rig.events.iter().any(|event| matches!(event, LogEvent::Room)));
    assert_eq!(rig.commit(P, &body(tag, 3_000)), Offset(u64::from(tag)));
    assert!(rig.log.counters().disk_full_recovered > 0);
    rig.stop();
}

#[test]
fn full_disk_frees_itself_by_retention_alone() {
    let mut disk = Disk::new();
    disk.free_bytes = 4 * 65_536;
    let mut rig = Rig::started(config(), disk);
    let tag = fill_disk(&mut rig);
    rig.log.open_partition(P, Retention { age_ms: Some(1), bytes: None });
    rig.pass_times(5, 10_000);
    for more in 0..100 {
        rig.commit(P, &body(tag + more, 3_000));
        rig.pass(2_000);
    }
    assert!(rig.log.counters().segments_recycled > 0);
    rig.stop();
}

/// Appends an epoch start. Space for it must be available, either immediately or soon.
fn begin_epoch(rig: &mut Rig, epoch: u64) {
    if rig.call(|log, io| log.appender().append_epoch_start(io, Epoch(epoch))).is_err() {
        rig.pass(10_000);
        rig.call(|log, io| log.appender().append_epoch_start(io, Epoch(epoch)))
            .expect("there is room now");
    }
    rig.run();
}

#[test]
fn epoch_starts_and_log_starts_may_use_reserved_disk_space() {
    let mut config = config();
    (config.reserve_bytes, config.reserve_least_bytes) = (8 * 65_536, 65_536);
    let mut disk = Disk::new();
    disk.free_bytes = 12 * 65_536;
    let mut rig = Rig::started(config, disk);
    let end = fill_disk(&mut rig);
    // Each new leader appends an epoch start.
    for epoch in 1..40 {
        begin_epoch(&mut rig, epoch);
        assert_eq!(rig.append(P, &body(end, 3_000)), Err(AppendError::Full), "of {epoch}");
    }
    assert!((65_536..8 * 65_536).contains(&rig.disk.free_bytes), "{}", rig.disk.free_bytes);
    rig.log.open_partition(P, Retention { age_ms: Some(1), bytes: None });
    rig.pass_times(60, 1_000);
    for more in 0..100 {
        rig.commit(P, &body(end + more, 3_000));
        rig.pass(2_000);
    }
    rig.stop();
}

const MIB: u64 = 1 << 20;
const FRAME: u32 = 1 << 20;

/// A leader with 1,000 producers and 600 batches of 7 KB, which its follower is missing. On the follower's disk,
/// ordinary batches leave 64 MiB free, replicated ones 22 MiB, and entries that free space 8 MiB.
fn leader_and_full_follower(free_bytes: u64) -> (Rig, Rig) {
    let segment_bytes = 16 * MIB;
    let mut lead =
        leader_of(LogConfig { segment_bytes, segment_bytes_first: segment_bytes, ..replica() }, 1);
    for producer in 1..=1_000 {
        let (info, batch) = batch(P, producer, 0, 10);
        lead.append_of(info, &batch).unwrap();
        lead.run();
    }
    let (reserve_bytes, reserve_least_bytes) = (64 * MIB, 8 * MIB);
    let config = LogConfig { segment_bytes, reserve_bytes, reserve_least_bytes, ..replica() };
    let mut rig = follower_of(config);
    follow(&mut rig, &mut lead, FRAME);
    rig.disk.free_bytes = free_bytes;
    lead.commit_each(P, 0..600, 7_000);
    (lead, rig)
}

/// Each segment begins with a checkpoint of all producers, so a segment per batch would contain little else.
#[test]
fn reserved_disk_space_holds_all_batches_a_leader_took_before_it_stopped() {
    let (mut lead, mut rig) = leader_and_full_follower(60 * MIB);
    let mut is_refused = false;
    while let Ok((_, bytes)) = lead.copies(rig.log.next_lsn(), FRAME) {
        let next = rig.log.next_lsn();
        match rig.copy_for(&bytes, is_refused) {
            Err(CopyError::Refused(AppendError::Full)) => is_refused = true,
            Err(CopyError::Refused(AppendError::Busy)) | Ok(_) => {}
            Err(error) => panic!("{error:?}"),
        }
        rig.run();
        if rig.log.next_lsn() == next {
            rig.pass(FULL_FOLLOWER_RETRY_NS / 1_000_000);
        }
        let lacking = lead.log.next_lsn().0 - next.0;
        assert!(rig.now.monotonic < Monotonic(3_600_000_000_000), "it lacks {lacking}");
    }
    assert!(is_refused);
    assert_eq!(rig.log.readable_end(), lead.log.readable_end());
    let taken = 60 * MIB - rig.disk.free_bytes;
    assert!(taken < 3 * 600 * 7_000, "{taken} for {}", 600 * 7_000);
    rig.stop();
    lead.stop();
}

#[test]
fn copied_batches_leave_a_quarter_of_the_reserved_disk_space() {
    let (mut lead, mut rig) = leader_and_full_follower(23 * MIB);
    let before = rig.log.next_lsn();
    for _ in 0..20 {
        let (_, bytes) = lead.copies(rig.log.next_lsn(), FRAME).expect("it lacks some");
        let _ = rig.copy_for(&bytes, true);
        rig.run();
        rig.pass(FULL_FOLLOWER_RETRY_NS / 1_000_000);
    }
    let lacks = |rig: &Rig| lead.log.next_lsn().0 - rig.log.next_lsn().0;
    assert!(rig.log.next_lsn() > before && lacks(&rig) > 300, "it lacks {}", lacks(&rig));
    assert!(rig.disk.free_bytes >= 22 * MIB, "{}", rig.disk.free_bytes);
    // There is still space for the log's own entries.
    for epoch in 1..100 {
        begin_epoch(&mut rig, epoch);
    }
    assert!((8 * MIB..22 * MIB).contains(&rig.disk.free_bytes), "{}", rig.disk.free_bytes);
    rig.stop();
    lead.stop();
}

#[test]
fn start_on_a_full_disk_serves_reads_and_takes_appends_when_space_returns() {
    let mut rig = Rig::fresh();
    rig.commit_each(P, 0..5, 3_000);
    let mut disk = rig.disk.after_power_cut(|_, _| false);
    // The prepared segment is gone as well.
    let last = (*disk.segments().last().unwrap()).to_owned();
    disk.files.remove(&last);
    disk.free_bytes = 0;
    let mut rig = Rig::started(config(), disk);
    assert!(!report(&rig).writable);
    assert_eq!(rig.read_all(P, 0).0.len(), 5);
    assert_eq!(rig.append(P, &body(5, 100)), Err(AppendError::Full));
    rig.disk.free_bytes = 1 << 30;
    rig.pass(60_000);
    assert_eq!(rig.commit(P, &body(5, 100)), Offset(5));
    rig.stop();
}

#[test]
fn stop_at_any_moment_of_a_start_on_a_full_disk_ends_the_log() {
    for request_count in 0.. {
        let mut former = Rig::fresh();
        former.commit_each(P, 0..5, 3_000);
        let mut disk = former.disk.after_power_cut(|_, _| false);
        let prepared = (*disk.segments().last().unwrap()).to_owned();
        disk.files.remove(&prepared);
        disk.free_bytes = 0;

        let mut rig = Rig::new(config(), disk);
        for _ in 0..request_count {
            rig.complete(|_| true);
        }
        let is_start_over = rig.requests.is_empty();
        rig.stop();
        if is_start_over {
            return;
        }
    }
}

fn rooms(rig: &Rig) -> usize {
    rig.events.iter().filter(|event| matches!(event, LogEvent::Room)).count()
}

#[test]
fn append_refused_as_busy_on_a_full_disk_is_then_refused_as_full() {
    let config = LogConfig { gather_bytes: 1, write_groups_in_flight_max: 4, ..config() };
    let mut is_met = false;
    for durable in 1..60 {
        let mut disk = Disk::new();
        disk.free_bytes = 2 * 65_536;
        let mut rig = Rig::started(config.clone(), disk);
        let mut tag = 0;
        while tag < durable && rig.append(P, &body(tag, 3_000)).is_ok() {
            tag += 1;
            rig.run();
        }
        rig.pass(10_000);
        // Writes no longer complete, so write groups stay in flight.
        let refused = loop {
            match rig.append(P, &body(tag, 3_000)) {
                Ok(_) if rig.log.wants_turn(false) => rig.call(|log, io| log.on_turn(io, None)),
                Ok(_) => {}
                Err(error) => break error,
            }
        };
        rig.events.clear();
        rig.run();
        if refused == AppendError::Busy {
            assert_eq!(rooms(&rig), 1, "after {durable}");
            rig.events.clear();
            if rig.append(P, &body(tag, 3_000)) == Err(AppendError::Full) {
                is_met = true;
                // After `Full`, the caller is only notified when there is space again.
                rig.pass(60_000);
                assert_eq!(rooms(&rig), 0);
                rig.disk.free_bytes = 1 << 30;
                rig.pass(60_000);
                assert_eq!(rooms(&rig), 1);
            }
        }
        rig.run();
        rig.stop();
    }
    assert!(is_met);
}

/// Appends a log start while the last write groups are in flight, and seals its segment before the log start is
/// durable. Returns false if that did not happen with `fill` write groups before it.
fn log_start_reported_before_a_roll(fill: u32) -> bool {
    let config = LogConfig { gather_bytes: 1, ..config() };
    let mut rig = Rig::started(config.clone(), Disk::new());
    rig.log.open_partition(P, Retention { bytes: Some(20 << 10), ..Retention::default() });
    rig.commit_each(P, 0..fill, 3_000);
    // Retention is due, and its disk requests stay in flight.
    let (rolls, next) = (rig.log.counters().rolls, rig.log.next_lsn());
    rig.now.monotonic = rig.now.monotonic + Nanos::from_secs(2);
    rig.call(|log, io| log.on_wake(io));
    let reported_at = rig.log.next_lsn();
    if reported_at == next {
        return false;
    }
    let mut tag = fill;
    while rig.append(P, &body(tag, 7_000)).is_ok() {
        rig.call(|log, io| log.on_turn(io, None));
        tag += 1;
    }
    let was_sealed = rig.log.counters().rolls > rolls && rig.log.durable_end() < reported_at;
    rig.run();
    rig.pass(2_000);
    let bounds = rig.log.partition(P).unwrap();
    assert!(bounds.log_start > Offset(0));
    let mut again = Rig::started(config, rig.disk.after_power_cut(|_, _| false));
    assert_eq!(again.log.partition(P), Some(bounds), "{fill} write groups in front");
    let (found, lost) = again.read_all(P, bounds.log_start.0);
    assert_eq!(lost, [], "what retention dropped is not damage");
    assert_eq!(found.len() as u64, bounds.next_offset.0 - bounds.log_start.0);
    was_sealed
}

#[test]
fn log_start_appended_before_a_roll_survives_a_restart() {
    let sealed = (24..60).filter(|fill| log_start_reported_before_a_roll(*fill)).count();
    assert!(sealed > 0, "no log start was in a segment that was sealed over it");
}

/// The first segment contains only an epoch start.
#[test]
fn replica_restarted_before_its_first_batch_still_drops_segments() {
    let mut rig = leader(1);
    let mut rig = dormant(rig.shut_down());
    resumed(&mut rig, resume(1, 2, None));
    rig.call(|log, io| log.begin_epoch(io, Epoch(2))).unwrap();
    rig.run();
    rig.log.open_partition(P, Retention { age_ms: None, bytes: Some(10_000) });
    for tag in 0..100 {
        rig.commit(P, &body(tag, 3_000));
        rig.log.set_committed(rig.log.next_lsn());
        rig.pass(1_100);
    }
    assert!(rig.log.counters().segments_dropped > 1);
    assert!(rig.log.partition(P).unwrap().log_start > Offset(0));
    rig.stop();
}

#[test]
fn segments_stay_small_on_a_small_disk() {
    let config = LogConfig { segment_bytes: 16 * MIB, reserve_bytes: MIB, ..config() };
    let mut disk = Disk::new();
    disk.free_bytes = 9 * MIB;
    let mut rig = Rig::started(config, disk);
    rig.commit_each(P, 0..600, 3_000);
    assert!(rig.log.space().reserved < MIB, "{:?}", rig.log.space());
    rig.stop();
}
