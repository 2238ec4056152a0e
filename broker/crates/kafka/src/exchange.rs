//! An exchange handles one Kafka request other than Produce, from decoding to the response.
//!
//! One Kafka request often needs several native requests, some of which depend on earlier results. The handler that
//! makes these calls is known as the request's translation. It is an `async fn`, so that the compiler generates the
//! state machine. There is no runtime and no waker:
//!
//! ```text
//! shard: Exchange::poll ─▶ translation ─ Broker::call ─▶ Exchange::take_call ─▶ dispatch
//!             ▲                                                                    │
//!             └──────────────────────── Exchange::on_result ◀──────────────────────┘
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::{pending, poll_fn};
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use corelog_api::{Denial, Grants, Payload, Refusal, Reply, Request, Subject};
use corelog_base::io::memory::{Memory, Piece, preload};
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos, Now};
use corelog_base::limits::RETRY_AFTER_MS;
use corelog_controller::view::View;
use corelog_protocol::batch::{BATCH_HEADER_BYTES, BatchHeader};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{ClusterId, Offset};
use corelog_protocol::message::{QueueRequest, QueueWatch};

use crate::codec::{DecodeError, Encoded};
use crate::message::{
    AddOffsetsToTxnRequest, Api, ApiVersionsRequest, FetchRequest, RequestHeader,
    ShareAcknowledgeRequest, ShareFetchRequest,
};
use crate::translate::{EncodedTopics, TopicList};
use crate::{ClientFamily, FetchSession, Identity, Settings, ShareSession, translate};

/// Maximum number of in-flight calls in [`Broker::call_all`]. This is below a shard's limit of 84 queued deletions per
/// account.
pub(crate) const OPEN_CALLS_MAX: usize = 32;

/// Number of fetched pieces whose headers are loaded together.
const PIECES_PRELOADED: usize = 32;

/// Estimated heap bytes of a waiting translation, excluding its request.
const EXCHANGE_BYTES: usize = 2 << 10;

/// A decoded request may always use this much memory, so that heartbeats and offset commits keep working when memory is
/// short.
const SMALL_REQUEST_BYTES: usize = 16 << 10;

/// The longest time that a translation waits for memory. Translations hold some memory while they wait for more, so
/// they could deadlock without this timeout.
const ROOM_WAIT_MAX: Nanos = Nanos::from_secs(15);

pub(crate) type Translating = Pin<Box<dyn Future<Output = Encoded>>>;

/// The shard's current state.
#[derive(Clone, Copy)]
pub struct Surroundings<'a> {
    pub identity: Identity,
    pub settings: Settings,
    pub view: &'a Arc<View>,
    /// The permissions of the connection's client.
    pub grants: &'a Grants,
    pub now: Now,
    /// Bytes of shard memory still available to the connection.
    pub room_bytes: usize,
}

/// One request being handled.
pub struct Exchange {
    translating: Translating,
    broker: Broker,
    /// A topic list, or the stored entries that a fetch returned. The exchange owns the references to these pieces.
    pieces: Vec<Piece>,
    fetched_bytes: usize,
}

/// The state of an exchange after a poll.
#[derive(Debug)]
pub enum Progress {
    /// The translation is waiting for the results of its calls, or until [`Exchange::wake_at`].
    Waiting,
    /// The response is ready. Its batches stay valid until [`Exchange::release`].
    Answered(Encoded),
    /// The connection must be closed without a response, for this reason.
    Disconnect(&'static str),
}

/// Expensive work that a translation is waiting for. The wait ends when [`Exchange::resume`] is called.
#[derive(Debug)]
pub enum Need {
    /// The translation needs a turn in which no other translation does expensive work.
    Turn,
    /// The translation needs this topic list, or an identical list that is already complete.
    TopicList(Box<TopicList>),
}

/// A translation's handle to its shard.
#[derive(Clone)]
pub(crate) struct Broker(Rc<Shared>);

struct Shared {
    identity: Identity,
    settings: Settings,
    header: RequestHeader,
    connected_at: Monotonic,
    client_address: IpAddr,
    subject: Subject,
    mailbox: RefCell<Mailbox>,
}

/// The values that pass between the shard and the translation. Neither side borrows these values across an `await`.
struct Mailbox {
    view: Arc<View>,
    /// The cluster's founding number. A request can arrive before its shard has any metadata, so it starts at 0 then.
    founding: u64,
    now: Now,
    random: Random,
    room_bytes: usize,
    session_room_bytes: usize,
    held_bytes: usize,
    next_call: u64,
    calls: VecDeque<(u64, Request)>,
    results: BTreeMap<u64, Result<Reply, Refusal>>,
    fetched: Vec<FetchedEntry>,
    wake_at: Option<Monotonic>,
    /// Whether the latest poll stopped in [`Broker::reserve`].
    awaits_room: bool,
    need: Option<Need>,
    /// The result of the work that the translation waited for, set once that work is done. Empty if the translation
    /// only waited for a turn.
    resumed_with: Option<EncodedTopics>,
    disconnect_reason: Option<&'static str>,
    fetch_throttle_ms: i32,
    withholds_records: bool,
    denial: FirstDenial,
    client_family: ClientFamily,
    share: Option<ShareSession>,
    fetch_session: Option<FetchSession>,
}

/// The first permission that a translation found to be missing. As with a native request, only the first is reported.
enum FirstDenial {
    None,
    Unreported(Denial),
    Reported,
}

/// One stored entry in a fetch reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchedEntry {
    /// Size of the entry in the reply, including header and padding.
    pub entry_bytes: usize,
    /// The part of the entry that is Kafka's record batch. `None` for an entry of another kind.
    pub batch: Option<Piece>,
    /// False for a batch that compaction has emptied.
    pub has_records: bool,
    pub next_offset: Offset,
}

impl Exchange {
    /// Decodes a request, given without its length prefix. Nothing runs until the first [`Self::poll`].
    pub fn new(
        bytes: &[u8],
        client_address: IpAddr,
        connected_at: Monotonic,
        random: Random,
        shard: Surroundings<'_>,
    ) -> Result<Self, DecodeError> {
        // Decoding may use only a quarter of the available memory, because the translation then copies the request's
        // arrays and builds a response of about the same size.
        let heap_bytes_max = (shard.room_bytes / 4).max(SMALL_REQUEST_BYTES);
        let (header, mut reader) = RequestHeader::read(bytes, heap_bytes_max)?;

        let mailbox = RefCell::new(Mailbox {
            view: Arc::clone(shard.view),
            founding: shard.view.state().founding(),
            now: shard.now,
            random,
            room_bytes: shard.room_bytes,
            session_room_bytes: 0,
            held_bytes: 0,
            next_call: 0,
            calls: VecDeque::new(),
            results: BTreeMap::new(),
            fetched: Vec::new(),
            wake_at: None,
            awaits_room: false,
            need: None,
            resumed_with: None,
            disconnect_reason: None,
            fetch_throttle_ms: 0,
            withholds_records: false,
            denial: FirstDenial::None,
            client_family: ClientFamily::default(),
            share: None,
            fetch_session: None,
        });
        let Surroundings { identity, settings, .. } = shard;
        let subject = shard.grants.subject().cloned().unwrap_or_default();
        let shared =
            Shared { identity, settings, header, client_address, connected_at, subject, mailbox };
        let broker = Broker(Rc::new(shared));

        let translating = translate::start(&broker, &mut reader)?;
        let decoded_bytes = heap_bytes_max - reader.heap_bytes_left();
        broker.mailbox().held_bytes = EXCHANGE_BYTES + 3 * decoded_bytes;
        Ok(Self { translating, broker, pieces: Vec::new(), fetched_bytes: 0 })
    }

    /// Attaches the connection's share session. The session is created when a request first needs it. Call this before
    /// the first [`Self::poll`].
    pub fn attach(&mut self, share: &mut Option<ShareSession>) {
        if [ShareFetchRequest::KEY, ShareAcknowledgeRequest::KEY]
            .contains(&self.broker.header().key)
        {
            self.broker.mailbox().share = Some(share.get_or_insert_default().clone());
        }
    }

    /// Attaches the connection's fetch session, in the same way as the share session.
    pub fn attach_fetch_session(&mut self, session: &mut Option<FetchSession>) {
        if self.broker.header().key == FetchRequest::KEY {
            self.broker.mailbox().fetch_session = Some(session.get_or_insert_default().clone());
        }
    }

    /// Sets the client family detected from the connection's earlier requests. Call this before the first
    /// [`Self::poll`].
    pub fn set_client_family(&mut self, family: ClientFamily) {
        self.broker.set_client_family(family);
    }

    /// The family for the connection's next request. Only ApiVersions changes it.
    pub fn client_family(&self) -> ClientFamily {
        self.broker.client_family()
    }

    /// Whether the request is ApiVersions, which clients send first on a connection.
    pub fn is_greeting(&self) -> bool {
        self.broker.header().key == ApiVersionsRequest::KEY
    }

    /// Whether the client may hang after this response. If no request follows, the shard closes the connection, which
    /// wakes the client up.
    ///
    /// This applies when librdkafka sends AddOffsetsToTxn. The client's next step is to send the offsets to the group
    /// coordinator. After an outage, librdkafka may wait for a connection that it has already abandoned.
    pub fn may_leave_client_hanging(&self) -> bool {
        self.broker.header().key == AddOffsetsToTxnRequest::KEY
            && self.client_family().is_librdkafka()
    }

    /// Sets how many bytes the fetch session may grow by in the next poll.
    pub fn set_session_room(&mut self, bytes: usize) {
        self.broker.mailbox().session_room_bytes = bytes;
    }

    /// Sets the quota throttle time to report in a Fetch response.
    pub fn set_fetch_throttle(&mut self, throttle_ms: i32) {
        self.broker.mailbox().fetch_throttle_ms = throttle_ms;
    }

    /// Makes a Fetch return only its throttle time, to enforce a quota. Call this before the first [`Self::poll`].
    pub fn withhold_records(&mut self) {
        self.broker.mailbox().withholds_records = true;
    }

    /// Runs the translation until it has to wait.
    pub fn poll(&mut self, shard: Surroundings<'_>) -> Progress {
        {
            let mut mailbox = self.broker.mailbox();
            mailbox.view = Arc::clone(shard.view);
            mailbox.founding = mailbox.founding.max(shard.view.state().founding());
            mailbox.now = shard.now;
            mailbox.room_bytes = shard.room_bytes;
            mailbox.wake_at = None;
            mailbox.awaits_room = false;
        }
        match self.translating.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(response) => Progress::Answered(response),
            Poll::Pending => self
                .broker
                .mailbox()
                .disconnect_reason
                .map_or(Progress::Waiting, Progress::Disconnect),
        }
    }

    /// Takes the next request for `dispatch`, along with the number that identifies its result.
    pub fn take_call(&mut self) -> Option<(u64, Request)> {
        let Mailbox { calls, share, .. } = &mut *self.broker.mailbox();
        let mut calls = std::iter::from_fn(|| calls.pop_front());
        calls.find(|(number, _)| share.as_ref().is_none_or(|share| share.admit_call(*number)))
    }

    /// Takes the authorization failure that the translation handled itself, without `dispatch`.
    pub fn take_denial(&mut self) -> Option<Denial> {
        let mut mailbox = self.broker.mailbox();
        let FirstDenial::Unreported(denial) = &mailbox.denial else { return None };
        let denial = denial.clone();
        mailbox.denial = FirstDenial::Reported;
        Some(denial)
    }

    /// Takes the work that the translation is waiting for. Must be called after each poll: a topic list holds a
    /// reference to its exchange, so leaving the list here would create a reference cycle and leak both the list and
    /// the exchange.
    pub fn take_need(&mut self) -> Option<Need> {
        self.broker.mailbox().need.take()
    }

    /// Provides what the translation is waiting for, so that the next poll can continue.
    pub fn resume(&mut self, list: Option<&TopicList>, memory: &mut dyn Memory) {
        let encoded = list.map(TopicList::encoded).cloned().unwrap_or_default();
        for piece in &encoded.pieces {
            memory.retain(piece.slot);
            self.pieces.push(*piece);
        }
        self.broker.mailbox().resumed_with = Some(encoded);
    }

    /// Whether the translation is waiting for memory for its response.
    pub fn awaits_room(&self) -> bool {
        self.broker.mailbox().awaits_room
    }

    pub fn has_calls(&self) -> bool {
        !self.broker.mailbox().calls.is_empty()
    }

    /// Stores the result of a call for the next poll.
    pub fn on_result(
        &mut self,
        call: u64,
        mut result: Result<Reply, Refusal>,
        memory: &mut dyn Memory,
    ) {
        let mut mailbox = self.broker.mailbox();
        // A translation can be dropped at any `await`, so it must not own anything in the buffer pool.
        if let Ok(Reply::Fetched { payload, .. }) = &mut result {
            let pieces =
                std::mem::replace(payload, Payload::Pooled(Vec::new())).into_pieces(memory);
            mailbox.fetched.reserve(pieces.len());
            for group in pieces.chunks(PIECES_PRELOADED) {
                let mut bytes = [&[][..]; PIECES_PRELOADED];
                bytes
                    .iter_mut()
                    .zip(group)
                    .for_each(|(bytes, piece)| *bytes = memory.piece(*piece));
                preload(bytes.map(|bytes| {
                    &bytes[..bytes.len().min(ENTRY_HEADER_BYTES + BATCH_HEADER_BYTES)]
                }));
                for (piece, bytes) in group.iter().zip(bytes) {
                    list_entries(*piece, bytes, &mut mailbox.fetched);
                    self.fetched_bytes += bytes.len();
                }
            }
            self.pieces.extend(pieces);
        }
        if let Ok(Reply::LiveView(live)) = &result {
            mailbox.founding = live.view.state().founding();
        }
        mailbox.results.insert(call, result);
    }

    /// When the translation should be polled next, even if no result arrives.
    pub fn wake_at(&self) -> Option<Monotonic> {
        self.broker.mailbox().wake_at
    }

    /// Estimated heap bytes, for the shard's memory budget. Changes only during a poll.
    pub fn held_bytes(&self) -> usize {
        self.broker.mailbox().held_bytes
    }

    /// Buffer pool bytes held for the response. They are charged to the client's account.
    pub fn fetched_bytes(&self) -> usize {
        self.fetched_bytes
    }

    /// Releases the exchange, whether or not it has responded.
    pub fn release(self, memory: &mut dyn Memory) {
        Payload::Pooled(self.pieces).release(memory);
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.broker.0.header.fmt(f)
    }
}

/// Lists the entries in a piece read from the log. The log returns only whole, verified entries.
fn list_entries(piece: Piece, bytes: &[u8], entries: &mut Vec<FetchedEntry>) {
    let mut at = 0;
    while let Some(Ok(header)) = bytes.get(at..).map(EntryHeader::decode_verified) {
        let range = header.kafka_range();
        let batch = Piece::new(piece.slot, piece.start as usize + at + range.start, range.len());
        let entry_bytes = header.entry_bytes();
        let body = bytes.get(at + ENTRY_HEADER_BYTES..at + range.end).unwrap_or_default();
        entries.push(FetchedEntry {
            entry_bytes,
            batch: (header.kind == EntryKind::Batch).then_some(batch),
            has_records: !BatchHeader::decode(body).is_ok_and(|batch| batch.record_count == 0),
            next_offset: header.next_offset(),
        });
        at += entry_bytes;
    }
    assert!(at == bytes.len(), "a piece from the log holds whole entries");
}

impl Broker {
    fn mailbox(&self) -> std::cell::RefMut<'_, Mailbox> {
        self.0.mailbox.borrow_mut()
    }

    pub(crate) fn header(&self) -> &RequestHeader {
        &self.0.header
    }

    /// The version of the request.
    pub fn version(&self) -> i16 {
        self.0.header.version
    }

    pub fn client_id(&self) -> &str {
        &self.0.header.client_id
    }

    pub fn client_family(&self) -> ClientFamily {
        self.mailbox().client_family
    }

    pub(crate) fn set_client_family(&self, family: ClientFamily) {
        self.mailbox().client_family = family;
    }

    /// The client's IP address as Kafka shows it for a group member, with a leading slash.
    pub fn client_host(&self) -> String {
        format!("/{}", self.0.client_address)
    }

    /// When the broker accepted the client's connection.
    pub fn connected_at(&self) -> Monotonic {
        self.0.connected_at
    }

    pub fn subject(&self) -> &Subject {
        &self.0.subject
    }

    /// Records any denial for the audit log, and returns the verdict unchanged.
    pub fn noting(&self, verdict: Result<(), Denial>) -> Result<(), Denial> {
        let mut mailbox = self.mailbox();
        if let (Err(denial), FirstDenial::None) = (&verdict, &mailbox.denial) {
            mailbox.denial = FirstDenial::Unreported(denial.clone());
        }
        verdict
    }

    pub fn identity(&self) -> Identity {
        self.0.identity
    }

    /// The cluster id that Kafka clients see. It fits every view that this request has seen so far.
    pub fn cluster(&self) -> ClusterId {
        crate::ids::kafka_cluster(self.0.identity.cluster, self.mailbox().founding)
    }

    pub fn settings(&self) -> Settings {
        self.0.settings
    }

    /// The shard's current view. It may be out of date: only the reply to a call is confirmed (I19).
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.mailbox().view)
    }

    pub fn now(&self) -> Now {
        self.mailbox().now
    }

    pub(crate) fn fetch_throttle_ms(&self) -> i32 {
        self.mailbox().fetch_throttle_ms
    }

    pub(crate) fn withholds_records(&self) -> bool {
        self.mailbox().withholds_records
    }

    pub fn random(&self) -> u64 {
        self.mailbox().random.next_u64()
    }

    /// Passes a request to `dispatch`, as if a native client had sent it on this connection.
    pub async fn call(&self, request: impl Into<Request>) -> Result<Reply, Refusal> {
        self.result_of(self.begin_call(request.into())).await
    }

    /// Makes many calls with bounded concurrency. Returns the results in request order.
    pub async fn call_all(
        &self,
        requests: impl IntoIterator<Item = Request>,
    ) -> Vec<Result<Reply, Refusal>> {
        let mut open = VecDeque::new();
        let mut results = Vec::new();
        for request in requests {
            if open.len() == OPEN_CALLS_MAX
                && let Some(oldest) = open.pop_front()
            {
                results.push(self.result_of(oldest).await);
            }
            open.push_back(self.begin_call(request));
        }
        for call in open {
            results.push(self.result_of(call).await);
        }
        results
    }

    fn begin_call(&self, request: Request) -> u64 {
        assert!(!matches!(request, Request::Produce(_)), "a batch may have to wait in its buffer");
        let mut mailbox = self.mailbox();
        let call = mailbox.next_call;
        mailbox.next_call += 1;
        mailbox.calls.push_back((call, request));
        call
    }

    async fn result_of(&self, call: u64) -> Result<Reply, Refusal> {
        let take = || self.mailbox().results.remove(&call);
        let result = poll_fn(|_| take().map_or(Poll::Pending, Poll::Ready)).await;

        // The reply is already in memory, so count its bytes even if they exceed the budget. In that case the
        // translation waits until memory is available again.
        let bytes = result.as_ref().map_or(0, Reply::transit_bytes);
        if !self.try_reserve(bytes) {
            self.mailbox().held_bytes += bytes;
            self.mailbox().room_bytes = 0;
            self.reserve(1).await;
        }
        result
    }

    /// Takes the entries of the last fetch, in reply order. The reply itself carries no payload.
    pub(crate) fn take_fetched(&self) -> Vec<FetchedEntry> {
        std::mem::take(&mut self.mailbox().fetched)
    }

    pub(crate) fn fetch_session(&self) -> FetchSession {
        self.mailbox().fetch_session.get_or_insert_default().clone()
    }

    /// Bytes of shard memory still available to the connection.
    pub(crate) fn room_bytes(&self) -> usize {
        self.mailbox().room_bytes
    }

    pub(crate) fn session_room_bytes(&self) -> usize {
        self.mailbox().session_room_bytes
    }

    /// Replaces the heap size estimate. Used by a translation that has dropped its request and may wait for a long
    /// time.
    pub(crate) fn hold_only(&self, bytes: usize) {
        self.mailbox().held_bytes = EXCHANGE_BYTES + self.client_id().len() + bytes;
    }

    /// Increases the heap size estimate without waiting for memory.
    pub(crate) fn hold_more(&self, bytes: usize) {
        self.mailbox().held_bytes += bytes;
    }

    pub(crate) fn share_session(&self) -> ShareSession {
        self.mailbox().share.get_or_insert_default().clone()
    }

    /// Starts a watch whose result goes to the share session. The watch is dropped if the exchange finishes before it
    /// next has to wait.
    pub(crate) fn begin_watch(&self, watch: QueueWatch) {
        let number = ShareSession::watch_number(watch.partition);
        let request = Request::Queue(Box::new(QueueRequest::Watch(watch)));
        self.mailbox().calls.push_back((number, request));
    }

    /// Yields so that the shard can serve its other clients. If a small request can cause a lot of work, call this
    /// about once per millisecond of that work.
    pub async fn take_turn(&self) {
        self.wait_for(Need::Turn).await;
    }

    /// Waits until the shard has met the need. The pieces of a topic list stay valid until the exchange ends.
    pub(crate) async fn wait_for(&self, need: Need) -> EncodedTopics {
        self.mailbox().need = Some(need);
        poll_fn(|_| self.mailbox().resumed_with.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    pub async fn sleep(&self, duration: Nanos) {
        self.wait(self.now().monotonic + duration, || false).await;
    }

    /// Waits until the deadline, or until `is_over` returns true during a poll.
    pub async fn wait(&self, until: Monotonic, mut is_over: impl FnMut() -> bool) {
        poll_fn(|_| {
            let mut mailbox = self.mailbox();
            if mailbox.now.monotonic >= until || is_over() {
                return Poll::Ready(());
            }
            mailbox.wake_at = Some(until);
            Poll::Pending
        })
        .await;
    }

    /// Charges heap bytes to the shard's budget until the exchange ends. Waits if the budget is exhausted, and closes
    /// the connection if no memory becomes available.
    ///
    /// A translation calls this before building a response that is much larger than the request.
    pub async fn reserve(&self, bytes: usize) {
        let deadline = self.now().monotonic + ROOM_WAIT_MAX;
        while !self.try_reserve(bytes) {
            if self.now().monotonic >= deadline {
                return self
                    .disconnect("its share of the shard's memory has no room for the response")
                    .await;
            }
            self.mailbox().awaits_room = true;
            self.sleep(Nanos::from_millis(RETRY_AFTER_MS.into())).await;
        }
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        let mut mailbox = self.mailbox();
        let is_small = mailbox.held_bytes.saturating_add(bytes) <= 4 * SMALL_REQUEST_BYTES;
        let has_room = is_small || bytes <= mailbox.room_bytes;
        if has_room {
            mailbox.held_bytes += bytes;
            mailbox.room_bytes = mailbox.room_bytes.saturating_sub(bytes);
        }
        has_room
    }

    /// Closes the connection instead of responding, and never returns. The client then retries, usually on another
    /// node.
    pub async fn disconnect<T>(&self, reason: &'static str) -> T {
        self.mailbox().disconnect_reason = Some(reason);
        pending().await
    }
}
