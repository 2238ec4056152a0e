//! Shows, pauses and resumes self-healing.

use corelog::cluster::{self, ClusterStatusReply, HealingState, HealingStatus};

use crate::units::{counted, rough_duration};
use crate::{Change, ErrorKind, Operation, Preview, Result, Session, input, results};

input! {
    /// Show what the cluster is doing automatically about dead brokers, dead disks and new brokers.
    pub struct ShowHealing {}
}

impl Operation for ShowHealing {
    type Output = Healing;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let status = session.admin.cluster()?;
        match status.healing {
            Some(healing) => Ok(Healing::of(healing, &status)),
            None if status.brokers.len() == 1 => {
                let off = HealingStatus { state: HealingState::Off, ..HealingStatus::default() };
                let summary = "a single broker has no other replica to heal from".into();
                Ok(Healing { summary, ..Healing::of(off, &status) })
            }
            None => {
                let message =
                    "the controller cannot be reached, so the state of healing is unknown";
                Err(ErrorKind::Unreachable.error(message, "see `corelog cluster status`"))
            }
        }
    }
}

input! {
    /// Pause self-healing. Until it is resumed, the cluster neither starts new replica copies nor moves votes on its
    /// own. Copies in progress continue.
    pub struct PauseHealing {}
}

impl Operation for PauseHealing {
    type Output = HealingPause;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        session.admin.operate(&cluster::Operation::PauseHealing { is_paused: true })?;
        Ok(HealingPause::of(true))
    }
}

impl Change for PauseHealing {
    fn preview(&self, session: &Session) -> Result<Preview> {
        session.admin.check(&cluster::Operation::PauseHealing { is_paused: true })?;
        Ok(Preview::default())
    }
}

input! {
    /// Resume self-healing. Replicas that have been absent for long enough are rebuilt immediately, even if many
    /// brokers disappeared at the same time.
    pub struct ResumeHealing {}
}

impl Operation for ResumeHealing {
    type Output = HealingPause;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        session.admin.operate(&cluster::Operation::PauseHealing { is_paused: false })?;
        Ok(HealingPause::of(false))
    }
}

impl Change for ResumeHealing {
    fn preview(&self, session: &Session) -> Result<Preview> {
        session.admin.check(&cluster::Operation::PauseHealing { is_paused: false })?;
        Ok(Preview::default())
    }
}

results! {
    struct HealingPause(paused: bool) {
        paused: bool,
    }

    struct Healing(healing: HealingStatus, status: &ClusterStatusReply) {
        /// `off`, `paused`, `idle`, `waiting`, `rebuilding`, `settling`, `sharing`, `left_to_operator`,
        /// `too_many_absent`, `no_broker`, `no_room` or `no_quorum`.
        state: &'static str = healing.state.name(),
        summary: String = summary(healing),
        /// Replicas that have been absent for too long, and have no complete replacement yet.
        replicas_lost: u32 = healing.replicas_lost,
        /// Time until the work begins, if the state is `waiting` or `settling`.
        wait_ms: u64 = healing.wait_ms,
        /// Replicas that are being copied to other brokers, including copies started by an operator.
        copies: Vec<RunningCopy> = running_copies(status),
    }

    struct RunningCopy(lane: &cluster::LaneStatus, new: &cluster::ReplicaStatus) {
        lane: u32 = lane.lane.0,
        to_broker: u32 = new.broker.0,
        copied_bytes: Option<u64> = new.files.bytes,
        total_bytes: Option<u64> = lane.bytes(),
    }
}

fn running_copies(status: &ClusterStatusReply) -> Vec<RunningCopy> {
    let lanes = status.lanes.iter();
    lanes.flat_map(|lane| lane.adding.iter().map(|new| RunningCopy::of(lane, new))).collect()
}

fn summary(healing: HealingStatus) -> String {
    let lost = counted(healing.replicas_lost.into(), "lost replica");
    let wait = rough_duration(healing.wait_ms.div_ceil(1_000));
    match healing.state {
        HealingState::Off => "healing is off, by `cluster.replace_after_ms = 0`".into(),
        HealingState::Paused => {
            format!("healing is paused, with {lost}: `corelog cluster healing resume` restarts it")
        }
        HealingState::Idle => "healing has nothing to do".into(),
        HealingState::Waiting => {
            format!(
                "a broker or a disk is absent: healing will start to rebuild its replicas in {wait}"
            )
        }
        HealingState::Rebuilding => format!("healing rebuilds {lost}"),
        HealingState::Settling => {
            format!("healing will rebalance the replicas in {wait}, if the cluster stays stable")
        }
        HealingState::Sharing => "healing is rebalancing replicas and leaders".into(),
        HealingState::LeftToOperator => format!("healing leaves {lost} to an operator's command"),
        HealingState::TooManyAbsent => {
            "healing has stopped, because many brokers disappeared at once: \
            bring them back, or continue with `corelog cluster healing resume`"
                .into()
        }
        HealingState::NoBroker => {
            format!("healing finds no broker for {lost}: add one with `corelogd add-brokers`")
        }
        HealingState::NoRoom => format!("healing finds no room for {lost}: add a disk or a broker"),
        HealingState::NoQuorum => {
            format!("healing has no quorum to copy {lost} from: see `corelog cluster status`")
        }
    }
}
