//! Operations on work queues and their jobs.

use std::ops::Range;

use clap::Args;
use corelog::queue::{self, DeadLetters, QueueConfig, QueueStatus};
use corelog::{CleanupPolicy, ErrorCode, Offset};
use corelog_protocol::command;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::operation::non_empty;
use crate::place::Time;
use crate::units::{Bytes, JobPlace, ShortSpan, counted};
use crate::{
    Change, Consent, Deleted, Error, ErrorKind, Operation, Preview, Result, Session, input, results,
};

#[derive(Args, Debug, Deserialize, JsonSchema)]
pub struct Name {
    /// Topic with the jobs.
    pub topic: String,
    /// Name of the queue. Each queue of a topic gets every job.
    #[arg(long, default_value_t = default_queue(), value_name = "NAME")]
    #[serde(default = "default_queue")]
    pub queue: String,
}

fn default_queue() -> String {
    "default".into()
}

impl Name {
    pub fn config(&self) -> QueueConfig {
        QueueConfig::named(&self.topic, &self.queue)
    }

    fn check_exists(&self, session: &Session) -> Result<()> {
        session.admin.queue_settings(&self.topic, &self.queue)?;
        Ok(())
    }

    /// The status of each partition. Asks for one job, because the leaders count the delayed jobs only if the request
    /// asks for jobs.
    fn status(&self, session: &Session) -> Result<Vec<QueueStatus>> {
        Ok(session.admin.describe_queue(&self.topic, &self.queue, 1)?)
    }

    /// The preview of a change that discards the unfinished jobs. `sentence` receives their count as text.
    fn loss_of_jobs(&self, session: &Session, sentence: fn(String) -> String) -> Result<Preview> {
        let JobCounts { waiting, delayed, leased, retrying, rejecting, .. } =
            JobCounts::of(&self.status(session)?);
        let count = waiting + delayed + leased + retrying + rejecting;
        let mut states =
            format!("{waiting} due, {delayed} delayed, {leased} running and {retrying} retrying");
        if rejecting > 0 {
            states += &format!(", and {rejecting} not yet stored as dead letters");
        }
        let text = format!("{}: {states}.", sentence(counted(count, "unfinished job")));
        let subject = format!("This is queue {} of topic {}.", self.queue, self.topic);
        Ok(Preview::of_topic(&self.topic).loss(count, "jobs", text).note(subject))
    }

    /// Fails if some of the given jobs were not in the state that the change requires.
    fn check_missed(&self, missed: &[String], state: &str) -> Result<()> {
        let Self { topic, queue } = self;
        if missed.is_empty() {
            return Ok(());
        }
        let peek = command!("corelog queue peek {} --queue {}", topic, queue);
        Err(ErrorKind::NotFound.error(
            format!("queue {queue} of topic {topic} has no {state} job at {}", missed.join(", ")),
            format!("see the jobs with {peek}"),
        ))
    }
}

results! {
    struct ListedQueue(name: String) {
        queue: String = name,
    }

    struct QueueDescription(all: &[QueueStatus]) {
        settings: QueueSettings =
            QueueSettings::of(all.first().and_then(|status| status.settings.clone()).unwrap_or_default()),
        /// Whether share group configs override some of the settings.
        overridden: bool = all.iter().any(|status| status.own_settings.is_some()),
        partitions: Vec<QueuePartition> =
            (0..).zip(all).map(|(number, status)| QueuePartition::of(number, status)).collect(),
    }

    struct QueueSettings(settings: queue::QueueSettings) {
        lease_ms: u32 = settings.lease_ms,
        /// Maximum number of deliveries of a job. 0 means unlimited.
        deliveries_max: u32 = settings.deliveries_max,
        leases_max: u32 = settings.leases_max,
        backoff_ms: u32 = settings.backoff_ms,
        backoff_ms_max: u32 = settings.backoff_ms_max,
        delay_ms: u32 = settings.delay_ms,
        order_by_key: bool = settings.order_by_key,
        /// The topic for rejected jobs. Empty if there is none.
        dead_letter_topic: String = settings.dead_letter_topic,
        window_bytes: u32 = settings.window_bytes,
    }

    struct QueuePartition(number: u32, status: &QueueStatus) {
        partition: u32 = number,
        #[serde(flatten)]
        jobs: JobCounts = JobCounts::of(std::slice::from_ref(status)),
        unreadable: u64 = status.unreadable,
        /// Number of waiting jobs that the leader has not read yet. The leader does not know whether these jobs are
        /// delayed.
        uncounted: u64 = status.uncounted,
        out_of_memory: bool = status.is_out_of_memory,
    }

    /// The jobs of one or more partitions, by state.
    struct JobCounts(all: &[QueueStatus]) {
        /// Jobs that were never delivered, and are not known to be delayed.
        waiting: u64 = sum(all, |status| status.waiting.saturating_sub(status.delayed)),
        delayed: u64 = sum(all, |status| status.delayed),
        leased: u64 = sum(all, |status| status.leased),
        retrying: u64 = sum(all, |status| status.retrying),
        rejecting: u64 = sum(all, |status| status.rejecting),
        accepted: u64 = sum(all, |status| status.accepted),
        rejected: u64 = sum(all, |status| status.rejected),
        expired: u64 = sum(all, |status| status.expired),
        canceled: u64 = sum(all, |status| status.canceled),
        /// How long the next job has been due, or 0 if there is none.
        overdue_seconds: u64 = all.iter().map(|status| status.overdue_ms / 1_000).max().unwrap_or(0),
    }

    struct Released(count: u64, missed: Vec<String>) {
        released: u64 = count,
        /// The specified jobs that were neither leased nor retrying.
        missed: Vec<String>,
    }

    struct Canceled(count: u64, missed: Vec<String>) {
        canceled: u64 = count,
        /// The specified jobs that were already finished, or do not exist.
        missed: Vec<String>,
    }

    struct Redriven(redriven: &queue::Redriven) {
        redriven: u64 = redriven.count,
        /// The dead letters that are too large to be sent back.
        too_large: Vec<String> =
            redriven.too_large.iter().map(|(partition, offset)| format!("{partition}:{offset}")).collect(),
        /// The number of dead letters that were left out because they came from an earlier topic of the same name.
        of_earlier_topics: u64 = redriven.of_earlier_topics,
    }
}

fn sum(all: &[QueueStatus], count: fn(&QueueStatus) -> u64) -> u64 {
    all.iter().map(count).sum()
}

input! {
    /// List the queues of a topic.
    pub struct ListQueues {
        /// Name of the topic.
        pub topic: String,
    }
}

impl Operation for ListQueues {
    type Output = Vec<ListedQueue>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(session.admin.list_queues(&self.topic)?.into_iter().map(ListedQueue::of).collect())
    }
}

input! {
    /// Show the settings of a queue, and its jobs by state.
    pub struct DescribeQueue {
        #[command(flatten)]
        #[serde(flatten)]
        pub name: Name,
    }
}

impl Operation for DescribeQueue {
    type Output = QueueDescription;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(QueueDescription::of(&self.name.status(session)?))
    }
}

#[derive(Args, Debug, Deserialize, JsonSchema)]
pub struct Settings {
    /// How long a worker may be silent before it loses its jobs. Default 30s.
    #[arg(long, value_name = "TIME")]
    lease: Option<ShortSpan>,
    /// Number of failed deliveries after which a job is rejected. Default 5; 0 means no limit.
    #[arg(long, value_name = "COUNT")]
    deliveries_max: Option<u32>,
    /// Maximum number of leased jobs per partition. Default 2000.
    #[arg(long, value_name = "COUNT")]
    leases_max: Option<u32>,
    /// Delay after a job's first release; it doubles with each delivery. Default 1s.
    #[arg(long, value_name = "TIME")]
    backoff: Option<ShortSpan>,
    /// Upper bound of the backoff. Default 1m.
    #[arg(long, value_name = "TIME")]
    backoff_max: Option<ShortSpan>,
    /// Default delay, for jobs that are sent without a delay of their own.
    #[arg(long, value_name = "TIME")]
    delay: Option<ShortSpan>,
    /// Deliver jobs with the same key one at a time.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, value_name = "BOOL")]
    order_by_key: Option<bool>,
    /// Topic for rejected jobs; must not be compacted. Default TOPIC.dead; "" means none.
    #[arg(long, value_name = "TOPIC")]
    dead_letter_topic: Option<String>,
    /// Memory for each partition's upcoming jobs. Default 32MiB.
    #[arg(long, value_name = "SIZE")]
    window: Option<Bytes>,
}

impl Settings {
    pub fn applied_to(&self, old: queue::QueueSettings) -> queue::QueueSettings {
        let ms = |new: Option<ShortSpan>, old| new.map_or(old, |span| span.ms);
        let backoff_ms = ms(self.backoff, old.backoff_ms);
        queue::QueueSettings {
            lease_ms: ms(self.lease, old.lease_ms),
            deliveries_max: self.deliveries_max.unwrap_or(old.deliveries_max),
            leases_max: self.leases_max.unwrap_or(old.leases_max),
            backoff_ms,
            backoff_ms_max: ms(self.backoff_max, old.backoff_ms_max.max(backoff_ms)),
            delay_ms: ms(self.delay, old.delay_ms),
            order_by_key: self.order_by_key.unwrap_or(old.order_by_key),
            dead_letter_topic: self.dead_letter_topic.clone().unwrap_or(old.dead_letter_topic),
            window_bytes: self
                .window
                .map_or(old.window_bytes, |size| size.bytes.try_into().unwrap_or(u32::MAX)),
        }
    }
}

input! {
    /// Change the settings of a queue.
    pub struct AlterQueue {
        #[command(flatten)]
        #[serde(flatten)]
        pub name: Name,
        #[command(flatten)]
        #[serde(flatten)]
        settings: Settings,
    }
}

impl Operation for AlterQueue {
    type Output = QueueSettings;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let old = session.admin.queue_settings(&self.name.topic, &self.name.queue)?;
        let config = self.name.config().settings(self.settings.applied_to(old));
        session.admin.alter_queue(&config)?;
        Ok(QueueSettings::of(config.settings))
    }
}

impl Change for AlterQueue {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let old = session.admin.queue_settings(&self.name.topic, &self.name.queue)?;
        let new = self.settings.applied_to(old.clone());

        // Without a dead-letter topic, a job that reaches the delivery limit is lost. The change is therefore
        // destructive if it removes that topic, or lowers the limit while there is none.
        let limit = |deliveries_max| if deliveries_max == 0 { u32::MAX } else { deliveries_max };
        let gives_up_sooner = limit(new.deliveries_max) < limit(old.deliveries_max);
        if new.dead_letter_topic.is_empty()
            && (gives_up_sooner || !old.dead_letter_topic.is_empty())
        {
            return self.name.loss_of_jobs(session, |jobs| {
                format!("Drops failing jobs without dead letters, out of {jobs}")
            });
        }
        Ok(Preview::default())
    }
}

input! {
    /// Redeliver leased or retrying jobs immediately. An interrupted delivery does not count toward the delivery limit.
    pub struct ReleaseJobs {
        #[command(flatten)]
        #[serde(flatten)]
        pub name: Name,
        /// The jobs, as shown by `queue peek`.
        #[arg(value_name = "PARTITION:OFFSET", required_unless_present = "all")]
        #[serde(default)]
        jobs: Vec<JobPlace>,
        /// Release all leased and retrying jobs. Those that are still running will run twice.
        #[arg(long, conflicts_with = "jobs")]
        #[serde(default)]
        all: bool,
    }
}

impl ReleaseJobs {
    fn check_choice(&self) -> Result<()> {
        if self.all == self.jobs.is_empty() {
            return Ok(());
        }
        Err(ErrorKind::Input
            .error("it is unclear which jobs to release", "give either `jobs` or `all`"))
    }
}

impl Operation for ReleaseJobs {
    type Output = Released;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        self.check_choice()?;

        let Name { topic, queue } = &self.name;
        let release =
            |partition, offsets| session.admin.release_jobs(topic, queue, partition, offsets);
        let (mut count, missed) = edit_each(session, &self.jobs, release)?;
        if self.all {
            for partition in 0..session.admin.describe_topic(topic)?.settings.partitions {
                count += session.step(partition as usize, |_| {
                    release(partition, Offset(0)..Offset(u64::MAX))
                })?;
            }
        }
        Ok(Released::of(count, missed))
    }

    fn check_complete(&self, output: &Released) -> Result<()> {
        self.name.check_missed(&output.missed, "leased or retrying")
    }
}

impl Change for ReleaseJobs {
    fn check(&self, session: &Session) -> Result<()> {
        self.name.check_exists(session)
    }

    fn preview(&self, session: &Session) -> Result<Preview> {
        self.check_choice()?;

        let jobs = if self.all {
            let JobCounts { leased, retrying, .. } = JobCounts::of(&self.name.status(session)?);
            format!("{} and {}", counted(leased, "leased job"), counted(retrying, "retrying job"))
        } else {
            counted(self.jobs.len() as u64, "job")
        };
        let text = format!(
            "Delivers {jobs} again at once. A job that still runs loses its lease, and runs twice."
        );
        Ok(Preview::default().note(text))
    }

    /// A release destroys nothing, so it need not wait for the counts from all leaders.
    fn carry_out(&self, session: &Session, _: Consent) -> Result<Released> {
        self.run(session)
    }
}

/// A wrong name or a missing permission fails at the first partition. Any other error may occur after some partitions
/// were changed.
fn failure_of_whole_queue(error: corelog::Error) -> Error {
    let fails_at_once = matches!(error, corelog::Error::UnknownTopic(_))
        || matches!(error.code(), Some(ErrorCode::UnknownQueue | ErrorCode::AccessDenied));
    if fails_at_once { Error::Cluster(error) } else { Error::PartlyDone(error) }
}

/// Edits individual jobs. Returns the number of edited jobs, and the positions of the jobs that were not edited.
fn edit_each(
    session: &Session,
    jobs: &[JobPlace],
    edit: impl Fn(u32, Range<Offset>) -> Result<u64, corelog::Error>,
) -> Result<(u64, Vec<String>)> {
    let mut missed = Vec::new();
    for (done, &JobPlace { partition, offset }) in jobs.iter().enumerate() {
        if session.step(done, |_| edit(partition, offset..offset.next()))? == 0 {
            missed.push(format!("{partition}:{offset}"));
        }
    }
    Ok(((jobs.len() - missed.len()) as u64, missed))
}

input! {
    /// Cancel jobs without redelivering or dead-lettering them. If a job is running, `queue work` kills its program.
    pub struct CancelJobs {
        #[command(flatten)]
        #[serde(flatten)]
        pub name: Name,
        /// The jobs, as shown by `queue peek`.
        #[arg(value_name = "PARTITION:OFFSET", required = true)]
        jobs: Vec<JobPlace>,
    }
}

impl Operation for CancelJobs {
    type Output = Canceled;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let Name { topic, queue } = &self.name;
        let cancel =
            |partition, offsets| session.admin.cancel_jobs(topic, queue, partition, offsets);
        let (count, missed) = edit_each(session, &self.jobs, cancel)?;
        Ok(Canceled::of(count, missed))
    }

    fn check_complete(&self, output: &Canceled) -> Result<()> {
        self.name.check_missed(&output.missed, "unfinished")
    }
}

impl Change for CancelJobs {
    fn preview(&self, session: &Session) -> Result<Preview> {
        // A mistyped name should fail before the confirmation prompt.
        self.name.check_exists(session)?;
        let count = self.jobs.len() as u64;
        let text = format!("Cancels {} without dead letters.", counted(count, "job"));
        Ok(Preview::of_topic(&self.name.topic).loss(count, "jobs", text))
    }
}

input! {
    /// Cancel all unfinished jobs. Other queues of the topic keep their jobs.
    pub struct PurgeQueue {
        #[command(flatten)]
        #[serde(flatten)]
        pub name: Name,
    }
}

impl Operation for PurgeQueue {
    type Output = Canceled;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let count = session.admin.purge_queue(&self.name.topic, &self.name.queue);
        Ok(Canceled::of(count.map_err(failure_of_whole_queue)?, Vec::new()))
    }
}

impl Change for PurgeQueue {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let preview = self
            .name
            .loss_of_jobs(session, |jobs| format!("Cancels {jobs} without dead letters"))?;

        let policy = session.admin.describe_topic(&self.name.topic)?.settings.cleanup.policy;
        Ok(preview.note(if policy == CleanupPolicy::Queue {
            "The topic deletes these records once its other queues have finished them. Groups lose them too."
        } else {
            "Other queues and the groups of the topic still get these records."
        }))
    }
}

input! {
    /// Send a queue's dead letters back to the queue: all of them, or those that meet the given conditions. Each dead
    /// letter is sent back once.
    pub struct RedriveJobs {
        #[command(flatten)]
        #[serde(flatten)]
        pub name: Name,
        /// Send back only these records of the dead-letter topic, as shown by
        /// `consume TOPIC.dead --with partition,offset,headers`.
        #[arg(value_name = "PARTITION:OFFSET")]
        #[serde(default, deserialize_with = "non_empty")]
        letters: Vec<JobPlace>,
        /// Send back only jobs that were dead-lettered at this time or later, as in 2026-01-31T12:00:00Z or -2h.
        #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
        since: Option<Time>,
        /// Send back only jobs that were dead-lettered before this time.
        #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
        until: Option<Time>,
        /// Send back only jobs whose reason contains this text.
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        /// Also send back the jobs of earlier topics that had the same name.
        #[arg(long)]
        #[serde(default)]
        earlier_topics: bool,
    }
}

impl Operation for RedriveJobs {
    type Output = Redriven;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let mut chosen = DeadLetters::default();
        chosen.places =
            self.letters.iter().map(|letter| (letter.partition, letter.offset)).collect();
        chosen.since_ms = self.since.map(|time| time.ms);
        chosen.until_ms = self.until.map(|time| time.ms);
        chosen.reason = self.reason.clone();
        chosen.earlier_topics = self.earlier_topics;
        let redriven = session.admin.redrive(&self.name.topic, &self.name.queue, &chosen);
        Ok(Redriven::of(&redriven.map_err(failure_of_whole_queue)?))
    }

    fn check_complete(
        &self,
        Redriven { redriven, too_large, of_earlier_topics }: &Redriven,
    ) -> Result<()> {
        let has_condition = self.since.is_some() || self.until.is_some() || self.reason.is_some();
        match too_large.first() {
            Some(first) => Err(ErrorKind::Refused.error(
                format!(
                    "dead letters that are too large to be sent back: {}, the first at {first}",
                    too_large.len()
                ),
                "raise the broker's `network.frame_bytes_max`, or read them with `corelog consume` and send their jobs again",
            )),
            None if *redriven == 0 && *of_earlier_topics > 0 => Err(ErrorKind::Refused.error(
                "the dead letters came from an earlier topic of this name",
                "to send them to this topic anyway, add `--earlier-topics`",
            )),
            None if *redriven == 0 && has_condition => Err(ErrorKind::NotFound.error(
                "no dead letter meets the conditions, apart from any that were sent back before",
                "see the dead letters with `corelog consume TOPIC.dead --with partition,offset,headers`",
            )),
            None if *redriven < self.letters.len() as u64 => Err(ErrorKind::NotFound.error(
                "some of these are not dead letters of this queue, or were sent back before",
                "use the offsets of the dead-letter topic, not those of the jobs",
            )),
            None => Ok(()),
        }
    }
}

impl Change for RedriveJobs {
    fn check(&self, session: &Session) -> Result<()> {
        self.name.check_exists(session)
    }

    fn preview(&self, _: &Session) -> Result<Preview> {
        Ok(Preview::default().note(
            "Each chosen dead letter becomes a new job of this queue, unless it was sent back before. \
             It also stays in the dead-letter topic.",
        ))
    }
}

input! {
    /// Delete a queue. Its topic stays, and finished jobs stay finished.
    ///
    /// If the topic has the policy `queue`, a record is then deleted once all remaining queues have finished it.
    pub struct DeleteQueue {
        #[command(flatten)]
        #[serde(flatten)]
        pub name: Name,
    }
}

impl Operation for DeleteQueue {
    type Output = Deleted;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        session.admin.delete_queue(&self.name.topic, &self.name.queue)?;
        Ok(Deleted::of(&self.name.queue))
    }
}

impl Change for DeleteQueue {
    fn preview(&self, session: &Session) -> Result<Preview> {
        self.name.loss_of_jobs(session, |jobs| format!("Deletes the queue with {jobs}"))
    }
}
