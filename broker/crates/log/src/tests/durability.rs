//! Tests when an entry becomes durable, and how the log reports it.

use corelog_base::io::disk::DiskRequest;
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Lsn, Offset};

use super::rig::{Disk, P, Q, Rig, body, config};
use crate::{AppendError, LogConfig, LogEvent, LogFailure};

pub fn is_write(request: &DiskRequest) -> bool {
    matches!(request, DiskRequest::Write { .. })
}

fn is_flush(request: &DiskRequest) -> bool {
    matches!(request, DiskRequest::Flush { .. })
}

#[test]
fn append_is_durable_only_after_write_and_flush() {
    let mut rig = Rig::fresh();
    rig.events.clear();
    let appended = rig.append(P, &body(1, 100)).unwrap();
    assert_eq!((appended.base_offset, appended.epoch.0), (Offset(0), 1));
    assert!(rig.requests.is_empty(), "a turn comes first, so that others can join");
    rig.now.monotonic = Monotonic(40);
    rig.call(|log, io| log.on_turn(io, None));
    assert_eq!(rig.requests.len(), 1);
    rig.now.monotonic = Monotonic(50);
    rig.complete(is_write);
    assert_eq!(rig.durable(), [0; 0]);
    rig.now.monotonic = Monotonic(70);
    rig.complete(is_flush);
    let [LogEvent::Durable { through, times }] = rig.events[..] else {
        panic!("{:?}", rig.events);
    };
    assert_eq!(through, appended.lsn);
    assert_eq!(times.submitted_at, Monotonic(40));
    assert_eq!((times.written_at, times.durable_at), (Monotonic(50), Monotonic(70)));
    assert_eq!(rig.log.partition(P).unwrap().high_watermark, Offset(1));
}

#[test]
fn appends_gather_in_one_write_group_while_another_is_in_flight() {
    let mut rig = Rig::fresh();
    rig.events.clear();
    rig.append(P, &body(1, 100)).unwrap();
    rig.call(|log, io| log.on_turn(io, None));
    let commits = rig.log.counters().commits;
    for tag in 0..20 {
        rig.append(Q, &body(tag, 100)).unwrap();
        assert!(!rig.log.wants_turn(false), "less than gather_bytes, and one in flight");
    }
    rig.complete(is_write);
    rig.complete(is_flush);
    assert!(rig.log.wants_turn(false));
    rig.run();
    assert_eq!(rig.log.counters().commits, commits + 1);
    assert_eq!(rig.log.partition(Q).unwrap().high_watermark, Offset(20));
}

#[test]
fn held_write_group_takes_awaited_entries_and_is_written_at_its_deadline() {
    let mut rig = Rig::fresh();
    let first = rig.log.next_lsn();
    rig.append(P, &body(1, 100)).unwrap();

    let due = Monotonic(rig.now.monotonic.0 + 1_000);
    rig.log.hold_small_write(due);
    rig.append(Q, &body(2, 100)).unwrap();
    assert!(!rig.log.wants_turn(false));
    assert!(!rig.log.is_lingering(first), "followers must flush these entries at once");
    assert!(rig.log.next_deadline().unwrap() <= due);

    rig.now.monotonic = due;
    rig.call(|log, io| log.on_wake(io));
    assert!(rig.log.wants_turn(false));
}

#[test]
fn unawaited_entries_linger_until_their_size_or_time_limit() {
    let config = LogConfig { linger_bytes: 16 << 10, ..config() };
    let (bytes, wait) = (config.linger_bytes, config.linger);
    let mut rig = Rig::started(config, Disk::new());
    let commits = rig.log.counters().commits;
    rig.append_unawaited(P, &body(1, 100)).unwrap();
    assert!(!rig.log.wants_turn(false));
    let due = rig.now.monotonic + wait;
    assert!(rig.log.next_deadline().unwrap() <= due);
    rig.now.monotonic = Monotonic(due.0 - 1);
    rig.call(|log, io| log.on_wake(io));
    assert!(!rig.log.wants_turn(false));
    rig.now.monotonic = due;
    rig.call(|log, io| log.on_wake(io));
    assert!(rig.log.wants_turn(false), "old enough");
    rig.run();
    assert_eq!(rig.log.counters().commits, commits + 1);

    let mut appended = 0;
    while !rig.log.wants_turn(false) {
        rig.append_unawaited(P, &body(2, 1000)).unwrap();
        appended += 1000;
    }
    assert!((bytes - bytes / 8..=bytes).contains(&appended), "many enough: {appended}");
    rig.run();

    rig.append_unawaited(P, &body(3, 100)).unwrap();
    rig.append(Q, &body(4, 100)).unwrap();
    assert!(rig.log.wants_turn(false), "somebody waits for one of them");
    rig.run();
    rig.append_unawaited(P, &body(5, 100)).unwrap();
    rig.log.flush_now();
    assert!(rig.log.wants_turn(false), "somebody has come");
}

#[test]
fn writes_that_complete_out_of_order_are_acknowledged_in_order() {
    let config = LogConfig { gather_bytes: 1, ..config() };
    let mut rig = Rig::started(config, Disk::new());
    rig.events.clear();
    let first = rig.append(P, &body(1, 100)).unwrap().lsn;
    rig.call(|log, io| log.on_turn(io, None));
    let second = rig.append(P, &body(2, 100)).unwrap().lsn;
    rig.call(|log, io| log.on_turn(io, None));
    assert_eq!(rig.requests.iter().filter(|(_, request)| is_write(request)).count(), 2);
    let later = rig.requests.back().unwrap().1.clone();
    rig.complete(|request| *request == later);
    assert!(!rig.requests.iter().any(|(_, request)| is_flush(request)));
    rig.complete(is_write);
    rig.complete(is_flush);
    assert_eq!(rig.durable(), [first.0, second.0]);
}

#[test]
fn full_pipeline_refuses_appends_and_reports_room_later() {
    let mut config = config();
    config.gather_bytes = 1;
    config.write_groups_in_flight_max = 2;
    config.segment_bytes = 4 << 20;
    config.segment_bytes_first = 4 << 20;
    config.body_bytes_max = 600 << 10;
    let mut rig = Rig::started(config, Disk::new());
    for tag in 0..2 {
        rig.append(P, &body(tag, 100)).unwrap();
        rig.call(|log, io| log.on_turn(io, None));
    }
    rig.append(P, &body(3, 600 << 10)).unwrap();
    rig.events.clear();
    assert_eq!(rig.append(P, &body(4, 600 << 10)), Err(AppendError::Busy));
    assert!(!rig.events.iter().any(|event| matches!(event, LogEvent::Room)));
    rig.run();
    assert!(rig.events.iter().any(|event| matches!(event, LogEvent::Room)));
    assert!(rig.append(P, &body(4, 600 << 10)).is_ok());
}

#[test]
fn idle_lane_writes_exactly_one_padding_write_group() {
    let mut rig = Rig::fresh();
    rig.pass(60);
    let rested = rig.log.counters().commits_idle_padding;
    rig.pass(60);
    rig.commit(P, &body(1, 100));
    rig.pass(49);
    assert_eq!(rig.log.counters().commits_idle_padding, rested);
    rig.pass(2);
    assert_eq!(rig.log.counters().commits_idle_padding, rested + 1);
    rig.pass_times(5, 1_000);
    assert_eq!(rig.log.counters().commits_idle_padding, rested + 1);
    let name = rig.disk.segments()[0].to_owned();
    let commit = &rig.disk.files[&name].durable;
    let last = (2..16)
        .rev()
        .map(|block| &commit[block * 4096..])
        .find_map(crate::format::write_group_header::WriteGroupHeader::decode);
    assert_eq!(last.unwrap().durable_end, Lsn(last.unwrap().first_lsn.0));
}

#[test]
fn padding_of_a_write_group_is_zero_even_in_a_reused_slot() {
    let mut rig = Rig::fresh();
    rig.commit(P, &body(1, 101));
    let name = rig.disk.segments()[0].to_owned();
    let bytes = &rig.disk.files[&name].durable;
    for block in 2..16 {
        let commit = &bytes[block * 4096..(block + 1) * 4096];
        if let Some(header) = crate::format::write_group_header::WriteGroupHeader::decode(commit) {
            assert!(commit[header.length as usize..].iter().all(|byte| *byte == 0));
        }
    }
}

#[test]
fn failed_write_ends_all_acknowledgments_but_reads_continue() {
    let mut rig = Rig::fresh();
    rig.commit(P, &body(1, 100));
    rig.events.clear();
    rig.disk.fail_writes = true;
    rig.append(P, &body(2, 100)).unwrap();
    rig.run();
    assert!(matches!(rig.events[..], [LogEvent::Failed(LogFailure::Write)]), "{:?}", rig.events);
    rig.disk.fail_writes = false;
    assert_eq!(rig.append(P, &body(3, 100)), Err(AppendError::Failed));
    rig.pass(10_000);
    assert_eq!(rig.durable(), [0; 0]);
    assert_eq!(rig.read(P, 0, 1_000).unwrap(), [(0, body(1, 100))]);
    rig.stop();
}

#[test]
fn failed_flush_is_never_retried() {
    let mut rig = Rig::fresh();
    rig.events.clear();
    rig.disk.fail_flushes = true;
    rig.append(P, &body(2, 100)).unwrap();
    rig.run();
    rig.disk.fail_flushes = false;
    rig.pass(10_000);
    assert!(matches!(rig.events[..], [LogEvent::Failed(LogFailure::Flush)]), "{:?}", rig.events);
    rig.stop();
}

#[test]
fn body_that_does_not_match_its_crc_is_refused_and_leaves_no_trace() {
    let mut rig = Rig::fresh();
    let mut damaged = body(1, 100);
    damaged[50] ^= 4;
    assert_eq!(rig.append(P, &damaged), Err(AppendError::CorruptBody));
    assert_eq!(rig.commit(P, &body(2, 100)), Offset(0));
    assert_eq!(rig.read(P, 0, 1_000).unwrap(), [(0, body(2, 100))]);
    rig.stop();
}
