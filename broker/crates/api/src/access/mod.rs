//! Authorization. A request can have an effect or reveal a name only if an ACL rule allows it (I20).
//!
//! ```text
//! Request ─▶ Grants::check ─┬─▶ Allowed ─▶ route, forward, confirm, execute
//!            (per session)  └─▶ Denied  ─▶ AccessDenied, for the whole request or for single partitions
//! ```
//! When a session uses a permission, it stores that permission as a grant. The grants serve as a cache, and are also
//! used to detect revocation.
//!
//! Each request's declaration names the permissions that it needs. The ACL rules themselves are metadata, in
//! `corelog_controller`. A handler that returns a list of names filters the list by the subject's [`Rights`].

mod check;
mod grants;
mod pool;
mod rights;
mod subject;

use std::ops::Deref;

pub(crate) use check::{Check, Verdict};
use corelog_controller::State;
use corelog_protocol::ids::PartitionId;
pub use grants::{FirstAccess, Grants};
pub use pool::GrantPool;
pub use rights::{Denial, Rights};
pub use subject::{ClaimedAccount, Subject};

use crate::{Batch, Request};

/// A request that has passed [`Grants::check`], which is the only way to construct one. Handlers and other shards
/// accept only this type.
#[derive(Debug)]
pub struct Allowed {
    request: Request,
    /// The subject that made the request. For a produce request this is [`Subject::Unauthenticated`], because the
    /// produce handler checks no further permissions.
    subject: Subject,
}

/// A request that failed [`Grants::check`].
#[derive(Debug)]
pub struct Denied {
    pub request: Request,
    pub reason: DenyReason,
}

/// Why a request is not allowed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DenyReason {
    Missing(Denial),
    /// The view has no such partition, so there is no topic name with which to look up ACL rules. It is safe to report
    /// this, because a partition id does not reveal a name.
    UnknownPartition(PartitionId),
    /// The view has no topic with this id.
    UnknownTopic,
}

impl From<Denial> for DenyReason {
    fn from(denial: Denial) -> Self {
        Self::Missing(denial)
    }
}

impl Grants {
    /// Decides whether this session may make a request, based only on the ACL rules and topic names. `report` is called
    /// if the request accesses any topic for the first time in this session.
    ///
    /// # Errors
    /// The first missing permission.
    #[inline(always)]
    pub fn check(
        &mut self,
        metadata: &State,
        request: Request,
        report: impl FnOnce(Vec<FirstAccess>),
    ) -> Result<Allowed, Box<Denied>> {
        if let Request::Produce(produce) = &request
            && self.is_known_writer(metadata, produce.header.partition)
        {
            return Ok(Allowed { request, subject: Subject::Unauthenticated });
        }
        let verdict = check::require(self, metadata, &request);
        if let Some(accesses) = self.take_first_accesses() {
            report(accesses);
        }
        match verdict {
            Ok(subject) => Ok(Allowed { request, subject }),
            Err(reason) => Err(Box::new(Denied { request, reason })),
        }
    }
}

impl Allowed {
    /// Returns the request and its subject. The handler filters the response by the subject's permissions.
    #[inline(always)]
    pub fn into_parts(self) -> (Request, Subject) {
        (self.request, self.subject)
    }

    pub fn subject(&self) -> &Subject {
        &self.subject
    }

    /// Prevents a fetch from waiting for records.
    pub fn end_long_poll(&mut self) {
        if let Request::Fetch(fetch, _) = &mut self.request {
            fetch.wait_max_ms = 0;
        }
    }

    /// Replaces the batch that a produce request received with a copy that can be sent to another shard. `sender` is
    /// the subject whose permissions a transaction coordinator checks.
    pub fn set_batch_copy(&mut self, bytes: Vec<u8>, sender: Subject) {
        self.subject = sender;
        if let Request::Produce(produce) = &mut self.request {
            produce.batch = Batch::Forwarded(bytes);
        }
    }
}

impl Deref for Allowed {
    type Target = Request;

    #[inline(always)]
    fn deref(&self) -> &Request {
        &self.request
    }
}
