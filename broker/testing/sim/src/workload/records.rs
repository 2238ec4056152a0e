//! Sending and reading records, for all workloads and for the final phase of a run. Every record goes through the
//! checkers here.

use core::time::Duration;
use std::ops::Range;

use corelog::engine::{AssignmentId, ConsumerId, FetchedBatch, Position};
use corelog::{CleanupPolicy, Durability, Error, Record};
use corelog_protocol::ids::{Offset, PartitionId};

use super::queues::draw_due;
use super::{topic_name, topic_number};
use crate::check::expired::Expired;
use crate::check::history::{Kept, PartitionRef};
use crate::check::record::{KEY_SEPARATOR, RecordId, key_of, read_value, write_value};
use crate::trace::{Checked, Violation};
use crate::world::Cx;

/// A client that produces.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    pub client: usize,
    /// The producer's number in the history.
    pub producer: u32,
    /// The delivery timeout in ns, if the timing of the results is checked.
    pub delivery: Option<u64>,
}

impl Cx<'_> {
    pub fn places(&self) -> Vec<PartitionRef> {
        let topics = self.plan().topics.iter().enumerate();
        let places = topics.flat_map(|(topic, plan)| {
            (0..plan.partitions).map(move |partition| PartitionRef { topic, partition })
        });
        places.collect()
    }

    pub fn assign(
        &mut self,
        client: usize,
        consumer: ConsumerId,
        place: PartitionRef,
        position: Position,
    ) -> AssignmentId {
        let name = topic_name(place.topic);
        self.with_client(client, |engine, now, effects| {
            engine.assign(now, consumer, &name, place.partition, position, effects)
        })
    }

    pub fn seek(&mut self, client: usize, assignment: AssignmentId, position: Position) {
        self.with_client(client, |engine, now, effects| {
            engine.seek(now, assignment, position, effects)
        });
    }

    pub fn pause(&mut self, client: usize, assignment: AssignmentId, is_paused: bool) {
        self.with_client(client, |engine, now, effects| {
            engine.pause(now, assignment, is_paused, effects)
        });
    }

    /// Checks every record of a batch, and returns the records that it contains.
    pub fn read_batch(
        &mut self,
        place: PartitionRef,
        batch: &FetchedBatch,
    ) -> Vec<(u64, RecordId)> {
        let mut scratch = Vec::new();
        let mut seen = Vec::new();
        for record in batch.records() {
            let offset = record.offset.0;
            let value =
                record.value.or_else(|| record.headers.clone().next()?.value).unwrap_or_default();
            match self.read_record(place, offset, (record.key, value), &mut scratch) {
                Some(id) => seen.push((offset, id)),
                None => break,
            }
        }
        seen
    }

    /// Checks the key and the value of a record that a consumer has read, and returns its identity.
    pub fn read_record(
        &mut self,
        place: PartitionRef,
        offset: u64,
        (key, value): (Option<&[u8]>, &[u8]),
        scratch: &mut Vec<u8>,
    ) -> Option<RecordId> {
        let Some(id) = read_value(value, scratch) else {
            let text = format!("{place:?} offset {offset}: {} bytes that nobody sent", value.len());
            self.violated(Violation::new("I10", text));
            return None;
        };
        let key = key.and_then(|key| key.split(|byte| *byte == KEY_SEPARATOR).next());
        if key.is_some_and(|key| key != key_of(id)) {
            let text = format!("{place:?} offset {offset}: the key is another one");
            self.violated(Violation::new("I10", text));
        }
        self.count("records consumed");
        self.line(|| format!("{id:?} is read at {place:?} {offset}"));
        let checked = self.checks_mut().history.on_seen(id, value.len(), place, offset);
        self.check(checked);
        Some(id)
    }

    pub fn may_expire(&self, place: PartitionRef) -> bool {
        self.plan().topics.get(place.topic).is_none_or(|topic| topic.kept != Kept::default())
    }

    /// Checks I3: unless the medium has lost data, only retention moves a partition's start, and its end never
    /// decreases.
    pub fn check_out_of_range(&mut self, place: PartitionRef, error: &Error) -> Checked {
        let Error::OffsetOutOfRange { offset, log_start, committed_end } = error else {
            return Ok(());
        };
        let is_excused = match offset < log_start {
            true => self.may_expire(place) || self.is_damaged(),
            false => {
                let history = &self.checks().history;
                // After damage, an empty partition starts at a higher offset until the next restart.
                let follows_a_record =
                    offset.0.checked_sub(1).is_some_and(|last| history.is_known(place, last));
                history.may_have_ended(place, committed_end.0)
                    || self.is_damaged() && !follows_a_record
            }
        };
        self.count("offsets out of range");
        let violation = || Violation::new("I3", format!("the range of {place:?} changed: {error}"));
        if is_excused { Ok(()) } else { Err(violation()) }
    }

    /// Checks I10: a range may be reported as corrupt only if no intact copy is left.
    pub fn check_corrupt(&mut self, place: PartitionRef, next: u64, range: Range<u64>) -> Checked {
        self.count("corrupt ranges found");
        match self.is_damaged() {
            true => Ok(()),
            false => self.checks_mut().corrupt.on_refused(place, next, range),
        }
    }

    pub fn produce(
        &mut self,
        sender: Sender,
        topic: usize,
        partition: Option<u32>,
        bytes: usize,
        level: Durability,
    ) {
        let wall_ms = self.wall_ms();
        let id = self.checks_mut().history.on_send(sender.producer, topic, bytes, wall_ms);
        let (mut value, name, key) = (Vec::new(), topic_name(topic), key_of(id));
        write_value(id, bytes, &mut value);
        let mut record = Record::to(&name).value(&value).level(level);
        record.partition = partition;
        let is_compacted =
            self.plan().topics.get(topic).is_some_and(|it| it.kept.cleanup.policy.compacts());
        record.key = (is_compacted || id.sequence.is_multiple_of(2)).then_some(&key);
        let due = draw_due(self, topic);
        let due =
            due.as_ref().map(|(name, text)| corelog::Header { name, value: Some(text.as_bytes()) });
        record.headers = due.as_slice();
        // A tombstone carries its identity in a header.
        let identity = [corelog::Header { name: "id", value: Some(&value) }];
        if is_compacted && bytes.is_multiple_of(3) {
            (record.value, record.headers) = (None, &identity);
        }
        self.send_record(sender, id, record);
    }

    /// Makes some records conditional. They mostly expect the last end that any client has learned, so they race each
    /// other and the ordinary records.
    fn draw_expected_offset(&mut self, id: RecordId, record: &Record<'_>) -> Option<Offset> {
        let place =
            PartitionRef { topic: topic_number(record.topic)?, partition: record.partition? };
        if record.level != Some(Durability::QuorumDurable) || !self.chance(1, 6) {
            return None;
        }
        let ahead = if self.chance(1, 4) { self.below(4) } else { 0 };
        let checks = self.checks_mut();
        let committed_end = checks.history.high_watermark_at_least(place);
        let expected = committed_end.max(checks.history.end_at_least(place)) + ahead;
        checks.outcomes.on_conditional(id, expected, committed_end);
        Some(Offset(expected))
    }

    /// Passes a record to its client. The record is already in the history.
    pub fn send_record(&mut self, sender: Sender, id: RecordId, mut record: Record<'_>) {
        let Sender { client, mut delivery, .. } = sender;
        self.count("records sent");
        if self.plan().has_deadlines
            && delivery.is_some()
            && record.value.is_some()
            && self.chance(1, 2)
        {
            // Every order of magnitude up to 1.6 s is equally likely, so records expire in every state.
            let nanos_max = 50_000 << self.below(16);
            let nanos = self.below(nanos_max);
            let deadline = self.now() + nanos;
            self.checks_mut().deadlines.on_accepted(id, deadline);
            record.deadline = Some(Duration::from_nanos(nanos));
            delivery = Some(nanos);
        }
        if self.plan().has_deadlines && delivery.is_some() {
            record.expected_offset = self.draw_expected_offset(id, &record);
        }
        if let Some(delivery) = delivery
            && record.level.is_some_and(Durability::is_acknowledged)
        {
            let now = self.now();
            self.checks_mut().deliveries.on_accepted(id, now, delivery);
        }
        let refused = self.with_client(client, |engine, now, effects| {
            engine.produce(now, &record, id, effects).err()
        });
        if let Some((error, id)) = refused {
            self.count("records refused by the client");
            let now = self.now();
            let checked = self.checks_mut().deliveries.on_finished(id, now);
            self.check(checked);
            let definite = error.is_definite();
            let checked = self.checks_mut().history.on_failed(id, definite);
            self.check(checked);
        }
    }
}

/// The id of a partition, if its topic is compacted.
pub fn compacted_partition(expired: &Expired, place: PartitionRef) -> Option<PartitionId> {
    let name = topic_name(place.topic);
    let topic = expired
        .state()
        .topics()
        .values()
        .find(|it| *it.name == *name && it.settings.cleanup.policy != CleanupPolicy::Delete)?;
    Some(topic.partitions().nth(place.partition as usize)?.0)
}
