//! The log of a replica in a replicated lane (`LogConfig::replicated`). It differs from the log of a single-replica
//! lane in these ways:
//!
//! - After startup the log is **dormant**: it serves all entries up to the first missing range, and writes nothing.
//!   [`Log::readable_end`] and [`Log::acked_bound`] report where the log ends. Entries after the missing range are
//!   neither served nor truncated.
//! - [`Log::resume`] begins a new segment; [`Log::start_at`] does so after a truncation. The segment's header is the
//!   only durable record of three things: the truncation, the accepted epoch, and an upper bound on the acknowledged
//!   entries that this replica has lost and not yet copied again.
//! - A follower copies entries from its leader ([`Log::append_copy`]). A leader appends new entries, after
//!   [`Log::begin_epoch`].
//! - Durable and committed are independent: an entry may be durable here and not yet committed, or committed by other
//!   replicas and still only in memory here. [`Log::set_committed`] sets the commit index.
//!
//! The replica (`corelog_replica`) decides the epoch, the leader and the truncation point, following the rules in
//! `broker/testing/model/README.md`.

use corelog_base::io::memory::Piece;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, Lsn, PartitionId, Position};

use crate::Log;
use crate::format::{checkpoint, log_start};
use crate::step::{AppendError, Appended, CopyError, Io};

impl Log {
    /// Records that every entry below `end` is durable on a quorum. `end` may be above this log's durable end, or even
    /// above its last entry.
    pub fn set_committed(&mut self, end: Lsn) {
        assert!(self.common.config.replicated);
        self.replica.on_committed(end);
        self.advance_committed();
        if self.replica.is_leading() {
            self.announce_room();
        }
    }

    /// Starts collecting the partitions with newly committed entries, because a consumer is waiting for records on this
    /// follower.
    pub fn watch_commits(&mut self) {
        self.replica.watch_commits();
    }

    /// Returns the partitions in which entries were committed since the last call, together with the size of those
    /// entries in bytes. The list is empty until [`Self::watch_commits`] has been called. A partition may occur more
    /// than once.
    pub fn take_newly_committed(&mut self) -> Vec<(PartitionId, u32)> {
        self.replica.take_newly_committed()
    }

    /// Returns the commit index. Every entry below this LSN is durable on a quorum, and readable on this replica.
    pub fn commit_index(&self) -> Lsn {
        self.replica.commit_index(&self.common.config, &self.tail)
    }

    /// Number of entries that are not committed yet.
    pub fn uncommitted(&self) -> usize {
        self.replica.uncommitted_count()
    }

    /// Makes this the leader's log by appending the epoch start. From now on the log accepts appends, which belong to
    /// this epoch, and no longer accepts copied entries.
    ///
    /// # Errors
    /// The reason why the epoch start was not appended.
    ///
    /// # Panics
    /// If `epoch` is not the accepted epoch, or if the log already has entries from it. Only one log may ever append in
    /// an epoch.
    pub fn begin_epoch(&mut self, io: &mut Io<'_>, epoch: Epoch) -> Result<Appended, AppendError> {
        assert!(self.common.config.replicated);
        match self.check_open() {
            // `check_open` reports a running follower as `Recovering`. Only a running follower can become the leader.
            Err(AppendError::Recovering) if self.lifecycle.is_running() => {}
            Err(error) => return Err(error),
            Ok(()) => unreachable!("an epoch is begun once"),
        }
        assert_eq!(epoch, self.replica.accepted());
        let before = self.tail.epochs.last();
        assert!(before < epoch);

        // Pending log start requests date from an earlier leadership, and so does the followers' compaction progress.
        // The new leader therefore discards both.
        self.retention.clear_wanted();
        self.retention.forget_all_aged();
        self.compactor.set_purged_by_followers(Lsn(0));

        // The epoch start must carry the new epoch. If the append is rejected, restore the epoch that the log had as a
        // follower. That is safe because `tail.epoch` only labels new entries; the accepted epoch is separate and never
        // decreases.
        let follower = std::mem::replace(&mut self.tail.epoch, epoch);
        let appended = self.appender().append_epoch_start(io, before);
        if appended.is_err() {
            self.tail.epoch = follower;
        }
        appended
    }

    /// The position up to which the log is durable and readable, with no missing entries. During a truncation, the
    /// value must not be used to respond to a fence until [`crate::LogEvent::Resumed`] or
    /// [`crate::LogEvent::Recovered`] has been sent.
    pub fn readable_end(&self) -> Position {
        self.tail.epochs.position_at(self.durable_from(Lsn(0)))
    }

    /// Returns the LSN up to which all entries from `start` on are durable and readable.
    pub fn durable_from(&self, start: Lsn) -> Lsn {
        let durable_end = self.tail.durable_end;
        self.damage.next_replaceable(start).map_or(durable_end, |corrupt| corrupt.min(durable_end))
    }

    /// Upper bound of the entries that this replica has ever acknowledged. Equal to [`Self::readable_end`] if no entry
    /// is damaged or missing. `end` is `u64::MAX` if the bound is unknown.
    pub fn acked_bound(&self) -> Position {
        // There are two ways in which acknowledged entries can lie beyond the readable end. They may have been lost
        // before this startup and not copied again yet (`unreplaced`). Or they may lie between a corrupt entry and the
        // durable end (`damaged`).
        let unreplaced = self.replica.unreplaced().unwrap_or_default();
        let durable = || self.tail.epochs.position_at(self.tail.durable_end);
        let damaged = if self.is_damaged() { durable() } else { Position::default() };
        self.readable_end().max(unreplaced).max(damaged)
    }

    /// Upper bound of the entries that are either unreadable, or lost and not yet replaced. Returns `None` if there are
    /// no such entries, and `u64::MAX` if the bound is unknown.
    pub fn unreadable_end(&self) -> Option<Lsn> {
        let unreplaced = self.replica.unreplaced().map(|bound| bound.end);
        unreplaced.max(self.is_damaged().then_some(self.tail.durable_end))
    }

    /// Raises the accepted epoch of a running log, without a truncation. The caller must have made the epoch durable
    /// elsewhere. If this was a leader's log, it stops accepting appends.
    pub fn accept(&mut self, epoch: Epoch) {
        self.replica.accept(epoch);
    }

    /// Stops accepting appends, because this replica is about to promise or accept another epoch.
    pub fn step_down(&mut self) {
        // The replica cannot respond to the fence until its entries are fsynced, so do not let them linger.
        self.writer.flush_now();
        self.replica.step_down();
    }

    /// Called when a client is waiting for the last entry to reach the followers' memory. The entry may then be sent at
    /// the next turn, even if its write group lingers.
    pub fn replicate_early(&mut self) {
        if let Some(open) = self.writer.open_mut() {
            open.request_offer();
        }
    }

    /// End of the entries that [`Self::read_lane`] returns.
    pub fn sendable_end(&self) -> Lsn {
        self.writer.sendable_end(&self.tail)
    }

    /// Whether the entry is lingering in the open write group, because no client is waiting for its fsync.
    pub fn is_lingering(&self, lsn: Lsn) -> bool {
        self.writer
            .begun()
            .is_some_and(|open| lsn >= open.first_pending_lsn() && open.linger_until.is_some())
    }

    /// Whether the log is recovered but has not begun a segment since startup.
    pub fn is_dormant(&self) -> bool {
        self.lifecycle.is_dormant()
    }

    /// Highest epoch in which this log may hold entries.
    pub fn accepted(&self) -> Epoch {
        self.replica.accepted()
    }

    /// The epochs that have entries in this log, in ascending order, each with the LSN of its first entry. Of the
    /// epochs whose entries were dropped, only the last one is included.
    pub fn epoch_list(&self) -> &[(Epoch, Lsn)] {
        self.tail.epochs.list()
    }

    /// The epoch of an entry. Returns `None` if the log has no such entry.
    pub fn epoch_of(&self, lsn: Lsn) -> Option<Epoch> {
        self.tail.epochs.of(lsn).filter(|_| lsn < self.tail.next_lsn)
    }

    /// Appends as many complete entries from the beginning of `bytes` as fit, and returns the number of bytes consumed.
    /// If an entry is rejected after others were appended, the error is returned by the next call. The shard must call
    /// `on_turn` afterwards.
    ///
    /// `may_use_reserve` means that the leader is not accepting new records, so these entries may use the disk reserve.
    /// `may_linger` means that no client is waiting for these entries to be fsynced.
    ///
    /// # Errors
    /// If no entry was appended.
    pub fn append_copy(
        &mut self,
        io: &mut Io<'_>,
        bytes: Piece,
        may_use_reserve: bool,
        may_linger: bool,
    ) -> Result<u32, CopyError> {
        assert!(self.common.config.replicated);

        // If `check_open` succeeds, this is the leader's log, which must not copy entries. For a running follower,
        // `check_open` returns `Recovering`.
        match self.check_open() {
            Ok(()) => return Err(CopyError::Leading),
            Err(AppendError::Recovering) if self.lifecycle.is_running() => {}
            Err(error) => return Err(CopyError::Refused(error)),
        }

        let mut used = 0;
        while used < bytes.len {
            let rest = Piece { slot: bytes.slot, start: bytes.start + used, len: bytes.len - used };
            let header = match self.appender().copy_entry(io, rest, may_use_reserve) {
                Ok(header) => header,
                Err(error) if used == 0 => return Err(error),
                Err(_) => break,
            };
            used += header.entry_bytes() as u32;
            if matches!(header.kind, EntryKind::LogStart | EntryKind::LaneCheckpoint) {
                self.follow_decision(&header, io.memory.piece(rest));
            }

            // Copied entries linger before they are written, so that more can accumulate. If a client is waiting, `flush_now` below cancels the linger.
            if let Some(open) = self.writer.open_mut()
                && !header.is_local()
            {
                open.set_linger(false, io.now.monotonic + self.common.config.linger);
            }
        }

        if used > 0 && !may_linger {
            self.writer.flush_now();
        }
        Ok(used)
    }

    /// Applies a copied entry that holds log start offsets or a lane checkpoint.
    fn follow_decision(&mut self, header: &EntryHeader, entry: &[u8]) {
        let body = &entry[ENTRY_HEADER_BYTES..][..header.body_len as usize];
        if header.kind == EntryKind::LogStart {
            let starts = log_start::decode(body).into_iter().flatten().collect();
            self.starts.announce_log_starts(&mut self.partitions, header.lsn, starts);
        } else if let Some(image) = checkpoint::decode(body) {
            for deleted in self.checkpoints().install(header.lsn, image) {
                self.delete_partition(deleted);
            }
        }
    }
}
