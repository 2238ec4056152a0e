//! Gives the transaction logic access to the client's engine, and to the host's clocks and random numbers.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::engine::transaction::{Driver, HeldJob};
use crate::engine::{AdminReply, AdminRequest, Effects, Engine, Monotonic, Now, Receipt, Wall};
use crate::thread::delivery::Token;
use crate::thread::{AsyncAdmin, Inner, Job};
use crate::{Error, seed};

/// A job that belongs to a transaction, and no longer to a runner.
#[derive(Debug)]
pub(in crate::thread) struct AcceptedJob(Job);

impl Driver for Arc<Inner> {
    type Token = Token;
    type Job = AcceptedJob;

    /// Reads the host's clocks directly, because asking the engine would take the client's lock for each record.
    fn now(&self) -> Now {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now {
            monotonic: Monotonic(self.started.elapsed().as_nanos() as u64),
            wall: Wall(since_epoch.as_millis() as i64),
        }
    }

    fn random(&self) -> u64 {
        seed::fresh()
    }

    fn request(
        &self,
        request: AdminRequest,
        timeout: Duration,
    ) -> impl Future<Output = Result<AdminReply, Error>> + use<> {
        AsyncAdmin::new(Arc::clone(self)).timeout(timeout).ask(request)
    }

    fn with_engine<R>(
        &self,
        call: impl FnOnce(&mut Engine<Token>, Now, &mut Effects<Token>) -> R,
    ) -> R {
        let mut step = self.shared.step();
        let core = &mut *step.core;
        let result = call(&mut core.engine, step.now, &mut core.effects);
        step.finish();
        result
    }

    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(self, other)
    }
}

impl AcceptedJob {
    pub fn new(mut job: Job) -> Self {
        job.take_from_runner();
        Self(job)
    }
}

impl HeldJob for AcceptedJob {
    fn topic_and_queue(&self) -> (&str, &str) {
        self.0.topic_and_queue()
    }

    fn receipt(&self) -> Receipt {
        self.0.receipt()
    }

    fn forget(self) {
        self.0.forget();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::TransactionError;
    use crate::{AsyncClient, Client, Record};

    /// The transaction logic is generic over its driver, so this concrete driver is needed to check that the logic's
    /// futures are `Send`.
    #[test]
    fn transactions_can_move_to_another_thread() {
        let builder = Client::builder().address("127.0.0.1:1");
        let client = builder.delivery_timeout(Duration::from_millis(20)).connect_lazy().unwrap();
        let client = AsyncClient { client };
        let work = async move {
            if let Ok(mut producer) = client.transactional("billing").await {
                producer.begin().commit().await?;
            }
            match client.atomic().send(&Record::to("orders")).commit().await {
                Err(TransactionError::Unknown(pending)) => pending.resolve().await,
                outcome => outcome,
            }
        };

        let outcome = std::thread::spawn(|| futures_lite::future::block_on(work)).join().unwrap();
        assert!(matches!(outcome, Err(TransactionError::Aborted(_))));
    }
}
