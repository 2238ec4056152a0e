//! Watches: a connection registers its idle partitions once, and is notified when they change. Kafka fetch sessions and
//! the native consumer both fetch only the changed partitions. A watch reads no records.
//!
//! ```text
//! the shard with the connection                      the shard with the partition
//! Watch request ───────────── Add ─────────────────▶ table: partition ─▶ watchers
//! reply ◀── inbox ◀────────── Changed ────────────── commit, end of a role, deletion, sweep
//! ```
//! A partition is reported once, and is then no longer watched. A spurious report costs only a fetch, so a client never
//! removes a watch. The request waits at the connection's inbox, so an idle consumer causes no cross-shard messages.

mod inboxes;
mod table;

use std::collections::BTreeMap;

use corelog_api::refusal::OVERLOADED;
use corelog_api::{Caller, Refusal, Reply};
use corelog_base::account::Use;
use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::FETCH_WAIT_MS_MAX;
use corelog_connections::route::reading_shard;
use corelog_connections::{Connections, rights};
use corelog_lanes::Lanes;
use corelog_lanes::partitions::Partitions;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_protocol::message::{Watch, WatchedPartition};
use corelog_step::Cx;
use corelog_step::loan::Loan;
use corelog_step::message::{ShardMessage, WatchMessage};

use self::inboxes::Inboxes;
use self::table::{ReadState, Table, Watcher};

/// Per-step limits on the number of checks and the number of replies. The remaining work continues in the next turn.
const CHECKS_PER_STEP: usize = 1_024;
const REPLIES_PER_STEP: usize = 64;

const NO_ROOM: Refusal = Refusal {
    message: "the client's share of the memory has no room for watches: fetch instead",
    ..OVERLOADED
};
const RIGHTS_CHANGED: Refusal = Refusal::retry_soon(
    ErrorCode::Recovering,
    "the rules have changed, which ends all watches: fetch the partitions again",
);

/// The watches of this shard's partitions, and the inboxes of its connections.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    table: Table,
    inboxes: Inboxes,
}

impl Watches {
    /// The next time at which [`WatchHandler::run`] will have work to do, unless a partition changes first.
    #[inline]
    pub fn next_run(&self) -> Monotonic {
        self.table.next_sweep().min(self.inboxes.next_reply())
    }

    #[inline]
    pub fn has_work(&self, partitions: &Partitions, now: Monotonic) -> bool {
        partitions.has_touched() || self.next_run() <= now
    }
}

/// Runs watches.
pub(crate) struct WatchHandler<'a> {
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a mut Partitions,
    pub watches: &'a mut Watches,
}

/// Methods for the shard that owns the connection.
impl WatchHandler<'_> {
    pub fn on_request(&mut self, cx: &mut Cx<'_>, caller: Caller, watch: Watch) {
        let conn = caller.conn().expect("a watch is never forwarded");
        cx.counters.watches += 1;

        // Permissions are checked when a partition is added, so if the ACL rules change, the client must add all
        // partitions again (I21).
        let subject = rights::subject_of(self.connections.sessions(), caller);
        let account = subject.account();
        if !self.watches.inboxes.open(cx, conn, subject) {
            self.watches.inboxes.fail(conn, RIGHTS_CHANGED);
        }
        if let Some(refusal) = self.watches.inboxes.failure(conn) {
            self.close(cx, conn, refusal);
            return self.connections.refuse(cx, caller, refusal);
        }

        // A connection can have only one waiting request, so answer its previous request now.
        self.answer(cx, conn);
        let wait = Nanos::from_millis(watch.wait_max_ms.min(FETCH_WAIT_MS_MAX).into());
        self.watches.inboxes.wait(conn, caller, cx.now.monotonic + wait);

        let mut by_shard = BTreeMap::<ShardId, Vec<WatchedPartition>>::new();
        for watched in &watch.partitions {
            let shard = match self.partitions.get(watched.partition) {
                Some(_) => cx.config.shard,
                None => reading_shard(cx, watched.partition, watch.any_replica),
            };
            by_shard.entry(shard).or_default().push(*watched);
        }
        for (shard, partitions) in by_shard {
            let part = Watch { partitions, ..watch };
            if shard != cx.config.shard {
                if !cx.can_hold(transit_bytes(&part)) {
                    return self.watches.inboxes.fail(conn, NO_ROOM);
                }
                cx.hold(transit_bytes(&part));
            }
            self.watches.inboxes.note_shard(conn, shard);
            self.send(cx, shard, WatchMessage::Add { conn, account: account.clone(), watch: part });
        }
    }

    /// Answers the waiting request of a connection, if it has one.
    fn answer(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        if let Some(refusal) = self.watches.inboxes.failure(conn) {
            return self.close(cx, conn, refusal);
        }
        if let Some(caller) = self.watches.inboxes.take_caller(conn) {
            let changed = self.watches.inboxes.take_changed(cx, conn);
            cx.counters.watch_changes += changed.len() as u64;
            self.connections.reply(cx, caller, Ok(Reply::Changed(changed)));
        }
    }

    /// Replies to all waiting requests, because the shard is shutting down.
    pub fn answer_all(&mut self, cx: &mut Cx<'_>) {
        while let Some(conn) = self.watches.inboxes.first_due(Monotonic::NEVER) {
            self.answer(cx, conn);
        }
    }

    /// Cancels all watches of a connection, and refuses its waiting request.
    fn close(&mut self, cx: &mut Cx<'_>, conn: Conn, refusal: Refusal) {
        cx.counters.watch_resets += 1;
        if let Some(caller) = self.watches.inboxes.take_caller(conn) {
            self.connections.refuse(cx, caller, refusal);
        }
        self.forget(cx, conn);
    }

    /// Frees a connection's watches. The connection's inbox stays until the client has been informed through a refusal.
    pub fn recall(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        self.watches.inboxes.fail(conn, NO_ROOM);
        for shard in self.watches.inboxes.take_shards(conn) {
            self.send(cx, shard, WatchMessage::RemoveAll { conn });
        }
    }

    /// Cancels all watches of a connection without sending a reply.
    pub fn forget(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        for shard in self.watches.inboxes.remove(cx, conn) {
            self.send(cx, shard, WatchMessage::RemoveAll { conn });
        }
    }
}

/// Methods for both the connection's shard and the partition's shard.
impl WatchHandler<'_> {
    /// Reports the partitions that have changed, and answers the requests that are due.
    #[inline(never)]
    pub fn run(&mut self, cx: &mut Cx<'_>) {
        self.report_changes(cx);
        for _ in 0..REPLIES_PER_STEP {
            let Some(conn) = self.watches.inboxes.first_due(cx.now.monotonic) else { break };
            self.answer(cx, conn);
        }
    }

    fn send(&mut self, cx: &mut Cx<'_>, to: ShardId, message: WatchMessage) {
        match to == cx.config.shard {
            true => self.on_message(cx, to, message),
            false => cx.send_to_shard(to, ShardMessage::Watch(message)),
        }
    }

    pub fn on_message(&mut self, cx: &mut Cx<'_>, from: ShardId, message: WatchMessage) {
        match message {
            WatchMessage::Add { conn, account, watch } => {
                if from != cx.config.shard {
                    cx.send_to_shard(
                        from,
                        ShardMessage::ReplyTaken { bytes: transit_bytes(&watch) },
                    );
                }
                let loan = match from == cx.config.shard {
                    true => cx.loan(Use::Sessions, 0),
                    false => Loan::of_account(&cx.ledgers.borrowed, &account, Use::Sessions),
                };
                self.add(cx, Watcher { shard: from, conn }, &loan, &watch);
            }
            WatchMessage::RemoveAll { conn } => {
                for partition in
                    self.watches.table.remove_watcher(cx, Watcher { shard: from, conn })
                {
                    self.partitions.set_watched(partition, false);
                }
            }
            WatchMessage::Changed(changes) => {
                for (conn, partition) in changes {
                    self.watches.inboxes.add_changed(cx, conn, partition);
                }
            }
            WatchMessage::NoRoom { conn } => self.watches.inboxes.fail(conn, NO_ROOM),
        }
    }
}

/// Methods for the shard that owns the partition.
impl WatchHandler<'_> {
    /// Starts watching each partition where a fetch would have to wait. Reports the other partitions immediately.
    fn add(&mut self, cx: &mut Cx<'_>, watcher: Watcher, loan: &Loan, watch: &Watch) {
        if !self.watches.table.has_room(cx, loan, &watch.partitions) {
            return self.send(cx, watcher.shard, WatchMessage::NoRoom { conn: watcher.conn });
        }

        let mut changes = Vec::new();
        for &WatchedPartition { partition, offset } in &watch.partitions {
            let state = self.read_state(cx, partition);
            let is_at_end = |state: &ReadState| {
                let jumps = self.lanes[state.lane].log().jumps(partition);
                state.is_at_end(watch, jumps.resume_at(offset, state.log_start))
            };
            let Some(state) = state.filter(is_at_end) else {
                changes.push((watcher.conn, partition));
                continue;
            };
            self.watches.table.insert(cx, watcher, loan, partition, state);
            self.partitions.set_watched(partition, true);

            // A consumer is now waiting, so the open write group must not linger.
            let log = self.lanes[state.lane].log_mut();
            log.flush_now();
            log.watch_commits();
        }
        if !changes.is_empty() {
            self.send(cx, watcher.shard, WatchMessage::Changed(changes));
        }
    }

    /// Compares each partition's current state with its state at the start of the watch. Checks the touched partitions
    /// first, and then those in the sweep.
    fn report_changes(&mut self, cx: &mut Cx<'_>) {
        let mut by_shard = BTreeMap::<ShardId, Vec<(Conn, PartitionId)>>::new();
        let mut checks = 0;
        while checks < CHECKS_PER_STEP {
            let touched = self.partitions.pop_touched();
            let next = touched.or_else(|| self.watches.table.advance_sweep(cx.now.monotonic));
            let Some(partition) = next else { break };
            checks += 1;

            let Some(known) = self.watches.table.state_of(partition) else { continue };
            let is_unchanged = self.read_state(cx, partition) == Some(known);
            self.partitions.set_watched(partition, is_unchanged);
            if is_unchanged {
                continue;
            }
            for watcher in self.watches.table.remove_partition(cx, partition) {
                by_shard.entry(watcher.shard).or_default().push((watcher.conn, partition));
                checks += 1;
            }
        }

        for (shard, changes) in by_shard {
            self.send(cx, shard, WatchMessage::Changed(changes));
        }
    }

    /// Returns `None` if this shard would refuse every fetch from the partition.
    fn read_state(&self, cx: &Cx<'_>, partition: PartitionId) -> Option<ReadState> {
        let local = self.partitions.get(partition)?;
        let lane = &self.lanes[local.lane()];
        let role = lane.read_role(true, cx.now.monotonic).ok()?;
        let (_, bounds) = lane.log().partition_at(partition, local.log_index())?;
        Some(ReadState {
            lane: local.lane(),
            role,
            log_start: bounds.log_start,
            stable_end: lane.log().stable_end(partition, bounds.high_watermark),
            high_watermark: bounds.high_watermark,
        })
    }
}

/// Heap bytes of the added partitions while they are in transit to another shard. These bytes count against the
/// sender's budget.
fn transit_bytes(watch: &Watch) -> usize {
    size_of::<ShardMessage>() + watch.partitions.capacity() * size_of::<WatchedPartition>()
}
