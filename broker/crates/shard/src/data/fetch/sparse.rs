//! Copies a reply whose few bytes are scattered over many of the tail cache's buffers.
//!
//! A reply pins its buffers until the client has read it, but the client's account pays only for the reply's bytes. A
//! stalled consumer of a quiet partition could otherwise pin gigabytes of its neighbours' records.

use corelog_api::Payload;
use corelog_base::io::memory::{Memory, Piece};

/// A reply may pin this many times its size, and `PINNED_BYTES_FREE` more.
const PINNED_RATIO_MAX: usize = 16;
const PINNED_BYTES_FREE: usize = 2 << 20;

/// Returns the payload for these pieces, which have `bytes` in all.
pub(super) fn payload_of(memory: &mut dyn Memory, pieces: Vec<Piece>, bytes: usize) -> Payload {
    // A buffer is counted once for each partition that uses it. Copying then also joins many small pieces.
    let runs = pieces.chunk_by(|piece, next| piece.slot == next.slot);
    let pinned_bytes: usize = runs.map(|run| memory.capacity(run[0].slot)).sum();

    let payload = Payload::Pooled(pieces);
    if pinned_bytes <= PINNED_RATIO_MAX * bytes + PINNED_BYTES_FREE {
        return payload;
    }
    Payload::Pooled(Payload::Copied(payload.into_bytes(memory)).into_pieces(memory))
}
