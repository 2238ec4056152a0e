//! Requests about the cluster as a whole: its brokers and lanes, its health, and its users and ACL rules.

use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation::{Alter, AlterConfigs, Describe, DescribeConfigs};
use corelog_protocol::access::{QuotaEntity, Rule};
use corelog_protocol::message::{
    ACCESS_EDITS_MAX, ACCESS_ENTRY_BYTES_MAX, AccessChange, AccessDescribe, AccessEdit,
    AccessSubject, ClusterStatus, Health, LANE_REPLICAS_MAX, Operate, Operation,
};

use super::{AdminRoute, Cost, Freshness, Invalid};
use crate::refusal::Detail;
use crate::{ChangeDescription, LeaderRequest, Refusal};

declare!(ClusterStatus {
    rights: |_, check| check.cluster(Describe),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::CaughtUp,
});

declare!(Health {
    rights: |_, check| check.all_names(),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::Here,
    freshness: |_, _| Freshness::Any,
});

/// Stands for `AdminRequest::LiveView`, which has no fields.
pub(super) struct LiveViewRequest;

declare!(LiveViewRequest {
    // No permission is needed, because only the Kafka translation layer gets the view, and that layer filters what it
    // shows to the client.
    rights: |_, _| Ok(()),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::View,
    freshness: |_, _| Freshness::Confirmed,
});

declare!(Operate {
    rights: |_, check| check.cluster(AlterConfigs),
    cost: |_| Cost::Request,
    validate: |operate| match &operate.operation {
        Operation::Replace { replicas, .. } if replicas.len() > LANE_REPLICAS_MAX => {
            Err(Invalid::Malformed("operate: too many replicas"))
        }
        _ => Ok(()),
    },
    audit: |operate, _| (!operate.check_only).then(|| describe_operation(&operate.operation)),
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
});

declare!(AccessChange {
    // Changing quotas requires AlterConfigs, as in Kafka. Any other change requires Alter, even a change that contains
    // no edits.
    rights: |change, check| {
        let quota_count = change.edits.iter().filter_map(AccessEdit::quota_entity).count();
        if quota_count > 0 {
            check.cluster(AlterConfigs)?;
            if quota_count == change.edits.len() {
                return Ok(());
            }
        }
        check.cluster(Alter)
    },
    cost: |_| Cost::Request,
    validate: |change| {
        if change.edits.len() > ACCESS_EDITS_MAX {
            return Err(Invalid::Malformed("access change: too many edits"));
        }
        for edit in &change.edits {
            if let Err(error) = edit.check() {
                let subject = match edit.quota_entity() {
                    None | Some(QuotaEntity::User(_)) => Detail::Principal(edit.subject().into()),
                    Some(QuotaEntity::Topics(_)) => Detail::Topic(edit.subject().into()),
                    Some(QuotaEntity::Client { .. }) => Detail::None,
                };
                return Err(Refusal::new(ErrorCode::InvalidConfig, error.rule)
                    .about(subject)
                    .into());
            }
        }
        Ok(())
    },
    audit: |change, _| change.edits.iter().take(ACCESS_EDITS_MAX).map(describe_edit),
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
    heap_bytes: |change| change.edits.len() * ACCESS_ENTRY_BYTES_MAX,
});

declare!(AccessDescribe {
    rights: |describe, check| match describe.subject {
        AccessSubject::UserQuotas | AccessSubject::Quotas | AccessSubject::DiskUses => {
            check.cluster(DescribeConfigs)
        }
        _ => check.cluster(Describe),
    },
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::Confirmed,
});

declare!(LeaderRequest {
    rights: |relayed, check| check.request(&relayed.to_request()),
    cost: |_| Cost::Request,
    validate: |relayed| relayed.to_request().validate(),
    audit: |relayed, view| relayed.to_request().describe_change(view),
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::Any,
});

fn describe_operation(operation: &Operation) -> ChangeDescription {
    let change = ChangeDescription::of_cluster;
    match operation {
        Operation::Transfer { lane, to } => {
            change("transfer leadership").with("lane", lane).with("broker", to)
        }
        Operation::Drain { broker } => change("drain broker").with("broker", broker),
        Operation::Undrain { broker } => change("undrain broker").with("broker", broker),
        Operation::Replace { lane, replicas } => {
            change("reassign replicas").with("lane", lane).with_some("brokers", replicas)
        }
        Operation::Remove { broker } => change("remove broker").with("broker", broker),
        Operation::AddLanes { broker, up_to } => {
            change("add lanes").with("broker", broker).with("up_to", up_to)
        }
        Operation::SetReplicas { count } => change("set replicas").with("count", count),
        Operation::MoveReplica { lane, broker, disk } => {
            change("move replica").with("lane", lane).with("broker", broker).with("disk", disk)
        }
        Operation::Erase { lanes } => change("erase deleted topics").with_some("lanes", lanes),
        Operation::SetCopyRate { bytes_per_second } => {
            change("set copy rate").with("bytes_per_second", bytes_per_second)
        }
        Operation::Upgrade { version } => change("upgrade cluster").with("version", version),
        Operation::PauseHealing { is_paused: true } => change("pause healing"),
        Operation::PauseHealing { is_paused: false } => change("resume healing"),
    }
}

/// Describes an edit for the logs, leaving out the verifiers (I22).
fn describe_edit(edit: &AccessEdit) -> ChangeDescription {
    let of_user = |operation| ChangeDescription::new(operation, format!("User:{}", edit.subject()));
    let of_rule = |operation, rule: &Rule| {
        ChangeDescription::new(operation, format!("{}:{}", rule.kind, rule.pattern))
            .with("for", &rule.principal)
            .with("permission", rule.permission.name())
            .with("operation", rule.operation)
            .with_some("host", rule.host)
    };

    match edit {
        AccessEdit::CreateUser { .. } => of_user("create user"),
        AccessEdit::SetPassword { keep_previous_ms, .. } => {
            of_user("set password").with("keep_previous_ms", keep_previous_ms)
        }
        AccessEdit::DeleteUser { .. } => of_user("delete user"),
        AccessEdit::SetVerifier { verifier, .. } => {
            of_user("set password").with("mechanism", verifier.mechanism.name())
        }
        AccessEdit::RemoveVerifier { mechanism, .. } => {
            of_user("remove password").with("mechanism", mechanism.name())
        }
        AccessEdit::AddRule(rule) => of_rule("add rule", rule),
        AccessEdit::RemoveRule(rule) => of_rule("remove rule", rule),
        AccessEdit::AddMember(membership) => {
            ChangeDescription::new("add role member", &membership.role)
                .with("member", &membership.member)
        }
        AccessEdit::RemoveMember(membership) => {
            ChangeDescription::new("remove role member", &membership.role)
                .with("member", &membership.member)
        }
        AccessEdit::SetQuota(quota) => ChangeDescription::new("set quota", &quota.entity)
            .with("quota", quota.kind)
            .with("limit", quota.limit),
        AccessEdit::RemoveQuota { entity, kind } => {
            ChangeDescription::new("remove quota", entity).with("quota", kind)
        }
    }
}
