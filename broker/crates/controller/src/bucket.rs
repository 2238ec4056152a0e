//! The cluster's bucket in the metadata: where it is, whether this cluster may write to it, and its newest restore
//! point.
//!
//! ```text
//!            attach                    all brokers have probed it, and the claim is stored
//! none ───▶ Attaching ───────────────────────────────────────────────────────▶ Owner
//!             ▲   │ failed                                                       │ detached, taken over, or recovered
//!             └── ReadOnly ◀─────────────────────────────────────────────────────┘
//! ```
//! The record has no credentials. `control-plane/src/bucket/` does the work that the record calls for.

use corelog_base::codec::{fields, read_optional, read_some, variants, write_optional, write_some};
use corelog_base::io::time::Wall;
use corelog_protocol::ids::{ClusterId, LaneId};

/// Maximum length of the URL, and of a reason or problem description, in bytes.
pub const BUCKET_TEXT_BYTES_MAX: usize = 1_000;
/// Maximum number of objects whose loss an operator can accept.
const ACCEPTED_MAX: usize = 16_384;
const TAKEN_OVER: &str = "another cluster has taken it over";
const FOREIGN_POINTS: &str = "it has restore points that this cluster has not made";
const DETACHED: &str = "an operator has detached it";

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BucketRecord {
    /// The URL where the cluster's objects are stored. Empty until a claim has been stored there.
    pub url: Box<str>,
    pub settings: BucketSettings,
    pub role: BucketRole,
    /// The most recent generation that was claimed, either by this cluster or by the cluster that it was created from.
    /// 0 if there is none.
    pub generation: u64,
    /// A random id that was generated for the bucket's first claim. Despite its type, it is not the id of a cluster.
    /// Only a bucket with this id contains the objects that the lanes refer to.
    pub founder: ClusterId,
    pub points: Points,
    /// While set, no restore point expires and no object is deleted.
    pub is_held: bool,
    pub inspections: Inspections,
}

/// The tiered storage settings. All times are in ms.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BucketSettings {
    /// How long records stay on local disks, unless their topic overrides this setting.
    pub local_retention_ms: u64,
    pub point_interval_ms: u64,
    pub points_kept_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BucketRole {
    /// The brokers are probing this URL. `attempt` is the metadata version at which probing began. `settings` take
    /// effect once the claim is stored. Before cluster version 4, the settings are already in the record.
    Attaching { url: Box<str>, attempt: u64, consent: Consent, settings: Option<BucketSettings> },
    /// The cluster uploads, evicts and deletes.
    Owner,
    /// The cluster only reads the records that it evicted earlier.
    ReadOnly { reason: Box<str> },
}

/// The loss that an operator has agreed to when attaching a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consent {
    None,
    /// This cluster takes the bucket away from the current owner. That owner is a copy of this cluster, or was restored
    /// from this cluster. The bucket may also be missing objects.
    TakeOver,
    /// Occurs only in metadata from release 0.4.0, and allows nothing.
    StartEmpty,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Points {
    /// The last number assigned to a restore point. `attempt` identifies the attempt that received this number. The
    /// restore point's object may not exist.
    pub number: u64,
    pub attempt: u64,
    /// The newest restore point, or `None` if this generation has no restore point yet.
    pub newest: Option<StoredPoint>,
    /// Metadata version at which an operator last requested a restore point.
    pub wanted_at: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredPoint {
    pub number: u64,
    pub time: Wall,
    /// Metadata version before the cut began. The restore point satisfies all requests up to that version.
    pub version: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Inspections {
    pub condition: BucketCondition,
    /// End of the last inspection, or the time of the claim.
    pub ended_at: Wall,
    /// `verify_wanted_at` is the metadata version at which an operator last requested a verification. `verified_at` is
    /// the version at which the last complete verification began.
    pub verify_wanted_at: u64,
    pub verified_at: u64,
    /// The nonces of the objects whose loss an operator has accepted.
    pub accepted: Vec<u64>,
    /// For each lane, the number of the last erasure that has also been completed in the bucket. An erasure is complete
    /// there once no object contains the erased data.
    pub erased: Vec<(LaneId, u64)>,
}

/// Whether the bucket is known to be intact. Records are evicted from disk only while the bucket is known to be intact.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum BucketCondition {
    /// The bucket has not been checked, and another cluster may have deleted objects that this cluster refers to.
    #[default]
    Unchecked,
    Intact,
    /// If `objects` is empty, the claim is missing. Otherwise `objects` holds the nonces of the defective objects.
    /// Only release 0.4.0 has recorded objects here.
    Damaged {
        finding: Box<str>,
        objects: Vec<u64>,
    },
    /// Some objects are missing or damaged.
    Defective(Defects),
}

/// Missing or damaged objects. In each repair attempt, the affected lanes repair their roots, the cluster takes a
/// restore point, and an inspection checks the result.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Defects {
    pub stage: DefectStage,
    /// Tells the operator which records are lost, or why a repair is needed.
    pub finding: Box<str>,
    /// The nonces of the defective objects. Repairs and inspections read these objects again.
    pub objects: Vec<u64>,
    pub lanes: Vec<LaneId>,
    /// Metadata version at which the current repair attempt began, or 0 between attempts.
    pub round: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DefectStage {
    /// No record is known to be lost.
    #[default]
    Repairing,
    /// The objects are packs, and their records exist nowhere else. An operator has to decide what to do.
    Lost,
    /// The extent of the loss may have changed, so the loss cannot be accepted until the next repair attempt has
    /// finished.
    Rechecking,
    /// The objects are needed only by older restore points, not by the newest one. The bucket counts as intact.
    InEarlierPoints,
}

/// A change to the record. The variants from `Attach` to `GiveUpLost` are requested by an operator, and the rest are
/// proposed by the controller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BucketChange {
    /// Starts attaching a bucket. If the cluster already owns the bucket at this URL, only the settings change.
    Attach {
        url: Box<str>,
        settings: BucketSettings,
        takes_over: bool,
    },
    Detach,
    Hold {
        is_held: bool,
    },
    WantPoint,
    WantVerification,
    /// Occurs only in metadata from release 0.4.0.
    AcceptLoss,
    /// Searches for lost records again.
    Recheck,
    /// Continues without the lost records.
    GiveUpLost,
    BeginRound {
        generation: u64,
    },
    Attached {
        attempt: u64,
        generation: u64,
        founder: ClusterId,
        time: Wall,
    },
    AttachFailed {
        attempt: u64,
        reason: Box<str>,
    },
    /// The bucket has a later claim, or a restore point whose number this cluster did not assign.
    Superseded {
        generation: u64,
        by: Successor,
    },
    /// Assigns a number to a restore point. Rejected unless the number is the next in sequence, so that restore points
    /// from two controllers are numbered in the order of their cuts.
    NumberPoint {
        generation: u64,
        number: u64,
        attempt: u64,
    },
    PointStored {
        generation: u64,
        point: StoredPoint,
    },
    Inspected {
        generation: u64,
        result: InspectionResult,
    },
}

/// Evidence that another cluster writes to the bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Successor {
    Claim {
        generation: u64,
    },
    /// The newest restore point found by listing the bucket. This is evidence of another cluster only if this cluster
    /// did not assign that number.
    ListedPoint {
        number: u64,
    },
    /// This cluster assigned a number to one of its own restore points, but another writer stored a restore point under
    /// that number.
    ConflictingPoint,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InspectionResult {
    pub condition: BucketCondition,
    pub ended_at: Wall,
    /// Metadata version at which a verification began, or 0 for an ordinary inspection.
    pub verified_at: u64,
    pub erased: Vec<(LaneId, u64)>,
}

impl Default for BucketSettings {
    fn default() -> Self {
        const DAY_MS: u64 = 24 * 3_600_000;
        Self { local_retention_ms: DAY_MS, point_interval_ms: 300_000, points_kept_ms: 7 * DAY_MS }
    }
}

impl BucketSettings {
    /// Maximum number of restore points kept. Each inspection lists all of them.
    pub const POINTS_MAX: u64 = 20_000;

    /// The restore point interval must be between a second and a day, and at most [`Self::POINTS_MAX`] restore points
    /// may be kept.
    pub fn is_valid(&self) -> bool {
        (1_000..=24 * 3_600_000).contains(&self.point_interval_ms)
            && self.point_count() <= Self::POINTS_MAX
    }

    /// Number of newer restore points that must exist before a restore point expires.
    pub fn point_count(&self) -> u64 {
        self.points_kept_ms.div_ceil(self.point_interval_ms.max(1)).max(1)
    }
}

impl Points {
    /// The attempt that produced the newest restore point. `None` once a later attempt has received a number.
    pub fn stored_attempt(&self) -> Option<u64> {
        self.newest.is_some_and(|newest| newest.number == self.number).then_some(self.attempt)
    }
}

impl BucketRecord {
    pub fn is_owner(&self) -> bool {
        self.role == BucketRole::Owner
    }

    /// Whether the cluster writes to the bucket, or is about to.
    pub fn is_in_use(&self) -> bool {
        !matches!(self.role, BucketRole::ReadOnly { .. })
    }

    /// Whether the cluster's claim is missing, and must not be rewritten automatically.
    pub fn is_emptied(&self) -> bool {
        self.inspections.condition.is_emptied()
    }

    pub fn is_detached(&self) -> bool {
        matches!(&self.role, BucketRole::ReadOnly { reason } if **reason == *DETACHED)
    }

    /// Whether the cluster writes to the bucket, and has begun a restore point there.
    pub fn has_own_point(&self) -> bool {
        self.is_in_use() && self.points.number > 0
    }

    /// Whether the cluster has detected that another cluster writes to its bucket.
    pub fn is_superseded(&self) -> bool {
        let BucketRole::ReadOnly { reason } = &self.role else { return false };
        reason.starts_with(TAKEN_OVER) || reason.starts_with(FOREIGN_POINTS)
    }

    pub fn may_evict(&self) -> bool {
        self.is_owner() && self.inspections.condition.is_intact()
    }

    /// Whether the bucket may still contain bytes that this lane erasure must remove. If the bucket is read-only, those
    /// bytes stay in it.
    pub fn awaits_erasure(&self, lane: LaneId, number: u64) -> bool {
        let mut erased = self.inspections.erased.iter();
        self.generation > 0
            && self.is_in_use()
            && !erased.any(|(of, last)| *of == lane && *last >= number)
    }

    /// Returns the record after a change, or `None` if the change does not apply. `version` is the metadata version
    /// after the change.
    pub(crate) fn changed(
        old: Option<&Self>,
        change: &BucketChange,
        version: u64,
        cluster_version: u16,
    ) -> Option<Self> {
        // A stored command must have the outcome that it had under its cluster version.
        match (old, change) {
            (Some(old), BucketChange::Attach { url, settings, takes_over })
                if cluster_version >= 4 =>
            {
                // The claim may be lost even if the cluster has not noticed yet, so a takeover always makes a new one.
                let is_own = cluster_version >= 5 && old.is_owner() && *old.url == **url;
                let claims_again = *takes_over && (is_own || old.is_emptied());
                old.attach_again(url, *settings, *takes_over, claims_again, version)
            }
            (_, BucketChange::Attach { url, settings, takes_over }) => {
                Self::attach(old, url, *settings, *takes_over, version)
            }
            (Some(old), _) => {
                let mut record = old.clone();
                record.apply(change, version).then_some(record)
            }
            (None, _) => None,
        }
    }

    fn attach(
        old: Option<&Self>,
        url: &str,
        settings: BucketSettings,
        takes_over: bool,
        version: u64,
    ) -> Option<Self> {
        let consent = if takes_over { Consent::TakeOver } else { Consent::None };
        let role =
            BucketRole::Attaching { url: url.into(), attempt: version, consent, settings: None };
        match old {
            _ if !settings.is_valid() || !is_text(url) || url.is_empty() => None,
            // A cluster that owns its bucket must detach before changing the URL. Detaching stops its writes, so that
            // the objects can be copied completely to the new location.
            Some(old) if old.is_owner() => {
                (*old.url == *url).then(|| Self { settings, ..old.clone() })
            }
            Some(old) => Some(Self { settings, role, ..old.clone() }),
            None => Some(Self {
                url: Box::default(),
                settings,
                role,
                generation: 0,
                founder: ClusterId(0),
                points: Points::default(),
                is_held: false,
                inspections: Inspections::default(),
            }),
        }
    }

    /// Like [`Self::attach`], with two differences. The settings stay unchanged if attaching fails. And with
    /// `claims_again`, the cluster makes a new claim even if it owns the bucket.
    fn attach_again(
        &self,
        url: &str,
        wanted: BucketSettings,
        takes_over: bool,
        claims_again: bool,
        version: u64,
    ) -> Option<Self> {
        let mut old = self.clone();
        if claims_again {
            old.give_up(DETACHED);
        }

        let mut record = Self::attach(Some(&old), url, wanted, takes_over, version)?;
        if let BucketRole::Attaching { settings, .. } = &mut record.role {
            *settings = Some(wanted);
            record.settings = self.settings;
        }
        Some(record)
    }

    /// Returns whether the change applies to the record.
    fn apply(&mut self, change: &BucketChange, version: u64) -> bool {
        let (is_owner, own_generation) = (self.is_owner(), self.generation);
        let is_own = |generation: &u64| is_owner && *generation == own_generation;
        let attaching = match &self.role {
            BucketRole::Attaching { url, attempt, .. } => Some((url.clone(), *attempt)),
            _ => None,
        };
        let url_of = |wanted: &u64| attaching.clone().filter(|(_, attempt)| attempt == wanted);

        match change {
            BucketChange::Detach => self.give_up(DETACHED),
            BucketChange::Hold { is_held } => self.is_held = *is_held,
            BucketChange::WantPoint if is_owner => self.points.wanted_at = version,
            BucketChange::WantVerification if is_owner => {
                self.inspections.verify_wanted_at = version
            }
            BucketChange::AcceptLoss if self.is_emptied() || is_owner => {
                if !self.is_emptied() && !self.inspections.accept_loss() {
                    return false;
                }
                // A new generation also renews the backups, because they may have lost objects too.
                let consent = if self.is_emptied() { Consent::StartEmpty } else { Consent::None };
                self.role = BucketRole::Attaching {
                    url: self.url.clone(),
                    attempt: version,
                    consent,
                    settings: None,
                };
            }
            BucketChange::Recheck if is_owner => self.inspections.recheck(),
            BucketChange::GiveUpLost if is_owner => return self.inspections.give_up_lost(),
            BucketChange::BeginRound { generation }
                if is_own(generation)
                    && let BucketCondition::Defective(defects) =
                        &mut self.inspections.condition
                    && defects.round == 0 =>
            {
                defects.round = version;
            }
            BucketChange::Attached { attempt, generation, founder, time }
                if let Some((url, _)) = url_of(attempt) =>
            {
                if let BucketRole::Attaching { settings: Some(settings), .. } = self.role {
                    self.settings = settings;
                }
                self.on_claimed(url, *generation, *founder, *time);
            }
            BucketChange::AttachFailed { attempt, reason } if url_of(attempt).is_some() => {
                self.give_up(reason);
            }
            BucketChange::Superseded { generation, by } if is_own(generation) => {
                return self.on_superseded(*by);
            }
            BucketChange::NumberPoint { generation, number, attempt }
                if is_own(generation) && self.points.number.checked_add(1) == Some(*number) =>
            {
                (self.points.number, self.points.attempt) = (*number, *attempt);
            }
            BucketChange::PointStored { generation, point }
                if is_own(generation)
                    && self.points.newest.is_none_or(|newest| newest.number < point.number) =>
            {
                self.points.newest = Some(*point);
            }
            BucketChange::Inspected { generation, result } if is_own(generation) => {
                self.inspections.on_ended(result);
            }
            _ => return false,
        }
        true
    }

    pub(crate) fn give_up(&mut self, reason: &str) {
        self.role = BucketRole::ReadOnly { reason: reason.into() };
    }

    /// Called when the cluster has been restored from the bucket at `url`. The objects may have been copied to a new
    /// location, so `url` can differ from the URL in the restore point.
    pub(crate) fn on_restored(&mut self, url: &str, generation: Option<u64>, now: Wall) {
        // Drop any pending verification request. A verification downloads the whole bucket, and the operator requested
        // it only for the original cluster.
        self.inspections.verify_wanted_at = 0;
        match generation {
            Some(generation) => self.on_claimed(url.into(), generation, self.founder, now),
            None => {
                self.url = url.into();
                self.give_up("this broker was restored with --read-only");
            }
        }
    }

    fn on_claimed(&mut self, url: Box<str>, generation: u64, founder: ClusterId, time: Wall) {
        let is_new = self.generation == 0 || self.founder != founder;
        match &mut self.inspections.condition {
            condition if is_new => *condition = BucketCondition::Intact,
            // Keep reporting a loss, because only a verification could find the corrupt bytes again.
            BucketCondition::Defective(defects)
                if defects.stage != DefectStage::InEarlierPoints =>
            {
                defects.round = 0;
                self.inspections.recheck();
            }
            condition => *condition = BucketCondition::Unchecked,
        }
        self.inspections.ended_at = time;

        self.points.newest = None;
        (self.url, self.generation, self.founder) = (url, generation, founder);
        self.role = BucketRole::Owner;
    }

    fn on_superseded(&mut self, by: Successor) -> bool {
        match by {
            Successor::Claim { generation } => {
                self.give_up(&format!(
                    "{TAKEN_OVER}, as generation {generation}"
                ));
            }
            Successor::ListedPoint { number } if number <= self.points.number => return false,
            Successor::ListedPoint { .. } | Successor::ConflictingPoint => self.give_up(
                &format!("{FOREIGN_POINTS}: these data directories are outdated, or a copy of them is running")
            ),
        }
        true
    }
}

impl Defects {
    pub fn has_loss(&self) -> bool {
        matches!(self.stage, DefectStage::Lost | DefectStage::Rechecking)
    }
}

impl BucketCondition {
    /// Whether the bucket has every object that readers and the newest restore point need.
    pub fn is_intact(&self) -> bool {
        matches!(
            self,
            Self::Intact | Self::Defective(Defects { stage: DefectStage::InEarlierPoints, .. })
        )
    }

    /// The defects that need repair.
    pub fn defects(&self) -> Option<&Defects> {
        match self {
            Self::Defective(defects) if !self.is_intact() => Some(defects),
            _ => None,
        }
    }

    fn is_emptied(&self) -> bool {
        matches!(self, Self::Damaged { objects, .. } if objects.is_empty())
    }
}

impl Inspections {
    fn on_ended(&mut self, result: &InspectionResult) {
        self.condition = result.condition.clone();
        self.ended_at = result.ended_at;
        self.verified_at = self.verified_at.max(result.verified_at);

        for &(lane, number) in &result.erased {
            self.erased.retain(|(of, _)| *of != lane);
            self.erased.push((lane, number));
        }
    }

    fn recheck(&mut self) {
        if let BucketCondition::Defective(defects) = &mut self.condition
            && defects.has_loss()
        {
            defects.stage = DefectStage::Rechecking;
            defects.round = 0;
        }
    }

    /// Accepts the loss of the missing records. One more repair attempt follows, so that a pack that has reappeared in
    /// the meantime is listed again before a sweep can delete it.
    fn give_up_lost(&mut self) -> bool {
        let BucketCondition::Defective(defects @ Defects { stage: DefectStage::Lost, .. }) =
            &mut self.condition
        else {
            return false;
        };
        defects.stage = DefectStage::Repairing;
        defects.finding = "an operator has accepted a loss".into();
        defects.round = 0;

        self.accepted.extend(&defects.objects);
        self.forget_oldest_accepted();
        true
    }

    fn forget_oldest_accepted(&mut self) {
        let surplus = self.accepted.len().saturating_sub(ACCEPTED_MAX);
        self.accepted.drain(..surplus);
    }

    fn accept_loss(&mut self) -> bool {
        let BucketCondition::Damaged { objects, .. } = &self.condition else { return false };
        self.accepted.extend(objects);
        self.forget_oldest_accepted();
        self.condition = BucketCondition::Unchecked;
        true
    }
}

fn is_text(text: &str) -> bool {
    text.len() <= BUCKET_TEXT_BYTES_MAX
}

fields!(BucketRecord { url, settings, role, generation, founder, points, is_held, inspections });
fields!(BucketSettings { local_retention_ms, point_interval_ms, points_kept_ms } if BucketSettings::is_valid);
fields!(Points { number, attempt, newest(read_optional, write_optional), wanted_at });
fields!(StoredPoint { number, time, version });
fields!(Inspections { condition, ended_at, verify_wanted_at, verified_at, accepted, erased });
fields!(InspectionResult { condition, ended_at, verified_at, erased });
fields!(Defects { stage, finding, objects, lanes, round });
variants!(DefectStage {
    0 => Repairing,
    1 => Lost,
    2 => Rechecking,
    3 => InEarlierPoints,
});
variants!(Consent {
    0 => None,
    1 => TakeOver,
    2 => StartEmpty,
});
variants!(BucketCondition {
    0 => Unchecked,
    1 => Intact,
    2 => Damaged { finding, objects },
    3 => Defective(defects),
});
variants!(Successor {
    0 => Claim { generation },
    1 => ListedPoint { number },
    2 => ConflictingPoint,
});
variants!(BucketChange {
    1 => Attach { url, settings, takes_over },
    2 => Detach,
    3 => Hold { is_held },
    4 => WantPoint,
    5 => WantVerification,
    6 => AcceptLoss,
    7 => Recheck,
    8 => GiveUpLost,
    9 => BeginRound { generation },
    10 => Attached { attempt, generation, founder, time },
    11 => AttachFailed { attempt, reason },
    12 => Superseded { generation, by },
    13 => NumberPoint { generation, number, attempt },
    14 => PointStored { generation, point },
    15 => Inspected { generation, result },
});
variants!(BucketRole {
    0 => Attaching { url, attempt, consent } without { settings },
    3 => Attaching { url, attempt, consent, settings(read_some, write_some) },
    1 => Owner,
    2 => ReadOnly { reason },
});
