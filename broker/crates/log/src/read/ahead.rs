//! Cold reads for fetches: divides the partitions of a fetch among gathers, whose batches go to the shelf.
//!
//! A fetch first takes the batches that the shelf has. Then it names all its partitions that are behind in one
//! [`ColdFetch`]. If it has got nothing, their batches are read. If it continues a recent fetch, the batches of the next
//! one are read ahead. So the disk works while the consumer receives.

use std::collections::BTreeMap;

use corelog_base::io::memory::Piece;
use corelog_protocol::ids::{Offset, PartitionId};

use super::gather::{Gather, Receiver};
use super::place::{ReadableSegment, locate_want};
use super::plan::Want;
use super::{ReadContext, Reads, reads_max};
use crate::state::partitions::Partition;

/// Fetches that are read ahead for a consumer of a single partition. One alone would not keep the disk busy.
const DEPTH: u32 = 4;
/// Segments that are read for one fetch.
const SEGMENTS_MAX: usize = 8;
/// Free memory that a log needs to start a gather for a fetch.
const FREE_BYTES_MIN: usize = 32 << 10;

/// The partitions of one lane in which a fetch is behind.
#[derive(Debug)]
pub struct ColdFetch<'a> {
    /// In the order of the request.
    pub partitions: &'a [ColdPartition],
    /// The lane's share of the reply.
    pub bytes_max: u32,
    /// Memory that the shard can spare, in bytes.
    pub room: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct ColdPartition {
    pub partition: PartitionId,
    pub offset: Offset,
    pub bytes_max: u32,
    /// Bytes that the fetch has got already.
    pub found_bytes: u32,
}

/// The answer to [`crate::Log::prefetch`]. After all but `Idle`, [`crate::LogEvent::ReadRoom`] says when to look again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Prefetch {
    /// Waiting would bring no more batches.
    Idle,
    Started,
    /// Batches of the fetch are on their way.
    Reading,
    /// Other reads have to end first.
    Busy,
}

/// The wants of a fetch in one segment.
struct Group {
    segment: ReadableSegment,
    wants: Vec<Want>,
}

/// True if the batch with this offset is readable, but only from the disk.
pub fn is_cold(partition: &Partition, offset: Offset) -> bool {
    partition.cached.front().is_none_or(|oldest| offset < oldest.base)
        && (partition.disk_start()..partition.committed_end).contains(&offset)
}

impl Reads {
    /// See [`crate::Log::read_prefetched`]. `at`: index of the partition, which [`is_cold`] at `offset`.
    pub fn read_prefetched(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        at: u32,
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Option<u32> {
        let partition = &cx.partitions.list[at as usize];
        let bytes = self.shelf.serve(cx.io.memory, partition.id, offset, bytes_max, pieces);
        if bytes > 0 {
            cx.common.counters.reads_ahead_served += 1;
            return Some(bytes);
        }

        let needs_cursor = self.shelf.stock(partition.id, offset).needs_cursor;
        (!needs_cursor && locate_want(cx, partition, offset, bytes_max).is_ok()).then_some(0)
    }

    pub fn is_overdue(&self, partition: PartitionId) -> bool {
        self.shelf.is_overdue(partition)
    }

    /// See [`crate::Log::prefetch`].
    pub fn prefetch(&mut self, cx: &mut ReadContext<'_, '_>, fetch: &ColdFetch<'_>) -> Prefetch {
        let lacks_more = |cold: &&ColdPartition| cold.found_bytes <= cold.bytes_max / 2;
        let answer =
            if fetch.partitions.iter().filter(lacks_more).any(|cold| self.is_on_its_way(cold)) {
                Prefetch::Reading
            } else if fetch.partitions.iter().any(|cold| cold.found_bytes > 0) {
                Prefetch::Idle
            } else {
                // A gather may end at once, and must then announce that.
                self.has_refused = true;
                self.start_gathers(cx, fetch, 1, Receiver::Fetch)
            };
        self.has_refused |= answer != Prefetch::Idle;
        answer
    }

    /// See [`crate::Log::read_ahead`].
    pub fn read_ahead(&mut self, cx: &mut ReadContext<'_, '_>, fetch: &ColdFetch<'_>) {
        if fetch.partitions.iter().any(|cold| self.is_on_its_way(cold)) {
            return;
        }

        if fetch.partitions.iter().all(|cold| cold.found_bytes == 0) {
            // The fetch is answered without these partitions, and no read could be started for them.
            let lacks_all = |cold: &&ColdPartition| {
                self.shelf.stock(cold.partition, cold.offset).end == cold.offset
            };
            if let Some(first) = fetch.partitions.first().filter(lacks_all) {
                self.shelf.set_overdue(first.partition);
            }
        } else if fetch
            .partitions
            .iter()
            .any(|cold| self.shelf.is_continued_at(cold.partition, cold.offset))
        {
            let depth = if fetch.partitions.len() == 1 { DEPTH } else { 1 };
            self.start_gathers(cx, fetch, depth, Receiver::NextFetch);
        }
    }

    /// True if a gather reads the batches behind those on the shelf.
    fn is_on_its_way(&self, cold: &ColdPartition) -> bool {
        !self.gathers.is_empty() && {
            let end = self.shelf.stock(cold.partition, cold.offset).end;
            self.gathers.iter().any(|gather| gather.is_for_shelf(cold.partition, end))
        }
    }

    /// Reads so much that the shelf has the batches of `depth` such fetches.
    fn start_gathers(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        fetch: &ColdFetch<'_>,
        depth: u32,
        receiver: Receiver,
    ) -> Prefetch {
        let mut groups = BTreeMap::new();
        let mut first = None;
        let mut first_unserved = None;
        let mut missing_bytes = fetch.bytes_max.saturating_mul(depth);
        for cold in fetch.partitions {
            let stock = self.shelf.stock(cold.partition, cold.offset);
            missing_bytes = missing_bytes.saturating_sub(stock.unserved_bytes);
            let bytes_max =
                cold.bytes_max.saturating_mul(depth).saturating_sub(stock.unserved_bytes);
            if !stock.needs_cursor && bytes_max > cold.bytes_max / 2 {
                let sequence = join_group(cx, &mut groups, cold.partition, stock.end, bytes_max);
                first = first.or(sequence);
                first_unserved = first_unserved.or(sequence.filter(|_| cold.found_bytes == 0));
            }
        }
        let Some(first) = first_unserved.or(first).filter(|_| missing_bytes > 0) else {
            return Prefetch::Idle;
        };

        // The first partition without batches chooses the segment, so none starves. But partitions in the segment before
        // catch up first. Otherwise they would need the same blocks again, a little later.
        let before = cx.segments.sealed().iter().rev().find(|sealed| sealed.sequence < first);
        let from = before.map_or(first, |sealed| sealed.sequence);

        let mut answer = if self.count() == 0 { Prefetch::Idle } else { Prefetch::Busy };
        for _ in 0..SEGMENTS_MAX {
            let next = groups.range(from..).chain(&groups).map(|(sequence, _)| *sequence).next();
            let Some(Group { segment, wants }) = next.and_then(|sequence| groups.remove(&sequence))
            else {
                break;
            };

            let stored_bytes: u64 =
                wants.iter().map(|want| want.part_bytes.min(want.bytes_max.into())).sum();
            let wanted_bytes = stored_bytes.min(missing_bytes.into()) as u32;
            let Some(bytes_max) = self.find_memory(cx, fetch.room, wanted_bytes, receiver) else {
                break;
            };
            let Some(id) = self.admit(cx, segment) else { break };

            // A partition that ends in this segment before it has enough goes on in its next one.
            let mut expected_bytes = 0;
            for want in &wants {
                let bytes = want.bytes_of(&want.offsets).min(want.bytes_max.into()) as u32;
                expected_bytes = bytes.saturating_add(expected_bytes);
                if bytes < want.bytes_max && expected_bytes <= bytes_max {
                    join_group(
                        cx,
                        &mut groups,
                        want.partition,
                        want.offsets.end,
                        want.bytes_max - bytes,
                    );
                }
            }

            self.start_gather(cx, id, segment, wants, bytes_max, receiver);
            answer = Prefetch::Started;
            missing_bytes = missing_bytes.saturating_sub(expected_bytes);
            if missing_bytes == 0 || expected_bytes > bytes_max {
                break;
            }
        }
        answer
    }

    /// Returns how many of `wanted_bytes` a new gather may bring. `None` if there is no room for one.
    fn find_memory(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        room: usize,
        wanted_bytes: u32,
        receiver: Receiver,
    ) -> Option<u32> {
        // A quarter of the reads is left to followers, queues, replay and the cleaner.
        if 4 * self.count() >= 3 * reads_max(&cx.common.config) {
            return None;
        }

        // A gather needs memory for its blocks too, hence the factor of two.
        let reserved_bytes: usize = self.gathers.iter().map(Gather::reserved_bytes).sum();
        let limit = cx
            .common
            .config
            .read_bytes_max
            .min(room + self.shelf.memory_bytes())
            .saturating_sub(reserved_bytes);
        let needed_bytes = (2 * wanted_bytes as usize).max(FREE_BYTES_MIN);
        self.shelf.make_room(cx.io.memory, limit.saturating_sub(needed_bytes), false);

        // A smaller reply is better than the loss of another consumer's read-ahead, down to a quarter.
        let least_bytes = (needed_bytes.min(limit) / 4).max(FREE_BYTES_MIN);
        let has_place = self.shelf.make_room(
            cx.io.memory,
            limit.saturating_sub(least_bytes),
            receiver == Receiver::Fetch,
        );
        let free_bytes = limit.saturating_sub(self.shelf.memory_bytes());
        (has_place && free_bytes >= FREE_BYTES_MIN)
            .then(|| (wanted_bytes as usize).min(free_bytes / 2) as u32)
    }
}

/// Adds a partition to the group of the segment that has this offset, if that is cold. Returns the segment's sequence.
fn join_group(
    cx: &ReadContext<'_, '_>,
    groups: &mut BTreeMap<u64, Group>,
    partition: PartitionId,
    offset: Offset,
    bytes_max: u32,
) -> Option<u64> {
    let partition = cx.partitions.get(partition).filter(|partition| is_cold(partition, offset))?;
    let (segment, want) = locate_want(cx, partition, offset, bytes_max).ok()?;
    let group = groups.entry(segment.sequence).or_insert(Group { segment, wants: Vec::new() });
    group.wants.push(want);
    Some(segment.sequence)
}
