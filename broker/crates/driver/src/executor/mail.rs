//! Messages from one shard's executor to another's.
//!
//! A mailbox signals through an eventfd in its shard's epoll instance. A message therefore wakes the shard whenever a
//! request would wake it.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use corelog_protocol::ids::ShardId;
use corelog_shard::message::ShardMessage;
use rustix::event::{EventfdFlags, eventfd};

/// A busy shard collects bulk batches for this many passes, or about 3 ms of its work, before it wakes their shards. Wall
/// time would pass while it is preempted by those shards.
const BULK_PASSES_MAX: u32 = 16;

/// A message to another shard.
#[derive(Debug)]
pub enum Mail {
    /// A client connection whose preamble names the other shard.
    Socket {
        descriptor: OwnedFd,
        peer: SocketAddr,
    },
    Message(Box<ShardMessage>),
}

/// Receives one shard's messages, and sends that shard's messages to the other shards. Messages from the same sender
/// stay in order.
pub struct Mailbox {
    shard: ShardId,
    incoming: mpsc::Receiver<(ShardId, Mail)>,
    /// One recipient for each shard, including this shard.
    recipients: Arc<[Recipient]>,
    /// Whether messages may be waiting. The flag is set on each signal, and is cleared when the mailbox turns out to be
    /// empty.
    may_have_mail: bool,
    /// The shards that have got a message, and that this shard has yet to signal.
    to_wake: Vec<usize>,
    /// Like `to_wake`, for the batches of bulk producers.
    to_wake_later: Vec<usize>,
    /// The passes that have ended since the oldest of those was sent.
    delayed_passes: u32,
}

struct Recipient {
    sender: mpsc::Sender<(ShardId, Mail)>,
    /// The eventfd that wakes the shard. It is polled in edge-triggered mode, so each write causes an event and the
    /// eventfd never has to be read.
    signal: OwnedFd,
    /// Whether the recipient will check its messages without another signal.
    is_signaled: AtomicBool,
}

impl Mailbox {
    /// Returns one mailbox for each shard.
    pub fn connect_all(shards: usize) -> io::Result<Vec<Self>> {
        let mut recipients = Vec::new();
        let mut receivers = Vec::new();
        for _ in 0..shards {
            let (sender, receiver) = mpsc::channel();
            let signal = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
            recipients.push(Recipient { sender, signal, is_signaled: AtomicBool::new(false) });
            receivers.push(receiver);
        }

        let recipients: Arc<[Recipient]> = recipients.into();
        let mailboxes = (0..).zip(receivers).map(|(shard, incoming)| Self {
            shard: ShardId(shard),
            incoming,
            recipients: Arc::clone(&recipients),
            may_have_mail: false,
            to_wake: Vec::new(),
            to_wake_later: Vec::new(),
            delayed_passes: 0,
        });
        Ok(mailboxes.collect())
    }

    /// The descriptor to poll. The shard must call [`Self::on_signal`] after each event on it.
    pub fn signal(&self) -> BorrowedFd<'_> {
        self.own().signal.as_fd()
    }

    /// Sends a message without waiting. No message is dropped while both shards are running. The recipient may sleep
    /// until [`Self::wake_recipients`], so that one wake-up serves all messages of a read.
    pub fn send(&mut self, to: usize, mail: Mail) {
        let is_bulk = matches!(&mail, Mail::Message(message) if matches!(**message, ShardMessage::Produces { is_bulk: true, .. }));
        let is_running = self.recipients[to].sender.send((self.shard, mail)).is_ok();
        let to_wake = if is_bulk { &mut self.to_wake_later } else { &mut self.to_wake };
        if is_running && !to_wake.contains(&to) {
            to_wake.push(to);
        }
    }

    /// Called at the end of each pass. A shard that is woken for each read writes and fsyncs a few batches at a time,
    /// so the recipients of bulk batches sleep while this shard `is_busy`, up to [`BULK_PASSES_MAX`].
    pub fn end_pass(&mut self, is_busy: bool) {
        self.delayed_passes += u32::from(!self.to_wake_later.is_empty());
        if !is_busy || self.delayed_passes >= BULK_PASSES_MAX {
            self.delayed_passes = 0;
            self.to_wake.append(&mut self.to_wake_later);
        }
    }

    /// Returns the number of signals that it has sent.
    #[inline]
    pub fn wake_recipients(&mut self) -> u64 {
        let mut count = 0;
        while let Some(to) = self.to_wake.pop() {
            let recipient = &self.recipients[to];
            if !recipient.is_signaled.swap(true, Ordering::SeqCst) {
                count += 1;
                // This fails only after 2^64 signals.
                _ = rustix::io::write(&recipient.signal, &1_u64.to_ne_bytes());
            }
        }
        count
    }

    pub fn on_signal(&mut self) {
        self.may_have_mail = true;
    }

    pub fn may_have_mail(&self) -> bool {
        self.may_have_mail
    }

    /// Returns the next message and its sender.
    pub fn take_next(&mut self) -> Option<(ShardId, Mail)> {
        if !self.may_have_mail {
            return None;
        }
        let next = self.incoming.try_recv().or_else(|_| {
            // Clear the flag and check again. If a sender saw the flag while it was still set, that sender did not
            // signal. The swap guarantees that the second check finds its message.
            self.own().is_signaled.swap(false, Ordering::SeqCst);
            self.incoming.try_recv()
        });
        self.may_have_mail = next.is_ok();
        next.ok()
    }

    fn own(&self) -> &Recipient {
        &self.recipients[usize::from(self.shard.0)]
    }
}

#[cfg(test)]
mod tests {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    #[test]
    fn busy_shard_delays_only_the_wake_up_for_bulk_batches() {
        let mut mailboxes = Mailbox::connect_all(3).unwrap();
        let sender = &mut mailboxes[0];
        for (to, is_bulk) in [(1, true), (2, false)] {
            sender.send(
                to,
                Mail::Message(Box::new(ShardMessage::Produces { messages: Vec::new(), is_bulk })),
            );
        }
        assert_eq!(sender.wake_recipients(), 1);

        for pass in 1..=BULK_PASSES_MAX {
            sender.end_pass(true);
            assert_eq!(sender.wake_recipients(), u64::from(pass == BULK_PASSES_MAX));
        }
    }

    #[test]
    fn sleeping_shard_gets_all_messages_of_two_senders_in_order() {
        const COUNT: usize = 20_000;
        let mut senders = Mailbox::connect_all(3).unwrap();
        let mut recipient = senders.pop().unwrap();
        for mut sender in senders {
            let numbered = |bytes| Mail::Message(Box::new(ShardMessage::ReplyTaken { bytes }));
            std::thread::spawn(move || {
                for number in 0..COUNT {
                    sender.send(2, numbered(number));
                    sender.wake_recipients();
                }
            });
        }

        let mut received = [0; 2];
        while received != [COUNT; 2] {
            let patience = Timespec { tv_sec: 60, tv_nsec: 0 };
            let ready =
                poll(&mut [PollFd::new(&recipient.signal(), PollFlags::IN)], Some(&patience));
            assert_eq!(ready, Ok(1), "a signal was lost");
            rustix::io::read(recipient.signal(), &mut [0; 8]).unwrap();
            recipient.on_signal();

            while let Some((from, Mail::Message(message))) = recipient.take_next() {
                let next = &mut received[usize::from(from.0)];
                assert!(matches!(*message, ShardMessage::ReplyTaken { bytes } if bytes == *next));
                *next += 1;
            }
        }
    }
}
