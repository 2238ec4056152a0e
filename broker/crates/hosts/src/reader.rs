//! Reads a partition on the broker's own behalf, one read at a time. Waits for the repair of corrupt entries.

use std::ops::Range;

use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_coordinator::queue::Extent;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_log::{Read, ReadId};
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_step::Cx;

/// Backoff after a read that the log could not serve.
const PAUSE: Nanos = Nanos::from_millis(20);
/// Backoff before rereading a corrupt entry.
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
    ReadingExtent {
        from: Offset,
        position: u32,
        id: ReadId,
    },
    Done(Found),
    /// The read hit a corrupt entry, and the shard has not been notified yet.
    Damaged,
    Paused {
        until: Monotonic,
    },
}

#[derive(Debug)]
pub enum Found {
    /// Whole entries, each with one item in `notes`. If the entries skip any offsets at or after `from`, compaction has
    /// removed those offsets.
    Entries { from: Offset, bytes: Vec<u8>, notes: Vec<EntryNote> },
    /// The result of `Reader::start_extent`. It has no bytes if the read failed.
    Extent { from: Offset, extent: Extent },
    /// No replica can read these offsets.
    Lost(Range<Offset>),
}

/// The information that the log had about a batch at the time of the read. The log may forget it afterwards.
#[derive(Clone, Copy, Debug)]
pub struct EntryNote {
    pub is_aborted: bool,
    /// Position of the entry in its segment.
    pub position: Option<u32>,
}

impl Reader {
    /// Whether a read may be started. Also clears a backoff that has elapsed.
    pub fn is_free(&mut self, now: Monotonic) -> bool {
        if matches!(*self, Self::Paused { until } if until <= now) {
            *self = Self::Idle;
        }
        matches!(self, Self::Idle)
    }

    /// Reads about `bytes` bytes, starting at an offset. `owner` must route the completed read to [`Self::on_read`].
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
        let read = lane.fall_back_to_bucket(partition, read);
        *self = Self::after(cx, lane, partition, from, read, &pieces);
        cx.memory.release_all(pieces);
    }

    /// Returns a reader for these positions in the segment that contains the offset `from`. Used by the queues. Returns
    /// `None` if the log would not read that offset from disk.
    pub(crate) fn start_extent(
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        partition: PartitionId,
        from: Offset,
        positions: Range<u32>,
    ) -> Option<Self> {
        let position = positions.start;
        Some(match lane.log_mut().read_extent(&mut cx.io(), partition, from, positions)? {
            Read::Waiting(id) => {
                lane.await_read(id, ReadOwner::Queues(partition));
                Self::ReadingExtent { from, position, id }
            }
            Read::Busy => Self::Paused { until: cx.now.monotonic + PAUSE },
            _ => Self::Done(Found::Extent { from, extent: Extent { position, bytes: Vec::new() } }),
        })
    }

    /// Backs off briefly before the next read.
    pub fn pause(&mut self, now: Monotonic) {
        *self = Self::Paused { until: now + PAUSE };
    }

    /// Whether this reader is waiting for this read of the partition's batches.
    pub fn awaits(&self, wanted: PartitionId, read: ReadId) -> bool {
        matches!(*self, Self::Reading { partition, id, .. } if partition == wanted && id == read)
    }

    /// Called when a disk read completes. The read may belong to an earlier leadership.
    pub fn on_read(
        &mut self,
        cx: &Cx<'_>,
        lane: &Lane,
        done: ReadId,
        read: Read,
        pieces: &[Piece],
    ) {
        match *self {
            Self::Reading { partition, from, id } if id == done => {
                *self = Self::after(cx, lane, partition, from, read, pieces);
            }
            Self::ReadingExtent { from, position, id } if id == done => {
                let extent = Extent { position, bytes: joined(cx, pieces) };
                *self = Self::Done(Found::Extent { from, extent });
            }
            _ => {}
        }
    }

    /// Returns the reader's state after the log has responded to a read.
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
                let bytes = joined(cx, pieces);
                let log = lane.log();
                let notes = Entries::new(&bytes)
                    .map_while(Result::ok)
                    .map(|(entry, body)| EntryNote {
                        is_aborted: log.aborted_range(partition, entry.base_offset, body).is_some(),
                        position: log.position_of(partition, entry.base_offset),
                    })
                    .collect();
                Self::Done(Found::Entries { from, bytes, notes })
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

    /// Returns whether a read has hit a corrupt entry since the last call.
    pub fn take_damage(&mut self, now: Monotonic) -> bool {
        let is_damaged = matches!(self, Self::Damaged);
        if is_damaged {
            *self = Self::Paused { until: now + REPAIR_PAUSE };
        }
        is_damaged
    }

    /// The time at which the reader's owner has to run again.
    pub fn next_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        match *self {
            Self::Done(_) => Some(now),
            Self::Paused { until } if until > now => Some(until),
            _ => None,
        }
    }

    /// Heap bytes of a result that has not been collected yet.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Done(Found::Entries { bytes, .. }) => bytes.len(),
            Self::Done(Found::Extent { extent, .. }) => extent.bytes.len(),
            _ => 0,
        }
    }
}

fn joined(cx: &Cx<'_>, pieces: &[Piece]) -> Vec<u8> {
    pieces.iter().map(|piece| cx.memory.piece(*piece)).collect::<Vec<_>>().concat()
}
