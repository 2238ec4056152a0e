//! DescribeAcls, CreateAcls and DeleteAcls. A Kafka ACL is a [`Rule`], so these APIs and the native requests see the
//! same ACL rules.
//!
//! Without a cluster key, the broker responds as Kafka does without an authorizer. Consoles and MirrorMaker expect that
//! error, and fail if the API is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use corelog_api::AdminRequest;
use corelog_base::io::time::Nanos;
use corelog_protocol::access::{
    NameError, Operation, Pattern, Permission, Principal, ResourceKind, Rule,
};
use corelog_protocol::message::{ACCESS_EDITS_MAX, AccessChange, AccessEdit};

use super::changes::{Failure, confirmed_view, error_of, make_changes};
use crate::message::{
    AclFilter, CreateAclsRequest, CreateAclsRequestAclCreation, CreateAclsResponse,
    CreateAclsResponseAclCreationResult, DeleteAclsRequest, DeleteAclsResponse,
    DeleteAclsResponseFilterResult, DeleteAclsResponseMatchingAcl, DescribeAclsRequest,
    DescribeAclsResponse, DescribeAclsResponseAclDescription, DescribeAclsResponseResource,
};
use crate::{Broker, KafkaError};

/// Enum values used in filters. The pattern type `MATCH` selects all ACL rules that apply to a given name.
const UNKNOWN: i8 = 0;
const ANY: i8 = 1;
const MATCH: i8 = 2;

const EVERY_HOST: &str = "*";

/// Each filter scans all ACL rules, so the translation yields to the shard after this many filters.
const FILTERS_AT_ONCE: usize = 8;

pub(super) async fn describe_acls(
    broker: &Broker,
    request: DescribeAclsRequest,
) -> DescribeAclsResponse {
    match find_resources(broker, request).await {
        Ok(resources) => DescribeAclsResponse { resources, ..Default::default() },
        Err(Failure { code, message }) => DescribeAclsResponse {
            error_code: code,
            error_message: Some(message),
            ..Default::default()
        },
    }
}

async fn find_resources(
    broker: &Broker,
    request: DescribeAclsRequest,
) -> Result<Vec<DescribeAclsResponseResource>, Failure> {
    require_on_cluster(broker, Operation::Describe)?;
    let filter = Filter::new(request)?;

    let view = confirmed_view(broker).await?;
    let mut rules: Vec<&Rule> = view.access().rules().filter(|rule| filter.matches(rule)).collect();
    broker.reserve(rules.iter().copied().map(response_bytes).sum()).await;
    rules.sort_by_key(|&rule| (rule.kind, &rule.pattern));

    let describe = |rule: &&Rule| DescribeAclsResponseAclDescription {
        principal: rule.principal.to_string(),
        host: host_text(rule),
        operation: rule.operation.to_wire().cast_signed(),
        permission_type: rule.permission.to_wire().cast_signed(),
    };
    let mut resources = Vec::new();
    for of_resource in
        rules.chunk_by(|one, next| one.kind == next.kind && one.pattern == next.pattern)
    {
        resources.extend(of_resource.first().map(|rule| DescribeAclsResponseResource {
            resource_type: rule.kind.to_wire().cast_signed(),
            resource_name: rule.pattern.name().into(),
            pattern_type: rule.pattern.pattern_type().cast_signed(),
            acls: of_resource.iter().map(describe).collect(),
        }));
    }
    Ok(resources)
}

pub(super) async fn create_acls(broker: &Broker, request: CreateAclsRequest) -> CreateAclsResponse {
    let allowed = require_on_cluster(broker, Operation::Alter);
    broker.reserve(request.creations.len().saturating_mul(RESULT_BYTES)).await;
    let rules: Vec<Result<Rule, Failure>> = request
        .creations
        .iter()
        .map(|creation| allowed.clone().and_then(|()| rule_of(creation)))
        .collect();
    let edits: Vec<_> = rules.iter().flatten().cloned().map(AccessEdit::AddRule).collect();
    let mut made = make_edits(broker, &edits).await.into_iter();
    let mut response = CreateAclsResponse::default();
    for rule in rules {
        let (error_code, error_message) =
            error_of(rule.and_then(|_| made.next().expect("one result for each edit")));
        response.results.push(CreateAclsResponseAclCreationResult { error_code, error_message });
    }
    response
}

pub(super) async fn delete_acls(broker: &Broker, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let view = match require_on_cluster(broker, Operation::Alter) {
        Ok(()) => confirmed_view(broker).await,
        Err(failure) => Err(failure),
    };
    broker.reserve(request.filters.len().saturating_mul(RESULT_BYTES)).await;
    // As in Kafka, all filters see the same ACL rules, so a rule is reported for every filter that matches it.
    let mut found: Vec<Result<Vec<&Rule>, Failure>> = Vec::new();
    for (at, filter) in request.filters.into_iter().enumerate() {
        let matching = view.as_ref().map_err(Failure::clone).and_then(|view| {
            let filter = Filter::new(filter)?;
            Ok(view.access().rules().filter(|rule| filter.matches(rule)).collect::<Vec<_>>())
        });
        broker.reserve(matching.iter().flatten().copied().map(response_bytes).sum()).await;
        found.push(matching);
        if view.is_ok() && (at + 1).is_multiple_of(FILTERS_AT_ONCE) {
            broker.sleep(Nanos::from_millis(1)).await;
        }
    }
    let removed: BTreeSet<&Rule> = found.iter().flatten().flatten().copied().collect();
    let edits: Vec<_> = removed.iter().copied().cloned().map(AccessEdit::RemoveRule).collect();
    let results: BTreeMap<&Rule, _> =
        removed.into_iter().zip(make_edits(broker, &edits).await).collect();

    let mut response = DeleteAclsResponse::default();
    for matching in found {
        let report = |rule: &&Rule| removal_of(rule, results[rule].clone());
        let matching_acls = matching.iter().flatten().map(report).collect();
        let (error_code, error_message) = error_of(matching);
        response.filter_results.push(DeleteAclsResponseFilterResult {
            error_code,
            error_message,
            matching_acls,
        });
    }
    response
}

/// Estimated memory for the result of one creation or filter.
const RESULT_BYTES: usize = 256;

/// Estimated memory for one ACL rule in a response, including its edit and its encoding.
fn response_bytes(rule: &Rule) -> usize {
    2 * RESULT_BYTES + 3 * (rule.principal.as_str().len() + rule.pattern.name().len())
}

/// Checks that the cluster has users and ACL rules, and that the client may perform this operation on them.
pub(super) fn require_on_cluster(broker: &Broker, operation: Operation) -> Result<(), Failure> {
    if !broker.identity().has_logins {
        return Err(Failure::new(
            KafkaError::SECURITY_DISABLED,
            "this broker has no access control",
        ));
    }
    Ok(broker.require_cluster(operation)?)
}

/// Applies the edits in as few changes as possible. Returns one result per edit.
async fn make_edits(broker: &Broker, edits: &[AccessEdit]) -> Vec<Result<(), Failure>> {
    let chunks = || edits.chunks(ACCESS_EDITS_MAX);
    let change =
        |edits: &[AccessEdit]| Ok(AdminRequest::call(AccessChange { edits: edits.to_vec() }));
    let mut results = Vec::new();
    for (chunk, result) in chunks().zip(make_changes(broker, chunks().map(change)).await) {
        // One ACL rule that can never match must not cause the rejection of the other rules in the same change.
        if chunk.len() > 1 && error_of(result.clone()).0 == KafkaError::INVALID_CONFIG {
            let singly = make_changes(broker, chunk.chunks(1).map(change)).await;
            results.extend(singly.into_iter().map(|result| result.map(drop)));
            continue;
        }
        results.resize(results.len() + chunk.len(), result.map(drop));
    }
    results
}

fn rule_of(creation: &CreateAclsRequestAclCreation) -> Result<Rule, Failure> {
    let invalid = Failure::invalid_request;
    let broken = |error: NameError| invalid(error.rule);
    let pattern =
        Pattern::from_wire(creation.resource_pattern_type.cast_unsigned(), &creation.resource_name);
    let rule = Rule {
        principal: Principal::parse(&creation.principal).map_err(broken)?,
        kind: ResourceKind::from_wire(creation.resource_type.cast_unsigned()).ok_or_else(|| {
            invalid("the resource type must be Topic, Group, Cluster or TransactionalId")
        })?,
        pattern: pattern.ok_or_else(|| invalid("the pattern type must be literal or prefixed"))?,
        operation: Operation::from_wire(creation.operation.cast_unsigned()).ok_or_else(|| {
            invalid("the operation is unknown, is Any, or concerns delegation tokens")
        })?,
        permission: Permission::from_wire(creation.permission_type.cast_unsigned())
            .ok_or_else(|| invalid("the permission must be allow or deny"))?,
        host: parse_host(&creation.host)
            .ok_or_else(|| invalid("the host must be an IP address or *"))?,
    };
    rule.check().map_err(broken)?;
    Ok(rule)
}

fn removal_of(rule: &Rule, result: Result<(), Failure>) -> DeleteAclsResponseMatchingAcl {
    let (error_code, error_message) = error_of(result);
    DeleteAclsResponseMatchingAcl {
        error_code,
        error_message,
        resource_type: rule.kind.to_wire().cast_signed(),
        resource_name: rule.pattern.name().into(),
        pattern_type: rule.pattern.pattern_type().cast_signed(),
        principal: rule.principal.to_string(),
        host: host_text(rule),
        operation: rule.operation.to_wire().cast_signed(),
        permission_type: rule.permission.to_wire().cast_signed(),
    }
}

/// Parses the value of [`Rule::host`]. Returns `None` if the text is not a valid host.
fn parse_host(text: &str) -> Option<Option<IpAddr>> {
    if text == EVERY_HOST { Some(None) } else { text.parse().ok().map(Some) }
}

fn host_text(rule: &Rule) -> String {
    rule.host.map_or(EVERY_HOST.into(), |host| host.to_string())
}

/// A filter with no unknown enum values. A null string and the value `ANY` match every ACL rule.
struct Filter(AclFilter);

impl Filter {
    fn new(filter: AclFilter) -> Result<Self, Failure> {
        let numbers = [
            filter.resource_type_filter,
            filter.pattern_type_filter,
            filter.operation,
            filter.permission_type,
        ];
        if numbers.iter().any(|&number| number <= UNKNOWN) {
            return Err(Failure::invalid_request(
                "the filter has an unknown type, operation or permission",
            ));
        }
        Ok(Self(filter))
    }

    fn matches(&self, rule: &Rule) -> bool {
        let Self(filter) = self;
        let accepts = |wanted: i8, number: u8| wanted == ANY || wanted == number.cast_signed();
        let name = filter.resource_name_filter.as_deref();
        let has_pattern = match filter.pattern_type_filter {
            MATCH => name.is_none_or(|name| rule.pattern.matches(name)),
            wanted => {
                accepts(wanted, rule.pattern.pattern_type())
                    && name.is_none_or(|name| name == rule.pattern.name())
            }
        };
        has_pattern
            && accepts(filter.resource_type_filter, rule.kind.to_wire())
            && accepts(filter.operation, rule.operation.to_wire())
            && accepts(filter.permission_type, rule.permission.to_wire())
            && filter.principal_filter.as_deref().is_none_or(|text| text == rule.principal.as_str())
            && filter.host_filter.as_deref().is_none_or(|text| parse_host(text) == Some(rule.host))
    }
}
