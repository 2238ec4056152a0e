//! Shared parts of the tests that start brokers over real sockets and files.

pub mod raw;

use std::cell::RefCell;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corelog::{Builder, Client, Durability, Producer, Record};
use corelog_broker::config::Config;
use corelog_driver::ReservedPorts;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::Hello;
use corelog_protocol::preamble::Preamble;
pub use corelog_testhost::{has_io_uring, real_directory};

/// Time limit for anything that a test waits for, long enough even for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Settings of a small broker with one shard.
pub fn small_config(directory: &Path) -> Config {
    let mut config = Config::embedded(directory);
    config.shards = 1;
    config.free_bytes_min = 0;
    config.log.segment_bytes = 4 << 20;
    // Tests rely on a fixed number of lanes, however many partitions they create.
    config.log.lanes_per_shard_max = 1;
    config
}

/// Returns `config` with this many shards. They share cores if the host has too few.
pub fn with_shards(mut config: Config, shards: usize) -> Config {
    config.shards = shards;
    config.cores = corelog_testhost::cores(shards);
    config.runtime.share_cores = true;
    config
}

/// Returns a free address for a broker that starts later. The kernel does not choose its port again until the calling
/// thread ends.
pub fn reserve_address() -> SocketAddr {
    thread_local!(static PORTS: RefCell<ReservedPorts> = RefCell::default());
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    PORTS.with_borrow_mut(|ports| ports.reserve(any_port)).expect("a free port")
}

/// Retries until `attempt` succeeds, because lanes have no leaders right after startup.
#[track_caller]
pub fn eventually<T, E: std::fmt::Debug>(
    time_max: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let limit = Instant::now() + time_max;
    loop {
        match attempt() {
            Ok(done) => return done,
            Err(error) if Instant::now() > limit => panic!("not in time: {error:?}"),
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

pub fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("it listens");
    stream.set_nodelay(true).expect("a socket");
    stream.set_read_timeout(Some(PATIENCE)).expect("a socket");
    stream
}

pub fn preamble() -> Vec<u8> {
    Preamble { shard: ShardId::ANY }.encode().to_vec()
}

/// Connects and completes the preamble and the hello.
pub fn greet(address: SocketAddr) -> TcpStream {
    let mut stream = connect(address);
    let mut bytes = preamble();
    Hello::new("stranger").encode(1, &mut bytes);
    stream.write_all(&bytes).expect("sent");
    let reply = read_frame(&mut stream).expect("an answer");
    assert_eq!(reply.0.kind, FrameKind::HelloReply);
    stream
}

/// Reads one frame, or returns `None` if the connection has been closed or reset.
pub fn read_frame(stream: &mut TcpStream) -> Option<(FrameHeader, Vec<u8>)> {
    let mut bytes = vec![0; 32];
    stream.read_exact(&mut bytes).ok()?;
    let header = FrameHeader::decode(&bytes, 1 << 20).expect("a sound frame");
    bytes.resize(header.frame_bytes(), 0);
    stream.read_exact(&mut bytes[32..]).ok()?;
    let control = header.control(&bytes).expect("a sound frame").to_vec();
    Some((header, control))
}

pub fn builder(addresses: &[SocketAddr], level: Durability) -> Builder {
    addresses.iter().fold(Client::builder().durability(level), |all, one| all.address(*one))
}

/// Sends `count` more numbered records, and waits until all are acknowledged.
pub fn send_numbered(producer: &Producer, topic: &str, sent: &mut u64, count: u64) {
    let send = |_| {
        *sent += 1;
        let value = format!("record {sent}");
        producer.send(&Record::to(topic).key(&value).value(&value)).expect("room")
    };
    for handle in (0..count).map(send).collect::<Vec<_>>() {
        handle.wait().expect("acknowledged");
    }
}

/// Produces until `is_over`. Returns the number of records, all of them acknowledged.
pub fn produce_steadily(client: &Client, topic: &str, is_over: &AtomicBool) -> u64 {
    let (producer, mut sent) = (client.producer(), 0);
    while !is_over.load(Ordering::Relaxed) {
        send_numbered(&producer, topic, &mut sent, 20);
        std::thread::sleep(Duration::from_millis(5));
    }
    sent
}
