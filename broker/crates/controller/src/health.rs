//! Tracks which brokers can lead lanes, as seen by the controller leader: those that are reachable, up to date and not
//! draining.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::BrokerId;

use super::lag::MetadataLag;
use super::state::State;

/// After a broker reports that it is draining, it counts as draining for this long. Lane leaders resend their transfer
/// offers about every 100 ms.
const DRAINING_VALID_FOR: Nanos = Nanos::from_secs(1);
/// How long a controller that has become unfit leaves its lanes' transfers to its successor.
const CONTROLLER_TRANSFER_WAIT: Nanos = Nanos::from_secs(2);

/// The health of all brokers. Every broker records contacts, so that a new controller leader already knows when each
/// broker was last heard from.
#[derive(Clone, Debug)]
pub struct BrokerHealth {
    /// This broker, which always counts as reachable.
    me: BrokerId,
    /// Time without contact after which a broker is unreachable.
    detect: Nanos,
    /// The time at which this broker became the controller leader. A broker that has not been heard from yet counts as
    /// reachable until `detect` after this time.
    leader_since: Monotonic,
    /// When each broker will become unreachable unless it is heard from again.
    unreachable_at: BTreeMap<BrokerId, Monotonic>,
    lag: MetadataLag,
    /// The last time that a lane leader offered to hand over a lane because the leader's broker was draining or
    /// stopping.
    draining_since: BTreeMap<BrokerId, Monotonic>,
    /// Brokers that are slow or flapping, or have a faulty clock or bucket access.
    unfit: Vec<BrokerId>,
    /// When this broker itself became unfit, if it is.
    own_unfit_since: Option<Monotonic>,
}

impl BrokerHealth {
    pub(super) fn new(me: BrokerId, detect: Nanos) -> Self {
        Self {
            me,
            detect,
            leader_since: Monotonic(0),
            unreachable_at: BTreeMap::new(),
            lag: MetadataLag::default(),
            draining_since: BTreeMap::new(),
            unfit: Vec::new(),
            own_unfit_since: None,
        }
    }

    /// See [`super::failover::Failover::reset`].
    pub(super) fn reset(&mut self, now: Monotonic, before: Option<BrokerId>) {
        self.leader_since = now;
        self.unreachable_at.retain(|broker, _| Some(*broker) == before);
        self.lag.reset();
        self.draining_since.clear();
    }

    /// Called when a message from a broker arrives.
    pub fn on_contact(&mut self, broker: BrokerId, now: Monotonic) {
        let unreachable_at = self.unreachable_at.entry(broker).or_insert(now);
        *unreachable_at = (now + self.detect).max(*unreachable_at);
    }

    /// Called when a broker's process has exited, and again for each refused connection.
    pub(super) fn on_exited(&mut self, broker: BrokerId, now: Monotonic) {
        let unreachable_at = self.unreachable_at.entry(broker).or_insert(now);
        *unreachable_at = now.min(*unreachable_at);
    }

    pub(super) fn on_draining(&mut self, broker: BrokerId, now: Monotonic) {
        self.draining_since.insert(broker, now);
    }

    pub fn set_unfit(&mut self, brokers: &[BrokerId], now: Monotonic) {
        brokers.clone_into(&mut self.unfit);
        self.own_unfit_since =
            self.own_unfit_since.or(Some(now)).filter(|_| self.is_unfit(self.me));
    }

    /// True if this broker became unfit a moment ago, so that another broker is probably about to become the controller.
    pub(super) fn is_awaiting_next_controller(&self, now: Monotonic) -> bool {
        self.own_unfit_since.is_some_and(|since| now < since + CONTROLLER_TRANSFER_WAIT)
    }

    /// True if the broker should lead only where no other broker can.
    pub fn is_unfit(&self, broker: BrokerId) -> bool {
        self.unfit.contains(&broker)
    }

    /// See [`MetadataLag::update`].
    pub(super) fn update_lag(
        &mut self,
        now: Monotonic,
        committed: u64,
        durable: impl Iterator<Item = (BrokerId, u64)>,
    ) -> bool {
        self.lag.update(now, committed, durable)
    }

    pub fn is_reachable(&self, broker: BrokerId, now: Monotonic) -> bool {
        broker == self.me || now < self.contact_expires_at(broker)
    }

    pub(super) fn is_unreachable_for(
        &self,
        broker: BrokerId,
        length: Nanos,
        now: Monotonic,
    ) -> bool {
        self.unreachable_at(broker).is_some_and(|at| now >= at + length)
    }

    /// True if the broker is reachable and does not lag behind the committed metadata.
    pub fn could_lead(&self, broker: BrokerId, now: Monotonic) -> bool {
        self.is_reachable(broker, now) && !self.lag.is_behind(broker)
    }

    /// True if the broker is draining or stopping, and therefore should not lead any lane.
    pub fn should_not_lead(&self, broker: BrokerId, now: Monotonic, state: &State) -> bool {
        let since = self.draining_since.get(&broker);
        since.is_some_and(|at| now < *at + DRAINING_VALID_FOR) || state.is_draining(broker)
    }

    /// When a broker will become unreachable unless it is heard from again. `None` for this broker itself.
    pub(super) fn unreachable_at(&self, broker: BrokerId) -> Option<Monotonic> {
        (broker != self.me).then(|| self.contact_expires_at(broker))
    }

    fn contact_expires_at(&self, broker: BrokerId) -> Monotonic {
        self.unreachable_at.get(&broker).copied().unwrap_or(self.leader_since + self.detect)
    }
}
