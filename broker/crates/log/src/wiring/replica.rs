//! The log of a replica in a lane with several replicas (`LogConfig::replicated`). It differs from the log of a lane
//! with one copy:
//!
//! - A start ends **dormant**. The log serves all entries up to the first gap, and writes nothing.
//!   [`Log::readable_end`] and [`Log::acked_bound`] say where it ends. Entries above the gap are neither served nor
//!   voided.
//! - [`Log::resume`] begins a new segment; [`Log::start_at`] does so after a truncation. The segment's header is the
//!   one durable record of the truncation, the accepted epoch, and the upper bound of acknowledged entries that are not
//!   replaced yet.
//! - A follower copies entries from its leader ([`Log::append_copy`]). A leader appends them, after
//!   [`Log::begin_epoch`].
//! - An entry that is durable here is not yet committed. [`Log::set_committed`] says up to where entries are.
//!
//! The epoch, the leader and the point of truncation are decided by the replica (`corelog_replica`), by the rules in
//! `broker/testing/model/README.md`.

use corelog_base::io::memory::Piece;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, Lsn, PartitionId, Position};

use crate::Log;
use crate::format::{checkpoint, log_start};
use crate::step::{AppendError, Appended, CopyError, Io};

impl Log {
    /// Every entry below `end` is durable on a quorum. `end` may be above this log's durable end, or even above its
    /// last entry.
    pub fn set_committed(&mut self, end: Lsn) {
        assert!(self.common.config.replicated);
        self.replica.on_committed(end);
        self.advance_committed();
    }

    /// Begins to collect the partitions with newly committed entries: a consumer waits for records at this follower.
    pub fn watch_commits(&mut self) {
        self.replica.watch_commits();
    }

    /// Returns the partitions with newly committed entries since the last call, and the bytes of these entries. Empty
    /// before [`Self::watch_commits`]. A partition may occur more than once.
    pub fn take_newly_committed(&mut self) -> Vec<(PartitionId, u32)> {
        self.replica.take_newly_committed()
    }

    /// Every entry below this LSN is committed, and durable here.
    pub fn committed_end(&self) -> Lsn {
        self.replica.committed_end(&self.common.config, &self.tail)
    }

    /// Number of entries that wait to be committed.
    pub fn uncommitted(&self) -> usize {
        self.replica.uncommitted_count()
    }

    /// Makes this log the leader's: appends the epoch start. From now on the log takes appends, which belong to this
    /// epoch, and no more copies.
    ///
    /// # Errors
    /// The reason why the epoch start was not appended.
    ///
    /// # Panics
    /// If another epoch was accepted, or this one already has entries. An epoch has one log.
    pub fn begin_epoch(&mut self, io: &mut Io<'_>, epoch: Epoch) -> Result<Appended, AppendError> {
        assert!(self.common.config.replicated);
        match self.check_open() {
            // `check_open` reports a running follower as `Recovering`. Only such a log can begin to
            // lead.
            Err(AppendError::Recovering) if self.lifecycle.is_running() => {}
            Err(error) => return Err(error),
            Ok(()) => unreachable!("an epoch is begun once"),
        }
        assert_eq!(epoch, self.replica.accepted());
        let before = self.tail.epochs.last();
        assert!(before < epoch);

        // Requests to move log starts, and the followers' progress in compaction, date from an
        // earlier leadership. The new leader starts without them.
        self.retention.clear_wanted();
        self.compactor.set_purged_by_followers(Lsn(0));

        // The epoch start must carry the new epoch. If it is refused, the log keeps the epoch that
        // it had as a follower. This epoch only labels new entries: the accepted one never falls.
        let follower = std::mem::replace(&mut self.tail.epoch, epoch);
        let appended = self.appender().append_epoch_start(io, before);
        if appended.is_err() {
            self.tail.epoch = follower;
        }
        appended
    }

    /// Up to this position the log is durable and readable without a gap. During a truncation,
    /// until [`crate::LogEvent::Resumed`] or [`crate::LogEvent::Recovered`], this must not be used
    /// to answer a fence.
    pub fn readable_end(&self) -> Position {
        self.tail.epochs.position_at(self.durable_from(Lsn(0)))
    }

    /// All entries from `start` up to this LSN are durable and readable.
    pub fn durable_from(&self, start: Lsn) -> Lsn {
        let durable_end = self.tail.durable_end;
        self.damage.next_corrupt(start).map_or(durable_end, |corrupt| corrupt.min(durable_end))
    }

    /// Upper bound of the entries that this replica has ever acknowledged. Equal to [`Self::readable_end`] if no entry
    /// is damaged or missing. `end` is `u64::MAX` if the bound is unknown.
    pub fn acked_bound(&self) -> Position {
        // Acknowledged entries can lie beyond the readable end in two ways. They were lost before
        // this start, and are not copied again yet (`unreplaced`). Or they lie behind a corrupt
        // entry, up to the durable end (`damaged`).
        let unreplaced = self.replica.unreplaced().unwrap_or_default();
        let durable = || self.tail.epochs.position_at(self.tail.durable_end);
        let damaged = self.damage.first_corrupt().map(|_| durable()).unwrap_or_default();
        self.readable_end().max(unreplaced).max(damaged)
    }

    /// Upper bound of the entries that are unreadable, or lost and not replaced yet. `None`: there are none.
    /// `u64::MAX`: the bound is unknown.
    pub fn unreadable_end(&self) -> Option<Lsn> {
        let unreplaced = self.replica.unreplaced().map(|bound| bound.end);
        unreplaced.max(self.damage.first_corrupt().map(|_| self.tail.durable_end))
    }

    /// Raises the accepted epoch of a running log, without a truncation. The caller has made the epoch durable
    /// elsewhere. If this log was a leader's, it takes no more appends.
    pub fn accept(&mut self, epoch: Epoch) {
        self.replica.accept(epoch);
    }

    /// Takes no more appends: this replica is about to promise or accept another epoch.
    pub fn step_down(&mut self) {
        // The answer to the fence waits for this flush.
        self.writer.flush_now();
        self.replica.step_down();
    }

    /// A client waits for the followers to have the last entry in memory. They may get it at the next turn, even if its
    /// commit stays open.
    pub fn replicate_early(&mut self) {
        if let Some(open) = self.writer.open_mut() {
            open.request_offer();
        }
    }

    /// End of the entries that [`Self::read_lane`] hands out.
    pub fn sendable_end(&self) -> Lsn {
        self.writer.sendable_end(&self.tail)
    }

    /// True if the entry is in a commit whose flush no client waits for.
    pub fn is_lingering(&self, lsn: Lsn) -> bool {
        self.writer.begun().is_some_and(|open| lsn >= open.first_lsn && open.linger_until.is_some())
    }

    /// True if the log is recovered but has begun no segment since the start.
    pub fn is_dormant(&self) -> bool {
        self.lifecycle.is_dormant()
    }

    /// Highest epoch in which this log may hold entries.
    pub fn accepted(&self) -> Epoch {
        self.replica.accepted()
    }

    /// The epochs with entries in this log, each with the LSN of its first entry, ascending. The epochs of dropped
    /// entries are left out, except for the last one.
    pub fn epoch_history(&self) -> &[(Epoch, Lsn)] {
        self.tail.epochs.list()
    }

    /// Epoch of an entry. `None` if the log has no such entry.
    pub fn epoch_of(&self, lsn: Lsn) -> Option<Epoch> {
        self.tail.epochs.of(lsn).filter(|_| lsn < self.tail.next_lsn)
    }

    /// Appends the complete entries at the beginning of `bytes`, as many as fit. Returns the number of bytes taken. If
    /// these are not all, the next call returns the reason. `may_use_reserve`: the leader takes no new records, so these
    /// entries may use reserved disk space. `may_linger`: no client waits for their flush.
    /// The shard must call `on_turn` afterwards.
    ///
    /// # Errors
    /// Nothing was taken.
    pub fn append_copy(
        &mut self,
        io: &mut Io<'_>,
        bytes: Piece,
        may_use_reserve: bool,
        may_linger: bool,
    ) -> Result<u32, CopyError> {
        assert!(self.common.config.replicated);

        // A log that takes appends leads. A follower's log runs without an epoch start of its own, which `check_open`
        // reports as `Recovering`.
        match self.check_open() {
            Ok(()) => return Err(CopyError::Leading),
            Err(AppendError::Recovering) if self.lifecycle.is_running() => {}
            Err(error) => return Err(CopyError::Refused(error)),
        }

        let mut used = 0;
        while used < bytes.len {
            let rest = Piece { slot: bytes.slot, start: bytes.start + used, len: bytes.len - used };
            let entries = self.writer.begun().map_or(0, |open| open.entry_count);
            let header = match self.appender().copy_entry(io, rest, may_use_reserve) {
                Ok(header) => header,
                Err(error) if used == 0 => return Err(error),
                Err(_) => break,
            };
            used += header.entry_bytes() as u32;
            if matches!(header.kind, EntryKind::LogStart | EntryKind::LaneCheckpoint) {
                self.follow_decision(&header, io.memory.piece(rest));
            }

            // A copied entry lets a new commit linger: wait for more entries before its write. If a
            // client waits, `flush_now` below ends that.
            if let Some(open) = self.writer.open_mut()
                && open.entry_count > entries
            {
                open.set_linger(false, io.now.monotonic + self.common.config.linger);
            }
        }

        if used > 0 && !may_linger {
            self.writer.flush_now();
        }
        Ok(used)
    }

    /// Applies a copied entry with log starts or a lane checkpoint.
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
