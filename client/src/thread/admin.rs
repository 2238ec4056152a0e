//! Blocking admin client: topics, partition offsets, status, and cluster operations.

use super::Inner;
use super::signal::Signal;
use crate::cluster::{ClusterStatusReply, NoPlan, Operation, Standing, standing};
use crate::engine::{AdminReply, AdminRequest, PartitionOffsets, Position};
use crate::{
    Error, Offset, SpaceReply, StatusReply, TopicChanges, TopicId, TopicInfo, TopicSettings,
    TopicSpace, TopicSummary,
};
use corelog_protocol::message::Space;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// Manages topics and runs cluster operations. Every call blocks, at most for its timeout.
///
/// ```no_run
/// # use corelog::Client;
/// # let client = Client::builder().address("127.0.0.1:7420").connect()?;
/// let admin = client.admin();
/// admin.create_topic("orders", 4)?;
/// for topic in admin.list_topics()? {
///     println!("{}: {} partitions", topic.name, topic.partitions);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    inner: Arc<Inner>,
    timeout: Duration,
}

/// Progress of a plan.
#[derive(Clone, Copy, Debug)]
pub struct PlanProgress<'a> {
    /// Remaining steps. The first one is in progress or about to begin.
    pub steps: &'a [Operation],
    /// Newest status of the cluster.
    pub status: &'a ClusterStatusReply,
    /// Progress of the first step.
    pub standing: &'a Standing,
}

impl Admin {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        Self { inner, timeout: Duration::from_secs(30) }
    }

    /// Maximum time per call. Default 30 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Creates a topic that keeps its records for 30 days. [`Self::create_topic_with`] takes other settings.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub fn create_topic(&self, name: &str, partitions: u32) -> Result<TopicInfo, Error> {
        self.create_topic_with(name, TopicSettings::new(partitions))
    }

    /// Creates a topic with these settings.
    ///
    /// ```no_run
    /// # use corelog::{Client, TopicSettings};
    /// # let admin = Client::builder().address("127.0.0.1:7420").connect()?.admin();
    /// admin.create_topic_with("audit", TopicSettings::unlimited(1))?;
    /// admin.create_topic_with("prices", TopicSettings::compacted(4))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub fn create_topic_with(
        &self,
        name: &str,
        settings: TopicSettings,
    ) -> Result<TopicInfo, Error> {
        match self.ask(AdminRequest::CreateTopic { name: name.to_owned(), settings })? {
            AdminReply::Created(topic) => Ok(topic),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Lists all topics, sorted by name.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub fn list_topics(&self) -> Result<Vec<TopicSummary>, Error> {
        match self.ask(AdminRequest::ListTopics)? {
            AdminReply::Topics(topics) => Ok(topics),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Returns a topic's settings, partitions and leaders.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub fn describe_topic(&self, name: &str) -> Result<TopicInfo, Error> {
        match self.ask(AdminRequest::DescribeTopic { name: name.to_owned() })? {
            AdminReply::Topic(topic) => Ok(topic),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Changes the settings of a topic that `changes` contains, also while the topic is in use. Returns the changed
    /// topic, effective on every shard.
    ///
    /// The number of partitions can only grow. Existing records stay in their partitions, but a key may map to another
    /// partition from then on. This client uses new partitions at once. Other clients find them when a record names
    /// one, or within [`Config::topic_nanos_max`](crate::engine::Config::topic_nanos_max).
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; a refusal by the broker (`InvalidConfig` for fewer partitions or a value out of
    /// bounds); or the reason for which no broker could be asked.
    pub fn alter_topic(&self, name: &str, changes: TopicChanges) -> Result<TopicInfo, Error> {
        match self.ask(AdminRequest::AlterTopic { name: name.to_owned(), changes })? {
            AdminReply::Altered(topic) => Ok(topic),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Deletes a topic and its data.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub fn delete_topic(&self, name: &str) -> Result<(), Error> {
        self.ask(AdminRequest::DeleteTopic { name: name.to_owned() }).map(drop)
    }

    /// Returns the first and last offsets of a partition, and the offset of a position in it.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub fn offsets(
        &self,
        topic: &str,
        partition: u32,
        at: Position,
    ) -> Result<PartitionOffsets, Error> {
        let topic = topic.to_owned();
        match self.ask(AdminRequest::Offsets { topic, partition, at })? {
            AdminReply::Offsets(offsets) => Ok(offsets),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Deletes the records of a partition below an offset, and returns the new log start once it is committed. Their
    /// disk space is given back in the background. Repeating the call is safe.
    ///
    /// ```no_run
    /// # use corelog::{Client, Position};
    /// # let admin = Client::builder().address("127.0.0.1:7420").connect()?.admin();
    /// let end = admin.offsets("orders", 0, Position::End)?.found;
    /// admin.delete_records("orders", 0, end)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// A refusal by the broker (`OffsetOutOfRange` above the high watermark, `OutcomeUnknown` after a change of the
    /// leader), or the reason for which no broker could be asked.
    pub fn delete_records(
        &self,
        topic: &str,
        partition: u32,
        before: Offset,
    ) -> Result<Offset, Error> {
        match self.ask(AdminRequest::DeleteRecords {
            topic: topic.to_owned(),
            partition,
            before,
        })? {
            AdminReply::RecordsDeleted(log_start) => Ok(log_start),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Returns the disk space of the broker that answers, by cause and without topics. To ask a certain broker, use a
    /// new client with its address only.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub fn space(&self) -> Result<SpaceReply, Error> {
        self.ask_space(Space::default())
    }

    /// Returns the bytes of each topic that has data on the broker that answers, ordered by id.
    ///
    /// # Errors
    /// As [`Self::space`].
    pub fn topic_space(&self) -> Result<Vec<TopicSpace>, Error> {
        /// The most topics of a cluster take fewer pages, even with the smallest frames.
        const PAGES_MAX: usize = 1_000;
        let (mut topics, mut topics_from) = (Vec::new(), Some(TopicId(0)));
        for _ in 0..PAGES_MAX {
            let page = self.ask_space(Space { topics_from, ..Space::default() })?;
            topics.extend(page.topics);
            topics_from = page.topics_next;
            if topics_from.is_none() {
                return Ok(topics);
            }
        }
        Err(Error::Protocol("endless list of topics"))
    }

    /// Pauses or resumes the cleaner of the broker that answers, and returns [its space](Self::space). A paused cleaner
    /// neither rewrites nor compacts segments. A restart of the broker ends the pause.
    ///
    /// # Errors
    /// As [`Self::space`].
    pub fn pause_cleaner(&self, is_paused: bool) -> Result<SpaceReply, Error> {
        self.ask_space(Space { pause_cleaner: Some(is_paused), ..Space::default() })
    }

    fn ask_space(&self, request: Space) -> Result<SpaceReply, Error> {
        match self.ask(AdminRequest::Space(request))? {
            AdminReply::Space(space) => Ok(space),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Returns the broker's counters whose names start with `prefix`, by shard.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub fn status(&self, prefix: &str) -> Result<StatusReply, Error> {
        match self.ask(AdminRequest::Status { prefix: prefix.to_owned() })? {
            AdminReply::Status(status) => Ok(status),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Returns the status of the cluster's brokers and lanes, as known to the broker that answers.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub fn cluster(&self) -> Result<ClusterStatusReply, Error> {
        match self.ask(AdminRequest::Cluster)? {
            AdminReply::Cluster(status) => Ok(status),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Checks whether an operation is possible now. Changes nothing.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] names the failed precondition; a refusal by the broker; or the reason for which no
    /// broker could be asked.
    pub fn check(&self, operation: &Operation) -> Result<(), Error> {
        let operation = operation.clone();
        self.ask(AdminRequest::Operate { operation, check_only: true }).map(drop)
    }

    /// Begins an operation, and returns the metadata version in which it began. The operation is done when a status of
    /// that version or a later one shows it: see [`standing`]. [`Self::carry_out`] does all of that.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] names the failed precondition; a refusal by the broker; or the reason for which no
    /// broker could be asked.
    pub fn operate(&self, operation: &Operation) -> Result<u64, Error> {
        let operation = operation.clone();
        match self.ask(AdminRequest::Operate { operation, check_only: false })? {
            AdminReply::Operated(version) => Ok(version),
            _ => Err(Error::Protocol("answer of the wrong kind")),
        }
    }

    /// Begins an operation and returns when it is done. Retries while a precondition fails temporarily, and begins a
    /// canceled operation again, for at most `patience`. Calls `on_status` with each status until the operation is done.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] names the precondition that failed all the time. [`Error::Unfinished`] lists the
    /// lanes that did not finish in time. Otherwise a refusal by the broker, or the reason for which no broker could be
    /// asked.
    pub fn carry_out(
        &self,
        operation: &Operation,
        patience: Duration,
        mut on_status: impl FnMut(&ClusterStatusReply, &Standing),
    ) -> Result<ClusterStatusReply, Error> {
        const POLL: Duration = Duration::from_millis(100);
        let until = Instant::now() + patience;
        let may_be_taken_back =
            matches!(operation, Operation::Transfer { .. } | Operation::Replace { .. });
        let mut left = None;
        loop {
            let version = match self.operate(operation) {
                Ok(version) => version,
                Err(error)
                    if error.may_retry() && error.is_definite() && Instant::now() < until =>
                {
                    thread::sleep(POLL);
                    continue;
                }
                // The operation has begun before. "Unfinished" is more useful than the precondition that failed on the
                // retry.
                Err(Error::FailedPrecondition(reason))
                    if reason.is_temporary() && left.is_some() =>
                {
                    return Err(Error::Unfinished { lanes: left.unwrap_or_default() });
                }
                Err(error) => return Err(error),
            };
            loop {
                // The operation continues by itself, so a broker that does not answer now means nothing.
                let status = self.cluster().ok().filter(|status| status.version >= version);
                let standing = status.as_ref().map(|status| standing(operation, status));
                match (status, standing) {
                    (Some(status), Some(Standing::Done)) => return Ok(status),
                    (Some(status), Some(standing)) => {
                        on_status(&status, &standing);
                        match standing {
                            Standing::InProgress { lanes } => left = Some(lanes),
                            Standing::Canceled if !may_be_taken_back => {
                                // A later operation has reversed this one.
                                return Err(Error::Unfinished { lanes: Vec::new() });
                            }
                            Standing::Canceled if Instant::now() < until => break,
                            Standing::Canceled | Standing::Done => {}
                        }
                    }
                    _ => {}
                }
                if Instant::now() >= until {
                    return Err(Error::Unfinished { lanes: left.unwrap_or_default() });
                }
                thread::sleep(POLL);
            }
        }
    }

    /// Executes a plan: carries out its first step, computes the plan anew from the new status, and repeats that until
    /// no step is left. A step that is in progress already is waited for, so an interrupted plan continues. Each step
    /// may take `patience`. A failed precondition is retried for 3 s.
    ///
    /// Calls `on_progress` before each step, and with each status while the step is in progress.
    ///
    /// # Errors
    /// [`Error::NoPlan`], or an error of a step as in [`Self::carry_out`]. Earlier steps remain done.
    pub fn carry_out_plan(
        &self,
        plan: impl Fn(&ClusterStatusReply) -> Result<Vec<Operation>, NoPlan>,
        patience: Duration,
        mut on_progress: impl FnMut(&PlanProgress<'_>),
    ) -> Result<ClusterStatusReply, Error> {
        const POLL: Duration = Duration::from_millis(100);
        const PRECONDITION_PATIENCE: Duration = Duration::from_secs(3);
        // First step of the previous plan, and since when it has been first.
        let mut first: Option<Operation> = None;
        let mut since = Instant::now();
        let mut failing_since: Option<Instant> = None;
        // Newest metadata version seen. Another broker may return an older status.
        let mut version = 0;
        loop {
            let status = match self.cluster() {
                Ok(status) if status.version >= version => status,
                Err(error) if !error.may_retry() || since.elapsed() >= patience => {
                    return Err(error);
                }
                _ => {
                    thread::sleep(POLL);
                    continue;
                }
            };
            version = status.version;
            // A removed broker is unknown, so there is no further plan for it.
            let is_removal = matches!(first, Some(Operation::Remove { .. }));
            if is_removal
                && first.as_ref().is_some_and(|it| standing(it, &status) == Standing::Done)
            {
                return Ok(status);
            }
            let steps = match plan(&status) {
                Ok(steps) => steps,
                Err(NoPlan::ControllerUnreachable | NoPlan::LoadNotKnown { .. })
                    if since.elapsed() < patience =>
                {
                    thread::sleep(POLL);
                    continue;
                }
                Err(why) => return Err(Error::NoPlan(why)),
            };
            let Some(step) = steps.first() else { return Ok(status) };
            if first.as_ref() != Some(step) {
                first = Some(step.clone());
                since = Instant::now();
                failing_since = None;
            }
            let left = patience.saturating_sub(since.elapsed());
            let now = standing(step, &status);
            on_progress(&PlanProgress { steps: &steps, status: &status, standing: &now });
            if matches!(now, Standing::InProgress { .. }) {
                if left.is_zero() {
                    return Err(Error::Unfinished { lanes: Vec::new() });
                }
                thread::sleep(POLL);
                continue;
            }
            let done = self.carry_out(step, left, |status, standing| {
                on_progress(&PlanProgress { steps: &steps, status, standing });
            });
            match done {
                Ok(after) => {
                    version = version.max(after.version);
                    failing_since = None;
                }
                // Possible reasons are a new leader or a dead target. The next plan may have another step.
                Err(Error::FailedPrecondition(reason)) => {
                    let since = failing_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= PRECONDITION_PATIENCE {
                        return Err(Error::FailedPrecondition(reason));
                    }
                    thread::sleep(POLL);
                }
                // The next status shows whether the step has begun.
                Err(error) if error.may_retry() && !left.is_zero() => thread::sleep(POLL),
                Err(error) => return Err(error),
            }
        }
    }

    fn ask(&self, request: AdminRequest) -> Result<AdminReply, Error> {
        let signal = Arc::new(Signal::default());
        let mut step = self.inner.shared.step();
        let now = step.now;
        let core = &mut *step.core;
        if core.is_io_thread() {
            return Err(Error::InvalidArgument(
                "a callback cannot make blocking requests with its own client",
            ));
        }
        let deadline = now.monotonic.after(self.timeout.as_nanos() as u64);
        let id = core.engine.request(now, request, deadline, &mut core.effects);
        core.notifications.requests.insert(id, Arc::clone(&signal));
        step.finish();
        signal.wait_until(None).unwrap_or(Err(Error::Closed))
    }
}
