//! `corelog topic delete --erase` and `corelog cluster erase`: removes the data of deleted topics from all files.

use std::collections::BTreeSet;
use std::time::Duration;

use corelog::bucket::BucketState;
use corelog::cluster::Operation;
use corelog::queue::default_dead_letter_topic;
use corelog::{BrokerId, LaneId};
use corelog_admin::cluster::previews::erasure;
use corelog_admin::topic::{DeleteTopic, DeletionTarget};
use corelog_admin::units::{self, millis};
use corelog_admin::{Change, Preview, Session};
use serde_json::json;

use super::erased_copies::{Origin, copies_in, require_no_copies};
use super::{Cluster, brokers_text, listed};
use crate::arguments::OperationOptions;
use crate::failure::{Exit, Failure, Result, of_topic};
use crate::operation::{Guarded, Runner, Yes, print_preview};

/// Maximum time that an erasure may go without progress. At any sensible rate, the largest segment is rewritten within
/// this time.
const PATIENCE: Duration = Duration::from_secs(600);
const CONTINUE: &str = "the erasure continues automatically once all replicas are running and no cleaner is \
    paused; `corelog cluster status --all` shows it";

/// Purges a live or deleted topic, and erases its lanes.
pub fn delete(
    Runner { context, output }: Runner<'_>,
    options: &Guarded<DeleteTopic>,
) -> Result<()> {
    let topic = &options.topic;
    let delete = DeleteTopic { topic: topic.clone(), purge: true, id: options.id };
    let session = context.session()?;
    let admin = &session.admin;
    let mut cluster = Cluster { output, admin };
    let failure = |error| Failure::of_operation(error, of_topic(topic));

    let target =
        delete.target(&session).map_err(failure).map_err(|failure| match failure.exit {
            Exit::NotFound => {
                failure.fix("if it is already purged, erase its bytes with `corelog cluster erase`")
            }
            _ => failure,
        })?;
    let own_letters = default_dead_letter_topic(topic);
    let mut letter_topics = BTreeSet::from([own_letters.clone()]);
    let (id, mut lanes): (_, Vec<LaneId>) = match target {
        DeletionTarget::Live(info) => {
            for queue in admin.list_queues(topic)? {
                letter_topics.insert(admin.queue_settings(topic, &queue)?.dead_letter_topic);
            }
            let lanes = info.places.iter().map(|place| place.lane);
            (info.id, lanes.chain(admin.other_lanes(topic)?).collect())
        }
        // A deleted topic cannot be described. Erasing a lane that never had the topic does no harm.
        DeletionTarget::Deleted(deleted) => {
            (deleted.id, admin.cluster()?.lanes.iter().map(|lane| lane.lane).collect())
        }
    };

    // A deleted topic cannot be searched, and trimmed dead letters may still be in the files of `TOPIC.dead`.
    let deleted = admin.list_deleted_topics()?.into_iter().map(|deleted| deleted.name);
    let live = admin.describe_topic(&own_letters).map(|info| info.name);
    if let Some(name) = deleted.chain(live).find(|name| letter_topics.contains(name)) {
        return Err(copies_in(&name));
    }
    let is_erased = |origin: &Origin<'_>| origin.id.map_or(origin.name == topic, |of| of == id);
    require_no_copies(&session, &letter_topics, is_erased)?;
    lanes.sort();
    lanes.dedup();

    let numbers: Vec<String> = lanes.iter().map(LaneId::to_string).collect();
    let erase = Operation::Erase { lanes: lanes.clone() };
    // Check the erase permission before deleting the topic, so that a user without that permission sees the error while
    // the topic still exists.
    cluster.admin.check(&erase)?;

    let preview = || Ok(erasure(delete.preview(&session)?, &admin.cluster()?, &lanes));
    if options.dry_run {
        return print_preview(cluster.output, preview().map_err(failure)?);
    }
    options.yes.consent().check(preview).map_err(failure)?;

    let result = corelog_admin::Operation::run(&delete, &session);
    session.take_warnings().into_iter().for_each(|warning| cluster.output.warn(warning));
    result.map_err(failure)?;
    cluster.output.progress().say(format!(
        "purged topic {topic}; if this command is interrupted, run `corelog cluster erase \
         --lanes {}`",
        numbers.join(",")
    ));

    // The queues may have written dead letters until the purge.
    let done = format!("erased topic {topic} from all replicas");
    cluster
        .erase(&erase, PATIENCE, &done, || require_no_copies(&session, &letter_topics, is_erased))
}

impl Cluster<'_> {
    /// Erases purged topics from these lanes. If no lane is named, first purges all deleted topics, and then erases all
    /// lanes.
    pub fn erase_lanes(
        &mut self,
        session: &Session,
        mut lanes: Vec<LaneId>,
        how: &OperationOptions,
        yes: Yes,
    ) -> Result<()> {
        lanes.sort();
        lanes.dedup();
        let done = match lanes.is_empty() {
            true => "erased all deleted topics from all replicas".into(),
            false => format!("erased all purged topics from {}", listed("lane", &lanes)),
        };
        let status = self.admin.cluster()?;
        let deleted = self.admin.list_deleted_topics()?;
        let names = units::listed("topic", deleted.iter().map(|topic| &topic.name));
        let mut preview = Preview::default();
        let mut purged = Vec::new();
        if !deleted.is_empty() && lanes.is_empty() {
            let loss =
                format!("Purges the deleted {names}, which can then no longer be undeleted.");
            preview = preview.loss(deleted.len() as u64, "topics", loss);
            purged.extend(deleted.iter().map(|topic| topic.id));
        } else if !deleted.is_empty() {
            self.output.warn(format!("the grace period of the deleted {names} continues: leave out --lanes to erase those too"));
        }
        if lanes.is_empty() {
            let live = self.admin.list_topics()?;
            let ids: BTreeSet<_> = live.iter().map(|topic| topic.id).collect();
            let names: BTreeSet<_> = live.iter().map(|topic| topic.name.as_str()).collect();
            require_no_copies(session, &BTreeSet::new(), |origin| {
                origin.id.map_or(!names.contains(origin.name), |id| !ids.contains(&id))
            })?;
        }
        let preview = erasure(preview, &status, &lanes);

        // Lanes that are already being erased keep their progress when the erasure is requested again.
        let erase = Operation::Erase { lanes };
        self.admin.check(&erase)?;
        if how.dry_run {
            return print_preview(self.output, preview);
        }
        yes.consent().check(|| Ok(preview))?;
        self.admin.purge_deleted_topics(&purged)?;

        if how.no_wait {
            self.operate(&erase, how)?;
            return self.require_erasable_bucket();
        }
        self.erase(&erase, how.patience, &done, || Ok(()))
    }

    /// Requests the erasure, and waits until all replicas are done. Succeeds only if no copy is left that the cluster
    /// or `last_check` knows of.
    fn erase(
        &mut self,
        erase: &Operation,
        patience: Duration,
        done: &str,
        last_check: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        // A user who may not see the bucket can still run the erasure.
        let bucket = self.admin.bucket().ok().filter(|bucket| bucket.state == BucketState::Owner);
        let fix = match bucket {
            None => CONTINUE.to_owned(),
            Some(bucket) => {
                let wait = format!(
                    "the bucket keeps the bytes until its current restore points have expired, in {} without a hold",
                    millis(bucket.points_kept_ms)
                );
                self.output.progress().say(wait.clone());
                format!("{wait}; {CONTINUE}")
            }
        };
        let status = self.carry_out(erase, patience).map_err(|failure| failure.fix(fix))?;

        let down: Vec<BrokerId> =
            status.brokers.iter().filter(|it| it.is_alive != Some(true)).map(|it| it.id).collect();
        if !down.is_empty() {
            let problem = format!(
                "not running, and may still have files of former replicas: {}",
                brokers_text(&down)
            );
            return Err(Failure::new(Exit::Refused, problem)
                .fix("a broker deletes such files at its next start"));
        }

        // The cluster may have lost its bucket during the wait.
        self.require_erasable_bucket()?;
        last_check()?;
        self.output.result(&json!({ "done": true, "version": status.version }), |_| done.into())
    }

    /// Fails if the cluster can only read its bucket, because an erasure then leaves the records there.
    fn require_erasable_bucket(&self) -> Result<()> {
        match self.admin.bucket() {
            Ok(bucket) if bucket.state == BucketState::ReadOnly && bucket.generation > 0 => {
                let problem = format!(
                    "the bucket {} is not erased, because this cluster only reads it",
                    bucket.url
                );
                Err(Failure::new(Exit::Refused, problem).fix(
                    "erase the records in the cluster that owns the bucket, or attach it again and run `corelog cluster erase`",
                ))
            }
            _ => Ok(()),
        }
    }
}
