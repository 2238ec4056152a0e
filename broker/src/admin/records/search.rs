//! Finds the matching records of several partitions, in the order of their append times: forward from a position, or
//! backward from the end. Browsing is a search that every record matches.
//!
//! It is a merge of sorted lists, one for each partition. A list is filled by reading a *window* of offsets, when its
//! partition is the next in time. So the partitions advance together, and the search stops as soon as a page is full.
//! The lists hold only offsets: the records of a page are read again, which bounds the memory for any number of partitions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use corelog::{ConsumedRecord, Offset, Position};
use serde_json::{Value, json};

use super::{Filter, Progress, RECORDS_MAX, STEP_TIME, Throttle, consumer, record_json};
use crate::admin::clients::{OpenClient, PATIENCE};
use crate::admin::http::HttpError;

/// A window gets as many offsets as should have these bytes. A step cannot end within a window.
const WINDOW_BYTES: u64 = 4 << 20;
/// A window with larger records than expected is given up at this size.
const WINDOW_BYTES_MAX: u64 = 4 * WINDOW_BYTES;
/// Matches of a page that lie at most so far apart are read in one go.
const GAP_MAX: u64 = 100;
const PROBLEMS_MAX: usize = 5;

pub struct Search {
    topic: String,
    /// `End`: the search goes backward.
    from: Position,
    filter: Filter,
    cursors: BTreeMap<u32, Cursor>,
    /// The partitions that may have further matches, by [`Cursor::rank`].
    next: BinaryHeap<Reverse<(i64, u32)>>,
    bytes: u64,
    /// The partitions that were given up, with the reasons.
    problems: BTreeMap<u32, String>,
}

/// The progress in one partition.
#[derive(Debug, Default)]
struct Cursor {
    unread: Range<u64>,
    /// Number of offsets that the search covers.
    total: u64,
    /// Offsets behind the first record of an open transaction.
    held_back: u64,
    /// Offsets and append times, in the order of the search. At most [`RECORDS_MAX`].
    matches: VecDeque<(u64, i64)>,
    /// Append time of the record at which the search has arrived.
    reached_ms: Option<i64>,
    window_len: u64,
}

impl Cursor {
    /// The partition with the lowest rank is next. `None`: it has no further match.
    fn rank(&self, is_backward: bool) -> Option<i64> {
        if self.matches.is_empty() && self.unread.is_empty() {
            return None;
        }
        let time_ms = self.matches.front().map(|(_, time_ms)| *time_ms).or(self.reached_ms);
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

    /// Returns up to `wanted` further matches, and the progress of the whole search.
    pub fn step(
        &mut self,
        session: &OpenClient,
        throttle: &Throttle,
        wanted: usize,
    ) -> (Value, Progress) {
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
        let answer = json!({
            "records": records, "bytes": self.bytes, "total": sum(|cursor| cursor.total),
            "unread": sum(|cursor| cursor.unread.end - cursor.unread.start),
            "held_back": sum(|cursor| cursor.held_back), "failed_partitions": self.problems.len(),
            "problems": problems.map(|(partition, why)| format!("partition {partition}: {why}")).collect::<Value>(),
        });
        let progress = match (self.next.is_empty(), found.len() == wanted) {
            (true, _) => Progress::Complete,
            (false, true) => Progress::Paused,
            (false, false) => Progress::Running,
        };
        (answer, progress)
    }

    /// Does one of three things for a partition: looks up its offsets, returns its next match, or reads a window.
    fn advance(&mut self, source: &Source<'_>, partition: u32) -> Result<Option<u64>, HttpError> {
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
                window_len: RECORDS_MAX as u64 / partitions + 1,
                ..Cursor::default()
            };
            self.cursors.insert(partition, cursor);
            return Ok(None);
        };
        if let Some((offset, _)) = cursor.matches.pop_front() {
            return Ok(Some(offset));
        }
        self.bytes += read_window(source, partition, cursor, &self.filter, is_backward)?;
        Ok(None)
    }

    /// Reads the records of these partitions and offsets. Leaves out those that were deleted meanwhile.
    fn load(&mut self, source: &Source<'_>, found: &[(u32, u64)]) -> Vec<Value> {
        let mut sorted = found.to_vec();
        sorted.sort_unstable();
        let mut loaded = BTreeMap::new();
        for run in sorted.chunk_by(|left, right| left.0 == right.0 && right.1 - left.1 <= GAP_MAX) {
            let ((partition, first), (_, last)) = (run[0], run[run.len() - 1]);
            let result = source.read(partition, first..last + 1, |record| {
                let place = (partition, record.offset().0);
                if run.contains(&place) {
                    loaded.insert(place, record_json(record));
                }
                ControlFlow::Continue(())
            });
            if let Err(error) = result {
                self.problems.insert(partition, error.to_string());
            }
        }
        found.iter().filter_map(|place| loaded.remove(place)).collect()
    }
}

/// Reads the next window of a partition that has no matches left. Returns the bytes of its records.
fn read_window(
    source: &Source<'_>,
    partition: u32,
    cursor: &mut Cursor,
    filter: &Filter,
    is_backward: bool,
) -> Result<u64, HttpError> {
    let Range { start, end } = cursor.unread;
    let len = cursor.window_len.min(end - start);
    let window = if is_backward { end - len..end } else { start..start + len };
    let (mut matches, mut bytes, mut is_too_large) = (VecDeque::new(), 0, false);
    // The first and the last record that was read, and whether matches were left for a later window.
    let (mut first, mut last, mut has_overflowed) = (None, None, false);
    source.read(partition, window.clone(), |record| {
        let (place, fields) = ((record.offset().0, record.append_time_ms()), record.get());
        is_too_large = bytes > WINDOW_BYTES_MAX;
        if is_too_large {
            return ControlFlow::Break(());
        }
        if filter.matches(&fields) {
            has_overflowed = matches.len() == RECORDS_MAX;
            match (has_overflowed, is_backward) {
                (true, false) => return ControlFlow::Break(()),
                (true, true) => _ = matches.pop_front(),
                (false, _) => {}
            }
            matches.push_back(place);
        }
        let headers =
            fields.headers.map(|header| header.name.len() + header.value.map_or(0, <[u8]>::len));
        // Each record counts some bytes, so that a window of empty records has a bound too.
        bytes += (16
            + fields.key.map_or(0, <[u8]>::len)
            + fields.value.map_or(0, <[u8]>::len)
            + headers.sum::<usize>()) as u64;
        (first, last) = (first.or(Some(place)), Some(place));
        ControlFlow::Continue(())
    })?;
    if is_too_large && is_backward {
        // The newest records of the window were not reached.
        cursor.window_len = (len / 8).max(1);
        return Ok(0);
    }
    let reached = match (is_backward, has_overflowed) {
        (true, true) => matches.front().copied(),
        (true, false) => first,
        (false, _) => last,
    };
    let is_partial = has_overflowed || is_too_large;
    let reached_offset = reached.map(|(offset, _)| offset).filter(|_| is_partial);
    if is_backward {
        cursor.unread.end = reached_offset.unwrap_or(window.start);
        matches.make_contiguous().reverse();
    } else {
        cursor.unread.start = reached_offset.map_or(window.end, |offset| offset + 1);
    }
    cursor.reached_ms = reached.map(|(_, time_ms)| time_ms).or(cursor.reached_ms);
    cursor.matches = matches;
    cursor.window_len = match is_partial {
        true => RECORDS_MAX as u64,
        false => (len.saturating_mul(WINDOW_BYTES) / bytes.max(1)).clamp(1, len.saturating_mul(4)),
    };
    Ok(bytes)
}

impl Source<'_> {
    /// Visits the committed records with these offsets, which lie below the last stable offset.
    fn read(
        &self,
        partition: u32,
        offsets: Range<u64>,
        mut visit: impl FnMut(&ConsumedRecord) -> ControlFlow<()>,
    ) -> Result<(), HttpError> {
        const POLL: Duration = Duration::from_millis(5);
        let mut consumer = consumer(&self.session.client);
        consumer.assign(self.topic, partition, Position::Offset(Offset(offsets.start)));
        let (mut position, mut advanced_at) = (offsets.start, Instant::now());
        while position < offsets.end {
            if let Some(batch) = consumer.poll(POLL).map_err(|failed| failed.error)? {
                self.throttle.spend(batch.as_bytes().len());
                for record in batch {
                    if record.offset().0 >= offsets.end || visit(&record).is_break() {
                        return Ok(());
                    }
                }
            }
            // The position also passes offsets without a record: markers, aborted and compacted ones.
            match consumer.position(self.topic, partition).filter(|now| now.0 > position) {
                Some(now) => (position, advanced_at) = (now.0, Instant::now()),
                None if advanced_at.elapsed() > PATIENCE => return Err(HttpError::Pending),
                None => {}
            }
        }
        Ok(())
    }
}
