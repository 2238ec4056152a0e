//! The body of a log start entry: the partitions' new log start offsets.

use corelog_protocol::checksum::{is_body_intact, seal_body};
use corelog_protocol::ids::{Offset, PartitionId};

use super::{POSITION_MAX, u32_at, u64_at};

const PAIR_BYTES: usize = 16;

pub fn body_bytes(count: usize) -> usize {
    8 + PAIR_BYTES * count
}

pub fn encode(starts: impl Iterator<Item = (PartitionId, Offset)>) -> Vec<u8> {
    let mut body = vec![0; 8];
    let mut count = 0u32;
    for (partition, start) in starts {
        body.extend_from_slice(&partition.0.to_le_bytes());
        body.extend_from_slice(&[0; 4]);
        body.extend_from_slice(&start.0.to_le_bytes());
        count += 1;
    }
    body[4..8].copy_from_slice(&count.to_le_bytes());
    seal_body(&mut body);
    body
}

/// Splits two concatenated bodies. The second part is empty if there is only one.
pub fn split_first(bodies: &[u8]) -> (&[u8], &[u8]) {
    let count = bodies.get(..8).map_or(0, |head| u32_at(head, 4));
    bodies.split_at_checked(body_bytes(count as usize)).unwrap_or((bodies, &[]))
}

/// Decodes the new log start offsets. Returns `None` if the checksum, the count or an offset is invalid.
pub fn decode(body: &[u8]) -> Option<impl Iterator<Item = (PartitionId, Offset)>> {
    if body.len() < 8 || !is_body_intact(body) {
        return None;
    }
    let pairs = &body[8..];
    if !pairs.len().is_multiple_of(PAIR_BYTES)
        || pairs.len() / PAIR_BYTES != u32_at(body, 4) as usize
    {
        return None;
    }
    let pair = |pair: &[u8; PAIR_BYTES]| (PartitionId(u32_at(pair, 0)), Offset(u64_at(pair, 8)));
    let is_possible = |(_, start): (PartitionId, Offset)| start.0 <= POSITION_MAX;
    let pairs = pairs.as_chunks().0.iter().map(pair);
    pairs.clone().all(is_possible).then_some(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_starts_survive_a_round_trip_and_wrong_counts_are_rejected() {
        let starts = [(PartitionId(1), Offset(5)), (PartitionId(9), Offset(1 << 40))];
        let body = encode(starts.into_iter());
        assert_eq!(body.len(), body_bytes(2));
        assert!(decode(&body).unwrap().eq(starts));
        let mut wrong = body.clone();
        wrong[4] = 3;
        seal_body(&mut wrong);
        assert!(decode(&wrong).is_none());
        assert!(decode(&body[..body.len() - 1]).is_none());
        assert!(decode(&[]).is_none());
    }
}
