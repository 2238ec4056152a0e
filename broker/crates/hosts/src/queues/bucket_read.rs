//! Reads a queue's records that exist only in the bucket. This read runs alongside the disk reads.
//!
//! As long as the bucket responds, the delivery order is unaffected. If a read takes too long or keeps failing, the
//! queue continues with the records on disk (I29). The read is retried until it succeeds.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_coordinator::queue::WantedRead;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_log::Requester;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_step::Cx;

use crate::reader::Reader;

/// A bucket read counts as slow after this time. A first read needs about ten sequential requests, each taking tens of
/// milliseconds.
const SLOW_AFTER: Nanos = Nanos::from_secs(1);

#[derive(Debug)]
pub struct BucketRead {
    wanted: WantedRead,
    begun_at: Monotonic,
    reader: Reader,
    /// The worker that began the read, and pays for it. The read continues even if that worker disconnects. Otherwise,
    /// a worker that opens a new connection for each fetch would never receive an evicted job, and would never learn
    /// that the bucket is slow.
    payer: Requester,
}

impl BucketRead {
    pub fn new(wanted: WantedRead, requester: &Requester, now: Monotonic) -> Self {
        Self { wanted, begun_at: now, reader: Reader::Idle, payer: requester.detached() }
    }

    pub fn offset(&self) -> Offset {
        self.wanted.from
    }

    pub fn is_slow(&self, now: Monotonic) -> bool {
        self.begun_at + SLOW_AFTER <= now
    }

    /// Polls the log, unless it was polled just now. Once the result is available, returns a reader that holds it.
    pub fn poll(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        partition: PartitionId,
    ) -> Option<Reader> {
        if self.reader.is_free(cx.now.monotonic) {
            let WantedRead { from, bytes, .. } = self.wanted;
            lane.read_for(self.payer.clone(), |lane| {
                self.reader.start(cx, lane, ReadOwner::Queues(partition), partition, from, bytes);
            });
        }
        let is_waiting = matches!(self.reader, Reader::Paused { .. });
        (!is_waiting).then(|| std::mem::take(&mut self.reader))
    }

    pub fn next_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        self.reader.next_deadline(now)
    }
}
