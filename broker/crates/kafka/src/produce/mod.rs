//! Handles one connection's Produce requests. Each batch becomes a native produce request as soon as it has arrived.
//! Several requests can be in flight, and their responses are sent in request order.
//!
//! ```text
//! begin ─▶ read ─┬─▶ Batch ─▶ (dispatch) ─▶ pass_batch      on_result ─▶ take_finished
//!           ▲    └─▶ Consumed ─┐                 │
//!           └──────────────────┴─────────────────┘
//! ```

mod response;
mod stream;
mod unconfirmed;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use corelog_api::refusal::{KEY_REQUIRED, OVERLOADED};
use corelog_api::{Denial, Dialect, Refusal, Reply};
use corelog_base::limits::BODY_BYTES_HARD;
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::topic::{TimestampType, Topic};
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BATCH_FORMAT, BATCH_HEADER_BYTES, BatchHeader, Compression};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::produce::Produce;
pub use response::Finished;
use response::{BatchRefusal, OpenProduce};
use stream::{Item, Parsed, Stream, TopicName};
use unconfirmed::{NamedPartition, Unconfirmed};

use crate::codec::DecodeError;
use crate::{KafkaError, Surroundings, ids};

/// A Kafka batch begins with the base offset, length, leader epoch and magic byte. The log writes these fields itself.
const PREFIX_BYTES: usize = 17;
/// The position just after the length field in a batch's prefix. The length counts the bytes that follow this position.
const LENGTH_END: usize = 12;
/// Bounds the work of one read. It is enough for the items between the batches of two topics.
const ITEMS_PER_READ: usize = 4;
/// The first version that may carry batches compressed with zstd.
const ZSTD_FROM: i16 = 7;
/// The first version in which a batch implicitly adds its partition to the transaction (KIP-890).
const JOINS_FROM: i16 = 12;

/// The error for a batch whose predecessor is missing, but may still come. Every client retries on this error and
/// assumes that the batch was not stored.
const PREDECESSOR_MISSING: BatchRefusal = BatchRefusal::new(
    KafkaError::NOT_ENOUGH_REPLICAS,
    "an earlier batch of this producer has not been stored here: send both again; nothing was appended",
);

#[derive(Debug, Default)]
pub struct Produces {
    /// The requests that have no response yet, oldest first. The last one may still be arriving.
    open: VecDeque<OpenProduce>,
    /// Number of the oldest open request. It wraps around.
    first_number: u32,
    arriving: Option<Arriving>,
    unconfirmed: Unconfirmed,
    /// Number of batches that have started to arrive and have no result yet.
    open_batch_count: usize,
    open_batch_bytes: usize,
    /// The total heap bytes of the requests in `open`.
    held_bytes: usize,
    /// The authorization failure that caused a [`ProduceStep::Denied`], kept until [`Produces::take_denial`] is called.
    denial: Option<Box<Denial>>,
}

#[derive(Debug)]
struct Arriving {
    stream: Stream,
    /// The topic of the partitions that come next.
    topic: Result<Arc<Topic>, KafkaError>,
    /// Whether another node may have led that topic's partitions.
    may_change_leader: bool,
    /// The most recently started partition.
    partition: NamedPartition,
    /// The error for the current partition's batch, if the batch has already been rejected. In that case only the batch
    /// header is read, to identify the producer.
    refused_with: Option<KafkaError>,
}

struct CurrentBatch {
    /// The request number in the high half, and the batch's number within that request in the low half.
    number: u64,
    partition: PartitionId,
    /// The batch header, or `None` if it is invalid.
    header: Option<BatchHeader>,
    may_lack_predecessor: bool,
}

/// The next part of an incoming request.
#[derive(Debug)]
pub enum ProduceStep {
    /// This many bytes were consumed. Some of them may not have arrived yet. The caller must discard those when they
    /// arrive.
    Consumed(usize),
    /// This many bytes name a topic that the client may not write to. The caller must call [`Produces::take_denial`].
    Denied(usize),
    /// The next part is incomplete, and needs a buffer of this size.
    Need(usize),
    /// A batch has arrived. The caller dispatches it, and then calls [`Produces::pass_batch`]. Until then, each read
    /// returns the same batch again.
    Batch(BatchToAppend),
}

#[derive(Debug)]
pub struct BatchToAppend {
    /// Identifies the batch to [`Produces::on_result`].
    pub number: u64,
    pub header: Produce,
    pub dialect: Dialect,
    /// Size of the items before the batch. They are consumed, even if the batch has to wait.
    pub item_bytes: usize,
    /// Position of the batch, excluding its prefix, in the bytes after those items.
    pub range: Range<usize>,
}

impl Produces {
    /// Starts a request whose length prefix has been consumed.
    pub fn begin(&mut self, request_bytes: usize) {
        let topic = Err(KafkaError::UNKNOWN_TOPIC_OR_PARTITION);
        self.arriving = Some(Arriving {
            stream: Stream::new(request_bytes),
            topic,
            may_change_leader: false,
            partition: NamedPartition::default(),
            refused_with: None,
        });
    }

    /// Takes the authorization failure found by the last read.
    pub fn take_denial(&mut self) -> Option<Box<Denial>> {
        self.denial.take()
    }

    /// Whether a request has been started but not fully read.
    pub fn is_arriving(&self) -> bool {
        self.arriving.is_some()
    }

    /// Whether a batch comes next in the request. If so, the next read either returns the batch or waits for its bytes.
    pub fn is_at_batch(&self) -> bool {
        self.arriving.as_ref().is_some_and(|arriving| arriving.stream.records_len().is_some())
    }

    /// Whether all requests have been responded to.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub fn open_request_count(&self) -> usize {
        self.open.len()
    }

    pub fn open_batch_count(&self) -> usize {
        self.open_batch_count
    }

    pub fn open_batch_bytes(&self) -> usize {
        self.open_batch_bytes
    }

    /// Estimated heap bytes, for the shard's memory budget.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes + self.unconfirmed.held_bytes()
    }

    /// Reads the next part of the incoming request from the start of `bytes`.
    ///
    /// # Errors
    /// If the request is malformed. Its earlier batches may already have been stored, as can happen with any broken
    /// connection.
    pub fn read(
        &mut self,
        bytes: &[u8],
        shard: &Surroundings<'_>,
    ) -> Result<ProduceStep, DecodeError> {
        let arriving = self.arriving.as_mut().expect("a request has begun");
        if let Some(len) = arriving.stream.records_len() {
            if let Some(error) = arriving.refused_with {
                return Ok(self.skip_refused_batch(bytes, len, error));
            }
            return Ok(match bytes.get(..len) {
                Some(batch) => self.read_batch(0, batch, shard),
                None => ProduceStep::Need(len),
            });
        }

        // The caller's checks cost more than an item, so they run once for a batch and the items before it.
        let mut used = 0;
        for _ in 0..ITEMS_PER_READ {
            match self.read_item(&bytes[used..], shard)? {
                ProduceStep::Consumed(bytes) => used += bytes,
                ProduceStep::Denied(bytes) => return Ok(ProduceStep::Denied(used + bytes)),
                step if used == 0 => return Ok(step),
                _ => break,
            }
            if !self.is_arriving() || self.is_at_batch() {
                break;
            }
        }

        let accepted = self.arriving.as_ref().filter(|arriving| arriving.refused_with.is_none());
        Ok(
            match accepted
                .and_then(|arriving| bytes.get(used..used + arriving.stream.records_len()?))
            {
                Some(batch) => self.read_batch(used, batch, shard),
                None => ProduceStep::Consumed(used),
            },
        )
    }

    /// Reads one item other than a batch.
    fn read_item(
        &mut self,
        bytes: &[u8],
        shard: &Surroundings<'_>,
    ) -> Result<ProduceStep, DecodeError> {
        let arriving = self.arriving.as_mut().expect("a request has begun");
        let (item, used) = match arriving.stream.parse(bytes)? {
            Parsed::Item(item, used) => (item, used),
            Parsed::Need(bytes) => return Ok(ProduceStep::Need(bytes)),
        };

        let mut dropped = 0;
        match item {
            Item::Head { header, acks, timeout_ms } => {
                let request = OpenProduce::new(&header, acks, timeout_ms, shard.identity.listener);
                self.held_bytes += request.held_bytes();
                self.open.push_back(request);
            }
            Item::Topic { name, partition_count } => {
                // Check the permission now, although `dispatch` checks each batch too. Otherwise an error returned
                // before `dispatch` would reveal that the topic exists.
                let may_write =
                    |name: &str| match shard.grants.require_write(shard.view.state(), name) {
                        Ok(()) => true,
                        Err(denial) => {
                            self.denial = Some(denial);
                            false
                        }
                    };
                let topic = match &name {
                    TopicName::Name(name) => {
                        ids::topic_by_name(shard.view, &String::from_utf8_lossy(name), may_write)
                    }
                    TopicName::Id(id) => {
                        let cluster = ids::kafka_cluster(
                            shard.identity.cluster,
                            shard.view.state().founding(),
                        );
                        ids::topic_by_uuid(shard.view, cluster, *id, may_write)
                    }
                };
                arriving.may_change_leader = shard.view.state().brokers().nth(1).is_some()
                    || topic.is_ok_and(|topic| !topic.other_lanes.is_empty());
                arriving.topic = topic.cloned();
                arriving.partition = NamedPartition::first_of(&name);
                self.extend_last(|request| request.add_topic(name, partition_count));
                if self.denial.is_some() {
                    return Ok(ProduceStep::Denied(used));
                }
            }
            Item::Partition { index, records_len } => {
                arriving.partition.index = index;
                if let Err(error) = self.begin_batch(index, records_len) {
                    self.extend_last(|request| request.add_refused(index, error));
                    self.arriving.as_mut().expect("a request has begun").refused_with = Some(error);
                }
            }
            Item::Nothing => {}
            Item::End { trailing_bytes } => {
                self.arriving = None;
                dropped = trailing_bytes;
            }
        }
        Ok(ProduceStep::Consumed(used + dropped))
    }

    /// Modifies the incoming request and accounts for its growth.
    fn extend_last(&mut self, change: impl FnOnce(&mut OpenProduce)) {
        let request = self.open.back_mut().expect("its head was read");
        let before = request.held_bytes();
        change(request);
        self.held_bytes += request.held_bytes() - before;
    }

    /// Decides, before a batch has arrived, whether to allocate a buffer for it.
    fn begin_batch(&mut self, index: i32, len: usize) -> Result<(), KafkaError> {
        let arriving = self.arriving.as_ref().expect("a request has begun");
        let topic = arriving.topic.as_ref().map_err(|error| *error)?;
        let partition = ids::partition(topic, index)?;
        if self.open.back().and_then(OpenProduce::durability).is_none() {
            return Err(KafkaError::INVALID_REQUIRED_ACKS);
        }
        if len < PREFIX_BYTES + BATCH_HEADER_BYTES {
            return Err(KafkaError::INVALID_RECORD);
        }
        if len > BODY_BYTES_HARD {
            return Err(KafkaError::MESSAGE_TOO_LARGE);
        }
        let reports_append_time = topic.timestamp_type() == TimestampType::LogAppendTime;
        self.extend_last(|request| request.add_part(index, partition, len, reports_append_time));
        self.open_batch_count += 1;
        self.open_batch_bytes += len;
        Ok(())
    }

    /// Discards a batch of `len` bytes that was rejected before it arrived. Its header is still read and recorded, so
    /// that the broker knows that the producer's later batches follow a rejected one.
    fn skip_refused_batch(&mut self, bytes: &[u8], len: usize, error: KafkaError) -> ProduceStep {
        let start_bytes = len.min(Self::BATCH_START_BYTES);
        let Some(start) = bytes.get(..start_bytes) else { return ProduceStep::Need(start_bytes) };
        let arriving = self.arriving.as_mut().expect("a request has begun");
        arriving.refused_with = None;
        if let Some(header) = header_of(start)
            && let Some(batch) = self.unconfirmed.on_received(
                arriving.partition,
                &header,
                arriving.may_change_leader,
            )
        {
            self.unconfirmed.on_refused(batch, error);
        }
        self.pass_batch();
        ProduceStep::Consumed(len)
    }

    fn read_batch(
        &mut self,
        item_bytes: usize,
        batch: &[u8],
        shard: &Surroundings<'_>,
    ) -> ProduceStep {
        let CurrentBatch { number, partition, header, may_lack_predecessor } =
            self.note_batch(batch);
        let request = self.open.back().expect("its head was read");
        let (version, timeout_ms) = (request.version(), request.timeout_ms());
        let durability = request.durability().expect("checked when the batch began");
        if let Err(refusal) = check_prefix(batch, header.as_ref(), version) {
            self.enter_result(number, Err(refusal), shard.view);
            self.pass_batch();
            return ProduceStep::Consumed(item_bytes + batch.len());
        }
        let check_compressed = shard.settings.check_compressed;
        ProduceStep::Batch(BatchToAppend {
            number,
            header: Produce { timeout_ms, ..Produce::new(partition, durability) },
            dialect: Dialect::Kafka {
                check_compressed,
                may_lack_predecessor,
                may_join: version >= JOINS_FROM,
            },
            item_bytes,
            range: PREFIX_BYTES..batch.len(),
        })
    }

    /// Records the producer of the current batch. `start` contains at least the batch's prefix and header.
    fn note_batch(&mut self, start: &[u8]) -> CurrentBatch {
        let request_number = self.first_number.wrapping_add(self.open.len() as u32 - 1);
        let (part_number, part) = self.open.back_mut().expect("its head was read").last_part();
        // The handler rejects an invalid header and gives the exact reason.
        let header = header_of(start);
        let &Arriving { partition: named, may_change_leader, .. } =
            self.arriving.as_ref().expect("a request has begun");

        // Record the batch only once. A batch that has to wait for its lane is read again, and the second read would
        // otherwise look like a retry by the producer.
        if part.sequenced.is_none() {
            part.sequenced = header
                .and_then(|header| self.unconfirmed.on_received(named, &header, may_change_leader));
        }
        let may_lack_predecessor = part.sequenced.is_some_and(|batch| batch.may_lack_predecessor);
        CurrentBatch {
            number: u64::from(request_number) << 32 | part_number as u64,
            partition: part.partition.id,
            header,
            may_lack_predecessor,
        }
    }

    /// Advances past the current batch.
    pub fn pass_batch(&mut self) {
        self.arriving.as_mut().expect("a request has begun").stream.pass_records();
    }

    /// Rejects the current batch because the shard has no buffer for it. `start` holds its first bytes. The caller
    /// discards the whole batch.
    pub fn refuse_batch(&mut self, start: &[u8], view: &View) {
        let CurrentBatch { number, .. } = self.note_batch(start);
        self.on_result(number, Err(OVERLOADED), view);
        self.pass_batch();
    }

    /// How many leading bytes of a batch [`Self::refuse_batch`] needs to identify the producer.
    pub const BATCH_START_BYTES: usize = PREFIX_BYTES + BATCH_HEADER_BYTES;

    /// Records the result of a batch.
    pub fn on_result(&mut self, number: u64, result: Result<Reply, Refusal>, view: &View) {
        let result = match result {
            Ok(Reply::KeysMissing(records)) => Err(BatchRefusal { records, ..KEY_REQUIRED.into() }),
            Err(gap @ Refusal { code: ErrorCode::OutOfOrder | ErrorCode::UnknownProducer, .. }) => {
                let batch = self.open[self.index_of(number)].part(number as u32 as usize).sequenced;
                let may_close = batch.is_some_and(|batch| self.unconfirmed.on_gap(batch));
                Err(if may_close { PREDECESSOR_MISSING } else { gap.into() })
            }
            result => result.map_err(BatchRefusal::from),
        };
        self.enter_result(number, result, view);
    }

    /// The index in `open` of the request that contains this batch.
    fn index_of(&self, number: u64) -> usize {
        ((number >> 32) as u32).wrapping_sub(self.first_number) as usize
    }

    fn enter_result(&mut self, number: u64, result: Result<Reply, BatchRefusal>, view: &View) {
        let error = result.as_ref().err().map(|refusal| refusal.error);
        let index = self.index_of(number);
        let request = &mut self.open[index];
        let held_before = request.held_bytes();
        let part = request.on_result(number as u32 as usize, result, view);
        self.held_bytes += request.held_bytes() - held_before;
        self.open_batch_count -= 1;
        self.open_batch_bytes -= part.bytes;
        match (part.sequenced, error) {
            (Some(batch), None) => self.unconfirmed.on_stored(batch),
            (Some(batch), Some(error)) => self.unconfirmed.on_refused(batch, error),
            (None, _) => {}
        }
    }

    /// Takes the oldest request if it has fully arrived and all its batches have a result. `throttle_ms` is the
    /// throttle time to report in its response.
    pub fn take_finished(&mut self, throttle_ms: i32) -> Option<Finished> {
        let is_last_arriving =
            self.arriving.as_ref().is_some_and(|arriving| arriving.stream.has_read_head());
        let arrived = self.open.len() - usize::from(is_last_arriving);
        let finished_count = self
            .open
            .iter()
            .take(arrived.min(2))
            .take_while(|request| request.has_all_results())
            .count();
        if finished_count == 2 && is_planted(Bug::KafkaAnswersOutOfOrder) {
            self.open.swap(0, 1);
        }
        let request = self.open.pop_front_if(|_| finished_count > 0)?;
        self.first_number = self.first_number.wrapping_add(1);
        self.held_bytes -= request.held_bytes();
        Some(request.finish(throttle_ms))
    }
}

/// Decodes a batch header. `start` holds the first bytes of the batch, including its prefix.
fn header_of(start: &[u8]) -> Option<BatchHeader> {
    BatchHeader::decode(start.get(PREFIX_BYTES..)?).ok()
}

/// Checks the rules specific to Kafka's batch framing. The batch contains at least a prefix and a header.
fn check_prefix(
    batch: &[u8],
    header: Option<&BatchHeader>,
    version: i16,
) -> Result<(), BatchRefusal> {
    let refuse = |error, message| Err(BatchRefusal::new(error, message));
    let length = i32::from_be_bytes([batch[8], batch[9], batch[10], batch[11]]);
    if batch[PREFIX_BYTES - 1] != BATCH_FORMAT {
        refuse(KafkaError::INVALID_RECORD, "only batches with the magic byte 2 are supported")
    } else if usize::try_from(length) != Ok(batch.len() - LENGTH_END) {
        refuse(KafkaError::INVALID_RECORD, "the records of a partition must be exactly one batch")
    } else if version < ZSTD_FROM
        && header.is_some_and(|header| header.compression == Compression::Zstd)
    {
        refuse(KafkaError::UNSUPPORTED_COMPRESSION_TYPE, "zstd needs version 7 of Produce")
    } else {
        Ok(())
    }
}
