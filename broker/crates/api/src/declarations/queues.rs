//! Requests about work queues. For ACL purposes a queue counts as a group, like Kafka's share groups.

use corelog_controller::View;
use corelog_controller::topic::AUDIT_TOPIC;
use corelog_protocol::access::Operation::{AlterConfigs, Delete, Describe, Read, Write};
use corelog_protocol::message::{
    EditAction, HIDDEN_TOPIC, QueueAck, QueueConfigure, QueueDelete, QueueDescribe, QueueEdit,
    QueueFetch, QueueSettings, QueueWatch,
};

use super::{Check, Cost, Verdict, name_partition};
use crate::ChangeDescription;
use crate::refusal::AUDIT_TOPIC_RESERVED;

declare!(QueueFetch {
    rights: |fetch, check| {
        check.membership(&fetch.queue)?;
        check.partitions(Read, [fetch.partition])
    },
    cost: |fetch| {
        let only_acknowledges = !fetch.acks.is_empty() && fetch.records_max == 0;
        if only_acknowledges { Cost::Free } else { Cost::Read }
    },
    validate: |fetch| {
        fetch.check()?;
        Ok(fetch.acks.iter().try_for_each(QueueAck::check)?)
    },
    audit: |_, _| None,
});

declare!(QueueWatch {
    rights: |watch, check| {
        check.membership(&watch.queue)?;
        check.partitions(Read, [watch.partition])
    },
    cost: |_| Cost::Request,
    validate: |watch| Ok(watch.check()?),
    audit: |_, _| None,
});

declare!(QueueConfigure {
    rights: |configure, check| {
        check.group(if configure.replace { AlterConfigs } else { Read }, &configure.queue)?;
        // A restart requires Delete, because a restart can finish jobs, just as a purge does.
        if configure.restart {
            check.group(Delete, &configure.queue)?;
        }
        check_dead_letter_topic(check, configure)?;
        check.partitions(Read, [configure.partition])
    },
    cost: |_| Cost::Request,
    validate: |configure| {
        // No queue may use the audit topic for dead letters. ACL rules cannot enforce that, because a queue skips the
        // permission check for its dead letters if it was created before the cluster had a key.
        if configure.settings.iter().any(|settings| settings.dead_letter_topic == AUDIT_TOPIC) {
            return Err(AUDIT_TOPIC_RESERVED.into());
        }
        configure.check()?;
        Ok(configure.settings.iter().try_for_each(QueueSettings::check)?)
    },
    audit: |configure, view| Some(describe_configuration(view, configure)),
});

declare!(QueueDelete {
    rights: |delete, check| {
        check.group(Delete, &delete.queue)?;
        check.partitions(Read, [delete.partition])
    },
    cost: |_| Cost::Request,
    validate: |delete| Ok(delete.check()?),
    audit: |delete, view| {
        let partition = name_partition(view, delete.partition);
        Some(
            ChangeDescription::of_group("delete queue", &delete.queue).with("partition", partition),
        )
    },
});

declare!(QueueEdit {
    rights: |edit, check| {
        check.group(Delete, &edit.queue)?;
        check.partitions(Read, [edit.partition])
    },
    cost: |_| Cost::Request,
    validate: |edit| Ok(edit.check()?),
    audit: |QueueEdit { partition, queue, action, first, end, .. }, view| {
        let operation = match action {
            EditAction::Release => "release jobs",
            EditAction::Cancel => "cancel jobs",
        };
        let change = ChangeDescription::of_group(operation, queue)
            .with("partition", name_partition(view, *partition));
        Some(
            change.with("first", first).with_some("end", Some(end).filter(|end| end.0 != u64::MAX)),
        )
    },
});

declare!(QueueDescribe {
    rights: |describe, check| {
        // An empty name lists all queues. That needs no group permission, because the handler filters the list.
        if !describe.queue.is_empty() {
            check.group(Describe, &describe.queue)?;
        }
        check.partitions(Describe, [describe.partition])
    },
    cost: |_| Cost::Request,
    validate: |describe| Ok(describe.check()?),
    audit: |_, _| None,
});

/// Checks that the subject may create and write to the queue's dead-letter topic, because the broker will do both on
/// the subject's behalf.
///
/// The check is skipped when a worker only copies a queue from partition 0 to another partition, and for a share group,
/// whose members choose no dead-letter topic. That is safe, because the queue rechecks the permissions for each dead letter.
fn check_dead_letter_topic(check: &Check<'_>, configure: &QueueConfigure) -> Verdict {
    let Some(settings) = &configure.settings else { return Ok(()) };
    let target = settings.dead_letter_topic.as_str();
    let topic = check.metadata.topic_of(configure.partition);
    let index = topic.and_then(|topic| topic.index_of(configure.partition));
    let is_copy = !configure.replace && index != Some(0);
    if is_copy || configure.defers_rights || ["", HIDDEN_TOPIC].contains(&target) {
        return Ok(());
    }
    check.topic(Write, target)?;
    check.creation(target)
}

fn describe_configuration(view: &View, configure: &QueueConfigure) -> ChangeDescription {
    let partition = name_partition(view, configure.partition);
    let change = |operation| {
        ChangeDescription::of_group(operation, &configure.queue).with("partition", &partition)
    };
    let start = if configure.start_at_end { "end".into() } else { configure.start.to_string() };
    let change = match (configure.restart, configure.replace) {
        (true, _) => return change("restart queue").with("start", start),
        (false, true) => change("alter queue"),
        (false, false) => {
            change("create queue").with("start", start).with("replay", configure.replay)
        }
    };

    let settings = configure.settings.clone().unwrap_or_default();
    change
        .with("lease_ms", settings.lease_ms)
        .with("deliveries_max", settings.deliveries_max)
        .with("leases_max", settings.leases_max)
        .with("backoff_ms", settings.backoff_ms)
        .with("backoff_ms_max", settings.backoff_ms_max)
        .with("delay_ms", settings.delay_ms)
        .with("order_by_key", settings.order_by_key)
        .with("dead_letter_topic", settings.dead_letter_topic)
        .with("window_bytes", settings.window_bytes)
}
