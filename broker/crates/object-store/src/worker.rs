//! [`Worker`]: the thread that executes all of a broker's bucket requests, concurrently and with timeouts.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;
use std::{fmt, io};

use corelog_base::io::bucket::{
    Answer, BucketError, BucketRequest, BucketResult, READ_SECONDS_MAX, REQUEST_SECONDS_MAX,
};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::Location;
use crate::store::{Store, unavailable};

/// Limits on requests in flight. Each kind has its own limit, so that a read never waits for an upload or a sweep.
const READS_MAX: usize = 64;
const WRITES_MAX: usize = 8;
const OTHERS_MAX: usize = 4;
/// Threads for file I/O in a directory bucket, and for DNS lookups. There are enough that some remain available for
/// reads even if all writes, listings and deletions are blocked.
const BLOCKING_THREADS_MAX: usize = 32;

const THREAD_NAME: &str = "corelog-object-store";

/// Executes bucket requests on its own thread. The thread starts with the first request and stops when the worker is
/// dropped. Requests that are still in flight at that point get no result.
pub struct Worker {
    data_directories: Arc<[PathBuf]>,
    on_start: Arc<dyn Fn() + Send + Sync>,
    /// The channel to the worker's thread, or `None` until the thread starts. The channel can be unbounded, because
    /// callers already limit the number and size of their requests.
    queue: Mutex<Option<UnboundedSender<Submitted>>>,
}

struct Submitted {
    url: Arc<str>,
    request: BucketRequest,
    on_done: Box<dyn FnOnce(BucketResult) + Send>,
}

/// The state of the thread.
struct Shared {
    data_directories: Arc<[PathBuf]>,
    /// The stores for the most recent URLs, newest last.
    stores: tokio::sync::Mutex<Vec<(Arc<str>, Arc<Store>)>>,
    reads: Semaphore,
    writes: Semaphore,
    others: Semaphore,
}

impl Worker {
    /// Creates a worker. Requests fail if the bucket is a directory that overlaps one of `data_directories`. `on_start`
    /// runs first on the new thread.
    pub fn new(
        data_directories: Vec<PathBuf>,
        on_start: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        Self {
            data_directories: data_directories.into(),
            on_start: Arc::new(on_start),
            queue: Mutex::default(),
        }
    }

    /// Submits a request without waiting for the bucket. `on_done` is called once with the result, usually on the
    /// worker's thread.
    pub fn submit(
        &self,
        url: Arc<str>,
        request: BucketRequest,
        on_done: impl FnOnce(BucketResult) + Send + 'static,
    ) {
        let queue = match self.queue() {
            Ok(queue) => queue,
            Err(error) => {
                return on_done(Err(unavailable(
                    request.name(),
                    format!("cannot start a thread: {error}"),
                )));
            }
        };

        if let Err(refused) = queue.send(Submitted { url, request, on_done: Box::new(on_done) }) {
            let Submitted { request, on_done, .. } = refused.0;
            on_done(Err(unavailable(request.name(), "the bucket's thread has ended")));
        }
    }

    /// Executes requests concurrently, blocks until all have completed, and returns the results in request order.
    pub fn execute_all(
        &self,
        requests: impl IntoIterator<Item = (Arc<str>, BucketRequest)>,
    ) -> Vec<BucketResult> {
        let mut awaited = Vec::new();
        for (url, request) in requests {
            let (sender, receiver) = mpsc::channel();
            awaited.push((receiver, unavailable(request.name(), "the bucket's thread has failed")));
            self.submit(url, request, move |result| _ = sender.send(result));
        }
        awaited.into_iter().map(|(receiver, lost)| receiver.recv().unwrap_or(Err(lost))).collect()
    }

    fn queue(&self) -> io::Result<UnboundedSender<Submitted>> {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        match &*queue {
            Some(sender) => Ok(sender.clone()),
            None => Ok(queue.insert(self.start_thread()?).clone()),
        }
    }

    fn start_thread(&self) -> io::Result<UnboundedSender<Submitted>> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_name(THREAD_NAME)
            .build()?;
        let shared = Shared {
            data_directories: Arc::clone(&self.data_directories),
            stores: tokio::sync::Mutex::default(),
            reads: Semaphore::new(READS_MAX),
            writes: Semaphore::new(WRITES_MAX),
            others: Semaphore::new(OTHERS_MAX),
        };

        let (sender, receiver) = unbounded_channel();
        let on_start = Arc::clone(&self.on_start);
        std::thread::Builder::new().name(THREAD_NAME.into()).spawn(move || {
            on_start();
            runtime.block_on(Arc::new(shared).serve(receiver));
            // Shut the runtime down in the background, because a hung file system would block a normal shutdown
            // forever.
            runtime.shutdown_background();
        })?;
        Ok(sender)
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Worker")
    }
}

impl Shared {
    /// Maximum number of stores kept open. A cluster reads from one URL, and may probe a second one.
    const STORES_MAX: usize = 4;

    async fn serve(self: Arc<Self>, mut queue: UnboundedReceiver<Submitted>) {
        while let Some(Submitted { url, request, on_done }) = queue.recv().await {
            let shared = Arc::clone(&self);
            tokio::spawn(async move { on_done(shared.execute(url, request).await) });
        }
    }

    /// Executes one request. A directory shows no progress, so a request to one has a timeout as a whole, which includes
    /// the time spent waiting for the concurrency limit.
    async fn execute(&self, url: Arc<str>, request: BucketRequest) -> BucketResult {
        let (turns, seconds) = match request {
            BucketRequest::Get { .. } => (&self.reads, READ_SECONDS_MAX),
            BucketRequest::Put { .. } | BucketRequest::Create { .. } => {
                (&self.writes, REQUEST_SECONDS_MAX)
            }
            BucketRequest::List { .. } | BucketRequest::Delete { .. } => {
                (&self.others, REQUEST_SECONDS_MAX)
            }
        };
        let name = request.name().to_owned();

        let is_directory = Location::parse(&url).is_ok_and(|it| it.directory().is_some());
        let work = async {
            // A client may be waiting for a read, so reads must not queue up behind a silent store.
            let is_read = matches!(request, BucketRequest::Get { .. });
            let wait = if is_read { Duration::from_secs(seconds) } else { Duration::MAX };
            let _turn =
                tokio::time::timeout(wait, turns.acquire()).await.map_err(|_| BucketError {
                    answer: Answer::Busy,
                    ..unavailable(&name, format!("no answer within {seconds} s"))
                })?;
            let store = self.store(url).await.map_err(|cause| unavailable(&name, cause))?;
            store.execute(request).await
        };
        if !is_directory {
            return work.await;
        }
        let result = tokio::time::timeout(Duration::from_secs(seconds), work).await;
        result.unwrap_or_else(|_| Err(unavailable(&name, format!("no answer within {seconds} s"))))
    }

    async fn store(&self, url: Arc<str>) -> Result<Arc<Store>, Box<str>> {
        let mut stores = self.stores.lock().await;
        if let Some((_, store)) = stores.iter().find(|(known, _)| *known == url) {
            return Ok(Arc::clone(store));
        }

        let (wanted, data_directories) = (Arc::clone(&url), Arc::clone(&self.data_directories));
        let opened =
            tokio::task::spawn_blocking(move || Store::open(&wanted, &data_directories)).await;
        let store = Arc::new(opened.map_err(|_| "the store cannot be opened")??);

        if stores.len() == Self::STORES_MAX {
            stores.remove(0);
        }
        stores.push((url, Arc::clone(&store)));
        Ok(store)
    }
}
