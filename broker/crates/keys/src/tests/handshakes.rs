//! Tests which handshakes each port accepts, and which certificates it presents.

use std::time::{Duration, UNIX_EPOCH};

use corelog_base::io::time::Wall;
use rcgen::{DnType, ExtendedKeyUsagePurpose};
use rustls::version::TLS12;

use super::*;
use crate::authority::{DAY, leaf_params};
use crate::testing::TestAuthority;
use crate::{ClientAuthority, KeyHolder, OwnCertificate};

const PORTS: [Port; 3] = [Port::Native, Port::Kafka, Port::Admin];

fn tomorrow() -> SystemTime {
    SystemTime::now() + DAY
}

fn trust_clients(host: &mut Host, authorities: &str) {
    let certificates = host.write("clients.pem", authorities);
    host.settings.client_authority = Some(ClientAuthority { certificates, revocation_lists: None });
}

#[test]
fn client_verifies_the_server_name_or_a_host_on_every_port() {
    let key = new_key();
    let keyring = Host::new(&key, 1).open();
    for port in PORTS {
        let with = |authorities: &str, name| {
            transport(dialer(authorities, name, None, &[]), &keyring, port)
        };
        for name in [key.server_name(), "10.0.0.1", "kafka.example.org"] {
            assert_eq!(with(&key.authorities_pem(), name), Some(Transport::Tls));
        }
        assert_eq!(with(&key.authorities_pem(), "10.0.0.2"), None);
        assert_eq!(with(&new_key().authorities_pem(), key.server_name()), None);
    }
}

#[test]
fn only_kafka_and_admin_ports_speak_tls_1_2_and_no_port_resumes() {
    let key = new_key();
    let keyring = Host::new(&key, 1).open();
    let mut roots = RootCertStore::empty();
    roots.add(key.authority.root().der.clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER));
    let old = builder.with_protocol_versions(&[&TLS12]).unwrap().with_root_certificates(roots);
    let new = as_client(&key, None);
    let old = (Arc::new(old.with_no_client_auth()), new.1.clone());
    assert!(connect(old.clone(), &keyring, Port::Native).is_err());
    for (client, port) in [(&old, Port::Kafka), (&old, Port::Admin), (&new, Port::Native)] {
        for _ in 0..2 {
            let (_, server) = connect(client.clone(), &keyring, port).unwrap();
            assert_eq!(server.handshake_kind(), Some(rustls::HandshakeKind::Full));
        }
    }
}

#[test]
fn key_holders_are_recognized_on_the_native_port_only() {
    let key = new_key();
    let keyring = Host::new(&key, 1).open();
    for holder in [KeyHolder::Broker(BrokerId(7)), KeyHolder::Superuser, KeyHolder::AdminPort] {
        let client = as_holder(&key.issue(holder).unwrap());
        assert_eq!(
            transport(client.clone(), &keyring, Port::Native),
            Some(Transport::ClusterKey(holder))
        );
        assert_eq!(transport(client.clone(), &keyring, Port::Kafka), Some(Transport::Tls));
        assert_eq!(transport(client, &keyring, Port::Admin), None);
    }
}

#[test]
fn no_other_certificate_passes_as_a_key_holder() {
    let (key, operator) = (new_key(), TestAuthority::generate());
    let mut host = Host::new(&key, 1);
    trust_clients(&mut host, &operator.pem());
    let keyring = host.open();
    let of_operator = operator.client("superuser", &[], tomorrow());
    let of_other_cluster = new_key().issue(KeyHolder::Superuser).unwrap();
    let of_server = key.authority.issue_for_server(BrokerId(1), vec![], SystemTime::now()).unwrap();
    for pair in [
        None,
        Some((of_operator.certificate_pem.as_str(), of_operator.key_pem.as_str())),
        Some((&of_other_cluster.certificate_pem, of_other_cluster.key_pem.expose_secret())),
        Some((&of_server.certificate.pem(), &of_server.key.serialize_pem())),
    ] {
        let client = dialer(&key.authorities_pem(), key.server_name(), pair, &[ALPN_KEY]);
        assert!(connect(client, &keyring, Port::Native).is_err());
    }
}

#[test]
fn link_verifies_the_number_whatever_the_clocks_say() {
    let key = new_key();
    let open_at =
        |broker, now| Keyring::open(Host::new(&key, broker).settings.clone(), now).unwrap();
    let (one, two) = (open_at(1, UNIX_EPOCH), open_at(2, SystemTime::now() + DAY * 10_000));
    let from = |number| Some(Transport::ClusterKey(KeyHolder::Broker(BrokerId(number))));
    assert_eq!(transport(one.link_config(BrokerId(2)), &two, Port::Native), from(1));
    assert_eq!(transport(two.link_config(BrokerId(1)), &one, Port::Native), from(2));
    assert_eq!(transport(one.link_config(BrokerId(3)), &two, Port::Native), None);
}

#[test]
fn issued_certificate_is_renewed_daily_and_when_the_clock_goes_back() {
    let (key, now) = (new_key(), SystemTime::now());
    let host = Host::new(&key, 1);
    let keyring = Keyring::open(host.settings.clone(), now - DAY * 91).unwrap();
    let shown = || {
        let (client, _) = connect(as_client(&key, None), &keyring, Port::Kafka).ok()?;
        Some(client.peer_certificates()?.to_vec())
    };
    assert_eq!(shown(), None, "it has expired");
    keyring.reload(now - DAY);
    let first = shown().unwrap();
    keyring.reload(now - Duration::from_secs(1));
    assert_eq!(shown().unwrap(), first);
    keyring.reload(now);
    assert_ne!(shown().unwrap(), first);
    keyring.reload(now + DAY * 2);
    assert_eq!(shown(), None, "it is not valid yet");
    keyring.reload(now);
    assert!(shown().is_some());
}

#[test]
fn own_certificate_is_replaced_only_by_a_matching_pair() {
    let key = new_key();
    let authorities = [TestAuthority::generate(), TestAuthority::generate()];
    let [old, new] = authorities.each_ref().map(|authority| authority.server(&["own.example.org"]));
    let mut host = Host::new(&key, 1);
    let (chain, own_key) =
        (host.write("own.pem", &old.certificate_pem), host.write("own.key", &old.key_pem));
    host.settings.own_certificate = Some(OwnCertificate { chain, key: own_key });
    let keyring = host.open();
    let verifies = || {
        keyring.reload(SystemTime::now());
        authorities.each_ref().map(|authority| {
            let client = dialer(&authority.pem(), "own.example.org", None, &[]);
            PORTS.iter().all(|port| connect(client.clone(), &keyring, *port).is_ok())
        })
    };
    assert_eq!(verifies(), [true, false]);
    host.write("own.pem", &new.certificate_pem);
    assert_eq!(verifies(), [true, false]);
    assert!(
        keyring.problems()[0].contains("cannot be used with the key in"),
        "{:?}",
        keyring.problems()
    );
    assert!(Keyring::open(host.settings.clone(), SystemTime::now()).is_err());
    host.write("own.key", &new.key_pem);
    assert_eq!((verifies(), keyring.problems()), ([false, true], vec![]));

    connect(as_client(&key, None), &keyring, Port::Native).expect("profiles get the issued one");
    connect(keyring.link_config(BrokerId(1)), &keyring, Port::Native).expect("so do links");
    let settings: Vec<_> = keyring.expiries().iter().map(|expiry| expiry.setting).collect();
    assert_eq!(settings, ["security.key", "tls.certificate"]);
}

#[test]
fn common_name_and_uri_of_a_client_count_only_if_they_are_unique() {
    let (key, operator) = (new_key(), TestAuthority::generate());
    let mut host = Host::new(&key, 1);
    trust_clients(&mut host, &operator.pem());
    let keyring = host.open();
    let names_of = |certificate: &TestCertificate| match transport(
        as_client(&key, Some(certificate)),
        &keyring,
        Port::Kafka,
    ) {
        Some(Transport::ClientCertificate { names, expires_at: Wall(4_000_000_000_000) }) => names,
        other => panic!("{other:?}"),
    };
    let end = UNIX_EPOCH + Duration::from_secs(4_000_000_000);

    let shop = names_of(&operator.client("shop", &["spiffe://a/shop"], end));
    assert_eq!(shop.common_name.as_deref(), Some("shop"));
    assert_eq!(shop.uri.as_deref(), Some("spiffe://a/shop"));
    for uris in [&[][..], &["spiffe://a/one", "spiffe://a/two"]] {
        assert_eq!(names_of(&operator.client("shop", uris, end)).uri, None);
    }

    let mut params = leaf_params("shop", Vec::new()).unwrap();
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "admin");
    let twice = names_of(&operator.sign(params, end));
    assert_eq!((twice.common_name, twice.subject.as_str()), (None, "CN=admin,CN=shop"));
}

#[test]
fn foreign_expired_and_revoked_client_certificates_are_refused() {
    let (key, operator) = (new_key(), TestAuthority::generate());
    let mut host = Host::new(&key, 1);
    trust_clients(&mut host, &operator.pem());
    let lists = host.write("revoked.pem", &operator.revocation_list(&[]));
    host.settings.client_authority.as_mut().unwrap().revocation_lists = Some(lists);
    let keyring = host.open();
    let accept = |certificate| {
        connect(as_client(&key, certificate), &keyring, Port::Native).map(|(_, server)| server)
    };
    let foreign = TestAuthority::generate().client("shop", &[], tomorrow());
    let expired = operator.client("shop", &[], SystemTime::now() - DAY / 2);
    assert!(accept(Some(&foreign)).is_err() && accept(Some(&expired)).is_err());

    let [stolen, kept] = ["stolen", "kept"].map(|name| operator.client(name, &[], tomorrow()));
    let open = [Some(&stolen), Some(&kept), None].map(|certificate| accept(certificate).unwrap());
    for list in [operator.revocation_list(&[&stolen]), String::new()] {
        host.write("revoked.pem", &list);
        keyring.reload(SystemTime::now());
        assert_eq!(keyring.trust_versions().client_ca, 1, "an empty file changes nothing");
        assert_eq!(open.each_ref().map(|server| keyring.still_trusts(server)), [false, true, true]);
        assert!(accept(Some(&stolen)).is_err() && accept(Some(&kept)).is_ok());
    }
}
