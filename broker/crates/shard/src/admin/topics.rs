//! Requests about topics. List and describe are answered from the view. All other requests become changes for the controller.
//!
//! In a cluster, a quorum has confirmed the view before any of them runs.

use std::sync::Arc;

use corelog_api::refusal::{CLUSTER_DENIED, Detail, INTERNAL_TOPIC, NOT_LEADER, OVERLOADED};
use corelog_api::{
    Refusal, Reply, Rights, Subject, TopicEdit, TopicInLanes, config_edits, new_topic_configs,
};
use corelog_base::planted::{Bug, is_planted};
use corelog_control_plane::refusal_of_outcome;
use corelog_control_plane::topic_info::{
    TOPIC_BYTES, describe_topic, replicas_of, topic_info_bytes_max,
};
use corelog_controller::deleted::DeletedTopic;
use corelog_controller::topic::{AUDIT_TOPIC, is_internal_name};
use corelog_controller::{Change, ConfigEdit, ConfigKey, Topic, TopicConfigs, TopicSettings};
use corelog_lanes::Lanes;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::{
    BESIDE_CONFIG, DeletedTopicList, DeletedTopicListReply, DeletedTopicSummary, GROUP_HOMES,
    GROUPS_TOPIC, NoEffect, Operate, TOPIC_LIST_MAX, TRANSACTION_HOMES, TRANSACTIONS_TOPIC,
    TopicAlter, TopicCreate, TopicDelete, TopicDescribeReply, TopicList, TopicListReply,
    TopicPurge, TopicSummary, TopicUndelete, is_state_topic,
};
use corelog_protocol::pool::PoolName;
use corelog_step::Cx;

/// Upper bound on the size of an entry in a list of deleted topics, which has two timestamps more than a live one.
const DELETED_TOPIC_BYTES: usize = TOPIC_BYTES + 32;

const AUDIT_RETENTION_MS: u64 = 30 * 24 * 60 * 60 * 1_000;

const NO_NEIGHBOR: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "`beside` names it, but it does not exist: create it first",
);

const UNKNOWN_POOL: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "no broker has it: choose one from `corelog cluster pools`, or add it to the brokers' \
     setting `pools` and restart them",
);
const POOL_PENDING: Refusal = Refusal::retry_soon(
    ErrorCode::Recovering,
    "it has no lanes yet: they need free disk space, and a running broker for each replica",
);
const NEIGHBOR_OUTSIDE_POOL: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "`beside` names a topic outside this pool: leave out `pool` or `beside`",
);
const FACTOR_ABOVE_REPLICAS: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the replication factor is above the cluster's replica count: see `corelog cluster replicas`",
);

const NOT_DELETED: Refusal = Refusal::new(
    ErrorCode::UnknownTopic,
    "no deleted topic has this id, so it is live or has been purged: see `corelog topic list --deleted`",
);
const NAME_TAKEN: Refusal = Refusal::new(
    ErrorCode::TopicExists,
    "a live topic has this name: undelete under another name, with `--as`",
);
const NAME_READ: Refusal = Refusal::new(
    ErrorCode::GroupNotEmpty,
    "Kafka consumers have read another topic under this name in the last hour, and would skip records of this one: \
     stop them and repeat `corelog topic undelete` with `--force`, or undelete under another name, with `--as`",
);

const TOPIC_PENDING: Refusal =
    Refusal { message: "the internal topic is being created", ..NOT_LEADER };

/// Returns one page of topics, sorted by name. Topics that the subject is not allowed to describe do not count towards
/// the page.
pub(crate) fn list(
    cx: &Cx<'_>,
    subject: &Subject,
    list: &TopicList,
) -> Result<TopicListReply, Refusal> {
    let wanted = match list.count_max as usize {
        0 => TOPIC_LIST_MAX,
        count => count.min(TOPIC_LIST_MAX),
    };
    // Size the page for the longest possible topic names, 249 bytes each.
    let count_max = wanted.min((cx.config.frame_bytes_max / TOPIC_BYTES).max(1));
    if !cx.can_hold(cx.view.state().topics().size().min(count_max) * TOPIC_BYTES) {
        return Err(OVERLOADED);
    }
    let rights = Rights::new(subject, cx.view.state());
    let mut after = cx.view.state().topics_after(&list.after).filter(|topic| {
        !is_internal_name(&topic.name)
            && (rights.on_topic(Operation::Describe, &topic.name)
                || is_planted(Bug::TopicListNotFiltered))
    });
    let summary = |topic: &Arc<Topic>| TopicSummary {
        id: topic.id,
        name: topic.name.to_string(),
        partitions: topic.settings.partitions,
        replicas: replicas_of(cx.view, topic),
    };
    let topics = after.by_ref().take(count_max).map(summary).collect();
    Ok(TopicListReply { topics, more: after.next().is_some() })
}

/// Returns one page of deleted topics, sorted by id, and filtered like [`list`].
pub(crate) fn list_deleted(
    cx: &Cx<'_>,
    subject: &Subject,
    list: DeletedTopicList,
) -> Result<DeletedTopicListReply, Refusal> {
    let all = cx.view.state().deleted_topics();
    let count_max = TOPIC_LIST_MAX.min((cx.config.frame_bytes_max / DELETED_TOPIC_BYTES).max(1));
    if !cx.can_hold(all.count().min(count_max) * DELETED_TOPIC_BYTES) {
        return Err(OVERLOADED);
    }

    let rights = Rights::new(subject, cx.view.state());
    let mut after = all.starting_at(list.after).filter(|DeletedTopic { topic, .. }| {
        topic.id > list.after && rights.on_topic(Operation::Describe, &topic.name)
    });
    let summary = |deleted: &DeletedTopic| DeletedTopicSummary {
        id: deleted.topic.id,
        name: deleted.topic.name.to_string(),
        partitions: deleted.topic.settings.partitions,
        replicas: replicas_of(cx.view, &deleted.topic),
        deleted_at_ms: deleted.deleted_at.0,
        expires_at_ms: deleted.expires_at.0,
    };
    let topics = after.by_ref().take(count_max).map(summary).collect();
    Ok(DeletedTopicListReply { topics, more: after.next().is_some() })
}

pub(crate) fn describe(
    cx: &Cx<'_>,
    lanes: &Lanes,
    name: &str,
) -> Result<TopicDescribeReply, Refusal> {
    match cx.view.topic(name) {
        Some(topic) if cx.can_hold(topic_info_bytes_max(cx.view, topic)) => {
            Ok(TopicDescribeReply { topic: describe_topic(cx, lanes, topic) })
        }
        Some(_) => Err(OVERLOADED),
        None if internal_settings(cx, name).is_some() => Err(TOPIC_PENDING),
        None => Err(Refusal::new(ErrorCode::UnknownTopic, "no topic of this name")),
    }
}

/// Returns the change that creates an internal topic, if a client has asked for the topic and it does not exist yet.
pub(crate) fn internal_topic_on_demand(cx: &Cx<'_>, name: &str) -> Option<Change> {
    let settings = internal_settings(cx, name).filter(|_| cx.view.topic(name).is_none())?;
    Some(Change::TopicCreate {
        name: name.into(),
        partitions: settings.partitions,
        configs: TopicConfigs::of(settings),
        creator: None,
        beside: None,
    })
}

/// Returns `None` if this name does not belong to one of this cluster's internal topics.
fn internal_settings(cx: &Cx<'_>, name: &str) -> Option<TopicSettings> {
    match name {
        GROUPS_TOPIC => Some(TopicSettings::unlimited(GROUP_HOMES)),
        TRANSACTIONS_TOPIC => Some(TopicSettings::unlimited(TRANSACTION_HOMES)),
        AUDIT_TOPIC if cx.config.security.is_some() => Some(TopicSettings {
            retention_ms: Some(AUDIT_RETENTION_MS),
            ..TopicSettings::unlimited(1)
        }),
        _ => None,
    }
}

/// Returns the change that creates or alters a topic. The change must stay within the share of the subject's account.
pub(crate) fn change(cx: &Cx<'_>, subject: &Subject, edit: TopicEdit) -> Result<Change, Refusal> {
    let change = uncharged_change(cx, subject, edit)?;
    Ok(Rights::new(subject, cx.view.state()).within_share(change))
}

/// Like [`change`], with the lanes that the client has chosen.
pub(crate) fn change_in_lanes(
    cx: &Cx<'_>,
    subject: &Subject,
    TopicInLanes { edit, lanes }: TopicInLanes,
) -> Result<Change, Refusal> {
    let change = Box::new(uncharged_change(cx, subject, edit)?);
    Ok(Rights::new(subject, cx.view.state()).within_share(Change::InLanes { lanes, change }))
}

fn uncharged_change(cx: &Cx<'_>, subject: &Subject, edit: TopicEdit) -> Result<Change, Refusal> {
    match edit {
        TopicEdit::Create(create) => creation(cx, subject, create),
        TopicEdit::Alter(alter) => alteration(cx, subject, alter),
    }
}

/// Returns the change that creates a topic, unless the view already shows that it must fail.
fn creation(cx: &Cx<'_>, subject: &Subject, create: TopicCreate) -> Result<Change, Refusal> {
    let replicas = create.settings.replicas;
    if replicas > 0 && cx.view.version() > 0 && replicas != cx.view.state().new_topic_replicas() {
        return Err(Refusal::new(
            ErrorCode::InvalidConfig,
            "topics have as many replicas as lanes do",
        ));
    }
    if cx.is_view_caught_up() && cx.view.topic(&create.name).is_some() {
        return Err(Refusal::new(ErrorCode::TopicExists, "a topic with this name already exists"));
    }
    let mut configs = new_topic_configs(&create)?
        .with_default_retention(&create.name, cx.config.log.default_retention_ms());
    check_new_values(cx, &create.name, &TopicConfigs::default(), &configs)?;

    let beside = create.configs.iter().find(|config| config.name == BESIDE_CONFIG);
    let beside = beside.map(|config| neighbor(cx, subject, &config.value)).transpose()?;

    if let Some(neighbor) = beside.and_then(|id| cx.view.state().topic_with_id(id))
        && cx.view.state().reaches_pool(neighbor)
    {
        require_pool_right(cx, subject)?;
    }
    let pool_of_neighbor = beside.and_then(|id| cx.view.state().topic_with_id(id)?.configs.pool());
    if let Some(pool) = configs.pool() {
        let about_pool = |refusal: Refusal| refusal.about(Detail::Pool(pool.as_str().into()));
        check_pool(cx, pool).map_err(about_pool)?;
        if beside.is_some() && pool_of_neighbor != Some(pool) {
            return Err(about_pool(NEIGHBOR_OUTSIDE_POOL));
        }
    } else if let Some(pool) = pool_of_neighbor {
        configs.set_pool(Some(pool));
    }

    Ok(Change::TopicCreate {
        beside,
        configs,
        partitions: create.settings.partitions,
        name: create.name.into(),
        creator: subject.principal().cloned(),
    })
}

/// Checks the permission to use a pool. The permission was already checked through the request's declaration, but that
/// check may have used an older view, in which the topic did not exist yet.
fn require_pool_right(cx: &Cx<'_>, subject: &Subject) -> Result<(), Refusal> {
    let is_allowed = Rights::new(subject, cx.view.state()).on_cluster(Operation::AlterConfigs);
    is_allowed.then_some(()).ok_or(CLUSTER_DENIED)
}

/// Checks that a pool can accept a new topic.
pub(super) fn check_pool(cx: &Cx<'_>, pool: PoolName) -> Result<(), Refusal> {
    let state = cx.view.state();
    // This broker may not have registered its pools yet.
    let mut layouts = state.brokers().map(|broker| broker.layout()).chain([cx.config.layout()]);
    if layouts.all(|layout| layout.shard_count(Some(pool)) == 0) {
        return Err(UNKNOWN_POOL);
    }
    state.lanes_for(Some(pool)).next().map(drop).ok_or(POOL_PENDING)
}

/// The topic named by the `beside` config. A hidden topic gets the same response as a missing one.
fn neighbor(cx: &Cx<'_>, subject: &Subject, name: &str) -> Result<TopicId, Refusal> {
    let topic = cx
        .view
        .topic(name)
        .filter(|_| Rights::new(subject, cx.view.state()).on_topic(Operation::Describe, name));
    topic.map(|topic| topic.id).ok_or(NO_NEIGHBOR.about(Detail::Topic(name.into())))
}

/// Returns the change that alters a topic. The controller validates the change too, but the controller's outcome cannot
/// say which setting is wrong.
fn alteration(cx: &Cx<'_>, subject: &Subject, alter: TopicAlter) -> Result<Change, Refusal> {
    let with_default =
        |edit: ConfigEdit| edit.with_default_retention(cx.config.log.default_retention_ms());
    let edits: Vec<ConfigEdit> = config_edits(&alter)?.into_iter().map(with_default).collect();
    if cx.is_view_caught_up()
        && let Some(topic) = cx.view.topic(&alter.name)
    {
        if alter.changes.partitions.is_some() && topic.configs.pool().is_some() {
            require_pool_right(cx, subject)?;
        }
        let altered = topic.altered(alter.changes, &edits);
        let (_, configs) = altered.map_err(|rule| Refusal::new(ErrorCode::InvalidConfig, rule))?;
        check_new_values(cx, &topic.name, &topic.configs, &configs)?;
    }

    Ok(Change::TopicAlter { edits, changes: alter.changes, name: alter.name.into() })
}

/// Rejects values that this cluster cannot apply, and warns about values that are accepted but come at a cost.
///
/// A value that the topic already has is never rejected, because tools resend all configs to change one of them.
fn check_new_values(
    cx: &Cx<'_>,
    topic: &str,
    old: &TopicConfigs,
    new: &TopicConfigs,
) -> Result<(), Refusal> {
    let copies = usize::from(cx.view.state().new_topic_replicas());
    for (key, value) in new.iter().filter(|(key, value)| old.get(*key) != Some(value)) {
        if key == ConfigKey::KAFKA_FACTOR
            && !cx.view.state().has_lone_broker()
            && new.listed_replicas_max() > copies
        {
            return Err(FACTOR_ABOVE_REPLICAS);
        }

        let config = key.name();
        match NoEffect::of(config, value, cx.view.state().owns_bucket()) {
            Some(NoEffect::Refused(reason)) => {
                let refusal = Refusal::new(ErrorCode::InvalidConfig, reason);
                return Err(refusal.about(Detail::Config(config.into())));
            }
            Some(NoEffect::Costly(reason)) => {
                tracing::warn!(
                    topic,
                    config,
                    value,
                    reason,
                    "a client set a config that has no effect"
                );
            }
            Some(NoEffect::Harmless(_)) | None => {}
        }
    }
    Ok(())
}

/// Applies a change to a copy of the view, and returns the rejection if there is one.
pub(crate) fn check(cx: &Cx<'_>, subject: &Subject, edit: TopicEdit) -> Result<Reply, Refusal> {
    let change = change(cx, subject, edit)?;
    let mut state = cx.view.state().clone();
    let outcome = match change.command(&state, None) {
        Ok(command) => state.apply(&command),
        Err(outcome) => outcome,
    };
    refusal_of_outcome(outcome).map_or(Ok(Reply::TopicChecked), Err)
}

pub(crate) fn deletion_by_id(cx: &Cx<'_>, id: TopicId) -> Result<Change, Refusal> {
    match cx.view.state().topic_with_id(id) {
        Some(topic) if is_state_topic(&topic.name) => Err(INTERNAL_TOPIC),
        Some(_) => {
            Ok(Change::TopicDeleteById { topic: id, grace_ms: cx.config.log.delete_grace_ms })
        }
        None => Err(Refusal::new(ErrorCode::UnknownTopic, "no topic has this id")),
    }
}

pub(crate) fn deletion(cx: &Cx<'_>, delete: TopicDelete) -> Change {
    let grace_ms = if delete.purge { 0 } else { cx.config.log.delete_grace_ms };
    Change::TopicDelete { name: delete.name.into(), grace_ms }
}

/// Returns the change that undeletes a topic. The controller repeats these checks, but cannot explain a refusal as well.
pub(crate) fn undeletion(cx: &Cx<'_>, undelete: TopicUndelete) -> Result<Change, Refusal> {
    let deleted = cx.view.state().deleted_topics().get(undelete.id).ok_or(NOT_DELETED)?;
    if is_internal_name(&undelete.name) && *deleted.topic.name != undelete.name {
        return Err(INTERNAL_TOPIC);
    }
    if cx.view.topic(&undelete.name).is_some() {
        return Err(NAME_TAKEN);
    }
    let foreign_bound = cx.view.state().foreign_position_bound(&undelete.name, undelete.id);
    if foreign_bound > deleted.topic.first_offset && !undelete.force {
        return Err(NAME_READ);
    }
    Ok(Change::TopicUndelete { topic: undelete.id, name: undelete.name.into() })
}

pub(crate) fn purge(cx: &Cx<'_>, TopicPurge { mut ids }: TopicPurge) -> Result<Change, Refusal> {
    ids.retain(|id| cx.view.state().deleted_topics().get(*id).is_some());
    if ids.is_empty() { Err(NOT_DELETED) } else { Ok(Change::TopicsPurge { topics: ids }) }
}

pub(crate) fn operation(operate: Operate) -> Change {
    Change::Operate { operation: operate.operation, check_only: operate.check_only }
}
