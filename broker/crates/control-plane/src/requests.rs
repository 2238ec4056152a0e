//! Tracks requests to change the metadata or to see its status. A request is in one of three states: queued on the
//! controller leader, forwarded to the leader, or decided. A decided request waits until every shard has the result.

use std::collections::{BTreeMap, VecDeque};

use corelog_api::refusal::NO_FIRST_ADMIN;
use corelog_api::{Caller, Refusal, Reply};
use corelog_base::account::{Charge, Use};
use corelog_base::limits::CHANGES_QUEUED_MAX;
use corelog_controller::access::AccessError;
use corelog_controller::state::Outcome;
use corelog_controller::{Change, ChangeResult, KeyConflict};
use corelog_lanes::Lanes;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{BrokerId, LaneId, ShardId};
use corelog_protocol::message::{
    AdminAnswer, BucketOperateReply, OperateReply, TopicAlterReply, TopicCreateReply,
    TopicDeleteReply, TopicPurgeReply, TopicUndeleteReply,
};
use corelog_step::Cx;
use corelog_step::loan::Permits;

use super::moves;
use super::rollout::Rollouts;
use super::topic_info::describe_topic;

/// The error for a bucket change that passed its first check, but is no longer valid when it is applied.
const BUCKET_HAS_CHANGED: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the state of the bucket has just changed: see `corelog bucket status`, and repeat the command",
);

const INVALID_SETTINGS: &str = "a topic setting is out of range, the maximum compaction lag is below the minimum, or \
    the policy compact has a retention (use compact,delete)";

const QUORUM_TOO_SMALL: &str = "min.insync.replicas is above the quorum: a record is acknowledged when a majority of \
    its replicas has it, which is 1 of 1, 2 of 3, or 3 of 5";

const SHARE_USED_UP: &str = "the account has used up its share of the cluster's topics, partitions or configs: \
    delete some of its topics, or create new ones from another account";

/// Timeout for a forwarded change, in Raft group ticks: 10 s.
const CHANGE_TICKS_MAX: u32 = 200;
/// Timeout for a status request, in Raft group ticks: 1 s.
const STATUS_TICKS_MAX: u32 = 20;

/// The requester of a change, which receives the result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Requester {
    Local(LocalRequest),
    /// Another broker, which forwarded a request. Token 0 means that it wants no reply.
    Peer {
        broker: BrokerId,
        token: u64,
    },
}

/// A request from this broker's own clients or shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalRequest {
    pub(super) caller: Caller,
    pub(super) subject: Subject,
}

/// Determines the kind of reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Subject {
    TopicCreation,
    TopicAlteration,
    TopicUndeletion,
    TopicPurge,
    MovePlan,
    MoveStep {
        id: u64,
    },
    GroupAlteration,
    /// A change to users, roles or ACL rules. If the change succeeds, the reply waits for the other brokers.
    Access,
    Bucket,
    ClusterStatus {
        lanes_after: LaneId,
    },
    /// The request is either a deletion or an operation. Its result shows which one it is.
    Other,
}

/// Result of a change.
#[derive(Clone, Copy, Debug)]
pub(super) enum Decision {
    /// In effect from this state version on.
    Decided {
        outcome: Outcome,
        version: u64,
    },
    Refused(Refusal),
}

impl Decision {
    /// Converts the result for another broker.
    pub fn into_result(self) -> ChangeResult {
        match self {
            Self::Decided { outcome, version } => ChangeResult::Decided { outcome, version },
            Self::Refused(Refusal { code, retry_after_ms, .. }) => {
                ChangeResult::Refused { code, retry_after_ms }
            }
        }
    }

    /// Converts the result for a client of this broker. The view already includes the change.
    pub fn into_reply(
        self,
        cx: &Cx<'_>,
        lanes: &Lanes,
        subject: Subject,
    ) -> Result<Reply, Refusal> {
        let (outcome, version) = match self {
            Self::Decided { outcome, version } => (outcome, version),
            Self::Refused(refusal) => return Err(refusal),
        };
        match subject {
            Subject::MovePlan => return moves::plan_reply(cx, outcome, version),
            Subject::MoveStep { id } => return moves::step_reply(cx, outcome, id),
            _ => {}
        }

        let describe = |id| match cx.view.state().topic_with_id(id) {
            Some(topic) => Ok(describe_topic(cx, lanes, topic)),
            None => Err(Refusal::new(
                ErrorCode::UnknownTopic,
                "the change was made, but the topic was deleted before the reply",
            )),
        };
        let operated = |result| AdminAnswer::Operate(OperateReply { result });

        let answer = match outcome {
            Outcome::Done(id) => match subject {
                Subject::TopicCreation => {
                    AdminAnswer::TopicCreate(TopicCreateReply { topic: describe(id)? })
                }
                Subject::TopicAlteration => {
                    AdminAnswer::TopicAlter(TopicAlterReply { topic: describe(id)? })
                }
                Subject::TopicUndeletion => {
                    AdminAnswer::TopicUndelete(TopicUndeleteReply { topic: describe(id)? })
                }
                Subject::TopicPurge
                | Subject::MovePlan
                | Subject::MoveStep { .. }
                | Subject::GroupAlteration
                | Subject::Access
                | Subject::Bucket
                | Subject::ClusterStatus { .. }
                | Subject::Other => AdminAnswer::TopicDelete(TopicDeleteReply { id }),
            },
            Outcome::Applied if subject == Subject::GroupAlteration => {
                return Ok(Reply::GroupAltered);
            }
            Outcome::Applied if subject == Subject::TopicPurge => {
                AdminAnswer::TopicPurge(TopicPurgeReply { version })
            }
            Outcome::Applied if subject == Subject::Bucket => {
                AdminAnswer::BucketOperate(BucketOperateReply { version })
            }
            Outcome::Invalid if subject == Subject::Bucket => return Err(BUCKET_HAS_CHANGED),
            Outcome::CheckPassed => operated(Ok(0)),
            Outcome::PreconditionFailed(precondition) => operated(Err(precondition)),
            other => match refusal_of_outcome(other) {
                Some(refusal) => return Err(refusal),
                None => operated(Ok(version)),
            },
        };
        Ok(answer.into())
    }
}

/// The error for this outcome of a change. Returns `None` if the client gets a normal reply.
pub fn refusal_of_outcome(outcome: Outcome) -> Option<Refusal> {
    let (code, message) = match outcome {
        Outcome::Done(_)
        | Outcome::Applied
        | Outcome::CheckPassed
        | Outcome::PreconditionFailed(_) => return None,
        Outcome::AccessRefused(error) => return Some(refusal_of_access_error(error)),
        Outcome::TopicExists => (ErrorCode::TopicExists, "a topic with this name already exists"),
        Outcome::UnknownTopic => (ErrorCode::UnknownTopic, "unknown topic"),
        Outcome::Invalid => (ErrorCode::InvalidConfig, INVALID_SETTINGS),
        Outcome::FewerPartitions => {
            (ErrorCode::InvalidConfig, "the number of partitions can only grow")
        }
        Outcome::QuorumTooSmall => (ErrorCode::InvalidConfig, QUORUM_TOO_SMALL),
        Outcome::KeysWouldMove(conflict) => (ErrorCode::KeysWouldMove, reason_of(conflict)),
        Outcome::Protected => (
            ErrorCode::TopicProtected,
            "the topic is protected against deletion: `corelog topic unprotect` removes the protection",
        ),
        Outcome::ShareUsedUp => (ErrorCode::LimitReached, SHARE_USED_UP),
        Outcome::LimitReached => {
            (ErrorCode::LimitReached, "the limit of topics, partitions or configs is reached")
        }
    };
    Some(Refusal::new(code, message))
}

fn refusal_of_access_error(error: AccessError) -> Refusal {
    let (code, message) = match error {
        AccessError::NotInitialized => return NO_FIRST_ADMIN,
        AccessError::Invalid => {
            (ErrorCode::InvalidConfig, "a name, a rule or a verifier is invalid")
        }
        AccessError::UnknownUser => {
            (ErrorCode::UnknownUser, "no user with this name has such a password")
        }
        AccessError::UserExists => (ErrorCode::UserExists, "a user with this name already exists"),
        AccessError::LastAdmin => (
            ErrorCode::LastAdmin,
            "no member of the role admin would be left: give that role to another user first",
        ),
        AccessError::OtherSalt => (
            ErrorCode::InvalidConfig,
            "the previous password can be kept only if the new one has its salt and iterations: the password may \
             have changed meanwhile, so try again",
        ),
        AccessError::TooManyRoles => (ErrorCode::LimitReached, "a principal has at most 32 roles"),
        AccessError::PartitionQuota => (
            ErrorCode::LimitReached,
            "the topic's creator would exceed its quota of partitions: delete a topic, or see `corelog quota list`",
        ),
        AccessError::TooManyDiskQuotas => (
            ErrorCode::LimitReached,
            "a cluster has at most 1,024 quotas on disk space: use prefixes",
        ),
        AccessError::Full => (
            ErrorCode::LimitReached,
            "users, roles, rules and quotas have reached their limit of 1.5 MiB: remove some, or \
             use roles and prefixes",
        ),
    };
    Refusal::new(code, message)
}

fn reason_of(conflict: KeyConflict) -> &'static str {
    match conflict {
        KeyConflict::Compacted => {
            "more partitions would move keys of this compacted topic: new values and tombstones would no longer \
             replace the old values"
        }
        KeyConflict::OrderedQueue => {
            "more partitions would move keys under a queue with order by key: new jobs of a key could run before \
             its waiting ones"
        }
        KeyConflict::AlreadyMoved => {
            "partitions were added to this topic, so a key may have records in two of them: compaction would keep \
             the old value, even after a tombstone"
        }
    }
}

#[derive(Debug)]
pub(super) struct Requests {
    /// Changes that are not proposed yet.
    pub queue: VecDeque<(Requester, Change)>,
    pub forwarded: ForwardedRequests,
    /// Results for other brokers that are not sent yet.
    pub replies: Vec<(Requester, Decision)>,
    /// Client responses that wait until every shard has the given version, in version order.
    awaiting_views: VecDeque<(u64, LocalRequest, Decision)>,
    /// Client responses that now wait for the other brokers. Their changes have already reached every shard.
    pub rollouts: Rollouts,
    /// Version that each shard has applied.
    applied_versions: Vec<u64>,
    /// Number of local requests that have no reply yet, wherever they are waiting. The broker's own requests do not
    /// count.
    pub caller_count: usize,
    permits: Permits<CHANGES_QUEUED_MAX>,
    /// The queue slots held by open requests. A client may use the same correlation id twice.
    taken_permits: BTreeMap<Caller, Vec<Charge>>,
}

impl Requests {
    /// Creates the empty state. For `life`, see [`ForwardedRequests::new`].
    pub fn new(shards: u16, life: u64) -> Self {
        Self {
            queue: VecDeque::new(),
            forwarded: ForwardedRequests::new(life),
            replies: Vec::new(),
            caller_count: 0,
            permits: Permits::default(),
            taken_permits: BTreeMap::new(),
            awaiting_views: VecDeque::new(),
            rollouts: Rollouts::default(),
            applied_versions: vec![0; usize::from(shards)],
        }
    }

    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
            && self.awaiting_views.is_empty()
            && self.forwarded.open.is_empty()
            && self.rollouts.is_empty()
    }

    /// Takes a queue slot for a request. The slot is charged to the paying account until [`Self::free_permit`] is
    /// called. The broker's own changes need no slot.
    pub fn take_permit(&mut self, cx: &Cx<'_>, caller: Caller) -> Result<(), Refusal> {
        if caller != Caller::Broker {
            let permit = self.permits.take(&cx.loan(Use::Requests, 0))?;
            self.taken_permits.entry(caller).or_default().push(permit);
        }
        Ok(())
    }

    pub fn free_permit(&mut self, caller: Caller) {
        let Some(permits) = self.taken_permits.get_mut(&caller) else { return };
        permits.pop();
        if permits.is_empty() {
            self.taken_permits.remove(&caller);
        }
    }

    /// Each broker has a fixed number of queue slots for its clients' changes. The leader's queue is large enough for
    /// the slots of all brokers, plus the changes that the brokers make themselves.
    pub fn is_queue_full(&self, broker_count: usize) -> bool {
        self.queue.len() >= (broker_count.max(1) + 1) * CHANGES_QUEUED_MAX
    }

    /// Called when a change is committed. Clients get their response when every shard has this version.
    pub fn on_decided(&mut self, requester: Requester, outcome: Outcome, version: u64) {
        let decision = Decision::Decided { outcome, version };
        match requester {
            Requester::Local(local) => {
                let at = self.awaiting_views.partition_point(|(earlier, ..)| *earlier <= version);
                self.awaiting_views.insert(at, (version, local, decision));
            }
            Requester::Peer { .. } => self.replies.push((requester, decision)),
        }
    }

    pub fn on_view_applied(&mut self, shard: ShardId, version: u64) {
        if let Some(applied) = self.applied_versions.get_mut(usize::from(shard.0)) {
            *applied = version.max(*applied);
        }
    }

    /// The version that every shard has applied.
    pub fn applied_version(&self) -> u64 {
        self.applied_versions.iter().copied().min().unwrap_or(0)
    }

    /// Returns the next response that is due once every shard has applied `version`.
    pub fn take_applied(&mut self, version: u64) -> Option<(LocalRequest, Decision)> {
        let (_, local, answer) = self.awaiting_views.pop_front_if(|(due, ..)| *due <= version)?;
        Some((local, answer))
    }

    /// Returns the clients that are waiting for a later version than this one.
    pub fn take_later_than(
        &mut self,
        version: u64,
    ) -> impl Iterator<Item = (LocalRequest, Decision)> + use<> {
        let known = self.awaiting_views.partition_point(|(due, ..)| *due <= version);
        self.awaiting_views
            .split_off(known)
            .into_iter()
            .map(|(_, local, decision)| (local, decision))
    }
}

/// Requests that were forwarded to a leader and are not answered yet.
#[derive(Debug, Default)]
pub(super) struct ForwardedRequests {
    open: BTreeMap<u64, ForwardedRequest>,
    next_token: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestKind {
    /// A metadata change.
    Change,
    /// Status of brokers and replicas.
    Status,
}

#[derive(Debug)]
pub(super) struct ForwardedRequest {
    pub leader: BrokerId,
    pub local: LocalRequest,
    pub kind: RequestKind,
    pub ticks_left: u32,
}

impl ForwardedRequests {
    /// Tokens start at `life`, which is a random number chosen by each process. So a late reply to the previous process
    /// does not match any request.
    pub fn new(life: u64) -> Self {
        Self { open: BTreeMap::new(), next_token: life }
    }

    /// Whether the table is full. Requests from clients can fill only half of it.
    pub fn is_full(&self) -> bool {
        self.open.len() >= 2 * CHANGES_QUEUED_MAX
    }

    pub fn add(&mut self, leader: BrokerId, local: LocalRequest, kind: RequestKind) -> u64 {
        // Token 0 means that no reply is wanted.
        let token = self.next_token.max(1);
        self.next_token = token.wrapping_add(1);
        let ticks_left = match kind {
            RequestKind::Change => CHANGE_TICKS_MAX,
            RequestKind::Status => STATUS_TICKS_MAX,
        };
        self.open.insert(token, ForwardedRequest { leader, local, kind, ticks_left });
        token
    }

    /// Removes a forwarded request that was answered or could not be sent. Returns the corresponding local request.
    pub fn close(
        &mut self,
        token: u64,
        leader: BrokerId,
        kind: RequestKind,
    ) -> Option<LocalRequest> {
        let request = self.open.get(&token)?;
        if request.leader != leader || request.kind != kind {
            return None;
        }
        self.open.remove(&token).map(|request| request.local)
    }

    pub fn on_tick(&mut self) {
        self.open.values_mut().for_each(|request| request.ticks_left -= 1);
    }

    pub fn take(&mut self, is_over: impl Fn(&ForwardedRequest) -> bool) -> Vec<ForwardedRequest> {
        self.open
            .extract_if(.., |_, request| is_over(request))
            .map(|(_, request)| request)
            .collect()
    }
}
