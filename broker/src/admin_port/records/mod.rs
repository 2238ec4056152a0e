//! Records for the console: browsing and searching ([`search`]), and the live tail ([`tail`]).
//!
//! Both are implemented as scans. The first request starts a scan, and each later request advances it by one short
//! step. A scan does no work between requests, so a browser cancels a scan simply by sending no more requests. All
//! scans share one read rate limit.
//!
//! Record contents are untrusted, and are sent as Base64.

mod search;
mod table;
mod tail;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use corelog::access::{Operation, ResourceKind};
use corelog::{
    Client, ConsumedRecord, Consumer, ConsumerConfig, FetchedRecord, Offset, OutOfRange, Position,
};
use corelog_admin::results;
use memchr::memmem::Finder;
use schemars::JsonSchema;
use search::Search;
use serde::{Deserialize, Serialize};
use table::Scan;
pub use table::Scans;
use tail::Tail;

use super::http::{HttpError, Result};
use super::viewer::Viewer;
use super::{Site, lock};

/// Number of records per page of search results.
const PAGE_RECORDS: usize = 50;
const STEP_TIME: Duration = Duration::from_millis(500);
/// Combined read rate of all scans. Serving it takes a few percent of a shard's time.
const BYTES_PER_SECOND: f64 = (48 << 20) as f64;
/// After an idle period, scans may read in one burst as many bytes as the rate allows in this time.
const BURST: Duration = Duration::from_millis(100);
/// Longer values, keys and headers are truncated, so that a response stays within a few MiB.
const VALUE_BYTES_MAX: usize = 32 << 10;
const FIELD_BYTES_MAX: usize = 1 << 10;
const HEADERS_MAX: usize = 32;

enum Reader {
    Search(Search),
    Tail(Tail),
}

#[derive(Deserialize, JsonSchema)]
pub struct RecordsQuery {
    topic: String,
    /// Continues a scan. Pass the value from its previous response.
    scan: Option<u64>,
    /// Maximum number of records in this step, 1 to 50.
    count: Option<usize>,
    partition: Option<u32>,
    from: Option<Start>,
    /// Reads forward from this offset.
    offset: Option<u64>,
    /// Reads forward from this append time, in ms since the Unix epoch.
    time: Option<i64>,
    /// Selects only the records that contain this text.
    #[serde(default)]
    text: String,
    r#in: Option<SearchIn>,
}

#[derive(Clone, Copy, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum Start {
    Newest,
    Oldest,
    Live,
}

#[derive(Default, Serialize, JsonSchema)]
pub struct ScanStep {
    records: Vec<ShownRecord>,
    /// Identifies the next step. Null after the last one.
    scan: Option<String>,
    /// Bytes that a search has read.
    bytes: u64,
    /// Number of offsets that a search covers.
    total: u64,
    unread: u64,
    /// Number of offsets after the first record of an open transaction.
    held_back: u64,
    failed_partitions: usize,
    problems: Vec<String>,
    /// Number of matches that a tail omitted because they arrived too fast.
    omitted: usize,
    /// Whether a tail has fallen behind and skipped to the end.
    has_jumped: bool,
}

/// Advances the scan given by the `scan` parameter, or starts a new one. The response carries the scan's id until the
/// scan is complete.
pub fn step(site: &Arc<Site>, viewer: &Viewer, query: RecordsQuery) -> Result<ScanStep> {
    let topic = query.topic.as_str();
    // Check the permission before the lookup, whose result would reveal whether a forbidden topic exists.
    viewer.rights().require(Operation::Read, ResourceKind::Topic, topic)?;
    let (topic_id, partitions) =
        site.topic(topic).map(|topic| (topic.id, topic.settings.partitions))?;
    site.require_quorum()?;
    let wanted = query.count.unwrap_or(PAGE_RECORDS).clamp(1, PAGE_RECORDS);
    let mut scan = match query.scan {
        Some(id) => site.scans.take(id, viewer, topic_id).ok_or(HttpError::ScanEnded)?,
        None => Scan::new(viewer, topic_id, start(&query, partitions)?),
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
        answer.scan = Some(site.scans.store_with_new_id(scan).to_string());
    }
    Ok(answer)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    /// The next request follows immediately.
    Running,
    /// The page is full. The next request comes when the user wants more.
    Paused,
    Complete,
}

/// `count` is the topic's partition count.
fn start(query: &RecordsQuery, count: u32) -> Result<Reader> {
    let topic = query.topic.as_str();
    let only = query.partition;
    let partitions = match only {
        None => 0..count,
        Some(partition) if partition < count => partition..partition + 1,
        Some(partition) => {
            return Err(corelog::Error::UnknownPartition { topic: topic.into(), partition }.into());
        }
    };
    let filter = Filter {
        text: Finder::new(&query.text).into_owned(),
        search_in: query.r#in.unwrap_or(SearchIn::Anywhere),
    };
    let from = match (query.offset, query.time, query.from) {
        (Some(offset), ..) => Position::Offset(Offset(offset)),
        (_, Some(time_ms), _) => Position::AppendTime(time_ms),
        (.., Some(Start::Oldest)) => Position::Beginning,
        (.., Some(Start::Newest) | None) => Position::End,
        (.., Some(Start::Live)) => return Ok(Reader::Tail(Tail::new(topic, only, filter))),
    };
    Ok(Reader::Search(Search::new(topic, partitions, from, filter)))
}

/// Selects the records that contain a given text, compared byte for byte.
struct Filter {
    text: Finder<'static>,
    search_in: SearchIn,
}

#[derive(Clone, Copy, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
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

/// Rate limiter for all scans. Holds the time at which the rate limit will have caught up with the bytes read so far.
#[derive(Default)]
struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    /// Sleeps until the rate limit allows for these bytes.
    fn spend(&self, bytes: usize) {
        let now = Instant::now();
        let mut paid_at = lock(&self.0);
        let cost = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);
        let until = paid_at.map_or(now, |paid_at| paid_at.max(now)) + cost;
        *paid_at = Some(until);
        drop(paid_at);
        // Skip very short sleeps. The debt of several small batches is then paid off in one sleep.
        let pause = (until - now).saturating_sub(BURST);
        if pause > Duration::from_millis(1) {
            std::thread::sleep(pause);
        }
    }
}

/// Creates a consumer that makes small fetches. Small fetches keep a shard's steps short, and waste less data when a
/// fetch extends past the end of a read.
fn consumer(client: &Client, wait_ms_max: u32) -> Consumer {
    client.consumer_with(
        ConsumerConfig::default()
            .wait_ms_max(wait_ms_max)
            .ahead_bytes_max(256 << 10)
            .partition_bytes_max(128 << 10)
            .out_of_range(OutOfRange::Earliest),
    )
}

results! {
    struct ShownRecord(record: &ConsumedRecord) {
        partition: u32 = record.partition(),
        offset: u64 = record.offset().0,
        timestamp_ms: i64 = record.timestamp_ms(),
        append_time_ms: i64 = record.append_time_ms(),
        key: Option<Excerpt> = record.key().map(|key| Excerpt::of(key, FIELD_BYTES_MAX)),
        value: Option<Excerpt> = record.value().map(|value| Excerpt::of(value, VALUE_BYTES_MAX)),
        headers: Vec<ShownHeader> = record.headers().take(HEADERS_MAX).map(ShownHeader::of).collect(),
        headers_omitted: usize = record.headers().skip(HEADERS_MAX).count(),
    }

    struct ShownHeader(header: corelog::Header<'_>) {
        name: Excerpt = Excerpt::of(header.name.as_bytes(), FIELD_BYTES_MAX),
        value: Option<Excerpt> = header.value.map(|value| Excerpt::of(value, FIELD_BYTES_MAX)),
    }

    /// The first bytes of a field, and its full length.
    struct Excerpt(bytes: &[u8], bytes_max: usize) {
        base64: String = BASE64_STANDARD.encode(bytes.get(..bytes_max).unwrap_or(bytes)),
        length: usize = bytes.len(),
    }
}
