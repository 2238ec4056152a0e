//! Admin requests for users, roles, ACL rules and quotas. A password never leaves the client: the broker gets only the
//! password's verifiers.

use std::time::Duration;

use corelog_protocol::message::{AccessChange, AccessDescribe, AccessDescribeReply, AccessSubject};
use corelog_protocol::scram::{ITERATIONS_MIN, SALT_BYTES, Verifier};

use super::AsyncAdmin;
use crate::access::{
    ACCESS_EDITS_MAX, AccessChangeReply, AccessDecision, AccessEdit, AccessQuestion, DiskQuotaUse,
    Mechanism, Membership, PasswordInfo, PasswordVerifier, Quota, QuotaEntity, QuotaKind, Rule,
    UserInfo,
};
use crate::error::WRONG_KIND;
use crate::{Error, ErrorCode, Refusal, seed};

/// Maximum number of pages for one listing, including restarts. The longest list needs fewer, even with the smallest
/// frames.
const PAGES_MAX: usize = 10_000;

impl AsyncAdmin {
    /// Adds a user who can log in with both SCRAM mechanisms, and with PLAIN. `edits` are made in the same change, so
    /// the user never exists without its ACL rules. Hashing the password blocks the thread for a few milliseconds.
    ///
    /// # Errors
    /// Same as [`Self::change_access`]. The refusal is `UserExists` if the name is taken.
    pub async fn create_user(
        &self,
        name: &str,
        password: &str,
        edits: &[AccessEdit],
    ) -> Result<AccessChangeReply, Error> {
        let verifiers = verifiers_of(password, &[])?;
        let creation = AccessEdit::CreateUser { name: name.to_owned(), verifiers };
        self.change_access(&[&[creation][..], edits].concat()).await
    }

    /// Gives a user a new password. The previous password stays valid for `keep_previous`, and then the connections
    /// that used it are closed. Any password that is still valid from an earlier rotation expires immediately.
    ///
    /// # Errors
    /// Same as [`Self::change_access`]. The refusal is `UnknownUser` if the user does not exist.
    pub async fn rotate_user(
        &self,
        name: &str,
        password: &str,
        keep_previous: Duration,
    ) -> Result<AccessChangeReply, Error> {
        let keep_previous_ms = u64::try_from(keep_previous.as_millis()).unwrap_or(u64::MAX);
        let mut previous = Vec::new();
        if keep_previous_ms > 0 {
            let users = self.list_access(AccessSubject::User(name.to_owned())).await?.users;
            previous.extend(users.into_iter().flat_map(|user| user.passwords));
        }
        let verifiers = verifiers_of(password, &previous)?;
        let name = name.to_owned();
        self.change_access(&[AccessEdit::SetPassword { name, verifiers, keep_previous_ms }]).await
    }

    /// Deletes a user with its ACL rules, memberships and quotas. The brokers close the user's connections.
    ///
    /// # Errors
    /// Same as [`Self::change_access`]. The refusal is `UnknownUser` or `LastAdmin` if that is the reason.
    pub async fn delete_user(&self, name: &str) -> Result<AccessChangeReply, Error> {
        self.change_access(&[AccessEdit::DeleteUser { name: name.to_owned() }]).await
    }

    /// Applies up to [`ACCESS_EDITS_MAX`] edits atomically, in order.
    ///
    /// Returns when every broker has applied the change, or after 2 s. The reply names the brokers that have not.
    ///
    /// # Errors
    /// A refusal (`SecurityDisabled` in a cluster without a key, `InvalidConfig` for an invalid edit, `LimitReached`),
    /// or the reason why no broker could be reached.
    pub async fn change_access(&self, edits: &[AccessEdit]) -> Result<AccessChangeReply, Error> {
        if edits.len() > ACCESS_EDITS_MAX {
            return Err(invalid("a change of users, roles and rules has at most 256 edits"));
        }
        for edit in edits {
            if let Err(error) = edit.check() {
                return Err(invalid(&format!("principal {:?}: {}", edit.subject(), error.rule)));
            }
        }
        self.call(AccessChange { edits: edits.to_vec() }).await
    }

    /// Lists the users with a password, sorted by name.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason why no broker could be reached.
    pub async fn list_users(&self) -> Result<Vec<UserInfo>, Error> {
        Ok(self.list_access(AccessSubject::Users).await?.users)
    }

    /// Lists all ACL rules, sorted by principal.
    ///
    /// # Errors
    /// Same as [`Self::list_users`].
    pub async fn list_rules(&self) -> Result<Vec<Rule>, Error> {
        Ok(self.list_access(AccessSubject::Rules).await?.rules)
    }

    /// Lists the members of all roles, sorted by role.
    ///
    /// # Errors
    /// Same as [`Self::list_users`].
    pub async fn list_role_members(&self) -> Result<Vec<Membership>, Error> {
        let mut memberships = self.list_access(AccessSubject::Memberships).await?.memberships;
        memberships.sort();
        Ok(memberships)
    }

    /// Sets quotas, or replaces their limits. The new limits also apply to open connections, and any earlier excess
    /// usage is forgotten.
    ///
    /// # Errors
    /// Same as [`Self::change_access`].
    pub async fn set_quotas(&self, quotas: &[Quota]) -> Result<AccessChangeReply, Error> {
        let edits: Vec<_> = quotas.iter().cloned().map(AccessEdit::SetQuota).collect();
        self.change_access(&edits).await
    }

    /// Removes an entity's quotas, so that the defaults apply to it. Succeeds even if it has none.
    ///
    /// # Errors
    /// Same as [`Self::change_access`].
    pub async fn remove_quotas(
        &self,
        entity: &QuotaEntity,
        kinds: &[QuotaKind],
    ) -> Result<AccessChangeReply, Error> {
        let removal = |&kind| AccessEdit::RemoveQuota { entity: entity.clone(), kind };
        self.change_access(&kinds.iter().map(removal).collect::<Vec<_>>()).await
    }

    /// Lists all quotas, sorted by entity.
    ///
    /// # Errors
    /// Same as [`Self::list_users`].
    pub async fn list_quotas(&self) -> Result<Vec<Quota>, Error> {
        Ok(self.list_access(AccessSubject::Quotas).await?.quotas)
    }

    /// Lists disk quota usage. The data is a few seconds old, so a new quota may be missing.
    ///
    /// # Errors
    /// Same as [`Self::list_users`].
    pub async fn list_disk_quota_uses(&self) -> Result<Vec<DiskQuotaUse>, Error> {
        Ok(self.list_access(AccessSubject::DiskUses).await?.disk_uses)
    }

    /// Returns whether a client would be allowed to perform an operation, together with the deciding ACL rule.
    ///
    /// # Errors
    /// Same as [`Self::list_users`].
    pub async fn explain_access(&self, question: &AccessQuestion) -> Result<AccessDecision, Error> {
        let reply = self.list_access(AccessSubject::Decision(question.clone())).await?;
        reply.decision.ok_or(WRONG_KIND)
    }

    /// Returns all pages as one reply. Starts over if a change happens between two pages.
    async fn list_access(&self, subject: AccessSubject) -> Result<AccessDescribeReply, Error> {
        let mut list = AccessDescribeReply::default();
        for _ in 0..PAGES_MAX {
            let request = AccessDescribe { subject: subject.clone(), skip: list.entries() as u32 };
            let page = self.call(request).await?;
            if list.entries() == 0 {
                list = page;
            } else if page.security_version == list.security_version {
                list.users.extend(page.users);
                list.memberships.extend(page.memberships);
                list.rules.extend(page.rules);
                list.quotas.extend(page.quotas);
                list.disk_uses.extend(page.disk_uses);
                list.more = page.more;
            } else {
                list = AccessDescribeReply::default();
                continue;
            }
            if !list.more {
                return Ok(list);
            }
        }
        Err(Error::Protocol("endless list of users, roles or rules"))
    }
}

/// Computes a password's verifiers for both mechanisms. If `previous` has an entry for a mechanism, that entry's salt
/// is reused. Otherwise a new salt is generated.
fn verifiers_of(password: &str, previous: &[PasswordInfo]) -> Result<Vec<PasswordVerifier>, Error> {
    if password.is_empty() {
        return Err(invalid("a password must not be empty"));
    }
    let verifier = |mechanism| {
        let (salt, iterations) = match previous.iter().find(|info| info.mechanism == mechanism) {
            Some(info) => (info.salt.clone(), info.iterations),
            None => (new_salt(), ITERATIONS_MIN),
        };
        let verifier = Verifier::from_password(mechanism, password.as_bytes(), &salt, iterations);
        PasswordVerifier { mechanism, verifier }
    };
    Ok(Mechanism::ALL.map(verifier).into())
}

/// A salt is public. It only has to be unique, and unpredictable.
fn new_salt() -> Vec<u8> {
    std::iter::repeat_with(seed::fresh).flat_map(u64::to_le_bytes).take(SALT_BYTES).collect()
}

/// Returns the refusal that the broker would send if this rule were violated.
fn invalid(rule: &str) -> Error {
    Error::Refused(Refusal { message: rule.into(), ..Refusal::new(ErrorCode::InvalidConfig) })
}
