//! Scheduled actions, ordered by time. Actions with the same time run in the order in which they were scheduled.

use std::collections::BTreeMap;

#[derive(Debug)]
pub struct Queue<A> {
    /// Actions, keyed by time and sequence number.
    planned: BTreeMap<(u64, u64), A>,
    number: u64,
}

impl<A> Default for Queue<A> {
    fn default() -> Self {
        Self { planned: BTreeMap::new(), number: 0 }
    }
}

impl<A> Queue<A> {
    /// Schedules an action at a virtual time in nanoseconds.
    pub fn at(&mut self, at: u64, action: A) {
        self.number += 1;
        self.planned.insert((at, self.number), action);
    }

    pub fn take_next(&mut self) -> Option<(u64, A)> {
        self.planned.pop_first().map(|((at, _), action)| (at, action))
    }

    pub fn len(&self) -> usize {
        self.planned.len()
    }

    pub fn is_empty(&self) -> bool {
        self.planned.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_come_by_time_and_then_in_the_order_planned() {
        let mut queue = Queue::default();
        for (at, action) in [(5, 'c'), (3, 'a'), (5, 'd'), (3, 'b')] {
            queue.at(at, action);
        }
        let order: String =
            std::iter::from_fn(|| queue.take_next()).map(|(_, action)| action).collect();
        assert_eq!(order, "abcd");
    }
}
