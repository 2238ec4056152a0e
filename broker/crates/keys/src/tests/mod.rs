//! Tests with real handshakes in memory.

mod client_trust;
mod handshakes;
mod key;
mod tokens;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use corelog_base::io::connection::Transport;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::secret::ExposeSecret;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConnection};

use crate::testing::TestCertificate;
use crate::tls::PROVIDER;
use crate::{ALPN_KEY, ClusterKey, Identity, Keyring, KeyringSettings, Port};

/// One broker's directory, with a copy of a key.
struct Host {
    folder: tempfile::TempDir,
    settings: KeyringSettings,
}

impl Host {
    fn new(key: &ClusterKey, broker: u32) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let settings = KeyringSettings {
            key: folder.path().join("cluster.key"),
            broker: BrokerId(broker),
            hosts: vec!["10.0.0.1".into(), "kafka.example.org".into()],
            own_certificate: None,
            client_authority: None,
            tokens: None,
        };
        key.save(&settings.key).unwrap();
        Self { folder, settings }
    }

    fn write(&self, name: &str, content: &str) -> PathBuf {
        let path = self.folder.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    }

    fn open(&self) -> Keyring {
        Keyring::open(self.settings.clone(), SystemTime::now()).unwrap()
    }
}

fn new_key() -> ClusterKey {
    ClusterKey::generate("admin", &"password".into()).unwrap()
}

/// The configuration of a client, and the name that it verifies.
type Dialer = (Arc<ClientConfig>, ServerName<'static>);

fn dialer(authorities: &str, name: &str, pair: Option<(&str, &str)>, alpn: &[&[u8]]) -> Dialer {
    let certificates = |pem: &str| -> Vec<_> {
        CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::unwrap).collect()
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(authorities));
    let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER));
    let builder =
        builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let mut config = match pair {
        Some((certificate, key)) => {
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            builder.with_client_auth_cert(certificates(certificate), key).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    (Arc::new(config), name.to_owned().try_into().unwrap())
}

fn as_client(key: &ClusterKey, certificate: Option<&TestCertificate>) -> Dialer {
    let pair = certificate.map(|own| (own.certificate_pem.as_str(), own.key_pem.as_str()));
    dialer(&key.authorities_pem(), key.server_name(), pair, &[])
}

fn as_holder(identity: &Identity) -> Dialer {
    let pair = (identity.certificate_pem.as_str(), identity.key_pem.expose_secret());
    dialer(&identity.authorities_pem, &identity.server_name, Some(pair), &[ALPN_KEY])
}

/// Runs a handshake to completion, or until either side fails.
fn connect(
    (config, name): Dialer,
    keyring: &Keyring,
    port: Port,
) -> Result<(ClientConnection, ServerConnection), rustls::Error> {
    fn transfer(from: &mut Connection, to: &mut Connection) -> Result<(), rustls::Error> {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            to.read_tls(&mut rest).unwrap();
            to.process_new_packets()?;
        }
        Ok(())
    }
    let server = keyring.server_config(port, config.alpn_protocols.iter().map(Vec::as_slice));
    let mut server = Connection::Server(ServerConnection::new(server)?);
    let mut client = Connection::Client(ClientConnection::new(config, name)?);
    for _ in 0..3 {
        transfer(&mut client, &mut server)?;
        transfer(&mut server, &mut client)?;
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    match (client, server) {
        (Connection::Client(client), Connection::Server(server)) => Ok((client, server)),
        _ => unreachable!(),
    }
}

/// Returns the peer's identity as the broker learns it from a handshake. Returns `None` if the handshake fails.
fn transport(dialer: Dialer, keyring: &Keyring, port: Port) -> Option<Transport> {
    let (_, server) = connect(dialer, keyring, port).ok()?;
    Some(keyring.identify(&server).unwrap())
}
