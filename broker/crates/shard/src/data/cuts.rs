//! The lane side of creating a restore point. A lane's leader runs the steps of `corelog_remote_log::cut` at the
//! controller's request.

use std::collections::BTreeMap;

use corelog_base::io::time::Nanos;
use corelog_hosts::transactions::Coordinators;
use corelog_lanes::Lanes;
use corelog_log::CutProgress;
use corelog_protocol::ids::{Epoch, LaneId};
use corelog_remote_log::cut::{CutAddress, CutMessage, CutStep};
use corelog_step::Cx;

/// Maximum time for which the journals of transactions, groups and queues are held back.
const HOLD_MAX: Nanos = Nanos::from_millis(250);
/// An attempt is abandoned after this many ticks without a message. A process pause counts as one tick.
const SILENT_TICKS_MAX: u32 = 50;

/// For each of this shard's lanes, the restore point attempt in which the lane is participating.
#[derive(Debug, Default)]
pub(crate) struct Cuts(BTreeMap<LaneId, LaneCut>);

#[derive(Debug)]
struct LaneCut {
    attempt: u64,
    /// The leader epoch in which the attempt started.
    epoch: Epoch,
    /// The last step that was started.
    step: CutStep,
    /// The number of records in the lane's transaction journals at the `Hold` step. Valid from that step on.
    journal_records: u64,
    silent_ticks: u32,
}

impl Cuts {
    /// Runs a step, or returns the same reply again if the step has already run. Returns `None` if the lane is not
    /// ready yet.
    pub fn on_step(
        &mut self,
        cx: &mut Cx<'_>,
        lanes: &mut Lanes,
        coordinators: &mut Coordinators,
        address: &CutAddress,
        step: CutStep,
    ) -> Option<CutMessage> {
        let Some(index) =
            lanes.index_of(address.lane).filter(|index| lanes[*index].serves_as_leader())
        else {
            return (step > CutStep::Prepare).then_some(CutMessage::Void);
        };
        let (log, now) = (lanes[index].log_mut(), cx.now.monotonic);

        let (attempt, epoch) = (address.attempt, log.epoch());
        let is_known = self
            .0
            .get(&address.lane)
            .is_some_and(|cut| (cut.attempt, cut.epoch) == (attempt, epoch));
        if !is_known && step == CutStep::Prepare {
            log.abandon_point();
            self.0.insert(
                address.lane,
                LaneCut { attempt, epoch, step, journal_records: 0, silent_ticks: 0 },
            );
        } else if !is_known {
            return Some(CutMessage::Void);
        }

        let cut = self.0.get_mut(&address.lane)?;
        let is_new = step > cut.step;
        if step < cut.step {
            return None;
        }
        (cut.step, cut.silent_ticks) = (step, 0);

        let answer = match step {
            CutStep::Prepare => log
                .prepare_point(&mut cx.io(), address.generation)
                .then_some(CutMessage::Done(step)),
            CutStep::Hold if is_new => {
                cut.journal_records = coordinators.journal_records(log);
                coordinators.hold_journals(index, now + HOLD_MAX);
                log.hold_journals(now + HOLD_MAX);
                Some(CutMessage::Done(step))
            }
            CutStep::Take if is_new && !log.take_cut(&mut cx.io(), attempt) => {
                Some(CutMessage::Void)
            }
            CutStep::Hold | CutStep::Take => Some(CutMessage::Done(step)),
            CutStep::Store => {
                if is_new && cut.journal_records != coordinators.journal_records(log) {
                    log.abandon_point();
                }
                coordinators.hold_journals(index, now);
                match log.store_cut(&mut cx.io()) {
                    CutProgress::Abandoned => Some(CutMessage::Void),
                    CutProgress::Uploading => None,
                    CutProgress::Stored(point) => Some(CutMessage::Stored(point)),
                }
            }
        };

        if answer == Some(CutMessage::Void) {
            self.0.remove(&address.lane);
        }
        answer
    }

    /// Drops the attempts that their controller has abandoned.
    pub fn on_tick(&mut self, lanes: &mut Lanes) {
        self.0.values_mut().for_each(|cut| cut.silent_ticks += 1);
        for (lane, _) in self.0.extract_if(.., |_, cut| cut.silent_ticks > SILENT_TICKS_MAX) {
            if let Some(index) = lanes.index_of(lane) {
                lanes[index].log_mut().abandon_point();
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
