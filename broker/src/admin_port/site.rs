//! The data sources for all responses of the admin port.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use corelog::group::RankedGroup;
use corelog::{Admin, BrokerId, TopicId};
use corelog_controller::View;
use corelog_controller::topic::Topic;
use corelog_driver::config::{AdminSettings, Config};
use corelog_driver::monitor::Monitor;
use corelog_health::report::Membership;

use super::cached::Cached;
use super::clients::{Clients, OpenClient};
use super::consumer_metrics::OwnConsumers;
use super::http::{HttpError, Result};
use super::login::Logins;
use super::queues::QueueList;
use super::records::Scans;
use super::time_series::TimeSeries;

/// One result for each broker of the cluster.
type Answers<T> = Vec<(BrokerId, Result<T>)>;

pub struct Site {
    pub address: SocketAddr,
    pub settings: AdminSettings,
    /// The `max.message.bytes` for topics that do not set it. None means the built-in default.
    pub default_message_bytes_max: Option<u32>,
    pub monitor: Arc<Monitor>,
    /// The login state. `None` if the cluster has no key.
    pub logins: Option<Logins>,
    pub clients: Clients,
    pub scans: Scans,
    pub time_series: Mutex<TimeSeries>,
    // All viewers share the caches, so the broker fills the caches under its own identity and then filters each
    // response for its viewer.
    pub topic_bytes: Cached<BTreeMap<TopicId, u64>>,
    pub group_list: Cached<Vec<RankedGroup>>,
    pub queue_list: Cached<QueueList>,
    pub own_consumers: Cached<OwnConsumers>,
    /// The client that loads `own_consumers`, kept here between loads.
    pub consumers_client: Mutex<Option<OpenClient>>,
}

impl Site {
    pub fn new(
        address: SocketAddr,
        config: &Config,
        monitor: Arc<Monitor>,
        logins: Option<Logins>,
        clients: Clients,
    ) -> Self {
        Self {
            address,
            settings: config.admin.clone(),
            default_message_bytes_max: config.log.default_message_bytes_max(),
            monitor,
            logins,
            scans: Scans::new(&clients),
            clients,
            time_series: Mutex::default(),
            topic_bytes: Cached::default(),
            group_list: Cached::default(),
            queue_list: Cached::default(),
            own_consumers: Cached::default(),
            consumers_client: Mutex::default(),
        }
    }

    /// This broker's latest metadata, which reflects the result of an action immediately. If there is no quorum, the
    /// metadata may be stale.
    pub fn view(&self) -> Result<Arc<View>> {
        self.monitor.current_view().or_else(|_| Ok(Arc::clone(&self.monitor.results()?.view)))
    }

    /// Looks up a topic. The caller must check the viewer's permissions first, because the error reveals whether the
    /// topic exists.
    pub fn topic(&self, name: &str) -> Result<Arc<Topic>> {
        match self.view()?.topic(name) {
            Some(topic) => Ok(Arc::clone(topic)),
            None => {
                self.require_quorum().and(Err(corelog::Error::UnknownTopic(name.into()).into()))
            }
        }
    }

    /// Whether a quorum has confirmed this broker's metadata within the last few seconds.
    pub fn has_quorum(&self) -> Result<bool> {
        let results = self.monitor.results()?;
        let own = results
            .evaluator
            .brokers
            .get(&results.health.broker)
            .and_then(|broker| broker.report.as_ref());
        Ok(own.is_some_and(|report| report.membership == Membership::Member))
    }

    /// Fails immediately if there is no quorum. A request to the cluster would fail only after its timeout.
    pub fn require_quorum(&self) -> Result<()> {
        if self.has_quorum()? { Ok(()) } else { Err(HttpError::NoQuorum) }
    }

    /// The address that this broker's own clients use to reach it.
    pub fn broker_address(&self) -> Result<SocketAddr> {
        let results = self.monitor.results()?;
        let advertised =
            results.evaluator.brokers.get(&results.health.broker).and_then(|broker| broker.address);
        Ok(advertised
            .filter(|address| !address.ip().is_unspecified())
            .unwrap_or(self.clients.own_address()))
    }

    /// Queries the brokers one by one, with full permissions. An unreachable broker is skipped, and its result is an
    /// error.
    pub fn ask_brokers<T>(
        &self,
        ask: impl Fn(&Admin) -> Result<T, corelog::Error>,
    ) -> Result<Answers<T>> {
        let results = self.monitor.results()?;
        let brokers = results.evaluator.brokers.iter().map(|(&id, broker)| {
            match id == results.health.broker {
                true => (id, Some(self.clients.own_address())),
                false => (id, broker.current_report().and(broker.address)),
            }
        });
        let brokers: Vec<_> = brokers.collect();
        drop(results);
        let answer = |address: Option<SocketAddr>| {
            Ok(ask(&self.clients.open_as_broker_at(address.ok_or(HttpError::Pending)?)?.admin)?)
        };
        Ok(brokers.into_iter().map(|(id, address)| (id, answer(address))).collect())
    }
}
