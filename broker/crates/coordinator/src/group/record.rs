//! The records in a coordinator partition. Each record sets or removes one item of one group, so replay is idempotent.
//!
//! ```text
//! key:   name of the group
//! value: crc32c u32 | format u8 = 2 | tag u8 | 0 u16 | fields
//! tag 1 Header:        epoch u32, assigner u8, used_at u64, began_at u64, first new partition u32
//! tag 2 Deleted
//! tag 3 Member:        id, epoch u32, previous epoch u32, is_away u8, instance, rack, rebalance timeout u32,
//!                      session timeout u32, reconnect grace u32, pattern, count u32, count x topic,
//!                      is_kafka u8, and if so: client id, host, assignor u8 (0 none, 1 uniform, 2 range)
//! tag 4 MemberRemoved: id
//! tag 5 Ownership:     member, partition u32, u8 (0 released, 1 assigned, 2 revoking)
//! tag 6 Offset:        partition u32, offset u64, leader epoch u64, text, lost records u64,
//!                      and only if records were skipped (cluster version 6): their start u64 and end u64
//! tag 7 OffsetRemoved: partition u32
//! tag 8 Member of a cluster with a key: as tag 3, then the subject: u8 (0 nobody, 2 superuser, 3 user), and for a user
//!                      its principal and its address
//! tag 9 ShareTopic:    topic u32, is_used u8
//! tag 10 Staged:       producer u64, then as tag 6
//! tag 11 Unstaged:     producer u64, partition u32
//! tag 12 SubscriptionPart: position u32, bytes; see `subscriptions.rs`.
//!                      All parts together: crc32c u32 | format u8 = 1 | 0 u8 | 0 u16 | pattern, count u32, count x topic
//! tag 13 LargeMember:  as tag 8 with an empty subscription (subject 1: no key), then the id of a member that has the
//!                      subscription. An empty id stands for the parts before this record.
//! tag 14 Account:      u8 (0 unknown, 1 reserve, 2 user, 3 application), then a principal, or an address and a name.
//! tag 16 ImagePart:    position u32, length of the image u32, bytes; see `classic/image.rs`
//! tag 17 MemberRemoved of a classic group: id
//! ```

use std::sync::Arc;

use corelog_api::Subject;
use corelog_api::kafka_group::Assignor;
use corelog_base::account::Account;
use corelog_base::codec::{self, DecodeError, Reader, Writer, read_optional, write_optional};
use corelog_base::io::time::Wall;
use corelog_protocol::ids::{Epoch, Offset, PartitionId, ProducerId, TopicId};
use corelog_protocol::message::{Assigner, CommittedOffset, Subscription};

use super::classic::ClassicRecord;
use crate::journal::JournalRecord;

const FORMAT: u8 = 2;

/// One change to a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    Header(Header),
    /// Names the account that pays for the group.
    Account(Account),
    /// Removes the group with its members and offsets.
    Deleted,
    /// Adds or updates a member, leaving its partitions unchanged.
    Member(Arc<str>, Arc<Registration>),
    /// The bytes of a large subscription, starting at `position`.
    SubscriptionPart {
        position: u32,
        bytes: Box<[u8]>,
    },
    /// Like [`Self::Member`], but the subscription is taken from the member `like`. If no member is named, it is taken
    /// from the parts that precede this record.
    LargeMember {
        id: Arc<str>,
        rest: Arc<Registration>,
        like: Option<Arc<str>>,
    },
    /// Removes a member, and releases its partitions.
    MemberRemoved(Arc<str>),
    Ownership(Arc<str>, PartitionId, Option<Ownership>),
    Offset(Arc<CommittedOffset>),
    OffsetRemoved(PartitionId),
    /// The producer's transaction will commit this offset.
    Staged(ProducerId, Arc<CommittedOffset>),
    Unstaged(ProducerId, PartitionId),
    /// Adds or removes a topic on which a share group may have queues.
    ShareTopic {
        topic: TopicId,
        is_used: bool,
    },
    Classic(ClassicRecord),
}

/// The durable group-level fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Header {
    /// The latest epoch that was issued to any member.
    pub epoch: i32,
    pub assigner: Assigner,
    /// The last time that a member left, the offsets were reset, or a non-member committed. An empty group's offsets
    /// expire relative to this time.
    pub used_at: Wall,
    pub beginning: Beginning,
}

/// When a group began. A group that starts reading at the end of its partitions skips only the records that existed at
/// this time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Beginning {
    /// Records appended at or after this time are new to the group.
    pub at: Wall,
    /// Partitions with this id or higher were created after the group began. All their records are new to the group,
    /// regardless of any clock.
    pub first_new_partition: PartitionId,
}

/// A member's durable fields, apart from its partitions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Registration {
    pub epoch: i32,
    /// The member's previous epoch, which the member still sends if it missed a response.
    pub previous_epoch: i32,
    /// The static member has left to restart. It keeps its partitions for one session timeout.
    pub is_away: bool,
    pub instance: String,
    pub rack: String,
    pub rebalance_timeout_ms: u32,
    /// The timeouts that the member requested, or 0. [`Timing`](super::timing::Timing) has the effective values.
    pub session_timeout_ms: u32,
    pub reconnect_grace_ms: u32,
    pub subscription: Arc<Subscription>,
    /// Set for a member that speaks KIP-848.
    pub kafka: Option<KafkaClient>,
    /// The sender of the last heartbeat. The member is assigned only partitions that this subject may read.
    pub subject: Subject,
}

/// The fields that only a KIP-848 member has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KafkaClient {
    pub client_id: String,
    /// The address that the member joined from.
    pub host: String,
    /// The member's vote for the group's assignor.
    pub assignor: Option<Assignor>,
}

/// The state in which a member owns a partition. The member may commit offsets in both states.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ownership {
    Assigned = 1,
    /// The member must release the partition, but has not yet reported doing so.
    Revoking = 2,
}

impl JournalRecord for Record {
    fn encode(&self) -> Vec<u8> {
        let mut out = Writer::new(FORMAT, self.tag());
        match self {
            Self::Header(header) => out.put(header),
            Self::Account(account) => out.put(account),
            Self::Deleted => {}
            Self::Member(id, member) => {
                out.text(id);
                out.put(&**member);
                if member.subject != Subject::UNSECURED {
                    out.put(&member.subject);
                }
            }
            Self::SubscriptionPart { position, bytes } => {
                out.u32(*position);
                out.bytes(bytes);
            }
            Self::LargeMember { id, rest, like } => {
                out.text(id);
                out.put(&**rest);
                out.put(&rest.subject);
                out.text(like.as_deref().unwrap_or_default());
            }
            Self::MemberRemoved(id) => out.text(id),
            Self::Ownership(id, partition, ownership) => {
                out.text(id);
                out.u32(partition.0);
                out.u8(ownership.map_or(0, |ownership| ownership as u8));
            }
            Self::Offset(committed) => write_offset(&mut out, committed),
            Self::Staged(producer, staged) => {
                out.put(producer);
                write_offset(&mut out, staged);
            }
            Self::Unstaged(producer, partition) => out.put(&(*producer, *partition)),
            Self::OffsetRemoved(partition) => out.u32(partition.0),
            Self::ShareTopic { topic, is_used } => out.put(&(*topic, *is_used)),
            Self::Classic(ClassicRecord::ImagePart { position, image_bytes, bytes }) => {
                out.u32(*position);
                out.u32(*image_bytes);
                out.bytes(bytes);
            }
            Self::Classic(ClassicRecord::MemberRemoved(id)) => out.text(id),
        }
        out.finish()
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (tag, mut fields) = Reader::new(bytes, FORMAT)?;
        let record = match tag {
            1 => Self::Header(fields.get()?),
            2 => Self::Deleted,
            14 => Self::Account(fields.get()?),
            3 | 8 => {
                let id = fields.text()?.into();
                let mut member: Registration = fields.get()?;
                member.subject = Subject::UNSECURED;
                if tag == 8 {
                    member.subject = fields.get_if(|subject| *subject != Subject::UNSECURED)?;
                }
                Self::Member(id, Arc::new(member))
            }
            12 => Self::SubscriptionPart { position: fields.u32()?, bytes: fields.bytes()?.into() },
            13 => {
                let id = fields.text()?.into();
                let mut rest: Registration = fields.get()?;
                rest.subject = fields.get()?;
                let like = Some(fields.text()?).filter(|like| !like.is_empty()).map(Arc::from);
                Self::LargeMember { id, rest: Arc::new(rest), like }
            }
            4 => Self::MemberRemoved(fields.text()?.into()),
            5 => Self::Ownership(
                fields.text()?.into(),
                PartitionId(fields.u32()?),
                match fields.u8()? {
                    0 => None,
                    1 => Some(Ownership::Assigned),
                    2 => Some(Ownership::Revoking),
                    _ => return Err(DecodeError),
                },
            ),
            6 => Self::Offset(read_offset(&mut fields)?),
            10 => Self::Staged(fields.get()?, read_offset(&mut fields)?),
            11 => Self::Unstaged(fields.get()?, fields.get()?),
            7 => Self::OffsetRemoved(PartitionId(fields.u32()?)),
            9 => Self::ShareTopic { topic: fields.get()?, is_used: fields.get()? },
            16 => Self::Classic(ClassicRecord::ImagePart {
                position: fields.u32()?,
                image_bytes: fields.u32()?,
                bytes: fields.bytes()?.into(),
            }),
            17 => Self::Classic(ClassicRecord::MemberRemoved(fields.text()?.into())),
            _ => return Err(DecodeError),
        };
        fields.finish().map(|()| record)
    }

    fn own_bytes(&self) -> usize {
        match self {
            Self::Classic(ClassicRecord::ImagePart { bytes, .. })
            | Self::SubscriptionPart { bytes, .. } => bytes.len(),
            _ => 0,
        }
    }
}

codec::fields!(Header { epoch, assigner, used_at, beginning });
// Whether a subject follows depends on the record's tag.
codec::fields!(Registration {
    epoch, previous_epoch, is_away, instance, rack, rebalance_timeout_ms, session_timeout_ms, reconnect_grace_ms,
    subscription(read_subscription, write_subscription), kafka(read_optional, write_optional)
} without { subject });
codec::fields!(Beginning { at, first_new_partition });
codec::fields!(KafkaClient { client_id, host, assignor(read_assignor, write_assignor) });

fn write_assignor(out: &mut Writer, assignor: &Option<Assignor>) {
    out.u8(match assignor {
        None => 0,
        Some(Assignor::Uniform) => 1,
        Some(Assignor::Range) => 2,
    });
}

fn read_assignor(fields: &mut Reader<'_>) -> Result<Option<Assignor>, DecodeError> {
    match fields.u8()? {
        0 => Ok(None),
        1 => Ok(Some(Assignor::Uniform)),
        2 => Ok(Some(Assignor::Range)),
        _ => Err(DecodeError),
    }
}

fn write_subscription(out: &mut Writer, subscription: &Subscription) {
    out.put(subscription);
}

fn read_subscription(fields: &mut Reader<'_>) -> Result<Arc<Subscription>, DecodeError> {
    fields.get::<Subscription>().map(Arc::new)
}

fn write_offset(out: &mut Writer, committed: &CommittedOffset) {
    out.u32(committed.partition.0);
    out.u64(committed.offset.0);
    out.u64(committed.leader_epoch.0);
    out.text(&committed.text);
    out.u64(committed.lost);
    if committed.skipped_start < committed.skipped_end {
        out.put(&(committed.skipped_start, committed.skipped_end));
    }
}

fn read_offset(fields: &mut Reader<'_>) -> Result<Arc<CommittedOffset>, DecodeError> {
    let mut committed = CommittedOffset {
        partition: PartitionId(fields.u32()?),
        offset: Offset(fields.u64()?),
        leader_epoch: Epoch(fields.u64()?),
        text: fields.text()?.into(),
        lost: fields.u64()?,
        ..CommittedOffset::default()
    };
    if !fields.is_at_end() {
        (committed.skipped_start, committed.skipped_end) =
            fields.get_if(|(start, end): &(Offset, Offset)| start < end)?;
    }
    Ok(Arc::new(committed))
}

impl Record {
    fn tag(&self) -> u8 {
        match self {
            Self::Header(_) => 1,
            Self::Deleted => 2,
            Self::Member(_, member) if member.subject == Subject::UNSECURED => 3,
            Self::Member(..) => 8,
            Self::MemberRemoved(_) => 4,
            Self::Ownership(..) => 5,
            Self::Offset(_) => 6,
            Self::OffsetRemoved(_) => 7,
            Self::ShareTopic { .. } => 9,
            Self::Staged(..) => 10,
            Self::Unstaged(..) => 11,
            Self::SubscriptionPart { .. } => 12,
            Self::LargeMember { .. } => 13,
            Self::Account(_) => 14,
            Self::Classic(ClassicRecord::ImagePart { .. }) => 16,
            Self::Classic(ClassicRecord::MemberRemoved(_)) => 17,
        }
    }
}
