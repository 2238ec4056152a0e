//! [`Bucket`] turns async calls into requests for the driver, and turns the requests' results into return values.
//!
//! Waiting reads are merged into one request if they cover nearby ranges of the same object. Only a few requests may be
//! in flight at once, so the more reads there are, the more reads get merged. A consumer of all partitions in a lane
//! therefore causes few requests, without any planning by the caller.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use corelog_base::io::bucket::{
    BucketDone, BucketError, BucketErrorKind, BucketRequest, BucketResult, ListedObject,
    RequestCounts,
};
use corelog_base::io::disk::OpId;

use crate::pack::GIVEN_UP_BYTES;
use crate::semaphore::{Permit, Semaphore};
use crate::{ObjectRef, probe};

/// Reading up to this many unwanted bytes between two ranges is cheaper than a second request.
const HOLE_BYTES_MAX: u32 = 64 << 10;
/// Reads are not merged beyond this size, since several requests are faster than one large one.
const MERGED_BYTES_MAX: u32 = 2 << 20;
/// Range reads are held back while this many requests are in flight. If they waited in the driver's queue instead, they
/// could no longer be merged, and their timeout would already be running.
const IN_FLIGHT_MAX: usize = 32;

/// A shard's handle to a bucket. Clones share their requests and limits.
#[derive(Clone, Debug)]
pub struct Bucket {
    url: Arc<str>,
    /// The nonces of the objects that an operator has accepted as lost.
    lost: Arc<[u64]>,
    calls: Rc<RefCell<Calls>>,
    uploads: Rc<Semaphore>,
    read_memory: Rc<Semaphore>,
}

/// A request for the driver. Pass its result to [`Bucket::on_done`].
#[derive(Debug)]
pub struct PendingRequest {
    pub op: OpId,
    pub url: Arc<str>,
    pub request: BucketRequest,
}

#[derive(Debug, Default)]
struct Calls {
    queued: Vec<Call>,
    /// The waiting range reads, by object. `turns` lists those objects in the order in which their first read arrived.
    waiting: BTreeMap<Object, Readers>,
    turns: VecDeque<Object>,
    in_flight: BTreeMap<OpId, Awaited>,
    issued: u64,
    counts: RequestCounts,
    wanted_bytes: u64,
}

/// The URL of a bucket, and a name in it.
type Object = (Arc<str>, Box<str>);

/// Receives the result of a call. If the caller is dropped, the reference count falls to 1, which shows that nobody
/// wants the result anymore.
type Answer = Rc<RefCell<Option<BucketResult>>>;

#[derive(Debug)]
struct Call {
    url: Arc<str>,
    request: BucketRequest,
    answer: Answer,
}

/// A request in flight.
#[derive(Debug)]
enum Awaited {
    Single(Answer),
    Ranges { name: Box<str>, whole: Range<u32>, readers: Vec<(Range<u32>, Answer)> },
}

impl Bucket {
    /// Creates a bucket handle without a URL. `read_bytes_max` limits the memory that consumers' reads may use.
    pub fn new(read_bytes_max: usize) -> Self {
        Self {
            url: "".into(),
            lost: Arc::default(),
            calls: Rc::default(),
            uploads: Semaphore::new(1),
            read_memory: Semaphore::new(read_bytes_max),
        }
    }

    /// Returns a clone whose requests go to this URL.
    pub fn at(&self, url: &str) -> Self {
        Self { url: url.into(), ..self.clone() }
    }

    /// Returns a clone that treats the packs with these nonces as accepted losses.
    pub fn without(&self, lost: &[u64]) -> Self {
        Self { lost: lost.into(), ..self.clone() }
    }

    pub fn has_lost_objects(&self) -> bool {
        !self.lost.is_empty()
    }

    pub(crate) fn lost_count(&self) -> usize {
        self.lost.len()
    }

    /// Whether an operator has accepted the loss of this pack.
    pub fn is_given_up(&self, object: ObjectRef) -> bool {
        object.bytes == GIVEN_UP_BYTES || self.lost.contains(&object.id.nonce)
    }

    /// Whether this read failure is due to a loss that an operator has accepted.
    pub fn is_accepted(&self, object: ObjectRef, error: &BucketError) -> bool {
        error.kind != BucketErrorKind::Unavailable && self.is_given_up(object)
    }

    pub fn counts(&self) -> RequestCounts {
        self.calls.borrow().counts
    }

    /// Total bytes that callers have read so far, before merging. A range is counted when it is requested, and a whole
    /// object when it arrives. Both happen while the reading job is being polled, so comparing the total before and
    /// after a poll gives the bytes for that job.
    pub fn wanted_bytes(&self) -> u64 {
        self.calls.borrow().wanted_bytes
    }

    /// Waits until no other lane on the shard is uploading, which bounds the memory used by packs.
    pub fn upload_turn(&self) -> impl Future<Output = Permit> + use<> {
        Rc::clone(&self.uploads).acquire(1)
    }

    pub fn is_uploading(&self) -> bool {
        self.uploads.used() > 0
    }

    /// Waits until this much of the memory for consumers' reads is available, and reserves it.
    pub fn reserve_for_read(&self, bytes: usize) -> impl Future<Output = Permit> + use<> {
        Rc::clone(&self.read_memory).acquire(bytes)
    }

    pub fn read_bytes(&self) -> usize {
        self.read_memory.used()
    }

    pub fn read_bytes_max(&self) -> usize {
        self.read_memory.amount_max()
    }

    /// The part of the read memory that read-ahead may fill. The rest is kept for reads that a consumer is waiting for.
    pub fn ahead_bytes_max(&self) -> usize {
        self.read_bytes_max() / 2
    }

    /// Whether this many bytes may be used for records that no reader needs yet.
    pub fn can_spare(&self, bytes: usize) -> bool {
        self.read_bytes() + bytes <= self.ahead_bytes_max() && !self.read_memory.is_awaited()
    }

    /// Whether waiting jobs need to be polled again. These are the jobs that wait for memory or for their turn to
    /// upload.
    #[inline]
    pub fn has_wake(&self) -> bool {
        self.uploads.has_change() || self.read_memory.has_change()
    }

    /// Like [`Self::has_wake`], but also clears the flag.
    #[inline]
    pub fn take_wake(&self) -> bool {
        self.uploads.take_change() | self.read_memory.take_change()
    }

    async fn call(&self, request: BucketRequest) -> BucketResult {
        let answer = Answer::default();
        let call = Call { url: Arc::clone(&self.url), request, answer: Rc::clone(&answer) };
        self.calls.borrow_mut().queued.push(call);

        poll_fn(|_| answer.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    pub(crate) async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<(), BucketError> {
        self.call(BucketRequest::Put { name: name.into(), parts }).await.map(drop)
    }

    pub(crate) async fn create(&self, name: &str, content: Bytes) -> Result<(), BucketError> {
        self.call(BucketRequest::Create { name: name.into(), content }).await.map(drop)
    }

    /// Creates an object. Returns false if another writer has already created one with this name.
    ///
    /// The store's error cannot be relied on: stores report lost responses and conflicts in many different ways, and a
    /// retry may conflict with the first attempt. So after any error, this method reads the object back and compares
    /// its content.
    pub(crate) async fn create_or_compare(
        &self,
        name: &str,
        content: Bytes,
    ) -> Result<bool, BucketError> {
        let Err(error) = self.create(name, content.clone()).await else { return Ok(true) };

        let stored = self.get(name, None).await.map_err(|_| error)?;
        Ok(stored == content)
    }

    /// Reads a range of an object, or all of it. A range is always returned in full.
    pub(crate) async fn get(
        &self,
        name: &str,
        range: Option<Range<u32>>,
    ) -> Result<Bytes, BucketError> {
        let range_bytes = range.as_ref().map_or(0, Range::len);
        self.calls.borrow_mut().wanted_bytes += range_bytes as u64;
        match self.call(BucketRequest::Get { name: name.into(), range }).await? {
            BucketDone::Read(bytes) => {
                self.calls.borrow_mut().wanted_bytes +=
                    bytes.len().saturating_sub(range_bytes) as u64;
                Ok(bytes)
            }
            _ => Err(BucketError::damaged(name)),
        }
    }

    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<ListedObject>, BucketError> {
        let mut objects = Vec::new();
        self.list_pages(folder, |page| objects.extend(page)).await?;
        Ok(objects)
    }

    /// Lists a folder that may have millions of objects.
    pub(crate) async fn list_pages(
        &self,
        folder: &str,
        mut on_page: impl FnMut(Vec<ListedObject>),
    ) -> Result<(), BucketError> {
        let mut page = None;
        loop {
            let done = self.call(BucketRequest::List { folder: folder.into(), page }).await?;
            let BucketDone::Listed { objects, next_page } = done else {
                return Err(BucketError::damaged(folder));
            };
            on_page(objects);
            page = next_page;
            if page.is_none() {
                return Ok(());
            }
        }
    }

    pub(crate) async fn delete(&self, names: Vec<Box<str>>) -> Result<(), BucketError> {
        self.call(BucketRequest::Delete { names }).await.map(drop)
    }

    pub fn has_requests(&self) -> bool {
        let calls = self.calls.borrow();
        !calls.queued.is_empty() || !calls.turns.is_empty() && calls.has_room()
    }

    /// Returns the requests that have accumulated since the last call to this method, except for reads that have to
    /// wait.
    pub fn take_requests(&self) -> Vec<PendingRequest> {
        let calls = &mut *self.calls.borrow_mut();
        let mut requests = Vec::new();

        for Call { url, request, answer } in std::mem::take(&mut calls.queued) {
            match request {
                _ if Rc::strong_count(&answer) == 1 => {}
                BucketRequest::Get { name, range: Some(range) } => {
                    let object = (url, name);
                    if !calls.waiting.contains_key(&object) {
                        calls.turns.push_back(object.clone());
                    }
                    calls.waiting.entry(object).or_default().push((range, answer));
                }
                request => requests.push(calls.issue(url, request, Awaited::Single(answer))),
            }
        }

        while calls.has_room()
            && let Some(object) = calls.turns.pop_front()
        {
            let mut readers = calls.waiting.remove(&object).unwrap_or_default();
            readers.retain(|(_, answer)| Rc::strong_count(answer) > 1);

            let (url, name) = object;
            for (whole, readers) in merge(readers) {
                let request = BucketRequest::Get { name: name.clone(), range: Some(whole.clone()) };
                let awaited = Awaited::Ranges { name: name.clone(), whole, readers };
                requests.push(calls.issue(Arc::clone(&url), request, awaited));
            }
        }
        requests
    }

    /// Called with the result of a request. The waiting jobs see the result when they are next polled.
    pub fn on_done(&self, op: OpId, result: BucketResult) {
        let calls = &mut *self.calls.borrow_mut();
        match &result {
            Ok(BucketDone::Read(bytes)) => calls.counts.get_bytes += bytes.len() as u64,
            Ok(_) => {}
            Err(error) if probe::is_expected(error) => {}
            Err(_) => calls.counts.failures += 1,
        }

        match calls.in_flight.remove(&op) {
            Some(Awaited::Single(answer)) => *answer.borrow_mut() = Some(result),
            Some(Awaited::Ranges { name, whole, readers }) => {
                for (range, answer) in readers {
                    *answer.borrow_mut() = Some(part_of(&name, &result, &whole, &range));
                }
            }
            None => {}
        }
    }

    /// Runs a future to completion outside a shard. `execute` returns the results of the requests, in the same order.
    ///
    /// # Panics
    /// If the future waits for anything but the bucket.
    pub fn run<T>(
        &self,
        future: impl Future<Output = T>,
        mut execute: impl FnMut(Vec<PendingRequest>) -> Vec<BucketResult>,
    ) -> T {
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(result) =
                future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                return result;
            }

            let requests = self.take_requests();
            assert!(!requests.is_empty(), "the future waits only for the bucket");
            let ops: Vec<OpId> = requests.iter().map(|request| request.op).collect();
            for (op, result) in ops.into_iter().zip(execute(requests)) {
                self.on_done(op, result);
            }
        }
    }
}

impl Calls {
    fn has_room(&self) -> bool {
        self.in_flight.len() < IN_FLIGHT_MAX
    }

    fn issue(&mut self, url: Arc<str>, request: BucketRequest, awaited: Awaited) -> PendingRequest {
        let counts = &mut self.counts;
        match &request {
            BucketRequest::Put { parts, .. } => {
                counts.puts += 1;
                counts.put_bytes += parts.iter().map(|part| part.len() as u64).sum::<u64>();
            }
            BucketRequest::Create { content, .. } => {
                counts.puts += 1;
                counts.put_bytes += content.len() as u64;
            }
            BucketRequest::Get { .. } => counts.gets += 1,
            BucketRequest::List { .. } => counts.lists += 1,
            BucketRequest::Delete { names } => counts.deleted_objects += names.len() as u64,
        }

        self.issued += 1;
        let op = OpId(self.issued);
        self.in_flight.insert(op, awaited);
        PendingRequest { op, url, request }
    }
}

type Readers = Vec<(Range<u32>, Answer)>;

/// Divides the reads of one object into requests.
fn merge(mut readers: Readers) -> Vec<(Range<u32>, Readers)> {
    readers.sort_by_key(|(range, _)| range.start);

    let mut requests = Vec::<(Range<u32>, Readers)>::new();
    for (range, answer) in readers {
        let joins = |whole: &Range<u32>| {
            let is_near = range.start <= whole.end.saturating_add(HOLE_BYTES_MAX);
            range.end <= whole.end || is_near && range.end - whole.start <= MERGED_BYTES_MAX
        };
        match requests.last_mut().filter(|(whole, _)| joins(whole)) {
            Some((whole, members)) => {
                whole.end = whole.end.max(range.end);
                members.push((range, answer));
            }
            None => requests.push((range.clone(), vec![(range, answer)])),
        }
    }
    requests
}

/// One reader's share of the result of a merged read.
fn part_of(
    name: &str,
    result: &BucketResult,
    whole: &Range<u32>,
    range: &Range<u32>,
) -> BucketResult {
    match result {
        Ok(BucketDone::Read(bytes)) if bytes.len() == whole.len() => {
            let start = (range.start - whole.start) as usize;
            // Copy the bytes, because a slice would keep the whole response in memory.
            let part = if range == whole {
                bytes.clone()
            } else {
                Bytes::copy_from_slice(&bytes[start..start + range.len()])
            };
            Ok(BucketDone::Read(part))
        }
        Ok(_) => Err(BucketError::damaged(name)),
        Err(error) => Err(error.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Job, try_join_all};

    #[test]
    fn near_reads_share_a_request_and_each_gets_its_own_bytes() {
        let object = Bytes::from_iter((0..1 << 20).map(|at: u32| (at % 251) as u8));
        let ranges = [10..20, 900_000..900_010, 0..15, 40_000..40_001];
        let bucket = Bucket::new(0);

        let reads = ranges.iter().map(|range| bucket.get("pack", Some(range.clone())));
        let serve = |pending: PendingRequest| match pending.request {
            BucketRequest::Get { range: Some(range), .. } => {
                Ok(BucketDone::Read(object.slice(range.start as usize..range.end as usize)))
            }
            request => panic!("{request:?}"),
        };
        let read =
            bucket.run(try_join_all(reads), |requests| requests.into_iter().map(serve).collect());

        let expected = ranges.map(|range| object.slice(range.start as usize..range.end as usize));
        assert_eq!(read.unwrap(), expected);
        assert_eq!(bucket.counts().gets, 2);
    }

    #[test]
    fn reads_that_come_one_by_one_are_merged_while_the_bucket_is_busy() {
        let bucket = Bucket::new(0);
        let mut jobs = Vec::new();
        let mut requests = Vec::new();
        for start in 0..100 {
            let own = bucket.clone();
            let mut job = Job::new(async move { own.get("pack", Some(start..start + 1)).await });
            assert!(job.poll().is_none());
            jobs.push(job);
            requests.extend(bucket.take_requests());
        }
        assert_eq!(requests.len(), IN_FLIGHT_MAX);
        assert!(!bucket.has_requests());

        // Cancel the last read by dropping its job.
        jobs.pop();
        bucket.on_done(requests[0].op, Ok(BucketDone::Read(Bytes::from_static(b"a"))));
        assert!(bucket.has_requests());
        let rest = IN_FLIGHT_MAX as u32..99;
        assert!(matches!(
            &bucket.take_requests()[..],
            [PendingRequest { request: BucketRequest::Get { range: Some(range), .. }, .. }] if *range == rest
        ));
    }

    #[test]
    fn short_answer_is_damage() {
        let bucket = Bucket::new(0);
        let short = |_| vec![Ok(BucketDone::Read(Bytes::from_static(b"abc")))];

        let error = bucket.run(bucket.get("pack", Some(0..4)), short).unwrap_err();
        assert_eq!(error.kind, BucketErrorKind::Damaged);
    }
}
