//! ListGroups, for groups of all kinds, and DescribeGroups, for classic ones.

use std::collections::BTreeSet;

use corelog_api::Reply;
use corelog_api::kafka_group::classic::{ClassicError, ClassicReply, ClassicRequest, Description};
use corelog_api::kafka_group::{KafkaGroupReply, KafkaGroupRequest, ListedGroup};
use corelog_protocol::access::Operation;
use corelog_protocol::message::GROUPS_TOPIC;

use super::classic_groups::{classic_reply, error_of};
use super::coordinator::{confirmed_live_view, is_group_name};
use super::repeats::Repeats;
use crate::message::{
    DescribeGroupsRequest, DescribeGroupsResponse, DescribeGroupsResponseDescribedGroup,
    DescribeGroupsResponseDescribedGroupMember, ListGroupsRequest, ListGroupsResponse,
    ListGroupsResponseListedGroup,
};
use crate::{Broker, KafkaError};

/// First version of DescribeGroups in which a missing group is an error.
const DESCRIBE_REPORTS_MISSING_FROM: i16 = 6;
/// Estimated heap bytes of a description, excluding its members and name.
const DESCRIPTION_BYTES: usize = 1 << 10;

/// Lists only the groups that this node coordinates, because a client asks every node and merges the lists.
pub(super) async fn list_groups(broker: &Broker, request: ListGroupsRequest) -> ListGroupsResponse {
    let listed = match list_own_groups(broker).await {
        Ok(listed) => listed,
        Err(error_code) => return ListGroupsResponse { error_code, ..Default::default() },
    };
    let (states, types) = (Filter::new(request.states_filter), Filter::new(request.types_filter));
    let mut groups = Vec::new();
    for group in listed {
        if states.passes(group.state) && types.passes(group.group_type) {
            groups.push(ListGroupsResponseListedGroup {
                group_id: group.name,
                protocol_type: group.protocol_type,
                group_state: group.state.into(),
                group_type: group.group_type.into(),
            });
        }
    }
    ListGroupsResponse { groups, ..Default::default() }
}

/// The requested values, in lower case. This is a set because a request may contain any number of values, and every
/// group must be checked against those values.
struct Filter(BTreeSet<String>);

impl Filter {
    fn new(wanted: Vec<String>) -> Self {
        Self(wanted.into_iter().map(|value| value.trim().to_ascii_lowercase()).collect())
    }

    /// Whether the value matches the filter. An empty filter matches every value.
    fn passes(&self, value: &str) -> bool {
        self.0.is_empty() || self.0.contains(&value.to_ascii_lowercase())
    }
}

/// Lists the groups that this node coordinates. Returns a retriable error rather than an incomplete list.
async fn list_own_groups(broker: &Broker) -> Result<Vec<ListedGroup>, KafkaError> {
    let mut listed: Vec<ListedGroup> = Vec::new();
    for home in own_homes(broker).await? {
        let mut after = String::new();
        loop {
            let result = broker.call(KafkaGroupRequest::List { home, after }).await;
            let Ok(Reply::KafkaGroup(reply)) = result else {
                return Err(KafkaError::COORDINATOR_LOAD_IN_PROGRESS);
            };
            let KafkaGroupReply::Listed { groups, more } = *reply else {
                return Err(KafkaError::UNKNOWN_SERVER_ERROR);
            };
            after = groups.last().map(|group| group.name.clone()).unwrap_or_default();
            listed.extend(groups);
            if !more {
                break;
            }
        }
    }
    Ok(listed)
}

/// Returns the coordinator partitions that this node leads. Fails if any coordinator partition has no live leader,
/// since no node would list that partition's groups.
async fn own_homes(broker: &Broker) -> Result<Vec<u32>, KafkaError> {
    const UNAVAILABLE: KafkaError = KafkaError::COORDINATOR_NOT_AVAILABLE;
    let live = confirmed_live_view(broker).await.or(Err(UNAVAILABLE))?;
    let Some(topic) = live.view.topic(GROUPS_TOPIC) else { return Ok(Vec::new()) };
    let own = live.view.own_node(broker.identity().shard).ok_or(UNAVAILABLE)?;
    let mut homes = Vec::new();
    for (number, (_, assignment)) in (0..).zip(topic.partitions()) {
        let leader = live.live_leader_node(assignment.lane);
        if leader.ok_or(UNAVAILABLE)?.id == own.id {
            homes.push(number);
        }
    }
    Ok(homes)
}

/// Describes the groups one at a time, so that each description's memory is accounted for before the next one is built.
pub(super) async fn describe_groups(
    broker: &Broker,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    broker.reserve(request.groups.len() * DESCRIPTION_BYTES).await;
    let mut groups = Vec::new();
    let mut repeats = Repeats::new();
    for group in request.groups.into_iter().filter(|group| repeats.admit(group.clone())) {
        let result = if let Err(denial) = broker.require_group(Operation::Describe, &group) {
            Err(denial.into())
        } else if is_group_name(&group) {
            let describe = KafkaGroupRequest::Classic {
                group: group.clone(),
                request: ClassicRequest::Describe,
            };
            classic_reply(broker.call(describe).await)
        } else {
            Ok(ClassicReply::Failed(ClassicError::UnknownGroup))
        };

        let mut described = match result {
            Ok(ClassicReply::Described(description)) => described(description),
            Ok(ClassicReply::Failed(error)) => missing(broker, &group, error),
            result => DescribeGroupsResponseDescribedGroup {
                error_code: error_of(result),
                ..Default::default()
            },
        };
        if request.include_authorized_operations && described.error_code == KafkaError::NONE {
            described.authorized_operations = broker.group_operations(&group);
        }
        described.group_id = group;
        groups.push(described);
    }
    DescribeGroupsResponse { groups, ..Default::default() }
}

fn described(description: Description) -> DescribeGroupsResponseDescribedGroup {
    let members =
        description.members.into_iter().map(|member| DescribeGroupsResponseDescribedGroupMember {
            member_id: member.name.id,
            group_instance_id: member.name.instance,
            client_id: member.client_id,
            client_host: member.client_host,
            member_metadata: member.metadata.to_vec(),
            member_assignment: member.assignment.to_vec(),
        });
    DescribeGroupsResponseDescribedGroup {
        group_state: description.state.into(),
        protocol_type: description.protocol_type,
        protocol_data: description.protocol,
        members: members.collect(),
        ..Default::default()
    }
}

/// Describes a group that does not exist or is not a classic group. Older versions report it as dead, without an error.
fn missing(
    broker: &Broker,
    group: &str,
    error: ClassicError,
) -> DescribeGroupsResponseDescribedGroup {
    let mut described =
        DescribeGroupsResponseDescribedGroup { group_state: "Dead".into(), ..Default::default() };
    if broker.version() >= DESCRIBE_REPORTS_MISSING_FROM {
        described.error_code = KafkaError::GROUP_ID_NOT_FOUND;
        described.error_message = Some(match error {
            ClassicError::NotClassic => {
                format!(
                    "group {group} is not a classic group: use ConsumerGroupDescribe or ShareGroupDescribe"
                )
            }
            _ => format!("group {group} does not exist"),
        });
    }
    described
}
