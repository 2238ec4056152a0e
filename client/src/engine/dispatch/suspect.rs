//! Failure detection. A broker that stays silent while a reply is outstanding is suspected of being dead or partitioned
//! from the cluster. The client then asks another broker for the current leaders. The connection is closed only when a
//! partition has a new leader, because the batches in flight can then be sent to that leader. `silence.rs` finds out
//! whether only the connection is dead.

use crate::engine::cluster::addresses::NO_ANSWER;
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::{Effects, Engine};

impl<T> Engine<T> {
    /// Marks silent connections as suspected, closes connections with an overdue reply, and renews sessions.
    pub(crate) fn check_links(&mut self, effects: &mut Effects<T>) {
        for connection in 0..self.context.connections.len() {
            self.suspect_if_silent(connection);
            if let Some(link) = &mut self.context.connections[connection].link
                && link.is_overdue(self.context.now, self.context.config.request_nanos_max)
            {
                tracing::debug!("closing the connection: an answer is overdue");
                self.context.note_link_failure(connection, NO_ANSWER);
                self.close_link(connection, effects);
            }
            self.context.check_silence(connection, effects);
            self.context.renew_token(connection, effects);
        }
    }

    /// Suspects a connection if it has been silent for too long. Requests that any broker can handle move to another
    /// broker, and the leaders of all lanes are looked up again.
    fn suspect_if_silent(&mut self, connection: usize) {
        let cx = &mut self.context;
        if cx.next_suspicion(&cx.connections[connection]).is_none_or(|at| at > cx.now) {
            return;
        }
        let (nanos, request_max) = (cx.config.suspect_nanos, cx.config.request_nanos_max);
        let broker = cx.connections[connection].broker;
        let Some(link) = &mut cx.connections[connection].link else { return };
        let is_first = !link.is_suspect();
        if !link.suspect_if_due(cx.now, nanos, request_max) {
            return;
        }
        tracing::debug!(%broker, "broker is silent: asking another one for the leaders");
        if cx.cluster.metadata_broker == broker {
            cx.switch_metadata_broker();
        }
        let requests = &cx.requests;
        let may_move = |request: &ControlRequest| match request {
            ControlRequest::Describe(_) => true,
            ControlRequest::ResolveOffset(..) => false,
            ControlRequest::Admin(id) => requests.may_ask_any_broker(*id),
        };
        let at = &mut cx.connections[connection];
        if let Some(link) = &mut at.link {
            at.control_requests.extend(link.take_control_requests(may_move));
            cx.reroute_control_requests(connection);
        }
        self.consumers.fall_back_from(cx, connection);
        if is_first {
            cx.send_scouts();
        }
    }
}
