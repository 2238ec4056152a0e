//! Connects the logs of a shard with their redo journal.
//!
//! In a turn, the shard calls [`Log::on_turn`] for each log with work, which adds the log's fragment to the journal. Then
//! [`RedoJournal::finish_turn`] submits the write, and starts at most one write-back.

use corelog_base::io::disk::DiskDone;
use corelog_base::io::time::{Monotonic, Nanos};

use crate::Log;
use crate::redo::{Completion, RedoJournal};
use crate::step::Io;

/// A write group with fragments is written back at this size, which leaves space for one more fragment in a slot of
/// 128 KiB. Its padding is then about 2 %.
const WRITE_BACK_BYTES: usize = 96 << 10;
/// A write group is also written back this long after its first fragment.
const WRITE_BACK_AFTER: Nanos = Nanos::from_secs(1);
/// While the journal is idle, write-backs are this far apart.
const WRITE_BACK_INTERVAL: Nanos = Nanos::from_millis(5);

/// The logs of a shard, indexed by [`crate::LogConfig::owner`].
pub trait Logs {
    fn all(&self) -> impl Iterator<Item = &Log>;
    fn get_mut(&mut self, owner: u16) -> &mut Log;
}

impl Logs for [Log] {
    fn all(&self) -> impl Iterator<Item = &Log> {
        self.iter()
    }

    fn get_mut(&mut self, owner: u16) -> &mut Log {
        &mut self[usize::from(owner)]
    }
}

impl RedoJournal {
    /// Ends a turn: submits the fragments that the logs have added, and does the journal's own work if that is due.
    pub fn finish_turn(&mut self, io: &mut Io<'_>, logs: &mut (impl Logs + ?Sized)) {
        let now = io.now.monotonic;
        if !self.has_fragments() && now < self.due_at() {
            return;
        }

        let directory = self.directory();
        let own_logs = || logs.all().filter(|log| log.config().directory == directory);
        self.ring().set_oldest(own_logs().filter_map(|log| log.writer.oldest_fragment()).min());
        self.submit(io);

        // Write back only one group per turn, so that the next journal write never queues behind many of them.
        let mut write_back_at = Monotonic::NEVER;
        let mut chosen = None;
        for log in own_logs() {
            let Some(group) = log.writer.begun() else { continue };
            let Some(first) = group.first_fragment else { continue };
            let is_urgent =
                group.len >= WRITE_BACK_BYTES || self.ring().is_far_behind(first.position);
            let due_at = if is_urgent { now } else { first.at + WRITE_BACK_AFTER };
            write_back_at = write_back_at.min(due_at);

            // A group with pending entries waits for its next fragment, because those entries would otherwise become
            // durable only with the write-back.
            if due_at <= now && group.pending().len == 0 && log.can_write() {
                let candidate = (first.position, log.config().owner);
                chosen = Some(chosen.map_or(candidate, |chosen| candidate.min(chosen)));
            }
        }
        if let Some((_, owner)) = chosen {
            logs.get_mut(owner).appender().write_write_group(io);
        }

        // A full ring is checked at the same interval, because nothing else reports that it has space again.
        let check_at = if self.ring().has_room() { write_back_at } else { now };
        self.set_write_back_at(check_at.max(now + WRITE_BACK_INTERVAL));
    }

    /// Called when one of the journal's disk requests completes. Returns false if the request has failed, in which case
    /// the caller fails the data directory.
    #[must_use]
    pub fn on_disk(
        &mut self,
        io: &mut Io<'_>,
        done: DiskDone,
        logs: &mut (impl Logs + ?Sized),
    ) -> bool {
        let completion = self.on_done(io, done);
        if !matches!(completion, Completion::Nothing) {
            for owner in self.owners() {
                logs.get_mut(*owner).on_journal_write_done(io, completion);
            }
        }
        !matches!(completion, Completion::Failed)
    }

    /// Called when the file was removed or truncated. The logs still have its entries in memory, so they write them back,
    /// and continue without a journal.
    pub fn on_lost(&mut self, io: &mut Io<'_>, logs: &mut (impl Logs + ?Sized)) {
        self.mark_lost();
        let users = logs.all().filter(|log| {
            log.config().directory == self.directory() && !log.manifest.attachment().is_detached()
        });
        for owner in users.map(|log| log.config().owner).collect::<Vec<_>>() {
            let log = logs.get_mut(owner);
            log.manifest.leave_journal(None);
            log.advance(io);
        }
    }

    /// Closes the journal after all logs have stopped. Its file is removed, unless a log has failed while it was using the
    /// journal. Returns true once the journal is closed.
    pub fn close(&mut self, io: &mut Io<'_>, logs: &(impl Logs + ?Sized)) -> bool {
        let mut own_logs = logs.all().filter(|log| log.config().directory == self.directory());
        let is_needed = own_logs.any(|log| !log.manifest.attachment().is_detached());
        self.close_file(io, is_needed)
    }
}

impl Log {
    fn can_write(&self) -> bool {
        self.common.failure.is_none() && self.writer.has_room(&self.common.config)
    }

    /// Whether the log should use its directory's journal. A repair may merge write groups, which a replay of their
    /// fragments would damage. So the log detaches before each repair, and its manifest then excludes those fragments.
    #[inline]
    fn wants_journal(&self) -> bool {
        self.lifecycle.is_running()
            && self.common.config.has_topics()
            && !self.damage.is_repair_due()
    }

    /// Attaches the log on its first write after the journal is ready. An idle log never attaches, so it is not
    /// affected if the journal is lost.
    pub(super) fn consider_attaching(&mut self, journal: &RedoJournal) {
        if self.manifest.attachment().is_detached() && journal.is_ready() && self.wants_journal() {
            self.manifest.attach(journal.id(), !self.common.config.replicated);
        }
    }

    /// Adds the pending entries to the journal's next write. If they do not fit, they go with their write group instead.
    pub(super) fn add_fragment(&mut self, io: &mut Io<'_>, journal: &mut RedoJournal) {
        let config = &self.common.config;
        let active = self.segments.active().expect("a write group is in a segment");
        let (row, bytes) = self.writer.next_fragment(io.memory, config.lane, &self.tail, active);
        if let Some(position) = journal.add(io.memory, config.owner, row, bytes) {
            self.writer.on_fragment_submitted(position, io.now.monotonic);
            self.common.counters.fragments += 1;
        } else if let Some(group) = self.writer.open_mut() {
            group.bypasses_journal = true;
        }
    }

    fn on_journal_write_done(&mut self, io: &mut Io<'_>, completion: Completion) {
        match completion {
            // A failed log acknowledges nothing, even if its fragment has become durable.
            Completion::Durable(times) if self.common.failure.is_none() => {
                let Self { common, tail, partitions, .. } = self;
                self.writer.on_fragment_durable(common, tail, partitions, times);
                self.on_durable_end_moved(io.now.monotonic);
            }
            Completion::Failed if self.writer.needs_journal() => self.fail(),
            _ => {}
        }

        // A log that is detaching or stopping has been waiting for this write.
        if !self.manifest.attachment().is_attached() || self.common.failure.is_some() {
            self.advance(io);
        }
    }

    /// Takes the next step towards detaching from the journal, if the log should not use it.
    #[inline]
    pub(super) fn advance_detaching(&mut self, io: &mut Io<'_>) {
        let attachment = self.manifest.attachment();
        if attachment.is_detached() || self.wants_journal() && !attachment.is_draining() {
            return;
        }
        let has_fragments = self.writer.begun().is_some_and(|group| group.first_fragment.is_some());
        if has_fragments && self.can_write() {
            self.appender().write_write_group(io);
        }
        self.manifest
            .leave_journal((!self.writer.needs_journal()).then(|| self.writer.replay_from()));
    }
}
