//! LZ4: one frame per batch, with independent blocks. No checksums, since the batch has one.

use std::io::{BufRead, Write};

use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};

use super::PackFault;

/// Magic number of an LZ4 frame. It is required, which rules out the legacy format with its 8 MiB blocks.
const MAGIC: [u8; 4] = 0x184d_2204u32.to_le_bytes();

/// Appends the frame to `out`. Returns false on failure, in which case the appended bytes are invalid.
pub(super) fn pack(records: &[u8], out: &mut Vec<u8>) -> bool {
    // Use a single block if possible, because LZ4 finds matches up to 64 KiB back but not across blocks.
    let block = match records.len().div_ceil(64 << 10) {
        0..=1 => BlockSize::Max64KB,
        2..=4 => BlockSize::Max256KB,
        5..=16 => BlockSize::Max1MB,
        _ => BlockSize::Max4MB,
    };
    let frame = FrameInfo::new().block_size(block).block_mode(BlockMode::Independent);
    let mut encoder = FrameEncoder::with_frame_info(frame, out);
    encoder.write_all(records).is_ok() && encoder.finish().is_ok()
}

/// The block size that a frame declares. The decoder allocates a buffer of that size, however short the frame is.
pub(super) fn block_bytes(frame: &[u8]) -> u64 {
    let descriptor = frame.get(MAGIC.len() + 1).copied().unwrap_or_default();
    256 << (2 * ((descriptor >> 4) & 7))
}

/// Appends the decompressed frame to `out`, up to a total of `bytes_max`. The decoder holds two blocks of the size that
/// the frame declares (64 KiB to 4 MiB), and the window for back references.
pub(super) fn unpack(frame: &[u8], out: &mut Vec<u8>, bytes_max: usize) -> Result<(), PackFault> {
    if !frame.starts_with(&MAGIC) {
        return Err(PackFault::Garbage);
    }
    let mut decoder = FrameDecoder::new(frame);
    loop {
        let block = decoder.fill_buf().map_err(|_| PackFault::Garbage)?;
        if block.is_empty() {
            break;
        }
        if out.len() + block.len() > bytes_max {
            return Err(PackFault::TooLarge);
        }
        out.extend_from_slice(block);
        let bytes = block.len();
        decoder.consume(bytes);
    }
    // The decoder also stops at an empty block, so check that no bytes remain.
    if decoder.into_inner().is_empty() { Ok(()) } else { Err(PackFault::Garbage) }
}
