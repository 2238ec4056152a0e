//! The rights that each request needs. No match over kinds of requests has a `_` arm here, so a new kind does not
//! compile without a rule.

use corelog_base::planted::{Bug, is_planted};
use corelog_controller::{GroupConfigEdit, State};
use corelog_protocol::access::Operation::{
    Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write,
};
use corelog_protocol::access::ResourceKind::{Cluster, Group, Topic, TransactionalId};
use corelog_protocol::access::{CLUSTER_NAME, Operation};
use corelog_protocol::ids::{PartitionId, ProducerId};
use corelog_protocol::message::{
    AccessEdit, AccessSubject, GroupRequest, HIDDEN_TOPIC, QueueConfigure, QueueRequest,
    TopicAlter, TopicChanges,
};

use super::{Denial, DenyReason, Grants, Rights, Subject};
use crate::kafka_group::classic::ClassicRequest;
use crate::kafka_group::{ConsumerRequest, KafkaGroupRequest, OffsetChange, ShareRequest};
use crate::transaction::{Action, Coordination, TransactionRequest};
use crate::{AdminRequest, Request, TopicCheck};

type Verdict = Result<(), DenyReason>;

/// Returns the subject for which the request is allowed.
#[inline(never)]
pub(super) fn require(
    grants: &mut Grants,
    metadata: &State,
    request: &Request,
) -> Result<Subject, DenyReason> {
    let Some(subject) = grants.subject().cloned() else {
        return Err(grants.rights(metadata).denial(Describe, Cluster, CLUSTER_NAME).into());
    };
    if !subject.is_unlimited() {
        Check { grants, metadata, rights: Rights::new(&subject, metadata) }.request(request)?;
    }
    Ok(subject)
}

/// Borrows what the check of one request needs.
struct Check<'a> {
    grants: &'a mut Grants,
    metadata: &'a State,
    rights: Rights<'a>,
}

impl Check<'_> {
    fn request(&mut self, request: &Request) -> Verdict {
        match request {
            Request::Produce(produce) => self.partitions(Write, [produce.header.partition]),
            Request::Fetch(fetch, _) => {
                self.partitions(Read, fetch.partitions.iter().map(|wanted| wanted.partition))
            }
            Request::Offsets(queries) => {
                self.partitions(Describe, queries.iter().map(|query| query.partition))
            }
            Request::DeleteRecords(deletion) => self.partitions(Delete, [deletion.partition]),
            Request::Group(request) => self.group_request(request),
            Request::KafkaGroup(request) => self.kafka_group_request(request),
            Request::Queue(_) if is_planted(Bug::QueueRightsNotChecked) => Ok(()),
            Request::Queue(request) => self.queue_request(request),
            Request::Transaction(request) => self.transaction_request(request),
            Request::Admin(request) => self.admin_request(request),
        }
    }

    fn group_request(&mut self, request: &GroupRequest) -> Verdict {
        let group = request.group();
        match request {
            // The coordinator matches a pattern only against the topics that the member may read.
            GroupRequest::Heartbeat(heartbeat) => {
                self.membership(group)?;
                self.topics(Read, heartbeat.subscription.iter().flat_map(|wanted| &wanted.topics))?;
                self.partitions_unless_deleted(
                    Read,
                    heartbeat.stalled_at.iter().map(|record| record.partition),
                )
            }
            GroupRequest::Commit(commit) => {
                self.membership(group)?;
                self.partitions_unless_deleted(
                    Read,
                    commit.offsets.iter().map(|offset| offset.partition),
                )
            }
            GroupRequest::Reset(reset) => {
                self.group(Read, group)?;
                self.partitions_unless_deleted(
                    Read,
                    reset.offsets.iter().map(|offset| offset.partition),
                )
            }
            GroupRequest::RemoveMember(_) => self.group(Read, group),
            GroupRequest::Delete(_) => self.group(Delete, group),
            // The coordinator filters the topics in these answers, and the groups in a list.
            GroupRequest::Offsets(_) | GroupRequest::Describe(_) => self.group(Describe, group),
            GroupRequest::List(_) => Ok(()),
        }
    }

    fn kafka_group_request(&mut self, request: &KafkaGroupRequest) -> Verdict {
        match request {
            KafkaGroupRequest::Classic { group, request } => match request {
                ClassicRequest::Join(_)
                | ClassicRequest::Sync(_)
                | ClassicRequest::Heartbeat(_)
                | ClassicRequest::Leave(_) => self.membership(group),
                ClassicRequest::Describe => self.group(Describe, group),
            },
            KafkaGroupRequest::Consumer { group, request } => match request {
                ConsumerRequest::Heartbeat(heartbeat)
                | ConsumerRequest::Share(ShareRequest::Heartbeat(heartbeat)) => {
                    self.membership(group)?;
                    self.topics(Read, heartbeat.topics.iter().flatten())
                }
                ConsumerRequest::Commit(commit) => {
                    self.membership(group)?;
                    self.partitions_unless_deleted(
                        Read,
                        commit.changes.iter().map(OffsetChange::partition),
                    )
                }
                ConsumerRequest::DeleteOffsets(partitions) => {
                    self.group(Delete, group)?;
                    self.partitions_unless_deleted(Read, partitions.iter().copied())
                }
                // The coordinator filters the topics in these answers, and the groups in a list.
                ConsumerRequest::FetchOffsets(_)
                | ConsumerRequest::Describe
                | ConsumerRequest::Share(ShareRequest::Describe | ShareRequest::Topics) => {
                    self.group(Describe, group)
                }
                ConsumerRequest::Share(
                    ShareRequest::AddTopics(_) | ShareRequest::RemoveTopics(_),
                ) => self.group(Delete, group),
            },
            KafkaGroupRequest::List { .. } => Ok(()),
        }
    }

    /// A write names no transactional id. The coordinator checks Write on that id when a lane joins.
    fn transaction_request(&mut self, request: &TransactionRequest) -> Verdict {
        match request {
            TransactionRequest::Coordinate(Coordination { id, action, .. }) => Ok(self
                .rights
                .require(Write, TransactionalId, id)
                .or_else(|denial| match action {
                    Action::Abort => self.rights.require_cluster(Alter).or(Err(denial)),
                    Action::Init { .. } | Action::Add { .. } | Action::End { .. } => Err(denial),
                })?),
            // The coordinator filters the list, and the partitions in it.
            TransactionRequest::List(list) if list.id.is_empty() => Ok(()),
            TransactionRequest::List(list) => {
                Ok(self.rights.require(Describe, TransactionalId, &list.id)?)
            }
            TransactionRequest::Write(write) => {
                self.partitions(Write, write.batches.iter().map(|batch| batch.partition))?;
                for acceptance in &write.acceptances {
                    self.membership(&acceptance.queue)?;
                    self.partitions(Read, [acceptance.partition])?;
                }
                let Some(staged) = &write.offsets else { return Ok(()) };
                self.membership(&staged.group)?;
                self.partitions_unless_deleted(
                    Read,
                    staged.offsets.iter().map(|offset| offset.partition),
                )
            }
            TransactionRequest::Producers(producers) => {
                if producers.abort != ProducerId::NONE {
                    self.rights.require_cluster(Alter)?;
                }
                self.partitions(Read, [producers.partition])
            }
        }
    }

    /// A queue counts as a group, like Kafka's share groups.
    fn queue_request(&mut self, request: &QueueRequest) -> Verdict {
        let on_topic = match request {
            QueueRequest::Fetch(fetch) => self.membership(&fetch.queue).map(|()| Read),
            QueueRequest::Watch(watch) => self.membership(&watch.queue).map(|()| Read),
            QueueRequest::Configure(configure) => {
                self.group(if configure.replace { AlterConfigs } else { Read }, &configure.queue)?;
                // A restart can finish jobs, as a purge does.
                if configure.restart {
                    self.group(Delete, &configure.queue)?;
                }
                self.dead_letter_topic(configure)?;
                Ok(Read)
            }
            QueueRequest::Delete(delete) => self.group(Delete, &delete.queue).map(|()| Read),
            QueueRequest::Edit(edit) => self.group(Delete, &edit.queue).map(|()| Read),
            // The handler filters the list of all queues.
            QueueRequest::Describe(describe) if describe.queue.is_empty() => Ok(Describe),
            QueueRequest::Describe(describe) => {
                self.group(Describe, &describe.queue).map(|()| Describe)
            }
        };
        self.partitions(on_topic?, [request.partition()])
    }

    /// The broker will create and write a queue's dead-letter topic in the subject's name.
    ///
    /// A worker needs no such right to copy a queue from partition 0 to another partition. That gives it nothing: the queue
    /// checks the rights again for each dead letter.
    fn dead_letter_topic(&self, configure: &QueueConfigure) -> Result<(), Denial> {
        let Some(settings) = &configure.settings else { return Ok(()) };
        let target = settings.dead_letter_topic.as_str();
        let topic = self.metadata.topic_of(configure.partition);
        let index = topic.and_then(|topic| topic.index_of(configure.partition));
        let is_copy = !configure.replace && index != Some(0);
        if is_copy || ["", HIDDEN_TOPIC].contains(&target) {
            return Ok(());
        }
        self.rights.require(Write, Topic, target)?;
        self.rights.require_creation(target)
    }

    fn admin_request(&mut self, request: &AdminRequest) -> Verdict {
        let rights = self.rights;
        let verdict = match request {
            // The handler filters the list. Only Kafka's translations get the view, and they filter what they show.
            AdminRequest::TopicList(_) | AdminRequest::LiveView => Ok(()),
            AdminRequest::TopicDescribe(describe) => {
                rights.require(Describe, Topic, &describe.name)
            }
            AdminRequest::TopicCreate(create)
            | AdminRequest::TopicCheck(TopicCheck::Create(create)) => {
                rights.require_creation(&create.name)
            }
            AdminRequest::TopicAlter(alter)
            | AdminRequest::TopicCheck(TopicCheck::Alter(alter)) => alteration(rights, alter),
            AdminRequest::TopicDelete(delete) => rights.require(Delete, Topic, &delete.name),
            AdminRequest::TopicDeleteById(id) => {
                let topic = self.metadata.topic_with_id(*id).ok_or(DenyReason::UnknownTopic)?;
                rights.require_topic_by_id(Delete, &topic.name)
            }
            AdminRequest::GroupAlter { group, edits, .. } => group_alteration(rights, group, edits),
            AdminRequest::Relay(request) => return self.request(&request.to_request()),
            AdminRequest::Operate(_) => rights.require_cluster(AlterConfigs),
            AdminRequest::ClusterStatus(_)
            | AdminRequest::Status(_)
            | AdminRequest::ClientList(_) => rights.require_cluster(Describe),
            AdminRequest::Health | AdminRequest::SlowRequests(_) => report(rights),
            AdminRequest::Space(space) => space_report(rights, space.pause_cleaner),
            AdminRequest::SpacePage(page) => space_report(rights, page.pause_cleaner),
            AdminRequest::Directories(partitions) => {
                rights.require_cluster(Describe)?;
                return self.partitions_unless_deleted(Describe, partitions.iter().copied());
            }
            AdminRequest::AccessChange(change) => access_change(rights, &change.edits),
            AdminRequest::AccessDescribe(describe) => match describe.subject {
                AccessSubject::Quotas => rights.require_cluster(DescribeConfigs),
                _ => rights.require_cluster(Describe),
            },
        };
        Ok(verdict?)
    }

    fn partitions(
        &mut self,
        operation: Operation,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) -> Verdict {
        let require =
            |partition| self.grants.require_partition(self.metadata, operation, partition);
        partitions.into_iter().try_for_each(require)
    }

    /// Like [`Self::partitions`], for handlers that ignore deleted partitions. A deleted one must not fail the request.
    fn partitions_unless_deleted(
        &mut self,
        operation: Operation,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Verdict {
        for partition in partitions {
            match self.grants.require_partition(self.metadata, operation, partition) {
                Err(DenyReason::UnknownPartition(_)) if self.metadata.is_deleted(partition) => {}
                verdict => verdict?,
            }
        }
        Ok(())
    }

    fn topics<'n>(
        &self,
        operation: Operation,
        mut names: impl Iterator<Item = &'n String>,
    ) -> Verdict {
        Ok(names.try_for_each(|name| self.rights.require(operation, Topic, name))?)
    }

    fn group(&self, operation: Operation, name: &str) -> Verdict {
        Ok(self.rights.require(operation, Group, name)?)
    }

    /// Read on a group or queue, for a request that is frequent or may wait.
    fn membership(&mut self, name: &str) -> Verdict {
        Ok(self.grants.require_membership(self.metadata, name)?)
    }
}

/// More partitions need Alter. Anything else needs AlterConfigs, even a request that changes nothing.
fn alteration(rights: Rights<'_>, alter: &TopicAlter) -> Result<(), Denial> {
    let TopicChanges { partitions, force, .. } = alter.changes;
    if partitions.is_some() {
        rights.require(Alter, Topic, &alter.name)?;
        let only_partitions = TopicChanges { partitions, force, ..TopicChanges::default() };
        if alter.changes == only_partitions && alter.configs.is_empty() {
            return Ok(());
        }
    }
    rights.require(AlterConfigs, Topic, &alter.name)
}

/// A group's dead-letter topic gets records of any topic that the group reads, now or later.
fn group_alteration(
    rights: Rights<'_>,
    group: &str,
    edits: &[GroupConfigEdit],
) -> Result<(), Denial> {
    rights.require(AlterConfigs, Group, group)?;
    for target in edits.iter().filter_map(GroupConfigEdit::dead_letter_topic) {
        rights.require_every(Read, Topic)?;
        rights.require(Write, Topic, target)?;
        rights.require_creation(target)?;
    }
    Ok(())
}

/// Quotas need AlterConfigs, as in Kafka. Anything else needs Alter, even a change without edits.
fn access_change(rights: Rights<'_>, edits: &[AccessEdit]) -> Result<(), Denial> {
    let quota_count = edits.iter().filter(|edit| edit.is_about_quota()).count();
    if quota_count > 0 {
        rights.require_cluster(AlterConfigs)?;
        if quota_count == edits.len() {
            return Ok(());
        }
    }
    rights.require_cluster(Alter)
}

/// A report may name any topic and any group, also within a sentence, where no filter could find the name.
fn report(rights: Rights<'_>) -> Result<(), Denial> {
    rights.require_cluster(Describe)?;
    rights.require_every(Describe, Topic)?;
    rights.require_every(Describe, Group)
}

fn space_report(rights: Rights<'_>, pause_cleaner: Option<bool>) -> Result<(), Denial> {
    if pause_cleaner.is_some() {
        rights.require_cluster(AlterConfigs)?;
    }
    report(rights)
}
