//! The offset range to read in each partition.

use std::collections::BTreeMap;

use corelog::{Admin, ConsumeError, Error, FetchedBatch, Offset, PartitionOffsets, Position};
use corelog_admin::place::{Place, wall_ms};
use corelog_admin::transaction::HeldBack;

use crate::arguments::Consume;
use crate::failure::{Result, of_topic};

pub struct Spans<'a> {
    command: &'a Consume,
    spans: BTreeMap<u32, Span>,
    /// Time at which to stop reading, in ms since the Unix epoch. Set only if that time was still in the future at
    /// startup.
    until_ms: Option<i64>,
    done: Vec<u32>,
    /// The partitions in which an open transaction was hiding requested records at the time the positions were
    /// resolved.
    pub held_back: Vec<HeldBack>,
}

#[derive(Clone, Copy)]
struct Span {
    next: u64,
    /// The exclusive end offset, or `None` if there is no limit.
    end: Option<u64>,
    /// The last stable offset, if the command requests records beyond it.
    held_back_at: Option<Offset>,
}

impl Span {
    fn is_open(&self) -> bool {
        self.end.is_none_or(|end| self.next < end)
    }
}

impl<'a> Spans<'a> {
    /// Resolves the positions of the command in each partition.
    pub fn find(admin: &Admin, command: &'a Consume, partitions: &[u32]) -> Result<Self> {
        let until_ms = match command.until {
            Some(Place::Time(ms)) if command.follow && ms > wall_ms() => Some(ms),
            _ => None,
        };
        let mut spans =
            Self { command, spans: BTreeMap::new(), until_ms, done: vec![], held_back: vec![] };
        spans.add(admin, command.from, partitions)?;
        Ok(spans)
    }

    /// Resolves the positions in additional partitions. Each partition is read starting at `from`, unless its range is
    /// empty.
    pub fn add(&mut self, admin: &Admin, from: Place, partitions: &[u32]) -> Result<()> {
        let command = self.command;
        let find = |place: Place| {
            let found = admin.offsets_of(&command.topic, partitions, place.position());
            found.map_err(of_topic(&command.topic))
        };
        let starts = find(from)?;
        let ends_by_time = match command.until {
            Some(time @ Place::Time(_)) if self.until_ms.is_none() => find(time)?,
            _ => Vec::new(),
        };

        for (index, (&partition, start)) in partitions.iter().zip(&starts).enumerate() {
            let end_by_time = ends_by_time.get(index).map(|end| end.found);
            let span = span(command, partition, from, start, end_by_time)?;
            if let Some(stable_end) = span.held_back_at {
                let topic = command.topic.clone();
                self.held_back.push(HeldBack { topic, partition, stable_end });
            }
            if span.is_open() {
                self.spans.insert(partition, span);
            }
        }
        Ok(())
    }

    /// Partitions with records to read, and their positions.
    pub fn open(&self) -> impl Iterator<Item = (u32, Position)> {
        self.spans.iter().map(|(&number, span)| (number, Position::Offset(Offset(span.next))))
    }

    pub fn is_done(&self) -> bool {
        self.spans.is_empty()
    }

    /// First unfinished partition, with its position and its end.
    pub fn first_open(&self) -> Option<(u32, u64, u64)> {
        let (&partition, span) = self.spans.iter().next()?;
        Some((partition, span.next, span.end.unwrap_or(u64::MAX)))
    }

    /// Returns the offset at which to stop reading, if that offset is within this batch or before it.
    pub fn end_in(&self, batch: &FetchedBatch) -> Option<u64> {
        let first_late = self
            .until_ms
            .and_then(|until| batch.records().find(|record| record.timestamp_ms >= until));
        match self.spans.get(&batch.partition) {
            // The partition is already finished, and this batch was fetched earlier.
            None => Some(0),
            Some(span) => first_late.map(|record| record.offset.0).or(span.end),
        }
    }

    /// Advances the position after a batch was printed.
    pub fn passed(&mut self, batch: &FetchedBatch) {
        let end = self.end_in(batch);
        if let Some(span) = self.spans.get_mut(&batch.partition) {
            span.next = batch.end_offset.0;
            span.end = end;
            if !span.is_open() {
                self.spans.remove(&batch.partition);
                self.done.push(batch.partition);
            }
        }
    }

    /// Resolves the end time to offsets, once that time has passed.
    pub fn check_end_time(&mut self, admin: &Admin) -> Result<()> {
        let Some(until) = self.until_ms.filter(|&until| wall_ms() >= until) else { return Ok(()) };
        let topic = &self.command.topic;
        for (&partition, span) in &mut self.spans {
            let found = admin.offsets(topic, partition, Position::Time(until));
            span.end = Some(found.map_err(of_topic(topic))?.found.0);
        }
        self.until_ms = None;

        let finished = self.spans.extract_if(.., |_, span| !span.is_open());
        self.done.extend(finished.map(|(partition, _)| partition));
        Ok(())
    }

    /// Takes the partitions that were finished since the last call.
    pub fn take_done(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.done)
    }
}

/// `from` holds the offsets at position `start`. `end_by_time` is the offset of the end time, once that time has
/// passed.
fn span(
    command: &Consume,
    partition: u32,
    start: Place,
    from: &PartitionOffsets,
    end_by_time: Option<Offset>,
) -> Result<Span> {
    let topic = command.topic.as_str();
    let starts_at_end = matches!(start, Place::End);
    let readable_end = command.isolation().end(from.stable_end, from.committed_end).0;
    let (log_start, committed_end) = (from.log_start.0, from.committed_end.0);
    let next = if starts_at_end { readable_end } else { from.found.0 };
    if !(log_start..=committed_end).contains(&next) {
        let error = Error::OffsetOutOfRange {
            offset: from.found,
            log_start: from.log_start,
            committed_end: from.committed_end,
        };
        let error = ConsumeError { topic: topic.into(), partition, error };
        return Err(error.into());
    }
    let wanted_end = match command.until {
        None if command.follow => None,
        Some(Place::End) if command.follow => Some(readable_end),
        None | Some(Place::End) => Some(committed_end),
        Some(Place::Beginning) => Some(log_start),
        Some(Place::Offset(offset)) => Some(offset),
        Some(Place::Time(_)) => end_by_time.map(|offset| offset.0),
    };
    let is_held_back = readable_end < wanted_end.unwrap_or(u64::MAX).min(committed_end);
    let end = wanted_end.map(|end| if command.follow { end } else { end.min(readable_end) });
    Ok(Span { next, end, held_back_at: is_held_back.then_some(from.stable_end) })
}
