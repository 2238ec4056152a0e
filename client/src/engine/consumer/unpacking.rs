//! Lets a driver decompress batches between engine steps, so that it does not have to hold its lock while doing so.
//!
//! The compressed batch stays in its assignment's buffer, and the driver works on a clone. A seek, pause or rebalance
//! in between therefore needs no special handling: the result simply matches no batch, and is dropped.

use corelog_protocol::compression::Codec;

use super::accept::FetchedBatch;
use crate::Error;

/// Where the batches of one consumer are decompressed.
#[derive(Debug, Default)]
pub(crate) enum Unpacking {
    /// Batches are decompressed within the step that takes them.
    #[default]
    InStep,
    /// The driver decompresses the batches, and no batch is currently waiting to be decompressed.
    Idle,
    Wanted(FetchedBatch),
    Done(Box<Unpacked>),
}

/// A compressed batch, and the result of its decompression.
#[derive(Debug)]
pub(crate) struct Unpacked {
    packed: FetchedBatch,
    plain: Result<FetchedBatch, Error>,
}

impl Unpacked {
    /// Decompresses the batch, which may take milliseconds.
    pub(crate) fn new(packed: FetchedBatch, codec: &mut Codec) -> Self {
        Self { plain: packed.clone().unpack(codec), packed }
    }
}

impl Unpacking {
    /// Returns the uncompressed form of a batch, or None if the driver has to decompress it first.
    pub(crate) fn plain(
        &mut self,
        batch: &FetchedBatch,
        codec: &mut Codec,
    ) -> Option<Result<FetchedBatch, Error>> {
        if !batch.is_packed() || matches!(self, Self::InStep) {
            return Some(batch.clone().unpack(codec));
        }
        if let Self::Done(done) = std::mem::replace(self, Self::Idle)
            && done.packed.is_copy_of(batch)
        {
            return Some(done.plain);
        }
        *self = Self::Wanted(batch.clone());
        None
    }

    /// Takes the batch that the consumer waits for.
    pub(crate) fn take_wanted(&mut self) -> Option<FetchedBatch> {
        let Self::Wanted(batch) = self else { return None };
        let batch = batch.clone();
        *self = Self::Idle;
        Some(batch)
    }

    pub(crate) fn on_unpacked(&mut self, unpacked: Unpacked) {
        *self = Self::Done(Box::new(unpacked));
    }
}
