//! Converts Kafka acknowledgments into queue acknowledgments, and leased records into Kafka batches.

use corelog_protocol::batch::{BatchBuilder, Header, NewRecord};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{AckAction, QUEUE_RECORDS_MAX, QueueAck, QueueRecord};

use crate::message::{AcknowledgementBatch, AcquiredRecords};

/// The acknowledgment type for an offset without a record. The broker never leases such an offset.
const GAP: i8 = 0;
/// Maximum number of offsets per partition that a request may acknowledge. It equals the number of records that a queue
/// can lease.
const OFFSETS_MAX: i64 = 100_000;
/// The reason recorded for a rejected record, because Kafka's clients do not supply one.
const REJECTION_REASON: &str = "rejected by a member of the share group";

const BATCH_BYTES_MAX: usize = 1 << 30;
const BATCH_MAGIC: u8 = 2;
const NO_LEADER_EPOCH: i32 = -1;

/// Returns one partition's acknowledgments, split so that each part fits in one fetch, or `None` if they are invalid.
pub fn queue_acks(batches: &[AcknowledgementBatch]) -> Option<Vec<Vec<QueueAck>>> {
    let mut parts: Vec<Vec<QueueAck>> = Vec::new();
    let mut next_offset = 0;
    let mut offset_count = 0;
    let mut ack_count = 0;
    for AcknowledgementBatch { first_offset, last_offset, acknowledge_types } in batches {
        if *first_offset < next_offset || last_offset < first_offset {
            return None;
        }
        next_offset = last_offset.checked_add(1)?;
        let count = next_offset - first_offset;
        offset_count += count;
        // A batch has either one acknowledgment type for all its offsets, or one type for each offset.
        if offset_count > OFFSETS_MAX || ![1, count].contains(&(acknowledge_types.len() as i64)) {
            return None;
        }

        for (offset, &number) in (*first_offset..next_offset).zip(acknowledge_types.iter().cycle())
        {
            let action = match number {
                GAP => continue,
                // Kafka's types 1 to 4 (accept, release, reject and renew) map to the first four `AckAction` values.
                1..=4 => AckAction::ALL[number as usize - 1],
                _ => return None,
            };
            if ack_count % QUEUE_RECORDS_MAX == 0 {
                parts.push(Vec::new());
            }
            ack_count += 1;
            push_ack(parts.last_mut()?, Offset(offset.cast_unsigned()), action);
        }
    }
    Some(parts)
}

fn push_ack(acks: &mut Vec<QueueAck>, offset: Offset, action: AckAction) {
    match acks.last_mut() {
        Some(last) if last.action == action && last.first.advance(last.count.into()) == offset => {
            last.count += 1;
        }
        _ => {
            let reason = if action == AckAction::Reject { REJECTION_REASON } else { "" };
            let (first, reason) = (offset, reason.into());
            acks.push(QueueAck { first, count: 1, action, reason, ..QueueAck::default() });
        }
    }
}

/// The ranges of consecutive offsets with the same delivery count. The records must be sorted.
pub fn acquired_ranges(records: &[QueueRecord]) -> Vec<AcquiredRecords> {
    let runs = records.chunk_by(|one, next| {
        one.offset.next() == next.offset && one.deliveries == next.deliveries
    });
    let range_of = |run: &[QueueRecord]| {
        let first_offset = run[0].offset.0.cast_signed();
        let delivery_count = run[0].deliveries.try_into().unwrap_or(i16::MAX);
        AcquiredRecords {
            first_offset,
            last_offset: first_offset + run.len() as i64 - 1,
            delivery_count,
        }
    };
    runs.map(range_of).collect()
}

/// Encodes sorted records as uncompressed batches, one for each run of consecutive offsets.
pub fn encode_batches(records: &[QueueRecord]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut builder = BatchBuilder::new(BATCH_BYTES_MAX, QUEUE_RECORDS_MAX);
    let mut base = Offset(0);
    for record in records {
        let headers = record.headers.iter();
        let headers: Vec<_> = headers
            .map(|header| Header { name: &header.name, value: header.value.as_deref() })
            .collect();
        let key = record.key.as_deref();
        let value = record.value.as_deref();
        let new = NewRecord { timestamp: record.timestamp_ms, key, value, headers: &headers };
        let is_next =
            !builder.is_empty() && base.advance(builder.record_count().into()) == record.offset;
        if !is_next || builder.push(&new).is_err() {
            finish_batch(&mut builder, base, &mut bytes);
            base = record.offset;
            // A stored record always fits in an empty batch. If it did not fit, the client would see a gap in the
            // offsets and the lease would expire.
            _ = builder.push(&new);
        }
    }
    finish_batch(&mut builder, base, &mut bytes);
    bytes
}

fn finish_batch(builder: &mut BatchBuilder, base: Offset, out: &mut Vec<u8>) {
    if builder.is_empty() {
        return;
    }
    let batch = builder.finish();
    let length = size_of_val(&NO_LEADER_EPOCH) + size_of_val(&BATCH_MAGIC) + batch.len();
    out.extend(base.0.to_be_bytes());
    out.extend((length as u32).to_be_bytes());
    out.extend(NO_LEADER_EPOCH.to_be_bytes());
    out.push(BATCH_MAGIC);
    out.extend_from_slice(batch);
    builder.clear();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(first_offset: i64, last_offset: i64, types: &[i8]) -> AcknowledgementBatch {
        AcknowledgementBatch { first_offset, last_offset, acknowledge_types: types.into() }
    }

    #[test]
    fn acknowledgments_are_merged_without_gaps_and_divided_at_the_limit_of_a_fetch() {
        let parts = queue_acks(&[batch(0, 3, &[1, 1, 0, 2]), batch(10, 1_009, &[1])]).unwrap();
        let shape = |acks: &Vec<QueueAck>| {
            acks.iter().map(|ack| (ack.first.0, ack.count, ack.action)).collect()
        };
        let shapes: Vec<Vec<_>> = parts.iter().map(shape).collect();
        use AckAction::{Accept, Release};
        assert_eq!(
            shapes,
            [vec![(0, 2, Accept), (3, 1, Release), (10, 997, Accept)], vec![(1_007, 3, Accept)]]
        );
    }

    #[test]
    fn invalid_acknowledgments_are_refused() {
        for batches in [
            vec![batch(-1, 0, &[1])],
            vec![batch(5, 4, &[1])],
            vec![batch(0, 5, &[1]), batch(5, 6, &[1])],
            vec![batch(0, 2, &[1, 1])],
            vec![batch(0, 0, &[])],
            vec![batch(0, 0, &[5])],
            vec![batch(0, i64::MAX, &[1])],
            vec![batch(0, i64::MAX - 1, &[0])],
        ] {
            assert_eq!(queue_acks(&batches), None, "{batches:?}");
        }
    }
}
