//! Runs a group coordinator for each home partition that this shard leads. `home` connects one of them to its log.

mod home;

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_api::refusal::NOT_LEADER;
use corelog_api::{Caller, Callers};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::{Monotonic, Nanos, Now};
use corelog_controller::view::View;
use corelog_coordinator::group::{Context, Room, Usage, WallWatch};
use corelog_log::{Read, ReadId};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{GROUPS_TOPIC, GroupRequest, GroupState, GroupSummary};
use home::Home;

use crate::Cx;
use crate::lanes::Lanes;
use crate::lanes::lane::{Lane, LaneState};
use crate::lanes::partitions::Partitions;
use crate::wire::Connections;

/// Interval at which new homes are loaded, idle groups are swept, and refused reads and appends are repeated.
const TICK: Nanos = Nanos::from_millis(200);

/// The coordinators of this shard.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// The partitions of the internal topic, by number. Empty until the topic exists.
    partitions: Vec<PartitionId>,
    homes: BTreeMap<PartitionId, Home>,
    /// Whether a home is loading, or has records or answers that wait. If not, a step has nothing to do here.
    is_busy: bool,
    tick_at: Monotonic,
    /// Total time by which ticks were late. Sessions do not run while the process is paused.
    paused: Nanos,
    wall: WallWatch,
    /// Bytes that count against the shard's budget for the state of groups.
    held_bytes: usize,
}

impl Groups {
    pub fn on_view(&mut self, view: &View, now: Monotonic) {
        if self.partitions.is_empty()
            && let Some(topic) = view.topic(GROUPS_TOPIC)
        {
            self.partitions = topic.partitions().map(|(id, _)| id).collect();
            self.tick_at = now;
        }
    }

    /// The partition that stores the group of a request. `None` until the internal topic exists.
    pub fn home_of(&self, request: &GroupRequest) -> Option<PartitionId> {
        self.partitions.get(request.home() as usize).copied()
    }

    /// Whether a partition belongs to the internal topic, whose ids are consecutive.
    #[inline]
    pub fn is_home(&self, partition: PartitionId) -> bool {
        matches!(self.partitions[..], [first, .., last] if (first..=last).contains(&partition))
    }

    /// `None` as long as the cluster has never had a group.
    pub fn next_tick(&self) -> Option<Monotonic> {
        (!self.partitions.is_empty()).then_some(self.tick_at)
    }

    pub fn usage(&self) -> Usage {
        self.homes.values().map(Home::usage).fold(Usage::default(), |sum, it| Usage {
            groups: sum.groups + it.groups,
            members: sum.members + it.members,
            bytes: sum.bytes + it.bytes,
        })
    }

    /// Returns up to `count_max` groups: stuck groups first, empty groups last.
    pub fn summaries(&self, cx: &Cx<'_>, count_max: usize) -> Vec<GroupSummary> {
        let context = &self.context(cx, cx.view);
        let ranks: [fn(GroupState) -> bool; 3] = [
            |it| it == GroupState::Stuck,
            |it| matches!(it, GroupState::Stable | GroupState::Rebalancing),
            |it| it == GroupState::Empty,
        ];
        let of_rank = |rank| {
            self.homes
                .values()
                .filter_map(Home::loaded)
                .flat_map(move |it| it.summaries(context, rank))
        };
        ranks.into_iter().flat_map(of_rank).take(count_max).collect()
    }

    /// A read from the disk for a loading home is complete.
    pub fn on_read(
        &mut self,
        memory: &mut dyn Memory,
        at: (usize, ReadId),
        read: Read,
        pieces: Vec<Piece>,
    ) {
        if let Some(home) = self.homes.values_mut().find(|home| home.awaits(at)) {
            home.on_read(memory, read, &pieces);
        }
        pieces.into_iter().for_each(|piece| memory.release(piece.slot));
    }

    /// Returns a lane in which a loading home has met a corrupt entry since the last call.
    pub fn take_damaged_lane(&mut self) -> Option<usize> {
        self.homes.values_mut().find_map(Home::take_damage)
    }

    fn context<'a>(&self, cx: &Cx<'_>, view: &'a View) -> Context<'a> {
        let (usage, settings) = (self.usage(), cx.config.groups);
        let monotonic = Monotonic(cx.now.monotonic.min(self.tick_at).0 - self.paused.0);
        Context {
            now: Now { monotonic, ..cx.now },
            metadata: view.state(),
            settings,
            interval: settings.interval(usage.members),
            // New groups may fill a quarter of the shard's budget, and existing ones another eighth.
            room: match usage.bytes / (cx.config.memory_bytes / 8) {
                0 | 1 => Room::Plenty,
                2 => Room::ForExistingGroups,
                _ => Room::None,
            },
            is_wall_trusted: self.wall.is_trusted(cx.now),
        }
    }
}

/// Borrows what group requests may change.
pub(crate) struct GroupsHandler<'a> {
    pub groups: &'a mut Groups,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a Partitions,
}

impl GroupsHandler<'_> {
    pub fn on_request(&mut self, cx: &mut Cx<'_>, caller: Caller, request: GroupRequest) {
        cx.counters.group_heartbeats += u64::from(matches!(request, GroupRequest::Heartbeat(_)));
        cx.counters.group_commits += u64::from(matches!(request, GroupRequest::Commit(_)));
        let Some(partition) = self.groups.home_of(&request) else {
            return self.connections.refuse(cx, caller, NOT_LEADER);
        };
        self.follow_leadership(cx, partition);
        let view = Arc::clone(cx.view);
        let context = self.groups.context(cx, &view);
        let Some(home) = self.groups.homes.get_mut(&partition) else {
            return self.connections.refuse(cx, caller, NOT_LEADER);
        };
        home.on_request(cx, self.connections, &context, caller, request);
        self.groups.is_busy |= home.is_busy();
    }

    /// Ends the waiting requests of these callers. Their changes stay in the journal.
    pub fn cancel(&mut self, cx: &mut Cx<'_>, callers: Callers) {
        self.groups.homes.values_mut().for_each(|home| home.cancel(cx, self.connections, callers));
    }

    /// At the end of a step: loads homes, appends journals, and sends the answers that are committed. Returns whether
    /// there was anything to do.
    #[inline]
    pub fn finish_step(&mut self, cx: &mut Cx<'_>) -> bool {
        let is_tick = self.groups.next_tick().is_some_and(|at| at <= cx.now.monotonic);
        let has_work = is_tick || self.groups.is_busy;
        if has_work {
            self.advance(cx, is_tick);
        }
        has_work
    }

    fn advance(&mut self, cx: &mut Cx<'_>, is_tick: bool) {
        if is_tick {
            self.groups.paused.0 += cx.now.monotonic.since(self.groups.tick_at);
            self.groups.tick_at = cx.now.monotonic + TICK;
            self.groups.wall.observe(cx.now, &cx.config.groups);
        }
        let view = Arc::clone(cx.view);
        let context = self.groups.context(cx, &view);
        for number in 0..self.groups.partitions.len() {
            let partition = self.groups.partitions[number];
            if !is_tick && !self.groups.homes.get(&partition).is_some_and(Home::is_busy) {
                continue;
            }
            self.follow_leadership(cx, partition);
            let Some(home) = self.groups.homes.get_mut(&partition) else { continue };
            if is_tick {
                home.on_tick(&context);
            }
            home.advance(cx, self.connections, &mut self.lanes[home.lane], &context);
        }
        self.groups.is_busy = self.groups.homes.values().any(Home::is_busy);
        let bytes = self.groups.usage().bytes;
        *cx.held_bytes += bytes;
        *cx.held_bytes -= std::mem::replace(&mut self.groups.held_bytes, bytes);
    }

    /// Drops the coordinator of a leadership that has ended, and creates the one of a new leadership.
    fn follow_leadership(&mut self, cx: &mut Cx<'_>, partition: PartitionId) {
        let serves = |lane: &Lane| lane.state == LaneState::Serving && lane.read_error().is_none();
        let lane = self.partitions.get(partition).map(|found| usize::from(found.lane));
        let led = lane.filter(|at| serves(&self.lanes[*at]));
        let led = led.map(|at| (at, self.lanes[at].log.epoch()));
        let homes = &mut self.groups.homes;
        if homes.get(&partition).map(|home| (home.lane, home.epoch)) == led {
            return;
        }
        if let Some(mut old) = homes.remove(&partition) {
            old.fail_waiting(cx, self.connections);
        }
        if let Some((lane, epoch)) = led {
            homes.insert(partition, Home::new(partition, lane, epoch));
        }
    }
}
