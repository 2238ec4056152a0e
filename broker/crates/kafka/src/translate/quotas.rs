//! DescribeClientQuotas and AlterClientQuotas, which `kafka-configs.sh --entity-type users` sends.
//!
//! Kafka's *entity* is a user, a client id, both, or an address. Only users have quotas here: a client chooses its own id.

use corelog_api::AdminRequest;
use corelog_protocol::access::{Operation, Principal, QUOTA_LIMIT_MAX, Quota, QuotaKind};
use corelog_protocol::message::{AccessChange, AccessEdit};

use super::acls::require_on_cluster;
use super::changes::{Failure, confirmed_view, error_of, make_changes, repeated};
use crate::message::{
    AlterClientQuotasRequest, AlterClientQuotasRequestEntry, AlterClientQuotasRequestOp,
    AlterClientQuotasResponse, AlterClientQuotasResponseEntry, ClientQuotasEntity,
    DescribeClientQuotasRequest, DescribeClientQuotasRequestComponent,
    DescribeClientQuotasResponse, DescribeClientQuotasResponseEntry,
    DescribeClientQuotasResponseValue,
};
use crate::{Broker, KafkaError};

/// Types of entities.
const USER: &str = "user";
const OTHER_TYPES: [&str; 2] = ["client-id", "ip"];

/// Ways in which a filter matches the name of an entity.
const MATCH_EXACT: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

/// A principal is this prefix and the name of the entity.
const USER_PREFIX: &str = "User:";

/// Estimate of the memory for one quota or one result in a response.
const RESULT_BYTES: usize = 768;

/// The first two keys are Kafka's. The remaining quotas exist only in Corelog.
fn key_of(kind: QuotaKind) -> &'static str {
    match kind {
        QuotaKind::BytesIn => "producer_byte_rate",
        QuotaKind::BytesOut => "consumer_byte_rate",
        QuotaKind::Requests => "request_rate",
        QuotaKind::Connections => "connection_count",
        QuotaKind::ProducerIds => "producer_ids_per_minute",
        QuotaKind::Partitions => "partition_count",
    }
}

/// The name of a principal's entity. `None` stands for the default.
fn name_of(principal: &Principal) -> Option<&str> {
    principal.as_str().strip_prefix(USER_PREFIX).filter(|_| principal.is_identity())
}

pub(super) async fn describe_client_quotas(
    broker: &Broker,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let mut found = describe(broker, &request).await;
    let entries = found.as_mut().ok().map(std::mem::take);
    let (error_code, error_message) = error_of(found);
    DescribeClientQuotasResponse { error_code, error_message, entries, ..Default::default() }
}

async fn describe(
    broker: &Broker,
    request: &DescribeClientQuotasRequest,
) -> Result<Vec<DescribeClientQuotasResponseEntry>, Failure> {
    require_on_cluster(broker, Operation::DescribeConfigs)?;
    request.components.iter().try_for_each(check_component)?;
    if !repeated(request.components.iter().map(|component| &component.entity_type)).is_empty() {
        return Err(Failure::invalid_request("the filter names a type of entity twice"));
    }

    let view = confirmed_view(broker).await?;
    // A strict filter matches only entities whose types it names.
    let may_match = !(request.strict && request.components.is_empty());
    let is_wanted = |quota: &&Quota| {
        let name = name_of(&quota.principal);
        may_match && request.components.iter().all(|component| matches_user(component, name))
    };
    let quotas: Vec<&Quota> = view.access().quotas().filter(is_wanted).collect();
    broker.reserve(quotas.len() * RESULT_BYTES).await;

    let value_of = |quota: &&Quota| DescribeClientQuotasResponseValue {
        key: key_of(quota.kind).into(),
        value_bits: (quota.limit as f64).to_bits().cast_signed(),
    };
    let mut entries = Vec::new();
    for own in quotas.chunk_by(|one, other| one.principal == other.principal) {
        let entity_name = own.first().and_then(|quota| name_of(&quota.principal)).map(Into::into);
        entries.push(DescribeClientQuotasResponseEntry {
            entity: vec![ClientQuotasEntity { entity_type: USER.into(), entity_name }],
            values: own.iter().map(value_of).collect(),
        });
    }
    Ok(entries)
}

fn check_component(component: &DescribeClientQuotasRequestComponent) -> Result<(), Failure> {
    let entity_type = component.entity_type.as_str();
    if entity_type != USER && !OTHER_TYPES.contains(&entity_type) {
        let message = "the type of an entity is user, client-id or ip";
        return Err(Failure::new(KafkaError::UNSUPPORTED_VERSION, message));
    }
    match (component.match_type, &component.match_name) {
        (MATCH_EXACT, Some(_)) | (MATCH_DEFAULT | MATCH_ANY, _) => Ok(()),
        _ => Err(Failure::invalid_request("a filter matches a name, the default, or any entity")),
    }
}

fn matches_user(component: &DescribeClientQuotasRequestComponent, name: Option<&str>) -> bool {
    component.entity_type == USER
        && match component.match_type {
            MATCH_EXACT => component.match_name.as_deref() == name,
            MATCH_DEFAULT => name.is_none(),
            _ => true,
        }
}

/// Each entity has its own change, and its own result.
pub(super) async fn alter_client_quotas(
    broker: &Broker,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let allowed = require_on_cluster(broker, Operation::AlterConfigs);
    broker.reserve(request.entries.len().saturating_mul(RESULT_BYTES)).await;
    let changes =
        request.entries.iter().map(|entry| allowed.clone().and_then(|()| change_of(entry)));
    let results: Vec<_> = match request.validate_only {
        true => changes.map(error_of).collect(),
        false => make_changes(broker, changes).await.into_iter().map(error_of).collect(),
    };
    let mut response = AlterClientQuotasResponse::default();
    for (entry, (error_code, error_message)) in request.entries.into_iter().zip(results) {
        let entity = entry.entity;
        response.entries.push(AlterClientQuotasResponseEntry { error_code, error_message, entity });
    }
    response
}

fn change_of(entry: &AlterClientQuotasRequestEntry) -> Result<AdminRequest, Failure> {
    let principal = match &entry.entity[..] {
        [entity] if entity.entity_type == USER => principal_of(entity.entity_name.as_deref())?,
        _ => {
            return Err(Failure::invalid_request(
                "only users have quotas: name no client id or address",
            ));
        }
    };
    if entry.ops.is_empty() || !repeated(entry.ops.iter().map(|op| &op.key)).is_empty() {
        return Err(Failure::invalid_request("a change names at least one quota, and none twice"));
    }
    let edits = entry.ops.iter().map(|op| edit_of(&principal, op)).collect::<Result<_, _>>()?;
    Ok(AdminRequest::call(AccessChange { edits }))
}

fn principal_of(name: Option<&str>) -> Result<Principal, Failure> {
    let Some(name) = name else { return Ok(Principal::everyone()) };
    match Principal::parse(&[USER_PREFIX, name].concat()) {
        Ok(principal) if principal.is_identity() => Ok(principal),
        Ok(_) => Err(Failure::invalid_request("the default has no name: use --entity-default")),
        Err(error) => Err(Failure::invalid_request(error.rule)),
    }
}

fn edit_of(principal: &Principal, op: &AlterClientQuotasRequestOp) -> Result<AccessEdit, Failure> {
    let Some(kind) = QuotaKind::ALL.into_iter().find(|kind| key_of(*kind) == op.key) else {
        let keys = QuotaKind::ALL.map(key_of).join(", ");
        return Err(Failure::invalid_request(&format!("this broker has only the quotas {keys}")));
    };
    let principal = principal.clone();
    if op.remove {
        return Ok(AccessEdit::RemoveQuota { principal, kind });
    }
    let value = f64::from_bits(op.value_bits.cast_unsigned());
    if !(1.0..=QUOTA_LIMIT_MAX as f64).contains(&value) || value.fract() != 0.0 {
        return Err(Failure::invalid_request("a quota is a whole number from 1 to 2^40"));
    }
    Ok(AccessEdit::SetQuota(Quota { principal, kind, limit: value as u64 }))
}
