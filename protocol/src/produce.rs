//! Control parts of the hot path, `Produce` and `ProduceAck`: fixed structs that decode in a few nanoseconds.
//!
//! They are identical to the flatbuffers structs in `schema/produce.fbs`, which have a fixed layout and need no
//! verifier. A test compares this code with the generated code. The payload of a `Produce` is exactly one
//! [batch](crate::batch); a `ProduceAck` has no payload.
//! Building and verifying a table for every single record would take a large share of a core.

use crate::batch::{BATCH_HEADER_BYTES, PRODUCER_EPOCH_MAX, SEQUENCE_MAX};
use crate::checksum::crc32c;
use crate::durability::Durability;
use crate::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::ids::{Epoch, NameTag, Offset, PartitionId};
use crate::layout::{i64_at, put, u16_at, u32_at, u64_at};
use crate::malformed::MalformedError;

/// Request to append a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Produce {
    /// The partition to append to.
    pub partition: PartitionId,
    /// Timeout on the broker, in ms from receipt. 0 means no limit.
    pub timeout_ms: u32,
    /// Durability that the batch must reach before it is acknowledged.
    pub durability: Durability,
    /// Whether the acknowledgment should contain stage times.
    pub want_stages: bool,
    /// Whether records may have delay headers. If so, the broker inspects the records and refuses delays that cannot be
    /// honored.
    pub check_delays: bool,
    /// Whether the client has sent this batch before without receiving a response.
    pub sent_before: bool,
    /// Epoch and sequence of the earlier attempt, if they differ from those of the batch. Set only together with
    /// `sent_before`.
    pub former: Option<PreviousSequence>,
    /// The tag from the topic's description.
    pub name_tag: NameTag,
}

/// What a request asks the leader to do with its batch. Each intent has its own frame kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Intent {
    /// Append the batch.
    Append,
    /// Append the batch if its first record gets this offset. Otherwise fence it.
    AppendAt(Offset),
    /// Acknowledge the batch if it has arrived. The payload is only the batch's header.
    Query,
    /// Acknowledge the batch if it has arrived. Otherwise fence it, so that no copy of it can be appended later. The
    /// payload is only the batch's header.
    Fence {
        /// Whether the batch was sent so long ago that the leader may have forgotten its producer.
        is_old: bool,
    },
}

impl Intent {
    /// Length of the fields that follow the [`Produce`] in a `ProduceAt` or `ProduceFence` frame.
    pub const EXTRA_BYTES: usize = 8;

    /// Whether the payload is a whole batch, and not only its header.
    #[inline]
    #[must_use]
    pub const fn has_records(self) -> bool {
        matches!(self, Self::Append | Self::AppendAt(_))
    }

    /// Length of the frame for a batch of `batch_len` bytes.
    #[inline]
    #[must_use]
    pub const fn frame_bytes(self, batch_len: usize) -> usize {
        Produce::HEAD_BYTES
            + match self {
                Self::Append => batch_len,
                Self::AppendAt(_) => Self::EXTRA_BYTES + batch_len,
                Self::Query => BATCH_HEADER_BYTES,
                Self::Fence { .. } => Self::EXTRA_BYTES + BATCH_HEADER_BYTES,
            }
    }
}

impl FrameKind {
    /// Whether frames of this kind are decoded by [`Produce::decode_request`].
    #[inline]
    #[must_use]
    pub const fn is_produce(self) -> bool {
        matches!(self, Self::Produce | Self::ProduceQuery | Self::ProduceAt | Self::ProduceFence)
    }
}

/// Producer epoch and sequence under which a batch may already be in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PreviousSequence {
    /// Epoch of the producer.
    pub epoch: u16,
    /// Sequence of the first record.
    pub sequence: u32,
    /// Whether the batch may also be in the log under an even older epoch.
    pub has_older: bool,
}

/// Bit 0 of the flags of a `Produce`.
const WANT_STAGES: u8 = 1;
/// Bit 1 of the flags of a `Produce`.
const SENT_BEFORE: u8 = 2;
/// Bit 2 of the flags of a `Produce`.
const HAS_FORMER: u8 = 4;
/// Bit 3 of the flags of a `Produce`.
const HAS_OLDER: u8 = 8;
/// Bit 4 of the flags of a `Produce`.
const CHECK_DELAYS: u8 = 16;
/// Bits 5 to 7 of the flags of a `Produce` are the name tag.
const NAME_TAG_SHIFT: u8 = 5;

impl Produce {
    /// Length of the control part. A multiple of 8, so it has no padding.
    pub const CONTROL_BYTES: usize = 16;

    /// A first attempt, with no timeout, stage times or delay check.
    #[must_use]
    pub const fn new(partition: PartitionId, durability: Durability) -> Self {
        Self {
            partition,
            timeout_ms: 0,
            durability,
            want_stages: false,
            check_delays: false,
            sent_before: false,
            former: None,
            name_tag: NameTag::UNSTATED,
        }
    }

    /// Combined length of the header and control part. The batch follows them.
    pub const HEAD_BYTES: usize = FRAME_HEADER_BYTES + Self::CONTROL_BYTES;

    /// Returns the encoded control part.
    #[inline]
    pub fn encode(&self) -> [u8; Self::CONTROL_BYTES] {
        let mut bytes = [0; Self::CONTROL_BYTES];
        put(&mut bytes, 0, self.partition.0.to_le_bytes());
        put(&mut bytes, 4, self.timeout_ms.to_le_bytes());
        bytes[8] = self.durability.to_wire();
        bytes[9] = if self.want_stages { WANT_STAGES } else { 0 }
            | if self.check_delays { CHECK_DELAYS } else { 0 }
            | if self.sent_before { SENT_BEFORE } else { 0 }
            | self.name_tag.to_wire() << NAME_TAG_SHIFT;
        if let Some(former) = self.former {
            bytes[9] |= HAS_FORMER | if former.has_older { HAS_OLDER } else { 0 };
            put(&mut bytes, 10, former.epoch.to_le_bytes());
            put(&mut bytes, 12, former.sequence.to_le_bytes());
        }
        bytes
    }

    /// Returns the header and control part of a frame with a batch of `batch_len` bytes.
    #[inline]
    pub fn encode_head(&self, correlation: u64, batch_len: usize) -> [u8; Self::HEAD_BYTES] {
        let control = self.encode();
        let header = FrameHeader::new(FrameKind::Produce, correlation, &control, batch_len);
        let mut head = [0; Self::HEAD_BYTES];
        put(&mut head, 0, header.encode());
        put(&mut head, FRAME_HEADER_BYTES, control);
        head
    }

    /// Returns a whole frame with any intent. Unless the intent [has records](Intent::has_records), the frame contains
    /// only the header of `batch`.
    pub fn encode_request(&self, intent: Intent, correlation: u64, batch: &[u8]) -> Vec<u8> {
        let payload = match intent.has_records() {
            true => batch,
            false => batch.get(..BATCH_HEADER_BYTES).unwrap_or(batch),
        };
        let (kind, extra) = match intent {
            Intent::Append => (FrameKind::Produce, None),
            Intent::Query => (FrameKind::ProduceQuery, None),
            Intent::AppendAt(offset) => (FrameKind::ProduceAt, Some(offset.0)),
            Intent::Fence { is_old } => (
                FrameKind::ProduceFence,
                Some(u64::from(is_old) << 32 | u64::from(crc32c(payload))),
            ),
        };

        let mut control = self.encode().to_vec();
        control.extend(extra.into_iter().flat_map(u64::to_le_bytes));
        let header = FrameHeader::new(kind, correlation, &control, payload.len());
        [&header.encode(), &control[..], payload].concat()
    }

    /// Reads the control part of a frame whose kind [is a produce request](FrameKind::is_produce).
    #[inline]
    pub fn decode_request(
        kind: FrameKind,
        control: &[u8],
        payload: &[u8],
    ) -> Result<(Self, Intent), MalformedError> {
        match kind {
            FrameKind::Produce => Ok((Self::decode(control)?, Intent::Append)),
            FrameKind::ProduceQuery => Ok((Self::decode(control)?, Intent::Query)),
            _ => Self::decode_with_extra(kind, control, payload),
        }
    }

    #[inline(never)]
    fn decode_with_extra(
        kind: FrameKind,
        control: &[u8],
        payload: &[u8],
    ) -> Result<(Self, Intent), MalformedError> {
        let (control, extra) = control
            .split_last_chunk::<{ Intent::EXTRA_BYTES }>()
            .ok_or(MalformedError::new("produce: length of control"))?;
        let produce = Self::decode(control)?;
        if produce.durability != Durability::QuorumDurable {
            return Err(MalformedError::new("produce: this request needs quorum_durable"));
        }

        // A batch's own checksum cannot be verified without its records. A damaged header would be fenced in place of
        // the real one, so the request has a separate checksum for it.
        let intent = match (kind, u32_at(extra, 4)) {
            (FrameKind::ProduceAt, _) => Intent::AppendAt(Offset(u64_at(extra, 0))),
            (FrameKind::ProduceFence, flags @ 0..=1) if u32_at(extra, 0) == crc32c(payload) => {
                Intent::Fence { is_old: flags == 1 }
            }
            _ => return Err(MalformedError::new("produce fence: flags or checksum")),
        };
        Ok((produce, intent))
    }

    /// Reads a control part.
    #[inline]
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let bytes: &[u8; Self::CONTROL_BYTES] =
            control.try_into().map_err(|_| MalformedError::new("produce: length of control"))?;
        let Some(durability) = Durability::from_wire(bytes[8]) else {
            return Err(MalformedError::new("produce: durability"));
        };
        let (sent_before, has_former) = (bytes[9] & SENT_BEFORE != 0, bytes[9] & HAS_FORMER != 0);
        if has_former && !sent_before {
            return Err(MalformedError::new("produce: flags"));
        }
        let former = PreviousSequence {
            epoch: u16_at(bytes, 10),
            sequence: u32_at(bytes, 12),
            has_older: bytes[9] & HAS_OLDER != 0,
        };
        if !has_former && (former.epoch != 0 || former.sequence != 0 || former.has_older) {
            return Err(MalformedError::new("produce: a former stamp without its flag"));
        }
        if former.epoch > PRODUCER_EPOCH_MAX || former.sequence > SEQUENCE_MAX {
            return Err(MalformedError::new("produce: previous epoch or sequence out of range"));
        }
        Ok(Self {
            partition: PartitionId(u32_at(bytes, 0)),
            timeout_ms: u32_at(bytes, 4),
            durability,
            want_stages: bytes[9] & WANT_STAGES != 0,
            check_delays: bytes[9] & CHECK_DELAYS != 0,
            sent_before,
            former: has_former.then_some(former),
            name_tag: NameTag::from_wire(bytes[9] >> NAME_TAG_SHIFT).unwrap_or_default(),
        })
    }
}

/// Time that a produce request spent in each stage, in ns. Each stage starts where the previous one ends. Values
/// saturate at 4.29 s. Stages that the request did not go through are 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StageTimes {
    /// From receiving the frame's first byte to receiving its last.
    pub socket_ns: u32,
    /// Time spent waiting to be processed.
    pub queue_ns: u32,
    /// Validation, and copying into the write group.
    pub append_ns: u32,
    /// Time until the write has completed.
    pub write_ns: u32,
    /// Time from the end of the write until the fsync has completed.
    pub flush_ns: u32,
    /// Time until the batch has been sent to enough followers for a quorum, or 0 if that happened before this stage.
    /// Applies only to replicated lanes.
    pub replicate_ns: u32,
    /// Time until a quorum has acknowledged the batch. Applies only to replicated lanes.
    pub quorum_ns: u32,
    /// Time until the acknowledgment has been passed to the socket.
    pub reply_ns: u32,
}

impl StageTimes {
    /// Names of the stages, in the order of the wire format.
    pub const NAMES: [&'static str; 8] =
        ["socket", "queue", "append", "write", "flush", "replicate", "quorum", "reply"];

    /// Returns the times in the order of the wire format.
    pub const fn to_array(self) -> [u32; 8] {
        [
            self.socket_ns,
            self.queue_ns,
            self.append_ns,
            self.write_ns,
            self.flush_ns,
            self.replicate_ns,
            self.quorum_ns,
            self.reply_ns,
        ]
    }

    /// Builds the struct from the times in the order of the wire format.
    pub const fn from_array(ns: [u32; 8]) -> Self {
        let [socket_ns, queue_ns, append_ns, write_ns, flush_ns, replicate_ns, quorum_ns, reply_ns] =
            ns;
        Self {
            socket_ns,
            queue_ns,
            append_ns,
            write_ns,
            flush_ns,
            replicate_ns,
            quorum_ns,
            reply_ns,
        }
    }
}

/// Acknowledgment of an appended batch, or of a fenced one: see [`Self::is_fenced`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProduceAck {
    /// Offset of the batch's first record.
    pub base_offset: Offset,
    /// The epoch in which the batch was appended.
    pub epoch: Epoch,
    /// Append time in ms since 1970.
    pub append_time: i64,
    /// The partition of the batch.
    pub partition: PartitionId,
    /// Number of records in the batch.
    pub record_count: u32,
    /// The durability that was reached: at least the requested one.
    pub level: Durability,
    /// Stage times, if the request asked for them.
    pub stages: Option<StageTimes>,
}

/// Bit 0 of the flags of a `ProduceAck`.
const HAS_STAGES: u8 = 1;

impl ProduceAck {
    /// Length of the control part. A multiple of 8, so it has no padding.
    pub const CONTROL_BYTES: usize = 72;

    /// Length of the whole frame.
    pub const FRAME_BYTES: usize = FRAME_HEADER_BYTES + Self::CONTROL_BYTES;

    /// True if a quorum has committed a fence instead of the batch, so that the batch is not stored and never will be.
    /// `base_offset` is then the end offset that the partition had at the fence.
    #[must_use]
    pub const fn is_fenced(&self) -> bool {
        self.record_count == 0
    }

    /// Returns the encoded control part.
    #[inline]
    pub fn encode(&self) -> [u8; Self::CONTROL_BYTES] {
        let mut bytes = [0; Self::CONTROL_BYTES];
        put(&mut bytes, 0, self.base_offset.0.to_le_bytes());
        put(&mut bytes, 8, self.epoch.0.to_le_bytes());
        put(&mut bytes, 16, self.append_time.to_le_bytes());
        put(&mut bytes, 24, self.partition.0.to_le_bytes());
        put(&mut bytes, 28, self.record_count.to_le_bytes());
        if let Some(stages) = self.stages {
            for (index, ns) in stages.to_array().into_iter().enumerate() {
                put(&mut bytes, 32 + 4 * index, ns.to_le_bytes());
            }
            bytes[65] = HAS_STAGES;
        }
        bytes[64] = self.level.to_wire();
        bytes
    }

    /// Returns the encoded frame.
    #[inline]
    pub fn encode_frame(&self, correlation: u64) -> [u8; Self::FRAME_BYTES] {
        let control = self.encode();
        let header = FrameHeader::new(FrameKind::ProduceAck, correlation, &control, 0);
        let mut frame = [0; Self::FRAME_BYTES];
        put(&mut frame, 0, header.encode());
        put(&mut frame, FRAME_HEADER_BYTES, control);
        frame
    }

    /// Reads a control part.
    #[inline]
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let bytes: &[u8; Self::CONTROL_BYTES] = control
            .try_into()
            .map_err(|_| MalformedError::new("produce ack: length of control"))?;
        let Some(level) = Durability::from_wire(bytes[64]) else {
            return Err(MalformedError::new("produce ack: level"));
        };
        if bytes[65] & !HAS_STAGES != 0 {
            return Err(MalformedError::new("produce ack: flags"));
        }
        if u16_at(bytes, 66) != 0 || u32_at(bytes, 68) != 0 {
            return Err(MalformedError::new("produce ack: reserved field not zero"));
        }
        let ns: [u32; 8] = std::array::from_fn(|index| u32_at(bytes, 32 + 4 * index));
        let has_stages = bytes[65] & HAS_STAGES != 0;
        if !has_stages && ns != [0; 8] {
            return Err(MalformedError::new("produce ack: stage times without their flag"));
        }
        let base_offset = Offset(u64_at(bytes, 0));
        let record_count = u32_at(bytes, 28);
        if base_offset.0.checked_add(u64::from(record_count)).is_none() {
            return Err(MalformedError::new("produce ack: offset overflow"));
        }
        Ok(Self {
            base_offset,
            epoch: Epoch(u64_at(bytes, 8)),
            append_time: i64_at(bytes, 16),
            partition: PartitionId(u32_at(bytes, 24)),
            record_count,
            level,
            stages: has_stages.then(|| StageTimes::from_array(ns)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generated::produce as wire;

    #[test]
    fn layout_equals_the_flatbuffers_schema() {
        assert_eq!(size_of::<wire::Produce>(), Produce::CONTROL_BYTES);
        for flags in [0, 1, 2, 3, 6, 7, 14, 16, 32, 0xe1] {
            let former = PreviousSequence {
                epoch: 0x0a09,
                sequence: 0x0e0d_0c0b,
                has_older: flags & 8 != 0,
            };
            let former = (flags & 4 != 0).then_some(former);
            let ours = Produce {
                partition: PartitionId(0x0403_0201),
                timeout_ms: 0x0807_0605,
                durability: Durability::LeaderDurable,
                want_stages: flags & 1 != 0,
                check_delays: flags & 16 != 0,
                sent_before: flags & 2 != 0,
                former,
                name_tag: NameTag::from_wire(flags >> 5).unwrap(),
            };
            let (epoch, sequence) = former.map_or((0, 0), |it| (it.epoch, it.sequence));
            let theirs = wire::Produce::new(0x0403_0201, 0x0807_0605, 2, flags, epoch, sequence);
            assert_eq!(ours.encode(), theirs.0);
            assert_eq!(Produce::decode(&theirs.0), Ok(ours));
        }

        assert_eq!(size_of::<wire::ProduceAck>(), ProduceAck::CONTROL_BYTES);
        let ns = [1, 2, 3, 4, 5, 6, 7, u32::MAX];
        let ours = ProduceAck {
            base_offset: Offset(0x0807_0605_0403_0201),
            epoch: Epoch(0x1817_1615_1413_1211),
            append_time: -0x2827_2625_2423_2221,
            partition: PartitionId(0x3433_3231),
            record_count: 0x4443_4241,
            level: Durability::QuorumMemory,
            stages: Some(StageTimes::from_array(ns)),
        };
        let theirs = wire::ProduceAck::new(
            0x0807_0605_0403_0201,
            0x1817_1615_1413_1211,
            -0x2827_2625_2423_2221,
            0x3433_3231,
            0x4443_4241,
            &ns,
            3,
            1,
            0,
            0,
        );
        assert_eq!(ours.encode(), theirs.0);
        assert_eq!(ProduceAck::decode(&theirs.0), Ok(ours));
    }

    #[test]
    fn out_of_range_fields_are_malformed() {
        let sound = Produce {
            partition: PartitionId(7),
            timeout_ms: 0,
            durability: Durability::None,
            want_stages: false,
            check_delays: false,
            sent_before: false,
            former: None,
            name_tag: NameTag::UNSTATED,
        }
        .encode();
        for (at, value) in [(8, 5), (8, 255), (9, 4), (9, 8), (10, 1), (11, 1), (12, 1), (15, 1)] {
            let mut bytes = sound;
            bytes[at] = value;
            assert!(Produce::decode(&bytes).is_err(), "byte {at} = {value}");
        }

        let sound = ProduceAck {
            base_offset: Offset(0),
            epoch: Epoch(1),
            append_time: 0,
            partition: PartitionId(7),
            record_count: 1,
            level: Durability::LeaderMemory,
            stages: None,
        };
        let bytes = sound.encode();
        assert_eq!(ProduceAck::decode(&bytes), Ok(sound));
        // Invalid cases: stage times without their flag, a bad level, bad flags, and nonzero reserved bytes.
        for (at, value) in [(32, 1), (63, 1), (64, 5), (65, 2), (66, 1), (67, 1), (68, 1), (71, 1)]
        {
            let mut bytes = bytes;
            bytes[at] = value;
            assert!(ProduceAck::decode(&bytes).is_err(), "byte {at} = {value}");
        }
        let overflow = ProduceAck { base_offset: Offset(u64::MAX), ..sound }.encode();
        assert!(ProduceAck::decode(&overflow).is_err());
    }
}
