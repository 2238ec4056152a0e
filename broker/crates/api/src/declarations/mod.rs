//! One declaration for each request: everything that the broker must know about it before its handler runs.
//!
//! | part | specifies |
//! | --- | --- |
//! | `rights` | the permissions that the request needs. It runs first, so names may still be invalid |
//! | `cost` | what the request costs against its user's quotas |
//! | `validate` | stateless validation, so that no handler depends on what a decoder has checked |
//! | `audit` | its administrative changes for the logs, as an `Option` or a list |
//! | `route` | for an admin request: which shards run it |
//! | `freshness` | for an admin request: how current this broker's metadata must be |
//!
//! None of these has a default, and a request without a declaration does not compile. `reports.rs` is a short example.

/// Implements [`Declaration`]. If a `route` is given, also implements [`AdminDeclaration`]. Each closure takes the
/// request as its first argument.
macro_rules! declare {
    ($request:ident {
        rights: |$checked:pat_param, $check:pat_param| $rights:expr,
        cost: |$charged:pat_param| $cost:expr,
        validate: |$validated:pat_param| $validate:expr,
        audit: |$audited:pat_param, $names:pat_param| $audit:expr,
        $(
            route: $route:expr,
            freshness: |$asked:pat_param, $view:pat_param| $freshness:expr,
            $( heap_bytes: |$held:pat_param| $heap_bytes:expr, )?
        )?
    }) => {
        impl super::Declaration for $request {
            fn rights(&self, $check: &mut super::Check<'_>) -> super::Verdict {
                let $checked = self;
                $rights
            }

            fn cost(&self) -> super::Cost {
                let $charged = self;
                $cost
            }

            fn validate(&self) -> Result<(), super::Invalid> {
                let $validated = self;
                $validate
            }

            fn audit(&self, $names: &super::View) -> Vec<crate::ChangeDescription> {
                let $audited = self;
                Vec::from_iter($audit)
            }
        }

        $( impl super::AdminDeclaration for $request {
            fn route(&self) -> super::AdminRoute {
                $route
            }

            fn freshness(&self, $view: &super::View) -> super::Freshness {
                let $asked = self;
                $freshness
            }

            $(
                fn heap_bytes(&self) -> usize {
                    let $held = self;
                    $heap_bytes
                }
            )?
        } )?
    };
}

mod bucket;
mod cluster;
mod groups;
mod moves;
mod queues;
mod records;
mod reports;
#[cfg(test)]
mod tests;
mod topics;
mod transactions;

use corelog_controller::View;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{GroupRequest, MoveRequest, QueueRequest};
use corelog_protocol::{MalformedError, match_admin_call};
pub use topics::{config_edits, invalid_config, new_topic_configs};

use crate::access::{Check, Verdict};
use crate::transaction::TransactionRequest;
use crate::{AdminRequest, ChangeDescription, Refusal, Reply, Request};

/// The parts that every request declares.
pub(crate) trait Declaration {
    fn rights(&self, check: &mut Check<'_>) -> Verdict;
    fn cost(&self) -> Cost;
    fn validate(&self) -> Result<(), Invalid>;
    fn audit(&self, view: &View) -> Vec<ChangeDescription>;
}

/// The additional parts that an admin request declares. Any other request runs on its partition's shard.
trait AdminDeclaration: Declaration {
    fn route(&self) -> AdminRoute;
    fn freshness(&self, view: &View) -> Freshness;

    /// Estimates the memory used by the request's lists. Only requests with long lists need to override this.
    fn heap_bytes(&self) -> usize {
        0
    }
}

/// The cost of a request against its user's quotas. A request is throttled only by the quotas that it is charged to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cost {
    /// No cost. Heartbeats, commits and acknowledgments are free, so that a user who is over quota does not lose group
    /// members or leases.
    Free,
    /// One request.
    Request,
    /// Costs one request. The records in the reply also count as outgoing bytes.
    Read,
    /// One request, plus this many incoming bytes.
    Write { bytes: u64 },
}

/// The shards that run an admin request.
#[derive(Clone, Copy, Debug)]
pub enum AdminRoute {
    /// The client's shard responds immediately.
    Here,
    /// The response comes from the view. On a standalone broker any shard can respond. In a cluster shard 0 responds,
    /// because it can confirm that the view is current.
    View,
    /// Shard 0, which hosts the controller and has links to all brokers.
    Controller,
    /// The request is a report, to which every shard contributes a part.
    EveryShard(Report),
}

/// How the parts of a report become one reply.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// Adds a shard's part to the sum of the earlier ones.
    pub add: fn(&mut Reply, Reply),
    /// Whether the report fails if a shard is unavailable. A list is still useful without that shard, but a byte total
    /// would be wrong.
    pub needs_all_shards: bool,
}

/// How current this broker's view of the metadata must be for an admin request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// The response is valid in any state of the metadata.
    Any,
    /// The broker has caught up with the metadata since startup.
    CaughtUp,
    /// The broker has caught up. In a cluster, a quorum must also have confirmed the view since the request arrived.
    Confirmed,
    /// Acts as `Confirmed` in a cluster. On a standalone broker it acts as `Any`, because the controller there rejects
    /// any change that it cannot make.
    ConfirmedUnlessAlone,
}

/// Why a request failed validation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Invalid {
    /// No correct client sends this. A connection is closed after a few such requests.
    Malformed(&'static str),
    /// A mistake that a user can make.
    Refused(Refusal),
}

impl From<MalformedError> for Invalid {
    fn from(error: MalformedError) -> Self {
        Self::Malformed(error.reason)
    }
}

impl From<Refusal> for Invalid {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl Request {
    #[inline]
    pub fn cost(&self) -> Cost {
        self.declaration().cost()
    }

    /// Runs the validation that does not depend on the broker's state.
    ///
    /// # Errors
    /// The first rule that the request violates.
    #[inline(always)]
    pub fn validate(&self) -> Result<(), Invalid> {
        match self {
            // Match produce requests directly, to avoid an indirect call per batch.
            Self::Produce(produce) => produce.validate(),
            Self::Fetch(fetch, dialect) => {
                records::validate_fetch_size(fetch, dialect)?;
                fetch.validate()
            }
            _ => self.declaration().validate(),
        }
    }

    /// If the request is an administrative change, describes what it would change.
    #[inline(always)]
    pub fn describe_change(&self, view: &View) -> Vec<ChangeDescription> {
        match self {
            Self::Produce(_) => Vec::new(),
            _ => self.declaration().audit(view),
        }
    }

    pub(crate) fn declaration(&self) -> &dyn Declaration {
        match self {
            Self::Produce(produce) => produce,
            Self::Fetch(fetch, _) => fetch,
            Self::Watch(watch) => watch,
            Self::Offsets(queries) => queries,
            Self::DeleteRecords(deletion) => deletion,
            Self::Move(request) => match &**request {
                MoveRequest::Export(request) => request,
                MoveRequest::Import(request) => request,
            },
            Self::Group(request) => match &**request {
                GroupRequest::Heartbeat(request) => request,
                GroupRequest::Commit(request) => request,
                GroupRequest::Reset(request) => request,
                GroupRequest::Delete(request) => request,
                GroupRequest::Prune(request) => request,
                GroupRequest::RemoveMember(request) => request,
                GroupRequest::Offsets(request) => request,
                GroupRequest::Describe(request) => request,
                GroupRequest::List(request) => request,
            },
            Self::KafkaGroup(request) => &**request,
            Self::Queue(request) => match &**request {
                QueueRequest::Fetch(request) => request,
                QueueRequest::Watch(request) => request,
                QueueRequest::Configure(request) => request,
                QueueRequest::Delete(request) => request,
                QueueRequest::Edit(request) => request,
                QueueRequest::Describe(request) => request,
            },
            Self::Transaction(request) => match &**request {
                TransactionRequest::Coordinate(request) => request,
                TransactionRequest::List(request) => request,
                TransactionRequest::Write(request) => request,
                TransactionRequest::Producers(request) => request,
            },
            Self::Admin(request) => request.declaration(),
        }
    }
}

impl AdminRequest {
    pub fn route(&self) -> AdminRoute {
        self.declaration().route()
    }

    /// Whether every shard contributes a part of the reply.
    pub fn is_report(&self) -> bool {
        matches!(self.route(), AdminRoute::EveryShard(_))
    }

    pub fn freshness(&self, view: &View) -> Freshness {
        self.declaration().freshness(view)
    }

    /// Estimates the memory used by the request's lists.
    pub fn heap_bytes(&self) -> usize {
        self.declaration().heap_bytes()
    }

    fn declaration(&self) -> &dyn AdminDeclaration {
        match self {
            Self::Call(call) => match_admin_call!(call, request => request),
            Self::TopicDeleteById(topic) => topic,
            Self::TopicCheck(check) => check,
            Self::TopicInLanes(placed) => placed,
            Self::GroupAlter(alter) => alter,
            Self::Relay(request) => request,
            Self::LiveView => &cluster::LiveViewRequest,
            Self::SpacePage(page) => page,
            Self::Directories(partitions) => partitions,
        }
    }
}

/// Returns `topic/number`, or the id if the view does not have the partition.
fn name_partition(view: &View, id: PartitionId) -> String {
    let topic = view.state().topic_of(id);
    let name = topic.and_then(|topic| Some(format!("{}/{}", topic.name, topic.index_of(id)?)));
    name.unwrap_or_else(|| format!("the partition with id {}", id.0))
}
