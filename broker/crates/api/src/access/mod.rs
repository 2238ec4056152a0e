//! The check point: no request has an effect, or reveals a name, without a rule that allows it (I20).
//!
//! ```text
//! Request ─▶ Grants::check ─┬─▶ Allowed ─▶ route, forward, confirm, execute
//!            (per session)  └─▶ Denied  ─▶ AccessDenied, for the whole request or for single partitions
//! ```
//! | Word | Meaning |
//! | --- | --- |
//! | subject | The client behind a connection, as its login has established it. |
//! | right | An operation on a resource that the rules allow to a subject. |
//! | grant | A right that a session has used. The session remembers it, as a cache and for revocation. |
//!
//! The declaration of each request names its rights. The rules themselves are metadata, in `corelog_controller`. Handlers that
//! list names filter them with the [`Rights`] of the request's subject.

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

/// A request that has passed [`Grants::check`], which is its only constructor. Handlers and other shards take nothing else.
#[derive(Debug)]
pub struct Allowed {
    request: Request,
    /// [`Subject::Unauthenticated`] for a batch: its handler asks for no further rights.
    subject: Subject,
}

/// A request that has not passed [`Grants::check`].
#[derive(Debug)]
pub struct Denied {
    pub request: Request,
    pub reason: DenyReason,
}

/// Why a request is not allowed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DenyReason {
    Missing(Denial),
    /// The view has no such partition, so no rule can be found for it. An id reveals no name.
    UnknownPartition(PartitionId),
    /// The same for the id of a topic.
    UnknownTopic,
}

impl From<Denial> for DenyReason {
    fn from(denial: Denial) -> Self {
        Self::Missing(denial)
    }
}

impl Grants {
    /// Decides whether this session may make a request. Looks at nothing but the rules and the names of topics.
    /// `report` gets the session's first accesses to topics, if there are new ones.
    ///
    /// # Errors
    /// The first right that is missing.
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
    /// Returns the request for its handler, with the subject whose rights filter the answer.
    #[inline(always)]
    pub fn into_parts(self) -> (Request, Subject) {
        (self.request, self.subject)
    }

    pub fn subject(&self) -> &Subject {
        &self.subject
    }

    /// Keeps a fetch from waiting for records.
    pub fn end_long_poll(&mut self) {
        if let Request::Fetch(fetch, _) = &mut self.request {
            fetch.wait_max_ms = 0;
        }
    }

    /// Replaces the received batch of a produce request by a copy, which can go to another shard. A transaction's
    /// coordinator checks the rights of the `sender`.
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
