//! Effects: a shard's requests to its driver.
//!
//! The effects of one step are unordered, with two exceptions: `FlushAudit` follows the `Audit`s before it, and a
//! connection's `Send`s are sent in the order given, before `Close { after_sends: true }`.
//! An effect owns a reference to each memory slot that it names, and the
//! driver releases that reference on completion. Only the target of `Receive` remains owned by the shard.

use std::net::SocketAddr;
use std::ops::Range;

use corelog_api::audit::AuditEvent;
use corelog_base::io::connection::{Conn, DialId, RemoteAddr, SendQueue};
use corelog_base::io::disk::{DiskQueue, DiskRequest, OpId};
use corelog_base::io::memory::Piece;
use corelog_base::io::task::Task;
use corelog_base::io::time::Monotonic;
use corelog_base::io::verify::Credential;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_remote_log::PendingRequest;

use crate::message::ShardMessage;

#[derive(Debug)]
pub enum Effect {
    /// Read from the connection. Without a target, read into the shared receive buffer until `Pause`. With a target,
    /// read into that range once; the shard requests the next read after the resulting `Received`.
    Receive {
        conn: Conn,
        target: Option<Piece>,
    },
    /// Stop reading until the next `Receive`. The remote side sees TCP backpressure.
    Pause {
        conn: Conn,
    },
    /// Send `Effects::pieces[pieces]` in order, then report `Sent`.
    Send {
        conn: Conn,
        pieces: Range<u32>,
    },
    Close {
        conn: Conn,
        after_sends: bool,
    },
    /// The connection is a link to another broker. Its transfers never wait behind the large transfers of clients.
    Prioritize {
        conn: Conn,
    },
    /// The `Close` that follows ends the connection with a TCP reset. The peer may lose bytes that it has not read yet.
    ResetOnClose {
        conn: Conn,
    },
    /// Connect to a shard of another broker, and report `Dialed` within about a second. A TLS handshake may add a few seconds.
    Dial {
        dial: DialId,
        address: SocketAddr,
        /// The broker that is dialed. If the cluster has a cluster key, the other side must prove that it has this
        /// broker id.
        broker: BrokerId,
        shard: ShardId,
    },
    /// Check a password or a token on another thread, and report `Verified` exactly once. A connection has at most one
    /// such check in flight. `peer` lets the driver divide its verification time among client addresses.
    Verify {
        conn: Conn,
        peer: RemoteAddr,
        credential: Box<Credential>,
    },
    /// Run the task on another thread, and then report `Offloaded`.
    Offload(Task),
    /// Add the event to the audit log, or count it as dropped. Nothing is reported back.
    Audit(Box<AuditEvent>),
    /// Report `AuditFlushed` once the audit events of this and earlier steps are stored, or cannot be stored within
    /// about a second. The reports keep the order of the effects.
    FlushAudit,
    Disk {
        op: OpId,
        request: DiskRequest,
    },
    /// Execute a request against the bucket at this URL, on another thread, and report `Bucket` exactly once.
    Bucket(Box<PendingRequest>),
    SendToShard {
        to: ShardId,
        message: Box<ShardMessage>,
    },
    /// Deliver `Event::Turn` after the input of the current or the next pass of the driver's loop.
    Turn,
    /// Deliver `Event::Woken` at this time. Replaces the previous deadline.
    Wake {
        at: Monotonic,
    },
    /// Recovery is complete: accept connections.
    Ready,
    /// All logs are durable and closed. The shard accepts no more events.
    Stopped,
}

/// The number of effects that are searched for the previous message to a shard.
const SEARCHED_MAX: usize = 128;
/// Limits the step in which the other shard handles a [`ShardMessage::Produces`].
const PRODUCES_MAX: usize = 256;

/// Effects of one step. The buffers are reused from step to step.
#[derive(Debug, Default)]
pub struct Effects {
    pub list: Vec<Effect>,
    pub pieces: Vec<Piece>,
}

impl Effects {
    pub fn audit(&mut self, event: AuditEvent) {
        self.push(Effect::Audit(Box::new(event)));
    }

    pub fn push(&mut self, effect: Effect) {
        self.list.push(effect);
    }

    /// Requests that these pieces be sent on the connection.
    pub fn send(&mut self, conn: Conn, pieces: impl IntoIterator<Item = Piece>) {
        let start = self.pieces.len() as u32;
        self.pieces.extend(pieces);
        let end = self.pieces.len() as u32;
        assert!(end > start, "an empty send would never complete");
        self.list.push(Effect::Send { conn, pieces: start..end });
    }

    /// Sends a produce request or its reply, in one [`ShardMessage::Produces`] with the previous ones of this step.
    pub fn send_produce(&mut self, shard: ShardId, new: ShardMessage, is_new_bulk: bool) {
        let latest =
            self.list.iter_mut().rev().take(SEARCHED_MAX).find_map(|effect| match effect {
                Effect::SendToShard { to, message } if *to == shard => Some(&mut **message),
                _ => None,
            });
        if let Some(ShardMessage::Produces { messages, is_bulk }) = latest
            && messages.len() < PRODUCES_MAX
        {
            *is_bulk &= is_new_bulk;
            return messages.push(new);
        }
        let message = ShardMessage::Produces { messages: vec![new], is_bulk: is_new_bulk };
        self.push(Effect::SendToShard { to: shard, message: Box::new(message) });
    }

    /// Empties both lists but keeps their capacity.
    pub fn clear(&mut self) {
        self.list.clear();
        self.pieces.clear();
    }
}

impl DiskQueue for Effects {
    fn push_disk_request(&mut self, op: OpId, request: DiskRequest) {
        self.push(Effect::Disk { op, request });
    }

    fn push_task(&mut self, task: Task) {
        self.push(Effect::Offload(task));
    }
}

impl SendQueue for Effects {
    fn push_send(&mut self, conn: Conn, pieces: impl IntoIterator<Item = Piece>) {
        self.send(conn, pieces);
    }
}
