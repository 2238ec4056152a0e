//! Reads a partition from its log start offset to its end, and folds the records into a state machine.

use corelog_base::codec::DecodeError;
use corelog_base::limits::RECEIVE_BYTES;
use corelog_coordinator::journal::decode_batch;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_protocol::batch::BatchView;
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_step::Cx;

use super::host::StateMachine;
use super::reader::{Found, Reader};

/// Maximum number of reads in one step. Reads from the log's cache complete immediately, so without this limit a long
/// replay would hold up the shard.
const READS_PER_STEP: usize = 4;

/// A replay in progress.
#[derive(Debug)]
pub struct Replay {
    partition: PartitionId,
    read_owner: ReadOwner,
    pub reader: Reader,
    so_far: Replayed,
    /// Set if a record has an unknown format. The replay then never completes, because no guarantee would be safe if
    /// the host served requests without that record.
    has_failed: bool,
}

/// The result of a replay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replayed {
    /// The offset after the last replayed record.
    pub end: Offset,
    pub bytes: usize,
    /// Records were skipped because no replica can read them.
    pub has_missing_range: bool,
}

impl Replay {
    pub fn new(partition: PartitionId, read_owner: ReadOwner) -> Self {
        let (reader, so_far) = Default::default();
        Self { partition, read_owner, reader, so_far, has_failed: false }
    }

    /// Applies the completed read, and starts the next one. Returns the result when the end is reached.
    pub fn advance<M: StateMachine>(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        machine: &mut M,
    ) -> Option<Replayed> {
        for _ in 0..READS_PER_STEP {
            if let Some(found) = self.reader.take() {
                self.on_found(cx, machine, found);
            }
            let bounds = lane.log().partition(self.partition)?;
            if self.has_failed || !self.reader.is_free(cx.now.monotonic) {
                return None;
            }
            if self.so_far.end < bounds.log_start {
                // The log start offset has moved past the replay position. Start over, because the skipped records may
                // have contained deletions of state that is already loaded.
                self.so_far = Replayed { end: bounds.log_start, ..Replayed::default() };
                *machine = M::default();
            }
            if self.so_far.end >= bounds.next_offset {
                return Some(Replayed { end: bounds.next_offset, ..self.so_far });
            }
            let from = self.so_far.end;
            self.reader.start(cx, lane, self.read_owner, self.partition, from, RECEIVE_BYTES);
        }
        None
    }

    pub fn applied_bytes(&self) -> usize {
        self.so_far.bytes
    }

    fn on_found<M: StateMachine>(&mut self, cx: &Cx<'_>, machine: &mut M, found: Found) {
        let (state, partition) = (M::NAME, self.partition.0);
        match found {
            Found::Entries { bytes, .. } => {
                self.has_failed = self.apply(cx, machine, &bytes).is_err();
                if self.has_failed {
                    tracing::error!(
                        state,
                        partition,
                        offset = self.so_far.end.0,
                        "a state record has an unknown format: upgrade this broker"
                    );
                }
            }
            Found::Extent { .. } => unreachable!("a replay reads whole entries"),
            Found::Lost(offsets) => {
                tracing::error!(
                    state,
                    partition,
                    ?offsets,
                    "state records are lost: applications may process records twice"
                );
                (self.so_far.end, self.so_far.has_missing_range) = (offsets.end, true);
            }
        }
    }

    fn apply<M: StateMachine>(
        &mut self,
        cx: &Cx<'_>,
        machine: &mut M,
        entries: &[u8],
    ) -> Result<(), DecodeError> {
        self.so_far.bytes += entries.len();
        for entry in Entries::new(entries) {
            let (header, body) = entry.map_err(|_| DecodeError)?;
            let batch = BatchView::parse(body).map_err(|_| DecodeError)?;
            // The log start offset may be in the middle of the first batch.
            let skipped = self.so_far.end.0.saturating_sub(header.base_offset.0) as usize;
            for decoded in decode_batch(&batch).skip(skipped) {
                let (name, record) = decoded?;
                machine.replay(cx, name, record);
            }
            self.so_far.end = header.next_offset();
        }
        Ok(())
    }
}
