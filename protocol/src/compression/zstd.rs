//! Zstandard: one frame per batch, at the library's default level.

use std::fmt;

use zstd::bulk::Compressor;
use zstd::stream::raw::{DParameter, Decoder, InBuffer, Operation, OutBuffer};
use zstd::zstd_safe::get_frame_content_size;

use super::PackFault;

/// Compression level 3, the library's default. Higher levels are much slower and barely shrink a 256 KiB batch further.
const LEVEL: i32 = zstd::DEFAULT_COMPRESSION_LEVEL;

/// Maximum window size in bytes, as a base-2 logarithm. A limit is needed because the library allocates whatever window
/// a frame declares. 2^24 bytes is 16 MiB, the maximum size of a whole batch.
const WINDOW_LOG_MAX: u32 = 24;

/// The window descriptor of a frame's header for that size (RFC 8878, section 3.1.1.1.2).
const WINDOW_DESCRIPTOR_MAX: u8 = (WINDOW_LOG_MAX as u8 - 10) << 3;
const MAGIC: [u8; 4] = 0xFD2F_B528_u32.to_le_bytes();
/// The flag of a frame that has no window descriptor.
const SINGLE_SEGMENT: u8 = 0x20;

/// Minimum growth of the output buffer.
const CHUNK_BYTES: usize = 64 << 10;

/// The library's contexts, created on first use. The compression context takes about 1 MiB, and the decompression
/// context takes 160 KiB plus a window.
#[derive(Default)]
pub(super) struct Zstd {
    compressor: Option<Compressor<'static>>,
    decoder: Option<Decoder<'static>>,
}

impl Zstd {
    /// Appends the frame to `out` if it is smaller than the records. Returns whether it was appended.
    pub(super) fn pack(&mut self, records: &[u8], out: &mut Vec<u8>) -> bool {
        if self.compressor.is_none() {
            self.compressor = Compressor::new(LEVEL).ok();
        }
        let Some(compressor) = &mut self.compressor else { return false };
        let at = out.len();
        out.resize(at + records.len(), 0);
        let Some(room) = out.get_mut(at..) else { return false };
        match compressor.compress_to_buffer(records, room) {
            Ok(bytes) => {
                out.truncate(at + bytes);
                true
            }
            // The output did not fit, so the frame would not be smaller than the records.
            Err(_) => false,
        }
    }

    /// Appends the decompressed frame to `out`, up to a total of `bytes_max`.
    pub(super) fn unpack(
        &mut self,
        frame: &[u8],
        out: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Result<(), PackFault> {
        if let Ok(Some(bytes)) = get_frame_content_size(frame)
            && bytes > bytes_max as u64
        {
            return Err(PackFault::TooLarge);
        }
        let decoder = self.decoder()?;
        decoder.reinit().map_err(|_| PackFault::Garbage)?;
        let mut input = InBuffer::around(frame);

        // Java's levels 20 to 22 declare a window of up to 128 MiB, even for five bytes. No match can reach further back
        // than the output is long, so the decoder gets a header with a window that it accepts.
        if let Some(&[a, b, c, d, flags, window]) = frame.first_chunk()
            && [a, b, c, d] == MAGIC
            && flags & SINGLE_SEGMENT == 0
        {
            let header = [a, b, c, d, flags, window.min(WINDOW_DESCRIPTOR_MAX)];
            decoder.run_on_buffers(&header, &mut []).map_err(|_| PackFault::Garbage)?;
            input.set_pos(header.len());
        }
        loop {
            out.reserve(CHUNK_BYTES);
            let before = (input.pos(), out.len());
            let mut output = OutBuffer::around_pos(out, before.1);
            let left = decoder.run(&mut input, &mut output).map_err(|_| PackFault::Garbage)?;
            if out.len() > bytes_max {
                return Err(PackFault::TooLarge);
            }
            if left == 0 {
                // The frame is complete. No bytes may follow it.
                let is_all = input.pos() == frame.len();
                return if is_all { Ok(()) } else { Err(PackFault::Garbage) };
            }
            if before == (input.pos(), out.len()) {
                // No progress: the frame is truncated.
                return Err(PackFault::Garbage);
            }
        }
    }

    fn decoder(&mut self) -> Result<&mut Decoder<'static>, PackFault> {
        if self.decoder.is_none() {
            let mut decoder = Decoder::new().map_err(|_| PackFault::Garbage)?;
            let window = DParameter::WindowLogMax(WINDOW_LOG_MAX);
            decoder.set_parameter(window).map_err(|_| PackFault::Garbage)?;
            self.decoder = Some(decoder);
        }
        self.decoder.as_mut().ok_or(PackFault::Garbage)
    }
}

/// Counts the blocks of a frame by their headers (RFC 8878, section 3.1.1), up to `count_max`.
pub(super) fn block_count(frame: &[u8], count_max: u64) -> u64 {
    let descriptor = usize::from(frame.get(4).copied().unwrap_or_default());
    let is_single_segment = descriptor & usize::from(SINGLE_SEGMENT) != 0;
    let window_bytes = usize::from(!is_single_segment);
    let dictionary_bytes = [0, 1, 2, 4][descriptor & 3];
    let size_bytes = [usize::from(is_single_segment), 2, 4, 8][descriptor >> 6];

    let mut position = 5 + window_bytes + dictionary_bytes + size_bytes;
    let mut count = 0;
    while count < count_max
        && let Some(&[low, middle, high]) = frame.get(position..position + 3)
    {
        let header = u32::from_le_bytes([low, middle, high, 0]) as usize;
        let repeats_one_byte = (header >> 1) & 3 == 1;
        position += 3 + if repeats_one_byte { 1 } else { header >> 3 };
        count += 1;
    }
    count
}

impl fmt::Debug for Zstd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Zstd").finish_non_exhaustive()
    }
}
