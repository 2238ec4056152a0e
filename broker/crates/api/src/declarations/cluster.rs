//! Requests about the cluster as a whole: its brokers and lanes, its health, and its users and rules.

use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation::{Alter, AlterConfigs, Describe, DescribeConfigs};
use corelog_protocol::message::{
    ACCESS_EDITS_MAX, ACCESS_ENTRY_BYTES_MAX, AccessChange, AccessDescribe, AccessSubject,
    ClusterStatus, Health, LANE_REPLICAS_MAX, Operate, Operation,
};

use super::{AdminRoute, Cost, Freshness, Invalid};
use crate::refusal::Detail;
use crate::{LeaderRequest, Refusal};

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
    // Only Kafka's translations get the view, and they filter what they show.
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
    audit: |operate, _| {
        (!operate.check_only).then(|| format!("change the cluster: {:?}", operate.operation))
    },
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
});

declare!(AccessChange {
    // Quotas need AlterConfigs, as in Kafka. Anything else needs Alter, even a change without edits.
    rights: |change, check| {
        let quota_count = change.edits.iter().filter(|edit| edit.is_about_quota()).count();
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
                let subject = Detail::Principal(edit.subject().into());
                return Err(Refusal::new(ErrorCode::InvalidConfig, error.rule)
                    .about(subject)
                    .into());
            }
        }
        Ok(())
    },
    audit: |change, _| {
        let edits: Vec<_> = change.edits.iter().map(ToString::to_string).collect();
        (!edits.is_empty()).then(|| edits.join(", "))
    },
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
    heap_bytes: |change| change.edits.len() * ACCESS_ENTRY_BYTES_MAX,
});

declare!(AccessDescribe {
    rights: |describe, check| match describe.subject {
        AccessSubject::Quotas => check.cluster(DescribeConfigs),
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
