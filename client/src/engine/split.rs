//! Splits a batch that is too large for its leader. It was filled before the client knew the limit of that broker.

use super::Effects;
use super::batch::{Batch, BatchState, Body};
use super::context::Context;
use super::deadlines::Due;
use super::pool::{Builder, RECORDS_PER_BATCH};
use super::produce::{BATCH_OVERHEAD_BYTES, FRAME_BYTES_HARD, Producer};
use super::sequencer::EarlierSequences;
use crate::Error;
use corelog_protocol::batch::{BatchView, NewRecord, PushError};

impl<T> Producer<T> {
    /// Puts the parts of a batch at the front of its queue. Fails a single record, and a batch that may be stored
    /// already: the broker would not recognize its parts.
    pub(super) fn split_or_fail(
        &mut self,
        cx: &mut Context,
        at: usize,
        mut batch: Batch<T>,
        bytes: &[u8],
        bytes_max: usize,
        effects: &mut Effects<T>,
    ) {
        let half = batch.record_count / 2;
        let parts = (half > 0 && !batch.outcome_unknown).then(|| split(bytes, half)).flatten();
        let Some(parts) = parts else {
            let error = Error::RecordTooLarge { bytes: bytes.len(), bytes_max };
            return self.conclude(cx, at, batch, Err(error), effects);
        };
        self.memory_used -= batch.bytes;
        for (start, builder) in parts.into_iter().rev() {
            let (id, tokens) =
                (batch.id + u64::from(start), batch.tokens.split_off(start as usize));
            let bytes = builder.batch.len_bytes() + BATCH_OVERHEAD_BYTES + size_of_val(&tokens[..]);
            self.memory_used += bytes;
            self.deadlines.add(batch.deadline, Due::Batch { batch: id, partition: at });
            self.queues[at].waiting.push_front(Batch {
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
            });
        }
    }
}

/// Builders with the first `count` records of a batch and with the rest, each with the index of its first record. A
/// timestamp that is too far from the first of its part begins a further part.
fn split(batch: &[u8], count: u32) -> Option<Vec<(u32, Box<Builder>)>> {
    let plain = crate::unpack_batch(batch).ok()?;
    let mut parts: Vec<(u32, Box<Builder>)> = Vec::new();
    for (index, record) in (0..).zip(BatchView::check_header(&plain).ok()?.records()) {
        let record = record.ok()?;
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
        let parts = split(&builder.batch.take(Vec::new()), 2).unwrap();
        let parts: Vec<_> = parts.iter().map(|(at, it)| (*at, it.batch.record_count())).collect();
        assert_eq!(parts, [(0, 2), (2, 1), (3, 1)]);
    }
}
