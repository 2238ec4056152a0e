//! The bucket keeper runs on shard 0, and does the bucket's background work, as directed by the bucket's record in the
//! metadata.
//!
//! | file | work | done by |
//! | --- | --- | --- |
//! | `attach` | probes a new bucket | every broker |
//! | `attach` | waits for all probes, and claims the bucket | the controller leader |
//! | `points` | takes restore points | the controller leader |
//! | `inspections` | checks the objects, has the lanes repair them, and deletes unused ones | the controller leader |
//! | `roots`, `findings` | asks the lanes for their roots, and evaluates the defects | the controller leader |
//!
//! Each result becomes a change to the record. The change is re-proposed until it appears in the record. Nothing else
//! outlives the leadership. The lanes upload on their own; see `log/src/tier/`.

mod attach;
mod findings;
mod inspections;
mod points;
mod retry;
mod roots;

use attach::{Attachment, OwnProbe};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::bucket::{
    BUCKET_TEXT_BYTES_MAX, BucketChange, BucketRecord, BucketRole, Defects,
};
use corelog_controller::{Command, State};
use corelog_health::bucket::{KeeperReport, short_cause};
use corelog_remote_log::Bucket;
use corelog_remote_log::claim::Claim;
use corelog_remote_log::cut::{CutAddress, CutMessage};
use corelog_step::Cx;
use inspections::Inspections;
use points::Points;

use super::state::Controller;

/// If a change has not appeared in the record after this time, it is proposed again.
const REPROPOSE: Nanos = Nanos::from_secs(1);
/// Pause between attempts to attach the bucket that the settings name.
const ATTACH_PAUSE: Nanos = Nanos::from_secs(60);

#[derive(Debug, Default)]
pub struct Keeper {
    probe: OwnProbe,
    duty: Duty,
    /// Earliest time of the next attempt to attach the bucket that the settings name.
    attach_at: Monotonic,
}

#[derive(Debug, Default)]
enum Duty {
    #[default]
    None,
    Attaching(Attachment),
    Owning(Box<Owning>),
}

#[derive(Debug)]
struct Owning {
    generation: u64,
    points: Points,
    inspections: Inspections,
}

/// Actions that the keeper asks its shard to perform.
#[derive(Debug, Default)]
pub struct KeeperRequests {
    pub commands: Vec<Command>,
    /// Each message goes to its lane's leader.
    pub messages: Vec<(CutAddress, CutMessage)>,
}

/// The arguments for one run of the keeper.
struct Run<'a, 'b> {
    cx: &'a mut Cx<'b>,
    state: &'a State,
    record: &'a BucketRecord,
    requests: &'a mut KeeperRequests,
}

/// A change that is proposed every [`REPROPOSE`] until it appears in the record, since a proposal may be lost.
#[derive(Debug)]
struct Proposal {
    change: BucketChange,
    due_at: Monotonic,
}

impl Controller {
    pub fn keeper(&self) -> &Keeper {
        &self.keeper
    }

    /// Continues the keeper's work. May be called at any time.
    pub fn run_keeper(&mut self, cx: &mut Cx<'_>, is_stopping: bool) -> KeeperRequests {
        let mut requests = KeeperRequests::default();
        let is_leading = self.is_leading() && !self.has_failed() && !is_stopping;
        let state = self.metadata.state();
        if state.is_too_old() {
            return requests;
        }

        if is_leading && cx.now.monotonic >= self.keeper.attach_at && awaits_own_bucket(cx, state) {
            self.keeper.attach_at = cx.now.monotonic + ATTACH_PAUSE;
            let settings = state.bucket().map(|record| record.settings).unwrap_or_default();
            let url = cx.config.bucket.url.as_str().into();
            let change = BucketChange::Attach { url, settings, takes_over: false };
            requests.commands.push(Command::Bucket { change });
        }
        if let Some(record) = state.bucket() {
            self.keeper.run(&mut Run { cx, state, record, requests: &mut requests }, is_leading);
        }
        requests
    }

    /// Records a response from a lane's leader. It takes effect only at the next [`Self::run_keeper`].
    pub fn on_cut_answer(&mut self, address: &CutAddress, message: CutMessage) {
        match (&mut self.keeper.duty, message) {
            (Duty::Attaching(attachment), CutMessage::Root(report)) => {
                attachment.on_root(address, report)
            }
            (Duty::Owning(owning), CutMessage::Root(report)) => {
                owning.inspections.on_root(address, report)
            }
            (Duty::Owning(owning), _) => owning.points.on_answer(address, message),
            _ => {}
        }
    }
}

impl Keeper {
    fn run(&mut self, run: &mut Run<'_, '_>, is_leading: bool) {
        self.probe.advance(run);

        let record = run.record;
        match (&record.role, &self.duty) {
            _ if !is_leading => self.duty = Duty::None,
            (BucketRole::ReadOnly { .. }, _) => self.duty = Duty::None,
            (BucketRole::Attaching { attempt, .. }, Duty::Attaching(own))
                if own.attempt() == *attempt => {}
            (BucketRole::Attaching { attempt, .. }, _) => {
                self.duty = Duty::Attaching(Attachment::new(*attempt))
            }
            (BucketRole::Owner, Duty::Owning(own)) if own.generation == record.generation => {}
            (BucketRole::Owner, _) => {
                let (generation, (points, inspections)) = (record.generation, Default::default());
                self.duty = Duty::Owning(Box::new(Owning { generation, points, inspections }));
            }
        }

        match &mut self.duty {
            Duty::None => {}
            Duty::Attaching(attachment) => attachment.advance(run, &self.probe),
            Duty::Owning(owning) => {
                owning.points.advance(run);
                owning.inspections.advance(run, &mut owning.points);
            }
        }
    }

    /// The state of the keeper's work. Empty unless this broker is the controller leader.
    pub fn report(&self) -> KeeperReport {
        let Duty::Owning(owning) = &self.duty else { return KeeperReport::default() };
        KeeperReport {
            point_failure: owning.points.failure().map(short_cause),
            inspection_failure: owning.inspections.failure().map(short_cause),
            inspection: owning.inspections.progress(),
        }
    }
}

impl<'a> Run<'a, '_> {
    fn now(&self) -> Monotonic {
        self.cx.now.monotonic
    }

    /// The bucket that the cluster has claimed.
    fn bucket(&self) -> Bucket {
        self.cx.bucket.at(&self.record.url).without(&self.record.inspections.accepted)
    }

    /// The cluster's claim. Its attempt number matters only during an attachment.
    fn claim(&self) -> Claim {
        let BucketRecord { generation, founder, .. } = *self.record;
        Claim { generation, owner: self.cx.config.cluster, founder, attempt: 0 }
    }

    fn defects(&self) -> Option<&'a Defects> {
        self.record.inspections.condition.defects()
    }

    fn propose(&mut self, change: BucketChange) {
        self.requests.commands.push(Command::Bucket { change });
    }
}

impl Proposal {
    fn new(change: BucketChange) -> Self {
        Self { change, due_at: Monotonic(0) }
    }

    fn repeat(&mut self, run: &mut Run<'_, '_>) {
        if run.now() >= self.due_at {
            self.due_at = run.now() + REPROPOSE;
            run.propose(self.change.clone());
        }
    }
}

/// Whether the settings name a bucket, and the cluster has never had one. A failed attempt is repeated, unless an
/// operator has detached the bucket since.
pub fn awaits_own_bucket(cx: &Cx<'_>, state: &State) -> bool {
    let has_failed = |record: &BucketRecord| {
        record.generation == 0 && !record.is_in_use() && !record.is_detached()
    };
    !cx.config.bucket.url.is_empty()
        && cx.is_view_caught_up()
        && !state.lanes().is_empty()
        && state.bucket().is_none_or(has_failed)
}

/// Truncates a text to the length that the record allows.
fn recorded_text(text: &str) -> Box<str> {
    text[..text.floor_char_boundary(BUCKET_TEXT_BYTES_MAX)].into()
}
