//! [`Keyring`]: the keys and certificates of a running broker.
//!
//! A reload reads files, which may block. The reload updates `Files`, and then publishes a new `Current`. A handshake
//! only clones the pointer to `Current`, so it never waits for disk I/O.

use std::fmt;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use corelog_base::io::connection::{KeyHolder, Transport};
use corelog_base::io::time::Wall;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::text_file::PemPart;
use rustls::pki_types::{PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};

use crate::authority::{DAY, holder_named, link_name};
use crate::certificate::{Parsed, first_expiry, pem_sections};
use crate::client_trust::{ClientTrust, Distrust};
use crate::key_source::KeySource;
use crate::tls::{ALPN_KEY, Configs, PROVIDER, Port, Sources};
use crate::watched::{Content, Watched};
use crate::{
    ClusterKey, Expiry, IdentifyError, Identity, KeyError, TokenError, TokenSettings, VerifiedToken,
};

/// The files and names from which a [`Keyring`] is made.
#[derive(Clone, Debug)]
pub struct KeyringSettings {
    /// The cluster key file.
    pub key: PathBuf,
    /// This broker's id.
    pub broker: BrokerId,
    /// Host names and IP addresses that clients use to reach this broker.
    pub hosts: Vec<String>,
    pub own_certificate: Option<OwnCertificate>,
    pub client_authority: Option<ClientAuthority>,
    pub tokens: Option<TokenSettings>,
}

/// The operator's server certificate, presented to clients and browsers instead of the issued one.
#[derive(Clone, Debug)]
pub struct OwnCertificate {
    /// The certificate, followed by its intermediate CAs.
    pub chain: PathBuf,
    pub key: PathBuf,
}

/// The operator's CAs for client certificates.
#[derive(Clone, Debug)]
pub struct ClientAuthority {
    pub certificates: PathBuf,
    /// If this path is set, the file must contain a revocation list for every CA in a client's chain.
    pub revocation_lists: Option<PathBuf>,
}

/// Counters that increase whenever an open connection might have become untrusted. See [`Keyring::still_trusts`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TrustVersions {
    /// Counts changes to the client CAs and their revocation lists.
    pub client_ca: u64,
    /// Counts CAs dropped from the cluster key.
    pub cluster_key: u64,
}

/// The keys and certificates of a running broker. All of the broker's threads share one keyring.
pub struct Keyring {
    settings: KeyringSettings,
    files: Mutex<Files>,
    current: RwLock<Arc<Current>>,
    /// The problems that the last reload found in `files`. They are stored separately so that readers never wait for a
    /// reload.
    problems: Mutex<Vec<String>>,
    tokens: Option<KeySource>,
}

/// The last valid content of each file.
struct Files {
    key: Watched<Arc<ClusterKey>>,
    own: Option<Watched<Arc<CertifiedKey>>>,
    clients: Option<Watched<ClientTrust>>,
    /// The trust status of the CAs in `clients` at the last reload. The status depends on the time, so it can change
    /// even if the files do not.
    distrust: Vec<Option<Distrust>>,
    key_version: u64,
    trust_versions: TrustVersions,
    /// When the certificates in use were issued. `None` if the files have changed since then.
    issued_at: Option<SystemTime>,
}

struct Current {
    key: Arc<ClusterKey>,
    configs: Configs,
    key_version: u64,
    trust_versions: TrustVersions,
    expiries: Vec<Expiry>,
}

impl Keyring {
    /// Reads all files, and issues the broker's certificates.
    ///
    /// # Errors
    /// If a file is missing or invalid. An unresponsive identity provider is not an error.
    pub fn open(settings: KeyringSettings, now: SystemTime) -> Result<Self, KeyError> {
        let key = Watched::open("security.key", vec![settings.key.clone()], parse_key)?;
        if std::fs::metadata(&settings.key).is_ok_and(|file| file.permissions().mode() & 0o007 != 0)
        {
            let path = settings.key.display();
            tracing::warn!(%path, "every user of this host may use the cluster key: set its mode to 0600");
        }
        let own = settings.own_certificate.clone().map(|own| {
            Watched::open("tls.certificate", vec![own.chain, own.key], parse_own_certificate)
        });
        let clients = settings.client_authority.clone().map(|authority| {
            let paths = [authority.certificates].into_iter().chain(authority.revocation_lists);
            Watched::open("tls.client_ca", paths.collect(), ClientTrust::parse)
        });
        let (own, clients) = (own.transpose()?, clients.transpose()?);
        let distrust = clients.as_ref().map(|clients| clients.value().distrust(now));
        let files = Files {
            key,
            own,
            clients,
            distrust: distrust.unwrap_or_default(),
            key_version: 0,
            trust_versions: TrustVersions::default(),
            issued_at: Some(now),
        };
        let current = RwLock::new(Arc::new(files.issue(&settings, now)?));
        let tokens = settings.tokens.clone().map(KeySource::open).transpose()?;
        let problems = Mutex::new(files.problems(now));
        Ok(Self { settings, files: Mutex::new(files), current, problems, tokens })
    }

    /// Applies the files that have changed, and renews the issued certificates once a day. Open connections are not
    /// touched.
    ///
    /// An invalid file is logged, and its previous content stays in use. Blocks while reading the files.
    pub fn reload(&self, now: SystemTime) {
        if let Some(tokens) = &self.tokens {
            tokens.reload_file();
        }
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        files.reload(now);
        *self.problems.lock().unwrap_or_else(PoisonError::into_inner) = files.problems(now);
        // Also issue new certificates if the clock was set back.
        let age = files.issued_at.and_then(|issued_at| now.duration_since(issued_at).ok());
        if age.is_some_and(|age| age < DAY) {
            return;
        }
        match files.issue(&self.settings, now) {
            Ok(current) => {
                *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(current);
                files.issued_at = Some(now);
            }
            Err(error) => tracing::error!("keeping the previous certificates: {error}"),
        }
    }

    /// Fetches the token signing keys if a fetch is due, which blocks for up to 5 s. Should be called every second if
    /// [`Self::fetches_token_keys`].
    pub fn fetch_token_keys(&self, now: Instant) {
        if let Some(tokens) = &self.tokens {
            tokens.fetch_if_due(now);
        }
    }

    /// Whether the token signing keys come from an HTTPS URL.
    pub fn fetches_token_keys(&self) -> bool {
        self.tokens.as_ref().is_some_and(KeySource::is_remote)
    }

    /// Returns the configuration for a connection whose ClientHello offered these application protocols.
    pub fn server_config<'a>(
        &self,
        port: Port,
        offered_alpn: impl IntoIterator<Item = &'a [u8]>,
    ) -> Arc<ServerConfig> {
        let configs = &self.current().configs;
        let holds_key = offered_alpn.into_iter().any(|protocol| protocol == ALPN_KEY);
        Arc::clone(match port {
            Port::Native if holds_key => &configs.key_holders,
            Port::Native => &configs.native,
            Port::Kafka => &configs.kafka,
            Port::Admin => &configs.admin,
        })
    }

    /// Returns the configuration for a link, and the name to verify. Only broker `to` can pass the handshake.
    pub fn link_config(&self, to: BrokerId) -> (Arc<ClientConfig>, ServerName<'static>) {
        let current = self.current();
        let name = ServerName::try_from(link_name(to, current.key.server_name()));
        (Arc::clone(&current.configs.link), name.expect("checked when the key is parsed"))
    }

    /// Returns the identity of an accepted connection's peer, as established by the completed handshake.
    ///
    /// # Errors
    /// If the peer's certificate is malformed. The connection must then be closed.
    pub fn identify(&self, connection: &ServerConnection) -> Result<Transport, IdentifyError> {
        if connection.is_handshaking() {
            return Err(IdentifyError::Incomplete);
        }
        let certificate = connection.peer_certificates().and_then(<[_]>::first);
        let certificate = certificate.map(Parsed::new).transpose()?;
        // Only one configuration selects this protocol, and it trusts only the cluster's CAs.
        if connection.alpn_protocol() == Some(ALPN_KEY) {
            let name = certificate.and_then(|certificate| certificate.common_name());
            let holder = name.and_then(|name| holder_named(&name));
            return holder.map(Transport::ClusterKey).ok_or(IdentifyError::UnknownHolder);
        }
        let Some(certificate) = certificate.filter(|_| self.settings.client_authority.is_some())
        else {
            return Ok(Transport::Tls);
        };
        let end = certificate.not_after().duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Transport::ClientCertificate {
            names: Box::new(certificate.names()?),
            expires_at: Wall(i64::try_from(end.as_millis()).unwrap_or(i64::MAX)),
        })
    }

    /// Returns the counters that indicate when open connections must be rechecked.
    pub fn trust_versions(&self) -> TrustVersions {
        self.current().trust_versions
    }

    /// Whether the peer's certificate on an incoming connection would still be accepted. Returns true if the peer
    /// presented no certificate.
    pub fn still_trusts(&self, connection: &ServerConnection) -> bool {
        let Some((leaf, chain)) = connection.peer_certificates().and_then(<[_]>::split_first)
        else {
            return true;
        };
        let configs = &self.current().configs;
        let holds_key = connection.alpn_protocol() == Some(ALPN_KEY);
        let verifier = if holds_key { &configs.holder_verifier } else { &configs.client_verifier };
        verifier.verify_client_cert(leaf, chain, UnixTime::now()).is_ok()
    }

    /// Whether the certificate of a broker that we dialed would still be accepted.
    pub fn still_trusts_link(&self, connection: &ClientConnection) -> bool {
        let current = self.current();
        let certificates = connection.peer_certificates().and_then(<[_]>::split_first);
        let name = ServerName::try_from(current.key.server_name());
        certificates.zip(name.ok()).is_some_and(|((leaf, chain), name)| {
            let verifier = &current.configs.link_verifier;
            verifier.verify_server_cert(leaf, chain, &name, &[], UnixTime::now()).is_ok()
        })
    }

    /// Whether tokens can be verified.
    pub fn accepts_tokens(&self) -> bool {
        self.tokens.is_some()
    }

    /// Verifies the signature and the claims of a token. Never waits for a file or the network.
    ///
    /// # Errors
    /// If the token is not valid at `now`, or its key is not known.
    pub fn verify_token(&self, token: &[u8], now: SystemTime) -> Result<VerifiedToken, TokenError> {
        self.tokens.as_ref().ok_or(TokenError::NotConfigured)?.verify(token, now)
    }

    /// The cluster key in use.
    pub fn key(&self) -> Arc<ClusterKey> {
        Arc::clone(&self.current().key)
    }

    /// Increases with each change of the cluster key. Any earlier [`Identity`] should then be reissued.
    pub fn key_version(&self) -> u64 {
        self.current().key_version
    }

    /// Issues a certificate with the key in use.
    ///
    /// # Errors
    /// As [`ClusterKey::issue`].
    pub fn issue(&self, holder: KeyHolder) -> Result<Identity, KeyError> {
        self.current().key.issue(holder)
    }

    /// Returns the earliest expiry for each setting whose certificates the broker cannot renew itself.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.current().expiries.clone()
    }

    /// Returns one sentence for each invalid file, failed fetch, untrusted CA and outdated revocation list. Never
    /// blocks on file I/O.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner).clone();
        problems.extend(self.tokens.as_ref().and_then(KeySource::problem));
        problems
    }

    fn current(&self) -> Arc<Current> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Files {
    fn reload(&mut self, now: SystemTime) {
        let server_name = self.key.value().server_name().to_owned();
        let former_key = self.key.reload(|contents| {
            let key = parse_key(contents)?;
            if key.server_name() != server_name {
                let problem = "is the key of another cluster: put this cluster's key back";
                return Err(KeyError::content(&contents[0].path, problem));
            }
            Ok(key)
        });
        if let Some(former) = former_key {
            let key = self.key.value();
            let has_dropped = former.roots().any(|old| key.roots().all(|new| new != old));
            self.trust_versions.cluster_key += u64::from(has_dropped);
            self.key_version += 1;
            self.issued_at = None;
        }
        if self.own.as_mut().and_then(|own| own.reload(parse_own_certificate)).is_some() {
            self.issued_at = None;
        }
        let Some(clients) = &mut self.clients else { return };
        let has_changed = clients.reload(ClientTrust::parse).is_some();
        let distrust = clients.value().distrust(now);
        if has_changed || distrust != self.distrust {
            self.distrust = distrust;
            self.trust_versions.client_ca += 1;
            self.issued_at = None;
        }
    }

    fn problems(&self, now: SystemTime) -> Vec<String> {
        let own = self.own.as_ref().and_then(Watched::problem);
        let clients = self.clients.as_ref().and_then(Watched::problem);
        let wrong_files = [self.key.problem(), own, clients].into_iter().flatten();
        let of_trust = self.clients.iter().flat_map(|clients| clients.value().problems(now));
        wrong_files.map(str::to_owned).chain(of_trust).collect()
    }

    fn issue(&self, settings: &KeyringSettings, now: SystemTime) -> Result<Current, KeyError> {
        let key = self.key.value();
        let own = self.own.as_ref().map(Watched::value);
        let clients = self.clients.as_ref().map(Watched::value);
        let sources = Sources {
            key,
            broker: settings.broker,
            hosts: &settings.hosts,
            own: own.cloned(),
            clients: clients.map(|trust| trust.verifier(now)).transpose()?,
        };
        let expiries = [
            first_expiry("security.key", [&key.authority.root().der]),
            own.and_then(|own| first_expiry("tls.certificate", &own.cert)),
            clients.and_then(|trust| trust.expiry(now)),
        ];
        Ok(Current {
            key: Arc::clone(key),
            configs: Configs::build(sources, now)?,
            key_version: self.key_version,
            trust_versions: self.trust_versions,
            expiries: expiries.into_iter().flatten().collect(),
        })
    }
}

fn parse_key(contents: &[Content]) -> Result<Arc<ClusterKey>, KeyError> {
    ClusterKey::parse(&contents[0].path, contents[0].bytes()).map(Arc::new)
}

/// Parses the operator's server certificate. `contents` holds the chain, followed by the private key.
fn parse_own_certificate(contents: &[Content]) -> Result<Arc<CertifiedKey>, KeyError> {
    let (chain_file, key_file) = (&contents[0], &contents[1]);
    let chain = pem_sections(&chain_file.path, chain_file.bytes(), PemPart::Public, "certificate")?;
    let kind = "private key without a password";
    let key =
        pem_sections::<PrivateKeyDer<'_>>(&key_file.path, key_file.bytes(), PemPart::Keys, kind)?
            .remove(0);
    CertifiedKey::from_der(chain, key, &PROVIDER).map(Arc::new).map_err(|error| {
        let key_path = key_file.path.display();
        let problem = format!(
            "cannot be used with the key in {key_path} ({error}): its first certificate must be that of this key"
        );
        KeyError::content(&chain_file.path, problem)
    })
}
