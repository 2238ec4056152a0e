//! Builds the copy of a rejected record for the dead-letter topic.

use corelog_protocol::batch::{BatchBuilder, Compression, Header, NewRecord};
use corelog_protocol::compression::{UNPACKED_BYTES_MAX, pack_batch};
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::QueueRecord;
use corelog_protocol::message::queue_headers::{DELIVERIES, ORIGIN, REASON, TOPIC_ID, TRUNCATED};

use super::record::Rejection;

#[derive(Debug)]
pub struct DeadLetter<'a> {
    pub queue: &'a str,
    pub record: &'a QueueRecord,
    pub reason: &'a str,
    pub rejection: Rejection,
}

/// How much of a record its dead letter has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Copied {
    Whole,
    /// The dead letter only identifies the record, so the original has to stay in its topic.
    Reference,
}

impl DeadLetter<'_> {
    /// Builds a single-record batch. A copy larger than `plain_bytes_max` is compressed. If the compressed copy still
    /// exceeds `bytes_max`, the contents are dropped and the dead letter only identifies the original record. The same
    /// happens for a record that was too large for its queue.
    pub fn batch(
        &self,
        topic: &str,
        topic_id: TopicId,
        partition: u32,
        plain_bytes_max: usize,
        bytes_max: usize,
    ) -> (Vec<u8>, Copied) {
        let Self { queue, record, reason, rejection } = *self;
        let origin = format!("{topic}/{queue}/{partition}/{}", record.offset);
        let deliveries = rejection.deliveries().to_string();
        let topic_id = topic_id.0.to_string();
        let added = [
            (ORIGIN, &*origin),
            (REASON, reason),
            (DELIVERIES, &*deliveries),
            (TOPIC_ID, &*topic_id),
            (TRUNCATED, "true"),
        ]
        .map(|(name, text)| Header { name, value: Some(text.as_bytes()) });
        let build = |key: Option<&[u8]>, value: Option<&[u8]>, headers: &[Header<'_>]| {
            let mut batch = BatchBuilder::new(UNPACKED_BYTES_MAX, 1);
            batch.push(&NewRecord { timestamp: record.timestamp_ms, key, value, headers }).ok()?;
            Some(batch.take(Vec::new()))
        };

        // Leave out the last of the added headers, because it marks a truncated copy.
        let headers: Vec<_> =
            record.application_headers().chain(added.into_iter().take(4)).collect();
        let key = record.key.as_deref();
        let value = record.value.as_deref();
        if let Some(mut batch) = build(key, value, &headers)
            && rejection != Rejection::Oversized
        {
            if batch.len() > plain_bytes_max {
                batch = pack_batch(Compression::Zstd, batch);
            }
            if batch.len() <= bytes_max {
                return (batch, Copied::Whole);
            }
        }

        (build(None, None, &added).expect("five short headers fit a batch"), Copied::Reference)
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::random::Random;
    use corelog_protocol::batch::BatchView;
    use corelog_protocol::compression::unpack_batch;

    use super::*;

    #[test]
    fn oversized_copy_is_compressed_or_else_marked_as_truncated() {
        let mut random = Random::new(1);
        let noise: Vec<_> = (0..5_000).map(|_| random.next_u64() as u8).collect();
        let cases =
            [(vec![7; 5_000], 5_000, true), (noise.clone(), 6_000, true), (noise, 5_000, false)];
        for (value, bytes_max, fits) in cases {
            let record = QueueRecord { value: Some(value), ..QueueRecord::default() };
            let rejection = Rejection::Delivered { deliveries: 2 };
            let (batch, copied) =
                DeadLetter { queue: "q", record: &record, reason: "bad", rejection }.batch(
                    "t",
                    TopicId(1),
                    3,
                    5_000,
                    bytes_max,
                );
            assert!(batch.len() <= bytes_max);
            assert_eq!(copied == Copied::Whole, fits);
            let plain = unpack_batch(&batch).unwrap();
            let copy = BatchView::parse(&plain).unwrap().records().next().unwrap().unwrap();
            assert_eq!(copy.value, record.value.as_deref().filter(|_| fits));
            assert_eq!(copy.headers().any(|header| header.name == TRUNCATED), !fits);
            assert_eq!(
                copy.headers().next(),
                Some(Header { name: ORIGIN, value: Some(b"t/q/3/0") })
            );
        }
    }
}
