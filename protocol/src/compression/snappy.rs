//! Snappy, in the two forms that Kafka clients send: one raw block (librdkafka), or snappy-java's stream format.
//!
//! ```text
//! stream: magic, 8 B │ version i32 │ oldest compatible version i32 │ length i32 │ raw block │ length i32 │ …
//! ```

use snap::raw::{Decoder, Encoder, decompress_len};

use super::PackFault;

/// Magic bytes of the stream format. A valid raw block cannot start with them, because they would decode to a back
/// reference with nothing before it.
const MAGIC: &[u8] = b"\x82SNAPPY\0";
const VERSIONS: [u8; 8] = [0, 0, 0, 1, 0, 0, 0, 1];

/// Uncompressed bytes per block of a stream, as in Kafka.
const BLOCK_BYTES: usize = 32 << 10;

/// Upper bound on a block's compression ratio. At best, Snappy encodes 64 bytes in 3.
const EXPANSION_MAX: usize = 22;

/// Appends a stream to `out`. Returns false on failure, in which case the appended bytes are invalid.
pub(super) fn pack(records: &[u8], out: &mut Vec<u8>) -> bool {
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&VERSIONS);
    let mut encoder = Encoder::new();
    for chunk in records.chunks(BLOCK_BYTES) {
        let Ok(block) = encoder.compress_vec(chunk) else { return false };
        out.extend_from_slice(&(block.len() as u32).to_be_bytes());
        out.extend_from_slice(&block);
    }
    true
}

/// Appends the decompressed block or stream to `out`, up to a total of `bytes_max`.
pub(super) fn unpack(data: &[u8], out: &mut Vec<u8>, bytes_max: usize) -> Result<(), PackFault> {
    let Some(stream) = data.strip_prefix(MAGIC) else { return unpack_block(data, out, bytes_max) };
    let mut rest = stream.get(VERSIONS.len()..).ok_or(PackFault::Garbage)?;
    while !rest.is_empty() {
        let (len, after) = rest.split_first_chunk().ok_or(PackFault::Garbage)?;
        let len = u32::from_be_bytes(*len) as usize;
        let (block, after) = after.split_at_checked(len).ok_or(PackFault::Garbage)?;
        unpack_block(block, out, bytes_max)?;
        rest = after;
    }
    Ok(())
}

fn unpack_block(block: &[u8], out: &mut Vec<u8>, bytes_max: usize) -> Result<(), PackFault> {
    let len = decompress_len(block).map_err(|_| PackFault::Garbage)?;
    if len / EXPANSION_MAX > block.len() {
        return Err(PackFault::Garbage);
    }
    let at = out.len();
    if len > bytes_max.saturating_sub(at) {
        return Err(PackFault::TooLarge);
    }
    out.resize(at + len, 0);
    Decoder::new().decompress(block, &mut out[at..]).map(drop).map_err(|_| PackFault::Garbage)
}
