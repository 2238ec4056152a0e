//! The reader threads. One verifies all records during the run, and additional readers read them again.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use super::{ANSWER_TIME_MAX, POLL, Phase, Run};
use crate::drivers::{Driver, Reader, Record, TopicPlan};
use crate::history::{Content, Partition, ReadBatch};

/// Collects records that were read together into batches.
pub struct Batches<'a> {
    content: &'a Content,
    pub list: Vec<(Partition, ReadBatch)>,
}

impl<'a> Batches<'a> {
    pub fn new(content: &'a Content) -> Self {
        Self { content, list: Vec::new() }
    }

    /// `at` is when the record was read.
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

/// Sorts the batches from several readers into offset order, as the checker requires. Each batch keeps its read time.
///
/// Groups and queues may redeliver a record, so only the first delivery is passed on. A missing record holds back all
/// later records of its partition, and the checker reports them as unread.
#[derive(Default)]
pub struct InOrder {
    partitions: BTreeMap<Partition, Waiting>,
}

#[derive(Default)]
struct Waiting {
    /// All records before this offset have been passed on.
    next: u64,
    /// Batches waiting for earlier records, keyed by first offset and read time.
    batches: BTreeMap<(u64, u64), ReadBatch>,
}

impl InOrder {
    /// Replaces `batches` with the batches that can now be passed on.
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

/// Reads everything until the run is over. In a scenario of finite length, an error aborts the run.
pub fn consume(run: &Run<'_>, mut reader: Box<dyn Reader>) {
    let mut batches = Batches::new(&run.content);
    while !run.has_reached(Phase::Over) {
        let mut at = None;
        let polled = reader.poll(POLL, &mut |record| {
            // Records that arrive together share one timestamp: the moment the program received them.
            batches.add(&record, *at.get_or_insert_with(|| run.now()));
        });
        let count = batches.list.iter().map(|(_, batch)| batch.records.len() as u64).sum();
        run.read.append(&mut batches.list);
        work_on(run, count);

        if let Err(error) = polled {
            run.read_errors.push(anyhow!("the consumer failed: {error}"));
            if run.scenario.seconds.is_finite() {
                return run.advance(Phase::Over);
            }
            std::thread::sleep(POLL);
        }
    }
}

/// Simulates a slow consumer's processing time for this many records. Returns early if sending ends.
fn work_on(run: &Run<'_>, count: u64) {
    let end = run.now() + count * u64::from(run.scenario.readers.work_us) * 1_000;
    while run.now() < end && !run.has_reached(Phase::Ending) {
        std::thread::sleep(run.clock.until(end).min(POLL));
    }
}

/// The result of an additional reader that started from the first record.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct CatchUp {
    pub records: u64,
    pub bytes: u64,
    pub seconds: f64,
    /// Records that were damaged or at an unexpected offset.
    pub anomalies: u64,
    /// Whether the reader got all the records that it was meant to read.
    pub is_complete: bool,
}

impl CatchUp {
    pub fn is_clean(&self) -> bool {
        self.anomalies == 0 && self.is_complete
    }

    pub fn records_per_second(&self) -> f64 {
        self.records as f64 / self.seconds.max(1e-9)
    }
}

/// Counts an additional reader's records, and checks their bytes and offsets.
struct Pass<'a> {
    content: &'a Content,
    begin: Instant,
    next_offsets: BTreeMap<Partition, u64>,
    found: CatchUp,
}

impl<'a> Pass<'a> {
    fn start(content: &'a Content) -> Self {
        Self {
            content,
            begin: Instant::now(),
            next_offsets: BTreeMap::new(),
            found: CatchUp::default(),
        }
    }

    /// Returns the number of new records.
    fn poll(&mut self, reader: &mut dyn Reader) -> Result<u64> {
        let before = self.found.records;
        reader.poll(POLL, &mut |record| {
            self.found.records += 1;
            self.found.bytes += record.value.map_or(0, <[u8]>::len) as u64;

            let expected = self.next_offsets.entry((record.topic, record.partition)).or_default();
            let id = self.content.identify(record.key, record.value);
            self.found.anomalies += u64::from(*expected != record.offset || id.is_none());
            *expected = record.offset + 1;
        })?;
        Ok(self.found.records - before)
    }

    /// Reads until the pass has counted `wanted` records, or until no record has arrived for [`ANSWER_TIME_MAX`].
    fn read_to_end(
        mut self,
        reader: &mut dyn Reader,
        wanted: u64,
        work_us: u32,
    ) -> Result<CatchUp> {
        let mut last_record_at = Instant::now();
        while self.found.records < wanted && last_record_at.elapsed() < ANSWER_TIME_MAX {
            let count = self.poll(reader)?;
            if count > 0 {
                std::thread::sleep(Duration::from_micros(count * u64::from(work_us)));
                last_record_at = Instant::now();
            }
        }
        Ok(self.finish(wanted))
    }

    fn finish(self, wanted: u64) -> CatchUp {
        let seconds = self.begin.elapsed().as_secs_f64();
        CatchUp { seconds, is_complete: self.found.records >= wanted, ..self.found }
    }
}

/// Runs a catch-up reader. The reader's target is the number of records that had been acknowledged when it started. It
/// stops at that target, or when the run is over.
pub fn catch_up(run: &Run<'_>, mut reader: Box<dyn Reader>) -> Result<CatchUp> {
    if !run.lasts_until(run.scenario.readers.catch_up_at_seconds) {
        return Ok(CatchUp::default());
    }

    let wanted = run.answered();
    let mut pass = Pass::start(&run.content);
    while pass.found.records < wanted && !run.has_reached(Phase::Over) {
        work_on(run, pass.poll(&mut *reader)?);
    }

    // A slow consumer is expected to be behind when the run ends, so let it read the remaining records.
    if run.scenario.readers.work_us > 0 {
        return pass.read_to_end(&mut *reader, wanted, 0);
    }
    Ok(pass.finish(wanted))
}

/// Tails all partitions during the run, and continues until it has read as many records as the verifying consumer.
pub fn follow(run: &Run<'_>, mut reader: Box<dyn Reader>) -> Result<CatchUp> {
    let mut pass = Pass::start(&run.content);
    while !run.has_reached(Phase::Over) {
        work_on(run, pass.poll(&mut *reader)?);
    }
    pass.read_to_end(&mut *reader, run.read_count.load(Ordering::SeqCst), 0)
}

/// Uses a new client to read the `wanted` records of a finished run.
pub fn backlog(
    driver: &dyn Driver,
    plan: &TopicPlan,
    content: &Content,
    wanted: u64,
    work_us: u32,
) -> Result<CatchUp> {
    // The time includes client startup, because Corelog's client fetches before its first poll.
    let pass = Pass::start(content);
    let mut reader = driver.reader(plan, &Vec::from_iter(plan.partitions()))?;
    pass.read_to_end(&mut *reader, wanted, work_us)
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
