//! Requests about consumer groups, in both protocols.
//!
//! The coordinator filters the topics and the group lists that it returns, so neither needs a permission check here.

use corelog_controller::{GroupConfigEdit, View};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation::{AlterConfigs, Delete, Describe, Read, Write};
use corelog_protocol::access::ResourceKind::Topic;
use corelog_protocol::message::{
    CommittedOffset, GROUP_NAME_BYTES_MAX, GroupCommit, GroupDelete, GroupDescribe, GroupHeartbeat,
    GroupList, GroupOffsets, GroupPrune, GroupRemoveMember, GroupReset, Subscription,
    is_queue_name,
};

use super::topics::validate_config_count;
use super::{AdminRoute, Check, Cost, Freshness, Invalid, Verdict, name_partition};
use crate::kafka_group::classic::ClassicRequest;
use crate::kafka_group::{
    ConsumerRequest, KafkaGroupRequest, OffsetChange, SHARE_GROUP_NAME_RULE, ShareRequest,
};
use crate::{ChangeDescription, GroupAlter, Refusal};

/// Maximum number of offsets to list when describing a reset or a deletion.
const OFFSETS_MAX: usize = 16;

declare!(GroupHeartbeat {
    // The coordinator matches a pattern only against the topics that the member may read.
    rights: |heartbeat, check| {
        check.membership(&heartbeat.group)?;
        check.topics(Read, heartbeat.subscription.iter().flat_map(|wanted| &wanted.topics))?;
        let stalled = heartbeat.stalled_at.iter().map(|record| record.partition);
        check.partitions_unless_deleted(Read, stalled)
    },
    cost: |_| Cost::Free,
    validate: |heartbeat| {
        heartbeat.check()?;
        Ok(heartbeat.subscription.iter().try_for_each(Subscription::check)?)
    },
    audit: |_, _| None,
});

declare!(GroupCommit {
    rights: |commit, check| {
        check.membership(&commit.group)?;
        let partitions = commit.offsets.iter().map(|offset| offset.partition);
        check.partitions_unless_deleted(Read, partitions)
    },
    cost: |_| Cost::Free,
    validate: |commit| {
        commit.check()?;
        Ok(commit.offsets.iter().try_for_each(CommittedOffset::check)?)
    },
    audit: |_, _| None,
});

declare!(GroupReset {
    rights: |reset, check| {
        check.group(Read, &reset.group)?;
        let partitions = reset.offsets.iter().map(|offset| offset.partition);
        check.partitions_unless_deleted(Read, partitions)
    },
    cost: |_| Cost::Request,
    validate: |reset| {
        reset.check()?;
        Ok(reset.offsets.iter().try_for_each(CommittedOffset::check)?)
    },
    audit: |reset, view| Some(describe_reset(view, reset)),
});

declare!(GroupRemoveMember {
    rights: |removal, check| check.group(Read, &removal.group),
    cost: |_| Cost::Request,
    validate: |removal| Ok(removal.check()?),
    audit: |GroupRemoveMember { group, member }, _| {
        Some(ChangeDescription::of_group("remove group member", group).with("member", member))
    },
});

declare!(GroupDelete {
    rights: |delete, check| check.group(Delete, &delete.group),
    cost: |_| Cost::Request,
    validate: |delete| Ok(delete.check()?),
    audit: |delete, _| Some(ChangeDescription::of_group("delete group", &delete.group)),
});

declare!(GroupPrune {
    rights: |prune, check| {
        check.group(Delete, &prune.group)?;
        if prune.topic.is_empty() { Ok(()) } else { check.topic(Read, &prune.topic) }
    },
    cost: |_| Cost::Request,
    validate: |prune| Ok(prune.check()?),
    audit: |GroupPrune { group, topic, .. }, _| match topic.is_empty() {
        true => Some(ChangeDescription::of_group("delete group", group)),
        false => Some(ChangeDescription::of_group("delete offsets", group).with("topic", topic)),
    },
});

declare!(GroupOffsets {
    rights: |offsets, check| check.group(Describe, &offsets.group),
    cost: |_| Cost::Request,
    validate: |offsets| Ok(offsets.check()?),
    audit: |_, _| None,
});

declare!(GroupDescribe {
    rights: |describe, check| check.group(Describe, &describe.group),
    cost: |_| Cost::Request,
    validate: |describe| Ok(describe.check()?),
    audit: |_, _| None,
});

declare!(GroupList {
    rights: |_, _| Ok(()),
    cost: |_| Cost::Request,
    validate: |list| Ok(list.check()?),
    audit: |_, _| None,
});

declare!(GroupAlter {
    rights: |alter, check| {
        check.group(AlterConfigs, &alter.group)?;

        // The dead-letter topic receives records from any topic that the group reads, now or later. Setting a
        // dead-letter topic therefore requires Read on all topics.
        for target in alter.edits.iter().filter_map(GroupConfigEdit::dead_letter_topic) {
            check.every(Read, Topic)?;
            check.topic(Write, target)?;
            check.creation(target)?;
        }
        Ok(())
    },
    cost: |_| Cost::Request,
    validate: |GroupAlter { group, edits, .. }| {
        let is_name = (1..=GROUP_NAME_BYTES_MAX).contains(&group.len());
        match is_queue_name(group) || is_name && edits.is_empty() {
            true => validate_config_count(edits.len()),
            false => Err(Refusal::new(ErrorCode::InvalidConfig, SHARE_GROUP_NAME_RULE).into()),
        }
    },
    audit: |GroupAlter { group, edits, check_only }, _| {
        (!check_only)
            .then(|| ChangeDescription::of_group("alter group", group).with_some("configs", edits))
    },
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
});

declare!(KafkaGroupRequest {
    rights: |request, check| check_kafka_rights(check, request),
    // The translation table sets the cost for a Kafka client, and the client is charged before its request is decoded.
    cost: |_| Cost::Request,
    validate: |request| request.check().map_err(Invalid::Malformed),
    audit: |request, view| describe_kafka_group_change(view, request),
});

fn check_kafka_rights(check: &mut Check<'_>, request: &KafkaGroupRequest) -> Verdict {
    match request {
        KafkaGroupRequest::Classic { group, request } => match request {
            ClassicRequest::Join(_)
            | ClassicRequest::Sync(_)
            | ClassicRequest::Heartbeat(_)
            | ClassicRequest::Leave(_) => check.membership(group),
            ClassicRequest::Describe => check.group(Describe, group),
        },
        KafkaGroupRequest::Consumer { group, request } => match request {
            ConsumerRequest::Heartbeat(heartbeat)
            | ConsumerRequest::Share(ShareRequest::Heartbeat(heartbeat)) => {
                check.membership(group)?;
                check.topics(Read, heartbeat.topics.iter().flatten())
            }
            ConsumerRequest::Commit(commit) => {
                check.membership(group)?;
                check.partitions_unless_deleted(
                    Read,
                    commit.changes.iter().map(OffsetChange::partition),
                )
            }
            ConsumerRequest::DeleteOffsets(partitions) => {
                check.group(Delete, group)?;
                check.partitions_unless_deleted(Read, partitions.iter().copied())
            }
            ConsumerRequest::FetchOffsets(_)
            | ConsumerRequest::Describe
            | ConsumerRequest::Share(ShareRequest::Describe | ShareRequest::Topics) => {
                check.group(Describe, group)
            }
            ConsumerRequest::Share(ShareRequest::AddTopics(_) | ShareRequest::RemoveTopics(_)) => {
                check.group(Delete, group)
            }
        },
        KafkaGroupRequest::List { .. } => Ok(()),
    }
}

fn describe_kafka_group_change(
    view: &View,
    request: &KafkaGroupRequest,
) -> Option<ChangeDescription> {
    let (group, request) = match request {
        KafkaGroupRequest::Consumer { group, request } => (group, request),
        KafkaGroupRequest::Classic { .. } | KafkaGroupRequest::List { .. } => return None,
    };
    match request {
        // Commits are not logged. Neither is an offset reset by a tool, because it looks the same as a commit from any
        // consumer outside a group.
        ConsumerRequest::Commit(_)
        | ConsumerRequest::FetchOffsets(_)
        | ConsumerRequest::Heartbeat(_)
        | ConsumerRequest::Describe => None,
        // The changes to the group's queues are logged separately.
        ConsumerRequest::Share(_) => None,
        ConsumerRequest::DeleteOffsets(partitions) if partitions.is_empty() => None,
        ConsumerRequest::DeleteOffsets(partitions) => {
            let listed = partitions.iter().take(OFFSETS_MAX);
            let mut parts: Vec<_> = listed.map(|id| name_partition(view, *id)).collect();
            if partitions.len() > OFFSETS_MAX {
                parts.push(format!("and {} more", partitions.len() - OFFSETS_MAX));
            }
            Some(
                ChangeDescription::of_group("delete offsets", group).with_some("partitions", parts),
            )
        }
    }
}

fn describe_reset(view: &View, reset: &GroupReset) -> ChangeDescription {
    let mut parts = Vec::new();
    for new in reset.offsets.iter().take(OFFSETS_MAX) {
        parts.push(format!("{} to offset {}", name_partition(view, new.partition), new.offset));
    }
    if reset.offsets.len() > OFFSETS_MAX {
        parts.push(format!("and {} more", reset.offsets.len() - OFFSETS_MAX));
    }
    ChangeDescription::of_group("reset group", &reset.group).with_some("offsets", parts)
}
