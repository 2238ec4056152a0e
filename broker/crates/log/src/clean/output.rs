//! Lays out a rewritten segment: the surviving entries in large write groups, gap entries for the LSNs between them,
//! and the index. This module does not deal with files.

use std::collections::VecDeque;

use corelog_base::io::memory::{Memory, Slot};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::{EntryHeader, EntryKind, GAP_BODY, GAP_LSNS_MAX, LOCAL_PARTITION};
use corelog_protocol::ids::{LaneId, Lsn, Offset};

use crate::format::checkpoint;
use crate::format::checkpoint::CheckpointImage;
use crate::format::footer::SegmentIndex;
use crate::state::epochs::Epochs;
use crate::state::partitions::Partitions;
use crate::step::Body;
use crate::store::segment::{ActiveSegment, Indexed};
use crate::write::write_group::OpenWriteGroup;

/// Size of the write groups in a rewritten segment, in bytes. A producer's write may have to wait while one such group
/// is written, which takes 0.2 ms at 1.3 GB/s.
const WRITE_GROUP_BYTES: usize = 256 << 10;

/// Blocks waiting to be written. They hold a reference to their buffer pool slot.
#[derive(Clone, Copy, Debug)]
pub struct Blocks {
    pub position: u64,
    pub slot: Slot,
    pub len: u32,
}

#[derive(Debug)]
pub struct Output {
    lane: LaneId,
    segment: ActiveSegment,
    /// The partitions with batches in this segment.
    partitions: Partitions,
    /// Epochs of the log up to the end of this segment.
    epochs: Epochs,
    /// The LSN after the last entry so far.
    next: Lsn,
    open: Option<OpenWriteGroup>,
    pub ready: VecDeque<Blocks>,
}

impl Output {
    /// Starts the segment with a checkpoint that contains only epochs. All other state is in a later lane checkpoint.
    pub fn new(
        memory: &mut dyn Memory,
        lane: LaneId,
        segment: ActiveSegment,
        epochs: Epochs,
    ) -> Self {
        let next = segment.first_lsn;
        let before = epochs.below(next);
        let body =
            checkpoint::encode(&CheckpointImage { epochs: before.images(), ..Default::default() });
        let header = EntryHeader {
            kind: EntryKind::Checkpoint,
            partition: LOCAL_PARTITION,
            body_len: body.len() as u32,
            body_crc: crc32c(&body[4..]),
            base_offset: Offset(0),
            ..EntryHeader::gap(lane, before.last(), next..next)
        };

        let mut output = Self {
            lane,
            segment,
            partitions: Partitions::default(),
            epochs,
            next,
            open: None,
            ready: VecDeque::new(),
        };
        output.put(memory, &header, Body::Bytes(&body));
        output
    }

    pub fn lane(&self) -> LaneId {
        self.lane
    }

    /// Adds a surviving entry, preceded by gaps for any omitted entries.
    pub fn push(&mut self, memory: &mut dyn Memory, header: &EntryHeader, body: Body<'_>) {
        self.put_gaps(memory, header.lsn);
        self.put(memory, header, body);
    }

    /// Writes gap entries for the omitted LSNs below `end`. Each epoch gets its own gap, so that a follower learns the
    /// complete epoch list.
    fn put_gaps(&mut self, memory: &mut dyn Memory, end: Lsn) {
        assert!(self.next <= end);
        while self.next < end {
            let epoch = self.epochs.of(self.next).expect("a run begins in a known epoch");
            let epoch_end = self.epochs.next_start(self.next);
            let end = end.min(epoch_end.unwrap_or(end)).min(self.next.advance(GAP_LSNS_MAX));
            self.put(
                memory,
                &EntryHeader::gap(self.lane, epoch, self.next..end),
                Body::Bytes(&GAP_BODY),
            );
        }
    }

    fn put(&mut self, memory: &mut dyn Memory, header: &EntryHeader, body: Body<'_>) {
        let bytes = header.entry_bytes();
        let is_full = |group: &OpenWriteGroup| {
            group.len + bytes > WRITE_GROUP_BYTES || !group.has_room_for(bytes)
        };
        if self.open.as_ref().is_some_and(is_full) {
            self.close_write_group(memory);
        }

        let ActiveSegment { write_groups, position, .. } = self.segment;
        let open =
            || OpenWriteGroup::open(memory, write_groups, position, header.lsn, bytes, Vec::new());
        let group = self.open.get_or_insert_with(open);
        group.make_room(memory, bytes);
        // The read has verified the body already.
        group.copy_body(memory, body, true).expect("a body begins with its checksum");
        let start = group.push(memory, header);

        self.next = header.next_lsn();
        self.segment.note(header);
        if header.kind == EntryKind::Batch {
            let at = self.partitions.ensure_at(header.partition);
            self.segment.index(
                at,
                &mut self.partitions.list[at as usize],
                Indexed::of(header, group.body(memory, header, start), position + start as u64),
            );
        }
    }

    fn close_write_group(&mut self, memory: &mut dyn Memory) {
        let Some(group) = self.open.take() else { return };
        group.finish(memory, &group.header(self.segment.nonce, group.number, group.first_lsn));
        let len = group.disk_bytes() as u32;
        self.ready.push_back(Blocks { position: group.position, slot: group.slot, len });
        self.segment.position += u64::from(len);
        self.segment.write_groups += 1;
    }

    /// Ends the segment at this LSN and returns its index, without partition states.
    pub fn finish(&mut self, memory: &mut dyn Memory, end: Lsn) -> SegmentIndex {
        self.put_gaps(memory, end);
        self.close_write_group(memory);
        SegmentIndex {
            states: Vec::new(),
            ..self.segment.build_index(&self.partitions, &self.epochs, end)
        }
    }

    pub fn drop_ready(&mut self, memory: &mut dyn Memory) {
        self.ready.drain(..).for_each(|blocks| memory.release(blocks.slot));
    }

    pub fn release(&mut self, memory: &mut dyn Memory) {
        self.close_write_group(memory);
        self.drop_ready(memory);
    }
}
