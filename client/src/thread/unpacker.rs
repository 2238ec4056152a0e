//! Decompresses a consumer's batches on the consumer's own thread, outside the client's lock, so that producers never
//! wait for decompression.

use std::sync::{Mutex, PoisonError};

use corelog_protocol::compression::Codec;

use super::core::{Core, Shared};
use crate::engine::{ConsumerId, Unpacked, Unpacking};

#[derive(Debug)]
pub(super) struct Unpacker {
    consumer: ConsumerId,
    /// The mutex is never contended. It only exists to keep the consumer `Sync`.
    codec: Mutex<Codec>,
}

impl Unpacker {
    pub(super) fn new(core: &mut Core, consumer: ConsumerId) -> Self {
        *core.engine.unpacking(consumer) = Unpacking::Idle;
        Self { consumer, codec: Mutex::default() }
    }

    /// Decompresses the batch that the engine is waiting for, if there is one. Called when the engine had nothing to
    /// return to the consumer. Returns true if the engine may have a batch now.
    pub(super) fn unpack_next(&self, shared: &Shared) -> bool {
        let wanted = shared.lock().engine.unpacking(self.consumer).take_wanted();
        let Some(packed) = wanted else { return false };

        let unpacked =
            Unpacked::new(packed, &mut self.codec.lock().unwrap_or_else(PoisonError::into_inner));
        shared.lock().engine.unpacking(self.consumer).on_unpacked(unpacked);
        true
    }
}
