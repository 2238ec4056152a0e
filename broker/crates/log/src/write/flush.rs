//! The fsync rule: which write groups an fsync covers, and when the stored end may advance. This module knows nothing
//! about slots or disks, so that its tests can prove the rule.
//!
//! A write group goes through `Queued → Writing → Written → Flushing → Stored`. An fsync of a file covers exactly those write
//! groups in the file that were `Written` when the fsync was issued. Write groups complete in order: the stored end
//! advances over a contiguous prefix, even when the segment rolls and two files are being fsynced.

use std::collections::VecDeque;

use corelog_base::io::disk::FileId;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::WRITE_GROUPS_IN_FLIGHT_MAX;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Lsn;

/// Maximum number of concurrent fsyncs. Each fsync covers the writes that completed since the previous fsync was
/// issued. A limit of two was too low: large write groups had to wait for earlier fsyncs to finish before their own
/// fsync could be issued.
const FLUSHES_IN_FLIGHT_MAX: usize = WRITE_GROUPS_IN_FLIGHT_MAX;

/// Progress of a write group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Closed, but waiting in memory because the disk has too many write groups in flight.
    Queued,
    Writing,
    Written,
    /// Number of the fsync that covers the write group.
    Flushing(u64),
    Stored,
}

/// A write group in the pipeline.
#[derive(Clone, Copy, Debug)]
struct Flight {
    number: u64,
    file: FileId,
    /// LSN after the last entry.
    end_lsn: Lsn,
    /// Capacity of the write group's slot.
    memory_bytes: usize,
    stage: Stage,
    journaled: Journaled,
    write_submitted_at: Monotonic,
    write_done_at: Monotonic,
}

/// How much of a write group is in the redo journal.
#[derive(Clone, Copy, Default, Debug)]
pub struct Journaled {
    /// Journal position of the group's first fragment, if it has any.
    pub first_fragment: Option<u64>,
    /// True if the fragments contain the whole group, so that no acknowledgment waits for the group's own fsync.
    pub is_whole: bool,
}

/// A write group that is durable in its segment, as are all earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stored {
    pub number: u64,
    pub end_lsn: Lsn,
    pub write_submitted_at: Monotonic,
    pub write_done_at: Monotonic,
}

/// The write groups that are not yet stored, oldest first, and the fsyncs in flight.
#[derive(Debug, Default)]
pub struct Pipeline {
    flights: VecDeque<Flight>,
    /// Numbers of the fsyncs in flight.
    flushes: Vec<u64>,
    flushes_submitted: u64,
}

impl Pipeline {
    pub fn new() -> Self {
        Self {
            flights: VecDeque::with_capacity(WRITE_GROUPS_IN_FLIGHT_MAX + 1),
            flushes: Vec::with_capacity(FLUSHES_IN_FLIGHT_MAX),
            flushes_submitted: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.flights.len()
    }

    pub fn is_empty(&self) -> bool {
        self.flights.is_empty()
    }

    /// Number of write groups with bytes that only their own fsync makes durable.
    #[inline]
    pub fn unjournaled_len(&self) -> usize {
        self.flights.iter().filter(|flight| !flight.journaled.is_whole).count()
    }

    /// Journal position of the oldest fragment of these write groups.
    #[inline]
    pub fn oldest_fragment(&self) -> Option<u64> {
        self.flights.iter().find_map(|flight| flight.journaled.first_fragment)
    }

    /// Number of write groups with entries from this LSN on.
    pub fn len_from(&self, lsn: Lsn) -> usize {
        self.flights.iter().rev().take_while(|flight| flight.end_lsn > lsn).count()
    }

    pub fn memory_bytes(&self) -> usize {
        self.flights.iter().map(|flight| flight.memory_bytes).sum()
    }

    /// Called when a write group has been closed.
    pub fn push(
        &mut self,
        number: u64,
        file: FileId,
        end_lsn: Lsn,
        memory_bytes: usize,
        journaled: Journaled,
    ) {
        if let Some(last) = self.flights.back() {
            assert!(last.number < number);
            // The end LSNs are equal if the new write group has only local entries.
            assert!(last.end_lsn <= end_lsn);
        }
        self.flights.push_back(Flight {
            number,
            file,
            end_lsn,
            memory_bytes,
            stage: Stage::Queued,
            journaled,
            write_submitted_at: Monotonic(0),
            write_done_at: Monotonic(0),
        });
    }

    /// The number and file of the write group to write now, if any. Only the oldest `in_flight_max` may be written.
    pub fn next_write(&mut self, in_flight_max: usize, now: Monotonic) -> Option<(u64, FileId)> {
        let mut oldest = self.flights.iter_mut().take(in_flight_max);
        let flight = oldest.find(|flight| flight.stage == Stage::Queued)?;
        flight.stage = Stage::Writing;
        flight.write_submitted_at = now;
        Some((flight.number, flight.file))
    }

    pub fn on_write_done(&mut self, number: u64, at: Monotonic) {
        let flight = self.flights.iter_mut().find(|flight| flight.number == number);
        let flight = flight.expect("a write completes once, before its write group is removed");
        assert_eq!(flight.stage, Stage::Writing);
        flight.stage = Stage::Written;
        flight.write_done_at = at;
        if is_planted(Bug::AckBeforeFlush) {
            flight.stage = Stage::Stored;
        }
    }

    /// True if this file has a write group that is not yet stored.
    pub fn is_in_flight(&self, file: FileId) -> bool {
        self.flights.iter().any(|flight| flight.file == file)
    }

    /// The fsync to issue now, if any. It must cover the oldest write group that is not covered by an fsync yet.
    pub fn next_flush(&mut self) -> Option<(u64, FileId)> {
        if self.flushes.len() == FLUSHES_IN_FLIGHT_MAX {
            return None;
        }
        let is_covered = |stage| matches!(stage, Stage::Flushing(_) | Stage::Stored);
        let oldest = self.flights.iter().find(|flight| !is_covered(flight.stage))?;
        if oldest.stage != Stage::Written {
            return None;
        }
        let file = oldest.file;
        self.flushes_submitted += 1;
        let flush = self.flushes_submitted;
        for flight in &mut self.flights {
            if flight.file == file && flight.stage == Stage::Written {
                flight.stage = Stage::Flushing(flush);
            }
        }
        self.flushes.push(flush);
        Some((flush, file))
    }

    pub fn on_flush_done(&mut self, flush: u64) {
        let at = self.flushes.iter().position(|ordered| *ordered == flush);
        self.flushes.swap_remove(at.expect("a flush completes once"));
        for flight in &mut self.flights {
            if flight.stage == Stage::Flushing(flush) {
                flight.stage = Stage::Stored;
            }
        }
    }

    /// Pops the oldest write group, once it is stored.
    pub fn pop_stored(&mut self) -> Option<Stored> {
        let flight = self.flights.pop_front_if(|flight| flight.stage == Stage::Stored)?;
        Some(Stored {
            number: flight.number,
            end_lsn: flight.end_lsn,
            write_submitted_at: flight.write_submitted_at,
            write_done_at: flight.write_done_at,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: FileId = FileId(1);
    const B: FileId = FileId(2);
    const T: Monotonic = Monotonic(0);

    fn pipeline(write_groups: &[(u64, FileId)]) -> Pipeline {
        let mut pipeline = Pipeline::new();
        for (number, file) in write_groups {
            pipeline.push(*number, *file, Lsn(10 * number), 4096, Journaled::default());
            pipeline.next_write(WRITE_GROUPS_IN_FLIGHT_MAX, T);
        }
        pipeline
    }

    fn popped(pipeline: &mut Pipeline) -> Vec<u64> {
        std::iter::from_fn(|| pipeline.pop_stored()).map(|durable| durable.number).collect()
    }

    #[test]
    fn flush_does_not_cover_a_write_that_completed_after_the_flush_was_ordered() {
        let mut pipeline = pipeline(&[(1, A), (2, A)]);
        pipeline.on_write_done(1, T);
        let (first, _) = pipeline.next_flush().unwrap();
        pipeline.on_write_done(2, T);
        pipeline.on_flush_done(first);
        assert_eq!(popped(&mut pipeline), [1]);
        let (second, file) = pipeline.next_flush().unwrap();
        assert_eq!(file, A);
        pipeline.on_flush_done(second);
        assert_eq!(popped(&mut pipeline), [2]);
    }

    #[test]
    fn one_flush_covers_all_writes_reported_before_it() {
        let mut pipeline = pipeline(&[(1, A), (2, A), (3, A)]);
        pipeline.on_write_done(2, T);
        assert_eq!(pipeline.next_flush(), None, "it would not help write group 1");
        pipeline.on_write_done(1, T);
        let (flush, _) = pipeline.next_flush().unwrap();
        assert_eq!(pipeline.next_flush(), None);
        pipeline.on_flush_done(flush);
        assert_eq!(popped(&mut pipeline), [1, 2]);
    }

    #[test]
    fn across_a_roll_the_new_file_waits_for_the_old_one() {
        let mut pipeline = pipeline(&[(1, A), (2, B)]);
        pipeline.on_write_done(1, T);
        pipeline.on_write_done(2, T);
        let (old, file) = pipeline.next_flush().unwrap();
        assert_eq!(file, A);
        let (new, file) = pipeline.next_flush().unwrap();
        assert_eq!(file, B);
        pipeline.on_flush_done(new);
        assert_eq!(popped(&mut pipeline), [0; 0], "write group 2 is durable, but 1 is not");
        pipeline.on_flush_done(old);
        assert_eq!(popped(&mut pipeline), [1, 2]);
        assert!(pipeline.is_empty());
    }

    #[test]
    fn flushes_that_complete_out_of_order_are_acknowledged_in_order() {
        let mut pipeline = pipeline(&[(1, A), (2, A)]);
        pipeline.on_write_done(1, T);
        let (first, _) = pipeline.next_flush().unwrap();
        pipeline.on_write_done(2, T);
        let (second, _) = pipeline.next_flush().unwrap();
        pipeline.on_flush_done(second);
        assert_eq!(popped(&mut pipeline), [0; 0]);
        pipeline.on_flush_done(first);
        assert_eq!(popped(&mut pipeline), [1, 2]);
    }
}
