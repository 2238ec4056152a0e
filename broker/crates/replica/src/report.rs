//! A replica's reports to the controller, which is the leader of the metadata group.

use corelog_base::codec::{self, DecodeError, variants};
use corelog_protocol::ids::{BrokerId, Epoch, LaneId};

use super::load::LaneLoad;
use super::position::FenceAnswer;
use super::progress::LaneProgress;
use super::usage::{DeletedUsage, DiskUsage, ReplicaUsage};

const FORMAT: u8 = 1;

/// A replica's report to the controller. A report may be lost, so it is resent for as long as it applies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LaneReport {
    /// Response to a fence, saying how much of the log this replica has.
    FenceAnswered(FenceAnswer),
    /// A higher epoch is needed, for one of two reasons. Either the replica was appointed leader for this epoch, but
    /// has declined or stepped down. Or it is the only replica, and its log has already used this epoch.
    SteppedDown { lane: LaneId, epoch: Epoch },
    /// The new replica set has committed the epoch start, so the previous set no longer counts.
    Reassigned { lane: LaneId, epoch: Epoch },
    /// This epoch's leader has committed the offset jumps that follow an accepted loss.
    LostOffsetsSkipped { lane: LaneId, epoch: Epoch },
    /// This epoch's leader proposes one of these caught-up followers as the next leader, preferably the first.
    /// `is_draining` means that the leader's broker is draining or shutting down. Otherwise the leader's disk is full,
    /// its broker is unfit, or the only candidate is the preferred leader.
    TransferOffered { lane: LaneId, epoch: Epoch, candidates: Vec<BrokerId>, is_draining: bool },
    /// The replicas' progress, sent once a second by a serving leader.
    Progress(LaneProgress),
    /// The load that the lane puts on its leader. Once the load has been measured, it is sent with each progress
    /// report.
    Load(LaneLoad),
    /// A leadership transfer is ready: appends are paused, every entry is committed, and the target has fsynced them
    /// all.
    TransferReady { lane: LaneId, epoch: Epoch, number: u64 },
    /// A replica's file usage, sent every few seconds.
    Files(ReplicaUsage),
    /// What a replica stores of deleted topics, sent with `Files` while any topic is in its grace period.
    Deleted(DeletedUsage),
    /// The broker's data directories, sent every few seconds.
    Disks(Vec<DiskUsage>),
    /// The disk move with this number has either failed or finished copying. If it has finished, the replica is waiting
    /// for the switch. `life` identifies the sender's process.
    DiskMoveEnded { lane: LaneId, number: u64, life: u64, is_complete: bool },
}

impl LaneReport {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, &(), self)
    }

    /// # Errors
    /// If the bytes were not written by `encode`.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(FORMAT, bytes).map(|((), report)| report)
    }
}

variants!(LaneReport {
    1 => FenceAnswered(answer),
    2 => SteppedDown { lane, epoch },
    3 => Reassigned { lane, epoch },
    4 => TransferOffered { lane, epoch, is_draining, candidates },
    5 => TransferReady { lane, epoch, number },
    6 => Progress(progress),
    7 => Load(load),
    8 => Files(usage),
    9 => Disks(disks),
    10 => DiskMoveEnded { lane, number, life, is_complete },
    11 => Deleted(usage),
    12 => LostOffsetsSkipped { lane, epoch },
});

#[cfg(test)]
mod tests {
    use corelog_protocol::ids::{Lsn, Position};

    use super::*;
    use crate::{FollowerProgress, Rates};

    #[test]
    fn reports_round_trip_and_any_flipped_bit_is_rejected() {
        let acked_bound = Position { epoch: Epoch(4), end: Lsn(u64::MAX) };
        let readable_end = Position { epoch: Epoch(3), end: Lsn(70) };
        let (lane, epoch) = (LaneId(5), Epoch(6));
        let answer = FenceAnswer {
            lane,
            epoch,
            readable_end,
            acked_bound,
            is_repairing: false,
            loss: crate::Loss::None,
        };
        let rates = Rates { bytes_in: 1 << 30, records_in: 9, bytes_out: 1 << 40, requests: 3 };
        let candidates = vec![BrokerId(3), BrokerId(1)];
        let reports = [
            LaneReport::FenceAnswered(answer),
            LaneReport::FenceAnswered(FenceAnswer { is_repairing: true, ..answer }),
            LaneReport::SteppedDown { lane, epoch },
            LaneReport::Reassigned { lane, epoch },
            LaneReport::LostOffsetsSkipped { lane, epoch },
            LaneReport::TransferOffered { lane, epoch, candidates, is_draining: true },
            LaneReport::TransferReady { lane, epoch, number: 90 },
            LaneReport::Progress(LaneProgress {
                lane,
                epoch,
                end: Lsn(1_000),
                followers: vec![FollowerProgress {
                    broker: BrokerId(3),
                    durable: Lsn(900),
                    is_caught_up: true,
                }],
            }),
            LaneReport::Load(LaneLoad { lane, epoch, rates }),
        ];
        for report in reports {
            let bytes = report.encode();
            assert_eq!(LaneReport::decode(&bytes), Ok(report.clone()));
            corelog_testkit::assert_rejects_damage(&bytes, LaneReport::decode);
        }
    }
}
