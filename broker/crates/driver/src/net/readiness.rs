//! Notifies a shard's connections when they are readable or writable.
//!
//! All sockets are in the reactor's edge-triggered epoll instance. This module translates its tokens and flags.

use std::io;
use std::os::fd::BorrowedFd;

use corelog_base::io::connection::Conn;
use corelog_runtime::{Reactor, TOKEN_MAX};
use rustix::event::epoll::EventFlags;

use super::connections::Input;

/// The token for the shard's mailbox. The connection table never grows this large.
const MAILBOX: u64 = TOKEN_MAX;

/// The source of an event.
pub enum Ready {
    Mailbox,
    /// The connection has new input. If the `Input` is `None`, the connection has become writable instead.
    Connection(Conn, Option<Input>),
}

/// Reports this socket's events until the socket is closed. Bytes that have already arrived are reported too.
pub fn watch(socket: BorrowedFd<'_>, conn: Conn) -> io::Result<()> {
    let token = u64::from(conn.index) << 32 | u64::from(conn.generation);
    Reactor::current().watch(socket, token, EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP)
}

/// Reports each signal of the mailbox.
pub fn watch_mailbox(signal: BorrowedFd<'_>) -> io::Result<()> {
    Reactor::current().watch(signal, MAILBOX, EventFlags::IN)
}

/// Reports the events that have come since the last call. Does not block.
pub fn take_events(reactor: &Reactor, mut report: impl FnMut(Ready)) {
    reactor.take_events(|token, flags| {
        if token == MAILBOX {
            return report(Ready::Mailbox);
        }
        let conn = Conn { index: (token >> 32) as u32, generation: token as u32 };
        let input = if flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR) {
            Some(Input::Ended)
        } else {
            flags.contains(EventFlags::IN).then_some(Input::Available)
        };
        report(Ready::Connection(conn, input));
    });
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;

    use rustix::event::{PollFd, PollFlags, poll};

    use super::*;
    use crate::net::connections::{Connection, Connections, Received, Stream};
    use crate::net::tls::CIPHERTEXT_BYTES;

    /// A client sends data and then, if `closes` is set, closes its connection. Returns the results of two reads after
    /// a single event.
    fn read_twice(closes: bool) -> [Received; 2] {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut connection = Connection::new(Stream::plain(listener.accept().unwrap().0.into()));
        let scratch = &mut [0; CIPHERTEXT_BYTES];
        assert_eq!(connection.read(&mut [0; 64], scratch), Received::Nothing);

        client.write_all(b"request").unwrap();
        if closes {
            client.shutdown(std::net::Shutdown::Write).unwrap();
        }
        let last = if closes { PollFlags::RDHUP } else { PollFlags::IN };
        poll(&mut [PollFd::new(&connection.socket, last)], None).unwrap();

        let mut connections = Connections::default();
        let conn = connections.insert(connection);
        let take_one_event = async {
            watch(connections.get(conn).unwrap().socket.as_fd(), conn).unwrap();
            take_events(&Reactor::current(), |ready| match ready {
                Ready::Connection(reported, input) => connections.on_ready(reported, input),
                Ready::Mailbox => panic!("no mailbox is watched"),
            });
        };
        crate::tests::on_threads(take_one_event);
        [(); 2].map(|()| connections.get(conn).unwrap().read(&mut [0; 64], scratch))
    }

    #[test]
    fn connection_waits_for_an_event_after_a_short_read() {
        assert_eq!(read_twice(false), [Received::Bytes(7), Received::Nothing]);
    }

    #[test]
    fn close_that_arrives_with_the_last_bytes_is_read_without_a_further_event() {
        assert_eq!(read_twice(true), [Received::Bytes(7), Received::Ended]);
    }
}
