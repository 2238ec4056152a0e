//! The checker's rules. Every record that was guaranteed to survive must be stored exactly once, in order, and at the
//! location that its acknowledgment reported. All readers and replicas must agree on it, and nothing may be stored that
//! was not sent.

use std::collections::BTreeMap;

use super::{
    Anomaly, CheckResult, History, Location, Partition, Progress, ReadBatch, Reader, Reading,
    RecordId, Reply, Sent, Stream,
};

/// Quorum size for three replicas.
const QUORUM: u64 = 2;

impl History {
    /// Called when a reader gives up. Any records that the reader missed will count as unread rather than lost.
    pub fn on_read_failed(&mut self, reason: String) {
        self.result.unread.push(reason);
    }

    /// Checks the run. `partitions` lists the partitions that must have been read to the end. The list is empty in
    /// streaming mode.
    pub fn check(mut self, partitions: &[Partition]) -> CheckResult {
        let last = self.readings.iter().position(|reading| reading.reader == Reader::Last);
        let last = last.map(|at| self.readings.remove(at));
        let last = last.unwrap_or_else(|| Reading::new(Reader::Last));
        for at @ &(topic, partition) in partitions {
            let (read, end) = (last.next_offset(*at), last.ends.get(at));
            if end.is_none_or(|end| read < *end) {
                let end = end.map_or("an unknown end".into(), u64::to_string);
                let text =
                    format!("topic {topic}, partition {partition} was read to {read} of {end}");
                self.result.unread.push(text);
            }
        }
        for (&partition, batches) in &last.partitions {
            for batch in batches {
                self.check_batch(partition, batch, |_| ());
                self.check_unity(partition, batch);
            }
        }
        let is_complete = self.result.unread.is_empty();
        self.check_sends(is_complete);
        let readings = std::mem::take(&mut self.readings);
        for reading in &readings {
            self.compare(reading, &last, partitions, is_complete);
        }
        self.check_copies(&readings);
        self.result
    }

    /// Checks a batch from the authoritative reader. `first_read` is called with the due time of each record that is
    /// read for the first time.
    pub(super) fn check_batch(
        &mut self,
        partition: Partition,
        batch: &ReadBatch,
        mut first_read: impl FnMut(u64),
    ) {
        let reader = if self.is_streaming { Reader::Consumer } else { Reader::Last };
        let mut progress = std::mem::take(self.progress.entry(partition).or_default());
        if progress.next != batch.base {
            let expected = Location { partition, offset: progress.next };
            self.result.note(Anomaly::Gap { expected, found: batch.base, reader });
        }
        progress.next = batch.end();
        self.result.held += batch.records.len() as u64;
        for (offset, &id) in (batch.base..).zip(&batch.records) {
            let location = Location { partition, offset };
            match id.filter(|id| self.can_be_in(*id, partition, batch.at)) {
                Some(id) => {
                    self.check_record(id, location, &mut progress)
                        .into_iter()
                        .for_each(&mut first_read);
                }
                None => self.result.note(Anomaly::Phantom { id, location, reader }),
            }
        }
        self.progress.insert(partition, progress);
    }

    /// Whether the record had been sent to this topic by the given time.
    fn can_be_in(&self, id: RecordId, partition: Partition, at: u64) -> bool {
        self.streams.get(id.stream as usize).is_some_and(|sends| {
            let is_forgotten = id.sequence < sends.base;
            sends.stream.topic == partition.0
                && (is_forgotten || sends.get(id.sequence).is_some_and(|sent| sent.at <= at))
        })
    }

    /// Checks a record that was read. Returns the record's due time if it has not been read before.
    fn check_record(
        &mut self,
        id: RecordId,
        location: Location,
        progress: &mut Progress,
    ) -> Option<u64> {
        let sends = &mut self.streams[id.stream as usize];
        let sent = sends.get_mut(id.sequence);
        let first = sent.as_ref().and_then(|sent| sent.found);
        let Some(sent) = sent.filter(|_| first.is_none()) else {
            self.result.note(Anomaly::Duplicate { id, first, second: location });
            return None;
        };
        sent.found = Some(location);
        let sent = *sent;
        let newest = progress.newest.entry(id.stream).or_insert(id.sequence);
        if *newest > id.sequence {
            self.result.note(Anomaly::Reordered { id, location, after: *newest });
        }
        *newest = (*newest).max(id.sequence);
        if let Some((acknowledged_at, Reply::Acknowledged { offset: Some(_), .. })) = sent.reply
            && let Some((latest_at, latest, at)) = progress.latest
            && latest_at > acknowledged_at
        {
            let (other, other_location) = (id, location);
            self.result.note(Anomaly::Overtook { id: latest, location: at, other, other_location });
        }
        if progress.latest.is_none_or(|(latest_at, ..)| sent.at > latest_at) {
            progress.latest = Some((sent.at, id, location));
        }
        if let Some(key) = self.content.key(id) {
            let (topic, partition) = location.partition;
            let other = *self.key_homes.entry((topic, key)).or_insert(partition);
            if other != partition {
                self.result.note(Anomaly::KeySplit { id, location, other });
            }
        }
        self.forget(id.stream);
        Some(sent.due)
    }

    /// In streaming mode, checks and drops a stream's oldest records. Stops at the first record that is not settled
    /// yet. A record is settled once it has been refused, or both acknowledged and read.
    pub(super) fn forget(&mut self, stream: u32) {
        let is_settled = |sent: &mut Sent| match sent.reply {
            Some((_, Reply::Acknowledged { .. })) => sent.found.is_some(),
            Some((_, Reply::Refused)) => true,
            Some((_, Reply::Unknown)) | None => false,
        };
        while self.is_streaming {
            let sends = &mut self.streams[stream as usize];
            let Some(sent) = sends.records.pop_front_if(is_settled) else { return };
            let (id, of) = (RecordId { stream, sequence: sends.base }, sends.stream);
            sends.base += 1;
            self.check_sent(id, of, &sent, true);
        }
    }

    /// Compares a record's reply with the records that were read.
    fn check_sent(&mut self, id: RecordId, stream: Stream, sent: &Sent, is_complete: bool) {
        let result = &mut self.result;
        let is_planned = self.planned.contains(&sent.at);
        let reply = sent.reply.map(|(_, reply)| reply);
        if is_planned && !matches!(reply, Some(Reply::Acknowledged { .. })) {
            result.note(Anomaly::Disturbed { id });
        }
        let counts = result.counts_mut(stream.level);
        counts.sent += 1;
        match (reply, sent.found) {
            (None | Some(Reply::Unknown), found) => {
                counts.unknown += 1;
                counts.unknown_found += u64::from(found.is_some());
            }
            (Some(Reply::Refused), found) => {
                counts.refused += 1;
                if let Some(location) = found {
                    result.note(Anomaly::Refused { id, location });
                }
            }
            (Some(Reply::Acknowledged { partition, offset }), found) => {
                counts.acknowledged += 1;
                let location = |offset| Location { partition: (stream.topic, partition), offset };
                let acknowledged = offset.map(location);
                match (found, acknowledged) {
                    (Some(found), Some(acknowledged)) if found != acknowledged => {
                        result.note(Anomaly::Misplaced { id, acknowledged, found });
                    }
                    (Some(_), _) => {}
                    (None, _) if (self.is_promise)(stream.level) && is_complete => {
                        result.note(Anomaly::Lost { id, acknowledged });
                    }
                    (None, _) => {
                        counts.lost += 1;
                        if is_planned && is_complete && offset.is_some() {
                            result.note(Anomaly::Dropped { id, acknowledged });
                        }
                    }
                }
            }
        }
    }

    fn check_sends(&mut self, is_complete: bool) {
        let mut promised: BTreeMap<Location, RecordId> = BTreeMap::new();
        for number in 0..self.streams.len() {
            let (stream, base) = (self.streams[number].stream, self.streams[number].base);
            for at in 0..self.streams[number].records.len() {
                let sent = self.streams[number].records[at];
                let id = RecordId { stream: number as u32, sequence: base + at as u64 };
                self.check_sent(id, stream, &sent, is_complete);
                if let Some((_, Reply::Acknowledged { partition, offset: Some(offset) })) =
                    sent.reply
                    && (self.is_promise)(stream.level)
                {
                    let location = Location { partition: (stream.topic, partition), offset };
                    if let Some(other) = promised.insert(location, id) {
                        self.result.note(Anomaly::OffsetConflict { id, other, location });
                    }
                }
            }
        }
    }

    /// Checks that all records of a batch have the same outcome.
    fn check_unity(&mut self, partition: Partition, batch: &ReadBatch) {
        let outcome = |id: &RecordId| {
            let sent = self.streams.get(id.stream as usize)?.get(id.sequence)?;
            Some(match sent.reply?.1 {
                Reply::Acknowledged { .. } => 1,
                Reply::Refused => 2,
                Reply::Unknown => return None,
            })
        };
        let mut outcomes = batch.records.iter().flatten().map(outcome);
        let first = outcomes.next();
        if outcomes.any(|outcome| Some(outcome) != first) {
            let location = Location { partition, offset: batch.base };
            let records = batch.records.len() as u64;
            self.result.note(Anomaly::SplitBatch { location, records, reader: Reader::Last });
        }
    }

    /// Compares another reader's records with those of the final read.
    fn compare(
        &mut self,
        reading: &Reading,
        last: &Reading,
        partitions: &[Partition],
        is_complete: bool,
    ) {
        let reader = reading.reader;
        let is_disk = matches!(reader, Reader::Disk(_));
        for (&partition, batches) in &reading.partitions {
            let mut next = 0;
            for batch in batches {
                let location = Location { partition, offset: batch.base };
                if batch.base != next {
                    let expected = Location { partition, offset: next };
                    self.result.note(Anomaly::Gap { expected, found: batch.base, reader });
                }
                next = batch.end();
                // A disk may hold uncommitted records beyond the high watermark.
                if batch.base >= last.next_offset(partition) && (is_disk || !is_complete) {
                    continue;
                }
                let is_split = last.batch_at(location).is_some_and(|same| {
                    same.base == batch.base
                        && same.records.first() == batch.records.first()
                        && same.records.len() != batch.records.len()
                });
                if is_split {
                    let records = batch.records.len() as u64;
                    self.result.note(Anomaly::SplitBatch { location, records, reader });
                }
                for (offset, &id) in (batch.base..).zip(&batch.records) {
                    let location = Location { partition, offset };
                    let held = last.batch_at(location).and_then(|batch| {
                        batch.records.get((offset - batch.base) as usize).copied().flatten()
                    });
                    match id.filter(|id| self.can_be_in(*id, partition, batch.at)) {
                        None => self.result.note(Anomaly::Phantom { id, location, reader }),
                        Some(id) if held == Some(id) => {}
                        Some(_) if is_disk => {
                            self.result.note(Anomaly::Divergence { location, reader });
                        }
                        Some(id) => self.result.note(Anomaly::Vanished { location, id, reader }),
                    }
                }
            }
        }
        if is_disk {
            let missing =
                |at: &Partition| last.next_offset(*at).saturating_sub(reading.next_offset(*at));
            self.result.missing_on_disks += partitions.iter().map(missing).sum::<u64>();
            self.result.disks += 1;
            self.result.on_disks += reading.len();
        } else {
            self.result.consumed += reading.len();
        }
    }

    /// Checks that a quorum of disks holds every record that was acknowledged as durable on a quorum. Does nothing
    /// unless three disks were read.
    fn check_copies(&mut self, readings: &[Reading]) {
        let is_disk = |reading: &&Reading| matches!(reading.reader, Reader::Disk(_));
        let disks: Vec<&Reading> = readings.iter().filter(is_disk).collect();
        if disks.len() < 3 {
            return;
        }
        for (stream, sends) in (0..).zip(&self.streams) {
            if !(self.is_promise)(sends.stream.level) {
                continue;
            }
            for (sequence, sent) in (sends.base..).zip(&sends.records) {
                let is_acknowledged = matches!(sent.reply, Some((_, Reply::Acknowledged { .. })));
                let Some(location) = sent.found.filter(|_| is_acknowledged) else { continue };
                let copies = disks.iter().filter(|disk| disk.batch_at(location).is_some()).count();
                if (copies as u64) < QUORUM {
                    let (id, copies) = (RecordId { stream, sequence }, copies as u64);
                    self.result.note(Anomaly::TooFewCopies { id, location, copies });
                }
            }
        }
    }
}
