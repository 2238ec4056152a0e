//! Sockets, TLS and DNS lookups for the engine's drivers. This module starts no threads.

mod credentials;
pub(crate) mod input;
pub(crate) mod links;
mod outbox;
pub(crate) mod security;
pub(crate) mod socket;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
pub(crate) mod tls;

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// The kernel probes an idle connection at this interval, which also keeps the connection in the tables of NAT
/// gateways.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// Sets TCP_NODELAY, keep-alive and the user timeout. A failure is only logged, because the connection works without
/// these options.
pub(crate) fn set_options(socket: &SockRef<'_>) {
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
    let set = socket.set_tcp_nodelay(true).and_then(|()| socket.set_tcp_keepalive(&keepalive));
    // The user timeout must exceed the longest time that a request may take, because this timeout also closes a
    // connection that the broker is deliberately throttling.
    #[cfg(target_os = "linux")]
    let set = set.and_then(|()| socket.set_tcp_user_timeout(Some(3 * KEEPALIVE)));
    if let Err(error) = set {
        tracing::debug!(%error, "cannot set the options of a socket");
    }
}

/// Looks up `host:port`. Blocks for as long as the name server takes.
pub(crate) fn resolve(name: &str) -> Result<Vec<SocketAddr>, String> {
    name.to_socket_addrs().map(Iterator::collect).map_err(|error| error.to_string())
}
