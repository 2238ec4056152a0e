//! Checks I19 by querying the end offsets of partitions while faults are being injected. A query may fail, but must not
//! return a stale offset. Every second request also searches for a timestamp.

use corelog::Error;
use corelog::engine::{AdminReply, AdminRequest, Position, RequestId};

use super::{ADMIN, topic_name};
use crate::check::history::PartitionRef;
use crate::trace::Violation;
use crate::world::Cx;

/// Limits the work in long runs.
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
    /// End offset of the records that were acknowledged at `quorum_durable` or read before the request.
    end_min: u64,
    /// The timestamp to search for.
    time: Option<i64>,
}

impl Sampling {
    /// Makes the administrator query the end offset of a partition. All topics exist by now.
    pub fn sample_end(&mut self, cx: &mut Cx) {
        let Sampling { count, open: None } = *self else { return };
        if cx.plan().brokers == 1 || cx.is_ending() || count == SAMPLES_MAX {
            return;
        }
        let places = cx.places();
        let place = places[cx.below(places.len() as u64) as usize];
        let end_min = cx.checks().history.high_watermark_at_least(place);
        let (topic, partition) = (topic_name(place.topic), place.partition);
        // Search for a record's timestamp, or for a time just after it.
        let (offset, later) = (end_min * u64::from(count % 7) / 7, i64::from(count / 2 % 2));
        let time = cx.checks().history.timestamp_at(place, offset).filter(|_| count % 2 == 1);
        let time = time.map(|time| time + later);
        let at = time.map_or(Position::End, Position::Time);
        let request = cx.ask(ADMIN, AdminRequest::Offsets { topic, partition, at });
        *self = Sampling { count: count + 1, open: Some(Sample { request, place, end_min, time }) };
    }

    /// Checks the response if it belongs to a sample, and returns whether it does.
    pub fn on_sample(
        &mut self,
        cx: &mut Cx,
        id: RequestId,
        answer: &Result<AdminReply, Error>,
    ) -> bool {
        let Some(sample) = self.open.take_if(|sample| sample.request == id) else {
            return false;
        };
        let is_out_of_date = match answer {
            Ok(AdminReply::Offsets(offsets)) => {
                cx.count("checked I19 ends of partitions");
                offsets.committed_end.0 < sample.end_min
            }
            Err(Error::UnknownTopic(_) | Error::UnknownPartition { .. }) => true,
            _ => false,
        };
        if is_out_of_date && !cx.is_damaged() {
            let Sample { place, end_min, .. } = sample;
            let text = format!("{place:?} had {end_min} offsets, and is then answered {answer:?}");
            cx.violated(Violation::new("I19", text));
        }
        if let (Some(time), Ok(AdminReply::Offsets(offsets))) = (sample.time, answer)
            && !cx.is_damaged()
        {
            // A search must stop at a record that no replica can read, since that record may be the match.
            let is_lost = cx.checks().corrupt.is_offset_lost(sample.place, offsets.found.0);
            if offsets.found < offsets.committed_end && offsets.timestamp_ms.is_none() && !is_lost {
                let place = sample.place;
                let text =
                    format!("a search of {place:?} for {time} has no timestamp: {offsets:?}");
                cx.violated(Violation::new("search", text));
            }
            let skipped = offsets.log_start.0..offsets.found.0;
            let checked =
                cx.checks().history.check_search(sample.place, time, skipped, offsets.timestamp_ms);
            cx.count("checked searches by timestamp");
            cx.check(checked);
        }
        let pause = 1 + cx.below(PAUSE_NANOS_MAX);
        cx.plan_work(ADMIN, pause);
        true
    }
}
