//! The recent time spans in which one condition held.

use std::collections::VecDeque;

use corelog_base::io::time::{Monotonic, Nanos};

/// Maximum number of spans kept. Older spans are forgotten, so if a request covers more spans than this, its overlap is
/// underestimated.
const SPANS_MAX: usize = 256;

#[derive(Debug)]
pub struct Spans {
    /// The start and end of each finished span, oldest first.
    closed: VecDeque<(Monotonic, Monotonic)>,
    open_since: Option<Monotonic>,
}

impl Default for Spans {
    fn default() -> Self {
        Self { closed: VecDeque::with_capacity(SPANS_MAX), open_since: None }
    }
}

impl Spans {
    /// Notes whether the condition holds from now on.
    #[inline]
    pub fn set(&mut self, now: Monotonic, holds: bool) {
        if holds {
            self.open_since.get_or_insert(now);
        } else if let Some(start) = self.open_since.take() {
            if self.closed.len() == SPANS_MAX {
                self.closed.pop_front();
            }
            self.closed.push_back((start, now));
        }
    }

    /// How long the condition has held since `from`.
    pub fn overlap(&self, from: Monotonic, now: Monotonic) -> Nanos {
        let closed = self.closed.iter().rev().copied().take_while(|(_, end)| *end > from);
        let spans = closed.chain(self.open_since.map(|start| (start, now)));
        Nanos(spans.map(|(start, end)| end.since(start.max(from))).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlap_counts_partial_and_open_spans() {
        let mut spans = Spans::default();
        for (at, holds) in [(1, true), (5, false), (10, true), (12, true), (20, false), (30, true)]
        {
            spans.set(Monotonic(at), holds);
        }
        let overlaps = [0, 15, 31].map(|from| spans.overlap(Monotonic(from), Monotonic(33)).0);
        assert_eq!(overlaps, [17, 8, 2]);
    }
}
