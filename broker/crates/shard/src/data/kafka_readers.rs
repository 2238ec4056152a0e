//! Observes Kafka consumers, which manage their positions without telling any broker.
//!
//! - The controller learns which topics they read, so that a later topic of the same name starts above their positions.
//! - A coordinator learns where they began to fetch, and so which records they have missed. A fetch names no group, but
//!   every Kafka client asks for a partition's bounds before it resets its position, and its next fetch shows where it
//!   has gone. Clients are told apart by their accounts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_base::account::Account;
use corelog_base::io::time::Nanos;
use corelog_controller::{Change, Topic};
use corelog_log::PartitionBounds;
use corelog_protocol::ids::{Offset, PartitionId, TopicId};
use corelog_protocol::message::FetchPartition;

use crate::Cx;
use crate::lanes::partitions::ReadTimes;

/// The most entries in each table. Together they take less than 1 MiB.
const READERS_MAX: usize = 16_384;
/// The time between two checks that the metadata lists a partition's topic as being read, and between two reports.
const CHECK_EVERY: Nanos = Nanos::from_secs(60);
const REPORT_AGAIN_AFTER: Nanos = Nanos::from_millis(500);
/// How long after the first fetch at a new leader its other consumers may still be arriving.
const ARRIVAL_TIME: Nanos = Nanos::from_secs(30);
/// The most topics in one report.
const REPORTED_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct KafkaReaders {
    /// The partitions and account checksums that have asked for the bounds, and have not fetched since.
    awaiting_fetch: BTreeSet<(PartitionId, u32)>,
    starts: BTreeMap<(PartitionId, u32), Offset>,
    /// The topics to report at the end of the step, each with the highest end of its partitions.
    unreported: BTreeMap<TopicId, Offset>,
}

impl KafkaReaders {
    /// Called when a client asks for the bounds of a partition whose oldest records have been deleted.
    pub fn on_bounds(&mut self, partition: PartitionId, account: &Account) {
        // Monitoring tools ask without ever fetching. A consumer's entry is needed for only a round trip.
        if self.awaiting_fetch.len() >= READERS_MAX {
            self.awaiting_fetch.clear();
        }
        self.awaiting_fetch.insert((partition, account.checksum()));
    }

    /// Called when a Kafka client fetches at an offset that is in range.
    #[inline]
    pub fn on_fetch(
        &mut self,
        cx: &Cx<'_>,
        account: &Account,
        wanted: &FetchPartition,
        times: &mut ReadTimes,
        bounds: PartitionBounds,
    ) {
        let (now, id) = (cx.now.monotonic, wanted.partition);
        if times.check_at.is_none_or(|at| at + CHECK_EVERY <= now) {
            times.arrivals_until = now + ARRIVAL_TIME;
        }
        if times.check_at.is_none_or(|at| at <= now) {
            let is_due = self.note_topic(cx, id, bounds.high_watermark);
            times.check_at = Some(now + if is_due { REPORT_AGAIN_AFTER } else { CHECK_EVERY });
        }

        // After a leader change, a consumer may arrive with a position that it has reset at the previous leader.
        let may_have_reset = now < times.arrivals_until && bounds.log_start > Offset(0);
        if !may_have_reset && self.awaiting_fetch.range((id, 0)..=(id, u32::MAX)).next().is_none() {
            return;
        }
        let reader = (id, account.checksum());
        let is_unknown = self.starts.get(&reader).is_none_or(|start| *start < bounds.log_start);
        if self.awaiting_fetch.remove(&reader) || may_have_reset && is_unknown {
            // The lowest partition ids are the most likely to belong to purged topics.
            if self.starts.len() >= READERS_MAX {
                self.starts.pop_first();
            }
            self.starts.insert(reader, wanted.offset);
        }
    }

    /// Returns whether the topic of a partition that ends at `end` has to be reported.
    fn note_topic(&mut self, cx: &Cx<'_>, partition: PartitionId, end: Offset) -> bool {
        let metadata = cx.view.state();
        let is_due = |topic: &&Arc<Topic>| metadata.lacks_read_report(topic, end, cx.now.wall);
        let Some(topic) = metadata.topic_of(partition).filter(is_due) else { return false };
        let highest = self.unreported.entry(topic.id).or_default();
        *highest = end.max(*highest);
        true
    }

    pub fn take_report(&mut self, cx: &Cx<'_>) -> Option<Change> {
        let ends: Vec<_> =
            std::iter::from_fn(|| self.unreported.pop_first()).take(REPORTED_MAX).collect();
        (!ends.is_empty()).then_some(Change::TopicsRead { ends, now: cx.now.wall })
    }

    pub fn start_of(&self, partition: PartitionId, account_checksum: u32) -> Option<Offset> {
        self.starts.get(&(partition, account_checksum)).copied()
    }
}
