//! Fills the response of a consumer that is behind.
//!
//! One fetch of the broker returns a few MiB, which keeps its step short. A distant consumer needs much more for each round
//! trip. So further *rounds* take the batches that are in memory, until the client's limits are reached. They name only the
//! partitions that have more, so idle shards cost nothing. A last round lets the logs load the next response.

use std::collections::BTreeMap;

use corelog_api::FetchRound;
use corelog_base::io::memory::Piece;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::FetchPartition;

use super::fetch::{Found, Round, not_negative, read};
use crate::Broker;
use crate::message::FetchRequest;

/// No round begins once a response has so many batches. One step queues them all for the socket (I25).
const BATCHES_MAX: usize = 40_000;

/// A response, as far as the rounds have filled it.
struct Filling {
    /// The partitions that have further records, in the order of the request.
    behind: Vec<Behind>,
    bytes: usize,
    bytes_max: usize,
    batch_count: usize,
}

struct Behind {
    /// The partition as the client's next request will name it.
    next: FetchPartition,
    /// Bytes that the partition may add to this response.
    room: usize,
}

/// Adds further batches to the results of a first round. `held_bytes`: the heap bytes of the translation so far.
pub(super) async fn fill_response(
    broker: &Broker,
    request: &FetchRequest,
    partitions: &[FetchPartition],
    found: &mut BTreeMap<PartitionId, Found>,
    held_bytes: usize,
) {
    let mut filling = Filling::new(request, partitions, found);
    if filling.batch_count == 0 || filling.behind.is_empty() {
        return;
    }

    let held_bytes = held_bytes + size_of_val(&filling.behind[..]);
    while let Some(round) = filling.next_round(broker) {
        let count_before = filling.batch_count;
        filling.add(found, read(broker, request, round).await);

        // The response keeps only the list of a round's batches.
        broker.hold_only(held_bytes + filling.batch_count * size_of::<Piece>());
        filling.keep_unfinished(request, found);
        if filling.batch_count == count_before {
            break;
        }
    }

    let partitions = filling.behind.iter().map(|behind| behind.next).collect();
    read(
        broker,
        request,
        Round { kind: FetchRound::Ahead, ..Round::first(request, partitions, 0) },
    )
    .await;
}

impl Filling {
    fn new(
        request: &FetchRequest,
        partitions: &[FetchPartition],
        found: &BTreeMap<PartitionId, Found>,
    ) -> Self {
        let bytes_max = not_negative(request.max_bytes) as usize;
        let mut filling = Self { behind: Vec::new(), bytes: 0, bytes_max, batch_count: 0 };
        for &next in partitions {
            let Some(found) = found.get(&next.partition) else { continue };
            let mut behind = Behind { next, room: next.bytes_max as usize };
            filling.admit(&mut behind, found);
            if behind.next.offset < found.readable_end(request) {
                filling.behind.push(behind);
            }
        }
        filling
    }

    /// Counts a partition's result of one round. Returns false if it adds no records to the response.
    fn admit(&mut self, behind: &mut Behind, found: &Found) -> bool {
        // The next request meets the error or the empty batches again, in its first round.
        if found.result.error.is_some() || found.end_of_empty_batches().is_some() {
            behind.room = 0;
            return false;
        }
        let (Some(end), Some(last)) = (found.end, found.batches.last()) else { return false };

        // Only the very first batch of a response may exceed the limits.
        let bytes: usize = found.batches.iter().map(|batch| batch.len as usize).sum();
        if self.bytes > 0 && (bytes > behind.room || self.bytes + bytes > self.bytes_max) {
            behind.room = 0;
            return false;
        }
        self.bytes += bytes;
        self.batch_count += found.batches.len();
        behind.next.offset = end;

        // The broker counts the headers of its entries too. Without them, each round would leave room for one more.
        let room = behind.room.saturating_sub(found.result.bytes as usize);
        behind.room = if room >= last.len as usize { room } else { 0 };
        true
    }

    fn keep_unfinished(&mut self, request: &FetchRequest, found: &BTreeMap<PartitionId, Found>) {
        self.behind.retain(|behind| {
            let found = found.get(&behind.next.partition);
            found.is_some_and(|found| behind.next.offset < found.readable_end(request))
        });
    }

    /// `None` if the response is complete.
    fn next_round(&self, broker: &Broker) -> Option<Round> {
        // A client may never read its response. So that leaves at least as much room to the other clients of its account.
        let account_room = broker.room_bytes().saturating_sub(self.bytes) / 2;
        let room = self.bytes_max.saturating_sub(self.bytes).min(account_room);
        let average_batch_bytes = self.bytes.checked_div(self.batch_count)?;
        if room < average_batch_bytes
            || self.batch_count >= BATCHES_MAX
            || broker.fetch_throttle_ms() > 0
        {
            return None;
        }

        let open = self.behind.iter().filter(|behind| behind.room > 0);
        let partitions =
            open.map(|behind| FetchPartition { bytes_max: behind.room as u32, ..behind.next });
        Some(Round {
            kind: FetchRound::Further,
            partitions: partitions.collect(),
            bytes_max: room as u32,
            wait_max_ms: 0,
        })
    }

    fn add(
        &mut self,
        found: &mut BTreeMap<PartitionId, Found>,
        mut further: BTreeMap<PartitionId, Found>,
    ) {
        let mut all_behind = std::mem::take(&mut self.behind);
        for behind in &mut all_behind {
            let partition = behind.next.partition;
            if let Some(further) = further.remove(&partition)
                && let Some(earlier) = found.get_mut(&partition)
                && self.admit(behind, &further)
            {
                earlier.append(further);
            }
        }
        self.behind = all_behind;
    }
}
