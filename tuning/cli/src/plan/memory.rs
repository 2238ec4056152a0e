//! Sizes a shard's memory budget and connection limit from the numbers of topics, groups and clients.
//!
//! All of the topics, groups and clients may belong to a single account. The broker's health checks warn when one
//! account holds about half of a resource, so the plan provides twice what is needed.
//!
//! Redpanda advises 2 GB per core. A shard reaches full speed with 256 MiB, and more memory only makes room for more
//! groups and clients.

use corelog_tuning::default_shard_bytes;

use super::Planner;
use super::document::Document;
use crate::text::{bytes, count};

/// The broker's memory estimate for a group with a few members.
const GROUP_BYTES: u64 = 4 << 10;
/// Memory for a group's offset, owner and subscription in one partition.
const GROUP_PARTITION_BYTES: u64 = 200;
const GROUP_PARTITIONS_DEFAULT: u64 = 200;
/// Number of partitions of the `__groups` topic.
const COORDINATORS_MAX: u64 = 16;
/// Memory for the buffers of a busy connection.
const CONNECTION_BYTES: u64 = 64 << 10;
/// Age at which records leave the tail cache.
const CACHE_SECONDS_MAX: u64 = 15 * 60;
/// The default of `network.connections_max`.
const CONNECTIONS_DEFAULT: u64 = 10_000;

impl Planner<'_> {
    pub fn write_budget(&self, document: &mut Document) {
        let memory = self.inputs.host.memory_bytes();
        let default = default_shard_bytes(memory, self.shards());
        // The budgets may use at most half of the memory. The other half is for indexes and sockets.
        let most = (memory.unwrap_or(u64::MAX) / 2 / self.shards()).min(1 << 40);
        let needed = self.needed_budget();

        // Round down to whole MiB, but not below the broker's minimum.
        let budget = (needed.max(default).min(most) >> 20).max(8) << 20;
        let origin = if budget == default {
            "the default on this host"
        } else {
            "within half of the memory"
        };
        let reason = format!(
            "{}, {origin}. --topics {}, --groups {} and --clients {} need {}.",
            bytes(budget),
            self.inputs.workload.topics,
            self.inputs.workload.groups,
            self.inputs.workload.clients,
            bytes(needed)
        );
        document.number("shard_bytes", budget, &reason);
        document.summary.push(format!("Memory of each shard: {reason}"));

        // The cache may take three eighths of the budget, and its buffers are about two thirds full.
        let workload = self.inputs.workload;
        let cached_bytes = budget * self.shards() / 4;
        let seconds = cached_bytes / workload.rate().saturating_mul(workload.record_bytes).max(1);
        document.summary.push(format!(
            "Tail cache: consumers that are up to {} s behind need no disk read.",
            seconds.min(CACHE_SECONDS_MAX)
        ));

        if needed > budget {
            document.warn(&format!(
                "The groups and clients need a host with {}: add memory or brokers.",
                bytes(2 * needed * self.shards())
            ));
        }
    }

    /// The minimum budget of one shard, in bytes.
    fn needed_budget(&self) -> u64 {
        let workload = self.inputs.workload;
        let partitions = workload.topics * workload.topic_partitions;
        let group_partitions =
            workload.group_partitions.unwrap_or(partitions.min(GROUP_PARTITIONS_DEFAULT));
        let group_bytes = GROUP_BYTES + group_partitions * GROUP_PARTITION_BYTES;

        let stored = workload.groups * group_bytes / self.shards().min(COORDINATORS_MAX);
        // A client may have a connection to each shard.
        let borrowed = workload.clients * CONNECTION_BYTES;

        // Clients may use three quarters of a shard's budget. Their stored state may use at most half of those three
        // quarters.
        let admitted = (2 * stored).max(stored + borrowed);
        (2 * admitted * 4 / 3).next_multiple_of(1 << 20)
    }

    /// The connection limit for one shard.
    pub fn connections_max(&self) -> u64 {
        (2 * self.inputs.workload.clients).max(CONNECTIONS_DEFAULT)
    }

    /// Writes the connection limit, unless the default is enough.
    pub fn write_network(&self, document: &mut Document) {
        if self.connections_max() > CONNECTIONS_DEFAULT {
            let clients = count(self.inputs.workload.clients as f64);
            let reason = format!(
                "Twice the {clients} clients, since one account never gets all connections."
            );
            document.section("network");
            document.number("connections_max", self.connections_max(), &reason);
        }
    }
}
