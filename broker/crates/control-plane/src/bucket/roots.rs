//! Asks the lane leaders for their current roots, which are not stored in the metadata. The responses also carry the
//! lanes' alarms and repair progress.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::LaneId;
use corelog_remote_log::cut::{Alarm, CutAddress, CutMessage, RootReport};
use corelog_remote_log::{LaneFolder, ObjectRef};

use super::Run;

/// The polling interval, and the interval used while some work is waiting for a response.
const INTERVAL: Nanos = Nanos::from_secs(2);
const HURRIED_INTERVAL: Nanos = Nanos::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct Roots {
    /// When the last request was sent. This time also serves as the attempt number in the request's address.
    asked_at: Monotonic,
    /// Each lane's last response, with the time of its request.
    reports: BTreeMap<LaneId, (Monotonic, RootReport)>,
}

impl Roots {
    pub fn ask(&mut self, run: &mut Run<'_, '_>, is_awaited: bool) {
        let interval = if is_awaited { HURRIED_INTERVAL } else { INTERVAL };
        if run.now() < self.asked_at + interval {
            return;
        }

        self.asked_at = run.now();
        for lane in run.state.lanes() {
            let address = CutAddress {
                controller: run.cx.config.broker,
                attempt: self.asked_at.0,
                generation: run.record.generation,
                lane: lane.id,
            };
            run.requests.messages.push((address, CutMessage::AskRoot));
        }
    }

    pub fn on_answer(&mut self, address: &CutAddress, report: RootReport) {
        let asked_at = Monotonic(address.attempt);
        let known_at = self.reports.get(&address.lane).map_or(Monotonic(0), |(at, _)| *at);
        if (known_at..=self.asked_at).contains(&asked_at) {
            self.reports.insert(address.lane, (asked_at, report));
        }
    }

    /// A lane that has not responded to any request sent since this time.
    pub fn silent_lane(&self, run: &Run<'_, '_>, since: Monotonic) -> Option<LaneId> {
        let mut lanes = run.state.lanes().iter().map(|lane| lane.id);
        lanes.find(|lane| self.reports.get(lane).is_none_or(|(at, _)| *at < since))
    }

    /// The lanes' roots, taken from responses to the requests that were sent since this time.
    pub fn since(&self, since: Monotonic) -> BTreeMap<LaneFolder, ObjectRef> {
        let fresh = self.reports.values().filter(|(at, _)| *at >= since);
        fresh.filter_map(|(_, report)| report.root).collect()
    }

    pub fn has_repaired(&self, lane: LaneId, round: u64) -> bool {
        self.reports.get(&lane).is_some_and(|(_, report)| report.repaired == round)
    }

    /// Takes the alarms from the lanes' last responses. A lane repeats its alarm in each response.
    pub fn take_alarms(&mut self) -> Vec<(LaneId, Alarm)> {
        self.reports
            .iter_mut()
            .filter_map(|(lane, (_, report))| Some((*lane, report.alarm.take()?)))
            .collect()
    }
}
