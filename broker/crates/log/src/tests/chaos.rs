//! Crashes one log repeatedly, driven by a seed: I/O completes in any order, power cuts keep any subset of sectors, and
//! process kills keep the device's cache. Acknowledged entries are never lost.

use std::collections::BTreeMap;

use corelog_base::io::random::Random;
use corelog_protocol::ids::{Offset, PartitionId};

use super::durability::is_write;
use super::rig::{Disk, P, Q, Rig, body, config};
use crate::{LogEvent, Retention};

const SECTOR: usize = 512;

#[derive(Default)]
struct Expected {
    /// Entries appended since the last crash that are not yet durable: LSN, partition, offset, tag, bytes.
    pending: Vec<(u64, PartitionId, u64, u32, usize)>,
    acknowledged: BTreeMap<(PartitionId, u64), (u32, usize)>,
}

fn settle(rig: &mut Rig, expected: &mut Expected) {
    let events = std::mem::take(&mut rig.events);
    for event in events {
        match event {
            LogEvent::Durable { through, .. } => {
                for (_, partition, offset, tag, len) in
                    expected.pending.extract_if(.., |entry| entry.0 <= through.0)
                {
                    expected.acknowledged.insert((partition, offset), (tag, len));
                }
            }
            LogEvent::Failed(failure) => panic!("{failure:?}"),
            _ => {}
        }
    }
}

/// Splits the writes that were not fsynced into sectors, and keeps a random subset.
pub fn power_cut(disk: &Disk, random: &mut Random) -> Disk {
    let mut torn = disk.clone();
    for file in torn.files.values_mut() {
        let mut sectors = Vec::new();
        for (position, bytes) in &file.loose {
            for (at, sector) in bytes.chunks(SECTOR).enumerate() {
                sectors.push((position + (at * SECTOR) as u64, sector.to_vec()));
            }
        }
        file.loose = sectors;
    }
    let odds = [1, 8, 15][random.below(3) as usize];
    let mut dice = random.clone();
    random.next_u64();
    torn.after_power_cut(|_, _| dice.chance(odds, 16))
}

/// Crashes a log with a process kill or a power cut, and returns its disk.
pub fn crash(rig: &mut Rig, random: &mut Random) -> Disk {
    // Writes that were submitted but not completed may have reached the medium too.
    for (_, request) in rig.requests.drain(..).filter(|(_, request)| is_write(request)) {
        rig.disk.carry_out(&mut rig.memory, &request);
    }
    rig.disk.forget_handles();
    if random.chance(1, 4) { rig.disk.clone() } else { power_cut(&rig.disk, random) }
}

fn verify(rig: &mut Rig, expected: &Expected, seed: u64) {
    // No data may expire during the check.
    for partition in [P, Q] {
        rig.log.open_partition(partition, Retention::default());
    }
    rig.run();
    for partition in [P, Q] {
        let bounds = rig.log.partition(partition).unwrap();
        let (found, lost) = rig.read_all(partition, bounds.log_start.0);
        assert_eq!(lost, [], "seed {seed}: nothing was damaged {bounds:?}");
        let found: BTreeMap<u64, Vec<u8>> = found.into_iter().collect();
        let kept = expected.acknowledged.range((partition, bounds.log_start.0)..);
        for ((_, offset), (tag, len)) in kept.take_while(|((of, _), _)| *of == partition) {
            let bytes = found.get(offset);
            assert!(
                bytes.is_some_and(|bytes| *bytes == body(*tag, *len)),
                "seed {seed}: offset {offset} of {partition} in {bounds:?}"
            );
        }
        let dense = bounds.log_start.0..bounds.high_watermark.0;
        assert!(found.keys().copied().eq(dense), "seed {seed}: offsets are not dense");
    }
}

fn run(seed: u64) {
    let mut random = Random::new(seed);
    let mut config = config();
    config.gather_bytes = 1 << random.below(17);
    config.write_groups_in_flight_max = 1 + random.below(4) as usize;
    config.tail_cache_bytes = 1 << random.below(21);
    let retention = Retention { age_ms: None, bytes: random.chance(1, 2).then_some(80_000) };
    let mut expected = Expected::default();
    let mut disk = Disk::new();
    let mut tag = 0;
    for _ in 0..1 + random.below(5) {
        let mut rig = Rig::new(config.clone(), disk.clone());
        rig.log.open_partition(P, retention);
        rig.log.open_partition(Q, retention);
        let mut recovered = false;
        let mut verified = false;
        for _ in 0..random.below(1_500) {
            recovered |= rig.events.iter().any(|event| matches!(event, LogEvent::Recovered(_)));
            if !verified && recovered {
                settle(&mut rig, &mut expected);
                verify(&mut rig, &expected, seed);
                rig.log.open_partition(P, retention);
                rig.log.open_partition(Q, retention);
                verified = true;
            }
            match random.below(8) {
                0..4 if !rig.requests.is_empty() => {
                    let chosen = random.below(rig.requests.len() as u64) as usize;
                    let chosen = rig.requests[chosen].1.clone();
                    rig.complete(|request| *request == chosen);
                }
                0..6 => {
                    let partition = if random.chance(1, 2) { P } else { Q };
                    let scale = random.below(10);
                    let len = 8 + random.below(8 << scale) as usize;
                    tag += 1;
                    if let Ok(appended) = rig.append(partition, &body(tag, len)) {
                        let Offset(offset) = appended.base_offset;
                        expected.pending.push((appended.lsn.0, partition, offset, tag, len));
                    }
                }
                6 if rig.log.wants_turn(false) => rig.call(|log, io| log.on_turn(io, None)),
                _ => {
                    rig.now.monotonic.0 += random.below(200_000_000);
                    rig.call(|log, io| log.on_wake(io));
                }
            }
            recovered |= rig.events.iter().any(|event| matches!(event, LogEvent::Recovered(_)));
            settle(&mut rig, &mut expected);
        }
        // A power cut may keep more than the acknowledged entries, but never less.
        expected.pending.clear();
        disk = crash(&mut rig, &mut random);
    }
    expected.pending.clear();
    let mut rig = Rig::started(config, disk);
    verify(&mut rig, &expected, seed);
    rig.stop();
}

#[test]
fn acknowledged_entries_survive_every_crash() {
    for seed in 0..100 {
        println!("seed {seed}");
        run(seed);
    }
}
