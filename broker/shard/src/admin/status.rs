//! Status requests: counters of all shards, filtered by a name prefix.

use corelog_base::io::connection::Conn;
use corelog_base::io::time::Monotonic;
use corelog_log::LogCounters;
use corelog_protocol::ids::{LaneId, ShardId};
use corelog_protocol::message::{COUNTERS_MAX, ShardCounters as WireCounters, StatusReply};

use crate::Cx;
use crate::data::fetch::{FetchHandler, Fetches};
use crate::hosted::groups::Groups;
use crate::hosted::queues::Queues;
use crate::lanes::Lanes;
use crate::lanes::lane::Lane;
use crate::lanes::partitions::Partitions;
use crate::observe::recorder::Recorder;
use crate::wire::connections::Connections;

/// The counters that a request asked for, and their positions in the order of `each_counter`.
#[derive(Debug)]
pub(crate) struct CounterSelection {
    pub names: Vec<String>,
    positions: Vec<usize>,
}

/// Reads the counters of all parts.
pub(crate) struct Counters<'a> {
    pub connections: &'a Connections,
    pub lanes: &'a Lanes,
    pub partitions: &'a Partitions,
    pub fetches: &'a Fetches,
    pub groups: &'a Groups,
    pub queues: &'a Queues,
    pub recorder: &'a Recorder,
}

impl Counters<'_> {
    /// Visits all counters, in the same order on every shard.
    fn each_counter(
        &self,
        cx: &Cx<'_>,
        now: Monotonic,
        memory_used_bytes: u64,
        mut visit: impl FnMut(&str, u64),
    ) {
        visit("memory_used_bytes", memory_used_bytes);
        visit("memory_budget_bytes", cx.config.memory_bytes as u64);
        visit("connections", u64::from(self.connections.sessions.count()));
        visit("lanes", self.lanes.len() as u64);
        let sum = |of: fn(&Lane) -> usize| self.lanes.iter().map(of).sum::<usize>() as u64;
        visit(
            "lanes_led",
            sum(|lane| (lane.id != LaneId::METADATA && lane.read_error().is_none()).into()),
        );
        visit("batches_pending", sum(|lane| lane.pending.len()));
        visit(
            "batches_waiting",
            sum(|lane| lane.waiting.conns.len() + lane.waiting.forwarded.len()),
        );
        visit("partitions", self.partitions.count() as u64);
        visit("peer_links_up", self.connections.links.links_up());
        visit("fetches_open", self.fetches.jobs.len() as u64);
        let usage = self.groups.usage();
        visit("group_topic_exists", self.groups.next_tick().is_some().into());
        visit("groups", usage.groups as u64);
        visit("group_members", usage.members as u64);
        visit("group_bytes", usage.bytes as u64);
        let usage = self.queues.usage();
        visit("queues_loaded", usage.queues as u64);
        visit("queue_state_bytes", usage.state_bytes as u64);
        visit("queue_cached_bytes", usage.cached_bytes as u64);
        // Over the last one to two minutes. 0 if there was no commit.
        visit("commit_write_p50_us", self.lanes.commit_writes.percentile_us(now, 500));
        visit("commit_write_p99_us", self.lanes.commit_writes.percentile_us(now, 990));
        visit("commit_flush_p50_us", self.lanes.commit_flushes.percentile_us(now, 500));
        visit("commit_flush_p99_us", self.lanes.commit_flushes.percentile_us(now, 990));
        cx.counters.each(&mut visit);
        let mut log = LogCounters::default();
        self.lanes.iter().for_each(|lane| log.add(lane.log.counters()));
        for (name, value) in log.list() {
            visit(&format!("log_{name}"), value);
        }
        self.recorder.each_counter(visit);
    }

    pub(crate) fn select(&self, cx: &Cx<'_>, prefix: &str) -> CounterSelection {
        let mut selection = CounterSelection { names: Vec::new(), positions: Vec::new() };
        let mut at = 0;
        self.each_counter(cx, cx.now.monotonic, 0, |name, _| {
            if name.starts_with(prefix) && selection.names.len() < COUNTERS_MAX {
                selection.names.push(name.to_owned());
                selection.positions.push(at);
            }
            at += 1;
        });
        selection
    }

    pub(crate) fn values(&self, cx: &Cx<'_>) -> Vec<u64> {
        let used = (cx.memory.used_bytes() + *cx.held_bytes) as u64;
        let mut values = Vec::new();
        self.each_counter(cx, cx.now.monotonic, used, |_, value| values.push(value));
        values
    }
}

impl FetchHandler<'_> {
    pub(crate) fn send_status(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        selection: CounterSelection,
        mut shards: Vec<(ShardId, Vec<u64>)>,
    ) {
        let CounterSelection { names, positions } = selection;
        shards.sort_by_key(|(shard, _)| *shard);
        let pick = |values: Vec<u64>| {
            positions.iter().map(|&at| values.get(at).copied().unwrap_or(0)).collect()
        };
        let shards = shards
            .into_iter()
            .map(|(shard, values)| WireCounters { shard, values: pick(values) })
            .collect();
        let uptime_ms =
            (cx.now.monotonic - self.lifecycle.started_at.unwrap_or_default()).as_millis();
        let reply = StatusReply { uptime_ms, names, shards };
        self.connections.send_message(cx, conn, correlation, &reply);
    }
}
