//! Splits one direction of a connection into frames, so that checks do not depend on the shard or the client.

use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader};

#[derive(Debug, Default)]
pub struct Wiretap {
    buffer: Vec<u8>,
    /// Where the next frame starts in the buffer.
    start: usize,
    /// Bytes of an unknown frame still to be skipped.
    skip: usize,
    /// Whether the stream can no longer be parsed.
    lost: bool,
}

impl Wiretap {
    /// Creates a wiretap that ignores the first `skip` bytes, which are not frames.
    pub fn behind(skip: usize) -> Self {
        Self { skip, ..Self::default() }
    }

    pub fn feed(&mut self, bytes: &[u8]) {
        if self.lost {
            return;
        }
        if self.start > 0 {
            self.buffer.drain(..self.start);
            self.start = 0;
        }
        let skipped = self.skip.min(bytes.len());
        self.skip -= skipped;
        self.buffer.extend_from_slice(&bytes[skipped..]);
    }

    /// Returns the next complete frame: its header and all of its bytes.
    pub fn frame(&mut self) -> Option<(FrameHeader, &[u8])> {
        loop {
            if self.lost {
                return None;
            }
            let rest = &self.buffer[self.start..];
            match FrameHeader::decode(rest, u32::MAX) {
                Ok(header) if rest.len() >= header.frame_bytes() => {
                    let start = self.start;
                    self.start += header.frame_bytes();
                    return Some((header, &self.buffer[start..self.start]));
                }
                Ok(_) | Err(FrameError::Incomplete { .. }) => return None,
                Err(FrameError::Unsupported(frame)) => {
                    let whole = FRAME_HEADER_BYTES + frame.skip_bytes as usize;
                    let here = whole.min(rest.len());
                    self.skip = whole - here;
                    self.start += here;
                    if self.skip > 0 {
                        return None;
                    }
                }
                Err(_) => self.lost = true,
            }
        }
    }

    /// The header of the frame that has only partly arrived.
    pub fn partial(&self) -> Option<FrameHeader> {
        FrameHeader::decode(self.buffer.get(self.start..)?, u32::MAX).ok()
    }

    /// Whether the stream contained bytes that are not frames.
    pub fn is_lost(&self) -> bool {
        self.lost
    }
}
