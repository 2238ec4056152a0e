//! Reads a partition for the broker itself, one read at a time. Waits for the repair of corrupt entries.

use std::ops::Range;

use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_log::{Read, ReadId};
use corelog_protocol::ids::{Offset, PartitionId};

use crate::Cx;
use crate::lanes::lane::{Lane, ReadOwner};

pub const READ_BYTES_MAX: usize = 256 << 10;
const READ_BYTES_MIN: usize = 16 << 10;
/// Pause after a read that the log could not serve.
const PAUSE: Nanos = Nanos::from_millis(20);
const REPAIR_PAUSE: Nanos = Nanos::from_millis(200);

#[derive(Debug, Default)]
pub enum Reader {
    #[default]
    Idle,
    Reading {
        from: Offset,
        id: ReadId,
    },
    Done(Found),
    /// The read has met a corrupt entry, and the shard does not know that yet.
    Damaged,
    Paused {
        until: Monotonic,
    },
}

#[derive(Debug)]
pub enum Found {
    /// Whole entries. Compaction has removed the offsets from `from` on that they skip.
    Entries { from: Offset, bytes: Vec<u8> },
    /// No replica can read these offsets.
    Lost(Range<Offset>),
}

impl Reader {
    pub fn is_free(&mut self, now: Monotonic) -> bool {
        if matches!(*self, Self::Paused { until } if until <= now) {
            *self = Self::Idle;
        }
        matches!(self, Self::Idle)
    }

    pub fn start(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        partition: PartitionId,
        from: Offset,
        bytes: usize,
    ) {
        let (mut pieces, bytes) = (Vec::new(), bytes.clamp(READ_BYTES_MIN, READ_BYTES_MAX) as u32);
        let read = match cx.can_hold(2 * READ_BYTES_MAX) {
            true => lane.log.read(&mut cx.io(), (partition, 0), from, bytes, &mut pieces),
            false => Read::Busy,
        };
        if let Read::Waiting(id) = read {
            lane.reads.insert(id, ReadOwner::Queues(partition.without_queue_state()));
        }
        *self = Self::after(cx, lane, from, read, &pieces);
        pieces.into_iter().for_each(|piece| cx.memory.release(piece.slot));
    }

    /// A read from the disk is complete. It may be that of an earlier leadership.
    pub fn on_read(
        &mut self,
        cx: &Cx<'_>,
        lane: &Lane,
        done: ReadId,
        read: Read,
        pieces: &[Piece],
    ) {
        if let Self::Reading { from, id } = *self
            && id == done
        {
            *self = Self::after(cx, lane, from, read, pieces);
        }
    }

    fn after(cx: &Cx<'_>, lane: &Lane, from: Offset, read: Read, pieces: &[Piece]) -> Self {
        match read {
            Read::Ready { bytes: 1.. } => {
                let bytes =
                    pieces.iter().map(|it| cx.memory.piece(*it)).collect::<Vec<_>>().concat();
                Self::Done(Found::Entries { from, bytes })
            }
            Read::Waiting(id) => Self::Reading { from, id },
            Read::Corrupt { .. } if lane.is_replicated() => Self::Damaged,
            Read::Corrupt { to, .. } | Read::MarkedLost { to, .. } => {
                Self::Done(Found::Lost(from..to.max(from.next())))
            }
            _ => Self::Paused { until: cx.now.monotonic + PAUSE },
        }
    }

    pub fn take(&mut self) -> Option<Found> {
        match std::mem::take(self) {
            Self::Done(found) => return Some(found),
            other => *self = other,
        }
        None
    }

    /// Returns whether a read has met a corrupt entry since the last call.
    pub fn take_damage(&mut self, now: Monotonic) -> bool {
        let is_damaged = matches!(self, Self::Damaged);
        if is_damaged {
            *self = Self::Paused { until: now + REPAIR_PAUSE };
        }
        is_damaged
    }

    /// When the reader's owner has to run again.
    pub fn next_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        match *self {
            Self::Done(_) => Some(now),
            Self::Paused { until } if until > now => Some(until),
            _ => None,
        }
    }

    pub fn bytes(&self) -> usize {
        match self {
            Self::Done(Found::Entries { bytes, .. }) => bytes.len(),
            _ => 0,
        }
    }
}
