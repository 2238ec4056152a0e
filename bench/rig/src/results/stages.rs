//! The stages of service time for the records that one core acknowledged. The broker reports these stages.

use corelog_protocol::produce::StageTimes;

use crate::latency::Latencies;

/// The stages, in the order in which a record passes through them. The last stage is the remainder of the service time:
/// the time in the client, the time on the network, and the wait until the broker reads its socket. A stalled broker
/// cannot measure that wait.
pub const STAGES: [&str; 9] =
    ["socket", "queue", "append", "write", "flush", "replicate", "quorum", "reply", "outside"];

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct ShardStages {
    pub service: Latencies,
    stages: [Latencies; STAGES.len()],
}

impl ShardStages {
    pub fn record(&mut self, service: u64, reported: &StageTimes) {
        self.service.record_nanos(service);
        let mut rest = service;
        let (outside, inside) = self.stages.split_last_mut().expect("there are nine");
        for (stage, nanos) in inside.iter_mut().zip(reported.to_array()) {
            stage.record_nanos(u64::from(nanos));
            rest = rest.saturating_sub(u64::from(nanos));
        }
        outside.record_nanos(rest);
    }

    pub fn add(&mut self, other: &Self) {
        self.service.add(&other.service);
        self.stages.iter_mut().zip(&other.stages).for_each(|(sum, added)| sum.add(added));
    }

    pub fn each(&self) -> impl Iterator<Item = (&'static str, &Latencies)> {
        STAGES.into_iter().zip(&self.stages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_that_the_broker_does_not_report_is_outside() {
        let mut stages = ShardStages::default();
        let reported = StageTimes { write_ns: 60_000, flush_ns: 100_000, ..StageTimes::default() };
        stages.record(200_000, &reported);
        let means: Vec<(&str, u64)> =
            stages.each().map(|(name, times)| (name, times.mean().round() as u64 / 1000)).collect();
        assert_eq!(means[3], ("write", 60));
        assert_eq!(means[4], ("flush", 100));
        assert_eq!(means[8], ("outside", 40));
    }
}
