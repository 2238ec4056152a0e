//! How a broker interacts with the kernel, on the io_uring and thread backends.
//!
//! The producers here use raw sockets, because a client library's retries would hide a lost wake-up.

mod disk;
mod order;
mod trace;
mod wake_ups;

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use corelog_broker::ChosenIo;
use corelog_broker::config::IoChoice;
use corelog_protocol::Durability;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_rig::PATIENCE;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::load::{Target, wire};
use corelog_rig::rounds::TOPIC;

use crate::faults::hostile::connections;
use crate::support::{corelogd, in_folder};

const LANES: u32 = 4;
const VOLUME_BYTES: u64 = 4 << 30;

/// Calls `test` for each backend, with a single-shard broker that has not been started yet.
fn on_both_backends(test: impl Fn(&mut Brokers) -> Result<()>) -> Result<()> {
    for (io, name) in [(IoChoice::Threads, "threads"), (IoChoice::IoUring, "io_uring")] {
        if let Err(error) = ChosenIo::new(io) {
            corelog_testhost::skip(error.to_string());
            continue;
        }
        let mut config = base_config(1);
        config.log.lanes_per_shard = LANES;
        config.log.segment_bytes = 16 << 20;

        in_folder(|folder| {
            println!("this broker runs on {name}");
            let mut brokers = Brokers::new(corelogd(), folder, 1, &config)?;
            brokers.set_variables(0, &[("CORELOG_RUNTIME_IO".into(), name.into())]);
            test(&mut brokers).with_context(|| format!("on {name}"))
        })?;
    }
    Ok(())
}

/// Starts the broker, with a topic that has a partition in each lane.
fn start(brokers: &mut Brokers) -> Result<Target> {
    brokers.start_all()?;
    Target::create(&brokers.addresses(), TOPIC, LANES, Durability::QuorumDurable)
}

/// A connection that sends single records to one partition.
struct Producer {
    socket: TcpStream,
    partition: PartitionId,
}

impl Producer {
    /// Producers are assigned to partitions round-robin by their number.
    fn connect(target: &Target, number: usize) -> Result<Self> {
        // One address gets only a share of the broker's connections.
        let socket = connections::connect(connections::source(number / 100), target.address)?;
        let socket = wire::greet(socket, target.shard)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        Ok(Self { socket, partition: target.partitions[number % target.partitions.len()] })
    }

    fn send(&self, level: Durability, value: &str) -> Result<()> {
        let mut batch = BatchBuilder::new(wire::FRAME_BYTES_MAX as usize, 1);
        batch.push(&NewRecord { value: Some(value.as_bytes()), ..NewRecord::default() }).unwrap();
        Ok((&self.socket).write_all(&wire::produce(self.partition, level, batch.finish()))?)
    }

    fn await_ack(&self) -> Result<()> {
        wire::read_control(&mut &self.socket, FrameKind::ProduceAck).map(drop)
    }

    fn store(&self, value: &str) -> Result<()> {
        self.send(Durability::QuorumDurable, value)?;
        self.await_ack()
    }
}

/// The values of all records in the topic.
fn stored(brokers: &Brokers) -> Result<Vec<String>> {
    let client = brokers.admin_client()?;
    let records = client.read_to_end(TOPIC)?;
    records
        .map(|record| Ok(str::from_utf8(record?.value().unwrap_or_default())?.to_owned()))
        .collect()
}

/// The contents of a broker's segments or redo journals.
struct DataFiles(Vec<Segment>);

struct Segment {
    inode: u64,
    bytes: Vec<u8>,
}

/// A byte on the disk.
struct Location {
    inode: u64,
    position: u64,
}

impl DataFiles {
    fn read(data: &Path) -> Result<Self> {
        Self::read_files((1..=LANES).map(|lane| data.join(format!("lanes/{lane}"))), "seg")
    }

    /// Reads the redo journals instead, in which small records become durable first.
    fn read_journals(data: &Path) -> Result<Self> {
        Self::read_files([data.join("redo")], "redo")
    }

    fn read_files(folders: impl IntoIterator<Item = PathBuf>, extension: &str) -> Result<Self> {
        let mut segments = Vec::new();
        for folder in folders {
            for file in fs::read_dir(folder)? {
                let path = file?.path();
                if path.extension().is_some_and(|found| found == extension) {
                    segments
                        .push(Segment { inode: path.metadata()?.ino(), bytes: fs::read(path)? });
                }
            }
        }
        Ok(Self(segments))
    }

    /// The length of a segment, excluding trailing zeros.
    fn written_bytes(&self, inode: u64) -> u64 {
        let segment = self.0.iter().find(|segment| segment.inode == inode).unwrap();
        segment.bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
    }

    fn find(&self, text: &str) -> Option<Location> {
        self.0.iter().find_map(|segment| {
            let position = memchr::memmem::find(&segment.bytes, text.as_bytes())? as u64;
            Some(Location { inode: segment.inode, position })
        })
    }
}
