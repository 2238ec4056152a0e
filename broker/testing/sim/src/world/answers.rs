//! Observes the connections between clients and brokers.

use corelog_protocol::ErrorCode;
use corelog_protocol::batch::BatchView;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::ErrorReply;
use corelog_protocol::produce::{Produce, ProduceAck};

use super::World;
use super::streams::{Owner, Protocol};
use crate::check::answers::Request;
use crate::check::neighbours::Answered;
use crate::check::record::record_ids;
use crate::trace::Violation;

impl World {
    /// Reads the frames that a client sends, before they enter the network.
    pub(super) fn overhear_client(&mut self, stream: usize, bytes: &[u8]) {
        self.checks.access.on_client_sends(stream, bytes.len());
        if self.streams[stream].protocol != Protocol::Native {
            return;
        }
        let mut tap = std::mem::take(&mut self.streams[stream].ways[0].tap);
        tap.feed(bytes);
        while let Some((header, frame)) = tap.frame() {
            if matches!(header.kind, FrameKind::Produce | FrameKind::ProduceAt) {
                let batch =
                    header.payload(frame).ok().and_then(|batch| BatchView::parse(batch).ok());
                let former =
                    header.control(frame).ok().and_then(|it| Produce::decode(it).ok()?.former);
                if let (Some(batch), Some(former)) = (&batch, former)
                    && batch.header().producer_epoch > former.epoch + 1
                {
                    self.counts.one("batches of unknown outcome in a third epoch");
                }
                for (_, id) in batch.iter().flat_map(record_ids) {
                    self.checks.order.on_sent(id, stream as u64, self.now);
                }
            }
        }
        self.streams[stream].ways[0].tap = tap;
    }

    /// Reads the frames that arrive at a shard.
    pub(super) fn overhear_arrival(&mut self, stream: usize, way: usize, bytes: &[u8]) {
        self.checks.access.on_arrival(stream, self.now, bytes.len());
        let state = &self.streams[stream];
        let is_client = matches!(state.ends[0].owner, Owner::Client { .. });
        if way != 0 || !is_client || state.protocol != Protocol::Native {
            return;
        }
        let mut tap = std::mem::take(&mut self.streams[stream].ways[0].tap_arrived);
        tap.feed(bytes);
        while let Some((header, frame)) = tap.frame() {
            self.checks.neighbours.on_request(stream, self.now, frame.len());
            let checked = self.checks.answers.on_request(stream as u64, self.now, &header, frame);
            self.check(checked);
            self.with_workloads(|workloads, cx| {
                workloads.overhear_request(cx, stream, &header, frame)
            });
        }
        self.streams[stream].ways[0].tap_arrived = tap;
    }

    /// Reads the frames that a shard sends, at the moment of sending.
    pub(super) fn overhear(&mut self, stream: usize, end: usize, bytes: &[u8]) {
        let Owner::Shard { broker, life, shard, .. } = self.streams[stream].ends[end].owner else {
            return;
        };
        let checked = self.checks.access.on_shard_sends(stream, bytes, &mut self.counts);
        self.check(checked);
        if self.streams[stream].protocol != Protocol::Native {
            return;
        }
        let is_client = matches!(self.streams[stream].ends[1 - end].owner, Owner::Client { .. });
        let mut tap = std::mem::take(&mut self.streams[stream].ways[end].tap);
        tap.feed(bytes);
        while let Some((header, frame)) = tap.frame() {
            let control = header.control(frame).unwrap_or_default();
            let payload = header.payload(frame).unwrap_or_default();
            if is_client {
                self.overhear_answer(stream, (broker, shard), &header, control, payload);
                self.with_workloads(|workloads, cx| {
                    workloads.overhear_answer(cx, stream, (broker, shard), &header, control)
                });
            } else if end == 0 {
                let to = self.streams[stream].ends[1].host;
                self.overhear_peer((broker, life), to, header.kind, control, payload);
            }
        }
        if tap.is_lost() {
            self.violated(Violation::new("I12", "a shard sent bytes that are no frames"));
        }
        self.streams[stream].ways[end].tap = tap;
    }

    fn check_neighbours(
        &mut self,
        stream: usize,
        request: Request,
        asked_at: u64,
        error: Option<&ErrorReply>,
    ) {
        let Owner::Shard { broker, shard, conn, .. } = self.streams[stream].ends[1].owner else {
            return;
        };
        let sim = self.machines[broker].shard(shard);
        let Some(account) = sim.and_then(|sim| sim.shard.borrower(conn)) else { return };

        let answered = Answered { stream, account, request, asked_at };
        let checked = self.checks.neighbours.on_answer(&answered, error);
        self.check(checked);
    }

    fn overhear_answer(
        &mut self,
        stream: usize,
        (broker, shard): (usize, usize),
        header: &corelog_protocol::frame::FrameHeader,
        control: &[u8],
        payload: &[u8],
    ) {
        let partial = self.streams[stream].ways[0].tap_arrived.partial();
        let early = self.checks.answers.on_early_answer(stream as u64, header, partial);
        let asked_at = self.checks.answers.asked_at(stream as u64, header).unwrap_or(self.now);
        let answered = match early {
            Some(request) => Ok(request),
            None => self.checks.answers.on_answer(stream as u64, header),
        };
        let request = match answered {
            Ok(request) => request,
            Err(violation) => return self.violated(violation),
        };
        if early.is_none() {
            let error = (header.kind == FrameKind::Error).then(|| ErrorReply::decode(control).ok());
            self.check_neighbours(stream, request, asked_at, error.flatten().as_ref());
        }
        match header.kind {
            FrameKind::ProduceAck => match ProduceAck::decode(control) {
                Ok(ack) => {
                    let checked = self.checks.on_ack(broker, &request, &ack, &mut self.counts);
                    self.check(checked);
                }
                Err(error) => self.violated(Violation::new("I12", error.to_string())),
            },
            FrameKind::FetchReply => {
                let process = self.machines[broker].process.as_ref();
                let serving =
                    process.and_then(|process| process.shards.get(shard)).map(|sim| &sim.shard);
                let has = |lane: LaneId| {
                    serving.is_some_and(|own| {
                        own.view().lane_shard(lane, own.config().layout()) == own.config().shard
                    })
                };
                let checked = self.checks.on_served(broker, asked_at, has, payload);
                self.check(checked);
                let is_empty = payload.is_empty();
                self.counts.one(if is_empty {
                    "fetches without data"
                } else {
                    "fetches with data"
                });
            }
            FrameKind::Error => {
                let code = ErrorReply::decode(control).ok().map(|reply| reply.code);
                self.counts.one(refusal_name(code));
                if code == Some(ErrorCode::StorageFull) {
                    self.check(self.checks.reserve.on_storage_full(&request));
                }
                self.line(|| format!("broker {broker} refuses {request:?} with {code:?}"));
            }
            _ => {}
        }
    }
}

fn refusal_name(code: Option<ErrorCode>) -> &'static str {
    match code {
        Some(ErrorCode::NotLeader) => "refusals NotLeader",
        Some(ErrorCode::OutcomeUnknown) => "refusals OutcomeUnknown",
        Some(ErrorCode::Recovering) => "refusals Recovering",
        Some(ErrorCode::Overloaded) => "refusals Overloaded",
        Some(ErrorCode::BatchMissing) => "refusals BatchMissing",
        Some(ErrorCode::Stopping) => "refusals Stopping",
        Some(ErrorCode::StorageFull) => "refusals StorageFull",
        Some(ErrorCode::StorageFailed) => "refusals StorageFailed",
        Some(ErrorCode::UnknownTopic) => "refusals UnknownTopic",
        Some(ErrorCode::UnknownPartition) => "refusals UnknownPartition",
        Some(_) => "refusals of other kinds",
        None => "refusals that cannot be read",
    }
}
