//! The ports of a broker with a key, before any login: handshakes, links between brokers, and key rotation.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use corelog::{BrokerId, Client, Durability, ExposeSecret, Profile};
use corelog_broker::config::Config;
use corelog_broker::keys::testing::TestAuthority;
use corelog_broker::keys::{ALPN_CLIENT, ALPN_KEY, ClusterKey, KeyHolder, replace_file};
use corelog_broker::{Broker, LocalCluster};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use corelog_protocol::ids::{Incarnation, ShardId};
use corelog_protocol::message::{ErrorReply, Hello};
use corelog_protocol::peer::{PEER_VERSION, PeerClaim, PeerHello, PeerIdentity};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

use crate::replicated::consume_topic;
use crate::support::{
    PATIENCE, connect, eventually, preamble, produce_steadily, real_directory, send_numbered,
    small_config, with_shards,
};

type TlsStream = StreamOwned<ClientConnection, TcpStream>;

fn start(brokers: usize, adjust: impl Fn(&mut Config)) -> Option<(LocalCluster, TempDir)> {
    let directory = real_directory()?;
    let mut settings = small_config(directory.path());
    settings.cluster.detect_ms = 3_000;
    adjust(&mut settings);
    let cluster = LocalCluster::start_secure(directory.path(), brokers, &settings);
    Some((cluster.expect("it starts"), directory))
}

fn running(cluster: &LocalCluster) -> impl Iterator<Item = &Broker> {
    cluster.brokers().iter().flatten()
}

fn total(cluster: &LocalCluster, counter: &str) -> u64 {
    running(cluster).map(|broker| broker.counters().total(counter)).sum()
}

fn key_of(cluster: &LocalCluster) -> ClusterKey {
    ClusterKey::load(&cluster.config(0).security.key).expect("a key")
}

fn reload(broker: &Broker) {
    broker.keyring().expect("secured").reload(SystemTime::now());
}

/// Returns a client that has created the topic `t`.
fn client_with_topic(profile: &Profile) -> Client {
    let builder = Client::builder().profile(profile).durability(Durability::QuorumDurable);
    let client = builder.connect().expect("a client");
    eventually(PATIENCE, || client.admin().create_topic("t", 6));
    client
}

/// Connects with TLS, and sends the preamble. `certificate` is a chain and its key, as PEM.
fn connect_tls(
    address: SocketAddr,
    key: &ClusterKey,
    alpn: &[u8],
    certificate: Option<(&str, &str)>,
) -> TlsStream {
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_slice_iter(key.authorities_pem().as_bytes()) {
        roots.add(authority.expect("PEM")).expect("an authority");
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.expect("versions").with_root_certificates(roots);
    let mut config = match certificate {
        Some((chain, private)) => {
            let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).flatten().collect();
            let private = PrivateKeyDer::from_pem_slice(private.as_bytes()).expect("PEM");
            builder.with_client_auth_cert(chain, private).expect("a certificate")
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    let name = key.server_name().to_owned().try_into().expect("a name");
    let session = ClientConnection::new(config.into(), name).expect("a session");
    let mut stream = StreamOwned::new(session, connect(address));
    stream.write_all(&preamble()).expect("a handshake");
    stream
}

fn connect_as(address: SocketAddr, key: &ClusterKey, holder: KeyHolder) -> TlsStream {
    let identity = key.issue(holder).expect("a certificate");
    let certificate = (identity.certificate_pem.as_str(), identity.key_pem.expose_secret());
    connect_tls(address, key, ALPN_KEY, Some(certificate))
}

/// Sends a frame. Returns the kind of the response, its error code, or `Err(None)` if the connection has closed.
fn ask(stream: &mut (impl Read + Write), frame: &[u8]) -> Result<FrameKind, Option<ErrorCode>> {
    stream.write_all(frame).map_err(|_| None)?;
    let mut bytes = vec![0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut bytes).map_err(|_| None)?;
    let header = FrameHeader::decode(&bytes, 1 << 20).expect("a frame");
    bytes.resize(header.frame_bytes(), 0);
    stream.read_exact(&mut bytes[FRAME_HEADER_BYTES..]).expect("a whole frame");
    match header.kind {
        FrameKind::Error => {
            let error = ErrorReply::decode(header.control(&bytes).expect("intact"));
            Err(Some(error.expect("an error").code))
        }
        kind => Ok(kind),
    }
}

fn hello(stream: &mut (impl Read + Write)) -> Result<FrameKind, Option<ErrorCode>> {
    let mut frame = Vec::new();
    Hello::new("test").encode(1, &mut frame);
    ask(stream, &frame)
}

/// Completes the Hello of a client that logs in with its certificate, on a broker that may still be starting.
fn logged_in(connect: impl Fn() -> TlsStream) -> TlsStream {
    eventually(PATIENCE, || {
        let mut stream = connect();
        hello(&mut stream).map(|_| stream)
    })
}

#[track_caller]
fn assert_closed_by_broker(stream: &mut impl Read) {
    let result = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert_ne!(result, Err(std::io::ErrorKind::WouldBlock), "still open");
}

#[test]
fn client_without_tls_is_told_that_it_needs_a_profile() {
    let Some((cluster, _directory)) = start(1, |_| {}) else { return };
    let client = Client::builder().address(cluster.addresses()[0]).connect().expect("a client");
    let error = client.admin().describe_topic("t").expect_err("refused");
    assert!(error.to_string().contains("CORELOG_PROFILE"), "{error}");
}

/// 5,000 sockets send nothing or half a ClientHello, on both ports.
#[test]
fn flood_of_unfinished_handshakes_is_closed_and_a_client_from_another_address_gets_in() {
    let Some((cluster, _directory)) = start(1, |config| config.network.preamble_ms_max = 2_000)
    else {
        return;
    };
    let ports = [cluster.addresses()[0], cluster.kafka_addresses()[0]];
    // The broker in this process has raised the open file limit, and other tests need some too.
    let open_files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let count = open_files.map_or(5_000, |limit| (limit / 4).min(5_000)) as usize;
    let mut flood = Vec::new();
    for at in 0..count {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        socket.bind(&SocketAddr::from(([127, 0, 0, 2], 0)).into()).expect("another address");
        socket.connect(&ports[at % 2].into()).expect("it listens");
        socket.set_read_timeout(Some(PATIENCE)).expect("a socket");
        let mut stream = TcpStream::from(socket);
        if at % 4 < 2 {
            _ = stream.write_all(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03");
        }
        flood.push(stream);
    }
    let client = client_with_topic(&cluster.admin_profile().expect("a profile"));
    send_numbered(&client.producer(), "t", &mut 0, 10);
    flood.iter_mut().for_each(assert_closed_by_broker);
    eventually(PATIENCE, || match total(&cluster, "driver_preambles_refused") {
        refused if refused >= count as u64 => Ok(()),
        refused => Err(refused),
    });
    assert!(total(&cluster, "connections_opened") < 100, "the flood has reached no shard");
}

/// Sends a `PeerHello` with the right ids over connections that lack the certificate of the named broker.
#[test]
fn peer_hello_without_the_certificate_of_that_broker_is_refused_and_the_real_link_stays() {
    let Some((cluster, _directory)) = start(3, |config| config.security.plaintext_clients = true)
    else {
        return;
    };
    let client = client_with_topic(&cluster.admin_profile().expect("a profile"));
    let (key, first) = (key_of(&cluster), running(&cluster).next().expect("a broker"));
    let claim = |broker| {
        let from = PeerIdentity {
            cluster: first.cluster(),
            broker: BrokerId(broker),
            incarnation: Incarnation(1),
            life: 1,
            shard: ShardId(0),
            shards: 1,
            age: 0,
            admitted_at: 0,
        };
        PeerHello { version: PEER_VERSION, from, claim: PeerClaim::None }.encode_frame()
    };
    let (address, refused) = (first.address(), Err(Some(ErrorCode::AuthFailed)));
    // Broker 2 is running. Broker 9 would be accepted as a joining broker.
    for frame in [claim(2), claim(9)] {
        assert_eq!(ask(&mut connect(address), &[preamble(), frame.clone()].concat()), refused);
        assert_eq!(ask(&mut connect_tls(address, &key, ALPN_CLIENT, None), &frame), refused);
        assert_eq!(ask(&mut connect_tls(address, &key, ALPN_KEY, None), &frame), Err(None));
        for holder in [KeyHolder::Superuser, KeyHolder::AdminPort, KeyHolder::Broker(BrokerId(3))] {
            assert_eq!(ask(&mut connect_as(address, &key, holder), &frame), refused, "{holder:?}");
        }
        let mut superuser = logged_in(|| connect_as(address, &key, KeyHolder::Superuser));
        assert!(ask(&mut superuser, &frame).is_err(), "after a login");
    }
    let mut ninth = connect_as(address, &key, KeyHolder::Broker(BrokerId(9)));
    assert_eq!(ask(&mut ninth, &claim(9)), Ok(FrameKind::PeerHelloReply));
    send_numbered(&client.producer(), "t", &mut 0, 30);
}

#[test]
fn revoked_client_certificate_closes_its_connection_and_no_other() {
    let (authority, folder) = (TestAuthority::generate(), tempfile::tempdir().expect("a folder"));
    let (ca, crl) = (folder.path().join("ca.pem"), folder.path().join("crl.pem"));
    std::fs::write(&ca, authority.pem()).expect("written");
    std::fs::write(&crl, authority.revocation_list(&[])).expect("written");
    let Some((cluster, _directory)) = start(1, |config| {
        config.tls.client_ca = ca.clone();
        config.tls.client_crl = crl.clone();
    }) else {
        return;
    };
    let (key, address) = (key_of(&cluster), cluster.addresses()[0]);
    let until = SystemTime::now() + 100 * PATIENCE;
    let certificates = ["stolen", "kept"].map(|name| authority.client(name, &[], until));
    let [mut stolen, mut kept] = certificates.each_ref().map(|certificate| {
        let pem = (certificate.certificate_pem.as_str(), certificate.key_pem.as_str());
        logged_in(|| connect_tls(address, &key, ALPN_CLIENT, Some(pem)))
    });
    replace_file(&crl, authority.revocation_list(&[&certificates[0]]).as_bytes()).expect("written");
    running(&cluster).for_each(reload);
    assert_closed_by_broker(&mut stolen);
    assert_ne!(hello(&mut kept), Err(None), "an open connection answers, if only with an error");
    assert_eq!(total(&cluster, "driver_tls_distrusted"), 1);
}

#[test]
fn key_is_rotated_under_load_and_the_old_key_loses_its_connections() {
    let Some((mut cluster, _directory)) =
        start(3, |config| *config = with_shards(config.clone(), 2))
    else {
        return;
    };
    let (old_key, mut key) = (key_of(&cluster), key_of(&cluster));
    let mut rotate = |cluster: &LocalCluster| {
        key.rotate().expect("a step");
        key.save(&cluster.config(0).security.key).expect("written");
        running(cluster).for_each(reload);
        key.authorities_pem()
    };
    // After the first step, clients get a profile with both CAs.
    let mut profile = cluster.admin_profile().expect("a profile");
    profile.tls.as_mut().expect("TLS").authorities_pem = rotate(&cluster);
    let (client, address) = (client_with_topic(&profile), cluster.addresses()[0]);
    let mut thief = logged_in(|| connect_as(address, &old_key, KeyHolder::Superuser));

    eventually(PATIENCE, || client.admin().create_topic("load", 6));
    let is_over = Arc::new(AtomicBool::new(false));
    let producer = std::thread::spawn({
        let (client, is_over) = (client.clone(), Arc::clone(&is_over));
        move || produce_steadily(&client, "load", &is_over)
    });
    let mut sent = 0;
    for _ in 0..2 {
        send_numbered(&client.producer(), "t", &mut sent, 60);
        rotate(&cluster);
    }
    assert_closed_by_broker(&mut thief);
    // The links were also established under the old CA. With one broker down, the other two need a new link to form a
    // quorum.
    eventually(PATIENCE, || match total(&cluster, "driver_tls_distrusted") {
        0 | 1 => Err("no link was closed"),
        _ => Ok(()),
    });
    cluster.stop_one(2);
    send_numbered(&client.producer(), "t", &mut sent, 60);
    is_over.store(true, Ordering::Relaxed);
    let load = producer.join().expect("no error");
    assert_eq!(consume_topic(&client, "load", load), load);
}
