//! Reports session events to the audit log, as `Effect::Audit`. A broker without a cluster key reports none.
//!
//! The shard keeps no state for this, because the driver merges repeated events and bounds the queue.

use corelog_api::Subject;
use corelog_api::audit::{Actor, AuditEvent, AuditResult};
use corelog_base::io::connection::{KeyHolder, RemoteAddr, Transport};
use corelog_step::Cx;

use super::login::SessionLogin;
use super::session::Session;

impl Session {
    /// The client, as the audit log names it.
    pub(super) fn actor(&self) -> Actor {
        actor(self.peer, &self.transport, self.kafka.is_some(), &self.login)
    }

    /// Reports a login. If the client logged in with the cluster key, its client name distinguishes a command-line tool
    /// from the brokers' own clients.
    pub(super) fn audit_login(&self, cx: &mut Cx<'_>) {
        let mut event = AuditEvent::new(self.actor(), "login", AuditResult::Allowed, "");
        if self.grants.subject() == Some(&Subject::Superuser) {
            event.details.insert("client".into(), self.usage.name.to_string());
        }
        cx.effects.audit(event);
    }

    /// Reports that the broker is terminating this session.
    pub(super) fn audit_revocation(&self, cx: &mut Cx<'_>, reason: &str) {
        cx.effects.audit(AuditEvent::new(self.actor(), "session", AuditResult::Revoked, reason));
    }
}

/// Like [`Session::actor`], for a caller that has borrowed another part of the session.
pub(super) fn actor(
    peer: RemoteAddr,
    transport: &Transport,
    is_kafka: bool,
    login: &SessionLogin,
) -> Actor {
    let port = match transport {
        Transport::ClusterKey(KeyHolder::AdminPort) => "admin",
        _ if is_kafka => "kafka",
        _ => "native",
    };
    let principal = login.principal_name().into();
    Actor { port, address: login.address(peer), principal, mechanism: login.mechanism() }
}
