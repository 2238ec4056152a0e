//! Records for the console: browsing and searching ([`search`]), and the live tail ([`tail`]).
//!
//! Either is a *scan*. The first request starts it, and each further request advances it by one short *step*. No scan
//! works between its requests, so a browser cancels one by asking no more. All scans together read at a limited speed.
//!
//! The bytes of records are untrusted, and travel as Base64.

mod search;
mod table;
mod tail;

use std::sync::Mutex;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use corelog::access::{Operation, ResourceKind};
use corelog::{
    Client, ConsumedRecord, Consumer, ConsumerConfig, FetchedRecord, Offset, OutOfRange, Position,
};
use memchr::memmem::Finder;
use search::Search;
use serde_json::{Value, json};
use table::Scan;
pub use table::Scans;
use tail::Tail;

use super::http::{HttpError, Request};
use super::viewer::Viewer;
use super::{Site, lock};

/// Records in one answer.
const RECORDS_MAX: usize = 50;
const STEP_TIME: Duration = Duration::from_millis(500);
/// The speed of all scans together. A shard serves that in a few percent of its time.
const BYTES_PER_SECOND: f64 = (48 << 20) as f64;
/// After a pause, scans may read the bytes of this time at once.
const BURST: Duration = Duration::from_millis(100);
/// Longer values, keys and headers are cut, so that an answer stays within a few MiB.
const VALUE_BYTES_MAX: usize = 32 << 10;
const FIELD_BYTES_MAX: usize = 1 << 10;
const HEADERS_MAX: usize = 32;

enum Reader {
    Search(Search),
    Tail(Tail),
}

/// Advances the scan that the parameter `scan` names, or starts one. The answer names the scan until it is complete.
pub fn step(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    let topic = request.text("topic");
    // This comes before the lookup, whose result would tell whether a forbidden topic exists.
    viewer.rights().require(Operation::Read, ResourceKind::Topic, topic)?;
    let topic_id = site.topic(topic)?.id;
    site.require_quorum()?;
    let wanted = request.number("count")?.unwrap_or(RECORDS_MAX).clamp(1, RECORDS_MAX);
    let mut scan = match request.number("scan")? {
        Some(id) => site.scans.take(id, viewer, topic_id).ok_or(HttpError::ScanEnded)?,
        None => Scan::new(viewer, topic_id, start(site, request)?),
    };
    let session = match scan.session.take() {
        Some(session) => session,
        None => site.scans.clients.open_for(viewer)?,
    };
    let throttle = &site.scans.throttle;
    let (mut answer, progress) = match &mut scan.reader {
        Reader::Search(search) => search.step(&session, throttle, wanted),
        Reader::Tail(tail) => (tail.step(&session.client, throttle)?, Progress::Running),
    };
    scan.session = (progress == Progress::Running).then_some(session);
    if progress != Progress::Complete {
        answer["scan"] = json!(site.scans.keep(scan).to_string());
    }
    Ok(answer)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    /// The next request comes at once.
    Running,
    /// The page is full. The next request comes when the user wants more.
    Paused,
    Complete,
}

fn start(site: &Site, request: &Request) -> Result<Reader, HttpError> {
    let topic = request.text("topic");
    let count = site.topic(topic)?.settings.partitions;
    let partitions = match request.number::<u32>("partition")? {
        None => 0..count,
        Some(partition) if partition < count => partition..partition + 1,
        Some(partition) => {
            return Err(corelog::Error::UnknownPartition { topic: topic.into(), partition }.into());
        }
    };
    let filter = Filter::new(request)?;
    let from = match (request.number("offset")?, request.number("time")?, request.text("from")) {
        (Some(offset), ..) => Position::Offset(Offset(offset)),
        (_, Some(time_ms), _) => Position::Time(time_ms),
        (.., "oldest") => Position::Beginning,
        (.., "" | "newest") => Position::End,
        (.., "live") => return Ok(Reader::Tail(Tail::new(topic, partitions, filter))),
        _ => return Err(HttpError::Parameter("from")),
    };
    Ok(Reader::Search(Search::new(topic, partitions, from, filter)))
}

/// Chooses the records that contain a text, byte for byte.
struct Filter {
    text: Finder<'static>,
    place: Place,
}

#[derive(Clone, Copy)]
enum Place {
    Anywhere,
    Key,
    /// The text is the whole key.
    ExactKey,
    Value,
    /// The name or the value of a header.
    Header,
}

impl Filter {
    fn new(request: &Request) -> Result<Self, HttpError> {
        let place = match request.text("in") {
            "" => Place::Anywhere,
            "key" => Place::Key,
            "exact-key" => Place::ExactKey,
            "value" => Place::Value,
            "header" => Place::Header,
            _ => return Err(HttpError::Parameter("in")),
        };
        Ok(Self { text: Finder::new(request.text("text")).into_owned(), place })
    }

    fn matches(&self, record: &FetchedRecord<'_>) -> bool {
        let has = |bytes: Option<&[u8]>| bytes.is_some_and(|bytes| self.text.find(bytes).is_some());
        let in_header = || {
            record
                .headers
                .clone()
                .any(|header| has(Some(header.name.as_bytes())) || has(header.value))
        };
        self.text.needle().is_empty()
            || match self.place {
                Place::Anywhere => has(record.key) || has(record.value) || in_header(),
                Place::Key => has(record.key),
                Place::ExactKey => record.key == Some(self.text.needle()),
                Place::Value => has(record.value),
                Place::Header => in_header(),
            }
    }
}

/// Limits the speed of all scans. Holds the time at which the bytes that were read so far are paid for.
#[derive(Default)]
struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    /// Sleeps until these bytes are paid for.
    fn spend(&self, bytes: usize) {
        let now = Instant::now();
        let mut paid_at = lock(&self.0);
        let cost = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);
        let until = paid_at.map_or(now, |paid_at| paid_at.max(now)) + cost;
        *paid_at = Some(until);
        drop(paid_at);
        // Small batches share a sleep.
        let pause = (until - now).saturating_sub(BURST);
        if pause > Duration::from_millis(1) {
            std::thread::sleep(pause);
        }
    }
}

/// Small fetches keep a shard's steps short, and waste little beyond the end of a read.
fn consumer(client: &Client) -> Consumer {
    client.consumer_with(ConsumerConfig {
        ahead_bytes_max: 256 << 10,
        partition_bytes_max: 128 << 10,
        out_of_range: OutOfRange::Earliest,
        ..ConsumerConfig::default()
    })
}

fn record_json(record: &ConsumedRecord) -> Value {
    let mut headers = record.headers();
    let shown = headers.by_ref().take(HEADERS_MAX).map(|header| {
        json!({ "name": field(Some(header.name.as_bytes()), FIELD_BYTES_MAX), "value": field(header.value, FIELD_BYTES_MAX) })
    });
    let shown: Value = shown.collect();
    json!({
        "partition": record.partition(), "offset": record.offset().0,
        "timestamp_ms": record.timestamp_ms(), "append_time_ms": record.append_time_ms(),
        "key": field(record.key(), FIELD_BYTES_MAX), "value": field(record.value(), VALUE_BYTES_MAX),
        "headers": shown, "headers_omitted": headers.count(),
    })
}

fn field(bytes: Option<&[u8]>, bytes_max: usize) -> Option<Value> {
    let bytes = bytes?;
    Some(
        json!({ "base64": BASE64_STANDARD.encode(&bytes[..bytes.len().min(bytes_max)]), "length": bytes.len() }),
    )
}
