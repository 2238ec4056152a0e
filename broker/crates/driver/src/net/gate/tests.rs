//! Tests the gate thread with real sockets, and the connections that it hands off. The tests stand in for the shards.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::SystemTime;

use corelog_base::io::connection::{DialId, KeyHolder, Transport};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::random::Random;
use corelog_base::io::verify::{PasswordCheck, Verdict};
use corelog_keys::{ClusterKey, KeyringSettings};
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::preamble::Preamble;
use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism, Verifier};
use rustix::event::{PollFd, PollFlags, poll};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::*;
use crate::executor::command::{Command, CommandReceiver};
use crate::executor::memory::DmaMemory;
use crate::net::connections::{
    Closing, Connection, Connections, Flushed, Input, Received, Stream, TRANSFER_BYTES_MAX,
};
use crate::net::tls::CIPHERTEXT_BYTES;

const PATIENCE: Duration = Duration::from_secs(60);

type TlsClient = StreamOwned<ClientConnection, TcpStream>;

/// The gate of a broker with two shards. Shard 0 accepts and dials.
struct Fixture {
    gate: Option<Gate>,
    handle: GateHandle,
    keyring: Arc<Keyring>,
    shards: Vec<CommandReceiver>,
}

fn new_key() -> ClusterKey {
    ClusterKey::generate("admin", &"password".into()).unwrap()
}

fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    client.set_nodelay(true).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    (client, listener.accept().unwrap().0)
}

impl Fixture {
    fn new() -> Self {
        Self::start(&new_key(), 1, |_| {})
    }

    fn start(key: &ClusterKey, broker: u32, adjust: impl Fn(&mut GateConfig)) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("cluster.key");
        key.save(&path).unwrap();
        let settings = KeyringSettings {
            key: path,
            broker: BrokerId(broker),
            hosts: Vec::new(),
            own_certificate: None,
            client_authority: None,
            tokens: None,
        };
        let keyring = Arc::new(Keyring::open(settings, SystemTime::now()).unwrap());
        let mut config = GateConfig {
            jobs_max: JOBS_MAX,
            time_max: PATIENCE * 2,
            plaintext_clients: false,
            shares_cores: false,
        };
        adjust(&mut config);
        let (handles, shards) = (0..2).map(|_| ShardHandle::new().unwrap()).unzip();
        let gate = Gate::start(config, Arc::clone(&keyring), handles).unwrap();
        let handle = gate.handle(0);
        Self { gate: Some(gate), handle, keyring, shards }
    }

    fn accept(&self, socket: TcpStream, protocol: Protocol, from: &str) {
        let peer = SocketAddr::new(from.parse().unwrap(), 1);
        let mut arrival = Arrival { socket: socket.into(), peer, protocol };
        while let Err(returned) = self.handle.accept(arrival) {
            arrival = returned;
            std::thread::yield_now();
        }
    }

    fn connect(&self, protocol: Protocol, from: &str) -> TcpStream {
        let (client, accepted) = socket_pair();
        self.accept(accepted, protocol, from);
        client
    }

    fn client_session(
        &self,
        version: &'static rustls::SupportedProtocolVersion,
    ) -> ClientConnection {
        let key = self.keyring.key();
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(key.authorities_pem().as_bytes()).unwrap())
            .unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        ClientConnection::new(config.into(), key.server_name().to_owned().try_into().unwrap())
            .unwrap()
    }

    /// Returns both ends of a native connection to shard 1, whose client has sent `first` with the preamble.
    fn open(&self, first: &[u8]) -> (TlsClient, Connection) {
        let session = self.client_session(&rustls::version::TLS13);
        let mut client = StreamOwned::new(session, self.connect(Protocol::Native, "10.0.0.9"));
        client.write_all(&[&Preamble { shard: ShardId(1) }.encode()[..], first].concat()).unwrap();
        let (stream, transport) = self.admitted(1);
        assert_eq!(transport, Transport::Tls);
        (client, Connection::new(stream))
    }

    /// Returns the next command for a shard, skipping rejection counts.
    fn next(&self, shard: usize) -> Command {
        let limit = Instant::now() + PATIENCE;
        loop {
            match self.shards[shard].commands.pop() {
                Some(Command::Rejected(_)) => {}
                Some(command) => return command,
                None => std::thread::sleep(Duration::from_millis(1)),
            }
            assert!(Instant::now() < limit, "no command for shard {shard}");
        }
    }

    fn admitted(&self, shard: usize) -> (Stream, Transport) {
        match self.next(shard) {
            Command::Admit { stream, transport, .. } => (stream, transport),
            other => panic!("{other:?}"),
        }
    }

    /// Dials shard 1 of `broker` over `socket`.
    fn dial(&self, socket: TcpStream, broker: u32) -> Option<Stream> {
        let (address, broker) = (socket.local_addr().unwrap(), BrokerId(broker));
        self.handle
            .dial(socket.into(), Dial { dial: DialId(7), address, broker, shard: ShardId(1) });
        match self.next(0) {
            Command::Dialed(DialId(7), stream) => stream,
            other => panic!("{other:?}"),
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if let Some(gate) = self.gate.take() {
            gate.end(Instant::now() + PATIENCE);
        }
    }
}

/// Reads like a shard, waiting for the socket only if the connection reports no input. Returns `None` if the connection
/// has closed.
fn read_some(connection: &mut Connection, target: &mut [u8]) -> Option<usize> {
    let scratch = &mut [0; CIPHERTEXT_BYTES];
    loop {
        if !connection.has_input() {
            let mut socket = [PollFd::new(&connection.socket, PollFlags::IN)];
            let timeout = PATIENCE.try_into().unwrap();
            assert_ne!(poll(&mut socket, Some(&timeout)), Ok(0), "no input in time");
            connection.on_input(Input::Available);
        }
        match connection.read(target, scratch) {
            Received::Bytes(0) | Received::Nothing => {}
            Received::Bytes(count) => return Some(count),
            Received::Ended => return None,
        }
    }
}

fn read_exactly(connection: &mut Connection, len: usize) -> Vec<u8> {
    let (mut bytes, mut have) = (vec![0; len], 0);
    while have < len {
        have += read_some(connection, &mut bytes[have..]).expect("open");
    }
    bytes
}

/// Returns everything that the gate sends before it closes. A reset counts as a close.
fn read_until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Err(error) = stream.read_to_end(&mut bytes) {
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
    bytes
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}

#[test]
fn bytes_behind_the_preamble_reach_the_named_shard_through_targets_of_any_size() {
    let (fixture, data) = (Fixture::new(), pattern(600_000));
    let (mut client, mut connection) = fixture.open(&data[..20_000]);
    // No more bytes arrive, so there is no event either. All of this must come from the buffers and the socket.
    let mut received = read_exactly(&mut connection, 7);
    received.extend(read_exactly(&mut connection, 20_000 - 7));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            data[20_000..].chunks(50_001).for_each(|chunk| client.write_all(chunk).unwrap());
            client.conn.send_close_notify();
            client.flush().unwrap();
        });
        for room in [1, 16_384, 5, 65_536, 16_383, 200_000, 1_000].into_iter().cycle() {
            let mut target = vec![0; room];
            let Some(count) = read_some(&mut connection, &mut target) else { break };
            received.extend(&target[..count]);
        }
    });
    assert!(received == data);
}

#[test]
fn kafka_client_with_tls_12_stays_on_the_accepting_shard_and_is_refused_on_the_native_port() {
    let fixture = Fixture::new();
    let connect = |protocol| {
        let session = fixture.client_session(&rustls::version::TLS12);
        StreamOwned::new(session, fixture.connect(protocol, "10.0.0.9"))
    };
    let mut client = connect(Protocol::Kafka);
    client.write_all(b"request").unwrap();
    assert_eq!(read_exactly(&mut Connection::new(fixture.admitted(0).0), 7), b"request");
    let error = connect(Protocol::Native).write_all(b"request").unwrap_err();
    assert!(error.to_string().contains("ProtocolVersion"), "{error}");
}

#[test]
fn send_completes_when_the_kernel_has_its_ciphertext_and_buffers_count_until_then() {
    let fixture = Fixture::new();
    let (mut client, mut connection) = fixture.open(b"");
    socket2::SockRef::from(&connection.socket).set_send_buffer_size(4096).unwrap();
    crate::tests::on_threads(async {
        let (mut memory, data) = (DmaMemory::new(), pattern(1 << 20));
        let whole = memory.copy_in(&data);
        memory.retain(whole.slot);
        let pieces = [Piece::new(whole.slot, 0, 9), Piece::new(whole.slot, 9, data.len() - 9)];
        connection.enqueue(&pieces, &mut memory);
        let mut sent = 0;
        assert_eq!(
            connection.flush(&mut memory, TRANSFER_BYTES_MAX, &mut Vec::new(), &mut sent, &mut 0),
            Flushed::Blocked
        );
        assert_eq!(memory.used_bytes(), data.len() + (64 << 10));
        let reader = std::thread::spawn(move || {
            let mut received = Vec::new();
            client.read_to_end(&mut received).expect("ends with close_notify");
            received
        });
        let wait_for_room = |connection: &Connection| {
            _ = poll(&mut [PollFd::new(&connection.socket, PollFlags::OUT)], None);
        };
        while matches!(
            connection.flush(&mut memory, TRANSFER_BYTES_MAX, &mut Vec::new(), &mut sent, &mut 0),
            Flushed::Blocked | Flushed::Partly
        ) {
            assert_eq!(sent, 0);
            assert!(connection.has_queue());
            wait_for_room(&connection);
        }
        assert_eq!((sent, memory.used_bytes()), (1, 0));
        wait_for_room(&connection);
        drop(connection.release(&mut memory));
        assert!(reader.join().unwrap() == data);
    });
}

#[test]
fn incomplete_record_counts_in_the_budget_and_a_damaged_one_ends_the_connection() {
    let fixture = Fixture::new();
    let (mut client, mut connection) = fixture.open(b"");
    let mut records = Vec::new();
    for data in [&b"first"[..], &pattern(2_000)] {
        client.conn.writer().write_all(data).unwrap();
        client.conn.write_tls(&mut records).unwrap();
    }
    let last = records.pop().unwrap();
    client.sock.write_all(&records).unwrap();
    assert_eq!(read_exactly(&mut connection, 5), b"first");
    crate::tests::on_threads(async {
        let mut memory = DmaMemory::new();
        connection.count_buffers(&mut memory);
        assert!(memory.used_bytes() >= 2_000);
        client.sock.write_all(&[!last]).unwrap();
        assert_eq!(read_some(&mut connection, &mut [0; 64]), None);
        let _socket = connection.release(&mut memory);
        assert_eq!(memory.used_bytes(), 0);
        let error = client.read_exact(&mut [0]).unwrap_err();
        assert!(error.to_string().contains("BadRecordMac"), "{error}");
    });
}

#[test]
fn record_that_arrives_byte_by_byte_is_progress() {
    let fixture = Fixture::new();
    let (mut client, connection) = fixture.open(b"");
    let mut connections = Connections::default();
    let conn = connections.insert(connection);
    connections.receive(conn, None);
    let mut record = Vec::new();
    client.conn.writer().write_all(b"x").unwrap();
    client.conn.write_tls(&mut record).unwrap();

    for byte in record.chunks(1).take(10) {
        client.sock.write_all(byte).unwrap();
        let connection = connections.get(conn).unwrap();
        while {
            connection.on_input(Input::Available);
            connection.read(&mut [0; 16], &mut [0; CIPHERTEXT_BYTES]) == Received::Nothing
        } {}
        assert_eq!(connections.close_stalled(2), 0);
        assert_eq!(connections.take_progress(), [conn]);
    }
    assert_eq!(connections.take_progress(), []);
}

#[test]
fn record_that_stays_incomplete_while_the_shard_reads_closes_its_connection() {
    let fixture = Fixture::new();
    let (mut client, connection) = fixture.open(b"");
    let mut connections = Connections::default();
    let conn = connections.insert(connection);
    let mut unsent = Vec::new();
    // Sends two one-byte records, but holds back the last byte of the second.
    let mut send_more = |connections: &mut Connections, expected| {
        for _ in 0..2 {
            client.conn.writer().write_all(b"x").unwrap();
            client.conn.write_tls(&mut unsent).unwrap();
        }
        client.sock.write_all(&unsent[..unsent.len() - 1]).unwrap();
        unsent.drain(..unsent.len() - 1);
        read_exactly(connections.get(conn).unwrap(), expected);
    };
    let close_stalled = |connections: &mut Connections| {
        [(); 2].map(|()| {
            connections.take_progress();
            connections.close_stalled(2)
        })
    };
    send_more(&mut connections, 1);
    for _ in 0..3 {
        assert_eq!(close_stalled(&mut connections), [0, 0], "the shard does not read");
    }
    connections.receive(conn, None);
    assert_eq!(close_stalled(&mut connections), [0, 0]);
    send_more(&mut connections, 2);
    assert_eq!(close_stalled(&mut connections), [0, 0], "a complete record starts the count anew");
    assert_eq!(close_stalled(&mut connections), [1, 0]);
    assert_eq!(connections.get(conn).unwrap().closing, Closing::Now);
}

#[test]
fn read_takes_a_bounded_number_of_tiny_records_and_loses_none() {
    let (fixture, data) = (Fixture::new(), pattern(1_000));
    let (mut client, mut connection) = fixture.open(b"");
    let mut records = Vec::<u8>::new();
    for byte in &data {
        client.conn.writer().write_all(&[*byte]).unwrap();
        client.conn.write_tls(&mut records).unwrap();
    }
    client.sock.write_all(&records).unwrap();
    let (mut received, mut target) = (Vec::<u8>::new(), vec![0_u8; 64 << 10]);
    while received.len() < data.len() {
        let count = read_some(&mut connection, &mut target).expect("open");
        assert!(count <= 128, "{count} records in one read");
        received.extend_from_slice(&target[..count]);
    }
    assert_eq!(received, data);
}

#[test]
fn key_updates_with_hardly_any_data_between_them_end_the_connection() {
    let fixture = Fixture::new();
    let (mut client, mut connection) = fixture.open(b"");
    for update in 1..=17 {
        client.conn.refresh_traffic_keys().unwrap();
        client.write_all(b"x").unwrap();
        let expected = (update < 17).then_some(1);
        assert_eq!(read_some(&mut connection, &mut [0; 64]), expected, "update {update}");
    }
}

/// Each byte of a ClientHello is a separate TLS record, and these records are sent one byte at a time.
#[test]
fn client_hello_in_fragments_of_one_byte_completes_the_handshake() {
    let fixture = Fixture::new();
    let mut session = fixture.client_session(&rustls::version::TLS13);
    let mut hello = Vec::new();
    session.write_tls(&mut hello).unwrap();
    let mut socket = fixture.connect(Protocol::Kafka, "10.0.0.9");
    for byte in hello[5..].iter().flat_map(|&byte| [0x16, 3, 1, 0, 1, byte]) {
        socket.write_all(&[byte]).unwrap();
    }
    let mut client = StreamOwned::new(session, socket);
    client.write_all(b"request").unwrap();
    assert_eq!(read_exactly(&mut Connection::new(fixture.admitted(0).0), 7), b"request");
}

/// A damaged ClientHello never kills the gate thread, and its connection is always closed.
#[test]
fn damaged_client_hellos_are_closed_and_the_gate_goes_on() {
    let (fixture, mut random) = (Fixture::new(), Random::new(1));
    let mut hello = Vec::new();
    fixture.client_session(&rustls::version::TLS13).write_tls(&mut hello).unwrap();
    for round in 0..300 {
        let mut bytes = hello.clone();
        for _ in 0..=random.below(3) {
            // The lengths and the extensions come before the large key share.
            bytes[random.below(250) as usize] = random.below(256) as u8;
        }
        if round % 4 == 0 {
            bytes.truncate(random.below(bytes.len() as u64) as usize);
        }
        let mut socket =
            fixture.connect([Protocol::Native, Protocol::Kafka][round % 2], "10.0.0.9");
        socket.write_all(&bytes).unwrap();
        _ = socket.shutdown(Shutdown::Write);
        read_until_closed(&mut socket);
    }
    fixture.open(b"");
}

#[test]
fn handshake_that_never_ends_is_closed_after_32_kib() {
    let fixture = Fixture::new();
    let mut socket = fixture.connect(Protocol::Native, "10.0.0.9");
    // A ClientHello of 60,000 bytes, of which 40,000 arrive.
    let mut message = vec![1, 0, 0xea, 0x60];
    message.resize(40_000, 0);
    for fragment in message.chunks(1_000) {
        _ = socket.write_all(&[&[0x16, 3, 1, 0x03, 0xe8], fragment].concat());
    }
    read_until_closed(&mut socket);
}

#[test]
fn full_gate_drops_the_oldest_connections_of_the_address_with_the_most() {
    let fixture = Fixture::start(&new_key(), 1, |config| config.jobs_max = 8);
    let session = fixture.client_session(&rustls::version::TLS13);
    let mut oldest = StreamOwned::new(session, fixture.connect(Protocol::Kafka, "10.0.0.2"));
    let mut flood: Vec<_> = (0..20).map(|_| fixture.connect(Protocol::Kafka, "10.0.0.1")).collect();
    for dropped in &mut flood[..13] {
        assert!(read_until_closed(dropped).is_empty());
    }
    oldest.write_all(b"request").unwrap();
    assert_eq!(fixture.admitted(0).1, Transport::Tls);
    for kept in &mut flood[13..] {
        kept.set_nonblocking(true).unwrap();
        assert_eq!(kept.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}

#[test]
fn plaintext_reaches_a_shard_unread_only_with_plaintext_clients() {
    let key = new_key();
    let native = [&Preamble { shard: ShardId(1) }.encode()[..], b"request"].concat();
    let cases = [(Protocol::Native, &native[..], 1), (Protocol::Kafka, b"request", 0)];
    let open = Fixture::start(&key, 1, |config| config.plaintext_clients = true);
    let closed = Fixture::start(&key, 1, |_| {});
    for (protocol, bytes, shard) in cases {
        let mut client = open.connect(protocol, "10.0.0.9");
        client.write_all(bytes).unwrap();
        let (stream, transport) = open.admitted(shard);
        assert_eq!(transport, Transport::Plain);
        assert_eq!(read_exactly(&mut Connection::new(stream), 7), b"request");

        let mut client = closed.connect(protocol, "10.0.0.9");
        client.write_all(bytes).unwrap();
        let answer = String::from_utf8_lossy(&read_until_closed(&mut client)).into_owned();
        assert_eq!(answer.contains("CORELOG_PROFILE"), protocol == Protocol::Native, "{answer}");
    }
}

/// Dials a broker with the wrong id, a broker with the wrong key, and a server without TLS.
#[test]
fn dialing_broker_gets_a_link_only_to_the_broker_with_its_key_and_the_wanted_number() {
    let key = new_key();
    let dialer = Fixture::start(&key, 1, |_| {});
    let second = Fixture::start(&key, 2, |_| {});
    let foreign = Fixture::start(&new_key(), 2, |_| {});
    assert!(dialer.dial(second.connect(Protocol::Native, "10.0.0.1"), 3).is_none());
    assert!(dialer.dial(foreign.connect(Protocol::Native, "10.0.0.1"), 2).is_none());

    let (socket, mut server) = socket_pair();
    server.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
    assert!(dialer.dial(socket, 2).is_none());
    let seen = read_until_closed(&mut server);
    assert!(!seen.windows(4).any(|window| window == b"CRLG"));

    let _link = dialer.dial(second.connect(Protocol::Native, "10.0.0.1"), 2).expect("a link");
    assert_eq!(second.admitted(1).1, Transport::ClusterKey(KeyHolder::Broker(BrokerId(1))));
    assert!(second.shards[1].commands.pop().is_none(), "the first attempt has sent no preamble");
    assert!(foreign.shards[1].commands.pop().is_none());
}

#[test]
fn dial_to_a_silent_server_fails_at_the_deadline() {
    let dialer =
        Fixture::start(&new_key(), 1, |config| config.time_max = Duration::from_millis(50));
    let (socket, _server) = socket_pair();
    assert!(dialer.dial(socket, 2).is_none());
}

#[test]
fn verdict_on_a_password_returns_to_the_shard_that_has_asked() {
    let (fixture, mechanism) = (Fixture::new(), Mechanism::Sha256);
    let verifier = Verifier::from_password(mechanism, b"right", &[1; 16], ITERATIONS_MIN);
    let conn = Conn { index: 4, generation: 5 };
    let check = |password: &[u8]| {
        let verifiers = vec![verifier.clone()];
        let check = PasswordCheck { password: password.to_vec().into(), mechanism, verifiers };
        let peer = "10.0.0.9:1".parse().unwrap();
        fixture.gate.as_ref().unwrap().handle(1).verify(
            conn,
            peer,
            Box::new(Credential::Password(check)),
        );
        match fixture.next(1) {
            Command::Verified(answered, verdict) if answered == conn => verdict,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(check(b"right"), Verdict::Password { verifier: 0 });
    assert!(matches!(check(b"wrong"), Verdict::Refused { .. }));
}
