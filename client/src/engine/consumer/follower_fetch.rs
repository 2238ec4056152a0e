//! Fetching from followers. A consumer with a rack fetches from the replica in that rack, even if that replica is a
//! follower, to save traffic between racks (Kafka: KIP-392). If the follower refuses, is unresponsive or lags, the
//! consumer falls back to the leader for a few seconds.
//!
//! Followers serve only committed records, and every entry is validated like one from a leader, so the choice of
//! replica changes neither the records nor their order. When the consumer switches replicas, it carries over only the
//! next offset.

use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{BrokerId, Offset, ShardId};
use corelog_protocol::message::ReplicaPlace;

use super::assignment::Assignment;
use super::consumers::Consumers;
use super::state::State;
use crate::engine::cluster::context::Context;
use crate::engine::cluster::redirects::means_stale_metadata;
use crate::engine::step::ids::AssignmentId;
use crate::engine::step::time::{MILLIS, Monotonic};

/// How long a consumer stays with the leader after a fallback, in ns. Jitter shortens this time by up to a quarter.
const LEADER_ONLY_NANOS: u64 = 5_000 * MILLIS;

/// Maximum time in ns that a follower may go without progress while it is behind the partition's known end.
const LAG_NANOS_MAX: u64 = 1_000 * MILLIS;

/// Follower fetch state of one assignment.
#[derive(Debug, Default)]
pub(crate) struct FollowerFetch {
    /// Whether the current or last fetch goes to a follower.
    pub is_active: bool,
    /// Time until which only the leader is used.
    not_before: Monotonic,
    /// Highest known end of the partition, from its leader or a follower.
    known_end: Offset,
    /// The last time at which the follower returned data or was caught up. Initially the time of the first fetch from
    /// the follower.
    last_progress: Monotonic,
}

impl FollowerFetch {
    /// Sets whether the next fetches go to a follower.
    fn set_source(&mut self, is_follower: bool, now: Monotonic) {
        if is_follower && !self.is_active {
            self.last_progress = now;
        }
        self.is_active = is_follower;
    }

    /// Whether a replica with this end offset lacks records that another replica has.
    pub(crate) fn is_behind(&self, end: Offset) -> bool {
        end < self.known_end
    }

    /// Updates the partition's known end with the value that the leader reported.
    pub(crate) fn on_leader_end(&mut self, end: Offset) {
        self.known_end = end;
    }
}

impl Consumers {
    /// Chooses the replica for an assignment's next fetches: the closest follower, else the leader. Returns the
    /// connection to that replica, or None if the partition has no leader.
    pub(crate) fn select_source(&mut self, cx: &mut Context, id: AssignmentId) -> Option<usize> {
        let source = self.source(cx, self.assignments.get(&id)?);
        let at = self.assignments.get_mut(&id)?;
        at.connection = source.map(|(connection, _)| connection);
        at.follower_fetch.set_source(source.is_some_and(|(_, is_follower)| is_follower), cx.now);
        at.connection
    }

    /// Connection that `select_source` would choose now.
    pub(crate) fn preferred_source(&self, cx: &mut Context, id: AssignmentId) -> Option<usize> {
        self.source(cx, self.assignments.get(&id)?).map(|(connection, _)| connection)
    }

    /// Connection to the best replica, and whether that is a follower.
    fn source(&self, cx: &mut Context, at: &Assignment) -> Option<(usize, bool)> {
        let leader = at.partition_in(&cx.topics)?.leader()?;
        match self.closest_follower(cx, at) {
            Some((broker, shard)) => Some((cx.connection_to(broker, shard), true)),
            None => Some((leader, false)),
        }
    }

    /// Returns a follower in the consumer's rack. Returns None if there is no such follower, if the partition has no
    /// leader, or if the leader is in that rack. Also returns None for a while after a fallback.
    fn closest_follower(&self, cx: &Context, at: &Assignment) -> Option<(BrokerId, ShardId)> {
        let rack = self[at.consumer].config.rack.as_deref()?;
        if rack.is_empty() || cx.now < at.follower_fetch.not_before {
            return None;
        }
        let partition = at.partition_in(&cx.topics)?;
        let leader = cx.connections[partition.leader()?].broker;
        let is_near = |id: BrokerId| cx.cluster.get(id).is_some_and(|place| place.rack == rack);
        if is_near(leader) {
            return None;
        }
        let shard = |ReplicaPlace { lane, broker, shard }| {
            let shards = cx.cluster.get(broker)?.shards;
            Some((broker, shard.unwrap_or(lane.shard(shards))))
        };
        let replicas = cx.topics[partition.topic].replicas.get(&partition.lane)?.iter().copied();
        let near = replicas
            .filter(|replica| replica.broker != leader && is_near(replica.broker))
            .filter_map(shard);
        let near: Vec<_> = near.filter(|&(id, shard)| cx.is_reachable(id, shard)).collect();
        // If several followers are in the rack, spread the partitions across them.
        let turn = (partition.id.0 as usize).checked_rem(near.len())?;
        near.get(turn).copied()
    }

    /// Checks a follower's progress after its reply, and falls back to the leader if it lags. `bytes` is the number of
    /// bytes returned, and `end` is the partition's end as the follower knows it.
    pub(crate) fn check_follower(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        end: Offset,
        bytes: usize,
    ) {
        let Some(at) = self.assignments.get_mut(&id) else { return };
        let state = &mut at.follower_fetch;
        state.known_end = state.known_end.max(end);
        // The consumer's start offset may not exist at all. Only the leader can tell.
        let is_unconfirmed = !at.offset_confirmed && end < at.next_offset;
        if bytes > 0 || end >= at.next_offset && end >= state.known_end {
            state.last_progress = cx.now;
        } else if is_unconfirmed || state.last_progress.after(LAG_NANOS_MAX) <= cx.now {
            self.fall_back_to_leader(cx, id, "lagging");
        }
    }

    /// Falls back to the leader after a refusal. If the code suggests a new leader, refreshes the topic's metadata.
    pub(crate) fn on_follower_refused(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        code: ErrorCode,
    ) {
        self.fall_back_to_leader(cx, id, "refused");
        if let Some(topic) = self.assignments.get(&id).and_then(|at| at.topic)
            && means_stale_metadata(code, cx.cluster.is_known())
        {
            cx.describe_topic(topic);
        }
    }

    /// Uses only the leader for the next few seconds.
    fn fall_back_to_leader(&mut self, cx: &mut Context, id: AssignmentId, why: &'static str) {
        let wait = LEADER_ONLY_NANOS - cx.random.below(LEADER_ONLY_NANOS / 4);
        if let Some(at) = self.assignments.get_mut(&id) {
            tracing::debug!(
                topic = %at.name,
                partition = at.partition,
                why,
                "fetching from the leader instead of a follower"
            );
            at.follower_fetch.is_active = false;
            at.follower_fetch.not_before = cx.now.after(wait);
            cx.counters.followers_left += 1;
        }
    }

    /// Falls back to the leader for each partition that uses this connection to fetch from a follower.
    pub(crate) fn fall_back_from(&mut self, cx: &mut Context, connection: usize) {
        let is_there =
            |at: &Assignment| at.follower_fetch.is_active && at.connection == Some(connection);
        let left = self.assignments.iter().filter(|(_, at)| is_there(at)).map(|(&id, _)| id);
        let left: Vec<AssignmentId> = left.collect();
        for &id in &left {
            self.fall_back_to_leader(cx, id, "silent");
            if let Some(at) = self.assignments.get_mut(&id) {
                at.cancel_fetch();
                if let State::Queued { .. } = at.state() {
                    self.enter(cx, id, State::Idle);
                }
            }
            self.schedule_fetch(cx, id);
        }
        if !left.is_empty() {
            self.cancel_obsolete_fetches(cx, connection);
        }
    }
}

impl Context {
    /// Whether this broker can be queried now, meaning that it is neither suspected nor waiting for a reconnect.
    fn is_reachable(&self, broker: BrokerId, shard: ShardId) -> bool {
        let shard = self.config.insist_on_shard.unwrap_or(shard);
        let Some(connection) = self.connections.find(broker, shard) else { return true };
        let connection = &self.connections[connection];
        match &connection.link {
            Some(link) => !link.is_suspect(),
            None => connection.not_before <= self.now,
        }
    }
}
