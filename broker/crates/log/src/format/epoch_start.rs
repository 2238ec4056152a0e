//! The body of an epoch start entry: `crc u32 | bound of the producer table u32 | epoch before u64`.

use corelog_protocol::checksum::seal_body;
use corelog_protocol::ids::Epoch;
use corelog_protocol::lost::LOST_MARK;

use super::u32_at;

const BODY_BYTES: usize = 16;

pub fn encode(producers_max: u32, before: Epoch) -> [u8; BODY_BYTES] {
    let mut body = [0; BODY_BYTES];
    body[4..8].copy_from_slice(&producers_max.to_le_bytes());
    body[8..].copy_from_slice(&before.0.to_le_bytes());
    seal_body(&mut body);
    body
}

/// The producer table's size limit from this entry on, or 0 if the body does not specify one.
pub fn producers_max(body: &[u8]) -> u32 {
    // If the entry was marked as lost, its body has the usual length but holds the lost marker in place of the limit.
    let is_intact = body.len() == BODY_BYTES && body[4..8] != LOST_MARK[..];
    if is_intact { u32_at(body, 4) } else { 0 }
}
