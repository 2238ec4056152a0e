//! [`Configs`]: what each port offers and accepts.
//!
//! | Connection | Versions | The broker presents | The peer presents |
//! | --- | --- | --- | --- |
//! | native, with [`ALPN_KEY`]; links | 1.3 | its key holder certificate | a key holder certificate |
//! | native | 1.3 | its server certificate | nothing, or a certificate issued by `tls.client_ca` |
//! | Kafka | 1.2, 1.3 | its server certificate | the same |
//! | admin | 1.2, 1.3 | its server certificate | nothing |
//!
//! Session resumption is disabled, because a ticket would outlive a revoked certificate.

use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use corelog_base::io::connection::KeyHolder;
use corelog_protocol::ids::BrokerId;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, VerifierBuilderError,
    WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};

use crate::{ClusterKey, KeyError};

/// The application protocol that holders of the cluster key use on the native port.
pub const ALPN_KEY: &[u8] = b"corelog-key";

/// The application protocol of a client on the native port. A client may also offer none.
pub const ALPN_CLIENT: &[u8] = b"corelog";

/// A port of the broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Port {
    /// The port for Corelog's clients and other brokers.
    Native,
    Kafka,
    /// The port for browsers, probes and metrics.
    Admin,
}

/// The crypto algorithms. AES-128-GCM comes first, since it uses the least CPU time.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(CryptoProvider { cipher_suites, ..default_provider() })
});

/// The inputs of [`Configs::build`].
pub(crate) struct Sources<'a> {
    pub key: &'a ClusterKey,
    pub broker: BrokerId,
    /// The hosts that clients use to reach this broker.
    pub hosts: &'a [String],
    /// The operator's own server certificate.
    pub own: Option<Arc<CertifiedKey>>,
    /// Verifies client certificates.
    pub clients: Option<Arc<dyn ClientCertVerifier>>,
}

/// The configurations for new connections, with newly issued certificates. They are replaced as a whole.
pub(crate) struct Configs {
    pub key_holders: Arc<ServerConfig>,
    pub native: Arc<ServerConfig>,
    pub kafka: Arc<ServerConfig>,
    pub admin: Arc<ServerConfig>,
    pub link: Arc<ClientConfig>,
    // The verifiers used by these configurations, kept for rechecking connections that are already open.
    pub holder_verifier: Arc<dyn ClientCertVerifier>,
    pub client_verifier: Arc<dyn ClientCertVerifier>,
    pub link_verifier: Arc<dyn ServerCertVerifier>,
}

impl Configs {
    pub(crate) fn build(sources: Sources<'_>, now: SystemTime) -> Result<Self, KeyError> {
        let Sources { key, broker, hosts, own, clients } = sources;
        let mut roots = RootCertStore::empty();
        for root in key.roots() {
            roots.add(root.der.clone())?;
        }
        let roots = Arc::new(roots);
        let failed = |error: VerifierBuilderError| rustls::Error::General(error.to_string());
        let holder_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&PROVIDER));
        let holder_verifier = holder_verifier.build().map_err(failed)?;
        let link_verifier =
            WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&PROVIDER));
        let link_verifier = link_verifier.build().map_err(failed)?;
        let client_verifier = clients.unwrap_or_else(WebPkiClientVerifier::no_client_auth);

        let as_holder =
            key.authority.issue_for_holder(KeyHolder::Broker(broker), &key.server_name)?;
        let as_holder = Arc::new(SingleCertAndKey::from(as_holder.certified(&PROVIDER)?));
        let names = [key.server_name.clone()].into_iter().chain(hosts.iter().cloned()).collect();
        let issued = key.authority.issue_for_server(broker, names, now)?.certified(&PROVIDER)?;
        let as_server =
            Arc::new(ServerCertificates { server_name: key.server_name.clone(), issued, own });

        let mut link = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&TLS13])?
            .with_webpki_verifier(Arc::clone(&link_verifier))
            .with_client_cert_resolver(as_holder.clone());
        link.alpn_protocols = vec![ALPN_KEY.to_vec()];
        link.resumption = Resumption::disabled();
        let nobody = WebPkiClientVerifier::no_client_auth();
        Ok(Self {
            key_holders: server(&[&TLS13], &holder_verifier, as_holder, Some(ALPN_KEY))?,
            native: server(&[&TLS13], &client_verifier, as_server.clone(), Some(ALPN_CLIENT))?,
            kafka: server(&[&TLS13, &TLS12], &client_verifier, as_server.clone(), None)?,
            admin: server(&[&TLS13, &TLS12], &nobody, as_server, Some(b"http/1.1"))?,
            link: Arc::new(link),
            holder_verifier,
            client_verifier,
            link_verifier,
        })
    }
}

fn server(
    versions: &[&'static SupportedProtocolVersion],
    verifier: &Arc<dyn ClientCertVerifier>,
    certificates: Arc<dyn ResolvesServerCert>,
    alpn: Option<&[u8]>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_protocol_versions(versions)?
        .with_client_cert_verifier(Arc::clone(verifier))
        .with_cert_resolver(certificates);
    config.alpn_protocols = alpn.map(<[u8]>::to_vec).into_iter().collect();
    config.ignore_client_order = true;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Chooses the certificate for a client.
#[derive(Debug)]
struct ServerCertificates {
    server_name: String,
    issued: Arc<CertifiedKey>,
    own: Option<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for ServerCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // Present the issued certificate to a client that asks for the cluster's server name, because no other CA
        // certifies that name. This keeps profiles working when the operator supplies a certificate.
        let wants_issued = hello.server_name() == Some(self.server_name.as_str());
        let own = self.own.as_ref().filter(|_| !wants_issued);
        Some(Arc::clone(own.unwrap_or(&self.issued)))
    }
}
