//! Disk space quotas: measures usage, warns about it, and finds the partitions that must reject records.
//!
//! Each broker reports the live bytes in the lanes that it leads, and each broker sums all the reports. A record
//! therefore counts only once, and quotas can be enforced without a controller. When in doubt, the sum errs on the low
//! side, because a failover must not make a producer fail.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use corelog_base::codec::fields;
use corelog_controller::topic::AUDIT_TOPIC;
use corelog_controller::{LaneRecord, State, Topic};
use corelog_protocol::access::{DiskQuotaUse, Pattern, WILDCARD};
use corelog_protocol::command;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::is_state_topic;

use super::Condition;
use super::evaluation::Evaluation;
use super::observation::{ClusterFacts, Observation};

/// The cluster-wide usage of all quotas, as of one evaluation.
#[derive(Debug, Default)]
pub struct DiskQuotas {
    uses: Vec<DiskQuotaUse>,
    /// The partitions that are covered by a full quota. The ranges are sorted and disjoint.
    full: Vec<FullRange>,
}

#[derive(Debug)]
struct FullRange {
    first: PartitionId,
    count: u32,
    /// Index into [`DiskQuotas::uses`].
    quota: usize,
}

impl DiskQuotas {
    pub fn uses(&self) -> &[DiskQuotaUse] {
        &self.uses
    }

    /// If a quota covers this partition and was full at the last measurement, returns that quota's usage.
    #[inline]
    pub fn full_quota_of(&self, partition: PartitionId) -> Option<&DiskQuotaUse> {
        let behind = self.full.partition_point(|range| range.first <= partition);
        let range = self.full.get(behind.checked_sub(1)?)?;
        self.uses.get(range.quota).filter(|_| partition.0 - range.first.0 < range.count)
    }
}

/// One broker's part of the usage, for its report.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LedBytes {
    /// The sum of the epochs of all lanes. Two reports with the same sum agree on who leads each lane (I7), so adding
    /// them up counts no lane twice.
    pub epoch_sum: u64,
    pub uses: Vec<DiskQuotaUse>,
}

fields!(LedBytes { epoch_sum, uses });

/// The live bytes of this broker's partitions, including partitions for which this broker is only a follower. Empty
/// while no quota exists.
#[derive(Debug, Default)]
pub(crate) struct PartitionSizes(BTreeMap<PartitionId, u64>);

impl PartitionSizes {
    /// Stores the new sizes, and returns this broker's part of each quota.
    pub fn measure(&mut self, facts: &ClusterFacts, shards: &[Observation]) -> LedBytes {
        let state = facts.view.state();
        if state.access().disk_quotas().next().is_none() {
            self.0.clear();
            return LedBytes::default();
        }

        // Only some observations include full inventories. If these do, replace all sizes. Then apply the sizes of
        // recently grown partitions, which every observation includes.
        if shards.iter().all(|shard| shard.inventory.is_some()) {
            let inventories = shards.iter().flat_map(|shard| &shard.inventory);
            self.0 = inventories.flat_map(|inventory| &inventory.partitions).copied().collect();
        }
        self.0.extend(shards.iter().flat_map(|shard| &shard.grown_partitions).copied());

        let mut uses = Vec::new();
        for (pattern, _) in state.access().disk_quotas() {
            let mut bytes = 0;
            for (partition, assignment) in topics_of(state, pattern).flat_map(Topic::partitions) {
                if state.lane(assignment.lane).and_then(LaneRecord::leader_id) == Some(facts.me) {
                    bytes += self.0.get(&partition).copied().unwrap_or(0);
                }
            }
            uses.push(DiskQuotaUse { topics: pattern.clone(), bytes });
        }
        LedBytes { epoch_sum: epoch_sum(state), uses }
    }
}

/// Sums the reports, and adds a problem for each quota that is full or nearly full.
pub(crate) fn apply(cx: &mut Evaluation<'_>) -> DiskQuotas {
    let state = cx.facts.view.state();
    let own_epoch_sum = epoch_sum(state);

    let mut sums: BTreeMap<&Pattern, u64> = BTreeMap::new();
    let parts = cx.reports().map(|(_, report)| &report.led_bytes);
    for used in parts.filter(|part| part.epoch_sum == own_epoch_sum).flat_map(|part| &part.uses) {
        let sum = sums.entry(&used.topics).or_default();
        *sum = sum.saturating_add(used.bytes);
    }

    let mut result = DiskQuotas::default();
    for (quota, (pattern, limit)) in state.access().disk_quotas().enumerate() {
        let bytes = sums.get(pattern).copied().unwrap_or(0);
        result.uses.push(DiskQuotaUse { topics: pattern.clone(), bytes });
        add_finding(cx, pattern, bytes, limit);
        if bytes >= limit {
            for range in topics_of(state, pattern).flat_map(|topic| &topic.ranges) {
                result.full.push(FullRange { first: range.first, count: range.count, quota });
            }
        }
    }

    // Several full quotas may cover one topic.
    result.full.sort_by_key(|range| range.first);
    result.full.dedup_by_key(|range| range.first);
    result
}

fn add_finding(cx: &mut Evaluation<'_>, pattern: &Pattern, bytes: u64, limit: u64) {
    let (condition, state) = if bytes >= limit {
        (Condition::DiskQuotaFull, "full, so new records are refused")
    } else if bytes >= limit - limit / 5 {
        (Condition::DiskQuotaNearlyFull, "nearly full")
    } else {
        return;
    };

    let summary = format!(
        "the disk quota of {pattern} is {state}: {} of {}",
        ByteSize(bytes),
        ByteSize(limit)
    );
    let advice = format!(
        "keep less with `corelog topic alter --retention` or `corelog topic trim`, or allow more with \
         {command}",
        command = command!("corelog quota set --topic {} --disk SIZE", pattern)
    );
    cx.add(condition, pattern, summary, &advice);
}

/// The topics covered by a quota. Internal topics are exempt, because groups, transactions and the audit log must keep
/// working.
fn topics_of<'a>(state: &'a State, pattern: &'a Pattern) -> impl Iterator<Item = &'a Topic> {
    let lowest_name = pattern.name().trim_end_matches(WILDCARD);
    let by_name = state.topic(lowest_name).into_iter().chain(state.topics_after(lowest_name));
    let matching = by_name.map(|topic| &**topic).take_while(|topic| pattern.matches(&topic.name));
    matching.filter(|topic| !is_state_topic(&topic.name) && *topic.name != *AUDIT_TOPIC)
}

fn epoch_sum(state: &State) -> u64 {
    state.lanes().iter().map(|lane| lane.epoch.0).fold(0, u64::wrapping_add)
}
