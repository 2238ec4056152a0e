//! The client inside a glommio executor. Engine, sockets and users share one core without a lock. Handles are futures
//! and must not leave the executor.

mod cell;
mod links;

pub use cell::Delivered;

use crate::clock::Clock;
use crate::engine::{
    AdminReply, AdminRequest, AssignmentId, Config, ConsumerConfig, ConsumerId, Effect, Effects,
    Engine, Fetched, FlushId, LinkId, Now, ObjectiveReport, Position, RequestId,
};
use crate::{Error, Offset, Record};
use cell::Cell;
use links::Link;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

/// A client of a cluster, for the executor that created it. Cheap to clone. Its tasks end when it is
/// [closed](Self::close) or its last clone is dropped.
///
/// ```no_run
/// use corelog::{Record, engine::Config, glommio::GlommioClient};
///
/// let address = "127.0.0.1:7420".parse()?;
/// let delivered = glommio::LocalExecutor::default().run(async move {
///     let client = GlommioClient::new(Config::new(vec![address]));
///     client.send(&Record::to("greetings").value("hello"))?.await
/// })?;
/// println!("stored in partition {}", delivered.partition);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct GlommioClient {
    inner: Rc<Inner>,
}

/// Ends the tasks when dropped. The tasks themselves only hold the core.
#[derive(Debug)]
struct Inner {
    core: Rc<RefCell<Core>>,
}

/// Cell for the result of one record. None: no report is wanted.
type Token = Option<Rc<Cell<Result<Delivered, Error>>>>;

#[derive(Debug)]
struct Core {
    engine: Engine<Token>,
    effects: Effects<Token>,
    links: BTreeMap<LinkId, Rc<Link>>,
    flushes: BTreeMap<FlushId, Rc<Cell<()>>>,
    requests: BTreeMap<RequestId, Rc<Cell<Result<AdminReply, Error>>>>,
    consumers: BTreeMap<ConsumerId, Option<Waker>>,
    /// Connections to open when the core is no longer borrowed.
    to_open: Vec<Rc<Link>>,
    /// Names to look up then.
    to_resolve: Vec<String>,
    /// Waker of the timer task.
    timer: Option<Waker>,
    is_closed: bool,
    clock: Clock,
}

impl GlommioClient {
    /// Creates a client with these settings.
    ///
    /// # Panics
    /// Outside a glommio executor, or if the settings contain no address.
    #[must_use]
    pub fn new(config: Config) -> Self {
        let core = Rc::new(RefCell::new(Core {
            engine: Engine::new(config, crate::seed::fresh()),
            effects: Vec::new(),
            links: BTreeMap::new(),
            flushes: BTreeMap::new(),
            requests: BTreeMap::new(),
            consumers: BTreeMap::new(),
            to_open: Vec::new(),
            to_resolve: Vec::new(),
            timer: None,
            is_closed: false,
            clock: Clock::new(),
        }));
        ::glommio::spawn_local(links::keep_time(Rc::clone(&core))).detach();
        Self { inner: Rc::new(Inner { core }) }
    }

    fn step<R>(&self, act: impl FnOnce(&mut Core, Now) -> R) -> R {
        step(&self.inner.core, act)
    }

    /// Sends a record. The future returns its result; dropping it does not cancel the record.
    ///
    /// # Errors
    /// If the record was not accepted, for example with [`Error::Full`]; then nothing happened.
    pub fn send(
        &self,
        record: &Record<'_>,
    ) -> Result<impl Future<Output = Result<Delivered, Error>> + use<>, Error> {
        let cell = Rc::new(Cell::default());
        let token = Some(Rc::clone(&cell));
        self.step(|core, now| core.engine.produce(now, record, token, &mut core.effects))
            .map_err(|(error, _)| error)?;
        Ok(async move { cell.wait().await })
    }

    /// Fire and forget: sends a record without a delivery report.
    ///
    /// # Errors
    /// If the record was not accepted; then nothing happened.
    pub fn send_and_forget(&self, record: &Record<'_>) -> Result<(), Error> {
        self.step(|core, now| core.engine.produce(now, record, None, &mut core.effects))
            .map(drop)
            .map_err(|(error, _)| error)
    }

    /// Sends lingering batches, and waits until all records sent before are delivered or failed.
    pub async fn flush(&self) {
        let cell = Rc::new(Cell::default());
        let open = self.step(|core, now| {
            if !core.is_closed {
                let flush = core.engine.flush(now, &mut core.effects);
                core.flushes.insert(flush, Rc::clone(&cell));
            }
            !core.is_closed
        });
        if open {
            cell.wait().await;
        }
    }

    /// Measured latency and current settings for [`ProducerConfig::objective_nanos`](crate::engine::ProducerConfig).
    /// None: no objective is set.
    #[must_use]
    pub fn objective(&self) -> Option<ObjectiveReport> {
        self.inner.core.borrow().engine.objective()
    }

    /// Sends an admin request and returns its answer.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn request(
        &self,
        request: AdminRequest,
        timeout: Duration,
    ) -> Result<AdminReply, Error> {
        let cell = Rc::new(Cell::default());
        self.step(|core, now| {
            let deadline = now.monotonic.after(timeout.as_nanos() as u64);
            let id = core.engine.request(now, request, deadline, &mut core.effects);
            core.requests.insert(id, Rc::clone(&cell));
        });
        cell.wait().await
    }

    /// Creates a consumer: a group of assignments that share a fetch budget.
    #[must_use]
    pub fn consumer(&self, config: ConsumerConfig) -> ConsumerId {
        self.step(|core, _| {
            let consumer = core.engine.consumer(config);
            core.consumers.insert(consumer, None);
            consumer
        })
    }

    /// Starts to read a partition.
    pub fn assign(
        &self,
        consumer: ConsumerId,
        topic: &str,
        partition: u32,
        position: Position,
    ) -> AssignmentId {
        self.step(|core, now| {
            core.engine.assign(now, consumer, topic, partition, position, &mut core.effects)
        })
    }

    /// Stops reading a partition.
    pub fn unassign(&self, assignment: AssignmentId) {
        self.step(|core, now| core.engine.unassign(now, assignment, &mut core.effects));
    }

    /// Continues from `position`.
    pub fn seek(&self, assignment: AssignmentId, position: Position) {
        self.step(|core, now| core.engine.seek(now, assignment, position, &mut core.effects));
    }

    /// Neither fetches nor returns records of a partition until it is [resumed](Self::resume).
    pub fn pause(&self, assignment: AssignmentId) {
        self.step(|core, now| core.engine.pause(now, assignment, true, &mut core.effects));
    }

    /// Resumes a paused partition.
    pub fn resume(&self, assignment: AssignmentId) {
        self.step(|core, now| core.engine.pause(now, assignment, false, &mut core.effects));
    }

    /// Offset of the record that [`next`](Self::next) returns next from a partition, once known.
    #[must_use]
    pub fn position(&self, assignment: AssignmentId) -> Option<Offset> {
        self.inner.core.borrow().engine.position(assignment)
    }

    /// Returns the next batch or error of a consumer. Only one task at a time may wait for a consumer. None: the client
    /// is closed, and all fetched batches have been taken.
    pub async fn next(&self, consumer: ConsumerId) -> Option<Fetched> {
        poll_fn(|context| {
            self.step(|core, now| {
                let taken = core.engine.take(now, consumer, &mut core.effects);
                if taken.is_some() || core.is_closed {
                    return Poll::Ready(taken);
                }
                core.consumers.insert(consumer, Some(context.waker().clone()));
                Poll::Pending
            })
        })
        .await
    }

    /// Fails all records in flight, closes the connections and ends the tasks.
    pub fn close(&self) {
        close(&self.inner.core);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        close(&self.core);
    }
}

fn close(core: &Rc<RefCell<Core>>) {
    step(core, |core, now| {
        core.is_closed = true;
        core.engine.close(now, &mut core.effects);
    });
    let mut core = core.borrow_mut();
    let consumers = core.consumers.values_mut().filter_map(Option::take);
    let mut waiting: Vec<Waker> = consumers.collect();
    waiting.extend(core.timer.take());
    drop(core);
    waiting.into_iter().for_each(Waker::wake);
}

/// Lets `act` step the engine, and carries out the effects. Never reentrant: users are woken, not called.
fn step<R>(shared: &Rc<RefCell<Core>>, act: impl FnOnce(&mut Core, Now) -> R) -> R {
    let mut core = shared.borrow_mut();
    let now = core.clock.now();
    let wanted = core.engine.next_wake();
    let result = act(&mut core, now);
    core.carry_out();
    if core.engine.next_wake() < wanted || wanted.is_none() {
        core.timer.take().into_iter().for_each(Waker::wake);
    }
    let to_open = std::mem::take(&mut core.to_open);
    let to_resolve = std::mem::take(&mut core.to_resolve);
    drop(core);
    for name in to_resolve {
        ::glommio::spawn_local(links::resolve(Rc::clone(shared), name)).detach();
    }
    for link in to_open {
        ::glommio::spawn_local(links::serve(Rc::clone(shared), link)).detach();
    }
    result
}

impl Core {
    fn carry_out(&mut self) {
        while !self.effects.is_empty() {
            let mut effects = std::mem::take(&mut self.effects);
            for effect in effects.drain(..) {
                self.carry_out_one(effect);
            }
            self.effects = effects;
        }
    }

    fn carry_out_one(&mut self, effect: Effect<Token>) {
        match effect {
            Effect::Connect { link, address, .. } => {
                let opening = Rc::new(Link::new(link, address));
                self.links.insert(link, Rc::clone(&opening));
                self.to_open.push(opening);
            }
            Effect::Send { link, bytes } => {
                if let Some(link) = self.links.get(&link) {
                    link.push(bytes);
                }
            }
            Effect::Close { link } => {
                if let Some(link) = self.links.remove(&link) {
                    link.close();
                }
            }
            Effect::Resolve { name } => self.to_resolve.push(name),
            Effect::Delivered(mut batch) => {
                for (index, token) in (0u64..).zip(batch.tokens.drain(..)) {
                    if let Some(cell) = token {
                        cell.set(Ok(Delivered {
                            topic: Rc::from(&*batch.topic),
                            partition: batch.partition,
                            offset: batch.base_offset.map(|base| base.advance(index)),
                            level: batch.level,
                            append_time_ms: batch.append_time_ms,
                            leader: batch.leader,
                            stages: batch.stages,
                        }));
                    }
                }
                self.engine.recycle(batch.tokens);
            }
            Effect::Failed(mut batch) => {
                for cell in batch.tokens.drain(..).flatten() {
                    cell.set(Err(batch.error.clone()));
                }
                self.engine.recycle(batch.tokens);
            }
            Effect::Flushed { flush } => {
                if let Some(cell) = self.flushes.remove(&flush) {
                    cell.set(());
                }
            }
            Effect::Answered { request, answer } => {
                if let Some(cell) = self.requests.remove(&request) {
                    cell.set(answer);
                }
            }
            // No callback: users call `objective`.
            Effect::Objective(_) => {}
            Effect::Readable { consumer } => {
                if let Some(waker) = self.consumers.get_mut(&consumer).and_then(Option::take) {
                    waker.wake();
                }
            }
        }
    }
}
