//! Takes restore points, one at a time. `corelog_remote_log::cut` has the rule that keeps transactions atomic.
//!
//! ```text
//! Waiting ─ Checking the claim ─ Cutting all lanes ─ Numbering ─ Storing the restore point ─ Recording ─ Waiting
//! ```
//! The restore point's number is committed after the cut, so the metadata at the time of that commit includes every
//! topic that has records in the cut.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_controller::State;
use corelog_controller::bucket::{BucketChange, StoredPoint, Successor};
use corelog_protocol::backoff::Backoff;
use corelog_protocol::ids::LaneId;
use corelog_remote_log::Job;
use corelog_remote_log::claim::Standing;
use corelog_remote_log::cut::{CutAddress, CutMessage, CutStep};
use corelog_remote_log::point::{LanePoint, PointId, RestorePoint};

use super::findings::CONFIRMATION_TIME;
use super::retry::Retry;
use super::{Proposal, Run};

/// Interval at which a step is resent.
const REPEAT: Nanos = Nanos::from_millis(100);
/// Timeout for an ordinary step, and for the last step, in which a shard's lanes upload one after the other.
const STEP_TIME_MAX: Nanos = Nanos::from_secs(30);
const STORE_TIME_MAX: Nanos = Nanos::from_secs(300);
/// Timeout for the first step, during which a lane may have to finish repacking a whole catalog.
const PREPARE_TIME_MAX: Nanos = Nanos::from_secs(120);
/// Backoff after a failed attempt. The lanes do their housekeeping only between attempts.
const BACKOFF: Backoff = Backoff { first: Nanos::from_millis(250), longest: Nanos::from_secs(16) };

pub const CLAIM_MISSING: &str = "the claim of this cluster is missing or damaged, and so is its newest \
    restore point: the bucket was emptied, replaced or set back";

#[derive(Debug, Default)]
pub(super) struct Points {
    stage: Stage,
    retry: Retry,
    /// Whether this leader has confirmed that the cluster still owns the bucket. A new leader always checks, so if a
    /// cluster is started from outdated data directories, this is detected at startup.
    is_checked: bool,
    claim: ClaimState,
}

/// The state of the cluster's claim at the last check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ClaimState {
    #[default]
    Unknown,
    Present,
    /// The claim was lost and has been rewritten. Whatever destroyed it may have destroyed other objects too, so an
    /// inspection has to follow.
    Rewritten,
    MissingSince(Monotonic),
    /// The claim has been missing for so long that the cause cannot be a transient error.
    Lost,
}

/// The result of checking the claims and restore points.
#[derive(Clone, Copy, Debug)]
struct Look {
    standing: Standing,
    newest_point: Option<PointId>,
    has_rewritten: bool,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Waiting,
    Checking(Job<Result<Look, BucketError>>),
    Cutting(Cut),
    Numbering {
        cut: Cut,
        number: u64,
        proposal: Proposal,
    },
    Storing(StoredPoint, Job<Result<bool, BucketError>>),
    Recording(u64, Proposal),
}

/// The steps of one attempt, across all lanes.
#[derive(Debug, Default)]
struct Cut {
    attempt: u64,
    lanes: Vec<LaneId>,
    /// The current step, or `None` when all lanes have stored their part.
    step: Option<CutStep>,
    /// The lanes that have not completed the step.
    pending: BTreeSet<LaneId>,
    stored: BTreeMap<LaneId, LanePoint>,
    /// A lane that has abandoned the attempt.
    void: Option<LaneId>,
    send_at: Monotonic,
    deadline: Monotonic,
    /// The time and the metadata, both recorded before any lane took its cut.
    time: Wall,
    metadata: State,
}

impl Points {
    pub fn failure(&self) -> Option<&str> {
        self.retry.failure()
    }

    /// Returns the claim's state. [`ClaimState::Rewritten`] is returned only once, and then counts as present.
    pub fn take_claim_state(&mut self) -> ClaimState {
        let state = self.claim;
        if state == ClaimState::Rewritten {
            self.claim = ClaimState::Present;
        }
        state
    }

    /// Called when other work has found the claim missing. The next check then runs without waiting for a restore
    /// point.
    pub fn doubt_claim(&mut self) {
        self.is_checked = false;
        // Abandon the attempt, because a lane that cannot find the claim would keep the `Prepare` step waiting for
        // minutes.
        if matches!(&self.stage, Stage::Cutting(cut) if cut.step == Some(CutStep::Prepare)) {
            self.stage = Stage::Waiting;
        }
    }

    pub fn on_answer(&mut self, address: &CutAddress, message: CutMessage) {
        if let Stage::Cutting(cut) = &mut self.stage
            && cut.attempt == address.attempt
        {
            cut.on_answer(address.lane, message);
        }
    }

    pub fn advance(&mut self, run: &mut Run<'_, '_>) {
        while let Some(next) = self.next_stage(run) {
            self.stage = next.unwrap_or_else(|reason| {
                self.on_failed(run.now(), reason);
                Stage::Waiting
            });
        }
    }

    fn on_failed(&mut self, now: Monotonic, reason: String) {
        // Warn only once the backoff has reached its maximum. Single attempts fail in normal operation, for example
        // when a leader changes.
        if self.retry.pause() == BACKOFF.longest && self.failure() != Some(reason.as_str()) {
            tracing::warn!("no restore point can be taken: {reason}");
        }
        self.retry.on_failed(now, BACKOFF, reason);
    }

    /// Returns `None` while the current stage continues.
    fn next_stage(&mut self, run: &mut Run<'_, '_>) -> Option<Result<Stage, String>> {
        let (record, generation) = (run.record, run.record.generation);
        Some(match &mut self.stage {
            Stage::Waiting if !self.retry.is_over(run.now()) || self.is_checked && !is_due(run) => {
                return None;
            }
            Stage::Waiting => Ok(Stage::Checking(look(run))),
            Stage::Checking(job) => {
                let found = job.poll()?.map_err(|error| error.to_string());
                found.and_then(|found| self.check_ownership(run, found)).map(|()| {
                    self.is_checked = true;
                    if is_due(run) {
                        return Stage::Cutting(Cut::new(run));
                    }
                    self.retry = Retry::default();
                    Stage::Waiting
                })
            }
            Stage::Cutting(cut) => cut.advance(run)?.map(|()| {
                let number = record.points.number + 1;
                let proposal = Proposal::new(BucketChange::NumberPoint {
                    generation,
                    number,
                    attempt: cut.attempt,
                });
                Stage::Numbering { cut: std::mem::take(cut), number, proposal }
            }),
            Stage::Numbering { number, proposal, .. } if record.points.number < *number => {
                proposal.repeat(run);
                return None;
            }
            Stage::Numbering { cut, number, .. } => cut.store(run, *number),
            Stage::Storing(point, job) => match job.poll()? {
                Ok(true) => {
                    let change = BucketChange::PointStored { generation, point: *point };
                    Ok(Stage::Recording(point.number, Proposal::new(change)))
                }
                Ok(false) => Err(supersede(run, Successor::ConflictingPoint)),
                Err(error) => Err(error.to_string()),
            },
            Stage::Recording(number, proposal) => {
                if record.points.newest.is_none_or(|newest| newest.number < *number) {
                    proposal.repeat(run);
                    return None;
                }
                run.cx.counters.restore_points += 1;
                self.retry = Retry::default();
                Ok(Stage::Waiting)
            }
        })
    }

    /// Fails if another cluster writes to the bucket, or if the bucket is not the one that was claimed.
    fn check_ownership(&mut self, run: &mut Run<'_, '_>, look: Look) -> Result<(), String> {
        if let Standing::Superseded { generation } = look.standing {
            return Err(supersede(run, Successor::Claim { generation }));
        }
        let last_numbered =
            PointId { generation: run.record.generation, number: run.record.points.number };
        if let Some(PointId { number, .. }) = look.newest_point.filter(|id| *id > last_numbered) {
            return Err(supersede(run, Successor::ListedPoint { number }));
        }

        if look.standing == Standing::Owner {
            let was_lost = look.has_rewritten || self.claim == ClaimState::Rewritten;
            self.claim = if was_lost { ClaimState::Rewritten } else { ClaimState::Present };
            return Ok(());
        }
        self.is_checked = false;
        self.claim = match self.claim {
            ClaimState::MissingSince(since) if run.now() >= since + CONFIRMATION_TIME => {
                ClaimState::Lost
            }
            ClaimState::MissingSince(_) | ClaimState::Lost => self.claim,
            _ => ClaimState::MissingSince(run.now()),
        };
        Err(CLAIM_MISSING.into())
    }
}

fn is_due(run: &Run<'_, '_>) -> bool {
    // A restore finds restore points by their times, so a broker with a wrong clock must not create a restore point.
    // That broker soon gives up its leadership.
    if run.cx.fitness.is_clock_wrong {
        return false;
    }
    let (points, interval_ms) = (&run.record.points, run.record.settings.point_interval_ms);
    points.newest.is_none_or(|newest| {
        points.wanted_at > newest.version
            || run.cx.now.wall.0.abs_diff(newest.time.0) >= interval_ms
    })
}

/// Checks the claims and restore points, and rewrites a lost claim unless there is a sign of a successor.
fn look(run: &Run<'_, '_>) -> Job<Result<Look, BucketError>> {
    let bucket = run.bucket();
    let claim = run.claim();
    let points = run.record.points;
    let last_numbered = PointId { generation: claim.generation, number: points.number };

    Job::new(async move {
        let (standing, newest_point) = claim.check(&bucket).await?;
        if standing == Standing::Unclaimed
            && newest_point <= Some(last_numbered)
            && let Some(own) = points.newest
            && claim.rewrite(&bucket, own.number, own.time).await?
        {
            tracing::warn!(
                "the cluster's claim was missing or damaged, and is in the bucket again"
            );
            let (standing, newest_point) = claim.check(&bucket).await?;
            return Ok(Look { standing, newest_point, has_rewritten: true });
        }
        Ok(Look { standing, newest_point, has_rewritten: false })
    })
}

/// Hands the bucket over to a successor. The proposal needs no retry: if the proposal is lost, the next attempt detects
/// the successor again, from the same evidence or from a later restore point.
fn supersede(run: &mut Run<'_, '_>, by: Successor) -> String {
    run.propose(BucketChange::Superseded { generation: run.record.generation, by });

    // The metadata decides. A new controller leader may not have applied the number of its own last restore point yet.
    "the bucket has a restore point or a claim that the controller does not know yet".into()
}

fn data_lanes(run: &Run<'_, '_>) -> Vec<LaneId> {
    run.state.lanes().iter().map(|lane| lane.id).collect()
}

impl Cut {
    fn new(run: &mut Run<'_, '_>) -> Self {
        run.cx.counters.restore_point_attempts += 1;
        let mut cut =
            Self { attempt: run.cx.random.next_u64(), lanes: data_lanes(run), ..Self::default() };
        cut.begin_step(run, Some(CutStep::Prepare));
        cut
    }

    fn begin_step(&mut self, run: &Run<'_, '_>, step: Option<CutStep>) {
        if step == Some(CutStep::Take) {
            (self.time, self.metadata) = (run.cx.now.wall, run.state.clone());
        }
        let time_max = match step {
            Some(CutStep::Prepare) => PREPARE_TIME_MAX,
            Some(CutStep::Store) => STORE_TIME_MAX,
            _ => STEP_TIME_MAX,
        };

        self.step = step;
        self.pending = self.lanes.iter().copied().collect();
        (self.send_at, self.deadline) = (run.now(), run.now() + time_max);
    }

    fn on_answer(&mut self, lane: LaneId, message: CutMessage) {
        match (self.step, message) {
            // If a lane abandons the attempt after it has stored its part, the attempt is unaffected.
            (_, CutMessage::Void) if !self.stored.contains_key(&lane) => self.void = Some(lane),
            (Some(CutStep::Store), CutMessage::Stored(point)) if self.pending.remove(&lane) => {
                self.stored.insert(lane, point);
            }
            (Some(step), CutMessage::Done(done)) if step == done && step != CutStep::Store => {
                self.pending.remove(&lane);
            }
            _ => {}
        }
    }

    /// Sends the steps. Returns a result when all lanes have stored their part, or the attempt has failed.
    fn advance(&mut self, run: &mut Run<'_, '_>) -> Option<Result<(), String>> {
        if let Some(lane) = self.void {
            return Some(Err(format!(
                "lane {lane} has given up: its leader has changed, an upload has failed, or a commit \
                 or the cleaner has changed it during the cut"
            )));
        }
        if self.pending.is_empty() {
            self.begin_step(run, self.step.and_then(CutStep::next));
        }
        let Some(step) = self.step else { return Some(Ok(())) };

        if let Some(lane) = self.pending.first().filter(|_| run.now() >= self.deadline) {
            return Some(Err(format!(
                "lane {lane} has no leader with a quorum, or has not uploaded its backlog yet"
            )));
        }
        if run.now() >= self.send_at {
            self.send_at = run.now() + REPEAT;
            // Also send the step to lanes that have already completed it, because a lane abandons the attempt if it
            // receives no messages for a while.
            let (controller, attempt, generation) =
                (run.cx.config.broker, self.attempt, run.record.generation);
            let addresses =
                self.lanes.iter().map(|&lane| CutAddress { controller, attempt, generation, lane });
            let addresses = addresses.filter(|address| !self.stored.contains_key(&address.lane));
            run.requests.messages.extend(addresses.map(|address| (address, CutMessage::Do(step))));
        }
        None
    }

    /// Starts storing the restore point, once the metadata has assigned its number.
    fn store(&self, run: &Run<'_, '_>, number: u64) -> Result<Stage, String> {
        let numbered = &run.record.points;
        if (numbered.number, numbered.attempt) != (number, self.attempt) {
            return Err("an earlier controller leader has taken the point's number".into());
        }
        if self.lanes != data_lanes(run) {
            return Err("lanes were added during the cut".into());
        }
        // The target lane may have taken its cut before it had the partition's last records.
        if run.state.has_moved_since(&self.metadata) {
            return Err("a partition has moved to another lane during the cut".into());
        }

        let point = RestorePoint {
            id: PointId { generation: run.record.generation, number },
            time: self.time,
            lanes: self.stored.values().copied().collect(),
            metadata: run.state.image().into(),
        };
        let (stored, bucket) = (
            StoredPoint { number, time: self.time, version: self.metadata.version() },
            run.bucket(),
        );
        Ok(Stage::Storing(stored, Job::new(async move { point.create(&bucket).await })))
    }
}
