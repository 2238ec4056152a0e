//! The controller leader's background work: supervising lane leaders, balancing them by load, and self-healing.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::BrokerId;

use super::balance::{BalanceConfig, Balancer};
use super::command::Command;
use super::failover::Failover;
use super::healing::Healer;
use super::state::State;

#[derive(Debug)]
pub struct Supervisor {
    pub failover: Failover,
    /// The load balancer, or `None` if balancing is disabled.
    balancer: Option<Balancer>,
    /// The healer, or `None` if self-healing is disabled.
    pub healer: Option<Healer>,
    /// Version of the state that was checked last.
    checked_version: u64,
}

impl Supervisor {
    /// See [`Failover::new`] for `detect`, and [`super::healing`] for `replace_after`.
    pub fn new(
        me: BrokerId,
        detect: Nanos,
        balance: Option<BalanceConfig>,
        replace_after: Option<Nanos>,
    ) -> Self {
        let healer = replace_after.map(|after| Healer::new(after, Monotonic(0)));
        let balancer = balance.map(Balancer::new);
        Self { failover: Failover::new(me, detect), balancer, healer, checked_version: 0 }
    }

    /// Called when this broker becomes the controller leader. `before` is the previous leader.
    pub fn on_elected(&mut self, now: Monotonic, before: Option<BrokerId>) {
        self.failover.reset(now, before);
        if let Some(balancer) = &mut self.balancer {
            balancer.reset(now);
        }
        if let Some(healer) = &mut self.healer {
            healer.on_elected(now);
        }
    }

    /// Returns the commands that are due for lanes. Cheap while there is nothing to check.
    pub fn due_commands(&mut self, now: Monotonic, state: &State) -> Vec<Command> {
        let is_due = self.failover.next_deadline().is_some_and(|deadline| deadline <= now);
        if !is_due && self.checked_version == state.version() {
            return Vec::new();
        }
        self.checked_version = state.version();
        self.failover.tick(now, state)
    }

    /// If a load check is due, looks for a leadership transfer to a less loaded broker, and returns its command.
    pub fn balance(&mut self, now: Monotonic, state: &State) -> Option<Command> {
        let balancer = self.balancer.as_mut().filter(|balancer| now >= balancer.next_check())?;
        balancer.check(now, state, &self.failover)
    }
}
