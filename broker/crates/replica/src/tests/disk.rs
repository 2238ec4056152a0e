//! One replica's simulated disk: its vote, and a log whose entries are written, durable or unreadable.

use corelog_base::io::disk::OpId;
use corelog_base::io::random::Random;
use corelog_base::lane_log::{DiskState, EpochList, LaneLog, Resume};
use corelog_protocol::ids::{Epoch, Lsn, Position};

use crate::Vote;

/// Identifies an entry, together with its LSN. The checks compare nothing else.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    pub epoch: Epoch,
    pub unique: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Written,
    Durable,
    /// Damaged by a crash before it was fsynced, so it was never durable.
    Torn,
    /// Unreadable, but was durable.
    Corrupt,
}

impl State {
    fn is_bad(self) -> bool {
        matches!(self, State::Torn | State::Corrupt)
    }
}

/// The disk's content, as the replica sees it.
#[derive(Clone, Default, Debug)]
pub struct Disk {
    slots: Vec<(Entry, State)>,
    header_accepted: Epoch,
    /// Upper bound of unreadable entries that were truncated and are not replaced yet, as recorded in a segment header.
    mark: Option<Lsn>,
    is_dormant: bool,
    epoch_list: Vec<(Epoch, Lsn)>,
    pub vote: Vote,
    /// The vote that has been submitted but is not durable yet.
    pub storing: Option<Vote>,
    pub opening: Option<Resume>,
}

impl Disk {
    fn readable(&self) -> usize {
        self.slots.iter().take_while(|(_, state)| !state.is_bad()).count()
    }

    pub fn entries(&self) -> impl Iterator<Item = Entry> + '_ {
        self.slots[..self.readable()].iter().map(|(entry, _)| *entry)
    }

    pub fn entry(&self, lsn: Lsn) -> Option<Entry> {
        let (entry, state) = self.slots.get(lsn.0 as usize)?;
        (!state.is_bad()).then_some(*entry)
    }

    pub fn is_durable(&self, lsn: Lsn) -> bool {
        self.slots.get(lsn.0 as usize).is_some_and(|(_, state)| *state == State::Durable)
    }

    pub fn append(&mut self, entry: Entry) {
        assert!(!self.is_dormant && self.opening.is_none());
        self.slots.push((entry, State::Written));
        self.index();
    }

    /// Fsyncs a random number of the written entries, in order. Returns false if there were none.
    pub fn flush(&mut self, random: &mut Random) -> bool {
        let written = self.slots.iter().filter(|(_, state)| *state == State::Written).count();
        if written == 0 {
            return false;
        }
        let count = 1 + random.below(written as u64) as usize;
        for (_, state) in
            self.slots.iter_mut().filter(|(_, state)| *state == State::Written).take(count)
        {
            *state = State::Durable;
        }
        if self.mark.is_some_and(|mark| mark <= self.readable_end().end) {
            self.mark = None;
        }
        true
    }

    pub fn finish_store(&mut self) {
        self.vote = self.storing.take().expect("ordered");
    }

    pub fn finish_open(&mut self) {
        let resume = self.opening.take().expect("ordered");
        self.slots.truncate(resume.at.0 as usize);
        assert!(self.readable() == self.slots.len(), "goes on above something bad");
        // A reopened log fsyncs the entries that it keeps.
        for (_, state) in &mut self.slots {
            *state = State::Durable;
        }
        self.header_accepted = self.header_accepted.max(resume.accepted);
        self.mark = resume.unreplaced.map(|it| it.end);
        self.is_dormant = false;
        self.index();
    }

    /// Simulates a crash and the subsequent recovery. If `tears` is set, entries that were not fsynced may be left
    /// unreadable.
    pub fn crash(&mut self, random: &mut Random, tears: bool) {
        // An in-flight request either completed or had no effect.
        if self.storing.is_some() && random.chance(1, 2) {
            self.finish_store();
        }
        if self.opening.is_some() && random.chance(1, 2) {
            self.finish_open();
        }
        (self.storing, self.opening) = (None, None);
        let flushed = self.slots.iter().take_while(|(_, state)| *state != State::Written).count();
        let written = (self.slots.len() - flushed) as u64;
        if tears {
            for (_, state) in &mut self.slots[flushed..] {
                *state = if random.chance(1, 2) { State::Durable } else { State::Torn };
            }
            // Entries that did not reach the medium at all leave no trace.
            while matches!(self.slots.last(), Some((_, State::Torn))) && random.chance(1, 2) {
                self.slots.pop();
            }
        } else {
            self.slots.truncate(flushed + random.below(written + 1) as usize);
            for (_, state) in &mut self.slots[flushed..] {
                *state = State::Durable;
            }
        }
        self.is_dormant = true;
        self.index();
    }

    /// Makes a durable entry unreadable, which the next recovery detects. Returns false if there is no durable entry at
    /// this LSN.
    pub fn corrupt(&mut self, lsn: Lsn) -> bool {
        match self.slots.get_mut(lsn.0 as usize) {
            Some((_, state)) if *state == State::Durable => *state = State::Corrupt,
            _ => return false,
        }
        self.index();
        true
    }

    fn index(&mut self) {
        self.epoch_list.clear();
        let entries: Vec<Entry> = self.entries().collect();
        for (lsn, entry) in (0..).zip(entries) {
            if self.epoch_list.last().is_none_or(|(epoch, _)| *epoch != entry.epoch) {
                self.epoch_list.push((entry.epoch, Lsn(lsn)));
            }
        }
    }
}

impl LaneLog for Disk {
    fn is_repairing(&self) -> bool {
        false
    }

    fn durable_from(&self, _: Lsn) -> Lsn {
        self.readable_end().end
    }

    fn readable_end(&self) -> Position {
        let durable = self.slots.iter().take_while(|(_, state)| *state == State::Durable).count();
        let last = durable.checked_sub(1).map(|last| self.slots[last].0.epoch);
        Position { epoch: last.unwrap_or_default(), end: Lsn(durable as u64) }
    }

    fn unreadable_end(&self) -> Option<Lsn> {
        let has_bad = self.slots.iter().any(|(_, state)| state.is_bad());
        let end = has_bad.then_some(Lsn(self.slots.len() as u64));
        end.max(self.mark)
    }

    fn is_damaged(&self) -> bool {
        self.slots.iter().any(|(_, state)| state.is_bad())
    }

    fn accepted(&self) -> Epoch {
        self.header_accepted
    }

    fn next_lsn(&self) -> Lsn {
        Lsn(self.readable() as u64)
    }

    fn is_dormant(&self) -> bool {
        self.is_dormant
    }

    fn epoch_list(&self) -> &EpochList {
        &self.epoch_list
    }

    fn disk_state(&self) -> DiskState {
        DiskState::HasRoom
    }

    fn awaited_request(&self) -> Option<OpId> {
        None
    }
}
