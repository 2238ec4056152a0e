//! Everything that transactions need from their environment.

use std::fmt::Debug;
use std::time::Duration;

use crate::Error;
use crate::engine::{AdminReply, AdminRequest, Effects, Engine, Now, Receipt};

/// A handle to a running [`Engine`]. Its clones share that engine.
pub trait Driver: Clone + Debug {
    /// The engine's token for a record.
    type Token;
    /// The jobs that transactions accept.
    type Job: HeldJob;

    /// Reads both clocks.
    fn now(&self) -> Now;

    /// Returns 64 random bits. Producer ids are built from them, so two clients must not get the same values.
    fn random(&self) -> u64;

    /// Passes a request to [`Engine::request`], and returns its reply. The request is sent even if the future is
    /// dropped before its first poll.
    fn request(
        &self,
        request: AdminRequest,
        timeout: Duration,
    ) -> impl Future<Output = Result<AdminReply, Error>> + use<Self>;

    /// Calls the engine, and carries out the resulting effects. The closure must not use the driver.
    fn with_engine<R>(
        &self,
        call: impl FnOnce(&mut Engine<Self::Token>, Now, &mut Effects<Self::Token>) -> R,
    ) -> R;

    /// Whether both handles refer to the same engine.
    fn is_same(&self, other: &Self) -> bool;

    /// A planted bug that tests the simulator's checker. With this bug, a retry ignores that an earlier attempt may
    /// have taken effect. Only the simulator overrides this method, so an application's client cannot have the bug.
    #[doc(hidden)]
    fn is_retry_bug_planted(&self) -> bool {
        false
    }
}

/// A leased job of a queue. Dropping this value releases the job.
pub trait HeldJob: Debug {
    /// Names of the job's topic and queue.
    fn topic_and_queue(&self) -> (&str, &str);

    /// Partition, offset and lease.
    fn receipt(&self) -> Receipt;

    /// Discards the job without an ack, because the transaction decides the job's outcome.
    fn forget(self);
}
