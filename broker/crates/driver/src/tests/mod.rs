//! Tests of the driver alone: real executors, sockets and files around a test state machine. Each runs on both backends.

mod machine;
mod runtime;

use std::cell::Cell;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::rc::Rc;
use std::time::Duration;

use corelog_data_directory::fatal::FatalReason;
use corelog_protocol::ids::ShardId;
use corelog_protocol::preamble::Preamble;
use corelog_runtime::{Executor, ExecutorConfig, IoBackend, Reactor, spawn};
use corelog_testhost::{has_io_uring, real_directory};

use self::machine::TestMachine;
use crate::Driver;
use crate::config::{Config, IoChoice};

/// Whether the host allows this backend. If not, reports the skip.
fn is_available(backend: IoBackend) -> bool {
    backend == IoBackend::Threads || has_io_uring()
}

fn on_executor(backend: IoBackend, test: impl AsyncFn()) {
    if is_available(backend) {
        let config = ExecutorConfig { io_bytes: 64 << 10, ..ExecutorConfig::default() };
        let main = async {
            let is_done = Rc::new(Cell::new(false));
            let event_loop = spawn(drive_reactor(Rc::clone(&is_done)));
            test().await;
            is_done.set(true);
            event_loop.await;
        };
        Executor::new(backend, config)
            .and_then(|executor| executor.run(main))
            .expect("an executor");
    }
}

/// The event loop for a thread without a shard.
async fn drive_reactor(is_done: Rc<Cell<bool>>) {
    let reactor = Reactor::current();
    loop {
        reactor.take_completions();
        reactor.take_events(|_, _| {});
        let is_idle = reactor.run_tasks().await;
        if is_done.get() {
            return;
        }
        if is_idle { reactor.wait(None).await } else { reactor.poll().await }
    }
}

/// Runs a test that needs an executor, but waits for nothing.
pub fn on_threads(test: impl Future<Output = ()>) {
    let executor = Executor::new(IoBackend::Threads, ExecutorConfig::default());
    executor.and_then(|executor| executor.run(test)).expect("an executor");
}

pub fn on_both_executors(test: impl AsyncFn()) {
    IoBackend::ALL.into_iter().for_each(|backend| on_executor(backend, &test));
}

/// Runs `test` once for each backend, with the settings of one shard in a new directory.
fn for_each_backend_config(test: impl Fn(Config)) {
    for (backend, choice) in
        [(IoBackend::IoUring, IoChoice::IoUring), (IoBackend::Threads, IoChoice::Threads)]
    {
        let Some(directory) = real_directory().filter(|_| is_available(backend)) else { continue };
        println!("on {backend}");
        let mut config = Config::embedded(directory.path());
        config.shards = 1;
        config.free_bytes_min = 0;
        config.memory.io_bytes = 64 << 10;
        config.runtime.io = choice;
        config.runtime.share_cores = true;
        test(config);
    }
}

fn start(config: &Config, shards: usize) -> Driver {
    let cores = corelog_testhost::cores(shards);
    start_driver(Config { shards, cores, ..config.clone() }).expect("it starts")
}

fn connect(broker: &Driver, shard: ShardId) -> TcpStream {
    connect_to(broker.address(), shard)
}

fn connect_to(address: SocketAddr, shard: ShardId) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_nodelay(true).expect("a socket");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket");
    stream.write_all(&Preamble { shard }.encode()).expect("a preamble");
    stream
}

/// Blocks the shard until the returned socket is dropped. The shard then executes `further_lines`.
fn block_shard(stream: &mut TcpStream, further_lines: &str) -> TcpStream {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let address = listener.local_addr().expect("bound");
    stream.write_all(format!("block {address}\n{further_lines}").as_bytes()).expect("sent");
    listener.accept().expect("the shard is blocked").0
}

fn reset(stream: TcpStream) {
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).expect("a socket");
}

fn ask(stream: &mut TcpStream, line: &str) -> String {
    stream.write_all(format!("{line}\n").as_bytes()).expect("asked");
    read_line(stream)
}

/// Retries interrupted reads: another test sends a signal to this process.
fn read(stream: &mut TcpStream, bytes: &mut [u8]) -> std::io::Result<usize> {
    loop {
        match stream.read(bytes) {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

fn read_line(stream: &mut TcpStream) -> String {
    let mut line = Vec::new();
    let mut byte = [0];
    loop {
        match read(stream, &mut byte).expect("answered") {
            1 if byte[0] != b'\n' => line.push(byte[0]),
            _ => break,
        }
    }
    String::from_utf8(line).expect("text")
}

#[test]
fn connection_is_closed_after_its_last_send() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let mut stream = connect(&broker, ShardId::ANY);
        assert_eq!(ask(&mut stream, "echo hello"), "echo hello");
        assert_eq!(ask(&mut stream, "turn"), "turned");
        assert_eq!(ask(&mut stream, "wait"), "woken");
        assert_eq!(ask(&mut stream, "bye"), "bye");
        assert_eq!(read(&mut stream, &mut [0]).expect("the end"), 0);
        assert!(broker.counters().total("steps") > 0);
        broker.stop();
    });
}

#[test]
fn loop_sleeps_between_requests() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let mut stream = connect(&broker, ShardId::ANY);
        assert_eq!(ask(&mut stream, "disk"), "toured");
        for _ in 0..10 {
            assert_eq!(ask(&mut stream, "wait"), "woken");
        }
        // A spinning loop would make tens of thousands of passes for the same few steps.
        let counters = broker.counters();
        assert!(
            counters.total("driver_loop_passes") < 10 * counters.total("steps"),
            "{counters:?}"
        );
        broker.stop();
    });
}

#[test]
fn many_dials_send_preambles_and_leave_no_connection_open() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let mut stream = connect(&broker, ShardId::ANY);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let port = listener.local_addr().expect("bound").port();
        // More than `DIALS_MAX`.
        let count = 100;
        stream.write_all(format!("dial {port} {count}\n").as_bytes()).expect("asked");
        for _ in 0..count {
            let (mut dialed, _) = listener.accept().expect("dialed");
            dialed.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket");
            let mut all = Vec::new();
            dialed.read_to_end(&mut all).expect("closed");
            assert_eq!(all, Preamble { shard: ShardId(3) }.encode());
        }
        assert_eq!(read_line(&mut stream), format!("{count} stood, 0 refused"));
        drop(listener);
        assert_eq!(
            ask(&mut stream, &format!("dial {port} 3")),
            "0 stood, 3 refused",
            "nobody listens there"
        );
        broker.stop();
    });
}

#[test]
fn last_reply_arrives_although_the_broker_left_bytes_unread() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        for _ in 0..20 {
            let mut stream = connect(&broker, ShardId::ANY);
            let mut text = b"bye\n".to_vec();
            // More than fits in one read, so that some bytes are still unread when the connection closes.
            text.resize(256 << 10, b'x');
            stream.write_all(&text).expect("sent");
            assert_eq!(read_line(&mut stream), "bye");
            assert_eq!(read(&mut stream, &mut [0]).expect("a good end"), 0);
        }
        broker.stop();
    });
}

#[test]
fn bytes_that_have_arrived_are_delivered_although_a_send_fails() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let mut stream = connect(&broker, ShardId::ANY);

        // While the shard is blocked, another line arrives and the client resets the connection, so the echo fails.
        let block = block_shard(&mut stream, "echo late\n");
        stream.write_all(b"count\n").expect("sent");
        reset(stream);
        drop(block);

        assert_eq!(ask(&mut connect(&broker, ShardId::ANY), "wait"), "woken");
        assert_eq!(broker.counters().total("counted"), 1);
        broker.stop();
    });
}

#[test]
fn bytes_of_a_connection_that_was_reset_before_its_accept_are_delivered() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let mut other = connect(&broker, ShardId::ANY);
        let block = block_shard(&mut other, "");

        let mut stream = connect(&broker, ShardId::ANY);
        stream.write_all(b"count\n").expect("sent");
        reset(stream);
        drop(block);

        assert_eq!(ask(&mut connect(&broker, ShardId::ANY), "wait"), "woken");
        assert_eq!(broker.counters().total("counted"), 1);
        broker.stop();
    });
}

#[test]
fn send_larger_than_the_socket_buffer_arrives_complete() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let mut stream = connect(&broker, ShardId::ANY);
        let bytes = 24 << 20;
        stream.write_all(format!("fill {bytes}\necho after\n").as_bytes()).expect("asked");
        // The client does not read until the socket's buffer is full.
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        while broker.counters().total("driver_sends_blocked") == 0 {
            assert!(std::time::Instant::now() < deadline, "no send has blocked");
            std::thread::sleep(Duration::from_millis(5));
        }

        let mut filled = vec![0; bytes];
        stream.read_exact(&mut filled).expect("answered");
        assert!(filled.iter().all(|byte| *byte == b'x'));
        assert_eq!(read_line(&mut stream), "echo after");
        broker.stop();
    });
}

#[test]
fn connection_is_routed_to_the_shard_of_its_preamble() {
    for_each_backend_config(|config| {
        let broker = start(&config, 2);
        for _ in 0..8 {
            for shard in 0..2 {
                let mut stream = connect(&broker, ShardId(shard));
                assert_eq!(ask(&mut stream, "who"), shard.to_string());
            }
        }
        // A shard number that no longer exists means "any".
        let mut stream = connect(&broker, ShardId(77));
        assert!(["0", "1"].contains(&ask(&mut stream, "who").as_str()));
        assert_eq!(ask(&mut stream, "tell"), "told");
        broker.stop();
    });
}

#[test]
fn connection_with_invalid_preamble_is_closed_without_reply() {
    for_each_backend_config(|mut config| {
        config.network.preamble_ms_max = 2_500;
        let broker = start_driver(config).expect("it starts");
        let mut damaged = Preamble { shard: ShardId(0) }.encode();
        damaged[15] ^= 1;
        let cases: [&[u8]; 5] =
            [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x02\x00", b"G", &damaged, b"CRLG"];
        // A connection that closes without sending a byte is not counted as refused.
        drop(TcpStream::connect(broker.address()).expect("it listens"));
        for bytes in cases {
            let mut stream = TcpStream::connect(broker.address()).expect("it listens");
            stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket");
            stream.write_all(bytes).expect("sent");
            // A reset counts as closed: the broker did not read everything that was sent.
            let answered = read(&mut stream, &mut [0; 16]).unwrap_or(0);
            assert_eq!(answered, 0, "{bytes:?}");
        }
        // The client may see the connection close slightly before the counter changes.
        let refused = || broker.counters().total("driver_preambles_refused");
        let given_up = std::time::Instant::now() + Duration::from_secs(20);
        while refused() < cases.len() as u64 && std::time::Instant::now() < given_up {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(refused(), cases.len() as u64);
        let mut stream = connect(&broker, ShardId(0));
        assert_eq!(ask(&mut stream, "echo still here"), "echo still here");
        broker.stop();
    });
}

#[test]
fn all_disk_requests_return_the_documented_results() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let mut stream = connect(&broker, ShardId::ANY);
        assert_eq!(ask(&mut stream, "disk"), "toured");
        assert_eq!(ask(&mut stream, "disk"), "toured");
        broker.stop();
    });
}

#[test]
fn directory_can_be_reopened_after_stop_and_after_abort() {
    for_each_backend_config(|config| {
        let cluster = {
            let broker = start(&config, 1);
            let cluster = broker.cluster();
            broker.stop();
            cluster
        };
        for shards in [2, 1, 2] {
            let broker = start(&config, shards);
            assert_eq!((broker.cluster(), broker.shards()), (cluster, shards));
            let mut stream = connect(&broker, ShardId::ANY);
            assert_eq!(ask(&mut stream, "echo again"), "echo again");
            broker.abort();
            // The client sees the close immediately.
            assert_eq!(read(&mut stream, &mut [0]).unwrap_or(0), 0);
        }
    });
}

#[test]
fn stopping_shard_accepts_connections_until_it_has_stopped() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let mut first = connect(&broker, ShardId::ANY);
        assert_eq!(ask(&mut first, "stay"), "staying");
        let address = broker.address();
        std::thread::scope(|scope| {
            let stopping = scope.spawn(move || broker.stop());
            for _ in 0..20 {
                let mut other = connect_to(address, ShardId::ANY);
                assert_eq!(ask(&mut other, "echo here"), "echo here");
                std::thread::sleep(Duration::from_millis(5));
            }
            assert!(!stopping.is_finished());
            first.write_all(b"leave\n").expect("asked");
        });
        assert!(TcpStream::connect(address).is_err());
    });
}

#[test]
fn abort_releases_the_port_and_connections_without_preamble() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let address = broker.address();
        let mut stream = connect(&broker, ShardId::ANY);
        assert_eq!(ask(&mut stream, "echo hello"), "echo hello");
        let mut silent = TcpStream::connect(address).expect("it listens");
        silent.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket");
        // Connections are accepted in order: when a later one is served, the silent one was accepted.
        assert_eq!(ask(&mut connect(&broker, ShardId::ANY), "echo later"), "echo later");
        broker.abort();
        assert_eq!(read(&mut silent, &mut [0]).unwrap_or(0), 0);
        assert!(TcpStream::connect(address).is_err(), "nobody listens any more");
    });
}

#[test]
fn full_disk_prevents_the_first_start_but_not_a_restart() {
    for_each_backend_config(|config| {
        let full = Config { free_bytes_min: u64::MAX, ..config.clone() };
        let error = start_driver(full.clone()).expect_err("no room to begin");
        assert_eq!(error.reason(), FatalReason::DiskFull);
        start(&config, 1).stop();
        start_driver(full).expect("what it has can be read").stop();
    });
}

#[test]
fn start_fails_if_directory_or_port_is_in_use() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let again = config.clone();
        let error = start_driver(again).expect_err("in use");
        assert_eq!(error.reason(), FatalReason::DirectoryInUse, "{error}");

        let other = real_directory().expect("a second directory");
        let same_port =
            Config { data: vec![other.path().into()], listen: broker.address(), ..config };
        let error = start_driver(same_port).expect_err("taken");
        assert_eq!(error.reason(), FatalReason::Listen, "{error}");
        broker.stop();
    });
}

#[test]
fn more_ready_connections_than_one_round_takes_are_all_served() {
    for_each_backend_config(|config| {
        let broker = start(&config, 1);
        let open = |_| {
            let mut stream = connect(&broker, ShardId::ANY);
            assert_eq!(ask(&mut stream, "who"), "0");
            stream
        };
        let mut streams: Vec<_> = (0..corelog_runtime::EVENTS_MAX + 10).map(open).collect();

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        writeln!(streams[0], "block {}", listener.local_addr().expect("bound")).expect("asked");
        let block = listener.accept().expect("the shard is blocked");
        streams.iter_mut().for_each(|stream| stream.write_all(b"who\n").expect("asked"));
        drop(block);

        streams.iter_mut().for_each(|stream| assert_eq!(read_line(stream), "0"));
        broker.stop();
    });
}

fn start_driver(config: Config) -> Result<Driver, corelog_data_directory::StartError> {
    let prepared = crate::prepare(&config)?;
    Driver::start_with(
        &config,
        prepared,
        crate::process::monitor::Monitor::new(&config),
        TestMachine::make,
    )
}
