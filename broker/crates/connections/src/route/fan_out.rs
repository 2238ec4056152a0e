//! Fan-out: a request with parts on several shards. The parts run in parallel, and the client gets one reply.
//!
//! Each part is an ordinary request whose caller is `Caller::FanOut`. It runs on this shard, or is forwarded. A fetch
//! replies as soon as one part has found records, at which point the other parts return what they have so far.

use corelog_api::refusal::OVERLOADED;
use corelog_api::{
    AdminRequest, AdminRoute, Caller, Callers, FetchDialect, Refusal, Request, SubFetchKind,
};
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::limits::FETCH_BYTES_MAX;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_protocol::message::{Fetch, OffsetsQuery};
use corelog_step::Cx;

use super::merge::Merge;
use super::{CallerIndex, reading_shard};
use crate::{Connections, PartResult};

/// Estimated size of the part that one shard contributes to a report: its counters, its slowest requests or its disk
/// space.
pub(super) const REPORT_BYTES: usize = 32 << 10;
/// While fewer reports than this are in flight, a report is admitted regardless of the memory budget.
const REPORTS_MIN: usize = 16;

/// The requests from this shard's clients that are waiting for the results of their parts.
#[derive(Debug, Default)]
pub struct FanOuts {
    jobs: Jobs<FanOut>,
    by_caller: CallerIndex,
    report_count: usize,
}

#[derive(Debug)]
struct FanOut {
    caller: Caller,
    /// For each part, the positions in the request of that part's partitions. `None` once the part has replied.
    open_parts: Vec<Option<Vec<u16>>>,
    /// Whether the open parts have been asked to reply now.
    is_finishing: bool,
    merge: Merge,
}

/// One shard's part of a request. The code that calls this module runs or forwards the part.
pub struct Part {
    /// The shard that runs the part, or an error if the client may not use the part's partitions.
    pub shard: Result<ShardId, Refusal>,
    pub caller: Caller,
    pub request: Request,
}

/// The action that the caller has to take after a part's result is merged.
pub enum Merged {
    Nothing,
    /// The fetch has something to report. These parts must reply now.
    FinishParts(Vec<Caller>),
}

/// A set of partitions, given as positions in the request. Either one shard serves them all, or they are all refused
/// for the same reason.
struct Share {
    shard: Result<ShardId, Refusal>,
    positions: Vec<u16>,
}

impl FanOuts {
    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Splits a fetch into one part per shard. `check` says whether the client may use a partition.
    pub fn split_fetch(
        &mut self,
        cx: &Cx<'_>,
        caller: Caller,
        fetch: Fetch,
        dialect: &FetchDialect,
        check: impl FnMut(PartitionId) -> Result<(), Refusal>,
    ) -> Vec<Part> {
        let shares = shares(
            cx,
            fetch.partitions.iter().map(|wanted| wanted.partition),
            fetch.any_replica,
            check,
        );
        // The byte limits are divided among the parts. If some shards have no records, a Kafka client's later
        // sub-fetches use the bytes that those shards left unused.
        let count = shares.len() as u32;
        let bytes_min = fetch.bytes_min.div_ceil(count);
        let reply_bytes_max = dialect.reply_bytes_max(&fetch, cx.config.frame_bytes_max);
        let bytes_max = (fetch.bytes_max.min(FETCH_BYTES_MAX) / count).max(1);
        let merge = Merge::fetch(fetch.partitions.clone(), reply_bytes_max);
        self.start(caller, shares, merge, |positions| {
            let partitions = pick(&fetch.partitions, positions);
            let bytes_max = if dialect.sub_fetch() == SubFetchKind::Ahead {
                (fetch.bytes_max as usize * partitions.len() / fetch.partitions.len()) as u32
            } else {
                bytes_max
            };
            Request::Fetch(Fetch { partitions, bytes_min, bytes_max, ..fetch }, dialect.clone())
        })
    }

    pub fn split_offsets(
        &mut self,
        cx: &Cx<'_>,
        caller: Caller,
        queries: Vec<OffsetsQuery>,
        check: impl FnMut(PartitionId) -> Result<(), Refusal>,
    ) -> Vec<Part> {
        let shares = shares(cx, queries.iter().map(|query| query.partition), false, check);
        self.start(caller, shares, Merge::offsets(&queries), |positions| {
            Request::Offsets(pick(&queries, positions))
        })
    }

    /// Returns the same request for every shard, starting with this shard.
    ///
    /// # Errors
    /// The budget has no capacity for the replies.
    pub fn split_report(
        &mut self,
        cx: &Cx<'_>,
        caller: Caller,
        request: AdminRequest,
    ) -> Result<Vec<Part>, Refusal> {
        let AdminRoute::EveryShard(report) = request.route() else {
            unreachable!("{request:?} has one subject")
        };

        // An operator needs these replies most when memory is short, so a few are always admitted.
        if self.report_count >= REPORTS_MIN
            && !cx.can_hold(usize::from(cx.config.shards) * REPORT_BYTES)
        {
            return Err(OVERLOADED);
        }
        self.report_count += 1;
        let shards = std::iter::once(cx.config.shard).chain(cx.other_shards());
        let shares =
            shards.map(|shard| Share { shard: Ok(shard), positions: Vec::new() }).collect();
        Ok(self.start(caller, shares, Merge::Report(report, None), |_| request.clone().into()))
    }

    fn start(
        &mut self,
        caller: Caller,
        shares: Vec<Share>,
        merge: Merge,
        request_of: impl Fn(&[u16]) -> Request,
    ) -> Vec<Part> {
        let open_parts = shares.iter().map(|share| Some(share.positions.clone())).collect();
        let id = self.jobs.insert(FanOut { caller, open_parts, is_finishing: false, merge });
        self.by_caller.insert(caller, id);
        let part = |(part, share): (u16, &Share)| Part {
            shard: share.shard,
            caller: part_caller(caller, id, part),
            request: request_of(&share.positions),
        };
        (0..).zip(&shares).map(part).collect()
    }

    /// Adds the result of a part. After the last part, replies to the client.
    pub fn on_part(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        part: PartResult,
    ) -> Merged {
        let PartResult { fan_out: id, part, result } = part;
        let Some(fan_out) = self.jobs.get_mut(id) else {
            result.into_iter().for_each(|reply| reply.release(cx.memory));
            return Merged::Nothing;
        };
        let positions = fan_out.open_parts[usize::from(part)].take().expect("a part answers once");
        let ends_wait = fan_out.merge.add(cx, &positions, result);
        if fan_out.open_parts.iter().all(Option::is_none) {
            let fan_out = self.remove(id);
            connections.reply(cx, fan_out.caller, fan_out.merge.finish());
            return Merged::Nothing;
        }
        if !ends_wait || std::mem::replace(&mut fan_out.is_finishing, true) {
            return Merged::Nothing;
        }
        Merged::FinishParts(fan_out.open_callers(id))
    }

    /// Finds the open parts of the requests from `callers`, and returns the `Caller` value that identifies each part.
    pub fn open_parts(&self, callers: Callers) -> Vec<Caller> {
        let ids = self.by_caller.jobs_of(callers).into_iter();
        ids.filter_map(|id| Some(self.jobs.get(id)?.open_callers(id))).flatten().collect()
    }

    /// Drops the fan-outs of a closed connection. Returns the callers of their open parts.
    pub fn abandon(&mut self, cx: &mut Cx<'_>, callers: Callers) -> Vec<Caller> {
        let mut parts = Vec::new();
        for id in self.by_caller.jobs_of(callers) {
            let fan_out = self.remove(id);
            parts.extend(fan_out.open_callers(id));
            fan_out.merge.release(cx.memory);
        }
        parts
    }

    fn remove(&mut self, id: JobId) -> FanOut {
        let fan_out = self.jobs.remove(id).expect("the caller has found it");
        self.by_caller.remove(fan_out.caller, id);
        self.report_count -= usize::from(matches!(fan_out.merge, Merge::Report(..)));
        fan_out
    }
}

impl FanOut {
    fn open_callers(&self, id: JobId) -> Vec<Caller> {
        let open = (0..).zip(&self.open_parts).filter(|(_, positions)| positions.is_some());
        open.map(|(part, _)| part_caller(self.caller, id, part)).collect()
    }
}

fn part_caller(client: Caller, id: JobId, part: u16) -> Caller {
    Caller::FanOut { conn: client.conn().expect("only requests of clients are split"), id, part }
}

/// Groups a request's partitions by the shard that serves them. `any_replica` means that a follower may serve them.
fn shares(
    cx: &Cx<'_>,
    partitions: impl Iterator<Item = PartitionId>,
    any_replica: bool,
    mut check: impl FnMut(PartitionId) -> Result<(), Refusal>,
) -> Vec<Share> {
    let mut shares: Vec<Share> = Vec::new();
    for (position, partition) in (0..).zip(partitions) {
        let shard = check(partition).map(|()| reading_shard(cx, partition, any_replica));
        match shares.iter_mut().find(|share| share.shard == shard) {
            Some(share) => share.positions.push(position),
            None => shares.push(Share { shard, positions: vec![position] }),
        }
    }
    shares
}

fn pick<T: Copy>(items: &[T], positions: &[u16]) -> Vec<T> {
    positions.iter().map(|&position| items[usize::from(position)]).collect()
}
