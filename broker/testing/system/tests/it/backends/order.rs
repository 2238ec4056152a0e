//! Checks the order of write, fsync and acknowledgment in a kernel [trace](super::trace).

use std::thread;

use anyhow::{Context, Result, ensure};
use corelog_protocol::Durability;
use corelog_rig::load::Target;
use corelog_rig::os;

use super::trace::{Trace, Tracer};
use super::{DataFiles, Location, Producer, VOLUME_BYTES, on_both_backends, start};

const RECORDS: usize = 480;
/// The first records are sent one at a time. Later records come from several threads, so they arrive during writes and
/// fsyncs.
const LONE_RECORDS: usize = 80;
const THREADS: usize = 16;
/// The last level is the control: the trace must show that its acknowledgments come early.
const LEVELS: [Durability; 3] =
    [Durability::QuorumDurable, Durability::LeaderDurable, Durability::LeaderMemory];

#[test]
fn durable_record_is_written_then_flushed_then_acknowledged() -> Result<()> {
    on_both_backends(|brokers| {
        brokers.separate_disks(VOLUME_BYTES)?;
        if !Tracer::is_available() {
            corelog_testhost::skip("the kernel lacks tracefs, or the tracepoints of Linux 6.4");
            return Ok(());
        }
        brokers.config_mut(0).log.scrub_bytes_per_second = 0;
        let target = start(brokers)?;
        let data = &brokers.config(0).data[0];
        let records: Vec<_> =
            (0..RECORDS).map(|number| Record::new(&target, number)).collect::<Result<_>>()?;

        let tracer = Tracer::start(data, target.address.port())?;
        let (lone, concurrent) = records.split_at(LONE_RECORDS);
        send(lone)?;
        thread::scope(|scope| {
            let shares = concurrent.chunks(concurrent.len() / THREADS);
            let threads: Vec<_> = shares.map(|share| scope.spawn(|| send(share))).collect();
            threads.into_iter().try_for_each(os::join)
        })?;
        // A durable record in each lane forces an fsync of the control's last records.
        for number in 0..target.partitions.len() {
            Producer::connect(&target, number)?.store("last")?;
        }
        let trace = tracer.finish(&brokers.folder(0).join("trace"))?;

        let files = [DataFiles::read(data)?, DataFiles::read_journals(data)?];
        let journaled = records.iter().filter(|record| files[1].find(&record.name).is_some());
        ensure!(journaled.count() > 0, "no record has used the redo journal");
        let mut early = 0;
        for record in &records {
            if record.is_acknowledged_early(&trace, &files).context(record.name.clone())? {
                ensure!(
                    !record.level.is_durable(),
                    "{} was acknowledged before its flush",
                    record.name
                );
                early += 1;
            }
        }
        let overlapping = trace.overlapping_flushes();
        println!("{early} early acknowledgments of the control; {overlapping} overlapping flushes");
        ensure!(early > 0, "an early acknowledgment goes unnoticed");
        ensure!(overlapping > 0, "no two lanes were in flight at once");
        Ok(())
    })
}

fn send(records: &[Record]) -> Result<()> {
    for record in records {
        record.producer.send(record.level, &record.value)?;
        record.producer.await_ack()?;
    }
    Ok(())
}

/// Each record has its own connection, so the first traced packet on that connection is its acknowledgment.
struct Record {
    producer: Producer,
    level: Durability,
    /// The start of the value.
    name: String,
    value: String,
}

impl Record {
    fn new(target: &Target, number: usize) -> Result<Self> {
        let name = format!("record-{number:04}");
        // Large writes take a different path to the kernel than small ones.
        let padding = if number.is_multiple_of(11) { 600_000 } else { 100 };
        let value = name.clone() + &".".repeat(padding);
        Ok(Self {
            producer: Producer::connect(target, number)?,
            level: LEVELS[number % LEVELS.len()],
            name,
            value,
        })
    }

    /// A record is durable as soon as either its segment or the redo journal has it.
    fn is_acknowledged_early(&self, trace: &Trace, files: &[DataFiles; 2]) -> Result<bool> {
        let locations = files.iter().filter_map(|files| files.find(&self.name));
        let durable_at = locations
            .filter_map(|Location { inode, position }| {
                trace.durable_at(inode, position..position + self.value.len() as u64)
            })
            .min()
            .context("the trace lacks its write or flush")?;
        let client = self.producer.socket.local_addr()?;
        Ok(trace.replied_at(client).context("the trace lacks its acknowledgment")? < durable_at)
    }
}
