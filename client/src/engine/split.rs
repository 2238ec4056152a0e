//! Splits a batch that is too large for its leader. It was filled before the client knew the limit of that broker.

use super::Effects;
use super::batch::{Batch, BatchState, Body, Filling};
use super::context::Context;
use super::deadlines::Due;
use super::pool::{Builder, RECORDS_PER_BATCH};
use super::produce::{BATCH_OVERHEAD_BYTES, FRAME_BYTES_HARD, Producer};
use super::sequencer::EarlierSequences;
use crate::Error;
use corelog_protocol::batch::{BatchView, NewRecord};

impl<T> Producer<T> {
    /// Puts the two halves of a batch at the front of its queue. Fails a single record, and a batch that may be stored
    /// already: the broker would not recognize its halves.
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
        let halves = (half > 0 && !batch.outcome_unknown).then(|| split(bytes, half)).flatten();
        let Some([first, second]) = halves else {
            let error = Error::RecordTooLarge { bytes: bytes.len(), bytes_max };
            return self.conclude(cx, at, batch, Err(error), effects);
        };
        self.memory_used -= batch.bytes;
        for (start, builder) in [(half, second), (0, first)] {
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
                filling: Filling::Full,
                state: BatchState::Waiting,
                refusal: None,
                sequence: None,
                earlier: EarlierSequences::default(),
                ..batch
            });
        }
    }
}

/// Builders with the first `count` records of a batch, and with the rest.
fn split(batch: &[u8], count: u32) -> Option<[Box<Builder>; 2]> {
    let plain = crate::unpack_batch(batch).ok()?;
    let mut halves = [(); 2].map(|()| Builder::new(FRAME_BYTES_HARD, RECORDS_PER_BATCH));
    for (index, record) in (0..).zip(BatchView::check_header(&plain).ok()?.records()) {
        let record = record.ok()?;
        let headers: Vec<_> = record.headers().collect();
        let copy = NewRecord {
            timestamp: record.timestamp,
            key: record.key,
            value: record.value,
            headers: &headers,
        };
        halves[usize::from(index >= count)].batch.push(&copy).ok()?;
    }
    Some(halves)
}
