//! The reading threads. One verifies all messages during the run, and catch-up readers start from the beginning.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use super::{Phase, Run};
use crate::harness::drivers::{Reader, Record};
use crate::history::{Content, Partition, ReadBatch};

const POLL: Duration = Duration::from_millis(20);

/// Collects records that were read together into batches.
pub struct Batches<'a> {
    content: &'a Content,
    pub list: Vec<(Partition, ReadBatch)>,
}

impl<'a> Batches<'a> {
    pub fn new(content: &'a Content) -> Self {
        Self { content, list: Vec::new() }
    }

    /// `at`: when the record was read.
    pub fn add(&mut self, record: &Record<'_>, at: u64) {
        let partition = (record.topic, record.partition);
        let id = self.content.identify(record.key, record.value);
        match self.list.last_mut() {
            Some((last, batch)) if *last == partition && batch.end() == record.offset => {
                batch.records.push(id);
            }
            _ => self
                .list
                .push((partition, ReadBatch { base: record.offset, at, records: vec![id] })),
        }
    }
}

/// Reads everything until the run is over. In a scenario with an end, an error ends the run.
pub fn consume(run: &Run<'_>, mut reader: Box<dyn Reader>) {
    let mut batches = Batches::new(&run.content);
    while !run.has_reached(Phase::Over) {
        let mut at = None;
        let polled = reader.poll(POLL, &mut |record| {
            // Records that arrive together have one time: when the program had them.
            batches.add(&record, *at.get_or_insert_with(|| run.now()));
        });
        run.read.append(&mut batches.list);
        if let Err(error) = polled {
            run.read_errors.push(anyhow!("the consumer failed: {error}"));
            if run.scenario.seconds.is_finite() {
                return run.advance(Phase::Over);
            }
            std::thread::sleep(POLL);
        }
    }
}

/// The result of a catch-up reader, which started from the first message during the run.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct CatchUp {
    pub records: u64,
    pub bytes: u64,
    pub seconds: f64,
    /// Records that were damaged or at an unexpected offset.
    pub anomalies: u64,
    /// Whether it got everything that had been acknowledged when it began.
    pub is_complete: bool,
}

/// Reads as many records as had been acknowledged when it began, or until the run is over.
pub fn catch_up(run: &Run<'_>, mut reader: Box<dyn Reader>) -> Result<CatchUp> {
    if !run.lasts_until(run.scenario.readers.catch_up_at_seconds) {
        return Ok(CatchUp::default());
    }
    let wanted = run.deliveries.count();
    let begin = Instant::now();
    let mut found = CatchUp::default();
    let mut next: BTreeMap<Partition, u64> = BTreeMap::new();
    while found.records < wanted && !run.has_reached(Phase::Over) {
        reader.poll(POLL, &mut |record| {
            found.records += 1;
            found.bytes += record.value.map_or(0, <[u8]>::len) as u64;
            let expected = next.entry((record.topic, record.partition)).or_default();
            let id = run.content.identify(record.key, record.value);
            found.anomalies += u64::from(*expected != record.offset || id.is_none());
            *expected = record.offset + 1;
        })?;
    }
    found.seconds = begin.elapsed().as_secs_f64();
    found.is_complete = found.records >= wanted;
    Ok(found)
}
