//! Blocking admin client: topics, partition offsets, status, and cluster operations.

use std::ops::Range;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use corelog_protocol::message::Call;
use corelog_protocol::plan::steps_to_begin;

use super::{AsyncAdmin, Inner};
use crate::access::{
    AccessChangeReply, AccessDecision, AccessEdit, AccessQuestion, DiskQuotaUse, Membership, Quota,
    QuotaEntity, QuotaKind, Rule, UserInfo,
};
use crate::bucket::{BucketOperate, BucketStatusReply};
use crate::cluster::{
    ClusterStatusReply, HealthReply, NoPlan, Operation, Standing, bytes_left, standing,
};
use crate::engine::{PartitionOffsets, Position};
use crate::group::{
    GroupDescribeReply, GroupPartition, GroupPrune, GroupSummary, PartitionLag, RankedGroup, Reset,
    ResetTo,
};
use crate::moves::{
    MoveEstimate, MoveListReply, MoveOutcome, MovePlan, MovePlanReply, MoveProgress, PartitionMove,
};
use crate::queue::{DeadLetters, QueueConfig, QueueSettings, QueueStart, QueueStatus, Redriven};
use crate::transaction::{PartitionProducer, ProducerId, TransactionStatus};
use crate::{
    ConfigChange, Error, Offset, SlowRequestsReply, SpaceReply, StatusReply, TopicChanges,
    TopicConfig, TopicInfo, TopicSettings, TopicSpace, TopicSummary,
};

/// Manages topics and runs cluster operations. Every call blocks, at most for its timeout.
///
/// ```no_run
/// # use corelog::Client;
/// # let client = Client::builder().address("127.0.0.1:7420").connect()?;
/// let admin = client.admin();
/// admin.create_topic("orders", 4)?;
/// for topic in admin.list_topics()? {
///     println!("{}: {} partitions", topic.name, topic.partitions);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    requests: AsyncAdmin,
}

/// Progress of a plan.
#[derive(Clone, Copy, Debug)]
pub struct PlanProgress<'a> {
    /// Remaining steps. The first one is in progress or about to start.
    pub steps: &'a [Operation],
    /// Latest cluster status.
    pub status: &'a ClusterStatusReply,
    /// Progress of the first step.
    pub standing: &'a Standing,
}

/// Defines blocking wrappers for [`AsyncAdmin`] methods.
macro_rules! blocking {
    ($( $name:ident($( $argument:ident: $type:ty ),*) -> $result:ty; )*) => { $(
        #[doc = concat!("Blocking form of [`AsyncAdmin::", stringify!($name), "`], with the same errors.")]
        pub fn $name(&self, $( $argument: $type ),*) -> Result<$result, Error> {
            self.requests.inner.block_on(self.requests.$name($( $argument ),*))
        }
    )* };
}

impl Admin {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        Self { requests: AsyncAdmin::new(inner) }
    }

    /// Maximum time per request. Default 30 s.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { requests: self.requests.timeout(timeout) }
    }

    /// Blocking form of [`AsyncAdmin::call`], with the same errors.
    #[doc(hidden)]
    pub fn call<R: Call>(&self, request: R) -> Result<R::Reply, Error> {
        self.requests.inner.block_on(self.requests.call(request))
    }

    blocking! {
        create_topic(name: &str, partitions: u32) -> TopicInfo;
        create_topic_if_missing(name: &str, partitions: u32) -> TopicInfo;
        create_topic_with(name: &str, settings: TopicSettings) -> TopicInfo;
        create_topic_with_configs(name: &str, settings: TopicSettings, configs: &[TopicConfig]) -> TopicInfo;
        login() -> crate::Session;
        list_topics() -> Vec<TopicSummary>;
        describe_topic(name: &str) -> TopicInfo;
        alter_topic(name: &str, changes: TopicChanges) -> TopicInfo;
        alter_topic_with_configs(name: &str, changes: TopicChanges, configs: &[ConfigChange]) -> TopicInfo;
        protect_topic(name: &str, is_protected: bool) -> TopicInfo;
        delete_topic(name: &str) -> ();
        delete_and_purge_topic(name: &str) -> ();
        list_deleted_topics() -> Vec<crate::DeletedTopicSummary>;
        undelete_topic(id: crate::TopicId, name: &str) -> TopicInfo;
        force_undelete_topic(id: crate::TopicId, name: &str) -> TopicInfo;
        purge_deleted_topics(ids: &[crate::TopicId]) -> ();
        plan_moves(plan: MovePlan) -> MovePlanReply;
        list_moves() -> MoveListReply;
        other_lanes(topic: &str) -> Vec<crate::LaneId>;
        estimate_move(planned: &PartitionMove) -> MoveEstimate;
        run_move(planned: &PartitionMove, bytes_per_second: Option<u64>, on_progress: impl FnMut(MoveProgress)) -> MoveOutcome;
        cancel_move(id: u64) -> ();
        offsets(topic: &str, partition: u32, at: Position) -> PartitionOffsets;
        offsets_of(topic: &str, partitions: &[u32], at: Position) -> Vec<PartitionOffsets>;
        delete_records(topic: &str, partition: u32, before: Offset) -> Offset;
        space() -> SpaceReply;
        topic_space() -> Vec<TopicSpace>;
        bucket_space() -> SpaceReply;
        pause_cleaner(is_paused: bool) -> SpaceReply;
        status(prefix: &str) -> StatusReply;
        slow_requests(within: Duration) -> SlowRequestsReply;
        list_clients(filter: &str) -> crate::ClientListReply;
        cluster() -> ClusterStatusReply;
        health() -> HealthReply;
        bucket() -> BucketStatusReply;
        operate_bucket(request: BucketOperate) -> u64;
        check(operation: &Operation) -> ();
        operate(operation: &Operation) -> u64;
        create_user(name: &str, password: &str, edits: &[AccessEdit]) -> AccessChangeReply;
        rotate_user(name: &str, password: &str, keep_previous: Duration) -> AccessChangeReply;
        delete_user(name: &str) -> AccessChangeReply;
        change_access(edits: &[AccessEdit]) -> AccessChangeReply;
        list_users() -> Vec<UserInfo>;
        list_rules() -> Vec<Rule>;
        list_role_members() -> Vec<Membership>;
        set_quotas(quotas: &[Quota]) -> AccessChangeReply;
        remove_quotas(entity: &QuotaEntity, kinds: &[QuotaKind]) -> AccessChangeReply;
        list_quotas() -> Vec<Quota>;
        list_disk_quota_uses() -> Vec<DiskQuotaUse>;
        explain_access(question: &AccessQuestion) -> AccessDecision;
        list_groups() -> Vec<GroupSummary>;
        list_groups_of_home(home: u32) -> Vec<GroupSummary>;
        rank_groups(groups: &[GroupSummary], time_max: Duration) -> Vec<RankedGroup>;
        describe_group(group: &str) -> GroupDescribeReply;
        group_offsets(group: &str) -> Vec<GroupPartition>;
        group_lag(group: &str) -> Vec<PartitionLag>;
        plan_reset(group: &str, topic: &str, to: ResetTo) -> Vec<Reset>;
        reset_group(group: &str, plan: &[Reset]) -> ();
        remove_group_member(group: &str, member: &str) -> ();
        delete_group(group: &str) -> ();
        prune_groups(requests: &[GroupPrune]) -> Vec<String>;
        create_queue(config: &QueueConfig, start: QueueStart) -> QueueSettings;
        alter_queue(config: &QueueConfig) -> ();
        queue_settings(topic: &str, queue: &str) -> QueueSettings;
        list_queues(topic: &str) -> Vec<String>;
        describe_queue(topic: &str, queue: &str, oldest: u32) -> Vec<QueueStatus>;
        unfinished_jobs(topic: &str, queue: &str, partition: u32) -> Vec<Range<Offset>>;
        release_jobs(topic: &str, queue: &str, partition: u32, offsets: Range<Offset>) -> u64;
        cancel_jobs(topic: &str, queue: &str, partition: u32, offsets: Range<Offset>) -> u64;
        purge_queue(topic: &str, queue: &str) -> u64;
        delete_queue(topic: &str, queue: &str) -> ();
        redrive(topic: &str, queue: &str, chosen: &DeadLetters) -> Redriven;
        list_transactions(unfinished_only: bool) -> Vec<TransactionStatus>;
        describe_transaction(id: &str) -> TransactionStatus;
        abort_transaction(id: &str) -> bool;
        partition_producers(topic: &str, partition: u32) -> Vec<PartitionProducer>;
        abort_producer(topic: &str, partition: u32, producer: ProducerId) -> bool;
    }

    /// Starts an operation and waits for it to complete. Retries temporary precondition failures and restarts a
    /// canceled operation, until there has been no progress for `patience`. Calls `on_status` with each status until
    /// the operation is done.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] names the precondition that kept failing. [`Error::Unfinished`] lists the lanes
    /// that did not finish in time. Also fails if the broker refuses the request, or no broker can be reached.
    pub fn carry_out(
        &self,
        operation: &Operation,
        patience: Duration,
        mut on_status: impl FnMut(&ClusterStatusReply, &Standing),
    ) -> Result<ClusterStatusReply, Error> {
        const POLL: Duration = Duration::from_millis(100);
        // A broker that has canceled an operation this many times is going to keep canceling it.
        const ATTEMPTS_MAX: u32 = 20;
        let mut until = Instant::now() + patience;
        let may_be_taken_back = matches!(
            operation,
            Operation::Transfer { .. } | Operation::Replace { .. } | Operation::MoveReplica { .. }
        );
        let (mut attempts, mut bytes_before) = (0, 0);
        let mut left = None;
        loop {
            let version = match self.operate(operation) {
                Ok(version) => version,
                Err(error)
                    if error.may_retry() && error.is_definite() && Instant::now() < until =>
                {
                    thread::sleep(POLL);
                    continue;
                }
                // The operation did start on an earlier attempt, so "Unfinished" is more useful than the precondition
                // that failed on the retry.
                Err(Error::FailedPrecondition(reason))
                    if reason.is_temporary() && left.is_some() =>
                {
                    return Err(Error::Unfinished { lanes: left.unwrap_or_default() });
                }
                Err(error) => return Err(error),
            };
            loop {
                // The operation continues in the background, so a failed status request can be ignored.
                let status = self.cluster().ok().filter(|status| status.version >= version);
                let standing = status.as_ref().map(|status| standing(operation, status));
                match (status, standing) {
                    (Some(status), Some(Standing::Done)) => return Ok(status),
                    (Some(status), Some(standing)) => {
                        on_status(&status, &standing);
                        let bytes = bytes_left(operation, &status);
                        if bytes < std::mem::replace(&mut bytes_before, bytes) {
                            until = Instant::now() + patience;
                        }
                        attempts += u32::from(standing == Standing::Canceled);
                        match standing {
                            Standing::InProgress { lanes } => left = Some(lanes),
                            Standing::Canceled
                                if !may_be_taken_back || attempts == ATTEMPTS_MAX =>
                            {
                                // A later operation has reversed this one, or it cannot succeed.
                                return Err(Error::Unfinished { lanes: Vec::new() });
                            }
                            Standing::Canceled if Instant::now() < until => break,
                            Standing::Canceled | Standing::Done => {}
                        }
                    }
                    _ => {}
                }
                if Instant::now() >= until {
                    return Err(Error::Unfinished { lanes: left.unwrap_or_default() });
                }
                thread::sleep(POLL);
            }
        }
    }

    /// Executes a plan: runs its first step, recomputes the plan from the new status, and repeats until no steps
    /// remain. Replica moves for other lanes start together with the first step, at most two per broker. If a step is
    /// already in progress, the call waits for it, so an interrupted plan can be resumed. A step fails if it makes no
    /// progress for `patience`. A failed precondition is retried for 3 s.
    ///
    /// Calls `on_progress` before each step, and with each status while the step is in progress.
    ///
    /// # Errors
    /// [`Error::NoPlan`], or a step's error as in [`Self::carry_out`]. Completed steps are not rolled back.
    pub fn carry_out_plan(
        &self,
        plan: impl Fn(&ClusterStatusReply) -> Result<Vec<Operation>, NoPlan>,
        patience: Duration,
        mut on_progress: impl FnMut(&PlanProgress<'_>),
    ) -> Result<ClusterStatusReply, Error> {
        const POLL: Duration = Duration::from_millis(100);
        const PRECONDITION_PATIENCE: Duration = Duration::from_secs(3);
        // First step of the previous plan, and the time at which it became the first.
        let mut first: Option<Operation> = None;
        let mut since = Instant::now();
        let mut failing_since: Option<Instant> = None;
        let mut bytes_before = 0;
        // Newest metadata version seen. Another broker may return an older status.
        let mut version = 0;
        loop {
            let status = match self.cluster() {
                Ok(status) if status.version >= version => status,
                Err(error) if !error.may_retry() || since.elapsed() >= patience => {
                    return Err(error);
                }
                _ => {
                    thread::sleep(POLL);
                    continue;
                }
            };
            version = status.version;
            // The cluster no longer knows a removed broker, so no new plan can be computed for it.
            let is_removal = matches!(first, Some(Operation::Remove { .. }));
            if is_removal
                && first.as_ref().is_some_and(|it| standing(it, &status) == Standing::Done)
            {
                return Ok(status);
            }
            let steps = match plan(&status) {
                Ok(steps) => steps,
                Err(why)
                    if since.elapsed() < patience
                        && (why.is_temporary() || first.is_some() && waits_for_broker(why)) =>
                {
                    thread::sleep(POLL);
                    continue;
                }
                Err(why) => return Err(Error::NoPlan(why)),
            };
            let Some(step) = steps.first() else { return Ok(status) };
            if first.as_ref() != Some(step) {
                first = Some(step.clone());
                since = Instant::now();
                failing_since = None;
            }
            let bytes = bytes_left(step, &status);
            if bytes < std::mem::replace(&mut bytes_before, bytes) {
                since = Instant::now();
            }
            let left = patience.saturating_sub(since.elapsed());
            let now = standing(step, &status);
            on_progress(&PlanProgress { steps: &steps, status: &status, standing: &now });
            if matches!(now, Standing::InProgress { .. }) {
                if left.is_zero() {
                    return Err(Error::Unfinished { lanes: Vec::new() });
                }
                thread::sleep(POLL);
                continue;
            }
            self.begin_companions(&steps, &status);
            let done = self.carry_out(step, left, |status, standing| {
                on_progress(&PlanProgress { steps: &steps, status, standing });
            });
            match done {
                Ok(after) => {
                    version = version.max(after.version);
                    (failing_since, since) = (None, Instant::now());
                }
                // The precondition may have failed because of a new leader or a dead target broker. Plan again, since
                // the new plan may choose a different step.
                Err(Error::FailedPrecondition(reason)) => {
                    let since = failing_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= PRECONDITION_PATIENCE {
                        return Err(Error::FailedPrecondition(reason));
                    }
                    thread::sleep(POLL);
                }
                // The next status will show whether the step has started.
                Err(error) if error.may_retry() && !left.is_zero() => thread::sleep(POLL),
                Err(error) => return Err(error),
            }
        }
    }

    /// Starts the reassignments that may run concurrently with the first step. A plan does not account for running
    /// reassignments, so this does nothing while any lane is still being reassigned.
    fn begin_companions(&self, steps: &[Operation], status: &ClusterStatusReply) {
        let Some(first @ Operation::Replace { .. }) = steps.first() else { return };
        let mut companions = steps_to_begin(steps, status);
        companions.retain(|step| *step != first);
        let is_at_rest = !status.lanes.iter().any(|lane| lane.is_reassigning());
        if companions.is_empty() || !is_at_rest || self.check(first).is_err() {
            return;
        }
        for step in companions {
            // A refused step will come up again as the first step, and its error is reported then.
            _ = self.operate(step);
        }
    }
}

/// Whether a plan in progress can continue once a broker comes back online.
fn waits_for_broker(why: NoPlan) -> bool {
    matches!(why, NoPlan::TooFewBrokers { .. } | NoPlan::OnlyCopy { .. })
}
