//! I19: asks where partitions end while the faults strike. An answer may fail, but must not be out of date.
//! Every second request also searches for a timestamp.

use corelog::Error;
use corelog::engine::{AdminReply, AdminRequest, PartitionOffsets, Position, RequestId};

use super::World;
use super::clients::topic_name;
use crate::check::history::PartitionRef;
use crate::trace::Violation;

/// Keeps long runs short.
const SAMPLES_MAX: u32 = 300;
const PAUSE_NANOS_MAX: u64 = 100_000_000;

#[derive(Debug, Default)]
pub struct Sampling {
    count: u32,
    open: Option<Sample>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    request: RequestId,
    place: PartitionRef,
    /// End of the records that were acknowledged `quorum_durable` or read before the request.
    end_min: u64,
    /// The timestamp that is searched for.
    time: Option<i64>,
}

impl World {
    /// Lets client 0 ask for the end of a partition. All topics exist by now.
    pub(super) fn sample_end(&mut self) {
        let Sampling { count, open: None } = self.sampling else { return };
        if self.plan.brokers == 1 || self.ending.has_begun() || count == SAMPLES_MAX {
            return;
        }
        let places = self.places();
        let place = places[self.random.below(places.len() as u64) as usize];
        let end_min = self.checks.history.high_watermark_at_least(place);
        let (topic, partition) = (topic_name(place.topic), place.partition);
        // The timestamp of a record, or just after it.
        let (offset, later) = (end_min * u64::from(count % 7) / 7, i64::from(count / 2 % 2));
        let time = self.checks.history.timestamp_at(place, offset).filter(|_| count % 2 == 1);
        let time = time.map(|time| time + later);
        let at = time.map_or(Position::End, Position::Time);
        let request = self.ask(0, AdminRequest::Offsets { topic, partition, at });
        self.sampling =
            Sampling { count: count + 1, open: Some(Sample { request, place, end_min, time }) };
    }

    /// Checks the answer if it is that of a sample, and returns whether it is.
    pub(super) fn on_sample(
        &mut self,
        client: usize,
        id: RequestId,
        answer: &Result<AdminReply, Error>,
    ) -> bool {
        let Some(sample) = self.sampling.open.take_if(|sample| client == 0 && sample.request == id)
        else {
            return false;
        };
        let is_out_of_date = match answer {
            Ok(AdminReply::Offsets(offsets)) => {
                self.counts.one("checked I19 ends of partitions");
                offsets.committed_end.0 < sample.end_min
            }
            Err(Error::UnknownTopic(_) | Error::UnknownPartition { .. }) => true,
            _ => false,
        };
        if is_out_of_date && !self.checks.disks.is_damaged {
            let Sample { place, end_min, .. } = sample;
            let text = format!("{place:?} had {end_min} offsets, and is then answered {answer:?}");
            self.violated(Violation::new("I19", text));
        }
        if let (Some(time), Ok(AdminReply::Offsets(offsets))) = (sample.time, answer)
            && !self.checks.disks.is_damaged
        {
            self.check_search(sample.place, time, offsets);
        }
        let pause = 1 + self.random.below(PAUSE_NANOS_MAX);
        self.plan_work(0, pause);
        true
    }

    fn check_search(&mut self, place: PartitionRef, time: i64, offsets: &PartitionOffsets) {
        let history = &self.checks.history;
        let checked = history.check_search(
            place,
            time,
            offsets.log_start.0..offsets.found.0,
            offsets.timestamp_ms,
        );
        self.counts.one("checked searches by timestamp");
        if let Err(violation) = checked {
            self.violated(violation);
        }
    }
}
