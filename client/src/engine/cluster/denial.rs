//! Completes the broker's `AccessDenied` with details that only the client knows, so that the error names the missing
//! ACL rule.
//!
//! The broker's denial is incomplete in three cases. If the request used a partition id, the denial has no topic name.
//! If a partition in a fetch is denied, the reply has only the error code. If a describe request is denied, the denial
//! names the Describe permission, although the producer or consumer that triggered the request needs more than that.

use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Denial, Operation, Principal, ResourceKind};

use super::context::Context;
use crate::{Error, Refusal};

impl Context {
    /// The error for a refused request about a topic. `needed` is the operation that the caller needs on the topic.
    pub(crate) fn refused(&self, mut refusal: Refusal, needed: Operation, topic: &str) -> Error {
        let is_about_topic =
            refusal.denial.as_ref().is_none_or(|it| it.kind == ResourceKind::Topic);
        if refusal.code == ErrorCode::AccessDenied
            && is_about_topic
            && let Some(principal) = self.principal()
        {
            let (kind, name) = (ResourceKind::Topic, topic.to_owned());
            let denial = Denial { principal, operation: needed, kind, name };
            refusal.message = denial.to_string().into();
            refusal.denial = Some(Box::new(denial));
        }
        Error::Refused(refusal)
    }

    /// Like [`Self::refused`], for an error of any kind.
    pub(crate) fn needing(&self, error: &Error, needed: Operation, topic: usize) -> Error {
        match error {
            Error::Refused(refusal) => {
                self.refused(refusal.clone(), needed, &self.topics[topic].name)
            }
            other => other.clone(),
        }
    }

    /// Adds the topic's name to the denial, for an admin request about one of the topic's partitions.
    pub(crate) fn refused_request(&self, refusal: Refusal, topic: &str) -> Error {
        match refusal.denial.as_deref() {
            // Only an offset query is refused without details.
            None => self.refused(refusal, Operation::Describe, topic),
            Some(&Denial { operation, ref name, .. }) if name.is_empty() => {
                self.refused(refusal, operation, topic)
            }
            Some(_) => Error::Refused(refusal),
        }
    }

    fn principal(&self) -> Option<Principal> {
        let mut links = self.connections.iter().filter_map(|connection| connection.link.as_ref());
        links.find_map(|link| Principal::parse(&link.session.principal).ok())
    }
}
