//! Spreads the long-running work of Kafka exchanges over turns, so that other requests wait for at most one time slice.
//!
//! Each turn does three things: it resumes one exchange that asked for a turn, encodes one slice of a [`TopicList`],
//! and sends a complete list to a few of the clients that are waiting for it. Both queues serve accounts round-robin. A
//! memory shortage delays a list, but never closes a connection.

use corelog_base::account::{Account, FairQueue};
use corelog_base::io::connection::Conn;
use corelog_base::limits::SLICE_WORK;
use corelog_kafka::{Need, TopicList};
use corelog_step::Cx;
use corelog_step::admission::admitted_bytes;

use super::kafka::exchanges::Exchanges;
use super::session::table::Sessions;

/// Sending also uses the shard's time, so a turn stops responding to clients once the lists sent add up to this size.
const ANSWERED_BYTES_PER_TURN: usize = 1 << 20;
const ANSWERS_PER_TURN: usize = 16;
/// A slice is encoded only if this much of the budget is free. The amount is enough for the largest topic.
const SLICE_BYTES_MAX: usize = 1 << 20;
/// If no client is waiting for a complete list, the list is kept for later clients, but only while memory is ample.
/// These constants limit the number of such lists, and how many seconds each is kept.
const KEPT_LISTS_MAX: usize = 4;
const KEPT_TICKS_MAX: u32 = 10;

/// The exchanges that wait for a turn or for a topic list.
#[derive(Debug, Default)]
pub struct Pacing {
    turns: FairQueue<Conn>,
    /// The topic lists, least recently used first. Only the first incomplete list is being encoded.
    lists: Vec<SharedList>,
    /// Whether a list has been started since the last tick.
    has_begun_list: bool,
}

#[derive(Debug)]
struct SharedList {
    list: Box<TopicList>,
    clients: FairQueue<Conn>,
    /// Ticks since the last request for the list.
    ticks: u32,
}

impl Pacing {
    pub fn add(&mut self, account: &Account, conn: Conn, need: Need) {
        let Need::TopicList(list) = need else { return self.turns.push(account, conn) };
        match self.lists.iter_mut().find(|shared| shared.list.is_same(&list)) {
            Some(shared) => {
                shared.clients.push(account, conn);
                shared.ticks = 0;
            }
            None => {
                let mut clients = FairQueue::default();
                clients.push(account, conn);
                self.lists.push(SharedList { list, clients, ticks: 0 });
            }
        }
    }

    pub fn on_closed(&mut self, cx: &mut Cx<'_>, account: &Account, conn: Conn) {
        self.turns.retain(account, |other| *other != conn);
        for shared in &mut self.lists {
            shared.clients.retain(account, |other| *other != conn);
        }
        self.drop_unused(cx);
    }

    #[inline]
    pub fn wants_ticks(&self) -> bool {
        !self.lists.is_empty()
    }

    pub fn on_tick(&mut self, cx: &mut Cx<'_>) {
        self.has_begun_list = false;
        self.lists.iter_mut().for_each(|shared| shared.ticks += 1);
        self.drop_unused(cx);
    }

    /// Called at shutdown, after all connections have been closed.
    pub fn release(&mut self, cx: &mut Cx<'_>) {
        self.lists.drain(..).for_each(|shared| shared.list.release(cx.memory));
    }

    fn drop_unused(&mut self, cx: &mut Cx<'_>) {
        let kept_max = if is_memory_ample(cx) { KEPT_LISTS_MAX } else { 0 };
        let mut later = self.lists.iter().filter(|shared| shared.clients.is_empty()).count();
        let dropped = self.lists.extract_if(.., |shared| {
            if !shared.clients.is_empty() {
                return false;
            }
            later -= 1;
            later >= kept_max || shared.ticks > KEPT_TICKS_MAX || !shared.list.is_complete()
        });
        dropped.for_each(|shared| shared.list.release(cx.memory));
    }

    /// The position of the list whose next slice may be encoded now.
    fn next_to_encode(&self, cx: &Cx<'_>) -> Option<usize> {
        let (position, next) =
            self.lists.iter().enumerate().find(|(_, shared)| !shared.list.is_complete())?;

        // While memory is short, start at most one list per tick. That way, unread lists cannot crowd out producers,
        // and producers cannot block the lists forever.
        let may_begin = is_memory_ample(cx) || !self.has_begun_list;
        (cx.can_hold(SLICE_BYTES_MAX) && (may_begin || next.list.bytes() > 0)).then_some(position)
    }

    fn has_answers(&self) -> bool {
        self.lists.iter().any(SharedList::has_answers)
    }

    #[inline]
    pub fn has_work(&self, cx: &Cx<'_>) -> bool {
        !self.turns.is_empty()
            || !self.lists.is_empty() && (self.has_answers() || self.next_to_encode(cx).is_some())
    }
}

impl SharedList {
    fn has_answers(&self) -> bool {
        self.list.is_complete() && !self.clients.is_empty()
    }
}

fn is_memory_ample(cx: &Cx<'_>) -> bool {
    cx.can_hold(cx.config.memory_bytes / 4)
}

/// Does the paced work, and continues the exchanges that have waited for it.
pub struct Pacer<'a> {
    pub(super) sessions: &'a mut Sessions,
    pub(super) exchanges: &'a mut Exchanges,
    pub(super) pacing: &'a mut Pacing,
}

impl Pacer<'_> {
    /// Does the work of one turn. The exchanges that may continue become runnable.
    #[inline(never)]
    pub fn run_turn(&mut self, cx: &mut Cx<'_>) {
        if let Some((_, conn)) = self.pacing.turns.pop()
            && let Some(session) = self.sessions.answerable(conn)
            && let Some(kafka) = &mut session.kafka
        {
            kafka.resume(cx, None);
            self.exchanges.queue_poll(conn, kafka);
        }

        self.encode_slice(cx);
        self.answer_with_list(cx);
        self.pacing.drop_unused(cx);
    }

    fn encode_slice(&mut self, cx: &mut Cx<'_>) {
        let position = self.pacing.next_to_encode(cx);
        let Some(shared) = position.and_then(|position| self.pacing.lists.get_mut(position)) else {
            return;
        };
        let bytes_before = shared.list.bytes();
        shared.list.encode_slice(cx.memory);
        cx.work.add(SLICE_WORK);
        cx.counters.kafka_topic_list_slices += 1;

        // If a list is complete after its first slice, it is small, so it does not count toward the limit of one list
        // per tick.
        self.pacing.has_begun_list |=
            bytes_before == 0 && shared.list.bytes() > 0 && !shared.list.is_complete();

        // The list is too large for this shard's budget, so disconnect the clients that are waiting for the list.
        // Waiting would not help, and the partial list would hold memory that other clients need.
        if shared.list.bytes() > admitted_bytes(cx.config.memory_bytes) / 2 {
            let clients = std::mem::take(&mut shared.clients);
            for &conn in clients.items() {
                self.exchanges.disconnect(
                    cx,
                    self.sessions,
                    conn,
                    "the list of all topics needs a higher memory.shard_bytes",
                );
            }
        }
    }

    fn answer_with_list(&mut self, cx: &mut Cx<'_>) {
        // Move the list to the back, so that lists with a steady stream of clients take turns.
        let Some(position) = self.pacing.lists.iter().position(SharedList::has_answers) else {
            return;
        };
        let mut shared = self.pacing.lists.remove(position);

        let count =
            (ANSWERED_BYTES_PER_TURN / shared.list.bytes().max(1)).clamp(1, ANSWERS_PER_TURN);
        for _ in 0..count {
            let Some((_, conn)) = shared.clients.pop() else { break };
            if let Some(session) = self.sessions.answerable(conn)
                && let Some(kafka) = &mut session.kafka
            {
                kafka.resume(cx, Some(&shared.list));
                self.exchanges.queue_poll(conn, kafka);
                cx.counters.kafka_topic_lists_sent += 1;
            }
        }
        self.pacing.lists.push(shared);
    }
}
