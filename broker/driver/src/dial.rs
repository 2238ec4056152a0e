//! Opens connections to other brokers: connects, sends the preamble, and passes the socket to the shard.
//!
//! If the shard no longer wants a connection when it is established, the shard closes it.

use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use corelog_protocol::preamble::{PREAMBLE_BYTES, Preamble};
use corelog_shard::event::Event;
use glommio::net::TcpStream;
use socket2::SockRef;

use crate::core::{Core, Life};
use crate::dial_queue::Dial;

/// A connection ends when the other host has not acknowledged sent data for this long (`TCP_USER_TIMEOUT`).
const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_secs(2);

/// Timeout of a connection attempt.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);

/// Opens the ordered connections until the shard ends.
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
        let core = Rc::clone(&core);
        glommio::spawn_local(async move {
            let connected = connect(dial).await;
            core.with(|inner| inner.dials.finish_attempt());
            match connected {
                Ok(socket) => core.open_dialed(socket, dial.dial),
                Err(error) => {
                    tracing::debug!(address = %dial.address, %error, "cannot connect to a broker");
                    core.deliver(match error.kind() {
                        io::ErrorKind::ConnectionRefused => Event::DialRefused { dial: dial.dial },
                        _ => Event::Dialed { dial: dial.dial, conn: None },
                    });
                }
            }
        })
        .detach();
    }
}

async fn connect(dial: Dial) -> io::Result<OwnedFd> {
    let stream = TcpStream::connect_timeout(dial.address, CONNECT_TIME_MAX).await?;
    stream.set_nodelay(true)?;
    let preamble = Preamble { shard: dial.shard }.encode();
    // SAFETY: the stream owns the descriptor and lives until the end of this function.
    let descriptor = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // These are the first bytes of the connection: even the smallest send buffer takes them.
    let socket = SockRef::from(&descriptor);
    // After a network outage the kernel retransmits with growing delays, while a new connection works immediately.
    socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIME_MAX))?;
    match socket.send_with_flags(&preamble, flags)? {
        PREAMBLE_BYTES => descriptor.try_clone_to_owned(),
        _ => Err(io::Error::other("the preamble does not fit into the socket")),
    }
}
