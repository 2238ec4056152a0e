//! Frames, the unit of communication: a fixed header, a control part, and a payload.
//!
//! ```text
//! ┌──────────────┬───────────┬──────────────┬───────────┐
//! │ header, 32 B │  control  │ zeros to 8 B │  payload  │
//! └──────────────┴───────────┴──────────────┴───────────┘
//! ```
//! The header has its own checksum, so that its lengths are used only if they arrived intact. Its layout is the same in
//! all versions: a frame of an unknown version or kind can be skipped.

use std::fmt;
use std::ops::Range;

use crate::checksum::crc32c;
use crate::error_code::ErrorCode;
use crate::layout::{pad8, put, u16_at, u32_at, u64_at};

/// Length of a frame header.
pub const FRAME_HEADER_BYTES: usize = 32;

/// The first four bytes of a frame: `CLF1` when read in order.
pub const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"CLF1");

/// The version of frames that this crate writes and reads.
pub const FRAME_VERSION: u8 = 1;

macro_rules! frame_kinds {
    ($( $(#[$doc:meta])* $name:ident = $number:literal, )*) => {
        /// Type of a frame. Reserved ranges: 9 to 15 session, 23 to 31 data, 44 to 47 topics,
        /// 76 to 95 groups, 104 to 127 queues, 139 to 175 replication and metadata.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[repr(u8)]
        pub enum FrameKind {
            $( $(#[$doc])* $name = $number, )*
        }

        impl FrameKind {
            /// All kinds, by number.
            pub const ALL: &'static [Self] = &[$( Self::$name, )*];

            /// Returns the kind with this number, or `None` if it is unknown to this version.
            #[inline]
            pub const fn from_wire(value: u8) -> Option<Self> {
                match value {
                    $( $number => Some(Self::$name), )*
                    _ => None,
                }
            }

            /// Name of the kind, as in the documentation.
            pub const fn name(self) -> &'static str {
                match self { $( Self::$name => stringify!($name), )* }
            }
        }
    };
}

frame_kinds! {
    /// The first frame of a client.
    Hello = 1,
    /// The broker's answer to a `Hello`.
    HelloReply = 2,
    /// The answer to a failed request.
    Error = 3,
    /// Asks for a sign of life. No control part.
    Ping = 4,
    /// The answer to a `Ping`. No control part.
    Pong = 5,
    /// The broker's next message of a login.
    AuthChallenge = 6,
    /// The client's answer to an `AuthChallenge`.
    AuthResponse = 7,
    /// Starts another login on an open connection, to extend its lifetime.
    Reauthenticate = 8,
    /// Request to append a batch to a partition. Fixed control.
    Produce = 16,
    /// Acknowledgment of an appended batch. Fixed control.
    ProduceAck = 17,
    /// Request for stored batches.
    Fetch = 18,
    /// Stored entries, byte for byte as on disk.
    FetchReply = 19,
    /// Request for the first and last offsets of partitions, and for the offset of a timestamp.
    Offsets = 20,
    /// The answer to `Offsets`.
    OffsetsReply = 21,
    /// Asks whether a batch has arrived: a `Produce` with only the header of the batch.
    ProduceQuery = 22,
    /// Request to create a topic.
    TopicCreate = 32,
    /// The created topic.
    TopicCreateReply = 33,
    /// Request for a list of topics.
    TopicList = 34,
    /// Names and partition counts of topics.
    TopicListReply = 35,
    /// Request for the location of a topic's partitions.
    TopicDescribe = 36,
    /// Partitions of a topic with their lanes, leaders and replicas.
    TopicDescribeReply = 37,
    /// Request to delete a topic and its data.
    TopicDelete = 38,
    /// Confirms the deletion.
    TopicDeleteReply = 39,
    /// Request to change a topic's settings.
    TopicAlter = 40,
    /// The topic with its new settings.
    TopicAlterReply = 41,
    /// Request to delete the records of a partition below an offset.
    DeleteRecords = 42,
    /// The partition's new log start.
    DeleteRecordsReply = 43,
    /// Request for the broker's counters.
    Status = 48,
    /// Counters of the broker, by shard.
    StatusReply = 49,
    /// Request for the state of all brokers and lanes.
    ClusterStatus = 50,
    /// State of all brokers and lanes.
    ClusterStatusReply = 51,
    /// Request for a planned change of the cluster.
    Operate = 52,
    /// Confirms that the change has started, or names the failed precondition.
    OperateReply = 53,
    /// Request for the use of the broker's disks. May pause or resume its cleaner.
    Space = 54,
    /// Disk space by cause and by topic.
    SpaceReply = 55,
    /// Request for the health of the cluster.
    Health = 56,
    /// The problems that the answering broker sees.
    HealthReply = 57,
    /// Request for the broker's slowest produce requests.
    SlowRequests = 58,
    /// The slowest produce requests, with their stage times.
    SlowRequestsReply = 59,
    /// Request to change users, roles and rules.
    AccessChange = 60,
    /// Confirms the change, and names the brokers that have not applied it.
    AccessChangeReply = 61,
    /// Request for users, members of roles or rules, or for the reason of a decision.
    AccessDescribe = 62,
    /// A page of such a list, or the decision.
    AccessDescribeReply = 63,
    /// Request to join a group, stay in it, report owned partitions, or leave.
    GroupHeartbeat = 64,
    /// Epoch and partitions of the member.
    GroupHeartbeatReply = 65,
    /// Request to advance a group's offsets.
    GroupCommit = 66,
    /// Request to set the offsets of a group without members.
    GroupReset = 67,
    /// Request to delete a group without members.
    GroupDelete = 68,
    /// Confirms a commit, reset, removal or deletion.
    GroupChanged = 69,
    /// Request for a group's partitions.
    GroupOffsets = 70,
    /// Owners and committed offsets of partitions.
    GroupOffsetsReply = 71,
    /// Request for a group's members.
    GroupDescribe = 72,
    /// State and members of a group.
    GroupDescribeReply = 73,
    /// Request for the groups of one home.
    GroupList = 74,
    /// Names and states of groups.
    GroupListReply = 75,
    /// Request to remove a member from its group.
    GroupRemoveMember = 76,
    /// Request for the connections of the broker's clients.
    ClientList = 88,
    /// The busiest connections, with their principals and names.
    ClientListReply = 89,
    /// Acknowledges and leases records of a queue.
    QueueFetch = 96,
    /// Refused acknowledgments, and leased records.
    QueueFetchReply = 97,
    /// Waits until a queue has a record.
    QueueWatch = 98,
    /// Creates a queue, or changes its settings.
    QueueConfigure = 99,
    /// Deletes a queue.
    QueueDelete = 100,
    /// Request for the status of a partition's queues.
    QueueDescribe = 101,
    /// Settings and counts of queues.
    QueueDescribeReply = 102,
    /// Releases or cancels records of a queue.
    QueueEdit = 103,
    /// Takes over a transactional id.
    TransactionInit = 112,
    /// Commits or aborts a transaction.
    TransactionEnd = 113,
    /// An operator aborts the open transaction of an id.
    TransactionAbort = 114,
    /// The answer to these three, and to a `TransactionWrite`.
    TransactionChanged = 115,
    /// Adds records, acceptances and offsets within one lane to a transaction.
    TransactionWrite = 116,
    /// Asks for the transactional ids of one home.
    TransactionList = 117,
    /// The answer to a `TransactionList`.
    TransactionListReply = 118,
    /// Asks for the producers of a partition, and their open transactions.
    TransactionProducers = 119,
    /// The answer to a `TransactionProducers`.
    TransactionProducersReply = 120,
    /// The first frame between two brokers. Fixed control.
    PeerHello = 128,
    /// The answer to a `PeerHello`. Fixed control.
    PeerHelloReply = 129,
    /// A Raft message of the metadata group.
    PeerMetadata = 130,
    /// A message of a lane's replication.
    PeerLane = 131,
    /// Report of a replica to the controller about its log, for an election.
    PeerFence = 132,
    /// Request to change the metadata, sent to the controller.
    PeerChange = 133,
    /// Result of a requested change.
    PeerChangeReply = 134,
    /// Request for the controller's view of brokers and replicas.
    PeerSurvey = 135,
    /// The controller's view of brokers and replicas.
    PeerSurveyReply = 136,
    /// A broker's report about itself, for the health evaluation.
    PeerHealth = 137,
    /// A client's request for a partition that the receiver leads. The reply is an ordinary frame, on the same connection.
    PeerRelay = 138,
    /// A message between the coordinator of a transaction and a lane.
    PeerTransaction = 139,
}

impl FrameKind {
    /// Whether only brokers send this kind, to each other.
    pub const fn is_between_brokers(self) -> bool {
        self.to_wire() >= Self::PeerHello.to_wire()
    }

    /// Number of the kind on the wire.
    pub const fn to_wire(self) -> u8 {
        self as u8
    }
}

impl fmt::Display for FrameKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The fixed part in front of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameHeader {
    /// Type of the frame.
    pub kind: FrameKind,
    /// Length of the control part without its padding, bytes.
    pub control_len: u32,
    /// Length of the payload, bytes.
    pub payload_len: u32,
    /// Chosen by the sender of a request, and repeated in the answer.
    pub correlation: u64,
    /// CRC32C of the control part, without its padding.
    pub control_crc: u32,
}

/// A frame with a valid header whose version, kind or flags are unknown to this version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnsupportedFrame {
    /// Version from the header.
    pub version: u8,
    /// Kind from the header.
    pub kind: u8,
    /// Flags from the header.
    pub flags: u16,
    /// Correlation id, to be repeated in the answer.
    pub correlation: u64,
    /// Bytes of the frame after its header, to be skipped. At most the cap.
    pub skip_bytes: u64,
}

/// Why bytes are not a valid frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum FrameError {
    /// Fewer bytes than needed: read more.
    #[error("{have} of {need} frame bytes")]
    Incomplete { have: usize, need: u64 },
    /// The header is damaged, or the reader has lost the frame boundaries. Close the connection.
    #[error("frame header checksum does not match")]
    HeaderCrc,
    /// A header with a valid checksum but another magic number. Close the connection.
    #[error("not a Corelog frame")]
    Magic,
    /// Unknown version, kind or flags: answer `Unsupported`, and skip the frame.
    #[error("frame version {}, kind {}, flags {:#x} is not known", .0.version, .0.kind, .0.flags)]
    Unsupported(UnsupportedFrame),
    /// Control and payload together exceed the cap. Answer, then close the connection.
    #[error("frame of kind {kind} has {bytes} bytes, above the cap of {cap}")]
    TooLarge { kind: u8, correlation: u64, bytes: u64, cap: u32 },
    /// The control part is damaged, or its padding is not zero. Close the connection.
    #[error("frame control checksum does not match")]
    ControlCrc { correlation: u64 },
}

impl FrameHeader {
    /// Builds the header of a frame with this control part.
    ///
    /// # Panics
    /// If `control` or the payload has 4 GiB or more: no caller builds such frames.
    #[inline]
    pub fn new(kind: FrameKind, correlation: u64, control: &[u8], payload_len: usize) -> Self {
        let narrow = |len: usize| u32::try_from(len).expect("frames are far below 4 GiB");
        Self {
            kind,
            control_len: narrow(control.len()),
            payload_len: narrow(payload_len),
            correlation,
            control_crc: crc32c(control),
        }
    }

    /// Returns the encoded header.
    #[inline]
    pub fn encode(&self) -> [u8; FRAME_HEADER_BYTES] {
        let mut bytes = [0; FRAME_HEADER_BYTES];
        put(&mut bytes, 0, FRAME_MAGIC.to_le_bytes());
        bytes[4] = FRAME_VERSION;
        bytes[5] = self.kind.to_wire();
        put(&mut bytes, 8, self.control_len.to_le_bytes());
        put(&mut bytes, 12, self.payload_len.to_le_bytes());
        put(&mut bytes, 16, self.correlation.to_le_bytes());
        put(&mut bytes, 24, self.control_crc.to_le_bytes());
        let crc = crc32c(&bytes[..28]);
        put(&mut bytes, 28, crc.to_le_bytes());
        bytes
    }

    /// Reads a header from the start of `bytes`. Control and payload together may have at most `cap` bytes.
    ///
    /// The checks run in this order: length, checksum, magic, cap, version, kind, flags. So no field is used before the
    /// checksum has matched, and frames that can be skipped are reported as such.
    #[inline]
    pub fn decode(bytes: &[u8], cap: u32) -> Result<Self, FrameError> {
        let Some(bytes) = bytes.first_chunk::<FRAME_HEADER_BYTES>() else {
            let need = FRAME_HEADER_BYTES as u64;
            return Err(FrameError::Incomplete { have: bytes.len(), need });
        };
        if u32_at(bytes, 28) != crc32c(&bytes[..28]) {
            return Err(FrameError::HeaderCrc);
        }
        if u32_at(bytes, 0) != FRAME_MAGIC {
            return Err(FrameError::Magic);
        }
        let (version, kind, flags) = (bytes[4], bytes[5], u16_at(bytes, 6));
        let (control_len, payload_len) = (u32_at(bytes, 8), u32_at(bytes, 12));
        let correlation = u64_at(bytes, 16);

        let body_bytes = u64::from(control_len) + u64::from(payload_len);
        if body_bytes > u64::from(cap) {
            return Err(FrameError::TooLarge { kind, correlation, bytes: body_bytes, cap });
        }
        match FrameKind::from_wire(kind) {
            Some(kind) if version == FRAME_VERSION && flags == 0 => Ok(Self {
                kind,
                control_len,
                payload_len,
                correlation,
                control_crc: u32_at(bytes, 24),
            }),
            _ => Err(FrameError::Unsupported(UnsupportedFrame {
                version,
                kind,
                flags,
                correlation,
                skip_bytes: u64::from(control_len).next_multiple_of(8) + u64::from(payload_len),
            })),
        }
    }

    /// Range of the control part, counted from the start of the frame.
    #[inline]
    pub const fn control_range(&self) -> Range<usize> {
        FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + self.control_len as usize
    }

    /// Range of the payload, counted from the start of the frame.
    #[inline]
    pub const fn payload_range(&self) -> Range<usize> {
        let start = FRAME_HEADER_BYTES + pad8(self.control_len as usize);
        start..start + self.payload_len as usize
    }

    /// Length of the whole frame, bytes.
    #[inline]
    pub const fn frame_bytes(&self) -> usize {
        self.payload_range().end
    }

    /// Returns the control part of the frame at the start of `frame`. Checks its checksum, and that its padding is
    /// zero. The payload need not have arrived.
    #[inline]
    pub fn control<'a>(&self, frame: &'a [u8]) -> Result<&'a [u8], FrameError> {
        let control = self.control_range();
        let padding = control.end..self.payload_range().start;
        let (Some(control), Some(padding)) = (frame.get(control), frame.get(padding.clone()))
        else {
            let need = padding.end as u64;
            return Err(FrameError::Incomplete { have: frame.len(), need });
        };
        if crc32c(control) != self.control_crc || padding.iter().any(|&byte| byte != 0) {
            return Err(FrameError::ControlCrc { correlation: self.correlation });
        }
        Ok(control)
    }

    /// Returns the payload of the frame at the start of `frame`. The payload has its own checksum, which is not checked
    /// here.
    #[inline]
    pub fn payload<'a>(&self, frame: &'a [u8]) -> Result<&'a [u8], FrameError> {
        let range = self.payload_range();
        let need = range.end as u64;
        frame.get(range).ok_or(FrameError::Incomplete { have: frame.len(), need })
    }
}

impl FrameError {
    /// Error code to answer with before the connection is closed or the frame is skipped. `None`: read more, or close
    /// without an answer, since the other side speaks another protocol.
    pub const fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Incomplete { .. } | Self::HeaderCrc | Self::Magic => None,
            Self::Unsupported(_) => Some(ErrorCode::Unsupported),
            Self::TooLarge { .. } => Some(ErrorCode::FrameTooLarge),
            Self::ControlCrc { .. } => Some(ErrorCode::Malformed),
        }
    }
}
