//! The inputs and results of one evaluation, as the health checks see them.

use std::collections::{BTreeMap, BTreeSet};

use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::Finding;

use super::holds::Holds;
use super::observation::ClusterFacts;
use super::report::BrokerReport;
use super::wording::{AffectedTopics, listed};
use super::{Condition, KnownBroker};

/// Problems by condition and subject. The subject stays the same even when the message changes.
pub type Findings = BTreeMap<(Condition, String), Finding>;

pub struct Evaluation<'a> {
    pub facts: &'a ClusterFacts,
    pub brokers: &'a BTreeMap<BrokerId, KnownBroker>,
    pub holds: &'a mut Holds,
    pub affected: &'a mut AffectedTopics,
    pub findings: Findings,
    /// Brokers that have been silent for long enough to be reported.
    pub unreachable: BTreeSet<BrokerId>,
}

impl<'a> Evaluation<'a> {
    /// Adds a problem, unless an earlier check has added one for this condition and subject.
    pub fn add(
        &mut self,
        condition: Condition,
        subject: impl ToString,
        summary: String,
        advice: &str,
    ) {
        let subject = subject.to_string();
        self.findings.entry((condition, subject.clone())).or_insert_with(|| Finding {
            condition: condition.name().into(),
            severity: condition.severity(),
            summary,
            advice: advice.into(),
            since_ms: self.facts.now.wall.0,
            subject,
        });
    }

    /// Reports of the reachable brokers.
    pub fn reports(&self) -> impl Iterator<Item = (BrokerId, &'a BrokerReport)> + use<'a> {
        self.brokers.iter().filter_map(|(id, broker)| Some((*id, broker.current_report()?)))
    }

    /// Formats a broker for a message, for example `broker 2 (10.0.0.2:7420)`.
    pub fn broker(&self, id: BrokerId) -> String {
        self.name_brokers([id])
    }

    pub fn name_brokers(&self, ids: impl IntoIterator<Item = BrokerId>) -> String {
        let name = |id| match self.brokers.get(&id).and_then(|broker| broker.address) {
            Some(address) => format!("{id} ({address})"),
            None => id.to_string(),
        };
        listed("broker", ids.into_iter().map(name))
    }

    /// Formats a list of lanes for a message, for example `the metadata and 6 lanes (topics a, b)`.
    pub fn lanes(&mut self, lanes: &[LaneId]) -> String {
        self.affected.describe(self.facts.view.state(), lanes)
    }
}
