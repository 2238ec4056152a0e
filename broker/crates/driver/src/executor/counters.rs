//! Counters of a running broker, as returned by [`Broker::counters`](crate::Broker::counters).

use corelog_base::io::disk::DiskRequest;

/// One shard's counters by name, in a fixed order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardCounters {
    pub shard: u16,
    pub values: Vec<(String, u64)>,
}

/// The counters of all shards that responded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub shards: Vec<ShardCounters>,
}

impl Counters {
    /// Sum of the counter `name` over all shards; 0 if no shard has it.
    pub fn total(&self, name: &str) -> u64 {
        self.shards.iter().map(|shard| shard.get(name)).sum()
    }
}

impl ShardCounters {
    /// Value of the counter `name`; 0 if it does not exist.
    pub fn get(&self, name: &str) -> u64 {
        self.values.iter().find(|(known, _)| known == name).map_or(0, |(_, value)| *value)
    }
}

/// The driver's counters, in addition to the shard's.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct DriverCounters {
    /// The shard runs on epoll and threads, not on io_uring.
    pub io_threads: bool,
    /// The CPU time of the longest step in the last 30 to 60 s. The time includes the step's sends.
    pub step_longest_us: u64,
    /// Steps that took more than 5 ms of CPU time.
    pub steps_long: u64,
    pub receives: u64,
    pub send_calls: u64,
    pub sends_blocked: u64,
    pub disk_writes: u64,
    pub disk_flushes: u64,
    pub disk_reads: u64,
    pub disk_others: u64,
    /// Passes of the shard's loop.
    pub loop_passes: u64,
    /// Passes after which the shard had nothing left to do.
    pub loop_waits: u64,
    pub shard_messages: u64,
    /// Signals that woke another shard.
    pub shard_wakeups: u64,
    pub sockets_handed_over: u64,
    pub preambles_refused: u64,
    /// Connections with TLS, accepted or dialed.
    pub tls_connections: u64,
    /// Connections closed because their certificate was revoked or its CA was removed.
    pub tls_distrusted: u64,
    /// Connections closed because a TLS record stayed incomplete.
    pub tls_timed_out: u64,
}

impl DriverCounters {
    pub fn on_disk_request(&mut self, request: &DiskRequest) {
        *match request {
            DiskRequest::Write { .. } => &mut self.disk_writes,
            DiskRequest::Flush { .. } => &mut self.disk_flushes,
            DiskRequest::Read { .. } => &mut self.disk_reads,
            _ => &mut self.disk_others,
        } += 1;
    }

    /// Calls `visit` with each counter, in a fixed order.
    pub fn each(&self, mut visit: impl FnMut(&'static str, u64)) {
        visit("driver_io_threads", self.io_threads.into());
        visit("driver_step_longest_us", self.step_longest_us);
        visit("driver_steps_long", self.steps_long);
        visit("driver_receives", self.receives);
        visit("driver_send_calls", self.send_calls);
        visit("driver_sends_blocked", self.sends_blocked);
        visit("driver_disk_writes", self.disk_writes);
        visit("driver_disk_flushes", self.disk_flushes);
        visit("driver_disk_reads", self.disk_reads);
        visit("driver_disk_others", self.disk_others);
        visit("driver_loop_passes", self.loop_passes);
        visit("driver_loop_waits", self.loop_waits);
        visit("driver_shard_messages", self.shard_messages);
        visit("driver_shard_wakeups", self.shard_wakeups);
        visit("driver_sockets_handed_over", self.sockets_handed_over);
        visit("driver_preambles_refused", self.preambles_refused);
        visit("driver_tls_connections", self.tls_connections);
        visit("driver_tls_distrusted", self.tls_distrusted);
        visit("driver_tls_timed_out", self.tls_timed_out);
    }
}
