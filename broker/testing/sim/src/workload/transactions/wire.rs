//! A client's connections to the Kafka port, with one request at a time.

use std::collections::BTreeMap;

use corelog_kafka::message::{Api, encode_request};

use super::MILLIS;
use crate::kafka::{KAFKA_PORT, take_message};
use crate::workload::kafka::StreamEvent;
use crate::world::Cx;

const TIMEOUT: u64 = 1_500 * MILLIS;

#[derive(Debug, Default)]
pub struct Wire {
    /// The stream to each broker.
    streams: BTreeMap<usize, usize>,
    /// The stream with the pending request, and the time at which that request times out.
    awaited: Option<(usize, u64)>,
    received: Vec<u8>,
    /// Requests that the network has held back: the delivery time, the abandoned stream, and the bytes.
    delayed: Vec<(u64, usize, Vec<u8>)>,
}

impl Wire {
    pub fn is_waiting(&self) -> bool {
        self.awaited.is_some()
    }

    /// With `may_be_delayed`, the request sometimes arrives only after the client has timed out and moved on.
    pub fn send<R: Api>(
        &mut self,
        cx: &mut Cx,
        client: usize,
        broker: usize,
        version: i16,
        request: &R,
        may_be_delayed: bool,
    ) {
        cx.line(|| {
            format!(
                "client {client} sends to broker {broker}: v{version} {:.300}",
                format!("{request:?}")
            )
        });
        let is_used = self.streams.contains_key(&broker);
        let stream = *self
            .streams
            .entry(broker)
            .or_insert_with(|| cx.open_kafka_stream(client, broker, KAFKA_PORT));
        let bytes = encode_request(request, version, 1, "simulator");
        self.received.clear();
        if may_be_delayed && is_used && !cx.is_ending() && cx.chance(1, 12) {
            cx.count("requests of transactions delayed");
            self.streams.remove(&broker);
            self.delayed.push((cx.now() + cx.below(150 * MILLIS), stream, bytes));
            self.awaited = Some((usize::MAX, cx.now()));
        } else {
            cx.send(stream, &bytes);
            self.awaited = Some((stream, cx.now() + TIMEOUT));
        }
    }

    /// Delivers delayed requests. Returns true if the pending request has just been abandoned.
    pub fn poll(&mut self, cx: &mut Cx) -> bool {
        let now = cx.now();
        for (_, stream, bytes) in self.delayed.extract_if(.., |(at, ..)| *at <= now) {
            cx.send(stream, &bytes);
            cx.plan_close(stream, 200 * MILLIS);
        }
        let Some((stream, _)) = self.awaited.take_if(|(_, until)| *until <= now) else {
            return false;
        };
        self.streams
            .extract_if(.., |_, known| *known == stream)
            .for_each(|(_, stream)| cx.close(stream));
        true
    }

    /// Returns the response to the pending request. If the connection has closed, the next poll abandons the request.
    pub fn on_event(&mut self, stream: usize, event: StreamEvent) -> Option<Vec<u8>> {
        let is_awaited = self.awaited.is_some_and(|(awaited, _)| awaited == stream);
        match event {
            StreamEvent::Closed => {
                self.streams.retain(|_, known| *known != stream);
                self.delayed.retain(|(_, known, _)| *known != stream);
                self.awaited = self
                    .awaited
                    .map(|(awaited, until)| (awaited, if is_awaited { 0 } else { until }));
                None
            }
            StreamEvent::Received(bytes) if is_awaited => {
                self.received.extend(bytes);
                take_message(&mut self.received).inspect(|_| self.awaited = None)
            }
            StreamEvent::Received(_) => None,
        }
    }

    pub fn close(&mut self, cx: &mut Cx) {
        let delayed = self.delayed.drain(..).map(|(_, stream, _)| stream);
        std::mem::take(&mut self.streams)
            .into_values()
            .chain(delayed)
            .for_each(|stream| cx.close(stream));
        self.awaited = None;
    }
}
