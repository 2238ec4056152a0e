//! A consumer group's records and batches, which are committed only after the application has marked them done.

use std::ops::Deref;
use std::sync::{Arc, Weak};

use super::core::Shared;
use super::delivery::Token;
use super::group::Membership;
use crate::engine::{Commits, ConsumerId, Hold, Member};
use crate::{ConsumedRecord, FetchedBatch};

/// A record received through a consumer group. It can be moved to another task or thread.
pub type GroupRecord = Received<ConsumedRecord>;

/// A batch received through a consumer group. Its records are marked done together.
pub type GroupBatch = Received<FetchedBatch>;

/// A record or a batch that a [`GroupConsumer`](super::GroupConsumer) has returned. It dereferences to its content.
///
/// Call [`done`](Self::done) when the record or batch has been processed. If it is dropped before that, for example
/// because of an error, a panic or a canceled task, the group receives it again after a restart or a rebalance. The
/// member reports [`Error::NotDone`](crate::Error::NotDone).
#[must_use = "call `done` after the work, or the group commits nothing from here on"]
pub struct Received<D> {
    content: D,
    /// `None` once the record or batch is marked done, or if the member does not require it to be marked.
    hold: Option<Hold>,
    member: ConsumerId,
    client: Weak<Shared>,
    /// Keeps the member in its group while this record exists, even if the consumer has been dropped. Stream adapters
    /// drop a stream before its last records are processed, and the final automatic commit must still include those
    /// records.
    _membership: Option<Arc<Membership>>,
}

impl<D> Received<D> {
    pub(super) fn new(content: D, hold: Option<Hold>, membership: &Arc<Membership>) -> Self {
        let awaits_commit = hold.is_some() && membership.commits != Commits::Manual;
        Self {
            _membership: awaits_commit.then(|| Arc::clone(membership)),
            content,
            hold,
            member: membership.id,
            client: Arc::downgrade(&membership.inner.shared),
        }
    }

    /// Lets the next commit cover this record or batch, once all earlier records of its partition are done too. Sends
    /// nothing, and does not wait. Has no effect after the member has closed, or has lost the partition.
    pub fn done(mut self) {
        self.end(|member, hold| member.on_done(hold));
    }

    fn end(&mut self, report: fn(&mut Member<'_, Token>, Hold)) {
        let Some(hold) = self.hold.take() else { return };
        let Some(client) = self.client.upgrade() else { return };
        let mut step = client.step();
        let core = &mut *step.core;
        // The consumer id may have been reused by another member by now. That member ignores the hold, because
        // assignment ids are never reused.
        core.engine.member(step.now, self.member, &mut core.effects, |member| report(member, hold));
        step.finish();
    }
}

impl<D> Deref for Received<D> {
    type Target = D;

    fn deref(&self) -> &D {
        &self.content
    }
}

impl<D> Drop for Received<D> {
    fn drop(&mut self) {
        self.end(|member, hold| member.on_dropped(hold));
    }
}

impl<D: std::fmt::Debug> std::fmt::Debug for Received<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.content.fmt(f)
    }
}
