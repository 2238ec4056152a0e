//! The record that allows finished jobs to be removed. A partition's leader writes it for the cleaners on all replicas.
//!
//! The record is stored in the partition's state partition, among the queues' records. It is the only record there that
//! the log itself reads.

use std::ops::Range;

use corelog_protocol::ids::Offset;

use crate::codec::{OFFSET_MAX, Reader, fields};
use crate::offset_set::{OffsetSet, WORD};

/// The record's key, which is not a valid queue name.
pub const KEY: &str = "#removed";
/// The format number that all records in a state partition share, and the tag of the removed-jobs record.
pub const FORMAT: u8 = 1;
pub const TAG: u8 = 16;
/// Maximum number of runs or words in one record, which keeps the record below 8 KiB.
const ITEMS_MAX: usize = 500;

/// Offsets that have been finished by every queue on the partition. Queues created later also treat them as finished.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RemovedJobs {
    runs: Vec<Range<Offset>>,
    /// Bitmap words, each with its index. Bit `b` stands for the offset `64 * index + b`.
    words: Vec<(u64, u64)>,
}

fields!(RemovedJobs { runs, words } if |jobs| jobs.words.iter().all(|(index, _)| *index <= OFFSET_MAX / WORD));

impl RemovedJobs {
    /// Builds the records for the offsets that are in `set` but not yet in `known`.
    pub fn records(set: &OffsetSet, known: &OffsetSet) -> Vec<Self> {
        let runs = set.runs().map(|run| known.next_missing(run.start)..run.end);
        let runs: Vec<_> = runs.filter(|run| !run.is_empty()).collect();
        let words: Vec<_> =
            set.words().filter(|(index, bits)| bits & !known.bits(*index) != 0).collect();
        let of_runs =
            runs.chunks(ITEMS_MAX).map(|runs| Self { runs: runs.into(), words: Vec::new() });
        let of_words =
            words.chunks(ITEMS_MAX).map(|words| Self { runs: Vec::new(), words: words.into() });
        of_runs.chain(of_words).collect()
    }

    /// Parses a record from a state partition. Returns `None` for any other kind of record.
    pub fn from_record(key: Option<&[u8]>, value: Option<&[u8]>) -> Option<Self> {
        let value = value.filter(|_| key == Some(KEY.as_bytes()))?;
        let (TAG, mut reader) = Reader::new(value, FORMAT).ok()? else { return None };
        let jobs = reader.get().ok()?;
        reader.finish().ok().map(|()| jobs)
    }

    pub fn add_to(&self, set: &mut OffsetSet) {
        self.runs.iter().for_each(|run| set.insert(run));
        self.words.iter().for_each(|&(index, bits)| set.insert_word(index, bits));
    }
}
