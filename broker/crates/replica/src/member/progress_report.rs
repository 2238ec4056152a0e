//! A leader's progress reports to the controller. A report is sent once a second, and also immediately when a follower
//! catches up or falls behind.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::lane_log::LaneLog;
use corelog_base::limits::PROGRESS_REPORT_NS;
use corelog_protocol::ids::BrokerId;

use super::{Replica, ReplicaRole};
use crate::action::Action;
use crate::progress::{FollowerProgress, LaneProgress};
use crate::report::LaneReport;

impl Replica {
    pub(super) fn report_progress(&mut self, log: &impl LaneLog, now: Monotonic) {
        let lane = self.lane;
        let ReplicaRole::Leading(leader) = &mut self.role else { return };
        if !leader.is_serving() {
            leader.last_report = None;
            return;
        }
        let keep_up = leader.followers.iter().filter(|follower| follower.is_caught_up());
        let keep_up: Vec<BrokerId> = keep_up.map(|follower| follower.broker).collect();
        let is_old = |at: Monotonic| at + Nanos(PROGRESS_REPORT_NS) <= now;
        if leader.last_report.as_ref().is_some_and(|(at, known)| !is_old(*at) && *known == keep_up)
        {
            return;
        }
        leader.last_report = Some((now, keep_up));
        let follower = |progress: &crate::Progress| FollowerProgress {
            broker: progress.broker,
            durable: progress.durable,
            is_caught_up: progress.is_caught_up(),
        };
        let own = FollowerProgress {
            broker: self.me,
            durable: log.durable_from(leader.committed),
            is_caught_up: leader.is_own_disk_caught_up(),
        };
        let followers = leader.followers.iter().map(follower).chain([own]).collect();
        let (epoch, end) = (leader.epoch, log.next_lsn());
        let progress = LaneProgress { lane, epoch, end, followers };
        self.actions.push_back(Action::Report(LaneReport::Progress(progress)));
    }
}
