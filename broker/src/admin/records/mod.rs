//! One page of a partition's records, for the console. Their bytes are untrusted, and travel as Base64.

use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use corelog::access::{Operation, ResourceKind};
use corelog::{ConsumedRecord, ConsumerConfig, Offset, OutOfRange, Position};
use serde_json::{Value, json};

use super::Site;
use super::clients::PATIENCE;
use super::http::{HttpError, Request};
use super::viewer::Viewer;

const RECORDS: u64 = 20;
/// Longer values, keys and headers are cut, so that a page stays within a few MiB.
const VALUE_BYTES_MAX: usize = 32 << 10;
const FIELD_BYTES_MAX: usize = 1 << 10;
const HEADERS_MAX: usize = 32;

/// Begins at the parameter `offset`, or at `time` in Unix ms. Without them, returns the newest records.
pub fn page(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    let (name, index) = (request.text("topic"), request.number("partition")?.unwrap_or(0));
    // This comes before the lookup, whose result would tell whether a forbidden topic exists.
    viewer.rights().require(Operation::Read, ResourceKind::Topic, name)?;
    // The viewer's metadata is newer than the monitor's, but empty in a cluster without a key.
    let of_monitor = site.monitor.results()?.view.topic(name).cloned();
    let topic = viewer.view.topic(name).cloned().or(of_monitor);
    let topic = topic.ok_or_else(|| corelog::Error::UnknownTopic(name.into()))?;
    let at = match (request.number("offset")?, request.number("time")?) {
        (Some(offset), _) => Position::Offset(Offset(offset)),
        (None, Some(time_ms)) => Position::Time(time_ms),
        (None, None) => Position::End,
    };
    let session = site.clients.open_for(viewer)?;
    let bounds = session.admin.offsets(name, index, at)?;
    let (start, end) = (bounds.log_start.0, bounds.committed_end.0);
    let first = if at == Position::End { end.saturating_sub(RECORDS) } else { bounds.found.0 };
    let first = first.max(start).min(end);

    let mut consumer = session.client.consumer_with(ConsumerConfig {
        ahead_bytes_max: 1 << 20,
        out_of_range: OutOfRange::Earliest,
        ..ConsumerConfig::default()
    });
    consumer.assign(name, index, Position::Offset(Offset(first)));
    let (mut records, mut next, mut problem, begun) = (Vec::new(), first, None, Instant::now());
    while next < end && records.len() < RECORDS as usize && problem.is_none() {
        match consumer.next_record(PATIENCE.saturating_sub(begun.elapsed())) {
            Ok(Some(found)) => {
                next = found.offset().0 + 1;
                records.push(record(&found));
            }
            // Compaction has removed the last offsets.
            Ok(None) if consumer.position(name, index) >= Some(Offset(end)) => next = end,
            Ok(None) => problem = Some(HttpError::Pending.to_string()),
            Err(error) => problem = Some(error.to_string()),
        }
    }
    Ok(json!({
        "partitions": topic.settings.partitions, "start": start, "end": end, "first": first, "next": next,
        "previous": first.saturating_sub(RECORDS), "records": records, "problem": problem,
    }))
}

fn record(record: &ConsumedRecord) -> Value {
    let mut headers = record.headers();
    let shown = headers.by_ref().take(HEADERS_MAX).map(|it| {
        json!({ "name": field(Some(it.name.as_bytes()), FIELD_BYTES_MAX), "value": field(it.value, FIELD_BYTES_MAX) })
    });
    let shown: Value = shown.collect();
    json!({
        "offset": record.offset().0, "timestamp_ms": record.timestamp_ms(), "append_time_ms": record.append_time_ms(),
        "key": field(record.key(), FIELD_BYTES_MAX), "value": field(record.value(), VALUE_BYTES_MAX),
        "headers": shown, "headers_omitted": headers.count(),
    })
}

fn field(bytes: Option<&[u8]>, bytes_max: usize) -> Option<Value> {
    bytes.map(|it| json!({ "base64": BASE64_STANDARD.encode(&it[..it.len().min(bytes_max)]), "length": it.len() }))
}
