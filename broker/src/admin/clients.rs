//! Ordinary clients, through which the admin port reads records, offsets and sizes of the whole cluster.
//!
//! A client lives for one request, so an unwatched broker has none. Their number is bounded, so slow requests cannot
//! use up the broker's memory, or the threads that probes need.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use corelog::{Admin, Client};

use super::http::HttpError;

/// Time limit for one request to the cluster.
pub const PATIENCE: Duration = Duration::from_secs(2);
const CLIENTS_MAX: usize = 8;

pub struct Clients {
    own_address: SocketAddr,
    /// Each session holds a clone.
    permits: Arc<()>,
}

pub struct Session {
    pub client: Client,
    pub admin: Admin,
    _permit: Arc<()>,
}

impl Clients {
    pub fn new(own_address: SocketAddr) -> Self {
        Self { own_address, permits: Arc::default() }
    }

    /// Starts a client at this broker.
    pub fn open(&self) -> Result<Session, HttpError> {
        self.open_at(self.own_address)
    }

    pub fn open_at(&self, mut address: SocketAddr) -> Result<Session, HttpError> {
        let permit = Arc::clone(&self.permits);
        if Arc::strong_count(&permit) > 1 + CLIENTS_MAX {
            return Err(HttpError::Busy);
        }
        if address.ip().is_unspecified() {
            address.set_ip(if address.is_ipv4() {
                Ipv4Addr::LOCALHOST.into()
            } else {
                Ipv6Addr::LOCALHOST.into()
            });
        }
        let builder = Client::builder().address(address).name("corelog-admin");
        let client = builder.connect_lazy().map_err(HttpError::Client)?;
        Ok(Session { admin: client.admin().timeout(PATIENCE), client, _permit: permit })
    }
}
