//! Topic requests. List and describe are answered from the view; shard 0 creates, alters and deletes topics.
//!
//! Also applies new views: opens and closes the partitions that this shard serves.

use std::sync::Arc;

use corelog_base::io::connection::Conn;
use corelog_base::limits::RETRY_AFTER_MS;
use corelog_controller::topic::is_valid_name;
use corelog_controller::{Topic, TopicSettings};
use corelog_log::{Compaction, Log, Retention};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{PartitionId, ShardId, TopicId};
use corelog_protocol::message::{
    Cleanup, GROUPS_TOPIC, TOPIC_LIST_MAX, TopicAlter, TopicAlterReply, TopicCreate,
    TopicCreateReply, TopicDelete, TopicDeleteReply, TopicDescribe, TopicDescribeReply, TopicInfo,
    TopicList, TopicListReply, TopicSummary,
};

use super::topic_info::{
    TOPIC_BYTES, new_topic_replicas, replicas_of, topic_info, topic_info_bytes_max,
};
use crate::Cx;
use crate::hosted::groups::{INTERNAL_TOPIC, TOPIC_PENDING};
use crate::lanes::Lanes;
use crate::lanes::lane::ReplyTarget;
use crate::route::forward::{Forward, ForwardKind, Forwards};
use crate::step::message::{Answer, Change, Refusal, ShardMessage};
use crate::wire::connections::Connections;
use crate::wire::replies::OVERLOADED;

/// A change for the controller on this shard, and where its answer goes.
pub(crate) type LocalChange = (ReplyTarget, Change);

/// Handles requests about topics and the cluster.
pub(crate) struct AdminHandler<'a> {
    pub connections: &'a mut Connections,
    pub lanes: &'a Lanes,
    pub forwards: &'a mut Forwards,
}

impl AdminHandler<'_> {
    pub(crate) fn on_topic_create(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        create: TopicCreate,
    ) -> Option<LocalChange> {
        let kind = FrameKind::TopicCreate.to_wire();
        let settings = TopicSettings {
            partitions: create.settings.partitions,
            retention_ms: create.settings.retention_ms,
            retention_bytes: create.settings.retention_bytes,
            cleanup: create.settings.cleanup,
        };
        let refusal = if !is_valid_name(&create.name) {
            Some(Refusal::new(
                ErrorCode::InvalidTopic,
                "a topic name has 1 to 249 characters of [a-zA-Z0-9._-]",
            ))
        } else if let Some(rule) = settings.broken_rule() {
            Some(Refusal::new(ErrorCode::InvalidConfig, rule))
        } else if create.settings.replicas > 0
            && cx.view.version() > 0
            && create.settings.replicas != new_topic_replicas(cx.view)
        {
            Some(Refusal::new(ErrorCode::InvalidConfig, "topics have as many replicas as lanes do"))
        } else if cx.is_view_caught_up() && cx.view.topic(&create.name).is_some() {
            Some(Refusal::new(ErrorCode::TopicExists, "a topic of this name exists"))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            self.connections.refuse_conn(cx, conn, correlation, kind, refusal);
            return None;
        }
        let name: Box<str> = create.name.into();
        let change = Change::TopicCreate { name: name.clone(), settings };
        self.ask_change(cx, conn, ForwardKind::Create { conn, correlation, name }, change)
    }

    pub(crate) fn on_topic_delete(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        delete: TopicDelete,
    ) -> Option<LocalChange> {
        let change = Change::TopicDelete { name: delete.name.into() };
        self.ask_change(cx, conn, ForwardKind::Delete { conn, correlation }, change)
    }

    pub(crate) fn on_topic_alter(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        alter: TopicAlter,
    ) -> Option<LocalChange> {
        let name: Box<str> = alter.name.into();
        let change = Change::TopicAlter { name: name.clone(), changes: alter.changes };
        self.ask_change(cx, conn, ForwardKind::Alter { conn, correlation, name }, change)
    }

    /// Sends a metadata change to shard 0. On shard 0 itself the request is recorded in the same way, but answered
    /// without a message.
    pub(crate) fn ask_change(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        kind: ForwardKind,
        change: Change,
    ) -> Option<LocalChange> {
        if let Some(session) = self.connections.sessions.answerable(conn) {
            session.requests += 1;
        }
        let shard = ShardId(0);
        let (correlation, kind_number) = match &kind {
            ForwardKind::Create { correlation, .. } => (*correlation, FrameKind::TopicCreate),
            ForwardKind::Delete { correlation, .. } => (*correlation, FrameKind::TopicDelete),
            ForwardKind::Alter { correlation, .. } => (*correlation, FrameKind::TopicAlter),
            ForwardKind::Operate { correlation, .. } => (*correlation, FrameKind::Operate),
            kind => unreachable!("{kind:?} is no change"),
        };
        let kind_number = kind_number.to_wire();
        if let Change::TopicCreate { name, .. }
        | Change::TopicDelete { name }
        | Change::TopicAlter { name, .. } = &change
            && &**name == GROUPS_TOPIC
        {
            self.connections.end_request(conn);
            self.connections.refuse_conn(cx, conn, correlation, kind_number, INTERNAL_TOPIC);
            return None;
        }
        let forward = Forward { shard, kind, held_bytes: 512 };
        if cx.config.shard == shard {
            *cx.held_bytes += forward.held_bytes;
            let id = self.forwards.insert(forward);
            return Some((ReplyTarget::FanOut(id), change));
        }
        let message = |token| ShardMessage::Change { token, change };
        if self.forwards.send(cx, forward, message).is_none() {
            self.connections.end_request(conn);
            self.connections.refuse_conn(cx, conn, correlation, kind_number, OVERLOADED);
        }
        None
    }

    pub(crate) fn on_created(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        name: &str,
        answer: Answer,
    ) {
        let deleted = "the topic was created, but deleted before the reply";
        let topic = self.changed_topic(cx, name, answer, deleted);
        let reply = topic.map(|topic| TopicCreateReply { topic });
        self.connections.reply(cx, conn, correlation, FrameKind::TopicCreate, reply);
    }

    pub(crate) fn on_altered(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        name: &str,
        answer: Answer,
    ) {
        let deleted = "the topic was altered, but deleted before the reply";
        let topic = self.changed_topic(cx, name, answer, deleted);
        let reply = topic.map(|topic| TopicAlterReply { topic });
        self.connections.reply(cx, conn, correlation, FrameKind::TopicAlter, reply);
    }

    /// The topic after a change. Fails if it was deleted before the answer.
    fn changed_topic(
        &self,
        cx: &Cx<'_>,
        name: &str,
        answer: Answer,
        meanwhile: &'static str,
    ) -> Result<TopicInfo, Refusal> {
        match answer {
            Answer::Changed(id) => match cx.view.topic(name) {
                Some(topic) if topic.id == id => Ok(self.topic_info(cx, topic)),
                _ => Err(Refusal::new(ErrorCode::UnknownTopic, meanwhile)),
            },
            Answer::Refused(refusal) => Err(refusal),
            answer => unreachable!("a change of a topic was answered with {answer:?}"),
        }
    }

    pub(crate) fn on_deleted(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        id: TopicId,
    ) {
        self.connections.send_message(cx, conn, correlation, &TopicDeleteReply { id });
    }

    pub(crate) fn on_topic_list(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        list: &TopicList,
    ) {
        let most = match list.count_max as usize {
            0 => TOPIC_LIST_MAX,
            count => count.min(TOPIC_LIST_MAX),
        };
        // Assumes the longest names, 249 bytes each.
        let fits = (cx.config.frame_bytes_max / TOPIC_BYTES).max(1);
        let count = cx.view.state().topics().size().min(most).min(fits);
        if !cx.can_hold(count * TOPIC_BYTES) {
            let kind = FrameKind::TopicList.to_wire();
            return self.connections.refuse_conn(cx, conn, correlation, kind, OVERLOADED);
        }
        let mut after =
            cx.view.state().topics_after(&list.after).filter(|it| &*it.name != GROUPS_TOPIC);
        let summary = |topic: &Arc<Topic>| TopicSummary {
            id: topic.id,
            name: topic.name.to_string(),
            partitions: topic.settings.partitions,
            replicas: replicas_of(cx.view, topic),
        };
        let topics = after.by_ref().take(most.min(fits)).map(summary).collect();
        let reply = TopicListReply { topics, more: after.next().is_some() };
        drop(after);
        self.connections.send_message(cx, conn, correlation, &reply);
    }

    pub(crate) fn on_topic_describe(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        describe: &TopicDescribe,
        is_leading_metadata: bool,
    ) {
        let refusal = match cx.view.topic(&describe.name) {
            Some(topic) => {
                if cx.can_hold(topic_info_bytes_max(cx.view, topic)) {
                    let reply = TopicDescribeReply { topic: self.topic_info(cx, topic) };
                    return self.connections.send_message(cx, conn, correlation, &reply);
                }
                OVERLOADED
            }
            None if describe.name == GROUPS_TOPIC => TOPIC_PENDING,
            None => Refusal {
                code: ErrorCode::UnknownTopic,
                // Only the metadata leader is certainly up to date. The hint makes clients ask again before they
                // believe the answer.
                retry_after_ms: match cx.config.is_clustered() && !is_leading_metadata {
                    true => RETRY_AFTER_MS,
                    false => 0,
                },
                message: "no topic of this name",
            },
        };
        let kind = FrameKind::TopicDescribe.to_wire();
        self.connections.refuse_conn(cx, conn, correlation, kind, refusal);
    }

    fn topic_info(&self, cx: &Cx<'_>, topic: &Topic) -> TopicInfo {
        let epoch_here =
            |lane| self.lanes.index_of(lane).map(|at| self.lanes[usize::from(at)].log.epoch());
        topic_info(cx.view, topic, cx.config.shards, epoch_here)
    }
}

/// Adds a partition to a log, or applies the changed settings of its topic.
pub(crate) fn open_in_log(log: &mut Log, partition: PartitionId, topic: &Topic) {
    let TopicSettings { retention_ms, retention_bytes, cleanup, .. } = topic.settings;
    log.open_partition(partition, Retention { age_ms: retention_ms, bytes: retention_bytes });
    let Cleanup { policy, lag_ms_min, lag_ms_max, tombstone_ms } = cleanup;
    let compaction = Compaction { lag_ms_min, lag_ms_max, tombstone_ms };
    log.set_compaction(partition, policy.compacts().then_some(compaction));
}
