//! The noisy neighbours. Each has its own client id, and one thread per client.
//!
//! The broker may throttle or reject a load. The load's clients then keep going, and reconnect if necessary.

use std::fmt;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use corelog_kafka::message::*;
use corelog_protocol::batch::{Compression, Header};
use corelog_protocol::compression::pack_batch;
use corelog_rig::kafka::{Call, Connection};
use corelog_rig::report::{megabytes, thousands};
use corelog_rig::{kafka, os};

use super::Arguments;
use super::target::Target;

/// The topic with old records. Each cold reader reads one of its partitions.
const BACKLOG: &str = "backlog";
/// A second topic with the same records, stored only in the bucket.
const ARCHIVE: &str = "archive";
const BACKLOG_PARTITIONS: i32 = 50;
const BACKLOG_BATCH_RECORDS: u32 = 100;
const RECORD: [u8; 1_000] = [7; 1_000];
const BACKLOG_BATCH_BYTES: usize = BACKLOG_BATCH_RECORDS as usize * RECORD.len();
/// The topic for the loads that flood the broker with groups and ids.
const WIDE: &str = "wide";
const WIDE_PARTITIONS: i32 = 200;
/// The topic that receives all large or expensive batches.
const SINK: &str = "sink";
/// A client's backoff after a rejection or a closed connection.
const BACKOFF: Duration = Duration::from_millis(20);

/// The kinds of noisy neighbour. Those that leave state or work behind come last.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Load {
    /// 8 connections produce batches of 1 MB
    Bulk,
    /// 50 consumers read old records
    ColdReaders,
    /// 50 consumers read records from a bucket; not on Kafka
    BucketReaders,
    /// 100 clients connect, ask for all topics, and disconnect
    Storm,
    /// 200 consumers ask for 50 MB each, and never read the response
    Frozen,
    /// 40 consumers wait for records in all idle topics
    Waiting,
    /// 30 producers send records of 10 MB
    LargeRecords,
    /// 16 producers send small compressed batches with 8 million headers
    Batches,
    /// 32 clients commit 200 offsets, each time in a new group
    Groups,
    /// 32 clients keep creating transactional ids, and write to 20 partitions with new producer ids
    Ids,
    /// 8 clients join new groups with expensive subscription patterns
    Patterns,
}

impl Load {
    /// Open file limit for this load. The limit is generous because the broker inherits it, and allows each application
    /// only a share of that limit.
    pub fn open_files(self) -> u64 {
        20 * self.clients() as u64
    }

    fn clients(self) -> i32 {
        match self {
            Self::Bulk | Self::Patterns => 8,
            Self::ColdReaders | Self::BucketReaders => BACKLOG_PARTITIONS,
            Self::Storm => 100,
            Self::Frozen => 200,
            Self::Waiting => 40,
            Self::LargeRecords => 30,
            Self::Batches => 16,
            Self::Groups | Self::Ids => 32,
        }
    }
}

/// A broker on which the loads' topics have been created.
pub struct Loads {
    address: SocketAddr,
    idle_topics: Vec<String>,
    /// Batches in each partition of the backlog.
    backlog_batches: usize,
}

/// How much service a load received.
#[derive(Default)]
pub struct Served {
    pub requests: u64,
    bytes: u64,
    /// Rejections and closed connections.
    failures: u64,
    first_failure: Option<String>,
    time: Duration,
}

impl Loads {
    pub fn prepare(target: &mut Target, arguments: &Arguments, chosen: &[Load]) -> Result<Self> {
        let address = target.kafka_address();
        let round_bytes = BACKLOG_PARTITIONS as usize * BACKLOG_BATCH_BYTES;
        let backlog_batches = (arguments.backlog_mb * 1_000_000 / round_bytes).max(1);

        // Create the archive first, so that no other topic is evicted from disk.
        if chosen.contains(&Load::BucketReaders) {
            create_backlog(address, ARCHIVE, backlog_batches)?;
            target.move_records_to_bucket()?;
        }

        let mut connection = Connection::open(address, "setup")?;
        // The first coordinator lookup creates the coordinator's topic, so do one lookup for groups and one for
        // transactions.
        for key_type in [0, 1] {
            connection.call(&FindCoordinatorRequest {
                key: "setup".into(),
                key_type,
                ..Default::default()
            })?;
        }

        let idle_topics: Vec<_> = (0..arguments.topics).map(kafka::topic_name).collect();
        connection.create_topics(&idle_topics, 1, &[])?;
        connection.create_topics(&[WIDE.into()], WIDE_PARTITIONS, &[])?;
        let configs = [("max.message.bytes", "12000000"), ("retention.bytes", "1000000000")];
        connection.create_topics(&[SINK.into()], 1, &configs)?;

        if chosen.iter().any(|load| matches!(load, Load::ColdReaders | Load::Frozen)) {
            create_backlog(address, BACKLOG, backlog_batches)?;
        }
        Ok(Self { address, idle_topics, backlog_batches })
    }

    /// Runs a load until `measure` returns.
    pub fn during(&self, load: Load, measure: impl FnOnce() -> Result<()>) -> Result<Served> {
        let application = &Application {
            loads: self,
            load,
            repeated: self.repeated_request(load)?,
            name_count: AtomicU64::new(0),
            state: Mutex::default(),
            stopped: Condvar::new(),
        };
        let begin = Instant::now();
        std::thread::scope(|scope| {
            for client in 0..load.clients() {
                scope.spawn(move || application.run_client(client));
            }
            let measured = measure();
            let served = Served { time: begin.elapsed(), ..application.stop() };
            measured.map(|()| served)
        })
    }

    /// Encodes the request that all clients of a load repeat. Returns no bytes if the clients send different requests.
    fn repeated_request(&self, load: Load) -> Result<Vec<u8>> {
        let client_id = load.to_string();
        let produce = |batch: &[u8]| kafka::produce(SINK, 0..1, batch).encode(&client_id);
        let fetch = |topics| {
            FetchRequest { topics, max_wait_ms: 500, min_bytes: 1, ..Default::default() }
                .encode(&client_id)
        };
        Ok(match load {
            Load::Bulk => produce(kafka::batch_of(1_000, &RECORD, &[])?.finish()),
            Load::LargeRecords => produce(kafka::batch_of(1, &vec![7; 10_000_000], &[])?.finish()),
            Load::Batches => {
                let headers = [Header { name: "", value: None }; 256];
                let plain = kafka::batch_of(31_250, &[], &headers)?.take(Vec::new());
                produce(&pack_batch(Compression::Zstd, plain))
            }
            Load::Storm => {
                MetadataRequest { topics: None, ..Default::default() }.encode(&client_id)
            }
            // A broker may trim a response so that it fits into the socket buffers. Send the request several times, so
            // that the buffers fill up anyway.
            Load::Frozen => {
                fetch(vec![kafka::fetched_topic(BACKLOG, 0..BACKLOG_PARTITIONS, 0)]).repeat(8)
            }
            Load::Waiting => fetch(
                self.idle_topics.iter().map(|name| kafka::fetched_topic(name, 0..1, 0)).collect(),
            ),
            Load::ColdReaders | Load::BucketReaders | Load::Groups | Load::Ids | Load::Patterns => {
                Vec::new()
            }
        })
    }
}

/// Creates a topic with the given number of batches in each partition.
fn create_backlog(address: SocketAddr, topic: &str, batches: usize) -> Result<()> {
    let mut connection = Connection::open(address, "setup")?;
    connection.create_topics(&[topic.into()], BACKLOG_PARTITIONS, &[])?;

    let mut batch = kafka::batch_of(BACKLOG_BATCH_RECORDS, &RECORD, &[])?;
    let round = kafka::produce(topic, 0..BACKLOG_PARTITIONS, batch.finish());
    for _ in 0..batches {
        connection.call(&round)?;
    }
    Ok(())
}

/// A running load.
struct Application<'a> {
    loads: &'a Loads,
    load: Load,
    repeated: Vec<u8>,
    name_count: AtomicU64,
    state: Mutex<State>,
    stopped: Condvar,
}

#[derive(Default)]
struct State {
    is_stopped: bool,
    sockets: Vec<Weak<TcpStream>>,
    served: Served,
}

impl Application<'_> {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops all clients, including those that are waiting for the broker.
    fn stop(&self) -> Served {
        let mut state = self.state();
        state.is_stopped = true;
        for socket in state.sockets.iter().filter_map(Weak::upgrade) {
            _ = socket.shutdown(Shutdown::Both);
        }
        self.stopped.notify_all();
        std::mem::take(&mut state.served)
    }

    fn run_client(&self, client: i32) {
        // Run at idle priority, so that the bench's own threads never take the CPU from the victim. Only the broker may
        // delay the victim.
        _ = os::run_only_when_idle();
        while !self.state().is_stopped {
            if let Err(error) =
                self.connect().and_then(|connection| self.use_connection(connection, client))
            {
                self.on_failure(format!("{error:#}"));
            }
        }
    }

    fn connect(&self) -> Result<Connection> {
        let connection = Connection::open(self.loads.address, &self.load.to_string())?;
        let mut state = self.state();
        ensure!(!state.is_stopped, "the load has ended");
        state.sockets.retain(|socket| socket.strong_count() > 0);
        state.sockets.push(connection.socket());
        Ok(connection)
    }

    /// Sends the load over one connection. Most loads continue until the connection fails. To end them, `stop` breaks
    /// the connection.
    fn use_connection(&self, mut connection: Connection, client: i32) -> Result<()> {
        let connection = &mut connection;
        loop {
            match self.load {
                Load::Bulk | Load::LargeRecords | Load::Batches => {
                    self.exchange::<ProduceRequest>(connection, &self.repeated)?;
                }
                Load::ColdReaders => self.read_backlog(connection, BACKLOG, client)?,
                Load::BucketReaders => self.read_backlog(connection, ARCHIVE, client)?,
                Load::Storm => return self.repeat_undecoded(connection),
                Load::Waiting => self.repeat_undecoded(connection)?,
                Load::Frozen => return self.freeze(connection),
                Load::Groups => {
                    self.call(
                        connection,
                        &kafka::commit(&self.new_name(), WIDE, WIDE_PARTITIONS, 0),
                    )?;
                }
                Load::Ids => self.take_ids(connection)?,
                Load::Patterns => {
                    let mut join = kafka::join(&self.new_name());
                    join.subscribed_topic_regex = Some(format!("(?:.*){{80}}{}", join.group_id));
                    self.call(connection, &join)?;
                }
            }
        }
    }

    fn repeat_undecoded(&self, connection: &mut Connection) -> Result<()> {
        connection.send(&self.repeated)?;
        self.on_served(connection.receive_bytes()?.len());
        Ok(())
    }

    fn freeze(&self, connection: &mut Connection) -> Result<()> {
        connection.send(&self.repeated)?;
        connection.receive_length()?;
        self.on_served(0);
        drop(self.stopped.wait_while(self.state(), |state| !state.is_stopped));
        Ok(())
    }

    /// Reads one partition once. All batches have the same size, so the next offset can be computed from the length of
    /// a response.
    fn read_backlog(&self, connection: &mut Connection, topic: &str, partition: i32) -> Result<()> {
        let mut batches = 0;
        while batches < self.loads.backlog_batches {
            let offset = batches as i64 * i64::from(BACKLOG_BATCH_RECORDS);
            let topics = vec![kafka::fetched_topic(topic, partition..=partition, offset)];
            let fetch =
                FetchRequest { topics, max_wait_ms: 500, min_bytes: 1, ..Default::default() };
            connection.send(&fetch.encode(&self.load.to_string()))?;

            let bytes = connection.receive_bytes()?.len();
            if bytes < BACKLOG_BATCH_BYTES {
                self.on_failure("a fetch has got no records".into());
            } else {
                self.on_served(bytes);
                batches += bytes / BACKLOG_BATCH_BYTES;
            }
        }
        Ok(())
    }

    fn take_ids(&self, connection: &mut Connection) -> Result<()> {
        self.call(connection, &kafka::init_producer(Some(self.new_name())))?;
        if let Some(producer) = self.call(connection, &kafka::init_producer(None))? {
            let mut batch = kafka::batch_of(1, &[], &[])?;
            kafka::stamp(&mut batch, &producer, 0)?;
            self.call(connection, &kafka::produce(WIDE, 0..20, batch.finish()))?;
        }
        Ok(())
    }

    fn new_name(&self) -> String {
        format!("{}-{}", self.load, self.name_count.fetch_add(1, Ordering::Relaxed))
    }

    fn call<R: Call>(
        &self,
        connection: &mut Connection,
        request: &R,
    ) -> Result<Option<R::Response>> {
        self.exchange::<R>(connection, &request.encode(&self.load.to_string()))
    }

    /// Sends one request, and counts it. Returns `None` if the broker rejected it.
    fn exchange<R: Call>(
        &self,
        connection: &mut Connection,
        request: &[u8],
    ) -> Result<Option<R::Response>> {
        let response = connection.exchange::<R>(request)?;
        if let Some(error) = R::error(&response) {
            self.on_failure(format!("{}: {error:?}", R::NAME));
            return Ok(None);
        }
        self.on_served(request.len());
        Ok(Some(response))
    }

    fn on_served(&self, bytes: usize) {
        let mut state = self.state();
        state.served.requests += 1;
        state.served.bytes += bytes as u64;
    }

    fn on_failure(&self, text: String) {
        let mut state = self.state();
        state.served.failures += 1;
        state.served.first_failure.get_or_insert(text);
        drop(state);
        std::thread::sleep(BACKOFF);
    }
}

impl fmt::Display for Served {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = megabytes((self.bytes as f64 / self.time.as_secs_f64()) as u64);
        let requests = thousands(self.requests as f64);
        let requests_per_second = self.requests as f64 / self.time.as_secs_f64();
        write!(f, "{requests} requests served, {requests_per_second:.1} and {rate} a second")?;
        match &self.first_failure {
            Some(first) => write!(f, "; {} failed, first {first}", thousands(self.failures as f64)),
            None => Ok(()),
        }
    }
}
