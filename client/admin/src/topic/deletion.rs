//! Deletes, undeletes and purges topics.

use std::collections::BTreeSet;

use corelog::access::{self, Permission, Quota, QuotaEntity, QuotaKind, ResourceKind};
use corelog::{Admin, DeletedTopicSummary, ErrorCode, Position, TopicId, TopicInfo};
use corelog_protocol::command;

use super::Topic;
use super::removal::count_records;
use crate::units::{self, counted, millis, time};
use crate::{Change, Error, ErrorKind, Operation, Preview, Result, Session, input, results};

const SEE_LIST: &str =
    "`corelog topic list --deleted` shows the topics that are in their grace period";

input! {
    /// Delete a topic. Its data is kept for a grace period, three days by default, in which `undelete` brings it back.
    pub struct DeleteTopic {
        /// Name of the topic.
        pub topic: String,
        /// Skip the grace period and free the disk space. If the topic is already deleted, end its grace period.
        #[arg(long)]
        #[serde(default)]
        pub purge: bool,
        /// Purge the already deleted topic with this id, and not the live topic of the same name.
        #[arg(long, value_name = "ID")]
        pub id: Option<u32>,
    }
}

results! {
    struct TopicDeletion(name: &str, grace_ms: u64) {
        deleted: String = name.into(),
        /// How long the topic can be undeleted, in ms. 0 means that the deletion is final.
        grace_ms: u64,
    }
}

/// The topic that a deletion applies to.
#[derive(Debug)]
pub enum DeletionTarget {
    Live(Box<TopicInfo>),
    Deleted(DeletedTopicSummary),
}

impl DeleteTopic {
    /// Finds the topic. Only a purge can apply to a topic that is already deleted.
    pub fn target(&self, session: &Session) -> Result<DeletionTarget> {
        if self.id.is_some() && !self.purge {
            let message = "an id chooses among topics that are already deleted";
            return Err(ErrorKind::Input.error(message, "add --purge, or leave out --id"));
        }
        if self.id.is_some() {
            return find_deleted(session, &self.topic, self.id).map(DeletionTarget::Deleted);
        }

        match session.admin.describe_topic(&self.topic) {
            Ok(info) => Ok(DeletionTarget::Live(info.into())),
            Err(corelog::Error::UnknownTopic(_)) if self.purge => {
                find_deleted(session, &self.topic, None).map(DeletionTarget::Deleted)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn preview_live(&self, session: &Session, info: &TopicInfo) -> Result<Preview> {
        let topic = &self.topic;
        if Topic::from(info).protected {
            let unprotect = command!("corelog topic unprotect {}", topic);
            return Err(ErrorKind::Refused.error(
                format!("topic {topic} is protected against deletion"),
                format!("remove the protection with {unprotect}"),
            ));
        }

        let (count, records) = count_records(session, info, Position::End);
        let partitions = counted(info.settings.partitions.into(), "partition");
        let queues = match session.admin.list_queues(topic) {
            Ok(queues) if !queues.is_empty() => {
                format!("all its queues with their jobs, such as {}", queues.join(", "))
            }
            _ => "any queues on it".into(),
        };
        let finality = match info.delete_grace_ms {
            _ if self.purge => "The topic cannot be undeleted.".into(),
            0 => "The topic cannot be undeleted, because `log.delete_grace_ms` is 0 or the cluster version is below 5.".into(),
            ms => format!("It can be undeleted for {}, unless the cluster runs out of space first.", millis(ms)),
        };

        let loss = format!("Deletes topic {topic} with {records} in {partitions}.");
        let preview = Preview::of_topic(topic)
            .loss(count, "records", loss)
            .note(format!("Deletes the offsets of all groups in it, and {queues}."))
            .note(finality);
        Ok(match self.deleted_of_same_name(session).filter(|_| self.purge) {
            Some(others) => preview.note(format!(
                "This is the LIVE topic. To purge a deleted topic of that name instead, add --id: {others}."
            )),
            None => preview,
        })
    }

    /// Describes the earlier topics of this name that are still in their grace period.
    fn deleted_of_same_name(&self, session: &Session) -> Option<String> {
        let mut others = session.admin.list_deleted_topics().ok()?;
        others.retain(|deleted| deleted.name == self.topic);
        (!others.is_empty()).then(|| describe_all(&others))
    }
}

impl Operation for DeleteTopic {
    type Output = TopicDeletion;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let has_grace_period = match self.target(session)? {
            DeletionTarget::Live(info) if !self.purge => {
                session.admin.delete_topic(&self.topic)?;
                return Ok(TopicDeletion::of(&self.topic, info.delete_grace_ms));
            }
            DeletionTarget::Live(info) => {
                session.admin.delete_and_purge_topic(&self.topic)?;
                info.delete_grace_ms > 0
            }
            DeletionTarget::Deleted(deleted) => {
                session.admin.purge_deleted_topics(&[deleted.id])?;
                true
            }
        };

        // A purge is expected to leave nothing behind.
        if has_grace_period && let Some(others) = self.deleted_of_same_name(session) {
            let topic = &self.topic;
            session.warn(format!(
                "other deleted topics named {topic} are kept: {others}. Choose one with --id to purge it"
            ));
        }
        Ok(TopicDeletion::of(&self.topic, 0))
    }
}

impl Change for DeleteTopic {
    fn preview(&self, session: &Session) -> Result<Preview> {
        match self.target(session)? {
            DeletionTarget::Live(info) => self.preview_live(session, &info),
            DeletionTarget::Deleted(deleted) => {
                let loss = format!(
                    "Purges the deleted topic {} ({}), so that it can no longer be undeleted.",
                    deleted.name,
                    describe(&deleted)
                );
                Ok(Preview::of_topic(&self.topic).loss(None, "records", loss))
            }
        }
    }
}

input! {
    /// Bring back a deleted topic with its records, configs, group offsets and queues. With a cluster key, only an admin
    /// may do this.
    pub struct UndeleteTopic {
        /// The name that the topic had.
        pub topic: String,
        /// Bring the topic back under this name, for example because a new topic has taken the old one.
        #[arg(long = "as", value_name = "NAME")]
        #[serde(rename = "as")]
        pub new_name: Option<String>,
        /// Choose among several deleted topics of the same name. `topic list --deleted` shows the ids.
        #[arg(long, value_name = "ID")]
        pub id: Option<u32>,
        /// Use the name even if Kafka consumers have just read another topic under it. Stop them first.
        #[arg(long)]
        #[serde(default)]
        pub force: bool,
    }
}

impl UndeleteTopic {
    fn name(&self) -> &str {
        self.new_name.as_deref().unwrap_or(&self.topic)
    }

    fn name_taken(&self) -> Error {
        let undelete = match self.id {
            Some(id) => command!("corelog topic undelete {} --id {} --as NEW", self.topic, id),
            None => command!("corelog topic undelete {} --as NEW", self.topic),
        };
        ErrorKind::Refused.error(
            format!("a live topic is named {}, and an undelete never replaces one", self.name()),
            format!("choose another name with {undelete}"),
        )
    }

    /// Refuses a topic that would fill a disk quota, because the quota's live topics would then reject records.
    fn check_disk_quotas(&self, session: &Session, deleted: &DeletedTopicSummary) -> Result<()> {
        for Quota { entity, kind, limit } in session.admin.list_quotas()? {
            let (QuotaEntity::Topics(topics), QuotaKind::Disk) = (entity, kind) else { continue };
            if !topics.matches(self.name()) {
                continue;
            }

            let replies = session.ask_each(Admin::topic_space)?.replies;
            let spaces = replies.iter().flat_map(|(_, spaces)| spaces);
            let own = spaces.filter(|space| space.topic == deleted.id).map(|space| space.live);
            let bytes = own.sum::<u64>() / u64::from(deleted.replicas).max(1);
            let uses = session.admin.list_disk_quota_uses()?;
            let used = uses.iter().find(|used| used.topics == topics).map_or(0, |used| used.bytes);
            if bytes > 0 && used + bytes >= limit {
                let size = units::bytes(bytes);
                let set = command!("corelog quota set --topic {} --disk SIZE", topics);
                return Err(ErrorKind::Refused.error(
                    format!("the topic has {size}, which would fill the disk quota of {topics}"),
                    format!("raise it with {set}, or choose another name with --as"),
                ));
            }
        }
        Ok(())
    }

    /// Kafka clients identify a topic by its name, so they keep their positions and sequence numbers across a swap.
    fn successor_warning(&self, session: &Session, own: &DeletedTopicSummary) -> Option<String> {
        let name = self.name();
        let others = session.admin.list_deleted_topics().ok()?;
        others.iter().any(|other| other.name == name && other.deleted_at_ms > own.deleted_at_ms).then(|| {
            format!(
                "Another topic has had the name {name} in the meantime. Kafka clients that have used it must not be \
                 running, or else consumers skip records and producers fail."
            )
        })
    }

    /// Says who may read the topic afterwards. ACL rules apply to names, so a new name can change that.
    fn readers(&self, session: &Session) -> Result<String> {
        if session.admin.login()?.principal.is_empty() {
            return Ok(
                "Every client will be able to read it, because the cluster has no key.".into()
            );
        }

        let mut rules = session.admin.list_rules()?;
        rules.retain(|rule| {
            rule.kind == ResourceKind::Topic
                && rule.pattern.matches(self.name())
                && rule.operations().contains(access::Operation::Read)
        });
        let principals = |permission| {
            let matching = rules.iter().filter(|rule| rule.permission == permission);
            Vec::from_iter(matching.map(|rule| rule.principal.as_str()).collect::<BTreeSet<_>>())
        };

        let readers = [vec!["Role:admin"], principals(Permission::Allow)].concat().join(", ");
        let exceptions = match principals(Permission::Deny).join(", ") {
            denied if denied.is_empty() => denied,
            denied => format!(", except {denied}"),
        };
        Ok(format!("Under the name {}, it can be read by {readers}{exceptions}.", self.name()))
    }
}

impl Operation for UndeleteTopic {
    type Output = Topic;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let deleted = find_deleted(session, &self.topic, self.id)?;
        self.check_disk_quotas(session, &deleted)?;
        let undelete = if self.force { Admin::force_undelete_topic } else { Admin::undelete_topic };
        match undelete(&session.admin, deleted.id, self.name()) {
            Ok(info) => {
                self.successor_warning(session, &deleted)
                    .into_iter()
                    .for_each(|text| session.warn(text));
                Ok(Topic::from(&info))
            }
            Err(error) if error.code() == Some(ErrorCode::TopicExists) => Err(self.name_taken()),
            Err(error) => Err(error.into()),
        }
    }
}

impl Change for UndeleteTopic {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let deleted = find_deleted(session, &self.topic, self.id)?;
        if session.admin.describe_topic(self.name()).is_ok() {
            return Err(self.name_taken());
        }

        self.check_disk_quotas(session, &deleted)?;

        let effect = format!(
            "Brings back topic {} ({}) as {}.",
            deleted.name,
            describe(&deleted),
            self.name()
        );
        let preview = Preview::default().note(effect).note(self.readers(session)?);
        Ok(self.successor_warning(session, &deleted).into_iter().fold(preview, Preview::note))
    }
}

/// Finds the deleted topic with this name. If there are several, `id` must choose one, because guessing could bring back
/// or purge the wrong records.
fn find_deleted(session: &Session, name: &str, id: Option<u32>) -> Result<DeletedTopicSummary> {
    let mut found = session.admin.list_deleted_topics()?;
    found.retain(|deleted| deleted.name == name && id.is_none_or(|id| deleted.id == TopicId(id)));
    if found.len() > 1 {
        return Err(ErrorKind::Input.error(
            format!("{} deleted topics are named {name}: {}", found.len(), describe_all(&found)),
            "choose one with --id; `corelog topic list --deleted` shows their sizes",
        ));
    }

    let with_id = id.map(|id| format!(" and the id {id}")).unwrap_or_default();
    let message = format!("no deleted topic has the name {name}{with_id}");
    found.pop().ok_or_else(|| ErrorKind::NotFound.error(message, SEE_LIST))
}

fn describe(deleted: &DeletedTopicSummary) -> String {
    format!("id {}, deleted at {}", deleted.id, time(deleted.deleted_at_ms))
}

/// Describes the most recently created of these topics.
fn describe_all(topics: &[DeletedTopicSummary]) -> String {
    const SHOWN_MAX: usize = 5;
    let mut texts: Vec<_> = topics.iter().rev().take(SHOWN_MAX).map(describe).collect();
    if topics.len() > SHOWN_MAX {
        texts.push(format!("{} more", topics.len() - SHOWN_MAX));
    }
    texts.join("; ")
}
