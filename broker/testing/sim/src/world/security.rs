//! The driver's part in a run with a cluster key. There is no real TLS here: the world specifies the outcome of each
//! handshake.

use corelog::engine::Credentials;
use corelog_base::io::connection::{CertificateNames, Conn, KeyHolder, Transport};
use corelog_base::io::time::Wall;
use corelog_base::io::verify::{Credential, Verdict};
use corelog_protocol::secret::Secret;
use corelog_shard::SecurityConfig;

use super::machine::number;
use super::streams::Protocol;
use super::{BrokerAction, World};
use crate::scene::{ADMIN, security};
use crate::users::{self, APPLICATION, Password};
use crate::workload::Role;

/// Longest time that the driver takes to check a password, ns.
const VERIFY_NANOS: u64 = 40_000_000;

pub fn security_config() -> SecurityConfig {
    SecurityConfig { accepts_tokens: false, ..security() }
}

pub fn secret_of(number: u64) -> Secret {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    Secret::new(bytes)
}

impl World {
    pub(super) fn transport_of(&self, stream: usize) -> Transport {
        let host = self.streams[stream].ends[0].host;
        match self.streams[stream].protocol {
            _ if !self.plan.is_secured => Transport::Plain,
            _ if host < self.plan.brokers => Transport::ClusterKey(KeyHolder::Broker(number(host))),
            // The hostile client can log in, but has no ACL rules of its own.
            Protocol::Hostile => Transport::ClientCertificate {
                names: CertificateNames::for_test("CN=hostile"),
                expires_at: Wall(i64::MAX),
            },
            Protocol::Native | Protocol::Intruder | Protocol::Kafka { .. } => Transport::Tls,
        }
    }

    /// The credentials of the client that is added next.
    pub(super) fn credentials_for(&self, role: Role) -> Credentials {
        let user = match role {
            Role::Admin | Role::Operator | Role::AccessOperator => ADMIN,
            _ => self.honest_user(),
        };
        Credentials::Password {
            user: user.into(),
            password: Password::First.text().into(),
            nonce_key: secret_of(self.clients.len() as u64),
        }
    }

    /// Returns the user for new clients. A broker that was cut off before the users were created rejects their logins
    /// with a permanent error, so while such a broker exists, new clients log in as the first admin. A broker that is
    /// down catches up before it accepts a login.
    pub(super) fn honest_user(&self) -> &'static str {
        let processes = self.machines.iter().flat_map(|machine| &machine.process);
        let views =
            processes.flat_map(|process| &process.shards).map(|sim| sim.shard.view().state());
        let mut states = views.chain([self.checks.commits.expired.state()]);
        match states.all(|state| state.access().credentials(APPLICATION).is_some()) {
            true => APPLICATION,
            false => ADMIN,
        }
    }

    /// Executes `Effect::Verify`. The user may change before the result arrives.
    pub(super) fn verify_later(
        &mut self,
        broker: usize,
        shard: usize,
        conn: Conn,
        credential: &Credential,
    ) {
        self.counts.one("passwords checked by the driver");
        let verdict =
            if self.random.chance(1, 32) { Verdict::Busy } else { users::verify(credential) };
        let at = self.now + self.draw_delay(VERIFY_NANOS);
        self.for_broker(at, broker, shard, BrokerAction::Verified { conn, verdict });
    }

    /// Passes the ACL rules of a shard that has just stepped to the checker.
    pub(super) fn check_access(&mut self, broker: usize, shard: usize) {
        let Some(process) = &self.machines[broker].process else { return };
        let access = &mut self.checks.access;
        access.on_step((broker, shard), self.now, process.shards[shard].shard.view().access());
        // A stopped shard closes nothing, because its connections close when the process exits.
        if !process.is_stopping {
            let checked = access.check_revocations(broker, self.now, &mut self.counts);
            self.check(checked);
        }
    }
}
