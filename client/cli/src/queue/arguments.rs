//! Arguments and help texts of `corelog queue`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use corelog::queue::Receipt;
use corelog_admin::place::time_of;
use corelog_admin::queue::{
    AlterQueue, CancelJobs, DeleteQueue, DescribeQueue, ListQueues, Name, PurgeQueue, RedriveJobs,
    ReleaseJobs, Settings,
};
use corelog_admin::units::span;

use crate::arguments::Produce;
use crate::operation::Guarded;

#[derive(Subcommand, Debug)]
pub enum QueueCommand {
    /// Create a queue, and its topic if necessary. Fails if the queue exists with other settings.
    ///
    /// A new topic keeps each job only until all of the topic's queues have finished that job. An existing topic keeps
    /// its policy.
    Create {
        #[command(flatten)]
        name: Name,
        #[command(flatten)]
        settings: Settings,
        /// Partitions of a new topic. One partition serves any number of workers.
        #[arg(long, default_value_t = 1, value_name = "COUNT")]
        partitions: u32,
        /// Skip the records that are already in the topic.
        #[arg(long)]
        from_end: bool,
        /// Also deliver the jobs that were already finished by a deleted queue of the same name.
        #[arg(long, conflicts_with = "from_end")]
        replay: bool,
    },
    Alter(Guarded<AlterQueue>),
    /// Send the lines of stdin or a file as jobs, to all queues of a topic.
    #[command(long_about = None)]
    Send {
        #[command(flatten)]
        produce: Box<Produce>,
        /// Deliver the jobs after this time, as in 10m. The delay must be shorter than the topic's retention.
        #[arg(long, value_name = "TIME", value_parser = span)]
        delay: Option<Duration>,
        /// Deliver the jobs from this time on, as in 2026-01-31T12:00:00Z.
        #[arg(long, value_name = "TIME", value_parser = time_of)]
        not_before: Option<i64>,
    },
    Work(Work),
    Receive(Receive),
    Ack(Answer),
    List(ListQueues),
    Describe(DescribeQueue),
    /// Show the oldest unfinished jobs of each partition, without leasing them.
    Peek {
        #[command(flatten)]
        name: Name,
        /// Number of jobs to show per partition.
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        count: u32,
    },
    Release(Guarded<ReleaseJobs>),
    Cancel(Guarded<CancelJobs>),
    Purge(Guarded<PurgeQueue>),
    Redrive(Guarded<RedriveJobs>),
    Delete(Guarded<DeleteQueue>),
}

/// Run a program for each job, until Ctrl-C. Creates the queue if necessary.
///
/// The program receives the job's value on stdin. Its environment contains CORELOG_JOB_TOPIC, CORELOG_JOB_PARTITION,
/// CORELOG_JOB_OFFSET, CORELOG_JOB_DELIVERY and CORELOG_JOB_KEY. Exit code 0 accepts the job, and 65 makes it a dead
/// letter. After any other outcome, the job is redelivered. Ctrl-C or SIGTERM lets the running jobs finish.
///
/// If a job is canceled or released, or its lease expires, its program is killed along with any processes that the
/// program has started. The same happens if this command is killed. Processes that a failed job leaves behind are
/// killed too. On Linux, this includes processes that have left the process group, for example through `timeout` or
/// `setsid`, as long as they keep the inherited variable CORELOG_JOB_RUN. A helper process, `job-guard`, does the killing
/// if this command dies.
#[derive(Args, Debug)]
pub struct Work {
    #[command(flatten)]
    pub name: Name,
    /// Number of jobs to run concurrently.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub concurrency: u16,
    /// Time after which a program is killed. Its job then counts as failed.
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
    /// Stop if no job arrives for this long. At least 250ms.
    #[arg(long, default_value = "2s", value_name = "TIME", value_parser = span)]
    pub wait: Duration,
    /// Accept the jobs after printing them, and print no receipts.
    #[arg(long)]
    pub accept: bool,
}

/// Accept, release, reject or renew leased jobs.
#[derive(Args, Debug)]
pub struct Answer {
    #[command(flatten)]
    pub name: Name,
    /// Receipts from `queue receive`.
    #[arg(required = true)]
    pub receipts: Vec<Receipt>,
    /// Redeliver the jobs after the queue's backoff, or after a given delay, as in --release=10m.
    #[arg(long, group = "action", value_name = "TIME", value_parser = span, require_equals = true)]
    pub release: Option<Option<Duration>>,
    /// Dead-letter the jobs.
    #[arg(long, group = "action", value_name = "REASON")]
    pub reject: Option<String>,
    /// Renew the leases for the queue's lease time, or for a given time, as in --renew=10m.
    #[arg(long, group = "action", value_name = "TIME", value_parser = span, require_equals = true)]
    pub renew: Option<Option<Duration>>,
}
