//! [`KeySource`]: keeps the token signing keys up to date, from a file or an HTTPS URL.
//!
//! Verification never fetches keys. A token with an unknown key only requests a fetch, which another thread performs.
//! An attacker can therefore cause at most one request per minute to the identity provider, and cannot delay other
//! logins.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use corelog_protocol::secret::ExposeSecret;
use corelog_protocol::text_file::PemPart;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

use crate::certificate::pem_sections;
use crate::tls::PROVIDER;
use crate::watched::{Content, Watched};
use crate::{KeyError, KeySet, TokenError, VerifiedToken, files};

/// Interval between periodic fetches. These fetches ensure that the broker drops a key after the provider has withdrawn
/// it.
const FETCH_INTERVAL: Duration = Duration::from_secs(300);
/// Minimum interval between two fetches that are triggered by tokens with unknown keys.
const ASKED_FETCH_INTERVAL: Duration = Duration::from_secs(60);
/// Backoff after a failed fetch.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const FETCH_TIME_MAX: Duration = Duration::from_secs(5);
const KEY_SET_BYTES_MAX: usize = 1 << 20;

/// Where Linux distributions keep the public CA certificates.
const SYSTEM_AUTHORITIES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// Which tokens a broker accepts.
#[derive(Clone, Debug)]
pub struct TokenSettings {
    /// The required `iss` claim.
    pub issuer: String,
    /// A value that the `aud` claim must include.
    pub audience: String,
    pub keys: KeySetLocation,
}

/// The location of the identity provider's JSON Web Key Set.
#[derive(Clone, Debug)]
pub enum KeySetLocation {
    File(PathBuf),
    Https {
        url: String,
        /// The CAs used to verify the server. `None` means the operating system's CAs.
        authorities: Option<PathBuf>,
        download: Download,
    },
}

/// Downloads the body at a URL, and must not follow redirects. The driver supplies this function, so that the CLI can
/// use this crate without an HTTP client.
pub type Download =
    fn(url: &str, tls: ClientConfig, time_max: Duration, bytes_max: usize) -> io::Result<Vec<u8>>;

pub(crate) struct KeySource {
    settings: TokenSettings,
    /// The file that holds the keys, or `None` if they come from HTTPS. The mutex is held during a reload, so
    /// verifications read `State::keys` instead.
    file: Option<Mutex<Watched<Arc<KeySet>>>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    keys: Arc<KeySet>,
    /// Start of the last fetch.
    fetched_at: Option<Instant>,
    /// Why the last fetch or reload failed.
    problem: Option<String>,
    /// Whether a token with an unknown key has been seen since the last fetch.
    is_fetch_asked: bool,
    /// Start of the last fetch triggered by a token.
    asked_fetch_at: Option<Instant>,
}

impl State {
    fn may_fetch_on_request(&self, now: Instant) -> bool {
        self.asked_fetch_at.is_none_or(|last| now >= last + ASKED_FETCH_INTERVAL)
    }
}

impl KeySource {
    pub(crate) fn open(settings: TokenSettings) -> Result<Self, KeyError> {
        let mut state = State::default();
        let file = match &settings.keys {
            KeySetLocation::File(path) => {
                let file = Watched::open("oauth.keys", vec![path.clone()], parse_file)?;
                state.keys = Arc::clone(file.value());
                Some(Mutex::new(file))
            }
            KeySetLocation::Https { authorities, .. } => {
                // Unreadable CAs are a configuration error and prevent startup. A provider outage does not.
                read_authorities(authorities.as_deref())?;
                None
            }
        };
        let source = Self { settings, file, state: Mutex::new(state) };
        source.fetch_if_due(Instant::now());
        Ok(source)
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.file.is_none()
    }

    pub(crate) fn verify(
        &self,
        token: &[u8],
        now: SystemTime,
    ) -> Result<VerifiedToken, TokenError> {
        let keys = Arc::clone(&lock(&self.state).keys);
        let result = keys.verify(token, &self.settings.issuer, &self.settings.audience, now);
        if result != Err(TokenError::UnknownKey) || !self.is_remote() {
            return result;
        }
        let mut state = lock(&self.state);
        state.is_fetch_asked |= state.may_fetch_on_request(Instant::now());
        // A fetch may have replaced the keys during the verification.
        let has_changed = !Arc::ptr_eq(&keys, &state.keys);
        if state.is_fetch_asked || state.problem.is_some() || has_changed {
            return Err(TokenError::KeyPending);
        }
        result
    }

    pub(crate) fn reload_file(&self) {
        let Some(mut file) = self.file.as_ref().map(lock) else { return };
        file.reload(parse_file);
        let mut state = lock(&self.state);
        (state.keys, state.problem) = (Arc::clone(file.value()), file.problem().map(str::to_owned));
    }

    /// Fetches the keys if the interval has elapsed or a token has triggered a fetch. If the fetch fails, the previous
    /// keys are kept.
    pub(crate) fn fetch_if_due(&self, now: Instant) {
        let KeySetLocation::Https { url, authorities, download } = &self.settings.keys else {
            return;
        };
        let state = lock(&self.state);
        let pause = if state.problem.is_some() { RETRY_INTERVAL } else { FETCH_INTERVAL };
        let is_asked = state.is_fetch_asked;
        if !is_asked && state.fetched_at.is_some_and(|last| now < last + pause) {
            return;
        }
        drop(state);
        let fetched = fetch(url, authorities.as_deref(), *download);
        let mut state = lock(&self.state);
        state.fetched_at = Some(now);
        if is_asked {
            (state.is_fetch_asked, state.asked_fetch_at) = (false, Some(now));
        }
        match fetched {
            Ok(keys) => (state.keys, state.problem) = (Arc::new(keys), None),
            Err(error) => {
                if state.problem.replace(error.to_string()).is_none() {
                    tracing::error!("{error}");
                }
            }
        }
    }

    pub(crate) fn problem(&self) -> Option<String> {
        lock(&self.state).problem.clone()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn parse_file(contents: &[Content]) -> Result<Arc<KeySet>, KeyError> {
    KeySet::parse(contents[0].bytes()).map(Arc::new).map_err(|reason| {
        let problem = format!("cannot be used ({reason}): save the provider's `jwks_uri` in it");
        KeyError::content(&contents[0].path, problem)
    })
}

fn read_authorities(path: Option<&Path>) -> Result<RootCertStore, KeyError> {
    let of_system = || SYSTEM_AUTHORITIES.map(Path::new).into_iter().find(|path| path.exists());
    let path = path.or_else(of_system).ok_or_else(|| {
        let problem = "does not exist: install the package ca-certificates, or set `oauth.keys_ca`";
        KeyError::content(Path::new(SYSTEM_AUTHORITIES[0]), problem)
    })?;
    let certificates: Vec<CertificateDer<'_>> =
        pem_sections(path, files::read(path)?.expose_secret(), PemPart::Public, "certificate")?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    Ok(roots)
}

fn fetch(url: &str, authorities: Option<&Path>, download: Download) -> Result<KeySet, KeyError> {
    let failed = |reason: String| KeyError::Fetch { url: url.to_owned(), reason };
    let tls = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(read_authorities(authorities)?)
        .with_no_client_auth();
    let body = download(url, tls, FETCH_TIME_MAX, KEY_SET_BYTES_MAX)
        .map_err(|error| failed(error.to_string()))?;
    KeySet::parse(&body).map_err(|reason| failed(reason.into()))
}
