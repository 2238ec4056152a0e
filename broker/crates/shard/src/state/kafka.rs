//! Passes Kafka requests to `dispatch`: both producers' batches and the calls made by the exchanges in `connections/src/kafka/`.

use corelog_api::{Caller, Request};
use corelog_connections::{Flow, KafkaBatch, Unparsed};
use corelog_step::Cx;
use corelog_step::work::cost;

use super::ShardState;

impl ShardState {
    /// Handles a Kafka client's bytes, and stops at the first request that has to wait or is incomplete. Returns the
    /// number of bytes consumed.
    #[inline(never)]
    pub(super) fn handle_kafka_bytes(&mut self, cx: &mut Cx<'_>, mut unparsed: Unparsed) -> usize {
        while let Some(KafkaBatch { caller, request, bytes }) =
            self.intake.kafka_reader(&mut self.connections).next_batch(cx, &mut unparsed)
        {
            let flow = match unparsed.is_metered() {
                true => self.dispatch_metered(cx, caller, request),
                false => self.dispatch_kafka(cx, caller, request),
            };
            if self.waits(&mut unparsed, flow) {
                break;
            }
            self.intake.kafka_reader(&mut self.connections).consume_batch(&mut unparsed, bytes);
        }
        self.receiver().end_parse(cx, unparsed)
    }

    /// Polls exchanges, and dispatches their calls.
    #[inline(never)]
    pub(super) fn run_exchanges(&mut self, cx: &mut Cx<'_>) {
        while let Some((turn, conn)) = self.connections.exchange_runner().begin_turn(cx) {
            let work_before = cx.work.total();
            if self.connections.exchange_runner().poll(cx, conn).is_some() {
                while let Some((caller, request)) =
                    self.connections.exchange_runner().take_call(conn)
                {
                    cx.work.add(cost::REQUEST);
                    self.dispatch_kafka(cx, caller, request);
                }
            }
            self.connections.metering().charge_work(cx, conn, work_before);
            self.connections.exchange_runner().end_turn(cx, turn);
        }
    }

    /// Sends the responses of the exchanges that received their results in this step. Further calls wait for the next
    /// turn, because the handlers have already finished this step.
    #[inline(never)]
    pub(super) fn answer_exchanges(&mut self, cx: &mut Cx<'_>) {
        let mut with_calls = Vec::new();
        while let Some((turn, conn)) = self.connections.exchange_runner().begin_turn(cx) {
            let work_before = cx.work.total();
            with_calls.extend(self.connections.exchange_runner().poll(cx, conn));
            self.connections.metering().charge_work(cx, conn, work_before);
            self.connections.exchange_runner().end_turn(cx, turn);
        }
        for conn in with_calls {
            self.connections.exchange_runner().make_runnable(conn);
        }
    }

    /// Wraps the inlined `dispatch`, so that all Kafka callers share one copy of its code.
    #[inline(never)]
    fn dispatch_kafka(&mut self, cx: &mut Cx<'_>, caller: Caller, request: Request) -> Flow {
        self.dispatch(cx, caller, request)
    }
}
