//! Joins the results of a fan-out's parts into one reply.

use corelog_api::{Payload, Refusal, Reply, Report};
use corelog_base::io::memory::{Memory, Piece};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::jumps::Jumps;
use corelog_protocol::message::{FetchPartition, FetchedPartition, OffsetsAnswer, OffsetsQuery};
use corelog_step::Cx;

/// The results so far.
#[derive(Debug)]
pub(super) enum Merge {
    Fetch(FetchMerge),
    /// The answers, in query order. Each answer starts as an error, and is replaced when the result of its part
    /// arrives.
    Offsets(Vec<OffsetsAnswer>),
    /// The sum of the shards' reports. `None` until the first report arrives. The first report is always this shard's
    /// own.
    Report(Report, Option<Result<Reply, Refusal>>),
}

#[derive(Debug)]
pub(super) struct FetchMerge {
    wanted: Vec<FetchPartition>,
    found: Vec<FetchedPartition>,
    pieces: Vec<Piece>,
    bytes: usize,
    bytes_max: usize,
}

impl Merge {
    pub fn fetch(wanted: Vec<FetchPartition>, bytes_max: usize) -> Self {
        Self::Fetch(FetchMerge {
            wanted,
            found: Vec::new(),
            pieces: Vec::new(),
            bytes: 0,
            bytes_max,
        })
    }

    pub fn offsets(queries: &[OffsetsQuery]) -> Self {
        let unknown =
            |query: &OffsetsQuery| refused_offsets(query.partition, ErrorCode::UnknownPartition);
        Self::Offsets(queries.iter().map(unknown).collect())
    }

    /// Adds the result of the part that covers the partitions at these positions. Returns true if a fetch now has
    /// records or errors, in which case its other parts should stop waiting.
    pub fn add(
        &mut self,
        cx: &mut Cx<'_>,
        positions: &[u16],
        result: Result<Reply, Refusal>,
    ) -> bool {
        let positions = positions.iter().map(|&position| usize::from(position));
        match (self, result) {
            (Self::Fetch(merge), Ok(Reply::Fetched { partitions, payload })) => {
                return merge.add(cx, partitions, payload);
            }
            (Self::Fetch(merge), Err(refusal)) => {
                let refused = positions.map(|position| {
                    FetchedPartition::refused(merge.wanted[position].partition, refusal.code)
                });
                return merge.add(cx, refused.collect(), Payload::Pooled(Vec::new()));
            }
            (Self::Offsets(answers), Ok(Reply::Offsets(part))) => {
                for (position, answer) in positions.zip(part) {
                    assert!(answers[position].partition == answer.partition);
                    answers[position] = answer;
                }
            }
            (Self::Offsets(answers), Err(refusal)) => {
                positions.for_each(|position| answers[position].error = Some(refusal.code));
            }
            (Self::Report(report, sum), part) => match (&mut *sum, part) {
                (None, first) => *sum = Some(first),
                (Some(Ok(sum)), Ok(part)) => (report.add)(sum, part),
                (Some(Ok(_)), Err(refusal)) if report.needs_all_shards => *sum = Some(Err(refusal)),
                (Some(Ok(_)), Err(_)) | (Some(Err(_)), _) => {}
            },
            (_, Ok(reply)) => unreachable!("a part was answered with {reply:?}"),
        }
        false
    }

    pub fn finish(self) -> Result<Reply, Refusal> {
        match self {
            Self::Fetch(merge) => Ok(Reply::Fetched {
                partitions: merge.found,
                payload: Payload::Pooled(merge.pieces),
            }),
            Self::Offsets(answers) => Ok(Reply::Offsets(answers)),
            Self::Report(_, sum) => sum.expect("a report has a part of this shard"),
        }
    }

    pub fn release(self, memory: &mut dyn Memory) {
        if let Self::Fetch(merge) = self {
            Payload::Pooled(merge.pieces).release(memory);
        }
    }
}

impl FetchMerge {
    fn add(
        &mut self,
        cx: &mut Cx<'_>,
        mut partitions: Vec<FetchedPartition>,
        payload: Payload,
    ) -> bool {
        let bytes: usize = partitions.iter().map(|fetched| fetched.bytes as usize).sum();
        let ends_wait = bytes > 0 || partitions.iter().any(|fetched| fetched.error.is_some());
        // If the parts do not all fit into the reply, keep the records of the partition that comes first in the
        // request. Clients rotate the order of their partitions, so even a large batch is eventually delivered.
        let is_too_large = self.bytes > 0 && self.bytes + bytes > self.bytes_max;
        if is_too_large && !self.comes_first(&partitions) {
            // The client gets these records with a later fetch.
            partitions.iter_mut().for_each(|fetched| fetched.bytes = 0);
            payload.release(cx.memory);
        } else {
            if is_too_large {
                self.drop_records(cx.memory);
            }
            self.bytes += bytes;
            self.pieces.extend(payload.into_pieces(cx.memory));
        }
        self.found.append(&mut partitions);
        ends_wait
    }

    /// Whether a new part's first records come earlier in the request than the first records kept so far.
    fn comes_first(&self, part: &[FetchedPartition]) -> bool {
        let first_position = |results: &[FetchedPartition]| {
            let first = results.iter().find(|fetched| fetched.bytes > 0)?;
            self.wanted.iter().position(|wanted| wanted.partition == first.partition)
        };
        first_position(part).is_some_and(|position| Some(position) < first_position(&self.found))
    }

    fn drop_records(&mut self, memory: &mut dyn Memory) {
        self.found.iter_mut().for_each(|fetched| fetched.bytes = 0);
        Payload::Pooled(std::mem::take(&mut self.pieces)).release(memory);
        self.bytes = 0;
    }
}

pub fn refused_offsets(partition: PartitionId, code: ErrorCode) -> OffsetsAnswer {
    OffsetsAnswer {
        jumps: Jumps::default(),
        partition,
        error: Some(code),
        log_start: Offset(0),
        committed_end: Offset(0),
        offset_at: None,
        age_ms: None,
        timestamp: None,
        stable_end: Offset(0),
    }
}
