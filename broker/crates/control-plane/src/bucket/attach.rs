//! Attaches a bucket: every broker probes it, and then the controller leader claims its next generation. Before
//! claiming, the leader looks up the objects that the lanes' roots need.

use std::collections::BTreeMap;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::State;
use corelog_controller::bucket::{BucketChange, BucketRecord, BucketRole, Consent};
use corelog_protocol::ids::{BrokerId, ClusterId};
use corelog_remote_log::claim::{self, Claim};
use corelog_remote_log::cut::{CutAddress, RootReport};
use corelog_remote_log::inspection::first_defect;
use corelog_remote_log::point::{self, ListedPoint, PointId};
use corelog_remote_log::probe::Probe;
use corelog_remote_log::{Bucket, Job, LaneFolder, ObjectRef, last_writer};

use super::roots::Roots;
use super::{Proposal, Run, recorded_text};

/// How long the controller waits for the other brokers after its own probe, and how often it checks for their markers.
const MARKERS_WAIT: Nanos = Nanos::from_secs(30);
const MARKERS_PAUSE: Nanos = Nanos::from_millis(300);

/// This broker's probe, together with the attempt that the probe belongs to.
#[derive(Debug, Default)]
pub(super) enum OwnProbe {
    #[default]
    None,
    Running(u64, Job<Result<(), BucketError>>),
    Ended(u64, Result<(), BucketError>),
}

/// The controller leader's state for one attempt.
#[derive(Debug)]
pub(super) struct Attachment {
    attempt: u64,
    stage: Stage,
    roots: Roots,
}

#[derive(Debug)]
enum Stage {
    Probing,
    Pausing {
        until: Monotonic,
        deadline: Monotonic,
    },
    Listing {
        missing: Job<Result<Vec<BrokerId>, BucketError>>,
        deadline: Monotonic,
    },
    AskingForRoots {
        since: Monotonic,
    },
    /// The bucket is being claimed. If the job fails, its error is the reason shown to the operator.
    Claiming(Job<Result<Claim, String>>),
    Ended(Proposal),
}

/// A cluster that wants to claim a bucket.
struct Claimant {
    cluster: ClusterId,
    record: BucketRecord,
    attempt: u64,
    consent: Consent,
    roots: BTreeMap<LaneFolder, ObjectRef>,
    /// The founder id to use if the cluster has never had a bucket.
    new_founder: ClusterId,
}

/// The cluster that last used a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LastWriter {
    /// The bucket has no claim and no restore point.
    None,
    This,
    /// A copy of this cluster, or one that was restored from it.
    Successor,
    Foreign,
    /// The newest claim is lost, and the restore points show no sign of a successor.
    Unknown,
}

impl OwnProbe {
    pub fn advance(&mut self, run: &mut Run<'_, '_>) {
        let BucketRole::Attaching { url, attempt, .. } = &run.record.role else {
            *self = Self::None;
            return;
        };
        // A broker replays old metadata at startup, and must not probe for attempts that have ended.
        if !run.cx.is_view_caught_up() {
            return;
        }

        if !matches!(self, Self::Running(own, _) | Self::Ended(own, _) if own == attempt) {
            let probe = Probe::new(run.cx.bucket.at(url), run.cx.config.cluster, *attempt);
            let job = Job::new(probe.run(run.cx.config.broker, run.cx.random.next_u64()));
            *self = Self::Running(*attempt, job);
        }
        if let Self::Running(_, job) = self
            && let Some(result) = job.poll()
        {
            if let Err(error) = &result {
                tracing::error!(%url, "this broker cannot use the bucket: {error}");
            }
            *self = Self::Ended(*attempt, result);
        }
    }
}

impl Attachment {
    pub fn new(attempt: u64) -> Self {
        Self { attempt, stage: Stage::Probing, roots: Roots::default() }
    }

    pub fn attempt(&self) -> u64 {
        self.attempt
    }

    pub fn on_root(&mut self, address: &CutAddress, report: RootReport) {
        self.roots.on_answer(address, report);
    }

    pub fn advance(&mut self, run: &mut Run<'_, '_>, own_probe: &OwnProbe) {
        while let Some(next) = self.next_stage(run, own_probe) {
            self.stage = next.unwrap_or_else(|reason| {
                tracing::error!("the bucket was not attached: {reason}");
                let (attempt, reason) = (self.attempt, recorded_text(&reason));
                Stage::Ended(Proposal::new(BucketChange::AttachFailed { attempt, reason }))
            });
        }
    }

    /// Returns `None` while the current stage continues.
    fn next_stage(
        &mut self,
        run: &mut Run<'_, '_>,
        own_probe: &OwnProbe,
    ) -> Option<Result<Stage, String>> {
        let BucketRole::Attaching { url, consent, .. } = &run.record.role else { return None };
        let (now, attempt, cluster) = (run.now(), self.attempt, run.cx.config.cluster);
        let bucket = run.cx.bucket.at(url).without(&run.record.inspections.accepted);
        let probe = Probe::new(bucket.clone(), cluster, attempt);

        Some(match &mut self.stage {
            Stage::Probing => match own_probe {
                OwnProbe::Ended(_, Ok(())) => {
                    Ok(Stage::Pausing { until: now, deadline: now + MARKERS_WAIT })
                }
                OwnProbe::Ended(_, Err(error)) => {
                    Err(format!("broker {} cannot use it: {error}", run.cx.config.broker))
                }
                OwnProbe::None | OwnProbe::Running(..) => return None,
            },
            Stage::Pausing { until, .. } if now < *until => return None,
            Stage::Pausing { deadline, .. } => {
                let brokers = run.state.brokers().map(|broker| broker.id);
                let brokers = brokers.filter(|broker| !run.state.is_removed(*broker)).collect();
                let missing = Job::new(async move { probe.missing(brokers).await });
                Ok(Stage::Listing { missing, deadline: *deadline })
            }
            Stage::Listing { missing, deadline } => match missing.poll()?.as_deref() {
                Ok([]) => Ok(Stage::AskingForRoots { since: now }),
                _ if now < *deadline => {
                    Ok(Stage::Pausing { until: now + MARKERS_PAUSE, deadline: *deadline })
                }
                Ok([broker, ..]) => Err(format!(
                    "broker {broker} has not shown that it can use it. The broker is down, lacks the credentials, \
                     or has another place under this URL: its log has the cause"
                )),
                Err(error) => Err(error.to_string()),
            },
            Stage::AskingForRoots { since }
                if run.record.generation > 0
                    && let Some(lane) = self.roots.silent_lane(run, *since) =>
            {
                self.roots.ask(run, true);
                if now < *since + MARKERS_WAIT {
                    return None;
                }
                Err(format!("lane {lane} has no leader, so its objects cannot be checked"))
            }
            Stage::AskingForRoots { since } => {
                let claimant = Claimant {
                    cluster,
                    record: run.record.clone(),
                    attempt,
                    consent: *consent,
                    roots: self.roots.since(*since),
                    new_founder: ClusterId(run.cx.random.next_u64().into()),
                };
                Ok(Stage::Claiming(Job::new(async move {
                    let claimed = claimant.claim(&bucket).await;
                    // Leftover markers do no harm.
                    _ = probe.remove_markers().await;
                    claimed
                })))
            }
            Stage::Claiming(job) => job.poll()?.map(|Claim { generation, founder, .. }| {
                tracing::info!(%url, generation, "claimed the bucket");
                let time = run.cx.now.wall;
                Stage::Ended(Proposal::new(BucketChange::Attached {
                    attempt,
                    generation,
                    founder,
                    time,
                }))
            }),
            Stage::Ended(proposal) => {
                proposal.repeat(run);
                return None;
            }
        })
    }
}

impl Claimant {
    /// Claims the bucket. The error is the reason shown to the operator.
    async fn claim(&self, bucket: &Bucket) -> Result<Claim, String> {
        let (writer, claim) = self.next_claim(bucket).await.map_err(|error| error.to_string())?;
        let takes_over = self.consent == Consent::TakeOver;
        match writer {
            LastWriter::Foreign => return Err(IS_FOREIGN.into()),
            LastWriter::Successor if !takes_over => return Err(HAS_SUCCESSOR.into()),
            LastWriter::Unknown if !takes_over => return Err(LACKS_CLAIM.into()),
            LastWriter::None if self.record.generation > 0 && !takes_over => {
                return Err(IS_EMPTY.into());
            }
            _ => {}
        }

        // Do not take the bucket away from a successor if the bucket lacks objects that this cluster needs.
        if (writer == LastWriter::Successor || !takes_over)
            && let Some(defect) =
                first_defect(bucket, &self.roots).await.map_err(|error| error.to_string())?
        {
            let advice = if takes_over { SWEPT_BY_SUCCESSOR } else { COPY_THE_REST };
            return Err(format!(
                "it lacks objects that this cluster needs: {}. {advice}",
                defect.error
            ));
        }

        match claim.create(bucket).await {
            Ok(true) => Ok(claim),
            Ok(false) => Err("another cluster has claimed it at the same moment".into()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn next_claim(&self, bucket: &Bucket) -> Result<(LastWriter, Claim), BucketError> {
        let Self { cluster, record, attempt, .. } = self;
        let points = point::list(bucket).await?;
        let newest_point = points.last().map(|point| point.id);
        let generation =
            claim::newest_generation(bucket).await?.max(newest_point.map_or(0, |id| id.generation));
        let newest = if generation > 0 { claim::find(bucket, generation).await? } else { None };

        let has_claimed = record.generation > 0;
        let founder = match newest {
            Some(claim) => Some(claim.founder),
            None => founder_in_points(bucket, &points).await?,
        };
        let is_related = has_claimed && founder.is_none_or(|founder| founder == record.founder);
        // A copy of this cluster has the same cluster id. The copy can be detected by its restore points, which have
        // numbers that this cluster has not assigned yet.
        let has_later_point = newest_point
            > Some(PointId { generation: record.generation, number: record.points.number });

        let in_objects = last_writer(bucket, self.roots.keys().copied()).await?;
        let writer = match newest {
            _ if generation == 0 => LastWriter::None,
            _ if in_objects > generation.max(record.generation) => LastWriter::Unknown,
            Some(claim)
                if claim.owner == *cluster && (is_related || !has_claimed) && !has_later_point =>
            {
                LastWriter::This
            }
            _ if !is_related => LastWriter::Foreign,
            _ if has_later_point => LastWriter::Successor,
            Some(claim) if claim.generation >= record.generation => LastWriter::Successor,
            _ => LastWriter::Unknown,
        };

        let own = Claim {
            generation: record.generation.max(generation).max(in_objects).saturating_add(1),
            owner: *cluster,
            founder: if has_claimed { record.founder } else { founder.unwrap_or(self.new_founder) },
            attempt: *attempt,
        };
        // An earlier controller leader may already have stored this attempt's claim.
        let stored = newest.filter(|claim| writer == LastWriter::This && claim.attempt == *attempt);
        Ok((writer, stored.unwrap_or(own)))
    }
}

/// The founder, according to the metadata in the newest readable restore point.
async fn founder_in_points(
    bucket: &Bucket,
    points: &[ListedPoint],
) -> Result<Option<ClusterId>, BucketError> {
    for listed in points.iter().rev() {
        if let Some(point) = point::find(bucket, listed.id).await?
            && let Ok(metadata) = State::from_image(&point.metadata)
        {
            return Ok(metadata.bucket().map(|record| record.founder));
        }
    }
    Ok(None)
}

const IS_EMPTY: &str = "it has no claim and no restore point of this cluster. Check the URL, or copy the objects there first. \
     If they are lost, `--take-over` goes on with the records that are left";
const LACKS_CLAIM: &str = "its newest claim is missing or damaged. Copy all objects there first. \
     If the claim is lost, make sure that no other cluster uses the bucket, and use `--take-over`";
const COPY_THE_REST: &str = "Copy all objects there first. If they are lost, `--take-over` goes on with the records that are left";
const SWEPT_BY_SUCCESSOR: &str = "Another cluster has used it since, and keeps it. Go on with that cluster, or with `corelogd restore`. \
     To go on with this one, copy the folder `lanes` to a new place, and attach that with `--take-over`";
const IS_FOREIGN: &str = "it has the records of another cluster. `corelogd restore` makes a cluster from them. \
     For this cluster, choose an empty bucket or another prefix";
const HAS_SUCCESSOR: &str = "a copy of this cluster, or one that was restored from it, has used it last. \
     `corelogd restore` has its newer records. To go on with this cluster instead, stop that one and use `--take-over`";
