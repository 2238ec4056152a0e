//! Gives the healer its view of the cluster, and turns its operations into commands. The decisions are made in
//! `corelog_controller::healing`.

use corelog_controller::healing::Healer;
use corelog_controller::membership::Facts;
use corelog_controller::raft::MemberChange;
use corelog_controller::{Change, Command, LiveCluster, Observed};
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::{HealingState, HealingStatus, Operation};
use corelog_step::Cx;

use super::registration::own_record;
use super::state::Controller;
use super::status::whole_status;

impl Controller {
    /// The self-healing status, if this broker is the controller leader of a cluster that can heal.
    pub fn healing_status(&self) -> Option<HealingStatus> {
        let supervisor = self.supervisor.as_ref().filter(|_| self.may_heal())?;
        let Some(status) = supervisor.healer.as_ref().map(Healer::status) else {
            return Some(HealingStatus { state: HealingState::Off, ..HealingStatus::default() });
        };
        Some(match self.metadata.state().is_healing_paused() {
            true => HealingStatus { state: HealingState::Paused, wait_ms: 0, ..status },
            false => status,
        })
    }

    /// Whether this broker may run self-healing. A new cluster heals only once it has its first lanes, because the
    /// cluster version is set together with them.
    fn may_heal(&self) -> bool {
        self.is_leading() && self.metadata.state().has_minimum_version()
    }

    fn healer(&self) -> Option<&Healer> {
        self.supervisor.as_ref()?.healer.as_ref().filter(|_| self.may_heal())
    }

    fn healer_mut(&mut self) -> Option<&mut Healer> {
        self.supervisor.as_mut()?.healer.as_mut()
    }

    pub(super) fn on_link_lost(&mut self, broker: BrokerId) {
        let now = self.time();
        if let Some(healer) = self.healer_mut() {
            healer.on_link_lost(broker, now);
        }
    }

    pub(super) fn on_link_up(&mut self, broker: BrokerId) {
        if let Some(healer) = self.healer_mut() {
            healer.on_link_up(broker);
        }
    }

    /// The commands that heal the cluster, if a check is due. Returns no commands while a proposal is in flight,
    /// because the status does not reflect that proposal yet.
    pub fn due_healing_commands(&mut self, cx: &Cx<'_>) -> Vec<Command> {
        let now = self.time();
        let is_due = self.healer().is_some_and(|healer| healer.is_check_due(now));
        let state = self.metadata.state();
        if !is_due || self.group.has_proposals() || cx.view.version() != state.version() {
            return Vec::new();
        }
        let Some(replication) = self.replication_status() else { return Vec::new() };
        let before = self.healing_status();
        let (Some(supervisor), Some(members)) = (&mut self.supervisor, self.group.members()) else {
            return Vec::new();
        };
        let (failover, Some(healer)) = (&supervisor.failover, &mut supervisor.healer) else {
            return Vec::new();
        };

        // A broker whose disk hangs still responds, but is no more useful than a dead one.
        let mut status = whole_status(cx, members, &replication);
        for broker in &mut status.brokers {
            broker.is_alive = Some(failover.brokers.could_lead(broker.id, now));
        }

        // A rebalance must not move replicas and leaderships onto an unfit broker.
        if !cx.fitness.unfit.is_empty() {
            healer.on_disturbance(now);
        }

        let own = own_record(cx.config);
        let cluster = Some(LiveCluster { failover, now, members });
        let observed = Observed { usage: &replication.usage, own: &own, cluster };
        let command_of = |operation: &Operation| {
            let change = Change::Operate { operation: operation.clone(), check_only: false };
            change.command(state, Some(observed)).ok().filter(|_| !state.is_healing_paused())
        };
        let operations = healer.check(now, &status, |operation| command_of(operation).is_some());
        for operation in &operations {
            tracing::info!(?operation, "healing the cluster");
        }
        let commands = operations.iter().filter_map(command_of).collect();

        if let (Some(before), Some(after)) = (before, self.healing_status())
            && before.state != after.state
        {
            let (state, replicas_lost) = (after.state.name(), after.replicas_lost);
            tracing::info!(state, replicas_lost, "healing state changed");
        }
        commands
    }

    /// The voter change that self-healing currently calls for.
    pub(super) fn next_healing_of_votes(&self, facts: &Facts<'_>) -> Option<Vec<MemberChange>> {
        let healer = self.healer().filter(|_| !facts.state.is_healing_paused())?;
        healer.next_vote_change(self.time(), facts)
    }

    /// Notifies the healer of an operator's change, so that the healer does not interfere with the change.
    pub(super) fn on_change_proposed(&mut self, change: &Change) {
        let Change::Operate { operation, .. } = change else { return };
        let lane = match operation {
            Operation::Replace { lane, .. } => self.metadata.state().lane(*lane),
            _ => None,
        };
        let replicas = lane.into_iter().flat_map(|lane| lane.replicas.iter());
        let present: Vec<BrokerId> = replicas.map(|replica| replica.broker).collect();

        let now = self.time();
        if let Some(healer) = self.healer_mut() {
            healer.on_operation(now, operation, &present);
        }
    }
}
