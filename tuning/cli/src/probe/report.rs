//! Formats the capacity measurements as tables, for the terminal and for the HTML page.

use crate::capacity::{Capacity, Commit, Disk, FlushMethod, Hop, Processor};
use crate::host::{Host, distinct};
use crate::inspect::flush_doubt;
use crate::text::{bandwidth, bytes, count, time};

pub struct Section {
    pub title: &'static str,
    pub header: Vec<String>,
    pub rows: Vec<Vec<String>>,
}

impl Section {
    fn new(title: &'static str, header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Self {
        Self {
            title,
            header: header.iter().map(ToString::to_string).collect(),
            rows: rows.collect(),
        }
    }
}

pub fn sections(host: &Host, capacity: &Capacity) -> Vec<Section> {
    let Capacity { disk, processor, .. } = capacity;
    let cores = processor.cores.iter().map(|it| {
        let commit = disk.idle_commits.iter().find(|commit| commit.core == it.core);
        let commit = commit.map(|it| it.latency.to_string()).unwrap_or_default();
        vec![
            it.core.to_string(),
            it.wake_up.to_string(),
            bandwidth(it.checksum_bytes_per_second),
            commit,
        ]
    });
    let costs = capacity.broker.iter().flat_map(|it| &it.records);
    let costs = costs.map(|it| {
        vec![
            bytes(it.bytes),
            count(it.records_per_second as f64),
            time(it.broker_ns),
            time(it.client_ns),
        ]
    });
    let mut sections = vec![
        commits(disk),
        Section::new("Cores", &["core", "wake-up", "checksum", "write after a pause"], cores),
        hops("Hops to a core that spins, ns", processor, |hop| hop.spinning_ns),
        hops("Hops to a core that sleeps, µs", processor, |hop| hop.sleeping_ns / 1000),
        Section::new(
            "One shard at its highest rate",
            &["record", "records/s", "CPU of broker", "CPU of clients"],
            costs,
        ),
        rates(host, capacity),
    ];
    sections.retain(|section| !section.rows.is_empty());
    sections
}

fn commits(disk: &Disk) -> Section {
    let row = |it: &Commit| {
        let mut row =
            vec![bytes(it.bytes), format!("{:?}", it.state).to_lowercase(), it.depth.to_string()];
        for commit in
            [it].into_iter().chain(disk.commit(FlushMethod::Dsync, it.state, it.bytes, it.depth))
        {
            row.extend([commit.latency.to_string(), bandwidth(commit.bytes_per_second)]);
        }
        row
    };
    let rows = disk.commits.iter().filter(|it| it.method == FlushMethod::Fdatasync).map(row);
    Section::new(
        "Durable writes",
        &["size", "space", "depth", "fdatasync", "", "O_DSYNC", ""],
        rows,
    )
}

fn hops(title: &'static str, processor: &Processor, figure: fn(&Hop) -> u64) -> Section {
    let cores = distinct(processor.hops.iter().flat_map(|hop| hop.cores));
    let row = |from: &usize| {
        let cell = |to: &usize| {
            processor.hop(*from, *to).map_or("-".into(), |hop| figure(hop).to_string())
        };
        [from.to_string()].into_iter().chain(cores.iter().map(cell)).collect()
    };
    let mut section = Section::new(title, &["core"], cores.iter().map(row));
    section.header.extend(cores.iter().map(usize::to_string));
    section
}

fn rates(host: &Host, capacity: &Capacity) -> Section {
    let disk = &capacity.disk;
    let per_second = |rate| format!("{}/s", count(rate as f64));
    let honesty = match host.volumes.first().and_then(|it| it.disks.first()) {
        Some(device) => flush_doubt(host, device, disk).unwrap_or("plausible"),
        None => "of an unknown disk",
    };
    let mut rows = vec![
        ("sequential writes", bandwidth(disk.write_bytes_per_second)),
        ("sequential reads", bandwidth(disk.read_bytes_per_second)),
        ("random 4 KiB writes", per_second(disk.random_writes_per_second)),
        ("random 4 KiB reads", per_second(disk.random_reads_per_second)),
        ("fsync", format!("{}, {honesty}", disk.flush)),
        ("memory copy", bandwidth(capacity.processor.copy_bytes_per_second)),
    ];
    for (name, network) in
        [("loopback", Some(&capacity.loopback)), ("peer", capacity.peer.as_ref())]
    {
        rows.extend(network.map(|it| {
            (name, format!("{}, round trip {}", bandwidth(it.bytes_per_second), it.round_trip))
        }));
    }
    rows.extend(capacity.broker.iter().flat_map(|it| &it.acks).map(|it| {
        (
            "durable acknowledgment",
            format!("{} at {}", time(it.p50_ns), per_second(it.records_per_second)),
        )
    }));
    let rows = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]);
    Section::new("Disk, memory and network", &["measurement", "result"], rows)
}
