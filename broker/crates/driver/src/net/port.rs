//! Binds one of the broker's ports, once per shard. The kernel distributes new connections between the sockets
//! (`SO_REUSEPORT`).

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};
use std::{io, thread};

use corelog_data_directory::StartError;
use socket2::{Domain, Protocol, Socket, Type};

/// How long binding is retried while the port is in use.
const PORT_RETRY_TIME: Duration = Duration::from_secs(2);

/// Keeps the kernel from assigning a broker's ports to other sockets while that broker is not running.
///
/// The reserving sockets are bound but never listen, so the broker can still bind its ports by number.
#[derive(Debug, Default)]
pub struct ReservedPorts {
    /// One socket for each reserved address. A second reservation of an address replaces its socket.
    sockets: BTreeMap<SocketAddr, Socket>,
}

impl ReservedPorts {
    /// Reserves a port. The port must either be free or have a broker listening on it. With port 0, the kernel chooses
    /// a port. Returns the address.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn reserve(&mut self, address: SocketAddr) -> Result<SocketAddr, StartError> {
        let failed = |error| StartError::Listen { address, error };
        let socket = bind_one(address, true).map_err(failed)?;
        let bound = bound_address(&socket).map_err(failed)?;
        self.sockets.insert(bound, socket);
        Ok(bound)
    }
}

/// Binds the port, and retries for a while if it is in use. The kernel tears down a killed broker's io_uring rings only
/// after the broker's process has exited, and until then the rings keep the broker's listening sockets open.
pub fn bind_with_retry(
    address: SocketAddr,
    shards: usize,
) -> io::Result<(Vec<Socket>, SocketAddr)> {
    let limit = Instant::now() + PORT_RETRY_TIME;
    loop {
        match bind(address, shards) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < limit => {
                thread::sleep(Duration::from_millis(20));
            }
            bound => return bound,
        }
    }
}

/// Checks that no other process listens on the port. Called just before the broker's own sockets start to listen.
/// Another broker that started at the same time may have bound the same port, and `SO_REUSEPORT` would silently share
/// it between the two. The check ignores sockets that are bound but not yet listening.
///
/// # Errors
/// If another process listens on `address`.
pub fn check(address: SocketAddr) -> io::Result<()> {
    bind_one(address, false).map(drop)
}

/// Lets a bound socket accept connections.
pub fn listen(socket: Socket) -> io::Result<TcpListener> {
    socket.listen(1024)?;
    Ok(socket.into())
}

/// Binds the port once per shard.
pub fn bind(address: SocketAddr, shards: usize) -> io::Result<(Vec<Socket>, SocketAddr)> {
    if address.port() != 0 {
        // Sockets with `SO_REUSEPORT` would silently share the port with another broker. To detect such a conflict,
        // first bind without that option.
        drop(bind_one(address, false)?);
    }
    let first = bind_one(address, true)?;
    let bound = bound_address(&first)?;
    let mut sockets = vec![first];
    while sockets.len() < shards {
        sockets.push(bind_one(bound, true)?);
    }
    Ok((sockets, bound))
}

fn bind_one(address: SocketAddr, share: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Allow binding even if an earlier process has left connections in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(share)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn bound_address(socket: &Socket) -> io::Result<SocketAddr> {
    let address = socket.local_addr()?.as_socket();
    address.ok_or_else(|| io::Error::other("the socket has no internet address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_chooses_no_reserved_port_of_a_stopped_broker() {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut ports = ReservedPorts::default();
        let mut reserved = Vec::new();
        for _ in 0..50 {
            let (sockets, address) = bind(any, 1).expect("a free port");
            sockets[0].listen(1).expect("the broker listens");
            reserved.push(ports.reserve(address).expect("beside the broker"));
        }

        // The kernel chooses among about 7,000 ports. If the reserved ports had been released, this loop would be
        // assigned one of them about 30 times.
        for _ in 0..4_000 {
            let (_, chosen) = bind(any, 1).expect("a free port");
            assert!(!reserved.contains(&chosen), "{chosen}");
        }
        bind_with_retry(reserved[0], 1).expect("the broker starts again");
    }

    #[test]
    fn port_taken_by_another_broker_during_start_is_detected() {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let (_ours, address) = bind(any, 2).expect("a free port");
        check(address).expect("nobody listens");
        let (theirs, _) = bind(address, 1).expect("it starts as well");
        check(address).expect("neither of them listens");
        theirs[0].listen(1).expect("it was quicker");
        check(address).expect_err("it is theirs");
    }
}
