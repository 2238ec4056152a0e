//! Attaches a bucket: every broker probes it, and then the controller leader claims its next generation.

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::bucket::{BucketChange, BucketRecord, BucketRole, Consent};
use corelog_history::claim::{self, Claim};
use corelog_history::point::{self, PointId};
use corelog_history::probe::Probe;
use corelog_history::{Bucket, Job};
use corelog_protocol::ids::{BrokerId, ClusterId};

use super::{Proposal, Run, recorded_text};

/// How long the controller waits for the other brokers after its own probe, and how often it looks for their markers.
const MARKERS_WAIT: Nanos = Nanos::from_secs(30);
const MARKERS_PAUSE: Nanos = Nanos::from_millis(300);

/// This broker's probe, with the attempt that it belongs to.
#[derive(Debug, Default)]
pub(super) enum OwnProbe {
    #[default]
    None,
    Running(u64, Job<Result<(), BucketError>>),
    Ended(u64, Result<(), BucketError>),
}

/// The controller leader's part in one attempt.
#[derive(Debug)]
pub(super) struct Attachment {
    attempt: u64,
    stage: Stage,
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
    /// The error is the reason for the operator.
    Claiming(Job<Result<Claim, String>>),
    Ended(Proposal),
}

/// A cluster that asks for a bucket.
struct Claimant {
    cluster: ClusterId,
    record: BucketRecord,
    attempt: u64,
    consent: Consent,
    /// The founder if the bucket is empty. The lanes then give up the records that they have evicted before.
    new_founder: ClusterId,
}

impl OwnProbe {
    pub fn advance(&mut self, run: &mut Run<'_, '_>) {
        let BucketRole::Attaching { url, attempt, .. } = &run.record.role else {
            *self = Self::None;
            return;
        };
        // A starting broker replays old metadata, and must not probe for attempts that have ended.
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
        Self { attempt, stage: Stage::Probing }
    }

    pub fn attempt(&self) -> u64 {
        self.attempt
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

    /// `None` while the present stage lasts.
    fn next_stage(
        &mut self,
        run: &mut Run<'_, '_>,
        own_probe: &OwnProbe,
    ) -> Option<Result<Stage, String>> {
        let BucketRole::Attaching { url, consent, .. } = &run.record.role else { return None };
        let (now, attempt, cluster) = (run.now(), self.attempt, run.cx.config.cluster);
        let bucket = run.cx.bucket.at(url);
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
                Ok([]) => {
                    let claimant = Claimant {
                        cluster,
                        record: run.record.clone(),
                        attempt,
                        consent: *consent,
                        new_founder: ClusterId(run.cx.random.next_u64().into()),
                    };
                    Ok(Stage::Claiming(Job::new(async move {
                        let claimed = claimant.claim(&bucket).await;
                        // Markers that stay behind do no harm.
                        _ = probe.remove_markers().await;
                        claimed
                    })))
                }
                _ if now < *deadline => {
                    Ok(Stage::Pausing { until: now + MARKERS_PAUSE, deadline: *deadline })
                }
                Ok([broker, ..]) => Err(format!(
                    "broker {broker} has not shown that it can use it. The broker is down, lacks the credentials, \
                     or has another place under this URL: its log has the cause"
                )),
                Err(error) => Err(error.to_string()),
            },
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
    /// The error is the reason for the operator.
    async fn claim(&self, bucket: &Bucket) -> Result<Claim, String> {
        let newest = claim::newest(bucket).await.map_err(|error| error.to_string())?;
        let points = point::list(bucket).await.map_err(|error| error.to_string())?;
        let claim = self.next_claim(newest, points.last().map(|point| point.id))?;

        match claim.create(bucket).await {
            Ok(true) => Ok(claim),
            Ok(false) => Err("another cluster has claimed it at the same moment".into()),
            Err(error) => Err(error.to_string()),
        }
    }

    fn next_claim(
        &self,
        newest: Option<Claim>,
        newest_point: Option<PointId>,
    ) -> Result<Claim, &'static str> {
        let Self { cluster, record, attempt, consent, new_founder } = self;
        let has_claimed = record.generation > 0;
        let own = Claim {
            generation: record.generation.max(newest.map_or(0, |claim| claim.generation)) + 1,
            owner: *cluster,
            founder: newest.map_or(*new_founder, |claim| claim.founder),
            attempt: *attempt,
        };

        let Some(newest) = newest else {
            return if !has_claimed || *consent == Consent::StartEmpty {
                Ok(own)
            } else {
                Err(LACKS_OBJECTS)
            };
        };
        let last_own_point =
            PointId { generation: record.generation, number: record.points.number };
        // A copy of this cluster has the same id. It shows in a restore point that this cluster has not numbered.
        let is_last_writer = newest.owner == *cluster
            && (newest.founder == record.founder
                || !has_claimed
                || *consent == Consent::StartEmpty)
            && newest_point <= Some(last_own_point);

        if is_last_writer && newest.attempt == *attempt {
            // An earlier controller leader has got this far.
            Ok(newest)
        } else if is_last_writer {
            Ok(own)
        } else if newest.founder != record.founder || !has_claimed {
            Err(IS_FOREIGN)
        } else if *consent == Consent::TakeOver {
            Ok(own)
        } else {
            Err(HAS_SUCCESSOR)
        }
    }
}

const LACKS_OBJECTS: &str = "it has none of the objects that this cluster has stored. Check the URL, or copy the objects there first";
const IS_FOREIGN: &str = "it has the records of another cluster. `corelogd restore` makes a cluster from them. \
     For this cluster, choose an empty bucket or another prefix";
const HAS_SUCCESSOR: &str = "a copy of this cluster, or one that was restored from it, has used it last. \
     `corelogd restore` has its newer records. To go on with this cluster instead, stop that one and use `--take-over`";
