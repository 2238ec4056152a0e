//! The simulator's driver for the client's transactions.
//!
//! A future outlives every [`Cx`], so it cannot access the world. It queues requests and effects in its [`SimDriver`],
//! and the application forwards them after each poll.

use core::time::Duration;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use corelog::Error;
use corelog::engine::transaction::{Driver, HeldJob};
use corelog::engine::{AdminReply, AdminRequest, Effects, Engine, Now, Receipt};
use corelog_base::io::random::Random;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::message::{
    AckAction, QueueAck, QueueFetch, QueueRecord, QueueReply, QueueRequest, TransactionMessage,
};

use super::{PLAIN, QUEUE};
use crate::check::record::RecordId;
use crate::world::Cx;

/// The timeout of a request that waits out a failover.
pub const PATIENCE: Duration = Duration::from_secs(3);

pub type Answer = Result<AdminReply, Error>;

#[derive(Clone, Debug)]
pub struct SimDriver(Rc<Shared>);

#[derive(Debug)]
struct Shared {
    client: usize,
    engine: Rc<RefCell<Engine<RecordId>>>,
    now: Cell<Now>,
    random: RefCell<Random>,
    effects: RefCell<Effects<RecordId>>,
    unsent: RefCell<Vec<Attempt>>,
}

/// A request made by a future, and the slot for its response.
#[derive(Debug)]
pub struct Attempt {
    pub request: AdminRequest,
    pub timeout: Duration,
    answer: Rc<RefCell<Option<Answer>>>,
}

/// A job of `QUEUE`. Its lease is not renewed, so it expires during a slow transaction.
#[derive(Debug)]
pub struct Job {
    /// `None` once a transaction has settled the job.
    driver: Option<SimDriver>,
    receipt: Receipt,
    pub value: Option<Vec<u8>>,
}

impl SimDriver {
    pub fn new(cx: &mut Cx, client: usize) -> Self {
        Self(Rc::new(Shared {
            client,
            engine: cx.share_engine(client),
            now: Cell::default(),
            random: Random::new(cx.random().next_u64()).into(),
            effects: RefCell::default(),
            unsent: RefCell::default(),
        }))
    }

    /// Runs code that uses this driver at the world's current time, and executes the engine's effects.
    pub fn enter<R>(&self, cx: &mut Cx, run: impl FnOnce() -> R) -> R {
        self.0.now.set(cx.client_now());
        let result = run();
        cx.with_client(self.0.client, |_, _, effects| effects.extend(self.0.effects.take()));
        result
    }

    pub fn take_unsent(&self) -> Vec<Attempt> {
        self.0.unsent.take()
    }

    pub async fn sleep(&self, nanos: u64) {
        _ = self.request(AdminRequest::Sleep, Duration::from_nanos(nanos)).await;
    }

    /// Leases jobs from one partition. Returns no jobs after an error.
    pub async fn lease(&self, partition: u32, records_max: u32) -> Vec<Job> {
        let fetch = QueueFetch { records_max, bytes_max: 1 << 14, ..Default::default() };
        let Ok(AdminReply::Queue(QueueReply::Fetch(reply))) = self.fetch(partition, fetch).await
        else {
            return Vec::new();
        };
        let job = |record: QueueRecord| Job {
            driver: Some(self.clone()),
            receipt: Receipt { partition, offset: record.offset, lease: reply.lease },
            value: record.value,
        };
        reply.records.into_iter().map(job).collect()
    }

    fn fetch(&self, partition: u32, fetch: QueueFetch) -> impl Future<Output = Answer> {
        let fetch = QueueRequest::Fetch(QueueFetch { queue: QUEUE.into(), ..fetch });
        self.request(AdminRequest::queue(PLAIN, partition, fetch), PATIENCE)
    }
}

impl Driver for SimDriver {
    type Token = RecordId;
    type Job = Job;

    fn now(&self) -> Now {
        self.0.now.get()
    }

    fn random(&self) -> u64 {
        self.0.random.borrow_mut().next_u64()
    }

    /// The future needs no waker, since the application polls after each response.
    fn request(
        &self,
        request: AdminRequest,
        timeout: Duration,
    ) -> impl Future<Output = Answer> + use<> {
        let answer = Rc::new(RefCell::new(None));
        self.0.unsent.borrow_mut().push(Attempt { request, timeout, answer: Rc::clone(&answer) });
        poll_fn(move |_| answer.take().map_or(Poll::Pending, Poll::Ready))
    }

    fn with_engine<R>(
        &self,
        call: impl FnOnce(&mut Engine<RecordId>, Now, &mut Effects<RecordId>) -> R,
    ) -> R {
        call(&mut self.0.engine.borrow_mut(), self.now(), &mut self.0.effects.borrow_mut())
    }

    fn is_same(&self, other: &Self) -> bool {
        self.0.client == other.0.client
    }

    fn is_retry_bug_planted(&self) -> bool {
        is_planted(Bug::RetryForgetsLostAnswer)
    }
}

impl Attempt {
    /// The message, if the request changes a transaction.
    pub fn message(&self) -> Option<&TransactionMessage> {
        match &self.request {
            AdminRequest::Transaction { request, .. } => Some(request),
            _ => None,
        }
    }

    pub fn is_commit(&self) -> bool {
        match self.message() {
            Some(TransactionMessage::End(end)) => end.commit,
            Some(TransactionMessage::Write(write)) => write.atomic_number != 0,
            _ => false,
        }
    }

    /// Returns a copy of the request that may arrive after the retry. It sets `sent_before`, because otherwise a lane
    /// that has forgotten the producer would store it again.
    pub fn late_copy(&self) -> AdminRequest {
        let mut copy = self.request.clone();
        if let AdminRequest::Transaction { request, .. } = &mut copy
            && let TransactionMessage::Write(write) = &mut **request
        {
            write.sent_before = true;
        }
        copy
    }

    /// Whether the future that awaits the response still exists.
    pub fn is_awaited(&self) -> bool {
        Rc::strong_count(&self.answer) > 1
    }

    pub fn finish(self, answer: Answer) {
        self.answer.replace(Some(answer));
    }
}

impl HeldJob for Job {
    fn topic_and_queue(&self) -> (&str, &str) {
        (PLAIN, QUEUE)
    }

    fn receipt(&self) -> Receipt {
        self.receipt
    }

    fn forget(mut self) {
        self.driver = None;
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let Some(driver) = &self.driver else { return };
        let Receipt { partition, offset, lease } = self.receipt;
        let release = QueueAck {
            lease,
            first: offset,
            count: 1,
            action: AckAction::Release,
            time_ms: 1,
            reason: String::new(),
        };
        drop(driver.fetch(partition, QueueFetch { acks: vec![release], ..Default::default() }));
    }
}
