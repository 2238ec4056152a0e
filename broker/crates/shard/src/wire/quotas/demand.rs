//! [`Demand`]: the quotas that a request needs. It follows from the declared [`Cost`] of the request.

use corelog_api::{Batch, Cost, Dialect, ProduceRequest, Reply, Request};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_kafka::message::{self, Api};
use corelog_kafka::translations;
use corelog_log::ProducerInfo;
use corelog_protocol::message::{QueueRecord, QueueReply, QueueRequest};

use super::accounts::{Account, BURST, Rate};
use super::last_producer::{LastProducer, ProducerPair};
use crate::Cx;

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
    fn of(cost: Cost) -> Self {
        let request = Self::default().and(Rate::Requests, 1);
        match cost {
            Cost::Free => Self::default(),
            Cost::Request => request,
            Cost::Read => request.and(Rate::BytesOut, 0),
            Cost::Write { bytes } => request.and(Rate::BytesIn, bytes),
        }
    }

    /// The demand of a native request, or of a batch in either protocol. A read is cut down to what the account allows.
    #[inline]
    pub(super) fn limit_and_measure(
        cx: &Cx<'_>,
        account: &Account,
        last_producer: &LastProducer,
        request: &mut Request,
    ) -> Self {
        limit_fetch(account, request);

        // The acknowledgments of a worker in debt go through, but it gets no new records with them.
        if let Request::Queue(request) = request
            && let QueueRequest::Fetch(fetch) = &mut **request
            && !fetch.acks.is_empty()
            && Self::of(Cost::Read).debt(account, cx.now.monotonic).is_some()
        {
            fetch.records_max = 0;
        }

        let demand = Self::of(request.cost());
        match request {
            Request::Produce(produce) => {
                demand.with_producer_id(cx, account, last_producer, produce)
            }
            _ => demand,
        }
    }

    /// Adds a producer id if the batch may bring a new one. That depends on what its connection has sent before.
    #[inline]
    fn with_producer_id(
        mut self,
        cx: &Cx<'_>,
        account: &Account,
        last_producer: &LastProducer,
        produce: &ProduceRequest,
    ) -> Self {
        let Batch::Received { piece, .. } = produce.batch else { return self };
        if account.limit(Rate::ProducerIds).is_some()
            && !produce.is_query
            && let Some(batch) =
                ProducerInfo::read(produce.header.partition, cx.memory.piece(piece))
        {
            // A lane takes an unknown producer at sequence 0. From a Kafka client it takes one at any sequence.
            let pair =
                ProducerPair { producer: batch.producer, partition: produce.header.partition };
            if produce.dialect != Dialect::Native && !last_producer.has_paid_for(pair) {
                self.new_pair = Some(pair);
            }
            if batch.sequence == 0 || self.new_pair.is_some() {
                self = self.and(Rate::ProducerIds, 1);
            }
        }
        self
    }

    /// The demand of a Kafka request with this API key. A Produce request has none: each of its batches has its own.
    pub(super) fn of_kafka(key: i16) -> Self {
        Self::of(match key {
            message::ProduceRequest::KEY
            | message::SaslHandshakeRequest::KEY
            | message::SaslAuthenticateRequest::KEY => Cost::Free,
            _ => match translations().iter().find(|api| api.key == key) {
                Some(api) => api.cost,
                // The request will be refused as unsupported.
                None => Cost::Request,
            },
        })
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
