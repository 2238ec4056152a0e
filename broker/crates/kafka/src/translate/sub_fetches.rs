//! Fills up the response for a lagging consumer.
//!
//! One native fetch returns only a few MiB, to keep its step short, but a distant consumer needs much more per round
//! trip. So additional sub-fetches collect in-memory batches until the response reaches the client's limits. These
//! sub-fetches include only the partitions that have more data, so idle shards cost nothing. A final sub-fetch makes
//! the logs load the data for the next response.

use std::collections::BTreeMap;

use corelog_api::SubFetchKind;
use corelog_base::io::memory::Piece;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::FetchPartition;

use super::fetch::{Found, SubFetch, not_negative, read};
use crate::Broker;
use crate::message::FetchRequest;

/// No sub-fetch starts once the response has this many batches, because a single step queues them all on the socket
/// (I25).
const BATCHES_MAX: usize = 40_000;

/// A response as filled by the sub-fetches so far.
struct Filling {
    /// The partitions that have more records, in request order.
    behind: Vec<Behind>,
    bytes: usize,
    bytes_max: usize,
    batch_count: usize,
}

struct Behind {
    /// The partition as it will appear in the client's next request.
    next: FetchPartition,
    /// Bytes that the partition may add to this response.
    room: usize,
}

/// Adds more batches to the results of the first sub-fetch. `held_bytes` is the translation's heap usage so far.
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
    while let Some(sub_fetch) = filling.next_sub_fetch(broker) {
        let count_before = filling.batch_count;
        filling.add(found, read(broker, request, sub_fetch).await);

        // The response keeps only the list of batches from each sub-fetch, so release the rest of the memory.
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
        SubFetch { kind: SubFetchKind::Ahead, ..SubFetch::first(request, partitions, 0) },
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

    /// Accounts for a partition's result from one sub-fetch. Returns false if it adds no records to the response.
    fn admit(&mut self, behind: &mut Behind, found: &Found) -> bool {
        // The next request will hit the error or the empty batches again in its first sub-fetch.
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

        // Count the entry headers too, as the native fetch does. Otherwise the partition would always appear to have
        // some space left, and each sub-fetch would be followed by another.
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

    /// Plans the next sub-fetch. Returns `None` if the response is complete.
    fn next_sub_fetch(&self, broker: &Broker) -> Option<SubFetch> {
        // A client might never read its response, and the response would then stay in memory. So let the response grow
        // only while it is no larger than the memory that remains for the account's other clients.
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
        Some(SubFetch {
            kind: SubFetchKind::Further,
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
