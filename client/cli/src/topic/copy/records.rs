//! Reads the source's records, skips those that an earlier run has copied, and sends the rest.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use corelog::queue::headers::{DELAY_MS, NOT_BEFORE_MS, millis};
use corelog::{
    ConsumeError, Delivery, Durability, Error, FetchedBatch, FetchedRecord, Header, Offset,
    PartitionOffsets, Position, Record,
};
use corelog_admin::units::counted;

use super::{Side, occupied};
use crate::consume::poll_while_receiving;
use crate::failure::{Exit, Failure, Result};
use crate::output::Progress;

/// Maximum number of records that have been sent but not yet confirmed.
const IN_FLIGHT_MAX: usize = 10_000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Time without data from the source after which the copy fails. It is long because a read from a bucket may take
/// several attempts.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Progress of copying one partition.
pub struct PartitionCopy {
    /// The source offsets that have not been processed yet.
    rest: Range<Offset>,
    /// The source offsets to copy, as possibly overlapping ranges sorted by start. `None` means all.
    wanted: Option<VecDeque<Range<Offset>>>,
    /// Number of records that have been copied so far, by this run or an earlier one.
    count: u64,
    /// The target offset of the first record. It is above 0 if the target begins with an offset jump.
    first: Offset,
    pub left_out: u64,
    /// Number of offsets that were skipped because the source cannot read them.
    pub lost: u64,
    /// `marks` lists the source offsets that must be translated into target offsets, in ascending order. `translations`
    /// holds the results for the marks that the copy has already reached.
    marks: Vec<Offset>,
    translations: Vec<Offset>,
}

impl PartitionCopy {
    pub fn new(
        offsets: Range<Offset>,
        mut wanted: Option<Vec<Range<Offset>>>,
        marks: BTreeSet<Offset>,
    ) -> Self {
        if let Some(ranges) = &mut wanted {
            ranges.sort_by_key(|range| range.start);
        }
        Self {
            rest: offsets,
            wanted: wanted.map(VecDeque::from),
            count: 0,
            first: Offset(0),
            left_out: 0,
            lost: 0,
            marks: marks.into_iter().collect(),
            translations: Vec::new(),
        }
    }

    /// Advances over the source's next record. Returns the record's offset in the target, or `None` if the record is
    /// not copied.
    fn pass(&mut self, offset: Offset) -> Option<Offset> {
        self.rest.start = offset.next();
        if let Some(wanted) = &mut self.wanted {
            while wanted.pop_front_if(|range| range.end <= offset).is_some() {}
            if wanted.front().is_none_or(|range| offset < range.start) {
                self.left_out += 1;
                return None;
            }
        }

        let target = self.first.advance(self.count);
        self.count += 1;
        while self.marks.get(self.translations.len()).is_some_and(|mark| *mark <= offset) {
            self.translations.push(target);
        }
        Some(target)
    }

    /// Skips the unreadable offsets below `end`. Always skips at least one offset, so that the copy makes progress.
    fn pass_lost(&mut self, end: Offset) {
        let end = end.max(self.rest.start.next()).min(self.rest.end);
        self.lost += end.0.saturating_sub(self.rest.start.0);
        self.rest.start = end;
    }

    /// The target offset of the first copied record at or after `mark`, or the end of the copy if there is none.
    pub fn translate(&self, mark: Offset) -> Offset {
        let position = self.marks.partition_point(|known| *known < mark);
        self.translations.get(position).copied().unwrap_or(self.first.advance(self.count))
    }
}

/// A source record, with its position in the target.
struct Placed<'a> {
    batch: &'a FetchedBatch,
    record: FetchedRecord<'a>,
    target: Offset,
}

pub struct Transfer<'a> {
    pub source: &'a Side<'a>,
    pub target: &'a Side<'a>,
    pub skips_lost: bool,
    pub progress: Progress,
}

impl Transfer<'_> {
    /// Skips as many records as the target already has, and returns their number. Writes nothing.
    ///
    /// # Errors
    /// If a target partition's last record differs from the source record that belongs at that offset.
    pub fn pass_earlier_copy(&mut self, partitions: &mut [PartitionCopy]) -> Result<u64> {
        let target = self.target;
        let first_of = |bounds: &PartitionOffsets| {
            bounds.jumps.iter().find(|jump| jump.start == Offset(0)).unwrap_or_default().end
        };
        let stored: Vec<Range<Offset>> =
            target.bounds()?.iter().map(|bounds| first_of(bounds)..bounds.committed_end).collect();
        partitions.iter_mut().zip(&stored).for_each(|(copy, offsets)| copy.first = offsets.start);
        let end_of = |partition: u32| {
            stored.get(partition as usize).map_or(Offset(0), |offsets| offsets.end)
        };
        let mut unproved: BTreeSet<u32> = (0..)
            .zip(&stored)
            .filter(|(_, offsets)| !offsets.is_empty())
            .map(|(number, _)| number)
            .collect();

        self.read("comparing with the earlier copy", partitions, unproved.clone(), |placed| {
            if placed.target.next() < end_of(placed.batch.partition) {
                return Ok(ControlFlow::Continue(()));
            }
            if is_stored(target, placed)? {
                unproved.remove(&placed.batch.partition);
            }
            Ok(ControlFlow::Break(()))
        })?;

        match unproved.first() {
            None => Ok(stored.iter().map(|offsets| offsets.end.0 - offsets.start.0).sum()),
            Some(partition) => Err(occupied(format!(
                "topic {} has records, and the last one of partition {partition} is not from a copy of \
                 this source; nothing was copied",
                target.info.name
            ))),
        }
    }

    /// Sends all remaining records, and returns their number.
    pub fn copy(&mut self, partitions: &mut [PartitionCopy]) -> Result<u64> {
        let topic = self.target.info.name.as_str();
        let producer = self.target.session.client.producer();
        let mut in_flight: VecDeque<(Delivery, Offset)> = VecDeque::new();
        let mut sent = 0;

        let all = (0..partitions.len() as u32).collect();
        let read = self.read("copying", partitions, all, |placed| {
            if in_flight.len() == IN_FLIGHT_MAX {
                in_flight.pop_front().map_or(Ok(()), confirm)?;
            }
            in_flight
                .push_back((send(&producer, topic, placed).map_err(not_stored)?, placed.target));
            sent += 1;
            Ok(ControlFlow::Continue(()))
        });

        let copied = read.and_then(|_| in_flight.into_iter().try_for_each(confirm));
        if copied.is_err() {
            // The first error aborts the command. Close the client and ignore the result of closing it, so that the
            // failures of later records are not reported as well.
            _ = self.target.session.client.clone().close();
        }
        copied.map(|()| sent)
    }

    /// Reads some partitions of the source, each up to its end or until `on_record` breaks.
    fn read(
        &mut self,
        activity: &str,
        partitions: &mut [PartitionCopy],
        mut open: BTreeSet<u32>,
        mut on_record: impl FnMut(&Placed<'_>) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let topic = self.source.info.name.as_str();
        let mut consumer = self.source.session.client.consumer();
        open.retain(|number| {
            partitions.get(*number as usize).is_some_and(|copy| !copy.rest.is_empty())
        });
        for (number, copy) in (0..).zip(&*partitions).filter(|(number, _)| open.contains(number)) {
            consumer.assign(topic, number, Position::Offset(copy.rest.start));
        }

        let mut shown_at = Instant::now();
        while !open.is_empty() {
            let batch =
                match poll_while_receiving(&self.source.session.client, &mut consumer, SILENCE_MAX)
                {
                    Ok(batch) => batch.ok_or_else(silent_source)?,
                    Err(failure) => {
                        let number = failure.partition;
                        let end = self.end_of_lost(failure)?;
                        let Some(copy) = partitions.get_mut(number as usize) else { continue };

                        copy.pass_lost(end);
                        if copy.rest.is_empty() {
                            open.remove(&number);
                            consumer.unassign(topic, number);
                        } else {
                            consumer.seek(topic, number, Position::Offset(copy.rest.start));
                        }
                        continue;
                    }
                };
            let copy = partitions.get_mut(batch.partition as usize);
            let Some(copy) = copy.filter(|_| open.contains(&batch.partition)) else { continue };

            if pass_batch(copy, &batch, &mut on_record)?.is_break() {
                open.remove(&batch.partition);
                consumer.unassign(topic, batch.partition);
            }
            if shown_at.elapsed() >= PROGRESS_INTERVAL {
                shown_at = Instant::now();
                self.progress.say(progress_text(activity, partitions));
            }
        }
        Ok(())
    }

    /// Returns the offset at which copying resumes after a failed read, if the copy is allowed to continue.
    fn end_of_lost(&mut self, failure: ConsumeError) -> Result<Offset> {
        let (Error::RangeCorrupt { end, .. } | Error::Unpack { end, .. }) = failure.error else {
            return Err(failure.into());
        };
        if !self.skips_lost {
            return Err(Failure::from(failure)
                .about("the source")
                .fix("to copy the other records, repeat the command with --accept-loss"));
        }
        self.progress.say(format!("skipping lost records of {failure}"));
        Ok(end)
    }
}

/// Calls `on_record` for each record that is to be copied from the batch. Returns `Break` at the end of the partition,
/// or if `on_record` returns `Break`.
fn pass_batch(
    copy: &mut PartitionCopy,
    batch: &FetchedBatch,
    on_record: &mut impl FnMut(&Placed<'_>) -> Result<ControlFlow<()>>,
) -> Result<ControlFlow<()>> {
    let end = copy.rest.end;
    for record in batch.records().take_while(|record| record.offset < end) {
        let Some(target) = copy.pass(record.offset) else { continue };
        if on_record(&Placed { batch, record, target })?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }

    // Markers, aborted records and compaction leave offsets without a record.
    copy.rest.start = batch.end_offset.min(end);
    Ok(if copy.rest.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
}

fn progress_text(activity: &str, partitions: &[PartitionCopy]) -> String {
    let passed = partitions.iter().map(|copy| copy.count).sum();
    let left =
        partitions.iter().map(|copy| copy.rest.end.0.saturating_sub(copy.rest.start.0)).sum();
    format!(
        "{activity}: {} done, at most {} left",
        counted(passed, "record"),
        counted(left, "record")
    )
}

/// Whether the target has this record at its expected position.
fn is_stored(target: &Side<'_>, placed: &Placed<'_>) -> Result<bool> {
    let mut consumer = target.session.client.consumer();
    consumer.assign(&target.info.name, placed.batch.partition, Position::Offset(placed.target));
    let batch =
        match poll_while_receiving(&target.session.client, &mut consumer, target.session.timeout) {
            Err(failure) if matches!(failure.error, Error::OffsetOutOfRange { .. }) => None,
            polled => polled?,
        };

    let Placed { record, .. } = placed;
    let stored = batch.as_ref().and_then(|batch| batch.records().next());
    Ok(stored.is_some_and(|stored| {
        stored.offset == placed.target
            && stored.timestamp_ms == record.timestamp_ms
            && (stored.key, stored.value) == (record.key, record.value)
    }))
}

fn send(producer: &corelog::Producer, topic: &str, placed: &Placed<'_>) -> Result<Delivery, Error> {
    let Placed { batch, record, .. } = placed;
    let mut headers: Vec<Header<'_>> = record.headers.collect();

    // A job's delay is measured from its append time, so copying would restart the delay.
    let delay = headers.iter_mut().find(|header| header.name == DELAY_MS);
    let due_ms;
    if let Some(header) = delay
        && let Some(delay_ms) = millis(header.value)
    {
        due_ms = batch.append_time_ms.saturating_add(delay_ms).to_string();
        *header = Header { name: NOT_BEFORE_MS, value: Some(due_ms.as_bytes()) };
    }

    let copy = Record::to(topic).partition(batch.partition).headers(&headers);
    let mut copy = copy.timestamp_ms(record.timestamp_ms).level(Durability::QuorumDurable);
    copy.key = record.key;
    copy.value = record.value;
    producer.send(&copy)
}

/// Waits for a record's delivery, and checks that the record got the expected offset. All offset translations rely on
/// this check.
fn confirm((delivery, expected): (Delivery, Offset)) -> Result<()> {
    let report = delivery.wait().map_err(not_stored)?;
    if report.offset == Some(expected) {
        return Ok(());
    }
    let message = format!(
        "another producer writes to topic {}, partition {}, so the copy is mixed with its records",
        report.topic, report.partition
    );
    Err(occupied(message))
}

fn not_stored(error: Error) -> Failure {
    Failure::from(error).about("the copy is incomplete, and the same command continues it")
}

fn silent_source() -> Failure {
    Failure::new(Exit::Unreachable, "the source has sent no record for a minute")
        .fix("run `corelog cluster status` there, and then repeat this command")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_is_translated_to_the_next_copied_record() {
        let wanted = vec![Offset(14)..Offset(16), Offset(10)..Offset(13), Offset(11)..Offset(12)];
        let marks = [0, 11, 13, 15, 30].map(Offset);
        let mut copy = PartitionCopy::new(Offset(10)..Offset(20), Some(wanted), marks.into());

        // The source has no record at offset 11.
        let targets =
            [10, 12, 13, 14, 15, 16].map(|offset| copy.pass(Offset(offset)).map(|target| target.0));
        assert_eq!(targets, [Some(0), Some(1), None, Some(2), Some(3), None]);
        assert_eq!(marks.map(|mark| copy.translate(mark).0), [0, 1, 2, 3, 4]);
        assert_eq!(copy.left_out, 2);
    }

    #[test]
    fn lost_offsets_are_counted_up_to_the_end_and_leave_no_gap_in_the_target() {
        let mut copy = PartitionCopy::new(Offset(0)..Offset(10), None, [Offset(3)].into());
        copy.pass(Offset(0));
        copy.pass_lost(Offset(5));
        assert_eq!(copy.pass(Offset(5)), Some(Offset(1)));

        copy.pass_lost(Offset(20));
        assert!(copy.rest.is_empty());
        assert_eq!((copy.lost, copy.translate(Offset(3))), (8, Offset(1)));
    }
}
