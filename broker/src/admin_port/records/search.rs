//! Finds the matching records of several partitions in append time order, either forward from a position or backward
//! from the end. Browsing is a search that every record matches.
//!
//! The search merges sorted lists, one per partition. When a partition comes next in time order, the search reads a
//! window of offsets to fill that partition's list. The partitions therefore advance together, and the search stops as
//! soon as a page is full. To bound memory use for any number of partitions, the lists hold only offsets, and the
//! search rereads the records for each page.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use corelog::{ConsumedRecord, FetchedRecord, Offset, Position};

use super::{Filter, PAGE_RECORDS, Progress, STEP_TIME, ScanStep, ShownRecord, Throttle, consumer};
use crate::admin_port::clients::{OpenClient, PATIENCE};
use crate::admin_port::http::{HttpError, Result};

/// Target size of a window. A step cannot end within a window.
const WINDOW_BYTES: u64 = 4 << 20;
/// Maximum factor by which the number of offsets grows from one window to the next.
const WINDOW_GROWTH: u64 = 4;
/// If a window's records are larger than expected, the search abandons the window at this size.
const WINDOW_BYTES_MAX: u64 = 4 * WINDOW_BYTES;
/// Timeout for a read. Aborted records do not count toward the byte limit, so only this timeout bounds a window full of
/// aborted records.
const READ_TIME_MAX: Duration = Duration::from_secs(3);
/// Matches on a page that are at most this many offsets apart are read together.
const DISTANCE_MAX: u64 = 100;
const PROBLEMS_MAX: usize = 5;

pub struct Search {
    topic: String,
    /// The position at which the search starts. If it is `End`, the search goes backward.
    from: Position,
    filter: Filter,
    cursors: BTreeMap<u32, Cursor>,
    /// The partitions that may have more matches, ordered by [`Cursor::rank`].
    next: BinaryHeap<Reverse<(i64, u32)>>,
    bytes: u64,
    /// The partitions that were abandoned, with the reasons.
    problems: BTreeMap<u32, String>,
}

/// The progress in one partition.
#[derive(Debug, Default)]
struct Cursor {
    unread: Range<u64>,
    /// Number of offsets that the search covers.
    total: u64,
    /// Number of offsets after the first record of an open transaction.
    held_back: u64,
    /// The matches that have not been returned yet, in search order. Holds at most [`PAGE_RECORDS`].
    matches: VecDeque<Match>,
    /// Append time of the record that the search has reached.
    reached_ms: Option<i64>,
    window_len: u64,
}

#[derive(Clone, Copy, Debug)]
struct Match {
    offset: u64,
    /// Append time.
    time_ms: i64,
}

impl Match {
    fn of(record: &ConsumedRecord) -> Self {
        Self { offset: record.offset().0, time_ms: record.append_time_ms() }
    }
}

impl Cursor {
    /// Returns this partition's rank, or `None` if the partition has no more matches. The partition with the lowest
    /// rank is next.
    fn rank(&self, is_backward: bool) -> Option<i64> {
        if self.matches.is_empty() && self.unread.is_empty() {
            return None;
        }
        let time_ms = self.matches.front().map(|next| next.time_ms).or(self.reached_ms);
        Some(time_ms.map_or(i64::MIN, |ms| if is_backward { ms.saturating_neg() } else { ms }))
    }
}

/// A client, and the topic that it reads.
struct Source<'a> {
    session: &'a OpenClient,
    throttle: &'a Throttle,
    topic: &'a str,
}

impl Search {
    pub fn new(topic: &str, partitions: Range<u32>, from: Position, filter: Filter) -> Self {
        let next = partitions.map(|partition| Reverse((i64::MIN, partition))).collect();
        Self {
            topic: topic.into(),
            from,
            filter,
            cursors: BTreeMap::new(),
            next,
            bytes: 0,
            problems: BTreeMap::new(),
        }
    }

    /// Returns up to `wanted` more matches, and the progress of the whole search.
    pub fn step(
        &mut self,
        session: &OpenClient,
        throttle: &Throttle,
        wanted: usize,
    ) -> (ScanStep, Progress) {
        let topic = self.topic.clone();
        let source = Source { session, throttle, topic: &topic };
        let (mut found, begun) = (Vec::new(), Instant::now());
        while found.len() < wanted
            && begun.elapsed() < STEP_TIME
            && let Some(Reverse((_, partition))) = self.next.pop()
        {
            match self.advance(&source, partition) {
                Ok(offset) => {
                    found.extend(offset.map(|offset| (partition, offset)));
                    let rank = self.cursors[&partition].rank(self.from == Position::End);
                    self.next.extend(rank.map(|rank| Reverse((rank, partition))));
                }
                Err(error) => _ = self.problems.insert(partition, error.to_string()),
            }
        }
        let records = self.load(&source, &found);
        let sum = |count: fn(&Cursor) -> u64| self.cursors.values().map(count).sum::<u64>();
        let problems = self.problems.iter().take(PROBLEMS_MAX);
        let answer = ScanStep {
            records,
            bytes: self.bytes,
            total: sum(|cursor| cursor.total),
            unread: sum(|cursor| cursor.unread.end - cursor.unread.start),
            held_back: sum(|cursor| cursor.held_back),
            failed_partitions: self.problems.len(),
            problems: problems
                .map(|(partition, why)| format!("partition {partition}: {why}"))
                .collect(),
            ..ScanStep::default()
        };
        let progress = match (self.next.is_empty(), found.len() == wanted) {
            (true, _) => Progress::Complete,
            (false, true) => Progress::Paused,
            (false, false) => Progress::Running,
        };
        (answer, progress)
    }

    /// Does one of three things for a partition: looks up its offsets, returns its next match, or reads a window.
    fn advance(&mut self, source: &Source<'_>, partition: u32) -> Result<Option<u64>> {
        let is_backward = self.from == Position::End;
        let partitions = (self.next.len() + 1) as u64;
        let Some(cursor) = self.cursors.get_mut(&partition) else {
            let bounds = source.session.admin.offsets(source.topic, partition, self.from)?;
            let (start, end) = (bounds.log_start.0, bounds.stable_end.0.max(bounds.log_start.0));
            let first = if is_backward { start } else { bounds.found.0.clamp(start, end) };
            let cursor = Cursor {
                unread: first..end,
                total: end - first,
                held_back: bounds.committed_end.0.saturating_sub(end),
                window_len: PAGE_RECORDS as u64 / partitions + 1,
                ..Cursor::default()
            };
            self.cursors.insert(partition, cursor);
            return Ok(None);
        };
        if let Some(Match { offset, .. }) = cursor.matches.pop_front() {
            return Ok(Some(offset));
        }
        self.bytes += match is_backward {
            true => cursor.read_backward(source, partition, &self.filter)?,
            false => cursor.read_forward(source, partition, &self.filter)?,
        };
        Ok(None)
    }

    /// Reads the records at these partitions and offsets, skipping any that were deleted in the meantime.
    fn load(&mut self, source: &Source<'_>, found: &[(u32, u64)]) -> Vec<ShownRecord> {
        let mut sorted = found.to_vec();
        sorted.sort_unstable();
        let mut loaded = BTreeMap::new();
        for run in
            sorted.chunk_by(|left, right| left.0 == right.0 && right.1 - left.1 <= DISTANCE_MAX)
        {
            let ((partition, first), (_, last)) = (run[0], run[run.len() - 1]);
            let result = source.read(partition, first..last + 1, |record| {
                let location = (partition, record.offset().0);
                if run.contains(&location) {
                    loaded.insert(location, ShownRecord::of(record));
                }
                ControlFlow::Continue(())
            });
            match result {
                Ok(read_until) if read_until > last => {}
                Ok(_) => _ = self.problems.insert(partition, HttpError::Pending.to_string()),
                Err(error) => _ = self.problems.insert(partition, error.to_string()),
            }
        }
        found.iter().filter_map(|location| loaded.remove(location)).collect()
    }
}

/// Both functions read a partition's next window once its list of matches is empty. They return the size of the
/// window's records in bytes.
impl Cursor {
    fn read_forward(
        &mut self,
        source: &Source<'_>,
        partition: u32,
        filter: &Filter,
    ) -> Result<u64> {
        let len = self.window_len.min(self.unread.end - self.unread.start);
        let window = self.unread.start..self.unread.start + len;
        let mut bytes = 0;
        self.unread.start = source.read(partition, window.clone(), |record| {
            if bytes > WINDOW_BYTES_MAX || self.matches.len() == PAGE_RECORDS {
                return ControlFlow::Break(());
            }
            let fields = record.get();
            self.matches.extend(filter.matches(&fields).then(|| Match::of(record)));
            self.reached_ms = Some(record.append_time_ms());
            bytes += size(&fields);
            ControlFlow::Continue(())
        })?;
        self.window_len = if self.unread.start < window.end {
            PAGE_RECORDS as u64
        } else {
            next_window_len(len, bytes)
        };
        Ok(bytes)
    }

    /// Reads the next window of a backward search. Records can only be fetched forward, so the newest matches are known
    /// only if the window is read to its end.
    fn read_backward(
        &mut self,
        source: &Source<'_>,
        partition: u32,
        filter: &Filter,
    ) -> Result<u64> {
        let len = self.window_len.min(self.unread.end - self.unread.start);
        let window = self.unread.end - len..self.unread.end;
        let (mut newest_first, mut first_ms, mut bytes) = (VecDeque::new(), None, 0);
        let read_until = source.read(partition, window.clone(), |record| {
            if bytes > WINDOW_BYTES_MAX {
                return ControlFlow::Break(());
            }
            let fields = record.get();
            if filter.matches(&fields) {
                newest_first.truncate(PAGE_RECORDS - 1);
                newest_first.push_front(Match::of(record));
            }
            first_ms = first_ms.or(Some(record.append_time_ms()));
            bytes += size(&fields);
            ControlFlow::Continue(())
        })?;
        if read_until < window.end {
            self.window_len = (len / (2 * WINDOW_GROWTH)).max(1);
            return Ok(0);
        }
        match newest_first.get(PAGE_RECORDS - 1) {
            // The page is full, so older matches in this window may have been dropped. Leave their offsets unread, so
            // that a later read finds them.
            Some(oldest) => {
                (self.unread.end, self.reached_ms) = (oldest.offset, Some(oldest.time_ms));
                self.window_len = PAGE_RECORDS as u64;
            }
            None => {
                (self.unread.end, self.reached_ms) = (window.start, first_ms.or(self.reached_ms));
                self.window_len = next_window_len(len, bytes);
            }
        }
        self.matches = newest_first;
        Ok(bytes)
    }
}

/// Estimates from the previous window how many offsets hold [`WINDOW_BYTES`] of records.
fn next_window_len(len: u64, bytes: u64) -> u64 {
    (len.saturating_mul(WINDOW_BYTES) / bytes.max(1)).clamp(1, len.saturating_mul(WINDOW_GROWTH))
}

fn size(record: &FetchedRecord<'_>) -> u64 {
    /// Per-record overhead, so that a window of empty records is bounded too.
    const OVERHEAD_BYTES: usize = 16;
    let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    let headers: usize = record.headers.map(|header| header.name.len() + len(header.value)).sum();
    (OVERHEAD_BYTES + len(record.key) + len(record.value) + headers) as u64
}

impl Source<'_> {
    /// Visits the committed records at these offsets, which must be below the last stable offset. Returns the first
    /// remaining offset, which is where the read stood when `visit` stopped it or the time ran out.
    fn read(
        &self,
        partition: u32,
        offsets: Range<u64>,
        mut visit: impl FnMut(&ConsumedRecord) -> ControlFlow<()>,
    ) -> Result<u64> {
        const POLL: Duration = Duration::from_millis(5);
        // A fetch that waits at the end of the partition would delay the fetches of the next read.
        let mut consumer = consumer(&self.session.client, 1);
        consumer.assign(self.topic, partition, Position::Offset(Offset(offsets.start)));
        let (mut position, mut advanced_at) = (offsets.start, Instant::now());
        let deadline = advanced_at + READ_TIME_MAX;
        while position < offsets.end && advanced_at < deadline {
            if let Some(batch) = consumer.poll(POLL).map_err(|failed| failed.error)? {
                self.throttle.spend(batch.as_bytes().len());
                for record in batch {
                    if record.offset().0 >= offsets.end || visit(&record).is_break() {
                        return Ok(record.offset().0.min(offsets.end));
                    }
                }
            }
            // The position also advances over offsets that yield no record: transaction markers, aborted records and
            // compacted records.
            match consumer.position(self.topic, partition).filter(|now| now.0 > position) {
                Some(now) => (position, advanced_at) = (now.0, Instant::now()),
                None if advanced_at.elapsed() > PATIENCE => return Err(HttpError::Pending),
                None => {}
            }
        }
        Ok(position.min(offsets.end))
    }
}
