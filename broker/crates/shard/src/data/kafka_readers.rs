//! Observes Kafka consumers, which manage their positions without telling any broker.
//!
//! - The controller learns which topics they read, so that a later topic of the same name starts above their positions.
//! - A coordinator learns where they began to fetch, and so which records they have missed. A fetch names no group, but
//!   every Kafka client asks for a partition's bounds before it resets its position, and its next fetch shows where it
//!   has gone. Clients are told apart only by their accounts, so several starts are kept for each account.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_base::account::Account;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::{Change, Topic};
use corelog_lanes::partitions::{KafkaReads, Observation};
use corelog_log::PartitionBounds;
use corelog_protocol::ids::{Epoch, Offset, PartitionId, TopicId};
use corelog_protocol::message::FetchPartition;
use corelog_step::Cx;

/// The most entries in each table. Together they take less than 2 MiB.
const READERS_MAX: usize = 16_384;
/// The number of starts that are kept for each account and partition.
const STARTS_MAX: usize = 4;
/// The time between two checks that the metadata lists a partition's topic as being read, and between two reports.
const CHECK_EVERY: Nanos = Nanos::from_secs(60);
const REPORT_AGAIN_AFTER: Nanos = Nanos::from_millis(500);
/// How long after the first fetch at a new leader its other consumers may still be arriving.
const ARRIVAL_TIME: Nanos = Nanos::from_secs(30);
/// The most topics in one report.
const REPORTED_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct KafkaReaders {
    /// The partitions and account checksums that have asked for the bounds, and have not reset a position since, each
    /// with the end that it was told.
    awaiting_fetch: BTreeMap<(PartitionId, u32), Offset>,
    /// The newest start comes first. An unused slot is 0, from which a consumer has missed nothing.
    starts: BTreeMap<(PartitionId, u32), [Offset; STARTS_MAX]>,
    /// The highest key that `starts` has dropped.
    forgotten_max: Option<(PartitionId, u32)>,
    /// How often `awaiting_fetch` was cleared.
    overflows: u64,
    /// The topics to report at the end of the step, each with the highest end of its partitions.
    unreported: BTreeMap<TopicId, Offset>,
}

impl KafkaReaders {
    /// Called when a client asks for the bounds of a partition whose oldest records have been deleted.
    pub fn on_bounds(&mut self, partition: PartitionId, account: &Account, end: Offset) {
        // Monitoring tools ask without ever fetching. A consumer's entry is needed for only a round trip.
        if self.awaiting_fetch.len() >= READERS_MAX {
            self.awaiting_fetch.clear();
            self.overflows += 1;
        }
        self.awaiting_fetch.insert((partition, account.checksum()), end);
    }

    /// Called when a Kafka client fetches at an offset that is in range.
    #[inline]
    pub fn on_fetch(
        &mut self,
        cx: &Cx<'_>,
        account: &Account,
        wanted: &FetchPartition,
        reads: &mut KafkaReads,
        (epoch, bounds): (Epoch, PartitionBounds),
    ) {
        let (now, id) = (cx.now.monotonic, wanted.partition);
        if reads.check_at <= now {
            let is_due = self.note_topic(cx, id, bounds.high_watermark);
            reads.check_at = now + if is_due { REPORT_AGAIN_AFTER } else { CHECK_EVERY };
        }

        // After a leader change, a consumer may arrive with a position that it has reset at the previous leader.
        let observation = self.observation(now, reads, (epoch, bounds));
        reads.observation = Some(observation);
        let may_have_reset =
            now < observation.since + ARRIVAL_TIME && observation.log_start > Offset(0);
        if !may_have_reset && self.awaiting_fetch.range((id, 0)..=(id, u32::MAX)).next().is_none() {
            return;
        }
        let reader = (id, account.checksum());
        if may_have_reset && self.seen_start(reader, Offset(u64::MAX)) < Some(observation.log_start)
        {
            self.add_start(reader, wanted.offset);
        }

        // A fetch between the bounds comes from another client of the account. One at the end may do so too, while the
        // client that has asked goes on at the log start.
        let is_at_bound = |end: &Offset| wanted.offset <= bounds.log_start || wanted.offset >= *end;
        if self.awaiting_fetch.get(&reader).is_some_and(is_at_bound) {
            self.awaiting_fetch.remove(&reader);
            self.add_start(reader, wanted.offset);
            self.add_start(reader, bounds.log_start);
        }
    }

    /// The partition's current observation, or one that begins now.
    #[inline]
    pub fn observation(
        &self,
        now: Monotonic,
        reads: &KafkaReads,
        (epoch, bounds): (Epoch, PartitionBounds),
    ) -> Observation {
        let (overflows, PartitionBounds { log_start, high_watermark, .. }) =
            (self.overflows, bounds);
        let current = reads.observation.filter(|it| (it.epoch, it.overflows) == (epoch, overflows));
        current.unwrap_or(Observation { epoch, overflows, since: now, log_start, high_watermark })
    }

    fn add_start(&mut self, reader: (PartitionId, u32), start: Offset) {
        // The lowest partition ids are the most likely to belong to purged topics.
        if self.starts.len() >= READERS_MAX && !self.starts.contains_key(&reader) {
            let forgotten = self.starts.pop_first().map(|(reader, _)| reader);
            self.forgotten_max = self.forgotten_max.max(forgotten);
        }
        let starts = self.starts.entry(reader).or_default();
        if !starts.contains(&start) {
            starts.rotate_right(1);
            starts[0] = start;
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

    /// The highest start from which a client of the account can have reached `position`. If the client began lower, too
    /// many records count as missed, which is safer than too few.
    pub fn start_of(
        &self,
        reader: (PartitionId, u32),
        position: Offset,
        observation: Observation,
    ) -> Option<Offset> {
        let seen = self.seen_start(reader, position);
        let may_be_forgotten = seen.is_none() && Some(reader) <= self.forgotten_max;
        // A commit can overtake the first fetch after a reset.
        if may_be_forgotten || self.awaiting_fetch.get(&reader) == Some(&position) {
            return Some(position);
        }

        // A client that has not been seen may have reset its position before the observation began. That was at most to
        // the end that the partition had then.
        let is_unseen = observation.log_start > seen.unwrap_or_default();
        if is_unseen { Some(position.min(observation.high_watermark)) } else { seen }
    }

    fn seen_start(&self, reader: (PartitionId, u32), position: Offset) -> Option<Offset> {
        self.starts.get(&reader)?.iter().copied().filter(|start| *start <= position).max()
    }
}
