//! DescribeClientQuotas and AlterClientQuotas, which `kafka-configs.sh` sends.
//!
//! A Kafka quota entity is a user, a client id, both, or an address. Addresses have no quotas here.

use corelog_api::AdminRequest;
use corelog_protocol::access::{
    Operation, Principal, QUOTA_LIMIT_MAX, Quota, QuotaEntity, QuotaKind, WILDCARD,
};
use corelog_protocol::message::{AccessChange, AccessEdit};

use super::changes::{Failure, confirmed_view, error_of, make_changes, repeated};
use crate::message::{
    AlterClientQuotasRequest, AlterClientQuotasRequestEntry, AlterClientQuotasRequestOp,
    AlterClientQuotasResponse, AlterClientQuotasResponseEntry, ClientQuotasEntity,
    DescribeClientQuotasRequest, DescribeClientQuotasRequestComponent,
    DescribeClientQuotasResponse, DescribeClientQuotasResponseEntry,
    DescribeClientQuotasResponseValue,
};
use crate::{Broker, KafkaError};

/// Entity types.
const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const ADDRESS: &str = "ip";

/// How a filter matches an entity name.
const MATCH_EXACT: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

/// A principal is this prefix followed by the entity name.
const USER_PREFIX: &str = "User:";

/// Estimated memory for one quota or result in a response.
const RESULT_BYTES: usize = 768;

/// The first three keys are Kafka's. The remaining quotas exist only in Corelog.
const KEYS: [(QuotaKind, &str); 7] = [
    (QuotaKind::BytesIn, "producer_byte_rate"),
    (QuotaKind::BytesOut, "consumer_byte_rate"),
    (QuotaKind::CpuPercent, "request_percentage"),
    (QuotaKind::Requests, "request_rate"),
    (QuotaKind::Connections, "connection_count"),
    (QuotaKind::ProducerIds, "producer_ids_per_minute"),
    (QuotaKind::Partitions, "partition_count"),
];

/// The type and name of each part of an entity. A name of `None` stands for the default. A topic entity has no parts.
fn parts_of(entity: &QuotaEntity) -> impl Iterator<Item = (&'static str, Option<&str>)> {
    let user = entity.user().and_then(|user| user.as_str().strip_prefix(USER_PREFIX));
    let names = [(USER, user), (CLIENT_ID, entity.client_id())];
    names.into_iter().filter_map(|(entity_type, name)| {
        Some((entity_type, Some(name?).filter(|name| *name != WILDCARD)))
    })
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
    broker.require_cluster(Operation::DescribeConfigs)?;
    request.components.iter().try_for_each(check_component)?;
    if !repeated(request.components.iter().map(|component| &component.entity_type)).is_empty() {
        return Err(Failure::invalid_request("the filter names a type of entity twice"));
    }

    let view = confirmed_view(broker).await?;
    let is_wanted = |quota: &&Quota| matches_filter(request, &quota.entity);
    let quotas: Vec<&Quota> = view.access().quotas().filter(is_wanted).collect();
    broker.reserve(quotas.len() * RESULT_BYTES).await;

    let value_of = |quota: &&Quota| {
        let (_, key) = KEYS.into_iter().find(|(kind, _)| *kind == quota.kind)?;
        let value_bits = (quota.limit as f64).to_bits().cast_signed();
        Some(DescribeClientQuotasResponseValue { key: key.into(), value_bits })
    };
    let part_of = |(entity_type, name): (&str, Option<&str>)| ClientQuotasEntity {
        entity_type: entity_type.into(),
        entity_name: name.map(Into::into),
    };

    let mut entries = Vec::new();
    for own in quotas.chunk_by(|one, other| one.entity == other.entity) {
        let Some(first) = own.first() else { continue };
        entries.push(DescribeClientQuotasResponseEntry {
            entity: parts_of(&first.entity).map(part_of).collect(),
            values: own.iter().filter_map(value_of).collect(),
        });
    }
    Ok(entries)
}

fn check_component(component: &DescribeClientQuotasRequestComponent) -> Result<(), Failure> {
    let entity_type = component.entity_type.as_str();
    if ![USER, CLIENT_ID, ADDRESS].contains(&entity_type) {
        let message = "the type of an entity is user, client-id or ip";
        return Err(Failure::new(KafkaError::UNSUPPORTED_VERSION, message));
    }
    match (component.match_type, &component.match_name) {
        (MATCH_EXACT, Some(_)) | (MATCH_DEFAULT | MATCH_ANY, _) => Ok(()),
        _ => Err(Failure::invalid_request("a filter matches a name, the default, or any entity")),
    }
}

fn matches_filter(filter: &DescribeClientQuotasRequest, entity: &QuotaEntity) -> bool {
    // A strict filter matches an entity only if the filter names all of the entity's types.
    let part_count = parts_of(entity).count();
    if part_count == 0 || filter.strict && part_count != filter.components.len() {
        return false;
    }

    filter.components.iter().all(|component| {
        let part = parts_of(entity).find(|(entity_type, _)| component.entity_type == *entity_type);
        part.is_some_and(|(_, name)| match component.match_type {
            MATCH_EXACT => component.match_name.as_deref() == name,
            MATCH_DEFAULT => name.is_none(),
            _ => true,
        })
    })
}

/// Handles each entity separately, with its own change and its own result.
pub(super) async fn alter_client_quotas(
    broker: &Broker,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let allowed = broker.require_cluster(Operation::AlterConfigs).map_err(Failure::from);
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
    let entity = entity_of(&entry.entity)?;
    if entry.ops.is_empty() || !repeated(entry.ops.iter().map(|op| &op.key)).is_empty() {
        return Err(Failure::invalid_request("a change names at least one quota, and none twice"));
    }
    let edits = entry.ops.iter().map(|op| edit_of(&entity, op)).collect::<Result<_, _>>()?;
    Ok(AdminRequest::call(AccessChange { edits }))
}

fn entity_of(parts: &[ClientQuotasEntity]) -> Result<QuotaEntity, Failure> {
    const RULE: &str = "a quota belongs to a user, a client id, or both";

    let mut user = None;
    let mut client_id = None;
    for part in parts {
        if part.entity_name.as_deref() == Some(WILDCARD) {
            return Err(Failure::invalid_request("the default has no name: use --entity-default"));
        }
        let name = part.entity_name.as_deref().unwrap_or(WILDCARD);
        match part.entity_type.as_str() {
            USER if user.is_none() => {
                let principal = Principal::parse(&[USER_PREFIX, name].concat());
                user = Some(principal.map_err(|error| Failure::invalid_request(error.rule))?);
            }
            CLIENT_ID if client_id.is_none() => client_id = Some(name),
            _ => return Err(Failure::invalid_request(RULE)),
        }
    }

    match client_id {
        Some(id) => Ok(QuotaEntity::Client { user, id: id.into() }),
        None => user.map(QuotaEntity::User).ok_or_else(|| Failure::invalid_request(RULE)),
    }
}

fn edit_of(entity: &QuotaEntity, op: &AlterClientQuotasRequestOp) -> Result<AccessEdit, Failure> {
    let Some((kind, _)) = KEYS.into_iter().find(|(_, key)| *key == op.key) else {
        let keys = KEYS.map(|(_, key)| key).join(", ");
        return Err(Failure::invalid_request(&format!("this broker has only the quotas {keys}")));
    };
    entity.check(kind).map_err(|error| Failure::invalid_request(error.rule))?;

    let entity = entity.clone();
    if op.remove {
        return Ok(AccessEdit::RemoveQuota { entity, kind });
    }
    let value = f64::from_bits(op.value_bits.cast_unsigned());
    if !(1.0..=QUOTA_LIMIT_MAX as f64).contains(&value) || value.fract() != 0.0 {
        return Err(Failure::invalid_request("a quota is a whole number from 1 to 2^40"));
    }
    Ok(AccessEdit::SetQuota(Quota { entity, kind, limit: value as u64 }))
}
