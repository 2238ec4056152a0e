//! The link lifecycle: handshake, sending, loss and reconnect. [`Engine::on_frame`] is the only place that matches a
//! reply to its request.

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::message::Hello;
use corelog_protocol::preamble::Preamble;
use corelog_protocol::produce::ProduceAck;

use super::silence::PING;
use crate::engine::cluster::addresses::Route;
use crate::engine::cluster::brokers::BOOTSTRAP;
use crate::engine::cluster::connections::{OPEN_NANOS_MAX, ShardConnection};
use crate::engine::connection::link::{Frame, HELLO_REPLY_BYTES_MAX, LinkState, UNANSWERED};
use crate::engine::connection::request_table::{ControlRequest, ProduceRequest, Request};
use crate::engine::connection::watches::Watches;
use crate::engine::connection::wire::{
    ProtocolViolation, {self},
};
use crate::engine::producer::outcomes::Acked;
use crate::engine::{Effect, Effects, Engine, LinkId, Outgoing, Session};
use crate::{Error, Refusal};

impl<T> Engine<T> {
    pub(crate) fn pump_all(&mut self, effects: &mut Effects<T>) {
        self.advance_members(effects);
        let mut connection = 0;
        // Check the length on each iteration, because `pump` may add connections.
        while connection < self.context.connections.len() {
            self.pump(connection, effects);
            connection += 1;
        }
    }

    /// Sends everything that may be sent on a connection. Opens a link if there is none and something is waiting to be
    /// sent.
    pub(crate) fn pump(&mut self, connection: usize, effects: &mut Effects<T>) {
        if self.is_closed {
            return;
        }
        if self.context.connections[connection].is_open() {
            self.send_control_requests(connection, effects);
            self.producer.send_batches(&mut self.context, connection, effects);
            self.consumers.send_fetches(&mut self.context, connection, effects);
            self.consumers.send_watches(&mut self.context, connection, effects);
        } else {
            self.context.connect(connection, effects);
        }
        self.context.watch_link(connection, effects);
        if self.context.config.reports_connections {
            self.context.report_state(connection, effects);
        }
    }

    fn send_control_requests(&mut self, connection: usize, effects: &mut Effects<T>) {
        let Self { context: cx, consumers, .. } = self;
        while let Some(request) = cx.next_control_request(connection, effects) {
            let answer_by = cx.now.after(cx.config.request_nanos_max);
            let pending = if let ControlRequest::Admin(id) = request {
                cx.requests.get_mut(id)
            } else {
                None
            };
            let long_wait = pending
                .and_then(|pending| pending.request.long_wait_nanos(cx.config.suspect_nanos));
            let Some(link) = cx.connections[connection].open_link() else { return };
            let sent = Request::Control(request.clone());
            let correlation = match long_wait {
                Some(nanos) => link.requests.begin_long_wait(sent, answer_by.after(nanos)),
                None => link.begin(sent, answer_by),
            };
            let mut bytes = Vec::new();
            let is_needed = match request {
                ControlRequest::Describe(topic) => {
                    wire::describe(correlation, &cx.topics[topic].name, &mut bytes);
                    true
                }
                ControlRequest::ResolveOffset(id, generation) => consumers.encode_offset_query(
                    &cx.topics,
                    correlation,
                    id,
                    generation,
                    &mut bytes,
                ),
                ControlRequest::Admin(id) => cx.encode_request(correlation, id, &mut bytes),
            };
            if is_needed {
                cx.send_frames(connection, correlation, bytes, effects);
            } else if let Some(link) = cx.connections[connection].open_link() {
                link.requests.finish(correlation);
            }
        }
    }

    pub(crate) fn on_connected(&mut self, id: LinkId, effects: &mut Effects<T>) {
        let cx = &mut self.context;
        let Some(connection) =
            cx.connections.find_link(id).or_else(|| cx.connections.find_second(id))
        else {
            return;
        };
        let at = &mut cx.connections[connection];
        let ShardConnection { shard, incarnation, .. } = *at;
        // If this hello is for the first link itself, that link has no id from the broker yet.
        let replaces = at.link.as_ref().map_or(0, |first| first.liveness.name);
        let Some(link) = at.link_by_id(id).filter(|it| it.state == LinkState::Connecting) else {
            return;
        };
        let (login, credentials) = match cx.authenticator.begin(cx.now) {
            Ok(begun) => begun,
            Err(cause) => return self.abandon_login(connection, id, &cause, effects),
        };
        // Extend the handshake deadline for a login, because a login takes extra round trips, and a broker delays
        // logins from an address with recent failures. Keep the short deadline if a new client still has other
        // bootstrap addresses to try, so that a hung broker does not delay the client.
        let has_alternative =
            !cx.cluster.is_known() && cx.addresses.has_untried_beside(link.address);
        if !credentials.is_empty() && !has_alternative {
            link.handshake_deadline = cx.now.after(OPEN_NANOS_MAX.min(cx.config.request_nanos_max));
        }
        let hello = Hello {
            cluster: cx.cluster.id,
            founding: cx.cluster.founding,
            incarnation,
            replaces,
            mechanism: login.mechanism().into(),
            credentials,
            on_behalf_of: cx.config.on_behalf_of,
            ..Hello::new(&cx.config.client_name)
        };
        link.login = login;
        link.state = LinkState::AwaitingHello;
        let correlation = link.begin(Request::Hello, cx.now.after(cx.config.request_nanos_max));
        let mut bytes = Preamble { shard }.encode().to_vec();
        hello.encode(correlation, &mut bytes);
        link.order(correlation, bytes.len());
        cx.counters.bytes_sent += bytes.len() as u64;
        effects.push(Effect::Send { link: id, bytes: Outgoing::frames(bytes) });
    }

    pub(crate) fn on_sent(&mut self, id: LinkId, bytes: u64, effects: &mut Effects<T>) {
        let Self { context: cx, producer, .. } = self;
        let Some(connection) = cx.connections.find_link(id) else {
            let seconds = cx.connections.iter_mut().filter_map(|it| it.second.as_mut());
            return seconds.filter(|it| it.id == id).for_each(|it| it.on_sent(cx.now, bytes));
        };
        let Some(link) = cx.connections[connection].link.as_mut() else { return };
        link.on_sent(cx.now, bytes);
        while let Some(link) = cx.connections[connection].link.as_mut()
            && let Some(&batch) = link.unanswered.front()
            && batch.end <= link.sent
        {
            link.unanswered.pop_front();
            link.produce_bytes -= batch.bytes;
            producer.on_written(cx, batch.partition, batch.batch, effects);
        }
    }

    pub(crate) fn on_received(&mut self, id: LinkId, mut bytes: &[u8], effects: &mut Effects<T>) {
        let Some(connection) = self.context.connections.find_link(id) else {
            return self.on_second_received(id, bytes, effects);
        };
        self.context.close_second(connection, effects);
        self.context.counters.bytes_received += bytes.len() as u64;
        let frame_bytes_max = self.context.config.frame_bytes_max as u32;
        let is_within_tls_record = bytes.is_empty();
        // Handling a reply can close this link, and the connection may then already have a new link.
        while let Some(link) = &mut self.context.connections[connection].link
            && link.id == id
        {
            link.liveness.on_received(self.context.now, link.ordered);
            let bytes_max = match link.state {
                LinkState::Open => frame_bytes_max,
                _ => HELLO_REPLY_BYTES_MAX,
            };
            let outcome = match link.next_frame(&mut bytes, bytes_max) {
                Ok(None) => {
                    if link.state == LinkState::Open
                        && (is_within_tls_record || link.is_within_frame())
                    {
                        link.on_contact(self.context.now);
                        link.on_progress(self.context.now);
                        self.context.counters.partial_reads += 1;
                    }
                    return;
                }
                Ok(Some(frame)) => self.on_frame(connection, frame, effects),
                Err(error) => {
                    tracing::debug!(%error, "invalid frame");
                    Err("invalid frame")
                }
            };
            if let Err(wrong) = outcome {
                tracing::warn!(wrong, "closing the connection: the broker violated the protocol");
                self.context.counters.protocol_errors += 1;
                self.context.note_link_failure(connection, wrong);
                self.close_link(connection, effects);
                return;
            }
        }
    }

    /// Handles a frame: finds its request, and dispatches the reply.
    fn on_frame(
        &mut self,
        connection: usize,
        frame: Frame<'_>,
        effects: &mut Effects<T>,
    ) -> Result<(), ProtocolViolation> {
        let header = *frame.header();
        let control = header.control(frame.bytes()).map_err(|_| "corrupt control part")?;
        let at = &mut self.context.connections[connection];
        let link = at.link.as_mut().ok_or("no connection")?;
        if header.correlation == PING && std::mem::take(&mut link.liveness.awaits_pong) {
            return Ok(());
        }
        link.on_contact(self.context.now);
        if header.correlation & UNANSWERED != 0 {
            if header.kind != FrameKind::Error || link.state != LinkState::Open {
                return Err("answer to a batch of level none");
            }
            wire::refusal(control)?;
            self.context.counters.records_refused_unanswered += 1;
            return Ok(());
        }
        let requests = &mut link.requests;
        let in_flight = requests.get(header.correlation).ok_or("answer without a request")?;
        if in_flight.end > link.sent {
            // Drivers always report `Sent` before they report the reply. The `Sent` events so far do not cover the
            // whole request, so the broker cannot have received the request.
            return Err("answer before its request was sent");
        }
        let refusal = match header.kind {
            FrameKind::Error => Some(wire::refusal(control)?),
            _ => None,
        };
        // The request is removed here. Every path below must complete it, even if the reply is invalid.
        let in_flight = requests.finish(header.correlation).ok_or("answer without a request")?;
        match &in_flight.request {
            Request::Hello | Request::Reauthenticate => {}
            Request::Produce(request) => {
                link.produce_bytes -= request.bytes;
                // Count the reply as progress for the link's other requests too. Later batches may still be in the
                // socket buffer, where the client cannot see whether they are moving.
                link.on_progress(self.context.now);
            }
            Request::Fetch(_) => link.fetches -= 1,
            Request::Control(_) | Request::Watch | Request::Superseded => {}
        }
        let id = link.id;
        if !matches!(in_flight.request, Request::Hello) {
            at.failures = 0;
        }
        let Self { context: cx, producer, consumers, .. } = self;
        match (in_flight.request, refusal) {
            (Request::Hello, None) if header.kind == FrameKind::AuthChallenge => {
                if let Err(cause) = cx.answer_challenge(connection, id, control, effects) {
                    self.abandon_login(connection, id, &cause, effects);
                }
                Ok(())
            }
            (Request::Hello, None) => self.on_hello(connection, &header, control, effects),
            (Request::Hello, Some(refusal)) => {
                self.on_rejected(connection, refusal, effects);
                Ok(())
            }
            (Request::Reauthenticate, refusal) => {
                cx.on_token_judged(connection, refusal, (header.kind, control))
            }
            (Request::Produce(request), Some(refusal)) => {
                producer.on_refused(cx, &request, refusal, effects);
                Ok(())
            }
            (Request::Produce(request), None) => {
                self.on_produce_reply(connection, &request, &header, control, effects)
            }
            (Request::Fetch(fetch), Some(refusal)) => {
                consumers.on_fetch_refused(cx, &fetch, &refusal, effects);
                Ok(())
            }
            (Request::Fetch(fetch), None) => {
                consumers.on_fetch_reply(cx, connection, &fetch, frame, effects)
            }
            (Request::Control(request), refusal) => {
                self.on_control_reply(connection, request, refusal, (header.kind, control), effects)
            }
            (Request::Watch, _) => consumers.on_watch_answer(cx, connection, header.kind, control),
            (Request::Superseded, _) => Ok(()),
        }
    }

    fn on_hello(
        &mut self,
        connection: usize,
        header: &FrameHeader,
        control: &[u8],
        effects: &mut Effects<T>,
    ) -> Result<(), ProtocolViolation> {
        let hello = wire::hello_reply(header.kind, control)?;
        let at = &mut self.context.connections[connection];
        if at.incarnation.is_some_and(|wanted| wanted != hello.incarnation)
            || self.context.cluster.id.is_some_and(|wanted| wanted != hello.cluster)
        {
            return Err("hello of another broker");
        }
        let link = at.link.as_mut().ok_or("no connection")?;
        if link.state != LinkState::AwaitingHello {
            return Err("second hello");
        }
        if let Err(cause) = link.login.finish(&hello, self.context.now) {
            let id = link.id;
            self.abandon_login(connection, id, &cause, effects);
            return Ok(());
        }
        link.state = LinkState::Open;
        link.session = Session { principal: hello.principal };
        link.cluster = Some(hello.cluster);
        link.peer_frame_bytes = hello.frame_bytes_max as usize;
        link.liveness.name = hello.connection;
        link.watches = Watches::new(hello.has_watches);
        let address = link.address;
        at.rejection = None;
        for other in
            self.context.connections.iter_mut().filter(|other| other.has_met_other_cluster())
        {
            other.rejection = None;
        }
        self.context.on_address_answered(connection, address);
        self.context.on_cluster_greeted(hello.cluster);
        self.producer.pool.limit_batches(hello.frame_bytes_max as usize);
        self.context.peer_frame_bytes =
            self.context.peer_frame_bytes.min(hello.frame_bytes_max as usize);
        tracing::debug!(shard = hello.shard.0, shards = hello.shards, "connected");
        Ok(())
    }

    /// Handles a refused hello. Possible reasons: another broker has this address now, the broker was removed from the
    /// cluster, the broker has too many connections, or there is no common protocol version. Another broker may know
    /// the new address. A refused login is final, since all brokers have the same users.
    fn on_rejected(&mut self, connection: usize, refusal: Refusal, effects: &mut Effects<T>) {
        let at = &mut self.context.connections[connection];
        if matches!(at.route, Route::Fallback(_)) && refusal.code == ErrorCode::WrongCluster {
            // This bootstrap address belongs to another broker.
            return self.close_link(connection, effects);
        }
        let (address, code, message) = (at.address, refusal.code, &refusal.message);
        tracing::debug!(?address, %code, %message, "the broker rejected the connection");
        let not_before = self.context.now.after(self.context.hint_nanos(&refusal));
        self.context.note_link_failure(connection, &refusal.message);
        if let Some(link) =
            self.context.connections[connection].link.as_ref().filter(|_| code.may_retry())
        {
            self.context.addresses.on_not_ready(link.address);
        }
        if matches!(code, ErrorCode::AuthFailed | ErrorCode::AuthRequired) {
            self.fail_connection(connection, Error::Refused(refusal), effects);
        } else {
            // If a listed broker now has a new disk or was removed, it is effectively dead, and other brokers will take
            // over its lanes. Do not record the refusal in that case, because the refusal's error code is fatal and
            // would make the application give up.
            let at = &mut self.context.connections[connection];
            let is_replaced = at.incarnation.is_some()
                && matches!(code, ErrorCode::WrongCluster | ErrorCode::BrokerRemoved);
            at.rejection = (!is_replaced).then_some(Error::Refused(refusal));
            self.close_link(connection, effects);
        }
        let at = &mut self.context.connections[connection];
        at.not_before = at.not_before.max(not_before);
    }

    fn on_produce_reply(
        &mut self,
        connection: usize,
        request: &ProduceRequest,
        header: &FrameHeader,
        control: &[u8],
        effects: &mut Effects<T>,
    ) -> Result<(), ProtocolViolation> {
        let Self { context: cx, producer, .. } = self;
        let (partition, batch) = (request.partition, request.batch);
        if header.kind != FrameKind::ProduceAck || header.payload_len != 0 {
            producer.on_invalid_ack(cx, partition, batch, effects);
            return Err("answer of the wrong kind");
        }
        match ProduceAck::decode(control) {
            Ok(ack) if producer.is_ack_valid(request, &ack) => {
                producer.on_ack(cx, partition, batch, Acked { ack: &ack, connection }, effects);
                Ok(())
            }
            _ => {
                producer.on_invalid_ack(cx, partition, batch, effects);
                Err("acknowledgment does not match its batch")
            }
        }
    }

    fn on_control_reply(
        &mut self,
        connection: usize,
        request: ControlRequest,
        refusal: Option<Refusal>,
        (kind, control): (FrameKind, &[u8]),
        effects: &mut Effects<T>,
    ) -> Result<(), ProtocolViolation> {
        let outcome = match request {
            ControlRequest::Describe(topic) => refusal
                .map_or_else(|| wire::describe_reply(kind, control).map(Ok), |it| Ok(Err(it)))
                .and_then(|answer| self.on_described(connection, topic, answer, effects)),
            ControlRequest::ResolveOffset(id, generation) => refusal
                .map_or_else(|| wire::offsets_reply(kind, control).map(Ok), |it| Ok(Err(it)))
                .map(|answer| {
                    let cx = &mut self.context;
                    self.consumers.on_offset_resolved(cx, id, generation, answer, effects);
                }),
            // A request that got an invalid reply has already completed with an error.
            ControlRequest::Admin(id) => {
                return match refusal {
                    Some(refusal) => {
                        self.on_request_refused(id, refusal, effects);
                        Ok(())
                    }
                    None => self.on_request_reply(connection, id, kind, control, effects),
                };
            }
        };
        if outcome.is_err() {
            // Requeue the request, so that it is sent again over the next link.
            self.context.connections[connection].control_requests.push_back(request);
        }
        outcome
    }

    pub(crate) fn on_closed(&mut self, id: LinkId, cause: &str, effects: &mut Effects<T>) {
        if let Some(connection) = self.context.connections.find_link(id) {
            self.context.note_link_failure(connection, cause);
            if self.context.connections[connection].second.is_some() {
                // The broker closes a replaced link, and the close may arrive before the broker's reply on the second
                // link.
                self.query_batches_in_flight(connection);
            }
            self.on_link_lost(connection, effects);
        } else if let Some(connection) = self.context.connections.find_second(id) {
            self.context.fail_second(connection, cause, effects);
        }
    }

    /// Closes the link of a connection, if there is one.
    pub(crate) fn close_link(&mut self, connection: usize, effects: &mut Effects<T>) {
        if let Some(link) = &self.context.connections[connection].link {
            effects.push(Effect::Close { link: link.id });
            self.on_link_lost(connection, effects);
        }
    }

    /// Handles a lost link. Requests that were sent in full have an unknown outcome, and the others are resent.
    fn on_link_lost(&mut self, connection: usize, effects: &mut Effects<T>) {
        let Self { context: cx, producer, consumers, .. } = self;
        let Some(mut link) = cx.connections[connection].link.take() else { return };
        cx.close_second(connection, effects);
        consumers.fall_back_from(cx, connection);
        let was_open = link.state == LinkState::Open;
        let broker = cx.on_disconnected(connection);
        if !was_open {
            cx.choose_next_address(connection, link.address);
        }
        if broker == cx.cluster.metadata_broker {
            cx.switch_metadata_broker();
        }
        consumers.end_watches(cx, &link.watches.take_all());
        let mut partitions: Vec<usize> = link.unanswered.iter().map(|it| it.partition).collect();
        for in_flight in link.requests.take_all() {
            let was_sent = in_flight.end <= link.sent;
            match in_flight.request {
                Request::Hello | Request::Reauthenticate | Request::Watch | Request::Superseded => {
                }
                Request::Produce(request) => partitions.push(request.partition),
                Request::Fetch(fetch) => consumers.on_fetch_lost(cx, &fetch),
                Request::Control(ControlRequest::Admin(id)) => {
                    cx.on_request_lost(id, was_sent, effects);
                }
                Request::Control(ControlRequest::ResolveOffset(id, generation))
                    if consumers.queried_position(id, generation).is_none() => {}
                Request::Control(request) => {
                    cx.connections[connection].control_requests.push_back(request);
                }
            }
        }
        cx.reroute_control_requests(connection);
        partitions.sort_unstable();
        partitions.dedup();
        for queue in producer.queues.iter_mut().filter(|queue| queue.connection == connection) {
            // Batches of level `none` on the lost link may be lost. Their durability level allows that.
            queue.unconfirmed = 0;
        }
        for partition in partitions {
            producer.on_link_lost(cx, partition, link.sent, effects);
            // The topic was deleted or denied while these batches were in flight. No scout covers such a topic, so they
            // would wait for a new leader forever.
            let topic = cx.topics.partitions[partition].topic;
            if !cx.topics[topic].is_known {
                cx.describe_topic(topic);
            }
        }
        if was_open || broker != BOOTSTRAP {
            // The broker may restart with a different number of shards, and its lanes may get new leaders.
            cx.send_scouts();
        }
    }

    /// Tries the next bootstrap address if no cluster is known yet and the broker at the current address has no usable
    /// metadata.
    pub(crate) fn try_next_address(&mut self, refusal: &Refusal, effects: &mut Effects<T>) {
        let cx = &mut self.context;
        let is_early = matches!(
            refusal.code,
            ErrorCode::Recovering
                | ErrorCode::StorageUnavailable
                | ErrorCode::NoQuorum
                | ErrorCode::Stopping
                | ErrorCode::BrokerRemoved
        ) && !cx.cluster.is_known();
        if !is_early || cx.addresses.bootstrap.len() < 2 {
            return;
        }
        let connection = cx.metadata_connection();
        if cx.connections[connection].link.is_some() {
            cx.addresses.skip();
            self.close_link(connection, effects);
        }
    }
}
