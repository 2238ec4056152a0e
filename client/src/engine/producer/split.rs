//! If a broker does not accept a batch, rebuilds it as new batches, so that no record fails because of the other
//! records in its batch.
//!
//! A batch may be too large for its leader, because it was filled before the client knew the broker's or the topic's
//! limit. A batch is also rebuilt if it contains expired records, or if it contains keyless records and the topic is
//! compacted.

use corelog_protocol::batch::{BatchView, NewRecord, PushError, Record};

use super::batch::{Batch, BatchState, Body};
use super::deadlines::Due;
use super::pool::{Builder, RECORDS_PER_BATCH};
use super::produce::{BATCH_OVERHEAD_BYTES, Producer};
use super::sequencer::EarlierSequences;
use crate::Error;
use crate::engine::Effects;
use crate::engine::cluster::context::{Context, FRAME_BYTES_HARD};

impl<T> Producer<T> {
    /// Splits a batch and puts the parts at the front of its queue. Fails the batch instead if it has only one record.
    /// Also fails the batch if it may already be stored, because the broker could not deduplicate the parts.
    pub(crate) fn split_or_fail(
        &mut self,
        cx: &mut Context,
        at: usize,
        batch: Batch<T>,
        bytes: &[u8],
        error: Error,
        effects: &mut Effects<T>,
    ) {
        let half = batch.record_count / 2;
        let parts =
            (half > 0 && !batch.outcome_unknown).then(|| split(bytes, half, |_| true)).flatten();
        let Some(parts) = parts else {
            let id = batch.id;
            self.queues[at].waiting.push_front(batch);
            return self.fail_batch(cx, at, id, error, effects);
        };
        self.requeue_parts(at, batch, parts);
    }

    /// Called when a compacted topic has refused this batch. Fails the records without a key, and puts the remaining
    /// ones at the front of the queue.
    pub(crate) fn fail_keyless(
        &mut self,
        cx: &mut Context,
        at: usize,
        mut batch: Batch<T>,
        bytes: &[u8],
        error: Error,
        effects: &mut Effects<T>,
    ) {
        let mut has_key = Vec::new();
        let parts = split(bytes, 0, |record| {
            has_key.push(record.key.is_some());
            record.key.is_some()
        });
        // If all records have a key, the broker's refusal is wrong, and the broker would refuse the same records again.
        let Some(parts) = parts.filter(|_| has_key.contains(&false)) else {
            return self.conclude(cx, at, batch, Err(error), effects);
        };
        batch.record_deadlines.retain(|position| has_key.get(position as usize) == Some(&true));
        let mut has_key = has_key.into_iter();
        let keyless = batch.tokens.extract_if(.., |_| has_key.next() == Some(false)).collect();
        let flush = batch.kind.flush;
        self.requeue_parts(at, batch, parts);
        self.fail(cx, at, keyless, flush, error, effects);
    }

    /// Copies the batch, leaving out its expired records, and puts the copy at the front of the queue. Requires that no
    /// broker has stored the batch.
    pub(crate) fn drop_expired(
        &mut self,
        cx: &mut Context,
        at: usize,
        mut batch: Batch<T>,
        effects: &mut Effects<T>,
    ) {
        let bytes = self.pool.build(&mut batch.body, None, |_| {});
        let mut are_live = (0..).map(|position| batch.record_deadlines.contains(position));
        match split(&bytes, 0, |_| are_live.next() == Some(true)) {
            Some(parts) => self.requeue_parts(at, batch, parts),
            None => {
                let error = Error::InvalidRecord("its batch cannot be built again");
                self.conclude(cx, at, batch, Err(error), effects);
            }
        }
    }

    /// Replaces a batch with the parts from [`split`].
    fn requeue_parts(&mut self, at: usize, mut batch: Batch<T>, parts: Vec<(u32, Box<Builder>)>) {
        self.memory_used -= batch.bytes;
        for (start, builder) in parts.into_iter().rev() {
            let (id, tokens) =
                (batch.id + u64::from(start), batch.tokens.split_off(start as usize));
            let bytes = builder.batch.len_bytes() + BATCH_OVERHEAD_BYTES + size_of_val(&tokens[..]);
            self.memory_used += bytes;
            let record_deadlines = batch.record_deadlines.split_off(start as usize);
            let part = Batch {
                deadline: record_deadlines.latest().unwrap_or(batch.deadline),
                record_deadlines,
                id,
                tokens,
                bytes,
                record_count: builder.batch.record_count(),
                body: Body::Open(builder),
                is_closed: true,
                state: BatchState::Waiting,
                refusal: None,
                sequence: None,
                earlier: EarlierSequences::default(),
                ..batch
            };
            self.deadlines.add(part.next_deadline(), Due::Batch { batch: id, partition: at });
            self.queues[at].waiting.push_front(part);
        }
    }
}

/// Returns builders for the first `count` records of a batch and for the rest, each with the index of its first record.
/// If a record's timestamp is too far from the first timestamp in its part, that record starts an additional part. Only
/// records that are kept are copied and counted.
fn split(
    batch: &[u8],
    count: u32,
    mut is_kept: impl FnMut(&Record<'_>) -> bool,
) -> Option<Vec<(u32, Box<Builder>)>> {
    let plain = crate::unpack_batch(batch).ok()?;
    let mut parts: Vec<(u32, Box<Builder>)> = Vec::new();
    let records: Result<Vec<_>, _> = BatchView::check_header(&plain).ok()?.records().collect();
    for (index, record) in (0..).zip(records.ok()?.into_iter().filter(|record| is_kept(record))) {
        let headers: Vec<_> = record.headers().collect();
        let copy = NewRecord {
            timestamp: record.timestamp,
            key: record.key,
            value: record.value,
            headers: &headers,
        };
        match parts.last_mut().filter(|_| index != count).map(|(_, it)| it.batch.push(&copy)) {
            None | Some(Err(PushError::TimestampSpread)) => {
                let mut builder = Builder::new(FRAME_BYTES_HARD, RECORDS_PER_BATCH);
                builder.batch.push(&copy).ok()?;
                parts.push((index, builder));
            }
            Some(pushed) => pushed.ok()?,
        }
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_too_far_from_its_half_begins_a_further_part() {
        let mut builder = Builder::new(1_000, 4);
        for timestamp in [0, 0, -2, i64::MAX] {
            builder.batch.push(&NewRecord { timestamp, ..NewRecord::default() }).unwrap();
        }
        let parts = split(&builder.batch.take(Vec::new()), 2, |_| true).unwrap();
        let parts: Vec<_> = parts.iter().map(|(at, it)| (*at, it.batch.record_count())).collect();
        assert_eq!(parts, [(0, 2), (2, 1), (3, 1)]);
    }
}
