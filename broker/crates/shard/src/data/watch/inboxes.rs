//! Keeps an inbox for each connection with watches. The inbox holds the connection's waiting request and the changes
//! that have not been reported yet.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::{Caller, Refusal, Subject};
use corelog_base::account::Use;
use corelog_base::io::connection::Conn;
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_protocol::message::FETCH_PARTITIONS_MAX;
use corelog_step::Cx;
use corelog_step::loan::Loan;

use super::NO_ROOM;

/// Heap bytes of an empty inbox, and of each change in it.
const INBOX_BYTES: usize = 512;
const CHANGE_BYTES: usize = 12;

/// Number of changes that a connection may accumulate even if the connection's account has no capacity left.
const CHANGES_MIN: usize = 64;

/// The deadline that a request is given once its reply is ready.
const AT_ONCE: Monotonic = Monotonic(0);

#[derive(Debug, Default)]
pub(super) struct Inboxes {
    by_conn: BTreeMap<Conn, Inbox>,
    /// The connections with a waiting request.
    deadlines: BTreeSet<(Monotonic, Conn)>,
}

#[derive(Debug)]
struct Inbox {
    /// The watches were authorized for this subject, under this version of the ACL rules.
    subject: Subject,
    security_version: u64,
    /// The shards whose tables may refer to the connection.
    shards: BTreeSet<ShardId>,
    changed: BTreeSet<PartitionId>,
    /// The last partition that was reported. The next reply continues from there, so that no partition is starved when
    /// a reply cannot list all changes.
    last_reported: PartitionId,
    /// Set if a change may go unreported. The client is informed through a refusal.
    failure: Option<Refusal>,
    waiting: Option<Waiting>,
    loan: Loan,
}

#[derive(Debug)]
struct Waiting {
    caller: Caller,
    deadline: Monotonic,
}

impl Inboxes {
    /// Creates the connection's inbox if it has none. Returns false if the connection's subject or the ACL rules have
    /// changed since the inbox was created.
    pub fn open(&mut self, cx: &mut Cx<'_>, conn: Conn, subject: Subject) -> bool {
        let security_version = cx.view.security_version();
        if let Some(inbox) = self.by_conn.get(&conn) {
            return inbox.subject == subject && inbox.security_version == security_version;
        }

        cx.hold(INBOX_BYTES);
        let inbox = Inbox {
            subject,
            security_version,
            shards: BTreeSet::new(),
            changed: BTreeSet::new(),
            last_reported: PartitionId(0),
            failure: None,
            waiting: None,
            loan: cx.loan(Use::Sessions, INBOX_BYTES),
        };
        self.by_conn.insert(conn, inbox);
        true
    }

    pub fn note_shard(&mut self, conn: Conn, shard: ShardId) {
        if let Some(inbox) = self.by_conn.get_mut(&conn) {
            inbox.shards.insert(shard);
        }
    }

    /// Returns the shards that may hold watches for the connection, and forgets them.
    pub fn take_shards(&mut self, conn: Conn) -> BTreeSet<ShardId> {
        self.by_conn
            .get_mut(&conn)
            .map(|inbox| std::mem::take(&mut inbox.shards))
            .unwrap_or_default()
    }

    /// Parks a request in an inbox. The inbox must be open and must not hold another waiting request.
    pub fn wait(&mut self, conn: Conn, caller: Caller, until: Monotonic) {
        let inbox = self.by_conn.get_mut(&conn).expect("the inbox is open");
        assert!(inbox.waiting.is_none());
        let deadline = if inbox.changed.is_empty() { until } else { AT_ONCE };
        inbox.waiting = Some(Waiting { caller, deadline });
        self.deadlines.insert((deadline, conn));
    }

    pub fn add_changed(&mut self, cx: &mut Cx<'_>, conn: Conn, partition: PartitionId) {
        let Some(inbox) = self.by_conn.get_mut(&conn) else { return };
        if inbox.changed.len() >= CHANGES_MIN && cx.room_for(&inbox.loan) < CHANGE_BYTES {
            return self.fail(conn, NO_ROOM);
        }

        if inbox.changed.insert(partition) {
            inbox.loan.set(inbox.loan.bytes() + CHANGE_BYTES);
            cx.hold(CHANGE_BYTES);
        }
        if inbox.changed.len() == 1 {
            self.end_wait(conn);
        }
    }

    pub fn fail(&mut self, conn: Conn, refusal: Refusal) {
        if let Some(inbox) = self.by_conn.get_mut(&conn) {
            inbox.failure = Some(refusal);
            self.end_wait(conn);
        }
    }

    pub fn failure(&self, conn: Conn) -> Option<Refusal> {
        self.by_conn.get(&conn)?.failure
    }

    fn end_wait(&mut self, conn: Conn) {
        if let Some(caller) = self.take_caller(conn) {
            self.wait(conn, caller, AT_ONCE);
        }
    }

    #[inline]
    pub fn next_reply(&self) -> Monotonic {
        self.deadlines.first().map_or(Monotonic::NEVER, |(deadline, _)| *deadline)
    }

    /// Returns a connection whose request is due by `now`.
    pub fn first_due(&self, now: Monotonic) -> Option<Conn> {
        self.deadlines.first().filter(|(deadline, _)| *deadline <= now).map(|(_, conn)| *conn)
    }

    pub fn take_caller(&mut self, conn: Conn) -> Option<Caller> {
        let waiting = self.by_conn.get_mut(&conn)?.waiting.take()?;
        self.deadlines.remove(&(waiting.deadline, conn));
        Some(waiting.caller)
    }

    /// Takes the changes for one reply.
    pub fn take_changed(&mut self, cx: &mut Cx<'_>, conn: Conn) -> Vec<PartitionId> {
        let Some(inbox) = self.by_conn.get_mut(&conn) else { return Vec::new() };
        let later = inbox.changed.range(inbox.last_reported..);
        let earlier = inbox.changed.range(..inbox.last_reported);
        let taken: Vec<_> = later.chain(earlier).take(FETCH_PARTITIONS_MAX).copied().collect();

        for partition in &taken {
            inbox.changed.remove(partition);
            inbox.last_reported = *partition;
        }
        inbox.loan.set(inbox.loan.bytes() - taken.len() * CHANGE_BYTES);
        cx.release(taken.len() * CHANGE_BYTES);
        taken
    }

    /// Drops an inbox and its request. Returns the shards that may hold watches for the connection.
    pub fn remove(&mut self, cx: &mut Cx<'_>, conn: Conn) -> BTreeSet<ShardId> {
        self.take_caller(conn);
        let Some(inbox) = self.by_conn.remove(&conn) else { return BTreeSet::new() };
        cx.release(inbox.loan.bytes());
        inbox.shards
    }
}
