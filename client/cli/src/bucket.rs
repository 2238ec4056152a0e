//! `corelog bucket`: attaches the cluster's bucket, shows its state, and requests operations on it.

use clap::Subcommand;
use corelog_admin::bucket::{
    AttachBucket, Bucket, DetachBucket, HoldBucket, ListBucketTopics, ShowBucket, TakePoint,
    VerifyBucket,
};

use crate::failure::{Failure, Result};
use crate::operation::{Guarded, Runner};
use crate::output::{lines, table_of};

#[derive(Subcommand, Debug)]
pub enum BucketCommand {
    Status(ShowBucket),
    Topics(ListBucketTopics),
    Attach(Guarded<AttachBucket>),
    Detach(Guarded<DetachBucket>),
    Checkpoint(Guarded<TakePoint>),
    Hold(Guarded<HoldBucket>),
    Verify(Guarded<VerifyBucket>),
}

pub fn run(runner: Runner<'_>, command: &BucketCommand) -> Result<()> {
    match command {
        BucketCommand::Status(show) => runner.report(show, Failure::from, status_text),
        BucketCommand::Topics(list) => {
            runner.report(list, Failure::from, |topics| table_of("topic bytes", topics))
        }
        BucketCommand::Attach(attach) => runner.change(attach, Failure::from, |bucket| {
            format!("{}; `corelog bucket status` shows the progress of its uploads", bucket.summary)
        }),
        BucketCommand::Detach(detach) => {
            runner.change(detach, Failure::from, |bucket| bucket.summary.clone())
        }
        BucketCommand::Checkpoint(take) => runner.change(take, Failure::from, |point| {
            format!("restore point {} of {} is in the bucket", point.number, point.time)
        }),
        BucketCommand::Hold(hold) => {
            runner.change(hold, Failure::from, |bucket| match bucket.held {
                true => "all restore points are kept until `corelog bucket hold --release`".into(),
                false => "old restore points expire again".into(),
            })
        }
        BucketCommand::Verify(verify) => runner.change(verify, Failure::from, |bucket| {
            let verdict = match (verify.accept_loss, bucket.integrity) {
                (true, _) => Some(bucket.summary.clone()),
                (false, "intact") => Some(
                    "the bucket has every object that readers and the newest restore point need"
                        .into(),
                ),
                (false, _) => None,
            };
            lines(verdict.into_iter().chain(bucket.problems.clone()))
        }),
    }
}

fn status_text(bucket: &Bucket) -> String {
    let facts = bucket.facts().into_iter().map(|(label, value)| format!("  {label:<20}{value}"));
    let problems = bucket.problems.iter().map(|problem| format!("problem: {problem}"));
    lines([bucket.summary.clone()].into_iter().chain(facts).chain(problems))
}
