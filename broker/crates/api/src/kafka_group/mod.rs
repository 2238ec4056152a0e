//! Group coordinator requests that exist only in the Kafka protocol and have no native frame.
//!
//! Errors from the classic protocol's own rules are returned inside the reply. All other errors are a
//! [`Refusal`](crate::Refusal): KIP-848 errors, and errors from a coordinator that has moved, is loading, or is out of
//! memory.

pub mod classic;
mod consumer;

use classic::{ClassicReply, ClassicRequest};
pub use consumer::*;
use corelog_protocol::message::{GROUP_HOMES, GROUP_NAME_BYTES_MAX, group_home};

use crate::{Reply, Request};

#[derive(Clone, Debug)]
pub enum KafkaGroupRequest {
    /// A request in the classic protocol, where a member computes the assignment.
    Classic { group: String, request: ClassicRequest },
    /// A request about committed offsets, a KIP-848 group or a share group.
    Consumer { group: String, request: ConsumerRequest },
    /// Lists one page of the groups in a coordinator partition. The page includes groups of all kinds, and starts after
    /// the name `after`.
    List { home: u32, after: String },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KafkaGroupReply {
    Classic(ClassicReply),
    Consumer(ConsumerReply),
    /// One page of groups, ordered by name. `more` means that more groups follow.
    Listed {
        groups: Vec<ListedGroup>,
        more: bool,
    },
}

/// A group in a list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedGroup {
    pub name: String,
    /// The protocol type, such as `consumer` or `connect`. Empty for a group that has only ever had offsets.
    pub protocol_type: String,
    /// `classic`, `consumer` or `share`.
    pub group_type: &'static str,
    /// Kafka's name for the state, such as `PreparingRebalance`.
    pub state: &'static str,
}

impl KafkaGroupRequest {
    /// Name of the group. Empty for a list request.
    pub fn group(&self) -> &str {
        match self {
            Self::Classic { group, .. } | Self::Consumer { group, .. } => group,
            Self::List { .. } => "",
        }
    }

    /// The coordinator partition, whose leader handles the request.
    pub fn home(&self) -> u32 {
        match self {
            Self::List { home, .. } => *home,
            _ => group_home(self.group()),
        }
    }

    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Classic { request, .. } => matches!(request, ClassicRequest::Describe),
            Self::Consumer { request, .. } => request.is_read_only(),
            Self::List { .. } => true,
        }
    }

    /// Whether the request joins a group, or keeps its sender in one.
    pub fn is_for_membership(&self) -> bool {
        match self {
            Self::Classic { request, .. } => matches!(
                request,
                ClassicRequest::Join(_) | ClassicRequest::Sync(_) | ClassicRequest::Heartbeat(_)
            ),
            Self::Consumer { request, .. } => matches!(
                request,
                ConsumerRequest::Heartbeat(_) | ConsumerRequest::Share(ShareRequest::Heartbeat(_))
            ),
            Self::List { .. } => false,
        }
    }

    /// Whether a member sends this request during normal operation. Other requests wait until a quorum has confirmed
    /// the coordinator.
    pub fn is_of_member(&self) -> bool {
        match self {
            // A static member's heartbeat does wait for confirmation. A deposed coordinator could wrongly report the
            // member as fenced, which would terminate the member's application.
            Self::Classic { request, .. } => {
                matches!(request, ClassicRequest::Heartbeat(from) if from.member.instance.is_none())
            }
            Self::Consumer { request, .. } => request.is_of_member(),
            Self::List { .. } => false,
        }
    }

    /// The heartbeat, if this is a KIP-848 or share group heartbeat.
    pub fn heartbeat(&self) -> Option<&ConsumerHeartbeat> {
        match self {
            Self::Consumer {
                request:
                    ConsumerRequest::Heartbeat(heartbeat)
                    | ConsumerRequest::Share(ShareRequest::Heartbeat(heartbeat)),
                ..
            } => Some(heartbeat),
            _ => None,
        }
    }

    /// Whether the response may have to wait for other members, which can take minutes.
    pub fn may_be_parked(&self) -> bool {
        matches!(
            self,
            Self::Classic { request: ClassicRequest::Join(_) | ClassicRequest::Sync(_), .. }
        )
    }

    /// Estimates the heap bytes of the request's lists and opaque data.
    pub fn heap_bytes(&self) -> usize {
        match self {
            Self::Classic { request, .. } => request.heap_bytes(),
            Self::Consumer { request, .. } => request.heap_bytes(),
            Self::List { .. } => 0,
        }
    }

    /// # Errors
    /// The first rule that the request violates. The Kafka translation layer checks these rules first, so that it can
    /// respond with Kafka's own error.
    pub fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::Classic { group, request } => check_name(group).and(request.check()),
            Self::Consumer { group, request } => check_name(group).and(request.check()),
            Self::List { home, after } => {
                require(*home < GROUP_HOMES, "group list: no such coordinator partition")?;
                require(after.len() <= GROUP_NAME_BYTES_MAX, "a group name has at most 249 bytes")
            }
        }
    }
}

impl KafkaGroupReply {
    /// Estimates the reply's heap bytes.
    pub fn heap_bytes(&self) -> usize {
        match self {
            Self::Classic(reply) => reply.heap_bytes(),
            Self::Consumer(reply) => reply.heap_bytes(),
            Self::Listed { groups, .. } => {
                let texts = groups.iter().map(|group| group.name.len() + group.protocol_type.len());
                size_of_val(&groups[..]) + texts.sum::<usize>()
            }
        }
    }
}

fn check_name(group: &str) -> Result<(), &'static str> {
    require((1..=GROUP_NAME_BYTES_MAX).contains(&group.len()), "a group name has 1 to 249 bytes")
}

fn require(is_obeyed: bool, rule: &'static str) -> Result<(), &'static str> {
    if is_obeyed { Ok(()) } else { Err(rule) }
}

impl From<KafkaGroupRequest> for Request {
    fn from(request: KafkaGroupRequest) -> Self {
        Self::KafkaGroup(Box::new(request))
    }
}

impl From<KafkaGroupReply> for Reply {
    fn from(reply: KafkaGroupReply) -> Self {
        Self::KafkaGroup(Box::new(reply))
    }
}
