//! The threaded driver under TLS, against the in-memory broker and against impostors.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corelog::{
    Client, ClientCertificate, Durability, Error, Login, Offset, Position, Profile, Tls,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

use crate::peer::Peer;
use crate::thread_driver::{PATIENCE, record};

const NAME: &str = "cluster.example";
const TOKEN: &str = "marked-token";

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn issue(&self, name: &str) -> (rcgen::Certificate, KeyPair) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([name.to_owned()]).unwrap();
        (params.signed_by(&key, &self.0).unwrap(), key)
    }

    /// `clients` is the CA for client certificates, if they are required.
    fn server(&self, name: &str, clients: Option<&Self>) -> Arc<ServerConfig> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = clients.map_or_else(WebPkiClientVerifier::no_client_auth, |authority| {
            let mut roots = RootCertStore::empty();
            roots.add(authority.0.der().clone()).unwrap();
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .build()
                .unwrap()
        });
        let (certificate, key) = self.issue(name);
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let builder = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier);
        Arc::new(builder.with_single_cert(vec![certificate.into()], key).unwrap())
    }

    /// A profile with a token, which the client would hand to any server that it trusts.
    fn profile(&self, address: SocketAddr) -> Profile {
        Profile::default()
            .addresses(vec![address.to_string()])
            .tls(Some(Tls::new(self.0.pem(), NAME.into())))
            .login(Some(Login::Token(TOKEN.into())))
    }
}

fn start_peer(config: Arc<ServerConfig>) -> (Arc<Peer>, SocketAddr) {
    Peer::start_with(move |socket| {
        StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), socket)
    })
}

fn connect(profile: &Profile) -> Client {
    Client::builder().profile(profile).connect().unwrap()
}

/// The records exceed the socket buffers, so writes end in the middle of TLS records. Some connections are dropped
/// along the way.
#[test]
fn small_and_large_records_pass_through_tls_in_order() {
    let authority = Authority::new();
    let (peer, address) = start_peer(authority.server(NAME, None));
    peer.cuts.store(2, Ordering::Relaxed);
    let client = connect(&authority.profile(address));
    let value =
        |number: usize| format!("{number:04}").repeat([1, 4_096, 4_097, 50_000][number % 4]);
    let producer = client.producer();
    let send = |number| producer.send(&record(0, &value(number))).unwrap();
    let deliveries: Vec<_> = (0..240).map(send).collect();
    for (offset, delivery) in (0..).zip(deliveries) {
        assert_eq!(delivery.wait().unwrap().offset, Some(Offset(offset)));
    }
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Offset(Offset(0)));
    let mut next = 0;
    while next < 240 {
        for record in consumer.poll(PATIENCE).unwrap().expect("there is more").records() {
            assert!(record.value == Some(value(next).as_bytes()), "record {next}");
            next += 1;
        }
    }
    assert_eq!(client.counters().protocol_errors, 0);
}

#[test]
fn records_of_level_none_have_left_the_client_when_they_count_as_delivered() {
    let authority = Authority::new();
    let (_peer, address) = start_peer(authority.server(NAME, None));
    let profile = authority.profile(address);
    let (producer, value) = (connect(&profile).producer(), "x".repeat(100_000));
    let send = |_| producer.send(&record(0, &value).level(Durability::None)).unwrap();
    let deliveries: Vec<_> = (0..100).map(send).collect();
    deliveries.into_iter().for_each(|delivery| drop(delivery.wait().unwrap()));
    drop(producer);
    let mut consumer = connect(&profile).consumer();
    consumer.assign("t", 0, Position::Offset(Offset(99)));
    assert!(consumer.poll(PATIENCE).unwrap().is_some());
}

/// A server with a different name, or a different CA.
#[test]
fn server_with_a_wrong_certificate_gets_no_byte_of_plaintext() {
    let authority = Authority::new();
    for (server, meaning) in [
        (authority.server("other.example", None), "`server_name`"),
        (Authority::new().server(NAME, None), "another cluster"),
    ] {
        let (peer, address) = start_peer(server);
        let producer = connect(&authority.profile(address)).producer();
        let error = producer.send(&record(0, "secret")).unwrap().wait().unwrap_err();
        assert!(matches!(&error, Error::Tls { cause, .. } if cause.contains(meaning)), "{error}");
        // The preamble is the first plaintext.
        assert_eq!(*peer.shards_seen.lock().unwrap(), []);
    }
}

/// A server without TLS.
#[test]
fn server_without_tls_gets_only_the_client_hello() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let profile = Authority::new().profile(listener.local_addr().unwrap());
    let producer = Client::builder().profile(&profile).connect_lazy().unwrap().producer();
    let delivery = producer.send(&record(0, "secret")).unwrap();
    let (mut socket, _) = listener.accept().unwrap();
    socket.write_all(b"CLOG, or any other greeting").unwrap();
    let mut received = Vec::new();
    socket.read_to_end(&mut received).unwrap();
    let length = usize::from(u16::from_be_bytes([received[3], received[4]]));
    assert_eq!((received[0], received.len()), (22, 5 + length), "one handshake record");
    let error = delivery.wait().unwrap_err();
    assert!(matches!(&error, Error::Tls { cause, .. } if cause.contains("not TLS")), "{error}");
}

#[test]
fn client_certificate_is_presented_and_its_refusal_is_final() {
    let (authority, clients) = (Authority::new(), Authority::new());
    let (_peer, address) = start_peer(authority.server(NAME, Some(&clients)));
    let login = |issuer: &Authority| {
        let (certificate, key) = issuer.issue("shop");
        let mut profile = authority.profile(address).login(None);
        profile.tls.as_mut().unwrap().certificate = Some(ClientCertificate {
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem().into(),
            is_of_cluster_key: false,
        });
        connect(&profile).login()
    };
    login(&clients).unwrap();
    let error = login(&authority).unwrap_err();
    assert!(
        matches!(&error, Error::Tls { cause, .. } if cause.contains("client's certificate")),
        "{error}"
    );
}

#[test]
fn unusable_profile_is_refused_before_any_connection() {
    let good = Authority::new().profile("127.0.0.1:1".parse().unwrap());
    let tls = good.tls.clone().unwrap();
    for (tls, problem) in [
        (None, "a token needs TLS"),
        (Some(Tls::new("no PEM".into(), tls.server_name.clone())), "`authorities`"),
        (Some(Tls::new(tls.authorities_pem.clone(), "no name".into())), "`server_name`"),
    ] {
        let error = Client::builder().profile(&good.clone().tls(tls)).connect().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert!(error.to_string().contains(problem), "{error}");
    }
}

#[test]
fn polled_producer_logs_in_through_tls_and_outlasts_cuts() {
    let authority = Authority::new();
    let (peer, address) = start_peer(authority.server(NAME, None));
    peer.cuts.store(2, Ordering::Relaxed);
    let mut producer = Client::builder().profile(&authority.profile(address)).polled().unwrap();
    let value = "x".repeat(100_000);
    (0..100).for_each(|tag| producer.send(&record(0, &value).deadline(PATIENCE), tag).unwrap());

    let mut stored = Vec::new();
    producer.close_within(PATIENCE, |tag, result| {
        stored.push((tag, result.unwrap().offset.unwrap().0))
    });
    assert_eq!(stored, (0..100).zip(0..).collect::<Vec<_>>());
}
