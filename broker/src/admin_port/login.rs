//! Logins to the admin port, for clusters with a cluster key.
//!
//! A browser posts its password once and gets a cookie. Other programs send `Authorization` with each request. Every
//! request is checked against the current metadata, so a revocation ends a session immediately.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Instant, SystemTime};

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use corelog::access::Principal;
use corelog::{ExposeSecret, Login, SecretString};
use corelog_admin::place::wall_ms;
use corelog_api::Subject;
use corelog_api::address::{FailedLogins, Slowdown};
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::io::verify::Verdict;
use corelog_controller::access::password_check;
use corelog_controller::{CredentialId, View};
use corelog_driver::Pace;
use corelog_driver::audit::{Actor, AuditEvent, AuditLog, AuditResult};
use corelog_driver::keys::{Keyring, random_bytes};
use corelog_protocol::secret::Secret;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::http::{HttpError, JSON, Method, Request, Response, Result};
use super::lock;
use super::sessions::{LIFETIME, Session, SessionKey, Sessions};
use super::viewer::Viewer;

/// Login rate limit for an address with many failed attempts. An early attempt is refused rather than delayed, because
/// a delay would tie up one of the port's few threads.
const SLOWDOWN: Slowdown = Slowdown { interval: Nanos::from_secs(2), delay_max: Nanos(0) };

/// This port's authentication mechanisms, as named in the audit log.
const PASSWORD: &str = "password";
const BEARER: &str = "bearer";

pub struct Logins {
    audit: Arc<AuditLog>,
    keyring: Arc<Keyring>,
    sessions: Mutex<Sessions>,
    /// Tracks failed logins. The lock is held during each verification, so that parallel guesses cannot bypass the
    /// throttle.
    throttle: Mutex<FailedLogins>,
    /// Reference time for the throttle's timestamps.
    started_at: Instant,
    pace: Pace,
}

#[derive(Deserialize)]
pub(super) struct Form {
    user: String,
    password: String,
}

impl Form {
    /// Decodes the value of `Authorization: Basic`.
    pub(super) fn from_basic(encoded: &str) -> Option<Self> {
        let text = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
        let (user, password) = text.split_once(':')?;
        Some(Self { user: user.into(), password: password.into() })
    }
}

impl Logins {
    pub fn new(keyring: Arc<Keyring>, audit: Arc<AuditLog>) -> Self {
        Self {
            audit,
            keyring,
            sessions: Mutex::default(),
            throttle: Mutex::default(),
            started_at: Instant::now(),
            pace: Pace::default(),
        }
    }

    /// Limits the CPU time that unauthenticated clients can consume with handshakes, passwords and tokens.
    pub fn pace(&self) -> &Pace {
        &self.pace
    }

    /// Handles `POST /login`. No session exists yet, so there is no token to check.
    pub fn log_in(&self, request: &Request, view: &View) -> Result<Response> {
        let is_https =
            check_origin(request).inspect_err(|error| self.audit_forgery(request, None, error))?;
        let Form { user, password } = request.json()?;
        let session = self.verify_password(view, request.peer, &user, &password)?;
        let cookie = random_text();
        lock(&self.sessions).insert(SessionKey::of_cookie(&cookie), session);
        Ok(set_cookie(request, &cookie, LIFETIME.as_secs(), is_https))
    }

    /// Handles `POST /logout`.
    pub fn log_out(&self, request: &Request, view: &View) -> Result<Response> {
        let key = cookie_key(request).ok_or(HttpError::LoginRequired)?;
        let session = self.session(key, view).ok_or(HttpError::LoginRequired)?;
        let is_https = check_action(request, Some(&session.token))
            .inspect_err(|error| self.audit_forgery(request, Some(&session.principal), error))?;
        lock(&self.sessions).remove(key);
        let actor = actor(request.peer, Some(&session.principal), PASSWORD);
        self.audit.record(AuditEvent::new(actor, "logout", AuditResult::Allowed, ""));
        Ok(set_cookie(request, "", 0, is_https))
    }

    /// Identifies the sender of a request by its cookie, or else by `Authorization`. If the request has neither, `view`
    /// is not called.
    pub fn identify(
        &self,
        request: &Request,
        view: impl FnOnce() -> Result<Arc<View>>,
    ) -> Result<Viewer> {
        let (cookie, authorization) = (cookie_key(request), request.header("authorization"));
        if cookie.is_none() && authorization.is_none() {
            return Err(HttpError::LoginRequired);
        }
        let view = view()?;
        let by_password = |session: &Session| {
            let user = session.principal.user_name().unwrap_or_default();
            (session.principal.clone(), Login::password(user, session.password.clone()))
        };
        let session = cookie.and_then(|key| self.session(key, &view));
        let (principal, login) = match (&session, authorization.and_then(|it| it.split_once(' '))) {
            (Some(session), _) => by_password(session),
            (None, Some((scheme, value))) if scheme.eq_ignore_ascii_case("basic") => {
                by_password(&*self.basic_session(&view, request.peer, value.trim())?)
            }
            (None, Some((scheme, value))) if scheme.eq_ignore_ascii_case("bearer") => {
                (self.verify_token(request.peer, value.trim())?, Login::Token(value.trim().into()))
            }
            (None, _) => return Err(HttpError::LoginRequired),
        };
        let subject = Subject::User { principal, address: request.peer };
        Ok(Viewer { subject, view, login: Some(login), token: session.map(|it| it.token.clone()) })
    }

    /// Audits a request that was denied because it is forged or because its sender lacks a permission. A request can be
    /// denied only if its path exists.
    pub fn audit_denial(&self, request: &Request, viewer: &Viewer, reason: &str) {
        let mechanism =
            if matches!(viewer.login, Some(Login::Token(_))) { BEARER } else { PASSWORD };
        let actor = actor(request.peer, viewer.principal(), mechanism);
        let operation = format!(
            "{} {}",
            if request.method == Method::Post { "POST" } else { "GET" },
            request.path
        );
        self.audit.record(AuditEvent::new(actor, &operation, AuditResult::Denied, reason));
    }

    fn audit_forgery(&self, request: &Request, principal: Option<&Principal>, error: &HttpError) {
        let (actor, operation) =
            (actor(request.peer, principal, PASSWORD), format!("POST {}", request.path));
        self.audit.record(AuditEvent::new(
            actor,
            &operation,
            AuditResult::Denied,
            &error.to_string(),
        ));
    }

    /// `failure` is the reason if the login failed.
    fn audit_login(&self, actor: Actor, failure: Option<&str>) {
        let result = if failure.is_some() { AuditResult::Failed } else { AuditResult::Allowed };
        self.audit.record(AuditEvent::new(actor, "login", result, failure.unwrap_or_default()));
    }

    /// Looks up a session. Returns `None` if the session has expired or its password is no longer valid.
    fn session(&self, key: SessionKey, view: &View) -> Option<Arc<Session>> {
        let session = lock(&self.sessions).get(key, Instant::now())?;
        let credentials = view.access().credentials(session.principal.user_name()?)?;
        (wall_now() < credentials.valid_until(session.credential)?).then_some(session)
    }

    fn basic_session(&self, view: &View, peer: IpAddr, encoded: &str) -> Result<Arc<Session>> {
        let key = SessionKey::of_basic(encoded, peer);
        if let Some(session) = self.session(key, view) {
            return Ok(session);
        }
        let Form { user, password } = Form::from_basic(encoded).ok_or(HttpError::LoginFailed)?;
        let session = self.verify_password(view, peer, &user, &password)?;
        lock(&self.sessions).insert(key, Arc::clone(&session));
        Ok(session)
    }

    fn verify_password(
        &self,
        view: &View,
        peer: IpAddr,
        user: &str,
        password: &str,
    ) -> Result<Arc<Session>> {
        let mut throttle = lock(&self.throttle);
        let now = Monotonic(self.started_at.elapsed().as_nanos() as u64);
        if throttle.take_turn(peer, now, SLOWDOWN).is_none() {
            return Err(HttpError::LoginPaused);
        }
        let secret = self.keyring.key().cluster_secret();
        let credential = self.pace.run(|| matching_credential(view, &secret, user, password));
        let Some((principal, credential)) = Principal::user(user).ok().zip(credential) else {
            // An unknown user name is omitted, because people type passwords into that field by mistake.
            let known = view.access().credentials(user).and(Principal::user(user).ok());
            let reason = if known.is_some() { "wrong password" } else { "unknown user" };
            self.audit_login(actor(peer, known.as_ref(), PASSWORD), Some(reason));
            throttle.add(peer, now);
            return Err(HttpError::LoginFailed);
        };
        self.audit_login(actor(peer, Some(&principal), PASSWORD), None);
        let (password, token) = (password.into(), SecretString::from(random_text()));
        Ok(Arc::new(Session { principal, password, credential, token, opened_at: Instant::now() }))
    }

    fn verify_token(&self, peer: IpAddr, token: &str) -> Result<Principal> {
        // A token cannot be guessed and is cheap to check, so it skips the throttle. Otherwise, failed logins by
        // another client behind the same proxy would stall a scraper.
        let verdict = match self
            .pace
            .run(|| self.keyring.verify_token(token.as_bytes(), SystemTime::now()))
        {
            Ok(token) => Principal::token(&token.subject)
                .map_err(|_| "the token's subject cannot be a principal".to_owned()),
            Err(error) if error.is_temporary() => return Err(HttpError::Pending),
            Err(error) => Err(error.to_string()),
        };
        let failure = verdict.as_ref().err().map(String::as_str);
        self.audit_login(actor(peer, verdict.as_ref().ok(), BEARER), failure);
        verdict.map_err(|_| HttpError::LoginFailed)
    }
}

fn actor(address: IpAddr, principal: Option<&Principal>, mechanism: &'static str) -> Actor {
    let principal = principal.map_or("", Principal::as_str).into();
    Actor { port: "admin", address, principal, mechanism }
}

/// Accepts a change that comes from the console's own page or from a script. `token` is the token of the request's
/// session.
pub fn check_change(request: &Request, token: Option<&SecretString>) -> Result<()> {
    // Browsers send `Origin` with every POST. If a request has no `Origin` and no session, it therefore comes from a
    // script.
    if token.is_none() && request.header("origin").is_none() {
        return check_media_type(request);
    }
    check_action(request, token).map(drop)
}

fn check_media_type(request: &Request) -> Result<()> {
    // A cross-site form cannot send this content type.
    let media_type = request.header("content-type").and_then(|it| it.split(';').next());
    if !media_type.is_some_and(|it| it.trim().eq_ignore_ascii_case("application/json")) {
        return Err(HttpError::Forged("`Content-Type` is not application/json"));
    }
    Ok(())
}

/// Like [`check_origin`], but a POST with a session cookie must also carry that session's token.
fn check_action(request: &Request, token: Option<&SecretString>) -> Result<bool> {
    let is_https = check_origin(request)?;
    // Compare hashes, so that timing reveals nothing about the token.
    let given = request.header("x-corelog-token").map(Sha256::digest);
    match token.is_none_or(|token| given == Some(Sha256::digest(token.expose_secret()))) {
        true => Ok(is_https),
        false => Err(HttpError::Forged("`X-Corelog-Token` is missing or wrong")),
    }
}

/// Returns the user's credential that matches the password.
fn matching_credential(
    view: &View,
    secret: &Secret,
    user: &str,
    password: &str,
) -> Option<CredentialId> {
    let (check, credentials) =
        password_check(secret, view.access(), wall_now(), user, password.as_bytes());
    let Verdict::Password { verifier } = check.run() else { return None };
    credentials.get(verifier).copied()
}

/// Refuses a POST that may be a cross-site request. Returns whether the browser connected over HTTPS, either directly
/// or to a proxy.
pub(super) fn check_origin(request: &Request) -> Result<bool> {
    check_media_type(request)?;
    match request.header("origin").and_then(|it| it.split_once("://")) {
        Some((scheme, host)) if host.eq_ignore_ascii_case(request.host()) => Ok(scheme == "https"),
        _ => Err(HttpError::Forged("`Origin` is missing, or differs from `Host`")),
    }
}

/// The cookie's name. Browsers share cookies between all ports of a host, so the name includes the port to keep the
/// consoles of different brokers separate.
pub(super) fn cookie_name(request: &Request) -> String {
    let port = request.host().rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    format!("corelog-session-{}", port.unwrap_or(0))
}

pub(super) fn cookie_key(request: &Request) -> Option<SessionKey> {
    request.cookie(&cookie_name(request)).map(SessionKey::of_cookie)
}

/// Some browsers drop a `Secure` cookie that arrives without HTTPS, even from loopback.
fn set_cookie(request: &Request, value: &str, seconds: u64, is_https: bool) -> Response {
    let (name, secure) = (cookie_name(request), if is_https { "; Secure" } else { "" });
    let cookie = format!("{name}={value}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}");
    Response::ok(JSON, "{}".into()).with_header("Set-Cookie", &cookie)
}

fn random_text() -> String {
    BASE64_URL_SAFE_NO_PAD.encode(random_bytes::<32>())
}

fn wall_now() -> Wall {
    Wall(wall_ms())
}
