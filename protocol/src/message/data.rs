//! Messages for reading partitions: fetching records, and looking up offsets.

use std::ops::Range;

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, Vector, WIPOffset};

use super::{Message, TABLES_MAX, check, message, read_root, sealed};
use crate::error_code::ErrorCode;
use crate::frame::FrameKind;
use crate::generated::data as wire;
use crate::ids::{Offset, PartitionId, ProducerId};
use crate::jumps::Jumps;
use crate::malformed::MalformedError;

/// Maximum number of partitions in one `Fetch` or `Offsets` request.
pub const FETCH_PARTITIONS_MAX: usize = 1024;

/// Request for stored batches. The broker clamps the request's limits to its own limits.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Fetch {
    /// Longest time that the broker waits for `bytes_min`.
    pub wait_max_ms: u32,
    /// Respond as soon as this many bytes are available. With 0, respond immediately.
    pub bytes_min: u32,
    /// Maximum payload of the reply. The first batch is sent even if it is larger, so that the reader makes progress.
    pub bytes_max: u32,
    /// The requested partitions: 1 to [`FETCH_PARTITIONS_MAX`].
    pub partitions: Vec<FetchPartition>,
    /// Whether followers may respond too. A follower returns the records that it knows to be committed. Without this
    /// flag, followers respond with [`NotLeader`](crate::ErrorCode::NotLeader), as do followers that do not know the
    /// flag.
    pub any_replica: bool,
    /// If set, reads end at the last stable offset, and the reply lists the aborted transactions among its batches.
    pub read_committed: bool,
}

/// The request for one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchPartition {
    /// The partition.
    pub partition: PartitionId,
    /// Offset of the first requested record.
    pub offset: Offset,
    /// Maximum bytes from this partition.
    pub bytes_max: u32,
}

impl Fetch {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let mut fetch = Self::default();
        fetch.decode_from(control)?;
        Ok(fetch)
    }

    /// Reads a control part into this value, and reuses its list.
    pub fn decode_from(&mut self, control: &[u8]) -> Result<(), MalformedError> {
        let table = read_root::<wire::Fetch>(control, TABLES_MAX)?;
        let partitions = table.partitions().unwrap_or_default();
        check(!partitions.is_empty(), "fetch: no partitions")?;
        check(partitions.len() <= FETCH_PARTITIONS_MAX, "fetch: too many partitions")?;
        self.wait_max_ms = table.wait_max_ms();
        self.bytes_min = table.bytes_min();
        self.bytes_max = table.bytes_max();
        self.any_replica = table.any_replica();
        self.read_committed = table.read_committed();
        self.partitions.clear();
        self.partitions.extend(partitions.iter().map(|wanted| FetchPartition {
            partition: PartitionId(wanted.partition()),
            offset: Offset(wanted.offset()),
            bytes_max: wanted.bytes_max(),
        }));
        Ok(())
    }
}

impl sealed::Table for Fetch {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let partitions = builder.create_vector_from_iter(self.partitions.iter().map(|wanted| {
            wire::FetchPartition::new(wanted.offset.0, wanted.partition.0, wanted.bytes_max)
        }));
        let args = wire::FetchArgs {
            wait_max_ms: self.wait_max_ms,
            bytes_min: self.bytes_min,
            bytes_max: self.bytes_max,
            partitions: Some(partitions),
            any_replica: self.any_replica,
            read_committed: self.read_committed,
        };
        wire::Fetch::create(builder, &args).as_union_value()
    }
}

/// The reply to a [`Fetch`]. The stored entries follow as payload, in the order of the list. Read them with
/// [`Entries`](crate::entry::Entries).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FetchReply {
    /// One result per requested partition, in any order.
    pub partitions: Vec<FetchedPartition>,
}

/// Result for one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FetchedPartition {
    /// The partition.
    pub partition: PartitionId,
    /// The error that prevented reading, if any.
    pub error: Option<ErrorCode>,
    /// Log start offset: the lowest offset that can be read.
    pub log_start: Offset,
    /// High watermark: the offset after the last committed record.
    pub committed_end: Offset,
    /// Last stable offset: every transaction with a record below it has ended. At most the high watermark.
    pub stable_end: Offset,
    /// The aborted transactions that have a batch among the returned entries. Only listed with
    /// [`Fetch::read_committed`].
    pub aborted: Vec<AbortedRange>,
    /// Length of this partition's entries in the payload, in bytes. The first entry may start before the requested
    /// offset.
    pub bytes: u32,
    /// A corrupt range after the returned entries. If the error is [`ErrorCode::RangeCorrupt`], the range contains the
    /// requested offset. If it is [`ErrorCode::OffsetOutOfRange`], the range is instead the part of the latest offset
    /// jump that the reader has missed, which never had records. The range is never empty.
    pub corrupt: Option<Range<Offset>>,
}

/// The offsets of an aborted transaction in one partition. Batches of other producers may be interleaved with the
/// transaction's batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AbortedRange {
    /// The transaction's producer.
    pub producer: ProducerId,
    /// Offset of the transaction's first record.
    pub first: Offset,
    /// Offset of the transaction's marker.
    pub last: Offset,
}

impl AbortedRange {
    /// Whether this producer's transactional batch at this offset is aborted.
    #[must_use]
    pub fn contains(&self, producer: ProducerId, offset: Offset) -> bool {
        self.producer == producer && (self.first..=self.last).contains(&offset)
    }
}

impl FetchedPartition {
    /// The result for a partition that was not read, and whose bounds are unknown.
    #[must_use]
    pub const fn refused(partition: PartitionId, code: ErrorCode) -> Self {
        let (log_start, committed_end) = (Offset(0), Offset(0));
        Self {
            partition,
            error: Some(code),
            log_start,
            committed_end,
            stable_end: committed_end,
            aborted: Vec::new(),
            bytes: 0,
            corrupt: None,
        }
    }
}

/// Bit 0 of the flags of a `FetchedPartition` and an `OffsetsAnswer`: the optional value is present.
const HAS_VALUE: u16 = 1;
const HAS_VALUE_AND_AGE: u16 = 3;
const HAS_VALUE_AND_TIMESTAMP: u16 = 5;

impl FetchReply {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::FetchReply>(control, TABLES_MAX)?;
        let partitions = table.partitions().unwrap_or_default();
        check(partitions.len() <= FETCH_PARTITIONS_MAX, "fetch reply: too many partitions")?;
        let mut partitions: Vec<_> =
            partitions.iter().map(fetched_from_wire).collect::<Result<_, _>>()?;
        let ends =
            partitions.iter_mut().map(|fetched| (fetched.log_start, &mut fetched.stable_end));
        read_stable_ends(table.stable_ends(), ends)?;
        let mut index = 0;
        for range in table.aborted().iter().flatten() {
            check(range.index() >= index && range.reserved() == 0, "fetch reply: aborted ranges")?;
            index = range.index();
            let fetched = partitions.get_mut(index as usize);
            let fetched = fetched.ok_or(MalformedError::new("fetch reply: aborted ranges"))?;
            let (first, last) = (Offset(range.first()), Offset(range.last()));
            fetched.aborted.push(AbortedRange {
                producer: ProducerId(range.producer()),
                first,
                last,
            });
        }
        let reply = Self { partitions };
        check(u32::try_from(reply.payload_bytes()).is_ok(), "fetch reply: bytes")?;
        Ok(reply)
    }

    /// Splits the payload into the entries of each partition. Fails if the payload's length differs from the announced
    /// one.
    pub fn split<'a>(
        &'a self,
        payload: &'a [u8],
    ) -> Result<impl Iterator<Item = (&'a FetchedPartition, &'a [u8])>, MalformedError> {
        check(self.payload_bytes() == payload.len(), "fetch reply: length of payload")?;
        let mut rest = payload;
        Ok(self.partitions.iter().map(move |fetched| {
            // The sum of the lengths was just checked.
            let (entries, after) = rest.split_at(fetched.bytes as usize);
            rest = after;
            (fetched, entries)
        }))
    }
}

/// Applies the last stable offsets in `list` to a decoded reply. Each item of `ends` holds a partition's log start
/// offset, together with the field to overwrite. That field initially equals the high watermark.
fn read_stable_ends<'a>(
    list: Option<Vector<'_, u64>>,
    ends: impl ExactSizeIterator<Item = (Offset, &'a mut Offset)>,
) -> Result<(), MalformedError> {
    let Some(list) = list else { return Ok(()) };
    check(list.len() == ends.len(), "number of last stable offsets")?;
    for (stable_end, (log_start, end)) in list.iter().map(Offset).zip(ends) {
        check((log_start..=*end).contains(&stable_end), "bounds of a last stable offset")?;
        *end = stable_end;
    }
    Ok(())
}

/// Writes the last stable offsets. Each item of `ends` holds a partition's last stable offset and its high watermark.
/// If the two are equal for all partitions, the list is omitted.
fn write_stable_ends<'a>(
    builder: &mut FlatBufferBuilder<'a>,
    ends: impl ExactSizeIterator<Item = (Offset, Offset)> + DoubleEndedIterator + Clone,
) -> Option<WIPOffset<Vector<'a, u64>>> {
    let differ = ends.clone().any(|(stable_end, committed_end)| stable_end != committed_end);
    differ.then(|| builder.create_vector_from_iter(ends.map(|(stable_end, _)| stable_end.0)))
}

fn fetched_from_wire(fetched: &wire::FetchedPartition) -> Result<FetchedPartition, MalformedError> {
    let (start, end) = (fetched.corrupt_start(), fetched.corrupt_end());
    let corrupt = match fetched.flags() {
        0 => {
            check(start == 0 && end == 0, "fetch reply: corrupt range without its flag")?;
            None
        }
        HAS_VALUE => {
            check(start < end, "fetch reply: corrupt range")?;
            Some(Offset(start)..Offset(end))
        }
        _ => return Err(MalformedError::new("fetch reply: flags")),
    };
    check(fetched.log_start() <= fetched.committed_end(), "fetch reply: bounds")?;
    check(fetched.reserved() == 0, "fetch reply: reserved field not zero")?;
    Ok(FetchedPartition {
        partition: PartitionId(fetched.partition()),
        error: ErrorCode::from_wire(fetched.error()),
        log_start: Offset(fetched.log_start()),
        committed_end: Offset(fetched.committed_end()),
        stable_end: Offset(fetched.committed_end()),
        aborted: Vec::new(),
        bytes: fetched.bytes(),
        corrupt,
    })
}

impl sealed::Table for FetchReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let partitions = builder.create_vector_from_iter(self.partitions.iter().map(|fetched| {
            let (flags, start, end) = match &fetched.corrupt {
                Some(range) => (HAS_VALUE, range.start.0, range.end.0),
                None => (0, 0, 0),
            };
            wire::FetchedPartition::new(
                fetched.log_start.0,
                fetched.committed_end.0,
                start,
                end,
                fetched.partition.0,
                fetched.bytes,
                ErrorCode::option_to_wire(fetched.error),
                flags,
                0,
            )
        }));
        let ends =
            self.partitions.iter().map(|fetched| (fetched.stable_end, fetched.committed_end));
        let stable_ends = write_stable_ends(builder, ends);
        let mut aborted = Vec::new();
        for (index, fetched) in (0..).zip(&self.partitions) {
            aborted.extend(fetched.aborted.iter().map(|range| {
                wire::AbortedRange::new(range.producer.0, range.first.0, range.last.0, index, 0)
            }));
        }
        let aborted = (!aborted.is_empty()).then(|| builder.create_vector(&aborted));
        let args = wire::FetchReplyArgs { partitions: Some(partitions), stable_ends, aborted };
        wire::FetchReply::create(builder, &args).as_union_value()
    }
}

impl Message for FetchReply {
    const KIND: FrameKind = FrameKind::FetchReply;

    fn payload_bytes(&self) -> usize {
        self.partitions.iter().map(|fetched| fetched.bytes as usize).sum()
    }
}

/// Request for the log start offset and high watermark of partitions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Offsets {
    /// The requested partitions: 1 to [`FETCH_PARTITIONS_MAX`].
    pub partitions: Vec<OffsetsQuery>,
}

/// The request for one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OffsetsQuery {
    /// The partition.
    pub partition: PartitionId,
    /// An offset to look up, in addition to the partition's bounds.
    pub search: Option<OffsetSearch>,
    /// The search skips offsets below this one. To get the age of the record at this offset, search for the earliest
    /// possible append time.
    pub search_start: Offset,
}

impl OffsetsQuery {
    /// A query for only the log start offset and the high watermark.
    pub const fn bounds(partition: PartitionId) -> Self {
        Self { partition, search: None, search_start: Offset(0) }
    }
}

/// An offset that a query asks for. Times are in ms since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OffsetSearch {
    /// The first record that the leader appended at this time or later.
    AppendTime(i64),
    /// The first record with this timestamp or a later one. Producers choose the timestamps, so timestamps may appear
    /// in any order.
    Timestamp(i64),
    /// The first of the records with the highest timestamp.
    HighestTimestamp,
    /// The end of the leader's log, including uncommitted records. No replica has served a record at this offset yet.
    LogEnd,
    /// Measures the lag of a consumer at `search_start`. The resulting offset is the high watermark minus the number of
    /// records that the consumer has yet to receive, so it is not a position to read from. The resulting age refers to
    /// the first record that the consumer has yet to receive. Only the start of a long backlog is inspected, so markers
    /// and aborted records further on may be counted as lag.
    Backlog,
    /// The first offset that is read from the disks. Older records are only in the bucket.
    LocalStart,
    /// The offset at which a Kafka client that is now at `search_start` began to fetch, after it had asked for the
    /// partition's bounds. The number is a checksum of the client's account. Only a partition whose oldest records have
    /// been deleted keeps track.
    ReaderStart(u32),
}

impl OffsetSearch {
    /// On the wire, [`Self::Backlog`] is a search for this append time.
    const BACKLOG_TIME: i64 = i64::MIN + 1;

    fn from_wire(search: u32, time: i64) -> Result<Option<Self>, MalformedError> {
        match (search, time) {
            (0, 0) => Ok(None),
            (1, Self::BACKLOG_TIME) => Ok(Some(Self::Backlog)),
            (1, _) => Ok(Some(Self::AppendTime(time))),
            (2, _) => Ok(Some(Self::Timestamp(time))),
            (3, 0) => Ok(Some(Self::HighestTimestamp)),
            (4, 0) => Ok(Some(Self::LogEnd)),
            (5, 0) => Ok(Some(Self::LocalStart)),
            (6, _) if let Ok(reader) = time.try_into() => Ok(Some(Self::ReaderStart(reader))),
            (0..=5, _) => Err(MalformedError::new("offsets: time without a search by time")),
            _ => Err(MalformedError::new("offsets: search")),
        }
    }

    /// Returns the fields `search` and `time`.
    fn to_wire(self) -> (u32, i64) {
        match self {
            Self::Backlog => (1, Self::BACKLOG_TIME),
            Self::AppendTime(Self::BACKLOG_TIME) => (1, i64::MIN),
            Self::AppendTime(time) => (1, time),
            Self::Timestamp(time) => (2, time),
            Self::HighestTimestamp => (3, 0),
            Self::LogEnd => (4, 0),
            Self::LocalStart => (5, 0),
            Self::ReaderStart(reader) => (6, reader.into()),
        }
    }
}

impl Offsets {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::Offsets>(control, TABLES_MAX)?;
        let partitions = table.partitions().unwrap_or_default();
        check(!partitions.is_empty(), "offsets: no partitions")?;
        check(partitions.len() <= FETCH_PARTITIONS_MAX, "offsets: too many partitions")?;
        let partitions = partitions
            .iter()
            .map(|query| {
                Ok(OffsetsQuery {
                    partition: PartitionId(query.partition()),
                    search: OffsetSearch::from_wire(query.search(), query.time())?,
                    search_start: Offset(query.search_start()),
                })
            })
            .collect::<Result<_, _>>()?;
        Ok(Self { partitions })
    }
}

impl sealed::Table for Offsets {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let partitions = builder.create_vector_from_iter(self.partitions.iter().map(|query| {
            let (search, time) = query.search.map_or((0, 0), OffsetSearch::to_wire);
            wire::OffsetsQuery::new(time, query.search_start.0, query.partition.0, search)
        }));
        let args = wire::OffsetsArgs { partitions: Some(partitions) };
        wire::Offsets::create(builder, &args).as_union_value()
    }
}

/// The reply to [`Offsets`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OffsetsReply {
    /// One result per query, in the same order.
    pub partitions: Vec<OffsetsAnswer>,
}

/// Result for one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OffsetsAnswer {
    /// The partition.
    pub partition: PartitionId,
    /// The error that prevented the lookup, if any.
    pub error: Option<ErrorCode>,
    /// Log start offset: the lowest offset that can be read.
    pub log_start: Offset,
    /// High watermark: the offset after the last committed record.
    pub committed_end: Offset,
    /// Last stable offset: every transaction with a record below it has ended. At most the high watermark.
    pub stable_end: Offset,
    /// The offset that the search found. `None` if no search was requested, or no record matches.
    pub offset_at: Option<Offset>,
    /// Time since the record at `offset_at` was appended, by the leader's clock. Set only for a search by append time,
    /// and only if that record is not corrupt.
    pub age_ms: Option<u64>,
    /// Timestamp of the record at `offset_at`. Set only for a search by timestamp, and only if that record is readable.
    pub timestamp: Option<i64>,
    /// The offsets that restores and recoveries have skipped. Sent only if the reply has no other partition.
    pub jumps: Jumps,
}

impl OffsetsReply {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::OffsetsReply>(control, TABLES_MAX)?;
        let partitions = table.partitions().unwrap_or_default();
        check(partitions.len() <= FETCH_PARTITIONS_MAX, "offsets reply: too many partitions")?;
        let bounds = table.jumps().unwrap_or_default();
        let bounds_max = if partitions.len() == 1 { 2 * Jumps::COUNT_MAX } else { 0 };
        check(bounds.len() <= bounds_max && bounds.len() % 2 == 0, "offsets reply: jumps")?;
        let jump_at = |at| Offset(bounds.get(at))..Offset(bounds.get(at + 1));
        let jumps: Jumps = (0..bounds.len()).step_by(2).map(jump_at).collect();

        let mut partitions: Vec<_> = partitions
            .iter()
            .map(|answer| {
                let offset_at = match answer.flags() {
                    0 => {
                        check(answer.offset_at() == 0, "offsets reply: offset without its flag")?;
                        None
                    }
                    HAS_VALUE | HAS_VALUE_AND_AGE | HAS_VALUE_AND_TIMESTAMP => {
                        Some(Offset(answer.offset_at()))
                    }
                    _ => return Err(MalformedError::new("offsets reply: flags")),
                };
                let (flags, time) = (answer.flags(), answer.time());
                let age_ms = (flags == HAS_VALUE_AND_AGE).then_some(time.cast_unsigned());
                let timestamp = (flags == HAS_VALUE_AND_TIMESTAMP).then_some(time);
                check(time == 0 || flags > HAS_VALUE, "offsets reply: time without its flag")?;
                check(answer.log_start() <= answer.committed_end(), "offsets reply: bounds")?;
                Ok(OffsetsAnswer {
                    partition: PartitionId(answer.partition()),
                    error: ErrorCode::from_wire(answer.error()),
                    log_start: Offset(answer.log_start()),
                    committed_end: Offset(answer.committed_end()),
                    stable_end: Offset(answer.committed_end()),
                    offset_at,
                    age_ms,
                    timestamp,
                    jumps,
                })
            })
            .collect::<Result<_, _>>()?;
        let ends = partitions.iter_mut().map(|answer| (answer.log_start, &mut answer.stable_end));
        read_stable_ends(table.stable_ends(), ends)?;
        Ok(Self { partitions })
    }
}

impl sealed::Table for OffsetsReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let partitions = builder.create_vector_from_iter(self.partitions.iter().map(|answer| {
            let (flags, time) = match (answer.offset_at, answer.age_ms, answer.timestamp) {
                (None, _, _) => (0, 0),
                (Some(_), None, None) => (HAS_VALUE, 0),
                (Some(_), Some(age_ms), _) => (HAS_VALUE_AND_AGE, age_ms.cast_signed()),
                (Some(_), None, Some(timestamp)) => (HAS_VALUE_AND_TIMESTAMP, timestamp),
            };
            wire::OffsetsAnswer::new(
                answer.log_start.0,
                answer.committed_end.0,
                answer.offset_at.map_or(0, |offset| offset.0),
                time,
                answer.partition.0,
                ErrorCode::option_to_wire(answer.error),
                flags,
            )
        }));
        let ends = self.partitions.iter().map(|answer| (answer.stable_end, answer.committed_end));
        let stable_ends = write_stable_ends(builder, ends);
        let bounds: Vec<u64> = match &self.partitions[..] {
            [only] => only.jumps.iter().flat_map(|jump| [jump.start.0, jump.end.0]).collect(),
            _ => Vec::new(),
        };
        let jumps = (!bounds.is_empty()).then(|| builder.create_vector(&bounds));
        let args = wire::OffsetsReplyArgs { partitions: Some(partitions), stable_ends, jumps };
        wire::OffsetsReply::create(builder, &args).as_union_value()
    }
}

message!(Fetch);
message!(@face FetchReply);
message!(Offsets);
message!(OffsetsReply);
