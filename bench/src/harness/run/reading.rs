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

/// Puts the batches of several readers into the order of their offsets, which the checker needs. Each keeps its time.
///
/// Groups and queues may deliver a record again, so only the first copy passes. A missing record keeps back all later ones
/// of its partition, and the checker reports them as unread.
#[derive(Default)]
pub struct InOrder {
    partitions: BTreeMap<Partition, Waiting>,
}

#[derive(Default)]
struct Waiting {
    /// All records before this offset have passed.
    next: u64,
    /// The batches that wait for earlier records, by first offset and time of reading.
    batches: BTreeMap<(u64, u64), ReadBatch>,
}

impl InOrder {
    /// Replaces `batches` with the batches that can pass now.
    pub fn sort(&mut self, batches: &mut Vec<(Partition, ReadBatch)>) {
        for (partition, batch) in std::mem::take(batches) {
            let waiting = self.partitions.entry(partition).or_default();
            waiting.batches.insert((batch.base, batch.at), batch);
            while let Some(entry) = waiting.batches.first_entry()
                && entry.get().base <= waiting.next
            {
                let mut batch = entry.remove();
                if batch.end() > waiting.next {
                    batch.records.drain(..(waiting.next - batch.base) as usize);
                    batch.base = waiting.next;
                    waiting.next = batch.end();
                    batches.push((partition, batch));
                }
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_of_several_readers_pass_in_order_and_once() {
        let mut in_order = InOrder::default();
        let mut add = |base, count| {
            let mut batches = vec![((0, 0), ReadBatch { base, at: 0, records: vec![None; count] })];
            in_order.sort(&mut batches);
            batches.iter().map(|(_, batch)| (batch.base, batch.end())).collect::<Vec<_>>()
        };
        assert_eq!(add(2, 3), []);
        assert_eq!(add(0, 3), [(0, 3), (3, 5)]);
        assert_eq!(add(1, 4), []);
        assert_eq!(add(6, 1), []);
    }
}
