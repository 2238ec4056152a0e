//! When users, roles or ACL rules change, holds back the response until the other brokers have applied the change too.
//! So after that response, a new user can log in anywhere, and a removed ACL rule no longer allows anything.
//!
//! ```text
//! applied on all shards here ─▶ each tick: ask the brokers that are behind ─▶ respond: all have it, or after 2 s
//! ```
//! The response names the brokers that have not confirmed the change. A dead broker delays the response, but cannot
//! prevent it.

use std::collections::BTreeMap;

use corelog_api::Reply;
use corelog_base::limits::GROUP_TICK_MS;
use corelog_controller::status::AppliedMessage;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::{AccessChangeReply, AdminAnswer};
use corelog_step::Cx;

use super::ControllerHandler;
use super::requests::LocalRequest;

/// Maximum wait for other brokers, in Raft group ticks.
const WAIT_TICKS_MAX: u64 = 2_000 / GROUP_TICK_MS;

/// The changes that are waiting for other brokers.
#[derive(Debug, Default)]
pub(super) struct Rollouts {
    waiting: Vec<Rollout>,
    /// For each other broker, the metadata version that all of its shards had applied, according to its last report.
    applied: BTreeMap<BrokerId, u64>,
}

#[derive(Debug)]
struct Rollout {
    local: LocalRequest,
    /// The first metadata version that includes the change.
    version: u64,
    ticks_left: u64,
}

impl Rollouts {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The other brokers that have not reported this version, sorted.
    fn brokers_behind(&self, cx: &Cx<'_>, version: u64) -> Vec<BrokerId> {
        let brokers = cx.view.state().brokers().map(|record| record.id);
        let is_behind = |id: &BrokerId| self.applied.get(id).is_none_or(|&known| known < version);
        brokers.filter(|id| *id != cx.config.broker && is_behind(id)).collect()
    }
}

impl ControllerHandler<'_> {
    /// Called when a client's change is committed with this version.
    pub(super) fn begin_rollout(&mut self, cx: &mut Cx<'_>, local: LocalRequest, version: u64) {
        let rollout = Rollout { local, version, ticks_left: WAIT_TICKS_MAX };
        self.controller.requests.rollouts.waiting.push(rollout);
        // The wait is ended by ticks, and a broker receives those ticks only if it is a member of a cluster's Raft
        // group.
        let can_wait = cx.config.is_clustered() && self.controller.wants_ticks();
        self.answer_rollouts(cx, !can_wait);
        self.ask_brokers_behind(cx);
    }

    /// Called on each Raft group tick.
    pub fn continue_rollouts(&mut self, cx: &mut Cx<'_>) {
        for rollout in &mut self.controller.requests.rollouts.waiting {
            rollout.ticks_left = rollout.ticks_left.saturating_sub(1);
        }
        self.answer_rollouts(cx, self.lifecycle.is_stopping());
        self.ask_brokers_behind(cx);
    }

    pub(super) fn on_applied_message(
        &mut self,
        cx: &mut Cx<'_>,
        from: BrokerId,
        message: AppliedMessage,
    ) {
        let requests = &mut self.controller.requests;
        match message {
            AppliedMessage::Query => {
                let report = AppliedMessage::Report { version: requests.applied_version() };
                self.send(cx, from, FrameKind::PeerSurveyReply, &report.encode());
            }
            AppliedMessage::Report { version } => {
                requests.rollouts.applied.insert(from, version);
                self.answer_rollouts(cx, false);
            }
        }
    }

    fn ask_brokers_behind(&mut self, cx: &mut Cx<'_>) {
        let rollouts = &self.controller.requests.rollouts;
        let Some(newest) = rollouts.waiting.iter().map(|rollout| rollout.version).max() else {
            return;
        };
        for broker in rollouts.brokers_behind(cx, newest) {
            self.send(cx, broker, FrameKind::PeerSurvey, &AppliedMessage::Query.encode());
        }
    }

    /// Responds to the changes that all brokers have applied, and to those that have timed out. If `is_last_chance` is
    /// set, responds to all waiting changes.
    pub(super) fn answer_rollouts(&mut self, cx: &mut Cx<'_>, is_last_chance: bool) {
        for rollout in std::mem::take(&mut self.controller.requests.rollouts.waiting) {
            let requests = &mut self.controller.requests;
            let mut brokers_behind = requests.rollouts.brokers_behind(cx, rollout.version);
            // If this broker is out of date, it responds without having applied the change, so it lists itself as
            // behind.
            if requests.applied_version() < rollout.version && !self.lifecycle.is_stopping() {
                brokers_behind.push(cx.config.broker);
                brokers_behind.sort_unstable();
            }
            if brokers_behind.is_empty() || rollout.ticks_left == 0 || is_last_chance {
                let reply =
                    Reply::from(AdminAnswer::AccessChange(AccessChangeReply { brokers_behind }));
                self.answer_client(cx, rollout.local, Ok(reply));
            } else {
                requests.rollouts.waiting.push(rollout);
            }
        }
    }
}
