//! The work that each core does during a run. A broker's counters are lost when its process exits, so they are also
//! read before the broker is killed.

use crate::drivers::ShardWork;

pub struct WorkMeter {
    /// The previous reading.
    counters: Vec<ShardWork>,
    pub sums: Vec<ShardWork>,
}

impl WorkMeter {
    pub fn new(counters: Vec<ShardWork>) -> Self {
        Self { counters, sums: Vec::new() }
    }

    /// Adds the work done since the previous reading. If a core was missing from the previous reading, its counters are
    /// assumed to have started from 0.
    pub fn add(&mut self, counters: Vec<ShardWork>) {
        for work in super::since(&counters, &self.counters) {
            match self.sums.iter_mut().find(|sum| sum.name == work.name) {
                Some(sum) => {
                    sum.records += work.records;
                    sum.bytes += work.bytes;
                    sum.commits += work.commits;
                }
                None => self.sums.push(work),
            }
        }
        self.counters = counters;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_of_a_killed_process_and_of_its_successor_is_summed() {
        let core =
            |records| vec![ShardWork { name: "shard 0".into(), records, ..ShardWork::default() }];
        let mut meter = WorkMeter::new(core(10));
        for reading in [core(100), Vec::new(), core(300)] {
            meter.add(reading);
        }
        assert_eq!(meter.sums, core(390));
    }
}
