//! Fan-out: requests whose partitions belong to several shards. The parts run in parallel, and the client gets one
//! reply.
//!
//! The part of this shard is a normal job; the rest are messages to other shards. A fetch answers as soon as one part
//! has found records: the unanswered parts then return their records so far.

use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::JobId;
use corelog_base::io::memory::Piece;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, ShardId};
use corelog_protocol::message::{
    Fetch, FetchPartition, FetchReply, FetchedPartition, OffsetsAnswer, OffsetsQuery, OffsetsReply,
    SlowRequests, SlowRequestsReply, SpaceReply,
};

use super::forward::{Forward, ForwardKind};
use crate::Cx;
use crate::admin::space::{SpaceQuery, add_report};
use crate::admin::status::CounterSelection;
use crate::data::fetch::FetchHandler;
use crate::lanes::lane::ReplyTarget;
use crate::observe::recorder::merge_slowest;
use crate::step::effect::Effect;
use crate::step::message::{Answer, Refusal, ShardMessage, Token};
use crate::wire::replies::OVERLOADED;

/// Estimate of one shard's part of a report: its counters, its slowest requests or its disk space.
const REPORT_BYTES: usize = 32 << 10;
/// Fan-outs in flight below which a report needs no room in the budget.
const REPORTS_MIN: usize = 16;

#[derive(Debug)]
pub(crate) struct FanOut {
    conn: Conn,
    correlation: u64,
    /// Number of unanswered parts.
    open_parts: u32,
    /// Fetch parts that are unanswered: on this shard, and on other shards.
    local: Option<JobId>,
    remote: Vec<(ShardId, Token)>,
    is_forced: bool,
    what: FanOutKind,
}

#[derive(Debug)]
enum FanOutKind {
    Fetch {
        wanted: Vec<FetchPartition>,
        found: Vec<FetchedPartition>,
        pieces: Vec<Piece>,
        bytes: usize,
    },
    Offsets {
        queries: Vec<OffsetsQuery>,
        answers: Vec<Option<OffsetsAnswer>>,
        /// Indexes of the queries that this shard answers.
        local: Vec<u16>,
    },
    Status {
        selection: CounterSelection,
        /// Counter values of the shards that have answered.
        shards: Vec<(ShardId, Vec<u64>)>,
    },
    SlowRequests(SlowRequestsReply),
    /// Sum of the reports so far, or why a shard could not be asked.
    Space(Result<SpaceReply, Refusal>),
}

/// One shard's part of a request: the indexes of its items in the request.
type Part = (ShardId, Vec<u16>);

impl FetchHandler<'_> {
    fn assign_part(
        &self,
        cx: &Cx<'_>,
        parts: &mut Vec<Part>,
        partition: corelog_protocol::ids::PartitionId,
        any_replica: bool,
        at: usize,
    ) {
        let led_here = cx.forward_target(partition).ok();
        let copy =
            || cx.view.local_replica_shard(partition, cx.config.shards).filter(|_| any_replica);
        // Partitions that no shard of this broker serves are refused by this shard.
        let shard = led_here.or_else(copy).unwrap_or(cx.config.shard);
        match parts.iter_mut().find(|(known, _)| *known == shard) {
            Some((_, places)) => places.push(at as u16),
            None => parts.push((shard, vec![at as u16])),
        }
    }

    fn start_fan_out(
        &mut self,
        conn: Conn,
        correlation: u64,
        parts: usize,
        what: FanOutKind,
    ) -> JobId {
        let id = self.fan_outs.insert(FanOut {
            conn,
            correlation,
            open_parts: parts as u32,
            local: None,
            remote: Vec::new(),
            is_forced: false,
            what,
        });
        if let Some(session) = self.connections.sessions.answerable(conn) {
            session.fan_outs.push(id);
        }
        id
    }

    /// The client's connection is closed. Releases the results of a fetch, and makes its parts on other shards finish.
    pub(crate) fn abandon_fan_out(&mut self, cx: &mut Cx<'_>, id: JobId) {
        let Some(gather) = self.fan_outs.remove(id) else { return };
        let FanOutKind::Fetch { pieces, .. } = gather.what else { return };
        for piece in pieces {
            cx.memory.release(piece.slot);
        }
        if let Some(local) = gather.local {
            self.abandon_fetch(cx, local);
        }
        if !gather.is_forced {
            for (to, token) in gather.remote {
                let message = Box::new(ShardMessage::ForceCompleteFetch { token });
                cx.effects.push(Effect::SendToShard { to, message });
            }
        }
    }

    pub(crate) fn fan_out_fetch(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        fetch: Fetch,
    ) {
        let mut parts = Vec::new();
        for (at, wanted) in fetch.partitions.iter().enumerate() {
            self.assign_part(cx, &mut parts, wanted.partition, fetch.any_replica, at);
        }
        let count = parts.len() as u32;
        let wanted = fetch.partitions.clone();
        let what = FanOutKind::Fetch { wanted, found: Vec::new(), pieces: Vec::new(), bytes: 0 };
        let gather = self.start_fan_out(conn, correlation, parts.len(), what);
        for (shard, places) in parts {
            let partitions = places.iter().map(|&at| fetch.partitions[usize::from(at)]).collect();
            // Each part gets an equal share of the byte limits.
            let part = Fetch {
                wait_max_ms: fetch.wait_max_ms,
                bytes_min: fetch.bytes_min.div_ceil(count),
                bytes_max: (fetch.bytes_max.min(cx.config.frame_bytes_max as u32) / count).max(1),
                partitions,
                any_replica: fetch.any_replica,
            };
            if shard == cx.config.shard {
                let id = self.start_fetch(cx, ReplyTarget::FanOut(gather), part);
                if let Some(gather) = self.fan_outs.get_mut(gather) {
                    gather.local = Some(id);
                }
                continue;
            }
            let held_bytes = 512 + places.len() * 96;
            let kind = ForwardKind::Part { gather, places };
            let forward = Forward { shard, kind, held_bytes };
            let message = |token| ShardMessage::Fetch { token, fetch: part };
            cx.counters.requests_forwarded += 1;
            self.request_part(cx, gather, forward, message);
        }
        // A part was refused before the later parts were requested.
        if self.fan_outs.get_mut(gather).is_some_and(|gather| gather.is_forced) {
            self.force_complete_parts(cx, gather);
        }
    }

    /// Makes the unanswered parts of a fetch answer with the records found so far.
    fn force_complete_parts(&mut self, cx: &mut Cx<'_>, id: JobId) {
        let Some(gather) = self.fan_outs.get_mut(id) else { return };
        let local = gather.local;
        for &(to, token) in &gather.remote {
            let message = Box::new(ShardMessage::ForceCompleteFetch { token });
            cx.effects.push(Effect::SendToShard { to, message });
        }
        if let Some(local) = local {
            self.fetches.force_complete_fetch(local);
        }
    }

    /// Requests a part from another shard. Counts it as refused if too many requests are in flight.
    fn request_part(
        &mut self,
        cx: &mut Cx<'_>,
        gather: JobId,
        forward: Forward,
        message: impl FnOnce(Token) -> ShardMessage,
    ) {
        let shard = forward.shard;
        let places = match &forward.kind {
            ForwardKind::Part { places, .. } => places.clone(),
            _ => Vec::new(),
        };
        match self.forwards.send(cx, forward, message) {
            Some(token) => {
                if let Some(gather) = self.fan_outs.get_mut(gather) {
                    gather.remote.push((shard, token));
                }
            }
            None => {
                let refused = Answer::Refused(OVERLOADED);
                self.on_part_answered(cx, gather, shard, Token(u64::MAX), &places, refused);
            }
        }
    }

    pub(crate) fn fan_out_offsets(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        queries: Vec<OffsetsQuery>,
    ) {
        let mut parts = Vec::new();
        for (at, query) in queries.iter().enumerate() {
            self.assign_part(cx, &mut parts, query.partition, false, at);
        }
        let local = parts.iter().find(|(shard, _)| *shard == cx.config.shard);
        let local = local.map_or_else(Vec::new, |(_, places)| places.clone());
        let answers = vec![None; queries.len()];
        let what = FanOutKind::Offsets { queries: queries.clone(), answers, local };
        let gather = self.start_fan_out(conn, correlation, parts.len(), what);
        for (shard, places) in parts {
            let part = places.iter().map(|&at| queries[usize::from(at)]).collect();
            if shard == cx.config.shard {
                self.start_offsets(cx, ReplyTarget::FanOut(gather), part);
                continue;
            }
            let held_bytes = 512 + places.len() * 64;
            let kind = ForwardKind::Part { gather, places };
            let forward = Forward { shard, kind, held_bytes };
            let message = |token| ShardMessage::Offsets { token, queries: part };
            cx.counters.requests_forwarded += 1;
            self.request_part(cx, gather, forward, message);
        }
    }

    pub(crate) fn fan_out_status(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        selection: CounterSelection,
        own: Vec<u64>,
    ) {
        let what = FanOutKind::Status { selection, shards: vec![(cx.config.shard, own)] };
        self.ask_all_shards(cx, conn, correlation, what, |token| ShardMessage::Status { token });
    }

    pub(crate) fn fan_out_slow_requests(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        query: &SlowRequests,
        own: SlowRequestsReply,
    ) {
        let message = |token| ShardMessage::SlowRequests { token, query: query.clone() };
        self.ask_all_shards(cx, conn, correlation, FanOutKind::SlowRequests(own), message);
    }

    pub(crate) fn fan_out_space(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        query: &SpaceQuery,
        own: SpaceReply,
    ) {
        let message = |token| ShardMessage::Space { token, query: query.clone() };
        self.ask_all_shards(cx, conn, correlation, FanOutKind::Space(Ok(own)), message);
    }

    /// Sends a message to every other shard. `what` holds the part of this shard already.
    fn ask_all_shards(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        what: FanOutKind,
        message: impl Fn(Token) -> ShardMessage,
    ) {
        // An operator needs these answers most when memory is short, so a few are always admitted.
        if self.fan_outs.len() >= REPORTS_MIN
            && !cx.can_hold(usize::from(cx.config.shards) * REPORT_BYTES)
        {
            let kind = match what {
                FanOutKind::Space(_) => FrameKind::Space,
                FanOutKind::SlowRequests(_) => FrameKind::SlowRequests,
                _ => FrameKind::Status,
            };
            return self.connections.refuse_conn(cx, conn, correlation, kind.to_wire(), OVERLOADED);
        }
        if let Some(session) = self.connections.sessions.answerable(conn) {
            session.requests += 1;
        }
        let parts = usize::from(cx.config.shards);
        let gather = self.start_fan_out(conn, correlation, parts, what);
        for shard in (0..cx.config.shards).map(ShardId) {
            if shard != cx.config.shard {
                let kind = ForwardKind::Part { gather, places: Vec::new() };
                let forward = Forward { shard, kind, held_bytes: REPORT_BYTES };
                self.request_part(cx, gather, forward, &message);
            }
        }
        self.part_done(cx, gather);
    }

    /// The part of a fetch on this shard is complete.
    pub(crate) fn on_own_fetch_part(
        &mut self,
        cx: &mut Cx<'_>,
        id: JobId,
        partitions: Vec<FetchedPartition>,
        new: Vec<Piece>,
    ) {
        let Some(gather) = self.fan_outs.get_mut(id) else {
            for piece in new {
                cx.memory.release(piece.slot);
            }
            return;
        };
        gather.local = None;
        self.add_fetched(cx, id, partitions, new);
        self.part_done(cx, id);
    }

    fn add_fetched(
        &mut self,
        cx: &mut Cx<'_>,
        id: JobId,
        mut partitions: Vec<FetchedPartition>,
        new: Vec<Piece>,
    ) {
        let cap = cx.config.frame_bytes_max;
        let Some(gather) = self.fan_outs.get_mut(id) else { return };
        let FanOutKind::Fetch { found, pieces, bytes, .. } = &mut gather.what else {
            unreachable!("a fetch was gathered")
        };
        let more: usize = partitions.iter().map(|fetched| fetched.bytes as usize).sum();
        let is_news = more > 0 || partitions.iter().any(|fetched| fetched.error.is_some());
        if *bytes > 0 && *bytes + more > cap {
            // The reply would exceed the frame limit. The client gets these records with its next fetch.
            partitions.iter_mut().for_each(|fetched| fetched.bytes = 0);
            for piece in new {
                cx.memory.release(piece.slot);
            }
        } else {
            *bytes += more;
            pieces.extend(new);
        }
        found.append(&mut partitions);
        if !is_news || gather.is_forced {
            return;
        }
        gather.is_forced = true;
        self.force_complete_parts(cx, id);
    }

    /// The part of an offsets request on this shard is complete.
    pub(crate) fn on_own_offsets_part(
        &mut self,
        cx: &mut Cx<'_>,
        id: JobId,
        new: Vec<OffsetsAnswer>,
    ) {
        let Some(gather) = self.fan_outs.get_mut(id) else { return };
        let FanOutKind::Offsets { local, .. } = &mut gather.what else {
            unreachable!("offsets were gathered")
        };
        let candidates = std::mem::take(local);
        self.add_offsets(id, &candidates, new);
        self.part_done(cx, id);
    }

    fn add_offsets(&mut self, id: JobId, places: &[u16], new: Vec<OffsetsAnswer>) {
        let Some(gather) = self.fan_outs.get_mut(id) else { return };
        let FanOutKind::Offsets { answers, queries, .. } = &mut gather.what else {
            unreachable!("offsets were gathered")
        };
        for (&at, answer) in places.iter().zip(new) {
            assert!(queries[usize::from(at)].partition == answer.partition);
            answers[usize::from(at)] = Some(answer);
        }
    }

    /// Another shard has answered its part.
    pub(crate) fn on_part_answered(
        &mut self,
        cx: &mut Cx<'_>,
        id: JobId,
        shard: ShardId,
        token: Token,
        places: &[u16],
        answer: Answer,
    ) {
        let is_roomy = match &answer {
            Answer::Fetched { payload, .. } => cx.can_hold(payload.len()),
            _ => true,
        };
        let Some(gather) = self.fan_outs.get_mut(id) else { return };
        gather.remote.retain(|&(_, known)| known != token);
        match (answer, &mut gather.what) {
            (Answer::Fetched { mut partitions, payload }, FanOutKind::Fetch { .. }) => {
                let mut pieces = Vec::new();
                if !is_roomy {
                    // One commit can complete many forwarded fetches at once and exhaust the memory budget.
                    for fetched in partitions.iter_mut().filter(|fetched| fetched.bytes > 0) {
                        fetched.bytes = 0;
                        fetched.error = Some(ErrorCode::Overloaded);
                    }
                } else if !payload.is_empty() {
                    let slot = cx.memory.allocate(payload.len());
                    cx.memory.bytes_mut(slot)[..payload.len()].copy_from_slice(&payload);
                    pieces.push(Piece::new(slot, 0, payload.len()));
                }
                self.add_fetched(cx, id, partitions, pieces);
            }
            (Answer::Offsets(new), FanOutKind::Offsets { .. }) => self.add_offsets(id, places, new),
            (Answer::Counters(values), FanOutKind::Status { shards, .. }) => {
                shards.push((shard, values))
            }
            (Answer::Refused(refusal), FanOutKind::Fetch { wanted, .. }) => {
                let partitions = places
                    .iter()
                    .map(|&at| refused_partition(wanted[usize::from(at)], refusal.code))
                    .collect();
                self.add_fetched(cx, id, partitions, Vec::new());
            }
            (Answer::Refused(refusal), FanOutKind::Offsets { queries, answers, .. }) => {
                for &at in places {
                    answers[usize::from(at)] =
                        Some(refused_offsets(queries[usize::from(at)], refusal.code));
                }
            }
            (Answer::SlowRequests(part), FanOutKind::SlowRequests(all)) => merge_slowest(all, part),
            (Answer::Space(part), FanOutKind::Space(Ok(sum))) => add_report(sum, part),
            (Answer::Space(_), FanOutKind::Space(Err(_))) => {}
            (Answer::Refused(refusal), FanOutKind::Space(sum)) => *sum = Err(refusal),
            // The reply omits shards that could not be asked.
            (Answer::Refused(_), FanOutKind::Status { .. } | FanOutKind::SlowRequests(_)) => {}
            (answer, _) => unreachable!("a part was answered with {answer:?}"),
        }
        self.part_done(cx, id);
    }

    fn part_done(&mut self, cx: &mut Cx<'_>, id: JobId) {
        let Some(gather) = self.fan_outs.get_mut(id) else { return };
        gather.open_parts -= 1;
        if gather.open_parts > 0 {
            return;
        }
        let gather = self.fan_outs.remove(id).expect("looked up above");
        let FanOut { conn, correlation, what, .. } = gather;
        self.connections.end_request(conn);
        if let Some(session) = self.connections.sessions.answerable(conn) {
            session.fan_outs.retain(|&known| known != id);
        }
        match what {
            FanOutKind::Fetch { found, mut pieces, .. } => {
                let reply = FetchReply { partitions: found };
                self.connections.send_with_payload(cx, conn, correlation, &reply, &mut pieces);
            }
            FanOutKind::Offsets { queries, answers, .. } => {
                let missing = |query| refused_offsets(query, ErrorCode::UnknownPartition);
                let partitions = queries
                    .into_iter()
                    .zip(answers)
                    .map(|(query, answer)| answer.unwrap_or_else(|| missing(query)))
                    .collect();
                self.connections.send_message(cx, conn, correlation, &OffsetsReply { partitions });
            }
            FanOutKind::Space(Ok(sum)) => {
                self.connections.send_message(cx, conn, correlation, &sum)
            }
            FanOutKind::Space(Err(refusal)) => {
                let kind = FrameKind::Space.to_wire();
                self.connections.refuse_conn(cx, conn, correlation, kind, refusal);
            }
            FanOutKind::SlowRequests(all) => {
                self.connections.send_message(cx, conn, correlation, &all)
            }
            FanOutKind::Status { selection, shards } => {
                self.send_status(cx, conn, correlation, selection, shards);
            }
        }
    }
}

fn refused_partition(wanted: FetchPartition, code: ErrorCode) -> FetchedPartition {
    FetchedPartition {
        partition: wanted.partition,
        error: Some(code),
        log_start: Offset(0),
        committed_end: Offset(0),
        bytes: 0,
        corrupt: None,
    }
}

pub(crate) fn refused_offsets(query: OffsetsQuery, code: ErrorCode) -> OffsetsAnswer {
    OffsetsAnswer {
        partition: query.partition,
        error: Some(code),
        log_start: Offset(0),
        committed_end: Offset(0),
        offset_at: None,
    }
}
