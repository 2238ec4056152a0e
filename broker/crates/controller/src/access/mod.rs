//! Users, roles and ACL rules: the part of the metadata that controls authentication and authorization.
//!
//! [`AccessTable`] is built from persistent maps like the rest of the state, so the cost of a new view is proportional
//! to the change. This file defines the table and its lists. `edit.rs` changes the table, `decision.rs` evaluates its
//! rules, and `index.rs` finds the rules for a name. `credentials.rs` holds a user's verifiers, `quotas.rs` holds the
//! quotas, and `naming/` maps certificates to principals. `corelog_protocol::access` defines the terms.

mod credentials;
mod decision;
mod edit;
mod false_verifier;
mod image;
mod index;
mod naming;
mod quotas;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use corelog_protocol::access::{Membership, Principal, Quota, QuotaEntity, Rule};
use corelog_protocol::ids::TopicId;
pub use credentials::{Credential, CredentialId, Credentials};
pub use decision::Decision;
pub use edit::AccessError;
pub(crate) use edit::encoded_bytes;
pub use false_verifier::{Candidate, candidates, password_check};
use index::RuleIndex;
pub use naming::CertificateNaming;
use rpds::RedBlackTreeMapSync;

/// All users, memberships, rules and quotas of a cluster. Only commands change it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessTable {
    /// Number of applied changes.
    version: u64,
    /// The highest credential id assigned so far. Ids are never reused.
    last_credential: CredentialId,
    users: RedBlackTreeMapSync<Box<str>, Credentials>,
    /// The roles of each member, sorted and never empty.
    roles: RedBlackTreeMapSync<Principal, Arc<Vec<Principal>>>,
    rules: RuleIndex,
    /// The quotas of each entity, sorted and never empty.
    quotas: RedBlackTreeMapSync<QuotaEntity, Arc<Vec<Quota>>>,
    /// The existing topics that each principal has created, sorted and never empty.
    created: RedBlackTreeMapSync<Principal, Arc<Vec<TopicId>>>,
    /// How certificates map to principals. `None` until a broker with `tls.client_ca` has run.
    naming: Option<CertificateNaming>,
    /// Total size of all entries in a snapshot.
    stored_bytes: usize,
}

impl AccessTable {
    /// Increases with each change. A decision stays valid as long as this number is unchanged.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Makes the sessions check their cached decisions again.
    pub(crate) fn invalidate_decisions(&mut self) {
        // Version 0 means that the cluster has never had access control.
        self.version += u64::from(self.version > 0);
    }

    /// Whether the first admin has been created. Until then, a failed login does not prove that the credentials are
    /// wrong, and the table holds only the quotas that work without a cluster key.
    pub fn is_initialized(&self) -> bool {
        self.last_credential.0 > 0
    }

    /// The verifiers of the named user. The name has no `User:` prefix.
    pub fn credentials(&self, user: &str) -> Option<&Credentials> {
        self.users.get(user)
    }

    /// All users, by name.
    pub fn users(&self) -> impl Iterator<Item = (&str, &Credentials)> {
        self.users.iter().map(|(name, credentials)| (&**name, credentials))
    }

    /// The roles of a member, sorted.
    pub fn roles_of(&self, member: &Principal) -> &[Principal] {
        self.roles.get(member).map_or(&[], |roles| roles.as_slice())
    }

    /// All memberships, by member and then by role.
    pub fn memberships(&self) -> impl Iterator<Item = Membership> {
        self.roles.iter().flat_map(|(member, roles)| {
            roles.iter().map(|role| Membership { role: role.clone(), member: member.clone() })
        })
    }

    /// All rules, sorted.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.rules.all()
    }

    /// The certificate naming that all brokers use. See [`crate::State::certificate_naming`].
    pub(crate) fn naming(&self) -> Option<&CertificateNaming> {
        self.naming.as_ref()
    }

    pub(crate) fn with_naming(&self, naming: &CertificateNaming) -> Self {
        Self { version: self.version + 1, naming: Some(naming.clone()), ..self.clone() }
    }

    /// Whether any rule names a host. If none does, no decision depends on the client's address.
    pub fn has_host_rules(&self) -> bool {
        self.rules.has_host_rules()
    }
}
