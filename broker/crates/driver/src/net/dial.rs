//! Opens connections to other brokers: connects, sends the preamble, and passes the socket to the shard. With a cluster
//! key, the handshake thread (`gate`) takes the connected socket and sends the preamble inside TLS.
//!
//! If a connection is no longer needed by the time it is established, the shard closes it.

use std::future::poll_fn;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use corelog_protocol::preamble::{PREAMBLE_BYTES, Preamble};
use corelog_runtime::{Socket, spawn};
use corelog_shard::event::Event;
use socket2::SockRef;

use super::connections::Stream;
use super::dial_queue::Dial;
use super::tls::SocketWriter;
use crate::executor::core::{Core, Life};

/// A connection is dropped when the other host has not acknowledged sent data for this long (`TCP_USER_TIMEOUT`).
const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_secs(2);

/// Timeout of a connection attempt.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);

/// Opens the requested connections until the shard exits.
pub async fn dial_loop(core: Rc<Core>) {
    loop {
        let next = poll_fn(|cx| {
            core.with(|inner| {
                if inner.life() == Life::Dead {
                    return Poll::Ready(None);
                }
                inner.dials.poll_next(cx).map(Some)
            })
        });
        let Some(dial) = next.await else { return };
        spawn(attempt(Rc::clone(&core), dial));
    }
}

async fn attempt(core: Rc<Core>, dial: Dial) {
    let result = match (connect(dial).await, core.with(|inner| inner.gate.clone())) {
        (Ok(socket), Some(gate)) => return gate.dial(socket, dial),
        (Ok(socket), None) => send_preamble(&socket, dial).map(|()| Stream::plain(socket)),
        (Err(error), _) => Err(error),
    };
    if let Err(error) = &result {
        tracing::debug!(address = %dial.address, %error, "cannot connect to a broker");
        if error.kind() == io::ErrorKind::ConnectionRefused {
            core.with(|inner| inner.dials.finish_attempt());
            return core.deliver(Event::DialRefused { dial: dial.dial });
        }
    }
    core.with(|inner| inner.on_dialed(dial.dial, result.ok()));
}

async fn connect(dial: Dial) -> io::Result<OwnedFd> {
    let stream = Socket::connect(dial.address, CONNECT_TIME_MAX).await?;
    let descriptor = stream.as_fd();
    SockRef::from(&descriptor).set_tcp_nodelay(true)?;
    // Make a stalled connection time out. After a network outage the kernel retransmits with growing delays, whereas a
    // new connection works immediately.
    SockRef::from(&descriptor).set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIME_MAX))?;
    descriptor.try_clone_to_owned()
}

fn send_preamble(socket: &OwnedFd, dial: Dial) -> io::Result<()> {
    // These are the connection's first bytes, so they fit in even the smallest send buffer.
    match SocketWriter::new(socket).write(&Preamble { shard: dial.shard }.encode())? {
        PREAMBLE_BYTES => Ok(()),
        _ => Err(io::Error::other("the preamble does not fit into the socket")),
    }
}
