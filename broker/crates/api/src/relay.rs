//! Requests that one broker relays to another on behalf of a client.
//!
//! Clients normally send a request about a partition to that partition's leader. However, Kafka's requests about share
//! group offsets go to the group's coordinator, and a share group's first fetch creates the group's queue in all
//! partitions. Some clients also keep asking a broker that used to be their group's coordinator.
//!
//! ```text
//! crc32c u32 | format u8 = 1 | tag u8 | 0 u16 | token u64 | subject | fields
//! tag 1 Queue:     length u32, a native frame with the request
//! tag 2 FirstFrom: partition u32, timestamp i64
//! tag 3 Group:     home u32, length u32, a native frame with the request
//! ```

use corelog_base::codec::{DecodeError, Reader, Writer};
use corelog_protocol::frame::FrameHeader;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{GroupRequest, OffsetSearch, Offsets, OffsetsQuery, QueueRequest};

use crate::{Request, Subject};

const FORMAT: u8 = 1;

/// A request for the leader of one partition, whichever broker that may be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaderRequest {
    /// A queue request. It is never a fetch or a watch, because those are tied to their worker's connection.
    Queue(QueueRequest),
    /// Asks for the offset of the first record whose timestamp is at or after this one.
    FirstFrom { partition: PartitionId, timestamp: i64 },
    /// Asks about partitions of one lane. There is at least one query. Needs cluster version 6.
    Offsets(Vec<OffsetsQuery>),
    /// Asks a group coordinator to return a page of the group's offsets, or to remove a member.
    Group { home: PartitionId, request: GroupRequest },
}

/// A request in transit between two brokers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relay {
    /// The correlation id of the reply.
    pub token: u64,
    /// The receiver rechecks this subject's permissions.
    pub subject: Subject,
    pub request: LeaderRequest,
}

impl LeaderRequest {
    pub fn partition(&self) -> PartitionId {
        match self {
            Self::Queue(request) => request.partition(),
            Self::Offsets(queries) => queries[0].partition,
            Self::FirstFrom { partition, .. } | Self::Group { home: partition, .. } => *partition,
        }
    }

    /// Returns the request in the form in which a client would send it to the leader.
    pub fn to_request(&self) -> Request {
        match *self {
            Self::Queue(ref request) => Request::Queue(Box::new(request.clone())),
            Self::FirstFrom { partition, timestamp } => Request::Offsets(vec![OffsetsQuery {
                search: Some(OffsetSearch::Timestamp(timestamp)),
                ..OffsetsQuery::bounds(partition)
            }]),
            Self::Offsets(ref queries) => Request::Offsets(queries.clone()),
            Self::Group { ref request, .. } => Request::Group(Box::new(request.clone())),
        }
    }
}

impl Relay {
    pub fn encode(&self) -> Vec<u8> {
        let tag = match self.request {
            LeaderRequest::Queue(_) => 1,
            LeaderRequest::FirstFrom { .. } => 2,
            LeaderRequest::Group { .. } => 3,
            LeaderRequest::Offsets(_) => 4,
        };
        let mut writer = Writer::new(FORMAT, tag);
        writer.u64(self.token);
        writer.put(&self.subject);
        match &self.request {
            LeaderRequest::Queue(request) => {
                let mut frame = Vec::new();
                request.encode(0, &mut frame);
                writer.bytes(&frame);
            }
            LeaderRequest::FirstFrom { partition, timestamp } => {
                writer.put(partition);
                writer.u64(timestamp.cast_unsigned());
            }
            LeaderRequest::Offsets(queries) => {
                let mut frame = Vec::new();
                Offsets { partitions: queries.clone() }.encode(0, &mut frame);
                writer.bytes(&frame);
            }
            LeaderRequest::Group { home, request } => {
                let mut frame = Vec::new();
                request.encode(0, &mut frame);
                writer.put(home);
                writer.bytes(&frame);
            }
        }
        writer.finish()
    }

    /// # Errors
    /// If the bytes are not valid output of `encode`.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (tag, mut reader) = Reader::new(bytes, FORMAT)?;
        let (token, subject) = (reader.u64()?, reader.get()?);
        let request = match tag {
            1 => {
                let (header, control) = read_frame(&mut reader)?;
                LeaderRequest::Queue(
                    QueueRequest::decode(header.kind, control).or(Err(DecodeError))?,
                )
            }
            2 => LeaderRequest::FirstFrom {
                partition: reader.get()?,
                timestamp: reader.u64()?.cast_signed(),
            },
            3 => {
                let (home, (header, control)) = (reader.get()?, read_frame(&mut reader)?);
                match GroupRequest::decode(header.kind, control) {
                    Ok(request @ (GroupRequest::Offsets(_) | GroupRequest::RemoveMember(_))) => {
                        LeaderRequest::Group { home, request }
                    }
                    _ => return Err(DecodeError),
                }
            }
            4 => {
                let (_, control) = read_frame(&mut reader)?;
                LeaderRequest::Offsets(Offsets::decode(control).or(Err(DecodeError))?.partitions)
            }
            _ => return Err(DecodeError),
        };
        reader.finish().map(|()| Self { token, subject, request })
    }
}

/// Returns the header of a native frame, and its control table.
fn read_frame<'a>(reader: &mut Reader<'a>) -> Result<(FrameHeader, &'a [u8]), DecodeError> {
    let frame = reader.bytes()?;
    let length = u32::try_from(frame.len()).or(Err(DecodeError))?;
    let header = FrameHeader::decode(frame, length).or(Err(DecodeError))?;
    Ok((header, header.control(frame).or(Err(DecodeError))?))
}
