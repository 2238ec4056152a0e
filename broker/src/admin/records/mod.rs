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

/// Records in one answer of a search.
const PAGE_RECORDS: usize = 50;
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
    let (topic_id, partitions) =
        site.topic(topic).map(|topic| (topic.id, topic.settings.partitions))?;
    site.require_quorum()?;
    let wanted = request.number("count")?.unwrap_or(PAGE_RECORDS).clamp(1, PAGE_RECORDS);
    let mut scan = match request.number("scan")? {
        Some(id) => site.scans.take(id, viewer, topic_id).ok_or(HttpError::ScanEnded)?,
        None => Scan::new(viewer, topic_id, start(request, partitions)?),
    };
    let session = match scan.session.take().map_or_else(|| site.scans.clients.open_for(viewer), Ok)
    {
        Ok(session) => session,
        Err(error) => {
            site.scans.store(scan);
            return Err(error);
        }
    };
    let throttle = &site.scans.throttle;
    let (mut answer, progress) = match &mut scan.reader {
        Reader::Search(search) => search.step(&session, throttle, wanted),
        Reader::Tail(tail) => {
            (tail.step(&session.client, throttle, partitions)?, Progress::Running)
        }
    };
    scan.session = (progress == Progress::Running).then_some(session);
    if progress != Progress::Complete {
        answer["scan"] = json!(site.scans.store_with_new_id(scan).to_string());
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

/// `count`: the number of the topic's partitions.
fn start(request: &Request, count: u32) -> Result<Reader, HttpError> {
    let topic = request.text("topic");
    let only = request.number::<u32>("partition")?;
    let partitions = match only {
        None => 0..count,
        Some(partition) if partition < count => partition..partition + 1,
        Some(partition) => {
            return Err(corelog::Error::UnknownPartition { topic: topic.into(), partition }.into());
        }
    };
    let filter = Filter::new(request)?;
    let from = match (request.number("offset")?, request.number("time")?, request.text("from")) {
        (Some(offset), ..) => Position::Offset(Offset(offset)),
        (_, Some(time_ms), _) => Position::AppendTime(time_ms),
        (.., "oldest") => Position::Beginning,
        (.., "" | "newest") => Position::End,
        (.., "live") => return Ok(Reader::Tail(Tail::new(topic, only, filter))),
        _ => return Err(HttpError::Parameter("from")),
    };
    Ok(Reader::Search(Search::new(topic, partitions, from, filter)))
}

/// Chooses the records that contain a text, byte for byte.
struct Filter {
    text: Finder<'static>,
    search_in: SearchIn,
}

#[derive(Clone, Copy)]
enum SearchIn {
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
        let search_in = match request.text("in") {
            "" => SearchIn::Anywhere,
            "key" => SearchIn::Key,
            "exact-key" => SearchIn::ExactKey,
            "value" => SearchIn::Value,
            "header" => SearchIn::Header,
            _ => return Err(HttpError::Parameter("in")),
        };
        Ok(Self { text: Finder::new(request.text("text")).into_owned(), search_in })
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
            || match self.search_in {
                SearchIn::Anywhere => has(record.key) || has(record.value) || in_header(),
                SearchIn::Key => has(record.key),
                SearchIn::ExactKey => record.key == Some(self.text.needle()),
                SearchIn::Value => has(record.value),
                SearchIn::Header => in_header(),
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
fn consumer(client: &Client, wait_ms_max: u32) -> Consumer {
    client.consumer_with(ConsumerConfig {
        wait_ms_max,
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
