//! Replays the state partition of a partition's queues.

use corelog_base::codec::DecodeError;
use corelog_coordinator::queue::{Journal, Replay};
use corelog_protocol::batch::BatchView;
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::Cx;
use crate::hosted::reader::{Found, READ_BYTES_MAX, Reader};
use crate::lanes::lane::Lane;

#[derive(Debug, Default)]
pub struct Load {
    pub replay: Replay,
    next: Offset,
    bytes: usize,
    has_gaps: bool,
    /// A record has an unknown format. Serving without it could break every promise.
    has_failed: bool,
}

impl Load {
    /// Applies the last read, and starts the next one. Returns the journal when the replay is complete.
    pub fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        reader: &mut Reader,
        partition: PartitionId,
    ) -> Option<Journal> {
        match reader.take() {
            Some(Found::Entries { bytes, .. }) => {
                self.has_failed = self.apply(&bytes).is_err();
                if self.has_failed {
                    tracing::error!(%partition, offset = self.next.0, "queue state has an unknown format: upgrade this broker");
                }
            }
            Some(Found::Lost(offsets)) => {
                tracing::error!(%partition, ?offsets, "queue state is lost: finished records may be delivered again");
                cx.counters.queue_losses += 1;
                (self.next, self.has_gaps) = (offsets.end, true);
            }
            None => {}
        }
        let bounds = lane.log.partition(partition.queue_state())?;
        if self.has_failed || !reader.is_free(cx.now.monotonic) {
            return None;
        }
        if self.next < bounds.log_start {
            // The log start has overtaken the replay, and the skipped records may have removed state that is loaded.
            *self = Self { next: bounds.log_start, ..Self::default() };
        }
        if self.next < bounds.next_offset {
            reader.start(cx, lane, partition.queue_state(), self.next, READ_BYTES_MAX);
            return None;
        }
        cx.counters.queue_loads += 1;
        let mut journal = Journal::default();
        journal.start_at(bounds.next_offset);
        // After a loss a snapshot is due at once, so that the next replay begins behind the gap.
        journal.log_bytes = if self.has_gaps { usize::MAX / 2 } else { self.bytes };
        Some(journal)
    }

    fn apply(&mut self, bytes: &[u8]) -> Result<(), DecodeError> {
        self.bytes += bytes.len();
        for entry in Entries::new(bytes) {
            let (header, body) = entry.map_err(|_| DecodeError)?;
            let skipped = self.next.0.saturating_sub(header.base_offset.0) as usize;
            self.replay.apply(&BatchView::parse(body).map_err(|_| DecodeError)?, skipped)?;
            self.next = header.next_offset();
        }
        Ok(())
    }
}
