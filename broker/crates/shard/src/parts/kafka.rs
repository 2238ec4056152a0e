//! Passes Kafka's requests to `dispatch`: the batches of producers, and the calls of the exchanges in `wire/kafka.rs`.

use corelog_api::{Caller, Request};

use super::Parts;
use crate::Cx;
use crate::wire::{Flow, KafkaBatch, Unparsed};

/// Upper limit of the polls in one `run_exchanges`, with which `finish_step` begins.
const POLLS_PER_STEP: usize = 64;

impl Parts {
    /// Handles the bytes of a Kafka client until a request has to wait or is incomplete. Returns the number consumed.
    #[inline(never)]
    pub(super) fn handle_kafka_bytes(&mut self, cx: &mut Cx<'_>, mut unparsed: Unparsed) -> usize {
        while let Some(KafkaBatch { caller, request, bytes }) =
            self.connections.next_kafka_batch(cx, &mut unparsed)
        {
            let inflated_before = self.inspector.inflated_bytes();
            let flow = match unparsed.is_metered() {
                true => self.dispatch_metered(cx, caller, request),
                false => self.dispatch_kafka(cx, caller, request),
            };
            if self.waits(&mut unparsed, flow) {
                break;
            }
            let inflated = self.inspector.inflated_bytes() - inflated_before;
            self.connections.consume_kafka_batch(&mut unparsed, bytes, inflated);
        }
        let conn = unparsed.conn();
        let used = self.connections.end_parse(cx, unparsed);
        self.connections.limit_large_holders(cx, conn);
        used
    }

    /// Polls exchanges, and dispatches their calls.
    #[inline(never)]
    pub(super) fn run_exchanges(&mut self, cx: &mut Cx<'_>) {
        for _ in 0..POLLS_PER_STEP {
            if self.connections.runnable_exchange_count() == 0 {
                break;
            }
            let Some(conn) = self.connections.poll_exchange(cx) else { continue };
            while let Some((caller, request)) = self.connections.take_call(conn) {
                self.dispatch_kafka(cx, caller, request);
            }
        }
    }

    /// Sends the responses of the exchanges that have got their results in this step. Further calls wait for the next
    /// turn, since the handlers have finished this step.
    #[inline(never)]
    pub(super) fn answer_exchanges(&mut self, cx: &mut Cx<'_>) {
        for _ in 0..self.connections.runnable_exchange_count() {
            if let Some(conn) = self.connections.poll_exchange(cx) {
                self.connections.make_runnable(conn);
            }
        }
    }

    /// One copy of the inlined `dispatch` for both callers above.
    #[inline(never)]
    fn dispatch_kafka(&mut self, cx: &mut Cx<'_>, caller: Caller, request: Request) -> Flow {
        self.dispatch(cx, caller, request)
    }
}
