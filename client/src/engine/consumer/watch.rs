//! When a consumer with many partitions has read a partition to the end, it asks the broker to watch that partition.
//! The consumer then fetches only the partitions that change. A long poll would have to list all partitions again for
//! each record.
//!
//! Watching costs an extra round trip per record, so a consumer with few partitions keeps using long polls. A watched
//! assignment counts as `State::Fetching`, so a seek or a new leader cancels its wait just as it cancels a fetch.

use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{FetchedPartition, WatchReply};

use super::consumers::Consumers;
use super::state::State;
use crate::engine::cluster::context::Context;
use crate::engine::connection::request_table::{FetchItem, Request};
use crate::engine::connection::watches::ReadMode;
use crate::engine::connection::wire::ProtocolViolation;
use crate::engine::step::time::MILLIS;
use crate::engine::{ConsumerId, Effects, Isolation};

impl Consumers {
    /// Whether a consumer uses watches on this connection. False for a consumer that waits for a minimum number of
    /// bytes, because only a long poll supports that minimum.
    pub(super) fn uses_watches(
        &self,
        cx: &Context,
        consumer: ConsumerId,
        connection: usize,
    ) -> bool {
        let link = cx.connections[connection].link.as_ref();
        self[consumer].assignment_count > cx.config.long_poll_partitions_max
            && self[consumer].config.bytes_min == 1
            && link.is_some_and(|link| link.watches.are_usable(cx.now))
    }

    /// Watches a partition instead of fetching it again, if this result has brought the assignment to the end of the
    /// partition.
    pub(super) fn watch_if_finished(
        &mut self,
        cx: &mut Context,
        item: &FetchItem,
        fetched: &FetchedPartition,
    ) {
        let Some(at) = self.assignments.get(&item.assignment) else { return };
        let Some(connection) = at.connection else { return };
        let isolation = self[at.consumer].config.isolation;
        let end = isolation.end(fetched.stable_end, fetched.committed_end);
        let is_finished = (end..=fetched.committed_end).contains(&at.next_offset)
            && !at.follower_fetch.is_behind(fetched.committed_end);
        if !is_finished
            || at.state() != State::Idle
            || !self.uses_watches(cx, at.consumer, connection)
        {
            return;
        }

        let Some(link) = cx.connections[connection].open_link() else { return };
        let mode = ReadMode {
            any_replica: at.follower_fetch.is_active,
            read_committed: isolation == Isolation::ReadCommitted,
        };
        let watched = FetchItem { offset: at.next_offset, ..*item };
        link.watches.add(watched, mode, |other| self.is_current(other));
        if let Some(at) = self.assignments.get_mut(&item.assignment) {
            at.progress.begin_fetch();
        }
    }

    pub(crate) fn send_watches<T>(
        &self,
        cx: &mut Context,
        connection: usize,
        effects: &mut Effects<T>,
    ) {
        while let Some(link) = cx.connections[connection].open_link()
            && let Some(watch) = link.watches.next_request(|item| self.is_current(item))
        {
            let answer_nanos = cx.config.request_nanos_max + u64::from(watch.wait_max_ms) * MILLIS;
            let correlation = link.begin(Request::Watch, cx.now.after(answer_nanos));
            let mut bytes = Vec::new();
            watch.encode(correlation, &mut bytes);
            cx.send_frames(connection, correlation, bytes, effects);
        }
    }

    /// Handles a reply or a refusal. After a refusal, the next fetches find out whether a partition has an error.
    pub(crate) fn on_watch_answer(
        &mut self,
        cx: &mut Context,
        connection: usize,
        kind: FrameKind,
        control: &[u8],
    ) -> Result<(), ProtocolViolation> {
        let link = cx.connections[connection].link.as_mut().ok_or("no connection")?;
        let items = match kind {
            FrameKind::WatchReply => {
                let reply = WatchReply::decode(control).map_err(|_| "malformed watch reply")?;
                link.watches.on_reply(&reply.changed)
            }
            FrameKind::Error => link.watches.on_refused(cx.now),
            _ => return Err("answer of the wrong kind"),
        };
        self.end_watches(cx, &items);
        Ok(())
    }

    /// Ends the watches of these assignments, and schedules a fetch for each one. Skips any assignment whose generation
    /// has changed in the meantime.
    pub(crate) fn end_watches(&mut self, cx: &mut Context, items: &[FetchItem]) {
        for item in items {
            if let Some(at) = self.assignments.get_mut(&item.assignment)
                && at.progress.generation() == item.generation
            {
                at.progress.end_fetch(item.generation);
                self.schedule_fetch(cx, item.assignment);
            }
        }
    }
}
