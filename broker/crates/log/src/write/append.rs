//! The append path. An entry gets its LSN and offset, and its body is copied into the open write group. The write
//! group is then written, and is durable once an fsync has covered it and all earlier write groups.
//!
//! In steady state, appends and write groups allocate nothing, because slots come from the pool and lists are reused.

use corelog_base::invariant;
use corelog_base::io::memory::Memory;
use corelog_base::limits::BODY_BYTES_HARD;
use corelog_protocol::batch::BatchFlags;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::{
    ENTRY_BODY_BYTES_MIN, EntryHeader, EntryKind, LOCAL_PARTITION, entry_bytes,
};
use corelog_protocol::ids::{Epoch, Offset, PartitionId};

use super::Appender;
use super::cache::PartitionEnd;
use crate::format::epoch_start;
use crate::format::producers::KnownBatch;
use crate::state::cached_batches::CachedEntry;
use crate::state::is_replayed_to_shard;
use crate::state::replica::{Uncommitted, WAKES_ALL};
use crate::step::{AppendError, Appended, Body, Io, NO_PARTITION, NewEntry};
use crate::store::reserve::ReserveAccess;
use crate::store::segment::Indexed;

/// An entry to append. It has no LSN or offset yet.
#[derive(Clone, Copy, Debug)]
pub struct EntrySpec<'a> {
    pub kind: EntryKind,
    pub partition: PartitionId,
    /// A hint for the partition's index in the list.
    pub partition_at: u32,
    pub record_count: u32,
    pub body: Body<'a>,
    pub crc_checked: bool,
    /// How much of the disk reserve the entry may use. `append_entry` raises this for batches that hold group or queue
    /// state.
    pub access: ReserveAccess,
    /// Upper bound on the append time, in ms since the Unix epoch. A batch from another lane keeps its time this way.
    pub append_time_max: i64,
}

impl<'a> EntrySpec<'a> {
    /// An entry that the log writes by itself.
    pub fn own(kind: EntryKind, partition: PartitionId, body: &'a [u8]) -> Self {
        Self {
            kind,
            partition,
            partition_at: 0,
            record_count: 0,
            body: Body::Bytes(body),
            crc_checked: true,
            access: ReserveAccess::All,
            append_time_max: i64::MAX,
        }
    }

    #[inline]
    fn of_shard(entry: &NewEntry<'a>) -> Self {
        let NewEntry { partition, partition_at, record_count, body, crc_checked, .. } = *entry;
        let Some(kind) = EntryKind::from_wire(entry.kind) else {
            unreachable!("the shard writes kinds that it can read");
        };
        assert_eq!(kind == EntryKind::Batch, record_count > 0, "records come in batches");
        assert_ne!(partition, LOCAL_PARTITION);

        let access = ReserveAccess::None;
        Self {
            kind,
            partition,
            partition_at,
            record_count,
            body,
            crc_checked,
            access,
            append_time_max: i64::MAX,
        }
    }
}

impl Appender<'_> {
    /// Appends an entry from the shard, and records its producer.
    #[inline]
    pub fn append(
        &mut self,
        io: &mut Io<'_>,
        entry: &NewEntry<'_>,
    ) -> Result<Appended, AppendError> {
        let appended = self.append_entry(io, EntrySpec::of_shard(entry))?;

        if let Some(group) = self.writer.open_mut() {
            group.set_linger(entry.awaited, io.now.monotonic + self.common.config.linger);
        }
        if let Some(producer) = &entry.producer {
            let Appended { lsn, base_offset, epoch, append_time, .. } = appended;
            let known = KnownBatch::new(producer, lsn, base_offset, epoch, append_time);
            self.producers.record(producer, known, &self.tail.transactions);
        }
        Ok(appended)
    }

    /// Assigns an entry its LSN, offset and time, and copies it into the open write group.
    pub fn append_entry(
        &mut self,
        io: &mut Io<'_>,
        entry: EntrySpec<'_>,
    ) -> Result<Appended, AppendError> {
        let EntrySpec { kind, partition, record_count, body, .. } = entry;
        let body_len = body.len();
        let bytes_max = self.common.config.body_bytes_max;
        // Only the log's own entries, such as checkpoints, have `ReserveAccess::All`. They are
        // exempt from the size limit.
        if body_len > bytes_max as usize && entry.access != ReserveAccess::All {
            // A batch is limited by its topic's setting, which the shard has already checked.
            let bytes_max =
                if kind == EntryKind::Batch { BODY_BYTES_HARD as u32 } else { bytes_max };
            if body_len > bytes_max as usize {
                return Err(AppendError::TooLarge { bytes_max });
            }
        }
        if body_len < ENTRY_BODY_BYTES_MIN {
            return Err(AppendError::CorruptBody);
        }

        let bytes = entry_bytes(body_len);
        let mut access = entry.access;
        let at = match kind {
            EntryKind::Batch => {
                let at = self.partitions.find_at(partition, entry.partition_at);
                let at = at.ok_or(AppendError::UnknownPartition)?;
                let partition = &self.partitions.list[at as usize];
                if partition.deleted {
                    return Err(AppendError::UnknownPartition);
                }
                // Group and queue state may use the disk reserve, until only the cleaner's part of the reserve is left.
                if partition.holds_state && !self.is_reserve_spent() {
                    access = ReserveAccess::State;
                }
                Some(at)
            }
            _ => None,
        };

        let mut bytes_expected = bytes;
        if access == ReserveAccess::State {
            // More state batches will follow this one, so ask for a segment that has space for them too.
            bytes_expected += self.segment_sizes().state_segment_bytes();
        }
        self.make_room(io, bytes, bytes_expected, access)?;
        let Some(group) = self.writer.open_mut() else { return Err(AppendError::Busy) };
        if group.make_room(io.memory, bytes) {
            self.common.counters.commits_regrown += 1;
        }

        // The body is verified during the copy, which is the last step that can reject the entry. A rejected entry
        // consumes neither an LSN nor an offset.
        let mut body_crc =
            group.copy_body(io.memory, body, entry.crc_checked).ok_or(AppendError::CorruptBody)?;

        // Local entries reuse the previous entry's time, because a follower's clock must not affect the lane's time.
        if kind != EntryKind::Padding && partition != LOCAL_PARTITION {
            self.tail.advance_time(io.now);
        }
        if let Body::Stamped(_) = body {
            body_crc = group.stamp_body(io.memory, body_len, self.tail.append_time);
        }

        let base_offset = at.map_or(Offset(0), |at| self.partitions.list[at as usize].next_offset);
        let header = EntryHeader {
            kind,
            body_len: body_len as u32,
            offsets: record_count,
            partition,
            body_crc,
            lsn: self.tail.next_lsn,
            epoch: self.tail.epoch,
            base_offset,
            append_time: self.tail.append_time.min(entry.append_time_max),
            lane: self.common.config.lane,
        };

        let start = group.push(io.memory, &header);
        self.tail.next_lsn = header.next_lsn();
        self.common.counters.entries_appended += 1;
        let needs_attestation = kind != EntryKind::Padding;
        self.writer.on_appended(self.common, io.now.monotonic, needs_attestation);
        self.register_entry(io.memory, &header, at, start);

        let EntryHeader { lsn, epoch, append_time, .. } = header;
        let partition_at = at.unwrap_or_default();
        Ok(Appended { lsn, partition_at, base_offset, epoch, append_time })
    }

    /// Registers an entry with the index, the tail cache and the entry's partition. The entry begins at `start` in the
    /// open write group. If the entry is a batch, `at` is the partition's index.
    pub fn register_entry(
        &mut self,
        memory: &dyn Memory,
        header: &EntryHeader,
        at: Option<u32>,
        start: usize,
    ) {
        let (Some(group), Some(active)) = (self.writer.open_mut(), self.segments.active_mut())
        else {
            unreachable!("an entry is in a write group, and that in a segment");
        };
        invariant!(
            header.next_lsn() == group.end_lsn(),
            "the entry is the last of its write group"
        );

        active.note(header);
        let body = group.body(memory, header, start);
        self.tail.transactions.on_entry(header, body);
        let Some(at) = at else {
            self.producers.on_entry(header, body, &self.tail.transactions);
            if is_replayed_to_shard(header) {
                active.replay_end = header.lsn.0 + 1;
            }
            return;
        };

        let partition = &mut self.partitions.list[at as usize];
        let bytes = header.entry_bytes();
        active.index(at, partition, Indexed::of(header, body, group.position + start as u64));
        let next = header.next_offset();
        partition.next_offset = next;
        partition.cached.push_back(CachedEntry {
            base: header.base_offset,
            next,
            write_group: group.number,
            start: start as u32,
            len: bytes as u32,
            time: header.append_time,
            is_lost: false,
        });
        self.partitions.add_bytes(at, bytes as u64);
        let is_state = self.partitions.list[at as usize].holds_state;
        group.partition_ends.push(PartitionEnd { at, next, is_state });

        if self.common.config.replicated {
            // A marker makes a whole transaction readable, so it must wake every waiting fetch, however small the
            // marker is.
            let bytes = if BatchFlags::of(body).is_control() { WAKES_ALL } else { bytes as u32 };
            let lsn = header.lsn;
            self.replica.on_batch_appended(Uncommitted { lsn, at, next, bytes });
        }
    }

    /// Writes a padding write group, which has no entries for readers. Only the durable end in its header matters.
    pub fn write_padding(&mut self, io: &mut Io<'_>) {
        let body = crc32c(&[]).to_be_bytes();
        let entry = EntrySpec::own(EntryKind::Padding, NO_PARTITION, &body);
        // Make only one attempt to write the padding. If there is no space, the next write group records the same
        // information.
        self.writer.cancel_padding();
        // A segment that was allocated from the disk reserve has only a few blocks. Spend a block on padding only if
        // the segment has batches, whose durability must be recorded.
        let has_batches = self.segments.active().is_some_and(|active| active.has_batches());
        let access =
            if has_batches { ReserveAccess::ActiveSegmentOnly } else { ReserveAccess::None };
        if self.append_entry(io, EntrySpec { access, ..entry }).is_ok() {
            self.common.counters.commits_idle_padding += 1;
            self.writer.cancel_padding_timer();
            if self.writer.has_room(&self.common.config) {
                self.write_write_group(io);
            }
        }
    }

    /// Appends an epoch start. Later appends belong to this epoch.
    pub fn append_epoch_start(
        &mut self,
        io: &mut Io<'_>,
        before: Epoch,
    ) -> Result<Appended, AppendError> {
        let time = self.tail.read_clock(io.now);
        let producers_max =
            self.producers.count_max_for(self.common.config.producers_max, time) as u32;
        let body = epoch_start::encode(producers_max, before);
        self.partitions.forget_ages();

        let entry = EntrySpec::own(EntryKind::EpochStart, NO_PARTITION, &body);
        let appended = self.append_entry(io, entry)?;
        self.tail.epochs.note(appended.epoch, appended.lsn);
        self.producers.set_count_max(producers_max);
        self.replica.become_leader();
        Ok(appended)
    }

    /// Writes the last entries before shutdown. Returns true once all of them are durable.
    pub fn write_rest(&mut self, io: &mut Io<'_>) -> bool {
        if self.writer.begun().is_some() && self.writer.has_room(&self.common.config) {
            self.write_write_group(io);
        }

        // A final, empty write group records that the entries before it were fsynced. Recovery then treats damage in
        // those entries as corruption rather than a torn write.
        if self.writer.is_idle() && self.writer.has_unattested() {
            self.write_padding(io);
        }
        self.writer.begun().is_none() && !self.writer.has_write_groups_in_flight()
    }
}
