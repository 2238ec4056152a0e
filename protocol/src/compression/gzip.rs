//! Gzip: one member per batch, at the library's default level.

use std::io::{Read, Write};

use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;

use super::PackFault;

/// Appends the member to `out`. Returns false on failure, in which case the appended bytes are invalid.
pub(super) fn pack(records: &[u8], out: &mut Vec<u8>) -> bool {
    let mut encoder = GzEncoder::new(out, flate2::Compression::default());
    encoder.write_all(records).is_ok() && encoder.finish().is_ok()
}

/// Appends the decompressed member to `out`, up to a total of `bytes_max`.
pub(super) fn unpack(member: &[u8], out: &mut Vec<u8>, bytes_max: usize) -> Result<(), PackFault> {
    let mut decoder = GzDecoder::new(member);
    let room = bytes_max.saturating_sub(out.len()) as u64;
    decoder.by_ref().take(room + 1).read_to_end(out).map_err(|_| PackFault::Garbage)?;
    if out.len() > bytes_max {
        return Err(PackFault::TooLarge);
    }
    if decoder.into_inner().is_empty() { Ok(()) } else { Err(PackFault::Garbage) }
}
