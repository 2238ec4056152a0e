//! Commands for queue workers.

use crate::Error;
use crate::engine::worker::{QueueConfig, Worker, WorkerState};
use crate::engine::{ConsumerConfig, ConsumerId, Effects, Engine, Now};

impl<T> Engine<T> {
    /// Creates a queue worker. It sends nothing until it is used.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if a name or a setting is out of bounds.
    pub fn add_worker(&mut self, config: QueueConfig) -> Result<ConsumerId, Error> {
        if self.is_closed {
            return Err(Error::Closed);
        }
        let topic = self.context.topic(&config.topic)?;
        config.check()?;
        // The consumer only provides an id, which replies, timers and the driver use to find the worker.
        let id = self.consumers.create(ConsumerConfig::default());
        let worker_id = self.context.random.next_u64().max(1);
        self.workers.insert(id, WorkerState::new(config, topic, worker_id));
        Ok(id)
    }

    /// Acts on a worker, then sends everything that may be sent. Returns None if the worker has ended, or the engine is
    /// closed.
    pub fn worker<R>(
        &mut self,
        now: Now,
        id: ConsumerId,
        effects: &mut Effects<T>,
        act: impl FnOnce(&mut Worker<'_, T>) -> R,
    ) -> Option<R> {
        self.context.now = now.monotonic;
        let result = self.with_worker(id, effects, act);
        self.pump_all(effects);
        result
    }

    pub(crate) fn with_worker<R>(
        &mut self,
        id: ConsumerId,
        effects: &mut Effects<T>,
        act: impl FnOnce(&mut Worker<'_, T>) -> R,
    ) -> Option<R> {
        let mut worker =
            Worker { id, state: self.workers.get_mut(&id)?, cx: &mut self.context, effects };
        let result = act(&mut worker);
        worker.advance();
        if worker.state.has_ended() {
            self.workers.remove(&id);
            self.consumers.end(id);
        } else if worker.state.is_drain_overdue(worker.cx.now) {
            // Do not free the id. The application may still hold jobs of this worker, and their acks would otherwise go
            // to the next worker that gets the id.
            self.workers.remove(&id)?.close(id, effects);
        }
        Some(result)
    }

    pub(crate) fn close_workers(&mut self, effects: &mut Effects<T>) {
        for (id, state) in std::mem::take(&mut self.workers) {
            state.close(id, effects);
        }
    }
}
