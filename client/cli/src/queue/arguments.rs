//! Arguments and help texts of `corelog queue`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use corelog::queue::{DeadLetters, QueueConfig, QueueSettings, Receipt};
use corelog_admin::units::{Bytes, JobPlace, job_place, span};

use crate::arguments::Produce;
use corelog_admin::place::time_of;

#[derive(Subcommand, Debug)]
pub enum QueueCommand {
    /// Create a queue, and its topic if necessary. Fails if the queue exists with other settings.
    ///
    /// A new topic keeps each job until all its queues have finished it, and no longer. An existing topic keeps its policy.
    Create {
        #[command(flatten)]
        name: Name,
        #[command(flatten)]
        settings: Settings,
        /// Partitions of a new topic. One partition serves any number of workers.
        #[arg(long, default_value_t = 1, value_name = "COUNT")]
        partitions: u32,
        /// Skip the records that the topic has already.
        #[arg(long)]
        from_end: bool,
        /// Also deliver the jobs that a deleted queue of this name has finished.
        #[arg(long, conflicts_with = "from_end")]
        replay: bool,
    },
    /// Change the settings of a queue.
    Alter {
        #[command(flatten)]
        name: Name,
        #[command(flatten)]
        settings: Settings,
    },
    /// Send the lines of stdin or a file as jobs, to all queues of a topic.
    #[command(long_about = None)]
    Send {
        #[command(flatten)]
        produce: Box<Produce>,
        /// Deliver the jobs after this time, as in 10m.
        #[arg(long, value_name = "TIME", value_parser = span)]
        delay: Option<Duration>,
        /// Deliver the jobs from this time on, as in 2026-01-31T12:00:00Z.
        #[arg(long, value_name = "TIME", value_parser = time_of)]
        not_before: Option<i64>,
    },
    Work(Work),
    Receive(Receive),
    Ack(Answer),
    /// List the queues of a topic.
    List {
        /// Name of the topic.
        topic: String,
    },
    /// Show the settings of a queue, and its jobs by state.
    Describe(Name),
    /// Show the oldest unfinished jobs of each partition, without leasing them.
    Peek {
        #[command(flatten)]
        name: Name,
        /// Jobs per partition.
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        count: u32,
    },
    /// Deliver leased or retrying jobs again at once. A delivery that this ends does not count.
    Release {
        #[command(flatten)]
        name: Name,
        /// The jobs, as `queue peek` shows them.
        #[arg(value_name = "PARTITION:OFFSET", value_parser = job_place, required_unless_present = "all")]
        jobs: Vec<JobPlace>,
        /// Release all leased and retrying jobs. Those that still run will run twice.
        #[arg(long, conflicts_with = "jobs")]
        all: bool,
    },
    /// Finish jobs without a further delivery, and without dead letters. `queue work` kills the program of a running one.
    Cancel {
        #[command(flatten)]
        name: Name,
        /// The jobs, as `queue peek` shows them.
        #[arg(value_name = "PARTITION:OFFSET", value_parser = job_place, required = true)]
        jobs: Vec<JobPlace>,
    },
    /// Cancel all unfinished jobs. Other queues of the topic keep theirs.
    Purge {
        #[command(flatten)]
        name: Name,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    Redrive(Redrive),
    /// Delete a queue. Its topic stays, and finished jobs stay finished.
    ///
    /// Under the policy queue, its unfinished jobs go if the topic has other queues, and these have finished them.
    Delete {
        #[command(flatten)]
        name: Name,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct Name {
    /// Topic with the jobs.
    pub topic: String,
    /// Name of the queue. Each queue of a topic gets every job.
    #[arg(long, default_value = "default", value_name = "NAME")]
    pub queue: String,
}

/// Send the dead letters of a queue back to it: all, or those that meet the given conditions. Each is sent back once.
#[derive(Args, Debug)]
pub struct Redrive {
    #[command(flatten)]
    pub name: Name,
    /// Only these records of the dead-letter topic, as `consume TOPIC.dead --with partition,offset,headers` shows them.
    #[arg(value_name = "PARTITION:OFFSET", value_parser = job_place)]
    letters: Vec<JobPlace>,
    /// Only jobs that were given up at this time or later, as in 2026-01-31T12:00:00Z or -2h.
    #[arg(long, value_name = "TIME", value_parser = time_of, allow_hyphen_values = true)]
    since: Option<i64>,
    /// Only jobs that were given up before this time.
    #[arg(long, value_name = "TIME", value_parser = time_of, allow_hyphen_values = true)]
    until: Option<i64>,
    /// Only jobs whose reason contains this text.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

impl Redrive {
    pub fn chosen(&self) -> DeadLetters {
        DeadLetters {
            places: self.letters.iter().map(|letter| (letter.partition, letter.offset)).collect(),
            since_ms: self.since,
            until_ms: self.until,
            reason: self.reason.clone(),
        }
    }
}

/// Run a program for each job, until Ctrl-C. Creates the queue if necessary.
///
/// The program gets the job's value on stdin, and the variables CORELOG_JOB_TOPIC, CORELOG_JOB_PARTITION,
/// CORELOG_JOB_OFFSET, CORELOG_JOB_DELIVERY and CORELOG_JOB_KEY. Exit code 0 accepts the job, and 65 makes it a dead
/// letter. After any other end the job is delivered again. Ctrl-C or SIGTERM lets the running jobs finish.
///
/// A program is killed if its job is canceled or released, if its lease expires, or, on Linux, if this command is killed.
#[derive(Args, Debug)]
pub struct Work {
    #[command(flatten)]
    pub name: Name,
    /// Jobs that run at a time.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub concurrency: u16,
    /// Time after which a program is killed, which counts as a failure of its job.
    #[arg(long, default_value = "1h", value_name = "TIME", value_parser = span)]
    pub processing_max: Duration,
    /// The program and its arguments.
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}

/// Lease jobs, and print the receipt and the value of each. Creates the queue if necessary.
#[derive(Args, Debug)]
pub struct Receive {
    #[command(flatten)]
    pub name: Name,
    /// Stop after this many jobs.
    #[arg(long, default_value_t = 1)]
    pub count: usize,
    /// Stop after this time without a job, at least 250ms.
    #[arg(long, default_value = "2s", value_name = "TIME", value_parser = span)]
    pub wait: Duration,
    /// Accept the jobs after printing them, and print no receipts.
    #[arg(long)]
    pub accept: bool,
}

/// Accept leased jobs, or give another answer.
#[derive(Args, Debug)]
pub struct Answer {
    #[command(flatten)]
    pub name: Name,
    /// Receipts from `queue receive`.
    #[arg(required = true)]
    pub receipts: Vec<Receipt>,
    /// Deliver the jobs again: after the queue's backoff, or as in --release=10m.
    #[arg(long, group = "action", value_name = "TIME", value_parser = span, require_equals = true)]
    pub release: Option<Option<Duration>>,
    /// Make the jobs dead letters.
    #[arg(long, group = "action", value_name = "REASON")]
    pub reject: Option<String>,
    /// Keep the leases: for the queue's lease time, or as in --renew=10m.
    #[arg(long, group = "action", value_name = "TIME", value_parser = span, require_equals = true)]
    pub renew: Option<Option<Duration>>,
}

#[derive(Args, Debug)]
pub struct Settings {
    /// Time for which a worker may be silent before it loses its jobs. Default 30s.
    #[arg(long, value_name = "TIME", value_parser = millis)]
    lease: Option<u32>,
    /// Failed deliveries after which a job is rejected. Default 5; 0 is no limit.
    #[arg(long, value_name = "COUNT")]
    deliveries_max: Option<u32>,
    /// Jobs of a partition that may be leased at a time. Default 2000.
    #[arg(long, value_name = "COUNT")]
    leases_max: Option<u32>,
    /// Delay after a job's first release; it doubles with each delivery. Default 1s.
    #[arg(long, value_name = "TIME", value_parser = millis)]
    backoff: Option<u32>,
    /// Upper bound of the backoff. Default 1m.
    #[arg(long, value_name = "TIME", value_parser = millis)]
    backoff_max: Option<u32>,
    /// Delay of jobs that are sent without one.
    #[arg(long, value_name = "TIME", value_parser = millis)]
    delay: Option<u32>,
    /// Deliver the jobs of a key one after the other.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, value_name = "BOOL")]
    order_by_key: Option<bool>,
    /// Topic for rejected jobs, not compacted. Default TOPIC.dead; "" is none.
    #[arg(long, value_name = "TOPIC")]
    dead_letter_topic: Option<String>,
    /// Memory for the next jobs of each partition. Default 32MiB.
    #[arg(long, value_name = "SIZE")]
    window: Option<Bytes>,
}

impl Name {
    pub fn config(&self) -> QueueConfig {
        QueueConfig::named(&self.topic, &self.queue)
    }
}

impl Settings {
    pub fn applied_to(self, old: QueueSettings) -> QueueSettings {
        let backoff_ms = self.backoff.unwrap_or(old.backoff_ms);
        QueueSettings {
            lease_ms: self.lease.unwrap_or(old.lease_ms),
            deliveries_max: self.deliveries_max.unwrap_or(old.deliveries_max),
            leases_max: self.leases_max.unwrap_or(old.leases_max),
            backoff_ms,
            backoff_ms_max: self.backoff_max.unwrap_or(old.backoff_ms_max.max(backoff_ms)),
            delay_ms: self.delay.unwrap_or(old.delay_ms),
            order_by_key: self.order_by_key.unwrap_or(old.order_by_key),
            dead_letter_topic: self.dead_letter_topic.unwrap_or(old.dead_letter_topic),
            window_bytes: self
                .window
                .map_or(old.window_bytes, |it| it.bytes.try_into().unwrap_or(u32::MAX)),
        }
    }
}

fn millis(text: &str) -> Result<u32, String> {
    span(text)?.as_millis().try_into().map_err(|_| "use at most 49 days".into())
}
