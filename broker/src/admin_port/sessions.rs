//! The open sessions of the admin port. They live in this broker's memory, so a restart ends them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corelog::SecretString;
use corelog::access::Principal;
use corelog_controller::CredentialId;
use sha2::{Digest, Sha256};

pub const LIFETIME: Duration = Duration::from_secs(8 * 60 * 60);
/// At the limit, a new session evicts the oldest one. The smaller per-user limit keeps one user from evicting the
/// sessions of others.
const SESSIONS_MAX: usize = 4096;
const SESSIONS_PER_USER_MAX: usize = 32;

/// A user whose password has been verified.
pub struct Session {
    pub principal: Principal,
    /// The password with which the admin port's clients log in.
    pub password: SecretString,
    /// The session is valid only as long as this credential is.
    pub credential: CredentialId,
    /// CSRF token, which the console sends in a header with each POST. Pages from other sites cannot read it.
    pub token: SecretString,
    pub opened_at: Instant,
}

/// The hash of the secret that identifies a session. Hashing keeps lookup timing from revealing anything about the
/// secrets in the table.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum SessionKey {
    Cookie([u8; 32]),
    /// A scraper sends its password with each request, so a session saves the broker from running PBKDF2 every time.
    /// The session is valid for one address only, because otherwise a client at any address could bypass the throttle
    /// by testing guesses against the table.
    Basic([u8; 32], IpAddr),
}

impl SessionKey {
    pub fn of_cookie(cookie: &str) -> Self {
        Self::Cookie(Sha256::digest(cookie).into())
    }

    pub fn of_basic(credentials: &str, peer: IpAddr) -> Self {
        Self::Basic(Sha256::digest(credentials).into(), peer)
    }
}

impl Session {
    fn has_expired(&self, now: Instant) -> bool {
        now >= self.opened_at + LIFETIME
    }
}

#[derive(Default)]
pub struct Sessions {
    by_key: HashMap<SessionKey, Arc<Session>>,
}

impl Sessions {
    pub fn insert(&mut self, key: SessionKey, session: Arc<Session>) {
        self.by_key.retain(|_, open| !open.has_expired(session.opened_at));
        self.make_room(SESSIONS_PER_USER_MAX, |open| open.principal == session.principal);
        self.make_room(SESSIONS_MAX, |_| true);
        self.by_key.insert(key, session);
    }

    pub fn get(&self, key: SessionKey, now: Instant) -> Option<Arc<Session>> {
        self.by_key.get(&key).filter(|session| !session.has_expired(now)).cloned()
    }

    pub fn remove(&mut self, key: SessionKey) {
        self.by_key.remove(&key);
    }

    /// Removes the oldest session that matches `is_counted`, if the number of matching sessions has reached
    /// `count_max`.
    fn make_room(&mut self, count_max: usize, is_counted: impl Fn(&Session) -> bool) {
        let counted = || self.by_key.iter().filter(|(_, session)| is_counted(session));
        let oldest = counted().min_by_key(|(_, session)| session.opened_at).map(|(key, _)| *key);
        if let Some(oldest) = oldest.filter(|_| counted().count() >= count_max) {
            self.by_key.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(sessions: &mut Sessions, user: &str, cookie: &str, opened_at: Instant) -> SessionKey {
        let principal = Principal::user(user).unwrap();
        let (password, token) = ("password".into(), "token".into());
        let session =
            Session { principal, password, credential: CredentialId(1), token, opened_at };
        sessions.insert(SessionKey::of_cookie(cookie), Arc::new(session));
        SessionKey::of_cookie(cookie)
    }

    #[test]
    fn session_ends_after_its_lifetime() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        let key = open(&mut sessions, "ann", "a", now);
        assert!(sessions.get(key, now + LIFETIME / 2).is_some());
        assert!(sessions.get(key, now + LIFETIME).is_none());
    }

    #[test]
    fn many_logins_of_one_user_end_only_its_own_oldest_sessions() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        let other = open(&mut sessions, "ann", "a", now);
        let keys: Vec<_> = (1..=SESSIONS_PER_USER_MAX as u64 + 1)
            .map(|number| {
                open(&mut sessions, "bob", &number.to_string(), now + Duration::from_secs(number))
            })
            .collect();
        assert!(sessions.get(other, now).is_some());
        assert!(sessions.get(keys[0], now).is_none());
        assert!(keys[1..].iter().all(|key| sessions.get(*key, now).is_some()));
    }
}
