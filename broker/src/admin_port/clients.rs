//! Ordinary clients that the admin port uses to read records, offsets and sizes from across the cluster.
//!
//! Most clients live for one request. Their number is bounded, so slow requests cannot exhaust the broker's memory or
//! the threads that probes need.
//!
//! With a cluster key, a client logs in as the viewer, so the shards check its requests like any others. Only two kinds
//! of client act on behalf of the broker itself: those that fill the shared caches, and those that `Site::ask_brokers`
//! uses.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use corelog::access::Principal;
use corelog::{Builder, Client, Compression, Login};
use corelog_admin::Session;
use corelog_api::Subject;
use corelog_driver::keys::{KeyHolder, Keyring};

use super::http::{HttpError, Result};
use super::lock;
use super::viewer::Viewer;
use crate::own_client;

/// Timeout for one request to the cluster.
pub const PATIENCE: Duration = Duration::from_secs(2);
/// After this time, a list is returned even if it is incomplete, because during an outage each row would wait for a
/// timeout.
pub const LIST_TIME_MAX: Duration = Duration::from_secs(5);
const CLIENTS_MAX: usize = 16;
/// An operation occupies one of the few clients, so it needs a time limit.
const OPERATION_TIME_MAX: Duration = Duration::from_secs(60);

pub struct Clients {
    own_address: SocketAddr,
    keyring: Option<Arc<Keyring>>,
    /// Each open client holds a permit, which names its user. The user is `None` if the client acts for the broker
    /// itself, or if the cluster has no key.
    permits: Mutex<Vec<Weak<Option<Principal>>>>,
    count_max: usize,
}

pub struct OpenClient {
    session: Session,
    _permit: Arc<Option<Principal>>,
}

impl std::ops::Deref for OpenClient {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl Clients {
    pub fn new(own_address: SocketAddr, keyring: Option<Arc<Keyring>>) -> Self {
        Self { own_address, keyring, permits: Mutex::default(), count_max: CLIENTS_MAX }
    }

    /// Returns a separate source of clients with its own limit. Its clients do not count against the limit of `self`.
    pub fn with_own_limit(&self, count_max: usize) -> Self {
        Self { count_max, ..Self::new(self.own_address, self.keyring.clone()) }
    }

    /// The address at which a program on this host reaches this broker.
    pub fn own_address(&self) -> SocketAddr {
        own_client::dialable(self.own_address)
    }

    /// Starts a client connected to this broker, with the viewer's permissions.
    pub fn open_for(&self, viewer: &Viewer) -> Result<OpenClient> {
        self.start(self.own_address, self.builder_for(viewer)?, viewer.principal(), PATIENCE)
    }

    /// Like [`Self::open_for`], but with a different timeout for requests and records.
    pub fn open_for_change(&self, viewer: &Viewer, patience: Duration) -> Result<OpenClient> {
        // Compress, because the dead letter may have been stored compressed. Without compression, the requeued job
        // could exceed the batch limit.
        let builder = self.builder_for(viewer)?.compression(Compression::Zstd);
        self.start(
            self.own_address,
            builder.delivery_timeout(patience),
            viewer.principal(),
            patience,
        )
    }

    fn builder_for(&self, viewer: &Viewer) -> Result<Builder> {
        let builder = self.builder(KeyHolder::AdminPort, viewer.login.clone())?;
        Ok(match viewer.subject {
            Subject::User { address, .. } => builder.on_behalf_of(address),
            _ => builder,
        })
    }

    /// Starts a client connected to this broker, with all permissions. The client's results must be filtered before
    /// they are shown to a viewer.
    pub fn open_as_broker(&self) -> Result<OpenClient> {
        self.open_as_broker_at(self.own_address)
    }

    /// Like [`Self::open_as_broker`], but connects to another broker.
    pub fn open_as_broker_at(&self, address: SocketAddr) -> Result<OpenClient> {
        self.start(address, self.builder(KeyHolder::Superuser, None)?, None, PATIENCE)
    }

    fn builder(&self, holder: KeyHolder, login: Option<Login>) -> Result<Builder> {
        let builder = match &self.keyring {
            Some(keyring) => {
                own_client::builder(keyring, holder, login).map_err(HttpError::Client)?
            }
            None => Client::builder(),
        };
        Ok(builder.name("corelog-admin"))
    }

    /// Takes a permit for a client. One user gets at most half of the permits, and so cannot lock out the other users.
    fn take_permit(&self, user: Option<&Principal>) -> Result<Arc<Option<Principal>>> {
        let mut permits = lock(&self.permits);
        permits.retain(|permit| permit.strong_count() > 0);
        let held = permits.iter().filter_map(Weak::upgrade);
        let own = held.filter(|holder| user.is_some() && Option::as_ref(holder) == user).count();
        if permits.len() >= self.count_max || own >= self.count_max / 2 {
            return Err(HttpError::Busy);
        }
        let permit = Arc::new(user.cloned());
        permits.push(Arc::downgrade(&permit));
        Ok(permit)
    }

    fn start(
        &self,
        address: SocketAddr,
        builder: Builder,
        user: Option<&Principal>,
        patience: Duration,
    ) -> Result<OpenClient> {
        let permit = self.take_permit(user)?;
        let address = own_client::dialable(address);
        let client = builder.clone().address(address).connect_lazy().map_err(HttpError::Client)?;
        let session = Session::new(client, builder, patience).with_time_max(OPERATION_TIME_MAX);
        Ok(OpenClient { session, _permit: permit })
    }
}
