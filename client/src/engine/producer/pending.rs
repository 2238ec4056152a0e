//! Records that wait for the metadata of their topic.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_protocol::batch::{Header, NewRecord, record_bytes_max};

use super::batch::BatchKind;
use super::deadlines::Due;
use super::produce::Producer;
use super::record_deadlines::Timing;
use crate::engine::cluster::context::Context;
use crate::engine::{Effect, Effects, Failed};
use crate::{Error, Record};

type Bytes = Option<Box<[u8]>>;

/// A record that waits for its topic's metadata. The record's data is an owned copy, because its batch is not known
/// yet.
#[derive(Debug)]
pub(crate) struct Pending<T> {
    partition: Option<u32>,
    key: Bytes,
    value: Bytes,
    headers: Vec<(Box<str>, Bytes)>,
    timestamp_ms: i64,
    kind: BatchKind,
    token: T,
    pub timing: Timing,
    /// Bytes counted in the memory budget.
    bytes: usize,
}

impl<T> Pending<T> {
    pub(crate) fn new(
        record: &Record<'_>,
        timestamp_ms: i64,
        kind: BatchKind,
        token: T,
        timing: Timing,
        bytes: usize,
    ) -> Self {
        let headers = record.headers.iter();
        Self {
            partition: record.partition,
            key: record.key.map(Into::into),
            value: record.value.map(Into::into),
            headers: headers
                .map(|header| (header.name.into(), header.value.map(Into::into)))
                .collect(),
            timestamp_ms,
            kind,
            token,
            timing,
            bytes,
        }
    }
}

impl<T> Producer<T> {
    /// Keeps a record until the topic's metadata has been refreshed. `number` increases with each record.
    pub(crate) fn add_pending(&mut self, topic: usize, number: u64, pending: Pending<T>) {
        let Pending { timing, bytes, .. } = pending;
        self.pending.entry(topic).or_default().insert(number, pending);
        self.memory_used += bytes;
        self.prune_timers();
        self.deadlines.add(timing.deadline, Due::Pending { topic, number });
    }

    /// Appends a topic's pending records to its partitions, now that the metadata is known. Records for a missing
    /// partition keep waiting.
    pub(crate) fn append_pending(
        &mut self,
        cx: &mut Context,
        topic: usize,
        effects: &mut Effects<T>,
    ) {
        let pending = self.pending.remove(&topic).unwrap_or_default();
        let (waiting, ready): (BTreeMap<_, _>, BTreeMap<_, _>) = pending
            .into_iter()
            .partition(|(_, record)| cx.topics[topic].must_wait_for(record.partition));
        // Put the waiting records back before appending the others. Appending prunes the deadline list, which would
        // drop the deadline of any record that is missing from `pending`.
        if !waiting.is_empty() {
            self.pending.insert(topic, waiting);
        }
        for Pending { partition, key, value, headers, timestamp_ms, kind, token, timing, bytes } in
            ready.into_values()
        {
            self.memory_used -= bytes;
            let headers: Vec<Header<'_>> = headers
                .iter()
                .map(|(name, value)| Header { name, value: value.as_deref() })
                .collect();
            let record = NewRecord {
                timestamp: timestamp_ms,
                key: key.as_deref(),
                value: value.as_deref(),
                headers: &headers,
            };
            let bytes = record_bytes_max(&record);
            let appended = match self.choose_partition(cx, topic, partition, &record, kind, bytes) {
                Err(error) => Err((error, token)),
                Ok(at) => self
                    .append(cx, at, &record, kind, token, timing)
                    .map(|_| self.wake_queue(cx, at)),
            };
            if let Err((error, token)) = appended {
                self.fail_one(cx, topic, partition, (token, kind.flush), error, effects);
            }
        }
        // A flush may have been requested while these records were waiting for metadata. Their batches did not exist
        // then, so close the batches now, as the flush would have done.
        let current = self.flushes.next();
        for at in cx.topics[topic].partitions.clone() {
            if let Some(batch) = self.queues[at].waiting.back_mut()
                && batch.kind.flush != current
            {
                batch.close();
                self.wake_queue(cx, at);
            }
        }
    }

    /// Fails the records that wait for the topic's metadata.
    pub(crate) fn fail_pending(
        &mut self,
        cx: &mut Context,
        topic: usize,
        error: &Error,
        effects: &mut Effects<T>,
    ) {
        for pending in self.pending.remove(&topic).unwrap_or_default().into_values() {
            self.fail_pending_one(cx, topic, pending, error.clone(), effects);
        }
    }

    /// Fails a pending record whose deadline has passed.
    pub(crate) fn expire_pending(
        &mut self,
        cx: &mut Context,
        topic: usize,
        number: u64,
        effects: &mut Effects<T>,
    ) {
        let connection = cx.metadata_connection();
        let error = match cx.connections[connection].is_open() {
            true => Error::DeadlineExceeded { sent: false },
            false => cx.unreachable(),
        };
        if let Some(pending) =
            self.pending.get_mut(&topic).and_then(|records| records.remove(&number))
        {
            self.fail_pending_one(cx, topic, pending, error, effects);
        }
    }

    fn fail_pending_one(
        &mut self,
        cx: &mut Context,
        topic: usize,
        pending: Pending<T>,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        self.memory_used -= pending.bytes;
        let Pending { partition, token, kind, .. } = pending;
        self.fail_one(cx, topic, partition, (token, kind.flush), error, effects);
    }

    /// Reports the failure of a record that is not in any batch. `flush` is the flush that waits for it.
    fn fail_one(
        &mut self,
        cx: &mut Context,
        topic: usize,
        partition: Option<u32>,
        (token, flush): (T, u64),
        error: Error,
        effects: &mut Effects<T>,
    ) {
        cx.counters.records_failed += 1;
        let topic = Arc::clone(&cx.topics[topic].name);
        let error = cx.with_cause(error);
        effects.push(Effect::Failed(Failed {
            topic,
            partition,
            error,
            tokens: vec![token],
            unresolved: None,
        }));
        self.on_records_done(flush, 1, effects);
    }
}
