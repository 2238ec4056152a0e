//! Attributes the latency of a slow request to causes. The time attributed to an interfering event is limited to the
//! event's overlap with the request, and to the stages that the event can delay. The rest of each stage is attributed
//! to the resource that the stage waits for.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use corelog::{BrokerId, Disturbance, SlowOutcome, SlowRequest, StageTimes};
use schemars::JsonSchema;
use serde::Serialize;

/// A request that takes less time than this never counts as slow.
const SLOW_US_MIN: u64 = 2_000;
/// Causes with a smaller share are not worth the operator's attention.
pub const SHARE_MIN: f64 = 0.05;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Cause {
    Election,
    MemoryPressure,
    StolenCore,
    BusyCore,
    SegmentRoll,
    Cleaning,
    FlushStall,
    SlowFollowers,
    SlowSender,
}

/// Texts for the operator.
pub struct Advice {
    pub name: &'static str,
    pub meaning: &'static str,
    pub cure: &'static str,
}

impl Cause {
    pub fn advice(self) -> Advice {
        let (name, meaning, cure) = match self {
            Self::Election => (
                "election",
                "The lane had no leader, and producers waited for the next one.",
                "Find the broker that failed, or that handed over because it is slow, with `corelog cluster status`. \
                 Stop brokers with SIGTERM, which transfers their leaderships first. If a host has died, a lower \
                 `cluster.detect_ms` finds that out sooner.",
            ),
            Self::MemoryPressure => (
                "memory pressure",
                "An account had used up its memory, so batches waited or were refused.",
                "Find the largest account with `corelog clients`. Let its producers keep fewer bytes in flight, \
                 restart its consumers that do not read their replies, or raise `memory.shard_bytes`.",
            ),
            Self::StolenCore => (
                "stolen core",
                "Another program, a CPU quota or a pause kept the shard off its core.",
                "Give each shard a core of its own: see `corelog-tune plan`. In a container, use a cpuset \
                 instead of a CPU quota.",
            ),
            Self::BusyCore => (
                "busy core",
                "The shard had more work than its core can do.",
                "Send larger batches, spread the load with more partitions and `corelog cluster balance`, or add \
                 shards. `corelog clients` shows whose work it is. To get a topic away from a noisy neighbour, use \
                 `corelog topic move TOPIC --pool POOL`; `corelog-tune plan --broker` proposes the pool.",
            ),
            Self::SegmentRoll => (
                "segment roll",
                "A segment was full before the next file was ready.",
                "Raise `log.segment_bytes`. Keep programs that create or remove many files off this file system.",
            ),
            Self::Cleaning => (
                "cleaning",
                "Writes waited for the disk while the cleaner used it.",
                "Run `corelog cleaner pause` before a peak, and `resume` after it. A longer \
                 `--compaction-lag-max` or a faster disk is a permanent fix.",
            ),
            Self::FlushStall => (
                "flush stall",
                "The leader's disk was slow to write or fsync.",
                "Look for other users of the disk and for exhausted I/O credits. Writes also wait to stay below an \
                 IOPS limit, so check that `log.disk_iops` is not too low. `corelog-tune probe` measures \
                 the disk, and finds the faster `log.flush`. The pause of a quota counts here too: see \
                 `corelog quota list`.",
            ),
            Self::SlowFollowers => (
                "slow followers",
                "The leader waited for a quorum.",
                "Compare the fsync times of the followers in `corelog top`, and check the network between the \
                 brokers.",
            ),
            Self::SlowSender => (
                "slow sender",
                "The bytes of the batch arrived slowly.",
                "Check the producer's network and CPU, or send smaller batches.",
            ),
        };
        Advice { name, meaning, cure }
    }
}

/// The request's latency in microseconds by cause, largest first.
pub fn causes_of(request: &SlowRequest) -> Vec<(Cause, u64)> {
    let mut times = BTreeMap::<Cause, u64>::new();
    let mut blame = |cause, disturbance, left: &mut u64| {
        let time = u64::from(request.coincided(disturbance)).min(*left);
        *left -= time;
        times.insert(cause, time);
    };
    let mut left = u64::from(request.total_us);
    blame(Cause::Election, Disturbance::Election, &mut left);
    blame(Cause::MemoryPressure, Disturbance::MemoryPressure, &mut left);
    blame(Cause::StolenCore, Disturbance::StolenCore, &mut left);
    blame(Cause::BusyCore, Disturbance::BusyCore, &mut left);

    // A stalled core delays every stage, so the remaining time is split among the stages proportionally.
    let stages: [u64; 8] =
        std::array::from_fn(|at| request.stages_us.get(at).map_or(0, |us| u64::from(*us)));
    let sum = stages.iter().sum::<u64>().max(1);
    let [socket, queue, append, write, flush, replicate, quorum, reply] =
        stages.map(|us| us * left / sum);
    // A batch stays in the queue while the log has no space for it.
    let mut disk = queue + write + flush;
    let mut queued = queue.min(disk);
    disk -= queued;
    blame(Cause::SegmentRoll, Disturbance::SegmentRoll, &mut queued);
    disk += queued;
    blame(Cause::Cleaning, Disturbance::Cleaning, &mut disk);
    *times.entry(Cause::BusyCore).or_default() += append + reply;
    times.extend([
        (Cause::FlushStall, disk),
        (Cause::SlowFollowers, replicate + quorum),
        (Cause::SlowSender, socket),
    ]);

    let mut times: Vec<_> = times.into_iter().filter(|(_, time)| *time > 0).collect();
    times.sort_by_key(|(_, time)| Reverse(*time));
    times
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct RankedCause {
    pub cause: &'static str,
    /// Share of the total time of all slow requests, from 0 to 1.
    pub share: f64,
    pub worst: WorstCost,
    pub meaning: &'static str,
    pub cure: &'static str,
}

/// The longest delay that a cause has added to a single request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, JsonSchema)]
pub struct WorstCost {
    pub us: u64,
    pub broker: u32,
    pub shard: u16,
}

/// Name and duration in microseconds of the stage in which a request spent the most time.
pub fn longest_stage(request: &SlowRequest) -> Option<(&'static str, u32)> {
    let stages = StageTimes::NAMES.into_iter().zip(request.stages_us.iter().copied());
    stages.filter(|(_, us)| *us > 0).max_by_key(|(_, us)| *us)
}

/// The threshold at which a request counts as slow: a quarter of the slowest request's duration, and at least 2 ms.
pub fn slow_from_us(slowest_us: u64) -> u64 {
    (slowest_us / 4).max(SLOW_US_MIN)
}

/// The causes of these requests, largest share first.
pub fn rank(requests: &[(BrokerId, SlowRequest)]) -> Vec<RankedCause> {
    let total_us: f64 = requests.iter().map(|(_, request)| f64::from(request.total_us)).sum();
    let mut by_cause = BTreeMap::<Cause, RankedCause>::new();
    for (broker, request) in requests {
        for (cause, us) in causes_of(request) {
            let Advice { name, meaning, cure } = cause.advice();
            let worst = WorstCost { us, broker: broker.0, shard: request.shard.0 };
            let first = RankedCause { cause: name, share: 0.0, worst, meaning, cure };

            let ranked = by_cause.entry(cause).or_insert(first);
            ranked.share += us as f64 / total_us;
            ranked.worst = ranked.worst.max(worst);
        }
    }
    let mut ranking: Vec<_> = by_cause.into_values().collect();
    ranking.sort_by(|a, b| b.share.total_cmp(&a.share));
    ranking
}

pub fn outcome_name(outcome: SlowOutcome) -> &'static str {
    match outcome {
        SlowOutcome::Acknowledged => "acknowledged",
        SlowOutcome::Failed => "failed",
        SlowOutcome::Refused => "refused",
        SlowOutcome::Unread => "unread",
    }
}

crate::results! {
    struct ExplainedRequest(broker: BrokerId, request: &SlowRequest) {
        /// Age of the request when its broker reported it.
        age_ms: u32 = request.age_ms,
        broker: u32 = broker.0,
        shard: u16 = request.shard.0,
        topic: Option<String> = (!request.topic.is_empty()).then(|| request.topic.clone()),
        partition: Option<u32> = (!request.topic.is_empty()).then_some(request.partition),
        bytes: u32 = request.bytes,
        outcome: &'static str = outcome_name(request.outcome),
        total_us: u32 = request.total_us,
        stages_us: BTreeMap<&'static str, u32> = StageTimes::NAMES.into_iter().zip(request.stages_us.clone()).collect(),
        causes_us: BTreeMap<&'static str, u64> =
            causes_of(request).into_iter().map(|(cause, us)| (cause.advice().name, us)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn causes(stages: [u32; 8], disturbance: Disturbance, overlap: u32) -> Vec<(Cause, u64)> {
        let mut coincided_us = vec![0; Disturbance::COUNT];
        coincided_us[disturbance as usize] = overlap;
        causes_of(&SlowRequest {
            total_us: stages.iter().sum(),
            stages_us: stages.to_vec(),
            coincided_us,
            ..SlowRequest::default()
        })
    }

    #[test]
    fn disturbance_is_not_blamed_for_unrelated_stages() {
        let quorum = causes([0, 0, 0, 0, 10, 0, 90, 0], Disturbance::Cleaning, 100);
        assert_eq!(quorum, [(Cause::SlowFollowers, 90), (Cause::Cleaning, 10)]);
        let flush = causes([0, 5, 0, 0, 95, 0, 0, 0], Disturbance::SegmentRoll, 100);
        assert_eq!(flush, [(Cause::FlushStall, 95), (Cause::SegmentRoll, 5)]);
    }

    #[test]
    fn stolen_time_is_taken_from_all_stages() {
        let causes = causes([20, 0, 0, 0, 80, 0, 0, 0], Disturbance::StolenCore, 50);
        assert_eq!(
            causes,
            [(Cause::StolenCore, 50), (Cause::FlushStall, 40), (Cause::SlowSender, 10)]
        );
    }
}
