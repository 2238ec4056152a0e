//! Merges the fetches of a consumer that is reading a backlog of small batches.
//!
//! Small batches from different partitions share blocks on the broker's disk. One fetch reads such a block once,
//! whereas eight fetches read it eight times. Large batches share no blocks, so their fetches stay separate and run in
//! parallel.

use corelog_protocol::message::FETCH_PARTITIONS_MAX;

use super::consumers::Consumers;
use super::state::State;
use crate::engine::cluster::context::Context;
use crate::engine::connection::request_table::{FetchItem, FetchRequest};

/// A batch of this size fills most of the blocks that it touches.
pub(super) const SMALL_BATCH_BYTES_MAX: usize = 8 << 10;

impl Consumers {
    /// If a completed fetch and a larger fetch in flight are both reading a backlog of small batches, makes the
    /// partitions of the completed fetch wait for the larger one.
    ///
    /// When the larger fetch completes, the partitions of both are scheduled together, so the next fetch contains all
    /// of those partitions. With each merge, a waiting partition ends up in a fetch that is at least twice as large, so
    /// the partition waits only a few times.
    pub(super) fn merge_backlogs(
        &mut self,
        cx: &mut Context,
        connection: usize,
        answered: &FetchRequest,
    ) {
        let Some(link) = cx.connections[connection].open_link() else { return };
        let waits_for_bytes = self[answered.consumer].config.bytes_min > 1;
        if link.fetches == 0 || waits_for_bytes || !self.has_small_backlog(answered.items()) {
            return;
        }

        let count = answered.items().count();
        let sizes = count..=FETCH_PARTITIONS_MAX.saturating_sub(count);
        let larger = link.requests.fetches_mut().find(|fetch| {
            fetch.consumer == answered.consumer
                && sizes.contains(&fetch.items().count())
                && self.has_small_backlog(fetch.requested())
        });
        let Some(larger) = larger else { return };

        for item in answered.items() {
            if self.is_current(item)
                && let Some(assignment) = self.assignments.get_mut(&item.assignment)
                && assignment.state() == State::Idle
            {
                assignment.progress.begin_fetch();
                larger.waiting.push(FetchItem { offset: assignment.next_offset, ..*item });
            }
        }
    }

    /// Whether a broker would reply to a fetch of these items without waiting for new records.
    fn has_small_backlog<'a>(&self, items: impl IntoIterator<Item = &'a FetchItem>) -> bool {
        items.into_iter().any(|item| {
            self.assignments.get(&item.assignment).is_some_and(|assignment| {
                assignment.progress.generation() == item.generation && assignment.has_small_backlog
            })
        })
    }
}
