//! Frames, the unit of communication: a fixed header, a control part, and a payload.
//!
//! ```text
//! ┌──────────────┬───────────┬──────────────┬───────────┐
//! │ header, 32 B │  control  │ zeros to 8 B │  payload  │
//! └──────────────┴───────────┴──────────────┴───────────┘
//! ```
//! The header has its own checksum, so that its lengths are used only if they arrived intact. Its layout is the same in
//! all versions: a frame of an unknown version or kind can be skipped.

use std::fmt;
use std::ops::Range;

use crate::checksum::crc32c;
use crate::layout::{pad8, put, u16_at, u32_at, u64_at};
pub use crate::message::kinds::FrameKind;

/// Length of a frame header.
pub const FRAME_HEADER_BYTES: usize = 32;

/// The first four bytes of a frame: `CLF1` when read in order.
pub const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"CLF1");

/// The version of frames that this crate writes and reads.
pub const FRAME_VERSION: u8 = 1;

impl FrameKind {
    /// All kinds, ordered by number.
    pub const ALL: &'static [Self] = &{
        let mut all = [Self::Hello; Self::COUNT];
        let mut found = 0;
        let mut number = 0;
        while found < Self::COUNT {
            number += 1;
            if let Some(kind) = Self::from_wire(number) {
                all[found] = kind;
                found += 1;
            }
        }
        all
    };

    /// Whether this kind is only sent between brokers.
    pub const fn is_between_brokers(self) -> bool {
        self.to_wire() >= Self::PeerHello.to_wire()
    }

    /// Number of the kind on the wire.
    pub const fn to_wire(self) -> u8 {
        self as u8
    }
}

impl fmt::Display for FrameKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The fixed-size part at the start of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameHeader {
    /// Type of the frame.
    pub kind: FrameKind,
    /// Length of the control part without its padding, in bytes.
    pub control_len: u32,
    /// Length of the payload in bytes.
    pub payload_len: u32,
    /// Chosen by the sender of a request, and echoed in the response.
    pub correlation: u64,
    /// CRC32C of the control part, without its padding.
    pub control_crc: u32,
}

/// A frame whose header is valid, but whose version, kind or flags are unknown to this crate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnsupportedFrame {
    /// Version from the header.
    pub version: u8,
    /// Kind from the header.
    pub kind: u8,
    /// Flags from the header.
    pub flags: u16,
    /// Correlation id, to be echoed in the response.
    pub correlation: u64,
    /// Number of bytes to skip after the frame's header. At most the frame size cap.
    pub skip_bytes: u64,
}

/// Why bytes are not a valid frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum FrameError {
    /// Fewer bytes than needed: read more.
    #[error("{have} of {need} frame bytes")]
    Incomplete { have: usize, need: u64 },
    /// The header is damaged, or the reader has lost the frame boundaries. Close the connection.
    #[error("frame header checksum does not match")]
    HeaderCrc,
    /// A header with a valid checksum but the wrong magic number. Close the connection.
    #[error("not a Corelog frame")]
    Magic,
    /// Unknown version, kind or flags: respond with `Unsupported`, and skip the frame.
    #[error("frame version {}, kind {}, flags {:#x} is not known", .0.version, .0.kind, .0.flags)]
    Unsupported(UnsupportedFrame),
    /// Control and payload together exceed the cap. Respond, then close the connection.
    #[error("frame of kind {kind} has {bytes} bytes, above the cap of {cap}")]
    TooLarge { kind: u8, correlation: u64, bytes: u64, cap: u32 },
    /// The control part is damaged, or its padding is not zero. Close the connection.
    #[error("frame control checksum does not match")]
    ControlCrc { correlation: u64 },
}

impl FrameHeader {
    /// Builds the header of a frame with this control part.
    ///
    /// # Panics
    /// If `control` or the payload is 4 GiB or larger. No caller builds such frames.
    #[inline]
    pub fn new(kind: FrameKind, correlation: u64, control: &[u8], payload_len: usize) -> Self {
        let narrow = |len: usize| u32::try_from(len).expect("frames are far below 4 GiB");
        Self {
            kind,
            control_len: narrow(control.len()),
            payload_len: narrow(payload_len),
            correlation,
            control_crc: crc32c(control),
        }
    }

    /// Returns the encoded header.
    #[inline]
    pub fn encode(&self) -> [u8; FRAME_HEADER_BYTES] {
        let mut bytes = [0; FRAME_HEADER_BYTES];
        put(&mut bytes, 0, FRAME_MAGIC.to_le_bytes());
        bytes[4] = FRAME_VERSION;
        bytes[5] = self.kind.to_wire();
        put(&mut bytes, 8, self.control_len.to_le_bytes());
        put(&mut bytes, 12, self.payload_len.to_le_bytes());
        put(&mut bytes, 16, self.correlation.to_le_bytes());
        put(&mut bytes, 24, self.control_crc.to_le_bytes());
        let crc = crc32c(&bytes[..28]);
        put(&mut bytes, 28, crc.to_le_bytes());
        bytes
    }

    /// Reads a header from the start of `bytes`. Control and payload together may be at most `cap` bytes.
    ///
    /// The checks run in this order: length, checksum, magic, cap, version, kind, flags. This way, no field is used
    /// before the checksum has been verified, and frames that can be skipped are reported as such.
    #[inline]
    pub fn decode(bytes: &[u8], cap: u32) -> Result<Self, FrameError> {
        let Some(bytes) = bytes.first_chunk::<FRAME_HEADER_BYTES>() else {
            let need = FRAME_HEADER_BYTES as u64;
            return Err(FrameError::Incomplete { have: bytes.len(), need });
        };
        if u32_at(bytes, 28) != crc32c(&bytes[..28]) {
            return Err(FrameError::HeaderCrc);
        }
        if u32_at(bytes, 0) != FRAME_MAGIC {
            return Err(FrameError::Magic);
        }
        let (version, kind, flags) = (bytes[4], bytes[5], u16_at(bytes, 6));
        let (control_len, payload_len) = (u32_at(bytes, 8), u32_at(bytes, 12));
        let correlation = u64_at(bytes, 16);

        let body_bytes = u64::from(control_len) + u64::from(payload_len);
        if body_bytes > u64::from(cap) {
            return Err(FrameError::TooLarge { kind, correlation, bytes: body_bytes, cap });
        }
        match FrameKind::from_wire(kind) {
            Some(kind) if version == FRAME_VERSION && flags == 0 => Ok(Self {
                kind,
                control_len,
                payload_len,
                correlation,
                control_crc: u32_at(bytes, 24),
            }),
            _ => Err(FrameError::Unsupported(UnsupportedFrame {
                version,
                kind,
                flags,
                correlation,
                skip_bytes: u64::from(control_len).next_multiple_of(8) + u64::from(payload_len),
            })),
        }
    }

    /// Range of the control part, counted from the start of the frame.
    #[inline]
    pub const fn control_range(&self) -> Range<usize> {
        FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + self.control_len as usize
    }

    /// Range of the payload, counted from the start of the frame.
    #[inline]
    pub const fn payload_range(&self) -> Range<usize> {
        let start = FRAME_HEADER_BYTES + pad8(self.control_len as usize);
        start..start + self.payload_len as usize
    }

    /// Length of the whole frame in bytes.
    #[inline]
    pub const fn frame_bytes(&self) -> usize {
        self.payload_range().end
    }

    /// Returns the control part of the frame at the start of `frame`. Verifies the control part's checksum, and checks
    /// that its padding is zero. The payload need not have arrived.
    #[inline]
    pub fn control<'a>(&self, frame: &'a [u8]) -> Result<&'a [u8], FrameError> {
        let control = self.control_range();
        let padding = control.end..self.payload_range().start;
        let (Some(control), Some(padding)) = (frame.get(control), frame.get(padding.clone()))
        else {
            let need = padding.end as u64;
            return Err(FrameError::Incomplete { have: frame.len(), need });
        };
        if crc32c(control) != self.control_crc || padding.iter().any(|&byte| byte != 0) {
            return Err(FrameError::ControlCrc { correlation: self.correlation });
        }
        Ok(control)
    }

    /// Returns the payload of the frame at the start of `frame`. The payload has its own checksum, which is not checked
    /// here.
    #[inline]
    pub fn payload<'a>(&self, frame: &'a [u8]) -> Result<&'a [u8], FrameError> {
        let range = self.payload_range();
        let need = range.end as u64;
        frame.get(range).ok_or(FrameError::Incomplete { have: frame.len(), need })
    }
}
