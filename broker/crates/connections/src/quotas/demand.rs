//! [`Demand`]: the quotas that a request needs. These quotas are derived from the declared [`Cost`] of the request.

use corelog_api::transaction::{Admission, TransactionRequest, Write};
use corelog_api::{Batch, Cost, Dialect, ProduceRequest, Reply, Request};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_kafka::message::{self, Api};
use corelog_kafka::translations;
use corelog_log::ProducerInfo;
use corelog_protocol::batch::BatchFlags;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{QueueRecord, QueueReply, QueueRequest};
use corelog_protocol::produce::Intent;
use corelog_step::Cx;
use corelog_step::work::cost;

use super::allowances::{BURST, Rate};
use super::paid_pairs::{PaidPairs, ProducerPair};
use super::payers::Balance;

/// An atomic write without batches must still pay for storing its outcome. It is charged as if it had created a
/// producer entry for this partition.
const OUTCOME_ONLY: PartitionId = PartitionId(u32::MAX);

/// The usage that a request will cause.
#[derive(Clone, Debug, Default)]
pub struct Demand {
    /// Units by [`Rate`]. If a rate has an entry, the request waits while that rate is in debt. The entries for bytes
    /// out and work are 0, because that usage is charged later.
    pub(super) units: [Option<u64>; Rate::ALL.len()],
    /// The producer entries that the request pays for, and that its connection will remember.
    pub(super) new_pairs: Vec<ProducerPair>,
}

impl Demand {
    #[inline]
    fn and(mut self, rate: Rate, units: u64) -> Self {
        self.units[rate as usize] = Some(units);
        self
    }

    #[inline]
    fn of(cost: Cost) -> Self {
        let request = Self::default().and(Rate::Requests, 1).and(Rate::Work, 0);
        match cost {
            Cost::Free => Self::default(),
            Cost::Request => request,
            Cost::Read => request.and(Rate::BytesOut, 0),
            Cost::Write { bytes } => request.and(Rate::BytesIn, bytes),
        }
    }

    /// Returns the demand of a native request, or of a batch in either protocol. A read is capped at what the balance
    /// allows.
    #[inline]
    pub(super) fn limit_and_measure(
        cx: &Cx<'_>,
        balance: &Balance<'_>,
        paid_pairs: &PaidPairs,
        request: &mut Request,
    ) -> Self {
        limit_fetch(balance, request);

        // If a worker is in debt, its acknowledgments go through, but the replies carry no new records.
        if let Request::Queue(request) = request
            && let QueueRequest::Fetch(fetch) = &mut **request
            && !fetch.acks.is_empty()
            && Self::of(Cost::Read).debt(balance, cx.now.monotonic).is_some()
        {
            fetch.records_max = 0;
        }

        let demand = Self::of(request.cost());
        if balance.limit(Rate::ProducerIds).is_none() {
            return demand;
        }

        // The match has no wildcard arm, so that whoever adds a request kind must decide whether it brings producers
        // into a lane.
        match request {
            Request::Produce(produce) => demand.with_pair_of_batch(cx, paid_pairs, produce),
            Request::Transaction(request) => match &**request {
                TransactionRequest::Write(write) => demand.with_pairs_of_write(paid_pairs, write),
                TransactionRequest::Coordinate(_)
                | TransactionRequest::List(_)
                | TransactionRequest::Producers(_) => demand,
            },
            Request::Fetch(..)
            | Request::Watch(_)
            | Request::Offsets(_)
            | Request::DeleteRecords(_)
            | Request::Move(_)
            | Request::Group(_)
            | Request::KafkaGroup(_)
            | Request::Queue(_)
            | Request::Admin(_) => demand,
        }
    }

    /// Adds a producer id to the demand if the batch may introduce a new one. That depends on what the batch's
    /// connection has sent before.
    #[inline]
    fn with_pair_of_batch(
        mut self,
        cx: &Cx<'_>,
        paid_pairs: &PaidPairs,
        produce: &ProduceRequest,
    ) -> Self {
        let Batch::Received { piece, .. } = produce.batch else { return self };
        let bytes = cx.memory.piece(piece);
        let batch = ProducerInfo::read(produce.header.partition, bytes);
        let Some(batch) = batch.filter(|_| produce.intent != Intent::Query) else { return self };

        // A lane accepts an unknown producer at sequence 0, or at any sequence from a Kafka client. However, a
        // transactional producer may restart at 0 in each transaction without creating a new producer entry. Kafka and
        // transactional batches are therefore checked against the pairs that the connection has paid for.
        let is_transactional = BatchFlags::of(bytes).is_transactional();
        let pair = ProducerPair { producer: batch.producer, partition: batch.partition };
        let is_conditional = matches!(produce.intent, Intent::AppendAt(_));
        if (is_transactional || is_conditional || produce.dialect != Dialect::Native)
            && !paid_pairs.has_paid_for(pair)
        {
            self.new_pairs.push(pair);
        }

        // A fence may create a producer entry whatever its sequence. On the other hand, a conditional writer starts a
        // new epoch after each refusal, in the entry that it already has.
        let is_first = match produce.intent {
            Intent::Fence { .. } => true,
            Intent::AppendAt(_) => false,
            Intent::Append | Intent::Query => batch.sequence == 0 && !is_transactional,
        };
        if is_first || !self.new_pairs.is_empty() { self.and(Rate::ProducerIds, 1) } else { self }
    }

    /// Adds the producer entries that the connection has not paid for. Sequence numbers are irrelevant here, because a
    /// lane ignores sequence numbers in an atomic write.
    fn with_pairs_of_write(mut self, paid_pairs: &PaidPairs, write: &Write) -> Self {
        let is_atomic = matches!(write.admission, Admission::Atomic(_));
        let outcome = (is_atomic && write.batches.is_empty()).then_some(OUTCOME_ONLY);
        let partitions = write.batches.iter().map(|batch| batch.partition).chain(outcome);
        let pairs =
            partitions.map(|partition| ProducerPair { producer: write.producer.id, partition });

        self.new_pairs = pairs.filter(|pair| !paid_pairs.has_paid_for(*pair)).collect();
        self.new_pairs.sort_unstable();
        self.new_pairs.dedup();
        match self.new_pairs.len() {
            0 => self,
            count => self.and(Rate::ProducerIds, count as u64),
        }
    }

    /// The demand of a Kafka request with this API key. A Produce request has no demand, because each of its batches
    /// has a separate one.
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

    /// Returns the needed rate whose debt is paid off last, together with the time at which that happens. Returns
    /// `None` if the request may run now.
    #[inline]
    pub(super) fn debt(&self, balance: &Balance<'_>, now: Monotonic) -> Option<(Rate, Monotonic)> {
        let needed = Rate::ALL.into_iter().filter(|rate| self.units[*rate as usize].is_some());
        let debts = needed.map(|rate| (rate, balance.paid_at(rate)));
        debts.filter(|(_, paid_at)| *paid_at > now).max_by_key(|(_, paid_at)| *paid_at)
    }
}

/// Limits a fetch to one burst. Otherwise one large reply would cause a debt that stalls the client for a long time.
pub(super) fn limit_fetch(balance: &Balance<'_>, request: &mut Request) {
    if let (Request::Fetch(fetch, _), Some(limit)) = (request, balance.limit(Rate::BytesOut)) {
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

/// The work for a reply with records. A fetch or a queue does this work outside its connection's turns, or on another
/// shard.
pub(super) fn read_work(reply: &Reply, record_bytes: u64) -> u64 {
    let partition_count = match reply {
        Reply::Fetched { partitions, .. } => partitions.len() as u64,
        _ => 0,
    };
    partition_count * cost::PARTITION + cost::copy(record_bytes)
}

fn job_bytes(job: &QueueRecord) -> u64 {
    let len = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
    let headers = job.headers.iter().map(|header| header.name.len() + len(&header.value));
    (len(&job.key) + len(&job.value) + headers.sum::<usize>()) as u64
}
