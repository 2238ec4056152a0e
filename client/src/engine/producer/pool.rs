//! Reuse of batch builders, buffers and token vectors, which saves allocations per batch.

use std::sync::Arc;

use corelog_protocol::batch::{BatchBuilder, set_producer};
use corelog_protocol::produce::Produce;

use super::batch::Body;
use super::record_deadlines::RecordDeadlines;
use super::sequencer::ProducerSequence;

/// Maximum size of each pool.
const POOL_MAX: usize = 256;

/// Buffers that grew beyond this for one large record are not pooled.
const POOL_BYTES_MAX: usize = 1 << 20;

/// Bounds on the configured batch size. The minimum is the size of a small frame, and the maximum is the protocol's
/// largest frame minus some headroom.
const BATCH_BYTES_MIN: usize = 4 << 10;
const BATCH_BYTES_MAX: usize = crate::engine::cluster::context::FRAME_BYTES_HARD - 4096;

/// Maximum records per batch. 65,536 records of the smallest size take up 384 KiB. A higher limit would only make more
/// records fail together.
pub(crate) const RECORDS_PER_BATCH: u32 = 1 << 16;

#[derive(Debug)]
pub(crate) struct BatchPool<T> {
    batch_bytes_max: usize,
    /// The builders are boxed, because they move between the pool and batches.
    #[allow(clippy::vec_box)]
    builders: Vec<Box<Builder>>,
    buffers: Vec<Arc<Vec<u8>>>,
    tokens: Vec<Vec<T>>,
    deadlines: Vec<RecordDeadlines>,
}

/// A batch builder, and the maximum size of its batch in bytes.
#[derive(Debug)]
pub(crate) struct Builder {
    pub batch: BatchBuilder,
    bytes_max: usize,
}

impl Builder {
    pub(crate) fn new(bytes_max: usize, records_max: u32) -> Box<Self> {
        Box::new(Self { batch: BatchBuilder::new(bytes_max, records_max), bytes_max })
    }

    /// Whether another record of at most `bytes` fits.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.batch.len_bytes() + bytes <= self.bytes_max
            && self.batch.record_count() < RECORDS_PER_BATCH
    }
}

impl<T> BatchPool<T> {
    pub(crate) fn new(batch_bytes_max: usize) -> Self {
        Self {
            batch_bytes_max: batch_bytes_max.clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX),
            builders: Vec::new(),
            buffers: Vec::new(),
            tokens: Vec::new(),
            deadlines: Vec::new(),
        }
    }

    /// Limits the batch size to the maximum frame that a broker has announced.
    pub(crate) fn limit_batches(&mut self, frame_bytes_max: usize) {
        let most = frame_bytes_max.saturating_sub(Produce::CONTROL_BYTES).max(BATCH_BYTES_MIN);
        if most < self.batch_bytes_max {
            self.batch_bytes_max = most;
            self.builders.clear();
        }
    }

    /// An empty builder for a batch of the current maximum size.
    pub(crate) fn builder(&mut self) -> Box<Builder> {
        let bytes_max = self.batch_bytes_max;
        self.builders.pop().unwrap_or_else(|| Builder::new(bytes_max, RECORDS_PER_BATCH))
    }

    /// Takes back an empty builder.
    pub(crate) fn return_builder(&mut self, builder: Box<Builder>) {
        if self.builders.len() < POOL_MAX && builder.bytes_max == self.batch_bytes_max {
            self.builders.push(builder);
        }
    }

    /// An empty vector for the tokens of a batch.
    pub(crate) fn tokens(&mut self) -> Vec<T> {
        self.tokens.pop().unwrap_or_default()
    }

    /// Takes back the token vector of a finished batch.
    pub(crate) fn return_tokens(&mut self, mut tokens: Vec<T>) {
        tokens.clear();
        if self.tokens.len() < POOL_MAX && tokens.capacity() > 0 {
            self.tokens.push(tokens);
        }
    }

    /// An empty list for the deadlines of a batch.
    pub(crate) fn deadlines(&mut self) -> RecordDeadlines {
        self.deadlines.pop().unwrap_or_default()
    }

    pub(crate) fn return_deadlines(&mut self, mut deadlines: RecordDeadlines) {
        deadlines.clear();
        if self.deadlines.len() < POOL_MAX {
            self.deadlines.push(deadlines);
        }
    }

    /// Returns the bytes of a batch. An open batch is finished and compressed with `pack`, and its builder returns to
    /// the pool. If `sequence` is given, it is written into the batch as the producer sequence.
    pub(crate) fn build(
        &mut self,
        body: &mut Body,
        sequence: Option<ProducerSequence>,
        pack: impl FnOnce(&mut Vec<u8>),
    ) -> Arc<Vec<u8>> {
        match body {
            Body::Built(bytes) => {
                if let Some(ProducerSequence { producer, epoch, sequence }) = sequence {
                    // The driver may still be sending the bytes with their previous sequence. In that case `make_mut`
                    // copies the bytes.
                    set_producer(Arc::<Vec<u8>>::make_mut(bytes), producer, epoch, sequence);
                }
                Arc::clone(bytes)
            }
            Body::Open(builder) => {
                if let Some(ProducerSequence { producer, epoch, sequence }) = sequence {
                    builder.batch.set_producer(producer, epoch, sequence);
                }
                let mut shared = self.buffers.pop().unwrap_or_default();
                if Arc::get_mut(&mut shared).is_none() {
                    // The driver is still sending this buffer.
                    shared = Arc::default();
                }
                if let Some(buffer) = Arc::get_mut(&mut shared) {
                    *buffer = builder.batch.take(std::mem::take(buffer));
                    pack(buffer);
                }
                if let Body::Open(builder) =
                    std::mem::replace(body, Body::Built(Arc::clone(&shared)))
                {
                    self.return_builder(builder);
                }
                shared
            }
        }
    }

    /// Takes back the builder or buffer of a finished batch.
    pub(crate) fn return_body(&mut self, body: Body) {
        match body {
            Body::Built(bytes) => {
                if self.buffers.len() < POOL_MAX && bytes.capacity() <= POOL_BYTES_MAX {
                    self.buffers.push(bytes);
                }
            }
            Body::Open(mut builder) => {
                builder.batch.clear();
                self.return_builder(builder);
            }
        }
    }
}
