//! Messages that change and list users, roles and ACL rules. `access/tables.rs` converts them to and from their tables.

mod tables;

use std::fmt;
use std::net::IpAddr;

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Mirror, messages};
use super::{TABLES_MAX, message, read_root_within, sealed};
use crate::access::{
    BuiltInRole, DiskQuotaUse, Membership, NameError, Operation, Permission, Principal, Quota,
    QuotaEntity, QuotaKind, ResourceKind, Rule, check_user_name,
};
use crate::generated::access as wire;
use crate::ids::BrokerId;
use crate::malformed::MalformedError;
use crate::scram::{Mechanism, Verifier};

/// Maximum number of edits in one [`AccessChange`].
pub const ACCESS_EDITS_MAX: usize = 256;

/// Maximum number of entries in one [`AccessDescribeReply`].
pub const ACCESS_PAGE_MAX: usize = 1024;

/// Upper bound on the encoded size of one edit, or of one entry in a page.
pub const ACCESS_ENTRY_BYTES_MAX: usize = 1536;

/// A password verifier and its mechanism.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PasswordVerifier {
    /// The mechanism whose hash function produced the keys.
    pub mechanism: Mechanism,
    /// The salt, the iterations and the keys.
    pub verifier: Verifier,
}

impl PasswordVerifier {
    /// Checks the bounds of the verifier.
    ///
    /// # Errors
    /// If the iterations, the salt or a key are out of bounds.
    pub fn check(&self) -> Result<(), NameError> {
        let rule = "a verifier has 4,096 to 16,384 iterations, a salt of 1 to 128 bytes, and keys as long as its hash";
        self.verifier.check(self.mechanism).or(Err(NameError { rule }))
    }
}

/// One step of an [`AccessChange`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum AccessEdit {
    /// Adds a user with one or two verifiers, at most one per mechanism. Fails with `UserExists` if the name is taken.
    CreateUser { name: String, verifiers: Vec<PasswordVerifier> },
    /// Replaces all verifiers of a user. Fails with `UnknownUser` if the user does not exist.
    ///
    /// The previous password stays valid for `keep_previous_ms`. SCRAM sends a client only one salt, so in that case
    /// each new verifier must use the same salt and iteration count as the one that it replaces.
    SetPassword { name: String, verifiers: Vec<PasswordVerifier>, keep_previous_ms: u64 },
    /// Deletes a user along with its ACL rules, memberships and quotas. Fails with `UnknownUser` if the user does not
    /// exist.
    DeleteUser { name: String },
    /// Sets the verifier of one mechanism, and creates the user if necessary, as Kafka does.
    ///
    /// If the user already has a verifier for this mechanism, the edit also removes the user's verifier for the other
    /// mechanism, unless the other verifier was set in the same change.
    SetVerifier { name: String, verifier: PasswordVerifier },
    /// Removes the verifier of one mechanism. If the user has no verifiers left after the change, the user is deleted,
    /// along with its ACL rules and memberships. Fails with `UnknownUser`.
    RemoveVerifier { name: String, mechanism: Mechanism },
    /// Adds an ACL rule, unless it already exists.
    AddRule(Rule),
    /// Removes an identical ACL rule, if one exists.
    RemoveRule(Rule),
    /// Adds a member to a role, unless it is already a member.
    AddMember(Membership),
    /// Removes a member from a role, if it is a member.
    RemoveMember(Membership),
    /// Sets a quota, or replaces its limit.
    SetQuota(Quota),
    /// Removes a quota, if it exists. The default then applies to the entity.
    RemoveQuota { entity: QuotaEntity, kind: QuotaKind },
}

impl AccessEdit {
    /// Validates the edit in isolation, as the broker does.
    ///
    /// # Errors
    /// The first violation found.
    pub fn check(&self) -> Result<(), NameError> {
        match self {
            Self::CreateUser { name, verifiers } | Self::SetPassword { name, verifiers, .. } => {
                check_user_name(name)?;
                verifiers.iter().try_for_each(PasswordVerifier::check)?;
                match &verifiers[..] {
                    [_] => Ok(()),
                    [one, other] if one.mechanism != other.mechanism => Ok(()),
                    _ => Err(NameError {
                        rule: "a password has one verifier for each of one or two mechanisms",
                    }),
                }
            }
            Self::SetVerifier { name, verifier } => check_user_name(name).and(verifier.check()),
            Self::DeleteUser { name } | Self::RemoveVerifier { name, .. } => check_user_name(name),
            Self::AddRule(rule) | Self::RemoveRule(rule) => rule.check(),
            Self::AddMember(membership) | Self::RemoveMember(membership) => membership.check(),
            Self::SetQuota(quota) => quota.check(),
            Self::RemoveQuota { entity, kind } => entity.check(*kind),
        }
    }

    /// The name of the user, or the principal, client id or topic that the edit is about.
    #[must_use]
    pub fn subject(&self) -> &str {
        match self {
            Self::CreateUser { name, .. }
            | Self::SetPassword { name, .. }
            | Self::DeleteUser { name }
            | Self::SetVerifier { name, .. }
            | Self::RemoveVerifier { name, .. } => {
                // Cut the name off after the first colon. The subject appears in error messages, and a caller may have
                // passed `name:password` by mistake.
                name.split_inclusive(':').next().unwrap_or_default()
            }
            Self::AddRule(rule) | Self::RemoveRule(rule) => rule.principal.as_str(),
            Self::AddMember(membership) | Self::RemoveMember(membership) => {
                membership.member.as_str()
            }
            Self::SetQuota(Quota { entity, .. }) | Self::RemoveQuota { entity, .. } => match entity
            {
                QuotaEntity::User(user) => user.as_str(),
                QuotaEntity::Client { id, .. } => id,
                QuotaEntity::Topics(pattern) => pattern.name(),
            },
        }
    }

    /// The principal of the rule, the member of the role, or the user of the quota.
    #[must_use]
    pub fn principal(&self) -> Option<&Principal> {
        match self {
            Self::AddRule(rule) | Self::RemoveRule(rule) => Some(&rule.principal),
            Self::AddMember(membership) | Self::RemoveMember(membership) => {
                Some(&membership.member)
            }
            _ => self.quota_entity()?.user(),
        }
    }

    /// The entity whose quota the edit changes. Quota edits require AlterConfigs on the cluster, and all other edits
    /// require Alter.
    #[must_use]
    pub fn quota_entity(&self) -> Option<&QuotaEntity> {
        match self {
            Self::SetQuota(Quota { entity, .. }) | Self::RemoveQuota { entity, .. } => Some(entity),
            _ => None,
        }
    }

    /// Whether a cluster without a cluster key accepts these edits. True if the edits change nothing but client id
    /// quotas and topic quotas.
    #[must_use]
    pub fn need_no_key(edits: &[Self]) -> bool {
        let names_no_user =
            |edit: &Self| edit.quota_entity().is_some_and(|entity| entity.user().is_none());
        !edits.is_empty() && edits.iter().all(names_no_user)
    }
}

/// Request to change users, roles and ACL rules. The edits are applied in order, and atomically.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessChange {
    /// The edits, at most [`ACCESS_EDITS_MAX`].
    pub edits: Vec<AccessEdit>,
}

/// Confirms an [`AccessChange`]. The change is committed, and in effect on every broker that is not listed here.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessChangeReply {
    /// The brokers that have not confirmed the change in time, sorted. If they are running, they may still enforce the
    /// old ACL rules.
    pub brokers_behind: Vec<BrokerId>,
}

/// Request for a page of users, memberships or ACL rules. It can also ask the broker to explain an access decision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessDescribe {
    /// The requested list or decision.
    pub subject: AccessSubject,
    /// Number of entries on earlier pages. Pages are consistent with each other only if they have the same
    /// `security_version`.
    pub skip: u32,
}

/// The subject of an [`AccessDescribe`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessSubject {
    /// The users with a password, sorted by name.
    Users,
    /// The user with this name: a list with one entry, or none.
    User(String),
    /// The members of all roles, sorted by member.
    Memberships,
    /// All ACL rules, sorted.
    Rules,
    /// The access decision for a question, together with the reason for the decision.
    Decision(AccessQuestion),
    /// The quotas of users, sorted by principal and then by kind.
    UserQuotas,
    /// All quotas, sorted by entity and then by kind.
    Quotas,
    /// The usage of each disk quota, as last measured by the responding broker.
    DiskUses,
}

/// Asks whether a client would be allowed to perform an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessQuestion {
    /// The identity of the client.
    pub principal: Principal,
    /// The address of the client. It matters only for ACL rules that specify a host.
    pub host: IpAddr,
    /// The operation in question.
    pub operation: Operation,
    /// The kind of the resource.
    pub kind: ResourceKind,
    /// The name of the resource, which need not exist. Ignored for the cluster.
    pub name: String,
}

/// The reply to an [`AccessDescribe`]. Only the field for the requested subject is filled in.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessDescribeReply {
    /// Increases with each change to users, roles or ACL rules.
    pub security_version: u64,
    /// The users, sorted by name.
    pub users: Vec<UserInfo>,
    /// The role memberships, sorted by member and then by role.
    pub memberships: Vec<Membership>,
    /// The ACL rules, sorted.
    pub rules: Vec<Rule>,
    /// The quotas, sorted.
    pub quotas: Vec<Quota>,
    /// The usage of each disk quota, in the order of the quotas.
    pub disk_uses: Vec<DiskQuotaUse>,
    /// The decision, if the subject was a question.
    pub decision: Option<AccessDecision>,
    /// Whether the list continues on another page.
    pub more: bool,
}

/// A user with a password.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UserInfo {
    /// The user's name, without `User:`.
    pub name: String,
    /// The public part of the user's verifiers, one for each mechanism with which the user can log in.
    pub passwords: Vec<PasswordInfo>,
}

/// The public part of a verifier. SCRAM reveals the salt and iteration count to any client that tries to log in.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PasswordInfo {
    /// The mechanism of the verifier.
    pub mechanism: Mechanism,
    /// PBKDF2 iteration count.
    pub iterations: u32,
    /// PBKDF2 salt.
    pub salt: Vec<u8>,
    /// If the previous password is still accepted, this is the time at which it expires, in ms since the Unix epoch.
    pub previous_until_ms: Option<i64>,
}

/// Whether an operation is allowed, and why.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessDecision {
    /// Denied, because no ACL rule allows it.
    NoRule,
    /// Allowed or denied by this ACL rule.
    Rule(Rule),
    /// Allowed for members of this role.
    BuiltInRole(BuiltInRole),
    /// Allowed: every client may describe the internal topic, to find the coordinator of its group.
    InternalTopic,
}

impl AccessDecision {
    /// Whether the operation is allowed.
    #[must_use]
    pub fn is_allowed(&self) -> bool {
        match self {
            Self::NoRule => false,
            Self::Rule(rule) => rule.permission == Permission::Allow,
            Self::BuiltInRole(_) | Self::InternalTopic => true,
        }
    }
}

impl fmt::Display for AccessDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoRule => write!(f, "denied: no rule allows it"),
            Self::Rule(rule) if self.is_allowed() => write!(f, "allowed by the rule: {rule}"),
            Self::Rule(rule) => write!(f, "denied by the rule: {rule}"),
            Self::BuiltInRole(role) => write!(f, "allowed by the built-in role {}", role.name()),
            Self::InternalTopic => {
                write!(f, "allowed: every client may describe this internal topic")
            }
        }
    }
}

messages! {
    AccessChange: 3 * ACCESS_EDITS_MAX,
    AccessChangeReply,
    AccessDescribe,
    AccessDescribeReply: 3 * ACCESS_PAGE_MAX,
}
