//! Attaches and detaches a bucket. Before attaching, shows which records will be evicted from local disks.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use corelog::bucket::{
    BucketAction, BucketIntegrity, BucketOperate, BucketState, check_bucket_url,
};
use corelog::{Admin, CleanupPolicy, ErrorCode, TopicId, TopicInfo};

use super::{Bucket, Wait, wait_until};
use crate::units::{Span, bytes, counted, millis};
use crate::{Change, ErrorKind, Operation, Preview, Result, Session, input};

const LOCAL_RETENTION_MS_DEFAULT: u64 = 24 * 3_600_000;
/// Maximum number of topics listed in a preview.
const NAMED_TOPICS_MAX: usize = 10;

input! {
    /// Attach a bucket for tiered storage, or change its settings. All records are uploaded, and old ones are then
    /// evicted from local disks.
    ///
    /// Each broker takes the credentials from its own environment, and verifies that it can write, read and delete
    /// objects.
    pub struct AttachBucket {
        /// s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER, or file:///PATH for a directory that all
        /// brokers can access.
        pub url: String,
        /// How long records stay on local disks, unless their topic sets local.retention.ms. Default: unchanged, or 1d.
        #[arg(long, value_name = "TIME")]
        pub local_retention: Option<Span>,
        /// Interval between restore points. Default: unchanged, or 5m.
        #[arg(long, value_name = "TIME")]
        pub point_interval: Option<Span>,
        /// How long restore points are kept. Default: unchanged, or 7d.
        #[arg(long, value_name = "TIME")]
        pub keep_points: Option<Span>,
        /// Claim the bucket even if objects are missing, or if another copy of this cluster owns the bucket. From then
        /// on, the other cluster can only read the bucket.
        #[arg(long)]
        #[serde(default)]
        pub take_over: bool,
        /// Fail if the work has not finished within this time. The work then continues in the background. Default: no
        /// limit.
        #[arg(long, value_name = "TIME")]
        pub wait: Option<Span>,
    }
}

impl AttachBucket {
    fn check_url(&self) -> Result<()> {
        check_bucket_url(&self.url)
            .map_err(|reason| ErrorKind::Input.error("the URL is refused", reason))
    }
}

impl Operation for AttachBucket {
    type Output = Bucket;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        self.check_url()?;
        let version = session.admin.operate_bucket(BucketOperate {
            local_retention_ms: self.local_retention.map(|span| span.ms),
            point_interval_ms: self.point_interval.map(|span| span.ms),
            points_kept_ms: self.keep_points.map(|span| span.ms),
            takes_over: self.take_over,
            ..BucketOperate::attach(&self.url)
        })?;

        let wait = Wait { work: "the claim of the bucket", version, time_max: self.wait };
        let status = wait_until(session, wait, |status| {
            let progress = "each broker tests whether it can write, read and delete there";
            (status.state == BucketState::Attaching).then(|| progress.into())
        })?;
        if status.state != BucketState::Owner {
            let message = format!("{} is not attached: {}", self.url, status.reason);
            return Err(
                ErrorKind::Refused.error(message, "remove the cause, and repeat the command")
            );
        }
        Ok(Bucket::of(&status))
    }
}

impl Change for AttachBucket {
    fn preview(&self, session: &Session) -> Result<Preview> {
        self.check_url()?;
        let status = session.admin.bucket()?;
        let is_owner = status.state == BucketState::Owner;
        if is_owner && status.url != self.url.trim_end_matches('/') {
            let refusal = format!(
                "the cluster has the bucket {}. To move it, run `corelog bucket detach`, copy all \
                 objects to the new place, and attach that",
                status.url
            );
            return Ok(Preview { refusal: Some(refusal), ..Preview::default() });
        }

        let old_ms = if status.generation > 0 {
            status.local_retention_ms
        } else {
            LOCAL_RETENTION_MS_DEFAULT
        };
        let local_ms = self.local_retention.map_or(old_ms, |span| span.ms);
        let mut preview = match is_owner && local_ms >= old_ms {
            true => Preview::default(),
            false => eviction_preview(session, local_ms)?,
        };

        if status.generation > 0
            && self.keep_points.is_some_and(|span| span.ms < status.points_kept_ms)
        {
            let text =
                "The oldest restore points expire, with the deleted records that only they have.";
            preview = preview.loss(None, "restore points", text.into());
        }
        if self.take_over && (!is_owner || status.integrity == BucketIntegrity::Damaged) {
            let text = "If another copy of this cluster writes to the bucket, it stops that, and this \
                        cluster deletes the objects that only that copy needs.";
            preview = preview.loss(None, "objects", text.into());
        }
        if !is_owner {
            preview = preview.note(
                "The bucket gets all records of all topics, and the users' password verifiers.",
            );
        }
        Ok(preview)
    }
}

/// Lists the topics whose old records will be evicted from local disks, largest first.
fn eviction_preview(session: &Session, local_ms: u64) -> Result<Preview> {
    let mut sizes = BTreeMap::<TopicId, u64>::new();
    for space in
        session.ask_each(Admin::topic_space)?.replies.into_iter().flat_map(|(_, spaces)| spaces)
    {
        *sizes.entry(space.topic).or_default() += space.live;
    }

    let mut evicted = Vec::new();
    let mut kept_bytes = 0;
    for topic in session.admin.list_topics()? {
        let Some(&size) = sizes.get(&topic.id) else { continue };
        let info = match session.step(0, |admin| admin.describe_topic(&topic.name)) {
            Err(crate::Error::Cluster(error)) if error.code() == Some(ErrorCode::UnknownTopic) => {
                continue;
            }
            other => other?,
        };
        match local_limits(&info, local_ms) {
            Some(limits) => evicted.push((size, topic.name, limits)),
            None => kept_bytes += size,
        }
    }
    evicted.sort_by_key(|(size, ..)| Reverse(*size));

    let text = format!(
        "Records are evicted from disk after {}, or earlier if space is low. The bucket then has their only copy. \
         This affects all new topics, and {} with {} on all disks.",
        millis(local_ms),
        counted(evicted.len() as u64, "topic"),
        bytes(evicted.iter().map(|(size, ..)| size).sum()),
    );
    let mut preview = Preview::default().loss(evicted.len() as u64, "topics", text);
    for (size, name, limits) in evicted.iter().take(NAMED_TOPICS_MAX) {
        preview = preview.note(format!("  {name}: {} now; the disks keep {limits}", bytes(*size)));
    }
    Ok(preview.note(format!(
        "Compacted topics, queues and topics with remote.storage.enable=false stay on the disks: {}.",
        bytes(kept_bytes)
    )))
}

/// Describes how much of a topic stays on local disks. Returns `None` if the whole topic stays.
fn local_limits(info: &TopicInfo, default_ms: u64) -> Option<String> {
    let config = |name: &str| {
        info.configs.iter().find(|config| config.name == name).map(|config| config.value.as_str())
    };
    let is_internal = corelog_protocol::message::is_state_topic(&info.name);
    let is_disabled = config("remote.storage.enable") == Some("false");
    if is_internal || is_disabled || info.settings.cleanup.policy != CleanupPolicy::Delete {
        return None;
    }

    let age = match config("local.retention.ms") {
        Some("-1") => "any age".into(),
        own => millis(own.and_then(|ms| ms.parse().ok()).unwrap_or(default_ms)),
    };
    Some(match config("local.retention.bytes").and_then(|size| size.parse().ok()) {
        Some(size) => format!("{age}, up to {} of each partition", bytes(size)),
        None => age,
    })
}

input! {
    /// Stop all writes to the bucket: uploads, restore points and deletions.
    ///
    /// Records that were evicted from local disks are not copied back. They are still read from the bucket, so the
    /// bucket must not be deleted.
    pub struct DetachBucket {}
}

impl Operation for DetachBucket {
    type Output = Bucket;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        super::apply(session, BucketAction::Detach)
    }
}

impl Change for DetachBucket {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let status = session.admin.bucket()?;
        if status.state != BucketState::Owner {
            return Ok(Preview::default());
        }

        let text =
            "New records get no restore points, and stay on the disks for their whole retention.";
        let partitions = status
            .activity
            .filter(|activity| activity.lanes_unknown == 0)
            .map_or("some partitions".into(), |activity| {
                counted(activity.evicted_partitions.into(), "partition")
            });
        Ok(Preview::default().loss(None, "restore points", text.into()).note(format!(
            "Do not delete {} afterwards. It has the only copy of old records of {partitions}, and the \
             brokers continue to read them from there.",
            status.url
        )))
    }
}
