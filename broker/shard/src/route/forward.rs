//! Requests for another shard of this broker: forwarded as a message, counted, and answered when the other shard has
//! answered. Clients that know the cluster connect to the right shard and never need this.
//!
//! Also dispatches all messages from other shards.

use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::limits::FORWARDS_MAX;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{PartitionId, ShardId};

use crate::Cx;
use crate::admin::topics::AdminHandler;
use crate::step::effect::Effect;
use crate::step::message::{Answer, Refusal, ShardMessage, Token};
use crate::wire::replies::RECOVERING;

/// A request to another shard that is not answered yet.
#[derive(Debug)]
pub(crate) struct Forward {
    pub shard: ShardId,
    pub kind: ForwardKind,
    /// Heap bytes of the message in flight.
    pub held_bytes: usize,
}

#[derive(Debug)]
pub(crate) enum ForwardKind {
    Produce {
        conn: Conn,
        correlation: u64,
    },
    Create {
        conn: Conn,
        correlation: u64,
        name: Box<str>,
    },
    Alter {
        conn: Conn,
        correlation: u64,
        name: Box<str>,
    },
    Delete {
        conn: Conn,
        correlation: u64,
    },
    Operate {
        conn: Conn,
        correlation: u64,
    },
    ClusterStatus {
        conn: Conn,
        correlation: u64,
    },
    DeleteRecords(crate::lanes::lane::ReplyTarget),
    /// Part of a fan-out. `places`: indexes of its items in the client's request.
    Part {
        gather: JobId,
        places: Vec<u16>,
    },
}

impl Cx<'_> {
    /// The shard of this broker that serves a partition which is not served here.
    pub(crate) fn forward_target(&self, partition: PartitionId) -> Result<ShardId, Refusal> {
        match self.view.locate(partition, self.config.shards) {
            Some(home) if home.broker != Some(self.view.me()) => Err(NOT_LEADER),
            Some(home) if home.shard != self.config.shard => Ok(home.shard),
            _ => Err(self.unknown_partition(partition)),
        }
    }

    /// Why a partition that is not in this shard's table cannot be served.
    pub(crate) fn unknown_partition(&self, partition: PartitionId) -> Refusal {
        if self.view.is_incomplete() {
            return METADATA_LOST;
        }
        // The metadata knows the partition, but this shard has not created its lanes yet.
        if self.view.version() == 0 || self.view.locate(partition, self.config.shards).is_some() {
            return RECOVERING;
        }
        Refusal::new(ErrorCode::UnknownPartition, "no such partition")
    }

    /// Whether the view contains everything decided before this broker started. That is so once the view contains the
    /// registration of this process; until then, a topic missing here may exist.
    pub(crate) fn is_view_caught_up(&self) -> bool {
        if !self.config.is_clustered() {
            return self.view.version() > 0;
        }
        let own = self.view.broker(self.config.broker);
        own.is_some_and(|record| record.life == self.config.life)
    }
}

/// Requests to other shards that are not answered yet.
#[derive(Debug, Default)]
pub(crate) struct Forwards(Jobs<Forward>);

impl Forwards {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn insert(&mut self, forward: Forward) -> JobId {
        self.0.insert(forward)
    }

    pub(crate) fn remove(&mut self, id: JobId) -> Option<Forward> {
        self.0.remove(id)
    }

    /// Sends a request to another shard. `None`: too many are in flight.
    pub(crate) fn send(
        &mut self,
        cx: &mut Cx<'_>,
        forward: Forward,
        message: impl FnOnce(Token) -> ShardMessage,
    ) -> Option<Token> {
        if self.0.len() >= FORWARDS_MAX {
            return None;
        }
        *cx.held_bytes += forward.held_bytes;
        let to = forward.shard;
        assert!(to != cx.config.shard, "a shard asks itself nothing");
        let token = Token(self.insert(forward).pack());
        cx.effects.push(Effect::SendToShard { to, message: Box::new(message(token)) });
        Some(token)
    }
}

pub(crate) const METADATA_LOST: Refusal =
    Refusal::new(ErrorCode::StorageUnavailable, "the metadata of this broker cannot be read");

/// Definite: the batch was not appended. Another broker leads the partition, or soon will.
pub(crate) const NOT_LEADER: Refusal = Refusal {
    code: ErrorCode::NotLeader,
    retry_after_ms: corelog_base::limits::RETRY_AFTER_MS,
    message: "this broker does not lead the partition",
};

impl AdminHandler<'_> {
    /// Handles the controller's answer to a request that was recorded on shard 0 itself.
    pub(crate) fn on_own_answer(&mut self, cx: &mut Cx<'_>, id: JobId, answer: Answer) {
        let Some(forward) = self.forwards.remove(id) else { return };
        *cx.held_bytes -= forward.held_bytes;
        self.on_answer(cx, forward.kind, answer);
    }

    /// Answers a client after the controller has answered.
    pub(crate) fn on_answer(&mut self, cx: &mut Cx<'_>, kind: ForwardKind, answer: Answer) {
        match (kind, answer) {
            (ForwardKind::Create { conn, correlation, name }, answer) => {
                self.connections.end_request(conn);
                self.on_created(cx, conn, correlation, &name, answer);
            }
            (ForwardKind::Alter { conn, correlation, name }, answer) => {
                self.connections.end_request(conn);
                self.on_altered(cx, conn, correlation, &name, answer);
            }
            (ForwardKind::Delete { conn, correlation }, Answer::Changed(id)) => {
                self.connections.end_request(conn);
                self.on_deleted(cx, conn, correlation, id);
            }
            (ForwardKind::Delete { conn, correlation }, Answer::Refused(refusal)) => {
                self.connections.end_request(conn);
                let kind = FrameKind::TopicDelete.to_wire();
                self.connections.refuse_conn(cx, conn, correlation, kind, refusal);
            }
            (ForwardKind::Operate { conn, correlation }, answer) => {
                self.connections.end_request(conn);
                self.on_operated(cx, conn, correlation, answer);
            }
            (ForwardKind::ClusterStatus { conn, correlation }, answer) => {
                self.connections.end_request(conn);
                self.on_cluster_status_answer(cx, conn, correlation, answer);
            }
            (ForwardKind::DeleteRecords(origin), Answer::RecordsDeleted(outcome)) => {
                self.connections.answer_deletion(cx, origin, outcome);
            }
            (kind, answer) => unreachable!("{kind:?} answered with {answer:?}"),
        }
    }
}
