//! Tells the connections of a shard when they have bytes to read, or room to send.
//!
//! glommio arms a poll for each read, and the kernel completes each poll by an interrupt of the shard's core. Here all
//! sockets are in one edge-triggered epoll instance, and only that instance is polled. A busy shard thus pays for one poll
//! per round of requests. Decision 15 has the measurements.

use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

use corelog_base::io::connection::Conn;
use corelog_runtime::{ReadableWatch, SHORTAGE_PAUSE, sleep, yield_now, yield_to_io};
use rustix::event::epoll::{
    CreateFlags, EventData, EventFlags, {self},
};

use super::connections::Input;
use crate::executor::core::{Core, Inner};

/// Connections that one round wakes. Further ones stay in the epoll instance for the next round.
pub const EVENTS_MAX: usize = 256;

/// Stands for the shard's mailbox among the events. No table of connections grows so large.
pub const MAILBOX: Conn = Conn { index: u32::MAX, generation: u32::MAX };

/// An epoll instance with the sockets of a shard's connections. It is readable while one of them has an unreported event.
#[derive(Debug)]
pub struct Readiness {
    epoll: OwnedFd,
    /// Tasks that know of unread input, which the epoll instance no longer shows.
    unread_holders: Cell<u32>,
}

impl Readiness {
    pub fn new() -> io::Result<Self> {
        Ok(Self { epoll: epoll::create(CreateFlags::CLOEXEC)?, unread_holders: Cell::new(0) })
    }

    /// Reports the events of this socket until it is closed, including the bytes that have arrived already.
    pub fn watch(&self, socket: BorrowedFd<'_>, conn: Conn) -> io::Result<()> {
        let data = EventData::new_u64(u64::from(conn.index) << 32 | u64::from(conn.generation));
        Ok(epoll::add(
            &self.epoll,
            socket,
            data,
            EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET,
        )?)
    }

    /// Reports each signal of the mailbox as an event of [`MAILBOX`].
    pub fn watch_mailbox(&self, signal: BorrowedFd<'_>) -> io::Result<()> {
        Ok(epoll::add(
            &self.epoll,
            signal,
            EventData::new_u64(u64::MAX),
            EventFlags::IN | EventFlags::ET,
        )?)
    }

    /// Awaits `pause`, during which a connection may have input that it has not read yet.
    pub async fn hold_unread(&self, pause: impl Future<Output = ()>) {
        self.unread_holders.update(|count| count + 1);
        pause.await;
        self.unread_holders.update(|count| count - 1);
    }

    /// True while the shard must not block its thread, although the epoll instance may be empty.
    pub fn has_unread(&self) -> bool {
        self.unread_holders.get() > 0
    }

    /// Reports each connection that has an event, with its new input if there is any. Does not block.
    /// Returns whether further events may be left.
    pub fn take_events(&self, mut report: impl FnMut(Conn, Option<Input>)) -> bool {
        let mut events = [MaybeUninit::<libc::epoll_event>::uninit(); EVENTS_MAX];
        // Not rustix: a Cargo feature of the bench makes it call `epoll_pwait2`, which older sandboxes and emulators lack.
        // SAFETY: the array has room for that many events.
        let count = unsafe {
            libc::epoll_wait(
                self.epoll.as_raw_fd(),
                events.as_mut_ptr().cast(),
                EVENTS_MAX as i32,
                0,
            )
        };
        // After an error the events stay for the next round.
        let Ok(count) = usize::try_from(count) else { return true };

        for event in &events[..count] {
            // SAFETY: the kernel has written the first `count` events.
            let libc::epoll_event { events: flags, u64: data } = unsafe { event.assume_init() };
            let flags = EventFlags::from_bits_retain(flags);
            let conn = Conn { index: (data >> 32) as u32, generation: data as u32 };
            let has_ended = flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR);
            let input = if has_ended { Input::Ended } else { Input::Available };
            report(conn, (has_ended || flags.contains(EventFlags::IN)).then_some(input));
        }
        count == EVENTS_MAX
    }
}

impl AsFd for Readiness {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }
}

/// Wakes the connections that have an event, until the task is canceled.
pub async fn poll_loop(core: Rc<Core>, watch: ReadableWatch<Rc<Readiness>>) {
    let readiness = watch.source();
    loop {
        if watch.wait().await.is_err() {
            sleep(SHORTAGE_PAUSE).await;
        }
        // With threads the watch is edge-triggered, so take all events before the next wait.
        while core.with(Inner::wake_ready_connections) {
            readiness.hold_unread(yield_to_io()).await;
        }
        // The woken connections read before the poll is armed again.
        readiness.hold_unread(yield_now()).await;
        core.with(|inner| inner.schedule.on_work_done());
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use rustix::event::{PollFd, PollFlags, poll};

    use super::*;
    use crate::net::connections::{Connection, Received, Stream};
    use crate::net::tls::CIPHERTEXT_BYTES;

    /// Lets a client send, and then close if `closes`. Returns the results of two reads after a single event.
    fn read_twice(closes: bool) -> [Received; 2] {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut connection = Connection::new(Stream::plain(listener.accept().unwrap().0.into()));
        let scratch = &mut [0; CIPHERTEXT_BYTES];
        let (readiness, conn) = (Readiness::new().unwrap(), Conn { index: 3, generation: 9 });
        readiness.watch(connection.socket.as_fd(), conn).unwrap();
        assert_eq!(connection.read(&mut [0; 64], scratch), Received::Nothing);
        client.write_all(b"request").unwrap();
        if closes {
            client.shutdown(std::net::Shutdown::Write).unwrap();
        }
        let last = if closes { PollFlags::RDHUP } else { PollFlags::IN };
        poll(&mut [PollFd::new(&connection.socket, last)], None).unwrap();
        poll(&mut [PollFd::new(&readiness, PollFlags::IN)], None).unwrap();
        readiness.take_events(|reported, input| {
            assert_eq!(reported, conn);
            connection.on_ready(input);
        });
        [(); 2].map(|()| connection.read(&mut [0; 64], scratch))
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
