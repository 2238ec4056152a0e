//! Helpers shared by the simulator and the tests of several crates: a memory pool that detects leaks, builders for
//! encoded bytes, and the test suite for bucket requests.
//!
//! No user-facing program links this crate. It depends only on `corelog-base` and the protocol.

#![forbid(unsafe_code)]

pub mod bucket;
mod memory;

use corelog_base::codec::DecodeError;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::ProducerId;
pub use memory::SimMemory;

/// A batch of `count` records with this text. `producer` is the id, epoch and first sequence.
pub fn batch_of(producer: (u64, u16, u32), text: &str, count: u32) -> Vec<u8> {
    let (id, epoch, sequence) = producer;
    let mut builder = BatchBuilder::new(8 << 20, 10_000);
    builder.set_producer(ProducerId(id), epoch, sequence);
    for _ in 0..count {
        let record = NewRecord { value: Some(text.as_bytes()), ..NewRecord::default() };
        builder.push(&record).expect("fits");
    }
    builder.finish().to_vec()
}

/// Returns the body with the CRC32C of the rest in its first four bytes.
pub fn sealed(body: &[u8]) -> Vec<u8> {
    let mut body = body.to_vec();
    if let Some((crc, rest)) = body.split_first_chunk_mut::<4>() {
        *crc = crc32c(rest).to_be_bytes();
    }
    body
}

/// Asserts that `decode` rejects these bytes with any one bit flipped, and when they are truncated.
pub fn assert_rejects_damage<T>(bytes: &[u8], decode: impl Fn(&[u8]) -> Result<T, DecodeError>) {
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&flipped).is_err(), "bit {bit}");
    }
    for len in 0..bytes.len() {
        assert!(decode(&bytes[..len]).is_err(), "cut at {len}");
    }
}
