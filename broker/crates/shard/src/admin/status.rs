//! Status requests: the counters of this shard, filtered by a name prefix.

use corelog_connections::{Connections, Links};
use corelog_control_plane::degraded::DegradedBrokers;
use corelog_hosts::groups::Groups;
use corelog_hosts::queues::Queues;
use corelog_hosts::transactions::Coordinators;
use corelog_lanes::Lanes;
use corelog_lanes::lane::Lane;
use corelog_lanes::partitions::Partitions;
use corelog_log::LogCounters;
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{COUNTERS_MAX, ShardCounters as WireCounters, StatusReply};
use corelog_step::Cx;
use corelog_step::lifecycle::Lifecycle;

use crate::data::fetch::Fetches;
use crate::observe::recorder::Recorder;

/// Reads the counters of all the shard's components.
pub(crate) struct Counters<'a> {
    pub lifecycle: &'a Lifecycle,
    pub connections: &'a Connections,
    pub links: &'a Links,
    pub lanes: &'a Lanes,
    pub partitions: &'a Partitions,
    pub fetches: &'a Fetches,
    pub groups: &'a Groups,
    pub queues: &'a Queues,
    pub coordinators: &'a Coordinators,
    pub recorder: &'a Recorder,
    pub degraded: &'a DegradedBrokers,
    pub driver: &'a [(&'static str, u64)],
}

impl Counters<'_> {
    /// Visits all counters, in the same order on every shard.
    fn each_counter(&self, cx: &Cx<'_>, mut visit: impl FnMut(&str, u64)) {
        let now = cx.now.monotonic;
        visit("memory_used_bytes", cx.used_bytes() as u64);
        visit("memory_budget_bytes", cx.config.memory_bytes as u64);
        visit("connections", u64::from(self.connections.sessions().count()));
        visit("lanes", self.lanes.len() as u64);
        let sum = |of: fn(&Lane) -> usize| self.lanes.iter().map(of).sum::<usize>() as u64;
        visit(
            "lanes_led",
            sum(|lane| (lane.id() != LaneId::METADATA && lane.read_error().is_none()).into()),
        );
        let spare_bytes = cx.memory.spare().used_bytes as u64;
        visit(
            "tail_cache_bytes",
            sum(|lane| lane.log().cached_bytes()).saturating_sub(spare_bytes),
        );
        visit("tail_cache_spare_bytes", spare_bytes);
        let logs = || self.lanes.iter().filter(|lane| lane.id() != LaneId::METADATA).map(Lane::log);
        let evicted = logs().filter_map(|log| log.cache_evicted_until()).max();
        let cached_since = evicted.or_else(|| logs().filter_map(|log| log.oldest_cached()).min());
        visit("tail_cache_us", cached_since.map_or(0, |since| (now - since).0 / 1_000));
        visit("batches_pending", sum(|lane| lane.pending().len()));
        visit("batches_waiting", sum(|lane| lane.waiting().len()));
        visit("partitions", self.partitions.count() as u64);
        let tables = || {
            let with_topics = self.lanes.iter().filter(|lane| lane.id() != LaneId::METADATA);
            with_topics.map(|lane| lane.log().producers().counts())
        };
        visit("producers", tables().map(|table| table.remembered as u64).sum());
        visit("producers_max", tables().map(|table| table.remembered_max as u64).sum());
        visit("producers_evicted", tables().map(|table| table.evicted).sum());
        visit("peer_links_up", self.links.links_up());
        self.degraded.each_counter(&mut visit);
        visit("fetches_open", self.fetches.len() as u64);
        let usage = self.groups.usage();
        visit("group_topic_exists", self.groups.next_tick().is_some().into());
        visit("groups", usage.groups as u64);
        visit("group_members", usage.members as u64);
        visit("group_bytes", usage.bytes as u64);
        let usage = self.queues.usage();
        visit("queues_loaded", usage.queues as u64);
        visit("queues_stalled", usage.stalled_queues as u64);
        visit("queue_records_held_back", usage.held_back_records);
        visit("queue_state_bytes", usage.state_bytes as u64);
        visit("queue_cached_bytes", usage.cached_bytes as u64);
        self.coordinators.each_counter(cx, &mut visit);
        visit("aborted_ranges", sum(|lane| lane.log().transactions().aborted_count()));
        self.lanes.each_write_group_time(now, &mut visit);
        self.lanes.journals().each_counter(&mut visit);
        cx.counters.each(&mut visit);
        let mut log = LogCounters::default();
        self.lanes.iter().for_each(|lane| log.add(lane.log().counters()));
        for (name, value) in log.list() {
            visit(&format!("log_{name}"), value);
        }
        self.driver.iter().for_each(|&(name, value)| visit(name, value));
        self.recorder.each_counter(visit);
    }

    /// Returns this shard's counters whose names start with `prefix`.
    pub fn status(&self, cx: &Cx<'_>, prefix: &str) -> StatusReply {
        let (mut names, mut values) = (Vec::new(), Vec::new());
        self.each_counter(cx, |name, value| {
            if name.starts_with(prefix) && names.len() < COUNTERS_MAX {
                names.push(name.to_owned());
                values.push(value);
            }
        });
        let uptime_ms = self.lifecycle.uptime(cx.now.monotonic).as_millis();
        StatusReply {
            uptime_ms,
            names,
            shards: vec![WireCounters { shard: cx.config.shard, values }],
        }
    }
}
