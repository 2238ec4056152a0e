//! Selects all of the lane's entries in LSN order, without omissions, for followers, repairs and the scrub. Interleaved
//! local entries are included, and the follower skips them.

use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::Lsn;

use super::cursor::{Choice, Selection};

#[derive(Debug)]
pub struct EntrySelection {
    /// First requested LSN.
    from: Lsn,
    /// First LSN that must not be served.
    end: Lsn,
    bytes_max: u32,
    scope: Scope,
}

/// The purpose of a read by LSN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// The reader wants the entries.
    Entries,
    /// The scrub verifies the checksums of the entries. Scrub reads have their own counter.
    Scrub,
    /// The reader wants only the checkpoint that precedes the first entry. That checkpoint serves as the lane's
    /// snapshot.
    Snapshot,
}

impl EntrySelection {
    /// Selects the entries from LSN `from` up to `end`.
    pub fn new(from: Lsn, end: Lsn, bytes_max: u32, scope: Scope) -> Self {
        Self { from, end, bytes_max, scope }
    }

    pub fn from(&self) -> Lsn {
        self.from
    }

    pub fn scope(&self) -> Scope {
        self.scope
    }
}

impl Selection for EntrySelection {
    /// LSN of the first unreadable entry.
    type End = Lsn;

    fn choose(&mut self, header: &EntryHeader, found_bytes: u32) -> Choice<Lsn> {
        let is_first = found_bytes == 0;
        let is_snapshot = self.scope == Scope::Snapshot;
        // A result normally does not start with a local entry. The exception is a snapshot, which is the local
        // checkpoint before `from`.
        if header.is_before(self.from) || header.is_local() && is_first && !is_snapshot {
            return Choice::Skip;
        }
        let is_checkpoint = header.is_local() && header.kind == EntryKind::Checkpoint;
        // The snapshot is missing, so the read reports `from` as unreadable.
        if is_snapshot && is_first && !is_checkpoint {
            return Choice::End(self.from);
        }
        let bytes = found_bytes as usize + header.entry_bytes();
        let is_enough = !is_first && bytes > self.bytes_max as usize;
        if is_enough { Choice::Enough } else { Choice::Take }
    }

    fn on_taken(&mut self, _header: &EntryHeader) {}

    fn on_corrupt(&self, header: &EntryHeader) -> Lsn {
        header.lsn
    }

    fn on_marked_lost(&self, _header: &EntryHeader) -> Option<Lsn> {
        None
    }

    fn on_missing(&mut self, next: Lsn, found: Lsn) -> Option<Lsn> {
        // The entries from `next` up to `found` are missing. That ends the read only if one of them was requested;
        // `None` lets the read continue.
        let missing = next.max(self.from);
        (found > missing).then_some(missing)
    }

    fn on_end(&self, next: Lsn) -> Lsn {
        next.max(self.from)
    }

    fn is_past_end(&self, next: Lsn) -> bool {
        next >= self.end
    }
}
