//! Closes sessions whose credentials are no longer valid (I21): a password that was changed or deleted, a token or
//! certificate that has expired, or a certificate that may no longer map to the same name. Closing the connection also
//! cancels its waiting requests.

use corelog_api::Grants;
use corelog_base::io::connection::{Conn, Transport};
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::planted::{Bug, is_planted};
use corelog_step::Cx;

use super::mechanisms::{Identity, Proof, certificate_naming, has_password};
use super::{LoginHandler, Logins};
use crate::change_log::ChangeLog;
use crate::session::Session;

/// If a revoked session has an open administrative change, the session stays open for this long so that the client can
/// receive the reply. The session has no permissions during that time. Otherwise an administrator who changes their own
/// password would never learn the outcome.
const REPLY_GRACE: Nanos = Nanos::from_millis(750);

/// The expiry time of a user's current password.
const NEVER: Wall = Wall(i64::MAX);

/// Returns the time at which a session must be closed. If the session's credential is gone, that time is now. Returns
/// `None` if the session may stay open indefinitely.
pub(super) fn end_of_session(
    cx: &Cx<'_>,
    transport: &Transport,
    identity: &Identity,
) -> Option<Monotonic> {
    let credential_end = match identity.proof {
        Proof::Password(id) => {
            let user = identity.principal.as_ref().and_then(|principal| principal.user_name());
            let credentials = user.and_then(|user| cx.view.access().credentials(user));
            credentials.and_then(|credentials| credentials.valid_until(id)).unwrap_or(cx.now.wall)
        }
        Proof::Token { expires_at } => expires_at,
        Proof::Certificate(ref naming) => {
            let is_taken = identity.principal.as_ref().is_some_and(|name| has_password(cx, name));
            if is_taken || certificate_naming(cx) != Some(naming) { cx.now.wall } else { NEVER }
        }
        Proof::ClusterKey => NEVER,
    };
    // A client's certificate limits the connection's lifetime even if SASL determined the principal.
    let end = match transport {
        Transport::ClientCertificate { expires_at, .. } => credential_end.min(*expires_at),
        Transport::Plain | Transport::Tls | Transport::ClusterKey(_) => credential_end,
    };
    let left_ms = u64::try_from(end.0.saturating_sub(cx.now.wall.0)).unwrap_or(0);
    let at = cx.now.monotonic.after(left_ms.saturating_mul(Nanos::from_millis(1).0));
    (at != Monotonic::NEVER).then_some(at)
}

impl Logins {
    /// Changes the time at which a session will be closed.
    pub(super) fn set_expiry(&mut self, session: &mut Session, at: Option<Monotonic>) {
        if let Some(old) = std::mem::replace(&mut session.login.expires_at, at) {
            self.expiring.remove(&(old, session.conn));
        }
        self.expiring.extend(at.map(|at| (at, session.conn)));
    }
}

impl LoginHandler<'_> {
    /// Checks that a session's password, or the name of its certificate, is still valid. Called while reviewing all
    /// sessions after the users have changed.
    pub(crate) fn review(&mut self, cx: &mut Cx<'_>, changes: &ChangeLog, conn: Conn) {
        // If a session has no subject, it has not logged in yet or has already been revoked.
        let session =
            self.sessions.answerable(conn).filter(|session| session.grants.subject().is_some());
        let Some(session) = session else { return };
        let Some(identity) = session.login.identity.as_deref() else { return };
        let reason = match identity.proof {
            _ if is_planted(Bug::RevokedLoginKept) => return,
            Proof::Password(_) => "the password was changed or deleted",
            Proof::Certificate(_) => {
                "`tls.principal` has changed, or a user has taken the certificate's name"
            }
            Proof::Token { .. } | Proof::ClusterKey => return,
        };
        let (end, now) = (end_of_session(cx, &session.transport, identity), cx.now.monotonic);
        if end.is_none_or(|end| end > now) {
            return self.logins.set_expiry(session, end);
        }
        let client = session.peer.socket_address();
        tracing::debug!(%client, principal = ?identity.name(), reason, "closing a connection");
        cx.counters.connections_revoked += 1;
        session.audit_revocation(cx, reason);
        session.grants = Grants::default();
        if changes.has_open(conn) {
            self.logins.set_expiry(session, Some(now + REPLY_GRACE));
        } else {
            self.sessions.close(cx, conn, true);
        }
    }

    pub(super) fn close_expired(&mut self, cx: &mut Cx<'_>) {
        while let Some(&(at, conn)) = self.logins.expiring.first()
            && at <= cx.now.monotonic
        {
            self.logins.expiring.pop_first();
            let Some(session) = self.sessions.answerable(conn) else { continue };
            if session.grants.subject().is_some() {
                let (client, principal) =
                    (session.peer.socket_address(), session.login.principal_name());
                tracing::debug!(%client, ?principal, "closing a connection: its credential has expired");
                cx.counters.connections_expired += 1;
                session.audit_revocation(cx, "the credential has expired");
            }
            self.sessions.close(cx, conn, true);
        }
    }
}
