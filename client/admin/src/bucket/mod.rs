//! Tiered storage operations. Each one records a request in the metadata, and then polls the status until the
//! controller has done the work. The work therefore continues even if the command is interrupted.

mod attach;
mod status;
mod topics;

use std::thread;
use std::time::{Duration, Instant};

pub use attach::{AttachBucket, DetachBucket};
use corelog::bucket::{
    BucketAction, BucketActivity, BucketIntegrity, BucketOperate, BucketState, BucketStatusReply,
};
pub use status::{Bucket, BucketFigures, RestorePoint, ShowBucket};
pub use topics::{BucketTopic, ListBucketTopics};

use crate::units::{Span, bytes};
use crate::{Change, Consent, ErrorKind, Operation, Preview, Result, Session, input};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

input! {
    /// Take a restore point now, and wait until it is in the bucket. It contains all previously acknowledged records.
    pub struct TakePoint {
        /// Fail if the work has not finished within this time. The work then continues in the background. Default: no
        /// limit.
        #[arg(long, value_name = "TIME")]
        pub wait: Option<Span>,
    }
}

impl Operation for TakePoint {
    type Output = RestorePoint;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let version = session.admin.operate_bucket(BucketOperate::of(BucketAction::Checkpoint))?;

        let wait = Wait { work: "the restore point", version, time_max: self.wait };
        let status = wait_until(session, wait, |status| {
            let is_pending = status.state == BucketState::Owner && status.point_version < version;
            is_pending.then(|| upload_progress(&status.activity.clone().unwrap_or_default()))
        })?;

        let point = RestorePoint::newest(&status).filter(|_| status.point_version >= version);
        point.ok_or_else(|| given_up(&status))
    }
}

impl Change for TakePoint {
    fn preview(&self, _: &Session) -> Result<Preview> {
        Ok(Preview::default())
    }
}

fn upload_progress(activity: &BucketActivity) -> String {
    let progress = match activity.backlog_bytes {
        0 => "taking the restore point".into(),
        backlog => format!("{} are left to upload", bytes(backlog)),
    };
    with_cause(progress, [&activity.upload_failure, &activity.point_failure])
}

input! {
    /// Keep all restore points and objects, for example while a topic is copied back from an old restore point.
    ///
    /// During the hold, the bucket keeps growing and erasures cannot finish.
    pub struct HoldBucket {
        /// Release the hold. Restore points that are too old then expire.
        #[arg(long)]
        #[serde(default)]
        pub release: bool,
    }
}

impl Operation for HoldBucket {
    type Output = Bucket;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        apply(session, if self.release { BucketAction::Release } else { BucketAction::Hold })
    }
}

impl Change for HoldBucket {
    fn preview(&self, _: &Session) -> Result<Preview> {
        Ok(Preview::default())
    }
}

input! {
    /// Read all objects needed by readers and restore points, and repair any damage. This downloads the whole bucket.
    pub struct VerifyBucket {
        /// Search only for the records that are known to be lost, and accept the loss of those that are still
        /// unreadable.
        #[arg(long)]
        #[serde(default)]
        pub accept_loss: bool,
        /// Fail if the work has not finished within this time. The work then continues in the background. Default: no
        /// limit.
        #[arg(long, value_name = "TIME")]
        pub wait: Option<Span>,
    }
}

impl Operation for VerifyBucket {
    type Output = Bucket;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        if self.accept_loss {
            let version =
                session.admin.operate_bucket(BucketOperate::of(BucketAction::AcceptLoss))?;
            return Ok(Bucket::of(&self.await_repair(session, version)?));
        }

        let version = session.admin.operate_bucket(BucketOperate::of(BucketAction::Verify))?;

        let wait = Wait { work: "the verification", version, time_max: self.wait };
        let status = wait_until(session, wait, |status| {
            let is_pending =
                status.state == BucketState::Owner && status.verified_version < version;
            is_pending.then(|| verification_progress(status))
        })?;

        if status.verified_version < version {
            return Err(given_up(&status));
        }
        Ok(Bucket::of(&status))
    }

    fn check_complete(&self, bucket: &Bucket) -> Result<()> {
        if bucket.integrity != BucketIntegrity::Damaged.name() {
            return Ok(());
        }
        let fix = "put the objects back from the bucket's older versions, and verify again; if they are \
                   lost, `corelog cluster status` names the next step, such as --accept-loss";
        Err(ErrorKind::Refused
            .error("objects are missing or corrupt, so no records are evicted from disk", fix))
    }
}

impl VerifyBucket {
    /// Waits until the cluster has acted on the request with this version, and has repaired all that it can.
    fn await_repair(&self, session: &Session, version: u64) -> Result<BucketStatusReply> {
        let wait = Wait { work: "the search for other copies", version, time_max: self.wait };
        let status = wait_until(session, wait, |status| {
            let is_pending =
                status.state == BucketState::Owner && status.integrity == BucketIntegrity::Pending;
            is_pending.then(|| verification_progress(status))
        })?;
        if status.state == BucketState::Owner { Ok(status) } else { Err(given_up(&status)) }
    }

    /// Makes the cluster check again, and returns the remaining loss.
    fn present_loss(&self, session: &Session) -> Result<Option<String>> {
        if session.admin.bucket()?.integrity == BucketIntegrity::Intact {
            return Ok(None);
        }
        let version = session.admin.operate_bucket(BucketOperate::of(BucketAction::Recheck))?;
        let status = self.await_repair(session, version)?;
        Ok((status.integrity == BucketIntegrity::Damaged).then_some(status.finding))
    }
}

const NO_LOSS: &str =
    "no loss is known: `corelog bucket verify` without --accept-loss reads all objects";

fn preview_of_loss(loss: Option<&str>) -> Preview {
    let Some(loss) = loss else {
        return Preview { refusal: Some(NO_LOSS.into()), ..Preview::default() };
    };
    Preview::default().loss(None, "records", format!("This loss is accepted: {loss}.")).note(
        "Readers then get an error that names these offsets, and queues skip those jobs. All other records stay.",
    )
}

impl Change for VerifyBucket {
    fn preview(&self, session: &Session) -> Result<Preview> {
        if !self.accept_loss {
            return Ok(Preview::default());
        }
        Ok(preview_of_loss(self.present_loss(session)?.as_deref()))
    }

    /// With `accept_loss`, checks the current loss first, even if consent was given in advance.
    fn carry_out(&self, session: &Session, consent: Consent) -> Result<Bucket> {
        if !self.accept_loss {
            return self.run(session);
        }
        let loss = self.present_loss(session)?;
        let loss = loss.ok_or_else(|| ErrorKind::Refused.error("nothing was changed", NO_LOSS))?;
        consent.check(|| Ok(preview_of_loss(Some(&loss))))?;

        // Check the loss again, because the prompt may have been open for a long time.
        if session.admin.bucket()?.finding != loss {
            return Err(
                ErrorKind::Refused.error("the loss has changed meanwhile", "repeat the command")
            );
        }
        let mut bucket = self.run(session)?;
        bucket.summary = format!("the loss is accepted: {loss}");
        Ok(bucket)
    }
}

fn verification_progress(status: &BucketStatusReply) -> String {
    let activity = status.activity.clone().unwrap_or_default();
    if status.integrity == BucketIntegrity::Pending {
        let failures =
            [&activity.upload_failure, &activity.point_failure, &activity.inspection_failure];
        return with_cause("the cluster checks and repairs the bucket".into(), failures);
    }

    let progress = match status::inspection_percent(&activity) {
        Some(percent) => format!("{percent} % verified"),
        None => "the verification is about to begin".into(),
    };
    with_cause(progress, [&activity.inspection_failure])
}

/// Appends the first non-empty failure message.
fn with_cause<const N: usize>(progress: String, failures: [&String; N]) -> String {
    match failures.into_iter().find(|failure| !failure.is_empty()) {
        Some(cause) => format!("{progress}; {cause}"),
        None => progress,
    }
}

fn given_up(status: &BucketStatusReply) -> crate::Error {
    let message = format!("the cluster no longer writes to its bucket: {}", status.reason);
    ErrorKind::Refused.error(message, "see `corelog bucket status`")
}

/// Sends a request that needs no further work, and returns the status that reflects it.
fn apply(session: &Session, action: BucketAction) -> Result<Bucket> {
    let version = session.admin.operate_bucket(BucketOperate::of(action))?;

    let time_max = Some(Span { ms: session.timeout.as_millis() as u64 });
    let status = wait_until(session, Wait { work: "the change", version, time_max }, |_| None)?;
    Ok(Bucket::of(&status))
}

/// Work that an operator has requested.
#[derive(Clone, Copy)]
struct Wait {
    work: &'static str,
    /// Version of the metadata that contains the request.
    version: u64,
    time_max: Option<Span>,
}

/// Polls the status until `pending` returns no progress message, and then returns that status. Displays each new
/// progress message.
fn wait_until(
    session: &Session,
    wait: Wait,
    pending: impl Fn(&BucketStatusReply) -> Option<String>,
) -> Result<BucketStatusReply> {
    let started = Instant::now();
    let time_max = wait.time_max.map_or(Duration::MAX, |span| Duration::from_millis(span.ms));
    let time_max = time_max.min(session.time_left());
    let mut shown = String::new();

    loop {
        let status = session.admin.bucket()?;
        // After a reconnect, the response comes from another broker, which may be lagging.
        let progress = match status.version < wait.version {
            true => Some("the answering broker has not received the request yet".into()),
            false => pending(&status),
        };
        let Some(progress) = progress else { return Ok(status) };

        if started.elapsed() >= time_max {
            let message = format!("{} has not finished yet ({progress})", wait.work);
            return Err(ErrorKind::Unreachable
                .error(message, "it continues in the background: see `corelog bucket status`"));
        }
        if progress != shown {
            session.show_progress(&progress);
            shown = progress;
        }
        thread::sleep(POLL_INTERVAL);
    }
}
