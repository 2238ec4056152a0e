//! [`Demand`]: the quotas that a request needs. Heartbeats, commits and acknowledgments need none, so a principal in debt
//! keeps its members and its leases.

use corelog_api::transaction::TransactionRequest;
use corelog_api::{Batch, Dialect, ProduceRequest, Reply, Request};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_kafka::message::{self, Api};
use corelog_log::ProducerInfo;
use corelog_protocol::message::{GroupRequest, QueueRecord, QueueReply, QueueRequest};

use super::accounts::{Account, BURST, Rate};
use super::last_producer::{LastProducer, ProducerPair};
use crate::Cx;

/// Kafka's requests that keep a member in its group, end its membership, or answer its jobs.
const KAFKA_MEMBER_KEYS: [i16; 8] = [
    message::OffsetCommitRequest::KEY,
    message::JoinGroupRequest::KEY,
    message::HeartbeatRequest::KEY,
    message::LeaveGroupRequest::KEY,
    message::SyncGroupRequest::KEY,
    message::ConsumerGroupHeartbeatRequest::KEY,
    message::ShareGroupHeartbeatRequest::KEY,
    message::ShareAcknowledgeRequest::KEY,
];

/// The use that a request will cause.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Demand {
    /// Units by [`Rate`]. The request waits for each rate that has an entry. Bytes out are 0 until the reply is known.
    pub(super) units: [Option<u64>; Rate::ALL.len()],
    /// The pair that a Kafka client's batch pays for, and that its connection will remember.
    pub(super) new_pair: Option<ProducerPair>,
}

impl Demand {
    #[inline]
    fn and(mut self, rate: Rate, units: u64) -> Self {
        self.units[rate as usize] = Some(units);
        self
    }

    #[inline]
    fn request() -> Self {
        Self::default().and(Rate::Requests, 1)
    }

    fn read() -> Self {
        Self::request().and(Rate::BytesOut, 0)
    }

    /// The demand of a native request, or of a batch in either protocol. A read is cut down to what the account allows.
    #[inline]
    pub(super) fn limit_and_measure(
        cx: &Cx<'_>,
        account: &Account,
        last_producer: &LastProducer,
        request: &mut Request,
    ) -> Self {
        match request {
            Request::Produce(produce) => Self::of_batch(cx, account, last_producer, produce),
            Request::Fetch(..) => {
                limit_fetch(account, request);
                Self::read()
            }
            Request::Group(request) => match **request {
                GroupRequest::Heartbeat(_) | GroupRequest::Commit(_) => Self::default(),
                _ => Self::request(),
            },
            Request::Queue(request) => match &mut **request {
                QueueRequest::Fetch(fetch) if fetch.acks.is_empty() => Self::read(),
                QueueRequest::Fetch(fetch) => {
                    // The acknowledgments go through. A worker in debt gets no new records with them.
                    if Self::read().debt(account, cx.now.monotonic).is_some() {
                        fetch.records_max = 0;
                    }
                    if fetch.records_max == 0 { Self::default() } else { Self::read() }
                }
                _ => Self::request(),
            },
            Request::Transaction(request) => match &**request {
                TransactionRequest::Write(write) => {
                    Self::request().and(Rate::BytesIn, write.batch_bytes() as u64)
                }
                _ => Self::request(),
            },
            Request::Offsets(_)
            | Request::DeleteRecords(_)
            | Request::KafkaGroup(_)
            | Request::Admin(_) => Self::request(),
        }
    }

    #[inline]
    fn of_batch(
        cx: &Cx<'_>,
        account: &Account,
        last_producer: &LastProducer,
        produce: &ProduceRequest,
    ) -> Self {
        let Batch::Received { piece, .. } = produce.batch else { return Self::default() };
        let mut demand = Self::request().and(Rate::BytesIn, piece.len.into());
        if account.limit(Rate::ProducerIds).is_some()
            && !produce.is_query
            && let Some(batch) =
                ProducerInfo::read(produce.header.partition, cx.memory.piece(piece))
        {
            // A lane takes an unknown producer at sequence 0. From a Kafka client it takes one at any sequence.
            let pair =
                ProducerPair { producer: batch.producer, partition: produce.header.partition };
            if produce.dialect != Dialect::Native && !last_producer.has_paid_for(pair) {
                demand.new_pair = Some(pair);
            }
            if batch.sequence == 0 || demand.new_pair.is_some() {
                demand = demand.and(Rate::ProducerIds, 1);
            }
        }
        demand
    }

    /// The demand of a Kafka request with this API key. A Produce request has none: each of its batches has its own.
    pub(super) fn of_kafka(key: i16) -> Self {
        match key {
            message::FetchRequest::KEY | message::ShareFetchRequest::KEY => Self::read(),
            message::ProduceRequest::KEY
            | message::SaslHandshakeRequest::KEY
            | message::SaslAuthenticateRequest::KEY => Self::default(),
            _ if KAFKA_MEMBER_KEYS.contains(&key) => Self::default(),
            _ => Self::request(),
        }
    }

    /// The needed rate whose debt is paid last, with that time. `None` if the request may run now.
    #[inline]
    pub(super) fn debt(&self, account: &Account, now: Monotonic) -> Option<(Rate, Monotonic)> {
        let needed = Rate::ALL.into_iter().filter(|rate| self.units[*rate as usize].is_some());
        let debts = needed.map(|rate| (rate, account.paid_at(rate)));
        debts.filter(|(_, paid_at)| *paid_at > now).max_by_key(|(_, paid_at)| *paid_at)
    }
}

/// Limits a fetch to one burst. One large reply would otherwise be followed by a long silence.
pub(super) fn limit_fetch(account: &Account, request: &mut Request) {
    if let (Request::Fetch(fetch, _), Some(limit)) = (request, account.limit(Rate::BytesOut)) {
        let burst_bytes = limit.div_ceil(Nanos::from_secs(1).0 / BURST.0);
        fetch.bytes_max = fetch.bytes_max.min(u32::try_from(burst_bytes).unwrap_or(u32::MAX));
        fetch.bytes_min = fetch.bytes_min.min(fetch.bytes_max);
    }
}

/// The bytes of a reply that count as bytes out.
pub(super) fn record_bytes(reply: &Reply) -> u64 {
    match reply {
        Reply::Fetched { partitions, .. } => {
            partitions.iter().map(|fetched| u64::from(fetched.bytes)).sum()
        }
        Reply::Queue(reply) => match &**reply {
            QueueReply::Fetch(reply) => reply.records.iter().map(job_bytes).sum(),
            QueueReply::Describe(_) => 0,
        },
        _ => 0,
    }
}

fn job_bytes(job: &QueueRecord) -> u64 {
    let len = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
    let headers = job.headers.iter().map(|header| header.name.len() + len(&header.value));
    (len(&job.key) + len(&job.value) + headers.sum::<usize>()) as u64
}
