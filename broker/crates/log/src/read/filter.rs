//! The batch filter extracts the wanted batches from the blocks that a [`Plan`] lists. The blocks arrive in file order.
//! If nearly all their bytes are wanted, large batches stay in the read buffers. Otherwise they are copied, so that a reply
//! does not pin other partitions' bytes.
//!
//! The filter never diagnoses damage. It stops at the first byte that disagrees with the index, and keeps the batches
//! it has verified. If that leaves a partition without batches, the partition is read by the cursor, which needs no
//! index.

use std::collections::VecDeque;

use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::limits::{BLOCK_BYTES, FRAME_BYTES_HARD};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{LaneId, Lsn, Offset, PartitionId};

use super::cursor::{FilePart, READ_BYTES_MAX};
use super::extent::BatchPosition;
use super::plan::{Plan, Run, Want};
use crate::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use crate::format::{blocks, is_possible};

/// Buffer space for a partition's batches is reserved in steps of at most this size, until the plan's estimate is
/// reached.
const ROOM_STEP_BYTES: usize = 64 << 10;
/// No further read buffer is kept once the buffers are this many times as large as the batches in them.
pub const SHARED_BYTES_PER_BYTE_MAX: usize = 2;

const HEADER: u64 = ENTRY_HEADER_BYTES as u64;
const _: () = assert!(WRITE_GROUP_HEADER_BYTES == ENTRY_HEADER_BYTES);

#[derive(Debug)]
pub struct BatchFilter {
    lane: LaneId,
    nonce: u64,
    /// File ranges that remain to be scanned. The first run's start position and LSN advance during the scan.
    runs: VecDeque<Run>,
    /// Partition of the most recently scanned entry. That entry ends where the first run now starts.
    previous: Option<PartitionId>,
    /// The last bytes of the previous part of the file, since a header may span two parts.
    carry: [u8; ENTRY_HEADER_BYTES],
    copy: Option<BatchCopy>,
    /// The batches found so far for each requested range, sorted by partition.
    found: Vec<Batches>,
    /// Number of partitions that still accept batches.
    open_count: usize,
    bytes: u32,
    bytes_max: u32,
    batch_count: u32,
    /// Whether batches stay in the read buffers.
    shares_buffers: bool,
    output: Output,
}

/// The batches found for one requested range.
#[derive(Debug)]
pub struct Batches {
    /// The requested range. It is narrowed to the offsets that the plan covers, and its start advances as batches are
    /// found.
    pub want: Want,
    /// Whole entries, in slots of the [`Output`].
    pub pieces: Vec<Piece>,
    pub bytes: u32,
    /// The entries' positions in the segment. Empty if the filter has several requested ranges.
    pub positions: Vec<BatchPosition>,
    /// Free space after the last piece. A partition's small batches are stored contiguously, because many pieces would
    /// slow down the socket.
    spare: Option<Piece>,
    /// The part of the plan's estimate for which no space has been reserved yet.
    unplaced_bytes: usize,
}

/// The buffer slots that hold the batches. This struct holds one reference to each slot.
#[derive(Debug, Default)]
pub struct Output {
    slots: Vec<Slot>,
    slot_bytes: usize,
    /// The latest read buffer among the slots.
    shared: Option<Slot>,
    /// Unused end of the latest slot for copies.
    free: Option<Piece>,
    /// How many more bytes are expected. This number determines the size of the next slot.
    expected_bytes: usize,
}

/// A batch whose body is being copied.
#[derive(Debug)]
struct BatchCopy {
    header: EntryHeader,
    /// Index in `BatchFilter::found`.
    at: usize,
    target: Piece,
    copied_bytes: usize,
}

/// Why the filter stopped processing a part of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Halt {
    NeedsNextPart,
    /// The read has reached its byte limit.
    Full,
    /// The plan is complete, or the file does not match it.
    Ended,
}

impl BatchFilter {
    /// Creates a filter for a plan. `wants` holds the plan's requested ranges, sorted by partition.
    pub fn new(
        lane: LaneId,
        nonce: u64,
        wants: &[Want],
        plan: Plan,
        bytes_max: u32,
        shares_buffers: bool,
    ) -> Self {
        let copied =
            |bytes: u64, max: u32| if shares_buffers { 0 } else { bytes.min(max.into()) as usize };
        let mut found = Vec::new();
        for ((want, end), planned_bytes) in wants.iter().zip(plan.ends).zip(plan.bytes_by_want) {
            let Some(end) = end else { continue };
            let want = Want { offsets: want.offsets.start..end, ..*want };
            let unplaced_bytes = copied(planned_bytes, want.bytes_max.min(bytes_max));
            found.push(Batches {
                want,
                pieces: Vec::new(),
                bytes: 0,
                positions: Vec::new(),
                spare: None,
                unplaced_bytes,
            });
        }

        let expected_bytes = copied(plan.wanted_bytes, bytes_max);
        Self {
            lane,
            nonce,
            runs: plan.runs,
            previous: None,
            carry: [0; ENTRY_HEADER_BYTES],
            copy: None,
            open_count: found.iter().filter(|batches| !batches.want.offsets.is_empty()).count(),
            found,
            bytes: 0,
            bytes_max,
            batch_count: 0,
            shares_buffers,
            output: Output { expected_bytes, ..Output::default() },
        }
    }

    pub fn shares_buffers(&self) -> bool {
        self.shares_buffers
    }

    /// The average size of the batches found, if there are any.
    pub fn batch_bytes(&self) -> Option<u32> {
        self.bytes.checked_div(self.batch_count)
    }

    /// Processes the next blocks of the plan.
    pub fn feed(&mut self, memory: &mut dyn Memory, part: FilePart) -> Halt {
        let halt = loop {
            if let Err(halt) =
                self.continue_copy(memory, part).and_then(|()| self.step(memory, part))
            {
                break halt;
            }
        };

        if let Some(last) = memory.bytes(part.slot)[..part.bytes as usize].last_chunk() {
            self.carry = *last;
        }
        if halt == Halt::Full {
            // If a partition is listed without batches, its index is assumed to be bad, and the cursor reads the
            // partition again. In this case, however, the read merely reached its limit before it got to those
            // partitions, so remove them from the list.
            self.found.retain(|batches| batches.bytes > 0);
        }
        halt
    }

    /// Handles the next header, or the end of a run.
    fn step(&mut self, memory: &mut dyn Memory, part: FilePart) -> Result<(), Halt> {
        let run = self.runs.front_mut().filter(|_| self.open_count > 0).ok_or(Halt::Ended)?;
        let position = run.bytes.start;
        if position + HEADER > run.bytes.end {
            // The run must end exactly here, and its last entry must belong to the partition that the index predicts
            // (`last`). Otherwise the index is wrong and a wanted batch may lie beyond the run. Continuing would skip
            // that batch, and its offsets would look as if they had been compacted.
            if position != run.bytes.end || run.last.is_none() || run.last != self.previous {
                return Err(Halt::Ended);
            }
            self.runs.pop_front();
            return Ok(());
        }
        if position + HEADER > part.position + part.bytes {
            return Err(Halt::NeedsNextPart);
        }

        let bytes = header_at(&self.carry, memory.bytes(part.slot), part.position, position)
            .ok_or(Halt::Ended)?;
        let is_next = |header: &EntryHeader| {
            header.lane == self.lane && header.lsn == run.first_lsn && is_possible(header)
        };
        let Some(header) = EntryHeader::decode(&bytes).ok().filter(is_next) else {
            self.previous = None;
            run.bytes.start =
                skip_between_write_groups(&bytes, self.nonce, position, run.first_lsn)?;
            return Ok(());
        };

        run.bytes.start += header.entry_bytes() as u64;
        run.first_lsn = header.next_lsn();
        self.previous = Some(header.partition);
        if run.bytes.start > run.bytes.end || header.body_len as usize > FRAME_BYTES_HARD {
            return Err(Halt::Ended);
        }

        if let Some(at) = self.choose(&header)? {
            if let [only] = &mut self.found[..] {
                only.positions.push(BatchPosition::new(&header, position));
            }
            if let Some(entry) = self.share(memory, part, position, header.entry_bytes()) {
                return self.accept(memory, at, &header, entry);
            }
            let target = self.found[at].place(memory, &mut self.output, header.entry_bytes());
            memory.bytes_mut(target.slot)[target.range()][..ENTRY_HEADER_BYTES]
                .copy_from_slice(&bytes);
            self.copy = Some(BatchCopy { header, at, target, copied_bytes: ENTRY_HEADER_BYTES });
        }
        Ok(())
    }

    /// Returns the index in `found` of the partition that wants this entry, or `None` if the entry is not wanted.
    fn choose(&mut self, header: &EntryHeader) -> Result<Option<usize>, Halt> {
        let at =
            self.found.binary_search_by_key(&header.partition, |batches| batches.want.partition);
        let (EntryKind::Batch, Ok(at)) = (header.kind, at) else { return Ok(None) };
        let Batches { want, bytes, .. } = &mut self.found[at];
        if want.offsets.is_empty() || header.next_offset() <= want.offsets.start {
            return Ok(None);
        }

        // Always take the first batch, regardless of its size. Otherwise a reader would never get past a batch that
        // exceeds the limit.
        let overflows = |taken: u32, max: u32| {
            taken > 0 && taken as usize + header.entry_bytes() > max as usize
        };
        let is_unexplained_jump = header.base_offset > want.offsets.start.max(want.compacted_end);
        // Stop collecting batches for this partition in three cases: there is a hole in the offsets that compaction
        // cannot explain, the batch is beyond the plan, or the partition has reached its byte limit. An empty range
        // marks the partition as done. The other partitions continue.
        if is_unexplained_jump
            || header.next_offset() > want.offsets.end
            || overflows(*bytes, want.bytes_max)
        {
            want.offsets.end = want.offsets.start;
            self.open_count -= 1;
            return Ok(None);
        }
        if overflows(self.bytes, self.bytes_max) { Err(Halt::Full) } else { Ok(Some(at)) }
    }

    /// Returns an entry as a piece of its read buffer, unless the entry has to be copied.
    fn share(
        &mut self,
        memory: &mut dyn Memory,
        part: FilePart,
        position: u64,
        bytes: usize,
    ) -> Option<Piece> {
        let start = position.checked_sub(part.position)?;
        if !self.shares_buffers || start + bytes as u64 > part.bytes {
            return None;
        }

        if self.output.shared != Some(part.slot) {
            // The plan only estimates what is wanted, so check that the earlier buffers were worth keeping.
            if self.output.slot_bytes > SHARED_BYTES_PER_BYTE_MAX * self.bytes as usize {
                return None;
            }
            memory.retain(part.slot);
            self.output.add(memory, part.slot);
            self.output.shared = Some(part.slot);
        }
        Some(Piece::new(part.slot, start as usize, bytes))
    }

    /// Copies the current batch's bytes from this part, and accepts the batch once it is complete.
    fn continue_copy(&mut self, memory: &mut dyn Memory, part: FilePart) -> Result<(), Halt> {
        let (Some(copy), Some(run)) = (&mut self.copy, self.runs.front()) else { return Ok(()) };
        let missing_bytes = copy.target.len as usize - copy.copied_bytes;
        let position = run.bytes.start - missing_bytes as u64;
        let start = position.checked_sub(part.position).ok_or(Halt::Ended)?;

        let (source, target) = memory.pair(part.slot, copy.target.slot);
        let source = source.get(start as usize..part.bytes as usize).ok_or(Halt::Ended)?;
        let entry = &mut target[copy.target.range()];
        let len = missing_bytes.min(source.len());
        entry[copy.copied_bytes..][..len].copy_from_slice(&source[..len]);
        copy.copied_bytes += len;
        if len < missing_bytes {
            return Err(Halt::NeedsNextPart);
        }

        let BatchCopy { header, at, target, .. } = *copy;
        self.copy = None;
        self.accept(memory, at, &header, target)
    }

    /// Verifies an entry, and adds it to the batches at this index of `found`.
    fn accept(
        &mut self,
        memory: &mut dyn Memory,
        at: usize,
        header: &EntryHeader,
        entry: Piece,
    ) -> Result<(), Halt> {
        // No checksum covers the padding, and readers expect zeros there.
        let (body, padding) =
            memory.piece_mut(entry)[ENTRY_HEADER_BYTES..].split_at_mut(header.body_len as usize);
        header.check_body(body).map_err(|_| Halt::Ended)?;
        padding.fill(0);

        let batches = &mut self.found[at];
        push_joined(&mut batches.pieces, entry);
        batches.bytes += entry.len;
        batches.want.offsets.start = header.next_offset();
        self.open_count -= usize::from(batches.want.offsets.is_empty());
        self.bytes += entry.len;
        self.batch_count += 1;
        Ok(())
    }

    /// Returns the batches by partition, and their slots. A partition listed without batches must be read by the
    /// cursor.
    pub fn finish(self) -> (Vec<Batches>, Output) {
        (self.found, self.output)
    }
}

impl Output {
    pub fn slot_bytes(&self) -> usize {
        self.slot_bytes
    }

    fn add(&mut self, memory: &dyn Memory, slot: Slot) {
        self.slots.push(slot);
        self.slot_bytes += memory.capacity(slot);
    }

    /// Allocates a contiguous piece of at least `bytes`, and up to `wished_bytes` if the slot has space.
    fn take(&mut self, memory: &mut dyn Memory, bytes: usize, wished_bytes: usize) -> Piece {
        let free = self.free.filter(|free| free.len as usize >= bytes).unwrap_or_else(|| {
            let slot = memory.allocate(self.expected_bytes.min(READ_BYTES_MAX as usize).max(bytes));
            self.add(memory, slot);
            Piece::new(slot, 0, memory.capacity(slot))
        });

        let len = wished_bytes.clamp(bytes, free.len as usize) as u32;
        self.free = Some(Piece { start: free.start + len, len: free.len - len, ..free });
        self.expected_bytes = self.expected_bytes.saturating_sub(len as usize);
        Piece { len, ..free }
    }

    pub fn release(self, memory: &mut dyn Memory) {
        for slot in self.slots {
            memory.release(slot);
        }
    }
}

/// Returns the header bytes at `position`. The header may start in the previous part of the file, whose last bytes are
/// in `carry`.
fn header_at(
    carry: &[u8],
    part: &[u8],
    part_position: u64,
    position: u64,
) -> Option<[u8; ENTRY_HEADER_BYTES]> {
    if let Some(start) = position.checked_sub(part_position) {
        return part.get(start as usize..)?.first_chunk().copied();
    }

    let mut bytes = [0; ENTRY_HEADER_BYTES];
    let (before, within) = bytes.split_at_mut_checked((part_position - position) as usize)?;
    before.copy_from_slice(carry.get(within.len()..)?);
    within.copy_from_slice(part.get(..within.len())?);
    Some(bytes)
}

/// Skips a write group's trailing padding or the next write group's header, and returns the new position. A damaged
/// entry is skipped like padding. The damage is then detected at the next write group, which does not start with the
/// expected LSN.
fn skip_between_write_groups(
    bytes: &[u8],
    nonce: u64,
    position: u64,
    next_lsn: Lsn,
) -> Result<u64, Halt> {
    if position < blocks(position) {
        return Ok(blocks(position));
    }

    let write_group = WriteGroupHeader::decode(bytes).ok_or(Halt::Ended)?;
    let is_next = write_group.nonce == nonce
        && write_group.position == position
        && write_group.first_lsn == next_lsn;
    if is_next { Ok(position + HEADER) } else { Err(Halt::Ended) }
}

fn push_joined(pieces: &mut Vec<Piece>, next: Piece) {
    match pieces.last_mut() {
        Some(last) if last.slot == next.slot && last.start + last.len == next.start => {
            last.len += next.len
        }
        _ => pieces.push(next),
    }
}

impl Batches {
    /// Allocates space for this partition's next batch.
    fn place(&mut self, memory: &mut dyn Memory, output: &mut Output, bytes: usize) -> Piece {
        let room = self.spare.filter(|spare| spare.len as usize >= bytes).unwrap_or_else(|| {
            // Reserve space incrementally, since the estimate may be too high or too low.
            let further_bytes = match self.unplaced_bytes {
                0 => self.bytes as usize / 16,
                estimate => estimate.min(ROOM_STEP_BYTES),
            };
            let wished_bytes = if bytes < BLOCK_BYTES { further_bytes } else { bytes };
            let room = output.take(memory, bytes, wished_bytes);
            self.unplaced_bytes = self.unplaced_bytes.saturating_sub(room.len as usize);
            room
        });

        let len = bytes as u32;
        self.spare = Some(Piece { start: room.start + len, len: room.len - len, ..room });
        Piece { len, ..room }
    }

    /// The offset after the last batch.
    #[expect(clippy::misnamed_getters, reason = "the offsets that are still wanted start there")]
    pub fn end(&self) -> Offset {
        self.want.offsets.start
    }
}
