//! Reads a partition for the broker itself, one read at a time. Waits for the repair of corrupt entries.

use std::ops::Range;

use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_log::{Read, ReadId};
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::Cx;
use crate::lanes::lane::{Lane, ReadOwner};

/// Pause after a read that the log could not serve.
const PAUSE: Nanos = Nanos::from_millis(20);
/// Pause before a corrupt entry is read again.
const REPAIR_PAUSE: Nanos = Nanos::from_millis(200);

#[derive(Debug, Default)]
pub enum Reader {
    #[default]
    Idle,
    Reading {
        partition: PartitionId,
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
    /// `aborted` has the first offsets of the batches that were aborted at the time of the read. The log may forget that.
    Entries { from: Offset, bytes: Vec<u8>, aborted: Vec<Offset> },
    /// No replica can read these offsets.
    Lost(Range<Offset>),
}

impl Reader {
    /// Whether a read may be started. Ends a pause that is over.
    pub fn is_free(&mut self, now: Monotonic) -> bool {
        if matches!(*self, Self::Paused { until } if until <= now) {
            *self = Self::Idle;
        }
        matches!(self, Self::Idle)
    }

    /// Reads about `bytes` from an offset on. `owner` must lead the completed read to [`Self::on_read`].
    pub fn start(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        owner: ReadOwner,
        partition: PartitionId,
        from: Offset,
        bytes: usize,
    ) {
        let mut pieces = Vec::new();
        let read =
            lane.log_mut().read(&mut cx.io(), (partition, 0), from, bytes as u32, &mut pieces);
        if let Read::Waiting(id) = read {
            lane.await_read(id, owner);
        }
        *self = Self::after(cx, lane, partition, from, read, &pieces);
        pieces.into_iter().for_each(|piece| cx.memory.release(piece.slot));
    }

    /// Starts no read for a moment.
    pub fn pause(&mut self, now: Monotonic) {
        *self = Self::Paused { until: now + PAUSE };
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
        if let Self::Reading { partition, from, id } = *self
            && id == done
        {
            *self = Self::after(cx, lane, partition, from, read, pieces);
        }
    }

    /// The state after the log has answered a read.
    fn after(
        cx: &Cx<'_>,
        lane: &Lane,
        partition: PartitionId,
        from: Offset,
        read: Read,
        pieces: &[Piece],
    ) -> Self {
        match read {
            Read::Ready { bytes: 1.. } => {
                let bytes =
                    pieces.iter().map(|piece| cx.memory.piece(*piece)).collect::<Vec<_>>().concat();
                let entries = Entries::new(&bytes).map_while(Result::ok);
                let aborted = entries
                    .filter(|(entry, body)| {
                        lane.log().aborted_range(partition, entry.base_offset, body).is_some()
                    })
                    .map(|(entry, _)| entry.base_offset)
                    .collect();
                Self::Done(Found::Entries { from, bytes, aborted })
            }
            Read::Waiting(id) => Self::Reading { partition, from, id },
            // Without another replica there is no repair to wait for.
            Read::Corrupt { .. } if lane.is_replicated() => Self::Damaged,
            Read::Corrupt { to, .. } | Read::MarkedLost { to, .. } => {
                Self::Done(Found::Lost(from..to.max(from.next())))
            }
            _ => Self::Paused { until: cx.now.monotonic + PAUSE },
        }
    }

    /// Takes the result of a completed read.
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

    /// Heap bytes of a result that is not taken yet.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Done(Found::Entries { bytes, .. }) => bytes.len(),
            _ => 0,
        }
    }
}
