//! Edits the table of users, roles and ACL rules. A change is applied to a copy, so a change that is rejected halfway
//! has no effect.

use std::sync::Arc;

use corelog_base::codec::{Field, Writer, variants};
use corelog_base::io::time::Wall;
use corelog_base::limits::{ACCESS_BYTES_MAX, ROLES_PER_MEMBER_MAX};
use corelog_protocol::access::{BuiltInRole, DISK_QUOTAS_MAX, Membership, Principal, Rule};
use corelog_protocol::message::{AccessEdit, PasswordVerifier};

use super::{AccessTable, Credential, CredentialId, Credentials};

/// Why a change to users, roles or ACL rules was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AccessError {
    /// An edit is invalid in itself, or the first admin is being created a second time.
    Invalid,
    /// The first admin has not been created yet.
    NotInitialized,
    /// The user does not exist, or has no verifier for this mechanism.
    UnknownUser,
    UserExists,
    /// No member of the `admin` role would be able to log in.
    LastAdmin,
    /// The change asks to keep the previous password, but the new password has a different salt, a different iteration
    /// count or fewer mechanisms.
    OtherSalt,
    /// A principal would have more than [`ROLES_PER_MEMBER_MAX`] roles.
    TooManyRoles,
    /// The table would take more than [`ACCESS_BYTES_MAX`].
    Full,
    /// There would be more than [`DISK_QUOTAS_MAX`] disk space quotas.
    TooManyDiskQuotas,
    /// The creator of a topic would have more partitions than its quota allows.
    PartitionQuota,
}

variants!(AccessError {
    1 => Invalid,
    2 => NotInitialized,
    3 => UnknownUser,
    4 => UserExists,
    5 => LastAdmin,
    6 => OtherSalt,
    7 => TooManyRoles,
    8 => Full,
    9 => PartitionQuota,
    20 => TooManyDiskQuotas,
});

impl AccessTable {
    /// Returns a cluster's first table. The table has a single user, who is a member of `admin`.
    ///
    /// This works only once, so a restart never resets the password to the one from the cluster key.
    pub(crate) fn with_first_admin(
        &self,
        name: &str,
        verifiers: &[PasswordVerifier],
    ) -> Result<Self, AccessError> {
        let member = Principal::user(name).or(Err(AccessError::Invalid))?;
        if self.is_initialized() {
            return Err(AccessError::Invalid);
        }
        let edits = [
            AccessEdit::CreateUser { name: name.into(), verifiers: verifiers.to_vec() },
            AccessEdit::AddMember(Membership { role: BuiltInRole::Admin.principal(), member }),
        ];
        self.with_edits(&edits, Wall(0))
    }

    /// Returns the table after these edits. `keep_previous_ms` is counted from `now`.
    pub(crate) fn edited(&self, edits: &[AccessEdit], now: Wall) -> Result<Self, AccessError> {
        if !self.is_initialized() && !AccessEdit::need_no_key(edits) {
            return Err(AccessError::NotInitialized);
        }
        self.with_edits(edits, now)
    }

    fn with_edits(&self, edits: &[AccessEdit], now: Wall) -> Result<Self, AccessError> {
        let mut next = self.clone();
        next.version += 1;
        for edit in edits {
            edit.check().or(Err(AccessError::Invalid))?;
            next.edit(edit, now, self.last_credential)?;
        }
        // Remove the permissions of deleted users only after all edits. A change may remove a user's only verifier and
        // then set another one, and that user must keep its permissions.
        for edit in edits {
            if let AccessEdit::RemoveVerifier { name, .. } = edit
                && !next.users.contains_key(name.as_str())
            {
                next.remove_rights(name)?;
            }
        }
        // Only the end result is checked, so one change can replace the last admin, or free up space for its own rules.
        if next.stored_bytes > ACCESS_BYTES_MAX {
            return Err(AccessError::Full);
        }
        if next.disk_quotas().count() > DISK_QUOTAS_MAX {
            return Err(AccessError::TooManyDiskQuotas);
        }
        if next.is_initialized() && !next.has_admin() {
            return Err(AccessError::LastAdmin);
        }
        Ok(next)
    }

    /// Whether a member of `admin` can log in. If a member logs in with a certificate or a token, the table has no way
    /// to check that, and assumes that the login works.
    pub(super) fn has_admin(&self) -> bool {
        let can_log_in = |member: &Principal| {
            member.user_name().is_none_or(|name| self.users.contains_key(name))
        };
        self.roles.keys().any(|member| self.is_admin(member) && can_log_in(member))
    }

    /// Applies one edit of a change. `last_old` is the highest credential id that existed before that change.
    fn edit(
        &mut self,
        edit: &AccessEdit,
        now: Wall,
        last_old: CredentialId,
    ) -> Result<(), AccessError> {
        match edit {
            AccessEdit::CreateUser { name, verifiers } => {
                if self.users.contains_key(name.as_str()) {
                    return Err(AccessError::UserExists);
                }
                let credentials = self.new_credentials(verifiers);
                self.put_user(name, credentials);
            }
            AccessEdit::SetPassword { name, verifiers, keep_previous_ms } => {
                let mut credentials = self.new_credentials(verifiers);
                let before = self.credentials(name).ok_or(AccessError::UnknownUser)?;
                if *keep_previous_ms > 0 {
                    let until = Wall(now.0.saturating_add_unsigned(*keep_previous_ms));
                    credentials.keep_previous(before, until)?;
                }
                self.put_user(name, credentials);
            }
            AccessEdit::DeleteUser { name } => self.delete_user(name)?,
            AccessEdit::SetVerifier { name, verifier } => {
                let mut credentials = self.credentials(name).cloned().unwrap_or_default();
                credentials.set_and_retire(self.new_credential(verifier), last_old);
                self.put_user(name, credentials);
            }
            AccessEdit::RemoveVerifier { name, mechanism } => {
                let mut credentials = self.credentials(name).cloned().unwrap_or_default();
                if !credentials.remove(*mechanism) {
                    return Err(AccessError::UnknownUser);
                }
                self.put_user(name, credentials);
            }
            AccessEdit::AddRule(rule) => self.add_rule(rule),
            AccessEdit::RemoveRule(rule) => self.remove_rule(rule),
            AccessEdit::AddMember(membership) => self.add_member(membership)?,
            AccessEdit::RemoveMember(membership) => self.remove_member(membership),
            AccessEdit::SetQuota(quota) => {
                self.put_quota(&quota.entity, quota.kind, Some(quota.limit));
            }
            AccessEdit::RemoveQuota { entity, kind } => self.put_quota(entity, *kind, None),
        }
        Ok(())
    }

    fn new_credential(&mut self, verifier: &PasswordVerifier) -> Credential {
        self.last_credential = CredentialId(self.last_credential.0 + 1);
        Credential::new(self.last_credential, verifier)
    }

    fn new_credentials(&mut self, verifiers: &[PasswordVerifier]) -> Credentials {
        let mut credentials = Credentials::default();
        for verifier in verifiers {
            credentials.set(self.new_credential(verifier));
        }
        credentials
    }

    /// Stores a user's credentials. Empty credentials remove the user.
    pub(super) fn put_user(&mut self, name: &str, credentials: Credentials) {
        let name: Box<str> = name.into();
        if let Some(before) = self.users.get(&name) {
            self.stored_bytes -= encoded_bytes(&name) + encoded_bytes(before);
        }
        if credentials.is_empty() {
            self.users.remove_mut(&name);
        } else {
            self.stored_bytes += encoded_bytes(&name) + encoded_bytes(&credentials);
            self.users.insert_mut(name, credentials);
        }
    }

    fn delete_user(&mut self, name: &str) -> Result<(), AccessError> {
        if !self.users.contains_key(name) {
            return Err(AccessError::UnknownUser);
        }
        self.put_user(name, Credentials::default());
        self.remove_rights(name)
    }

    /// Removes a deleted user's ACL rules and memberships, so that a later user with the same name inherits nothing.
    fn remove_rights(&mut self, name: &str) -> Result<(), AccessError> {
        let principal = Principal::user(name).or(Err(AccessError::Invalid))?;
        // The clone shares the persistent maps, and gives the loops a stable version to iterate over.
        let before = self.clone();
        for rule in before.rules.of_principal(&principal) {
            self.remove_rule(rule);
        }
        for role in before.roles_of(&principal) {
            self.remove_member(&Membership { role: role.clone(), member: principal.clone() });
        }
        for quota in before.quotas().filter(|quota| quota.entity.user() == Some(&principal)) {
            self.put_quota(&quota.entity, quota.kind, None);
        }
        self.put_created(&principal, Vec::new());
        Ok(())
    }

    pub(super) fn add_rule(&mut self, rule: &Rule) {
        if self.rules.insert(rule) {
            self.stored_bytes += encoded_bytes(rule);
        }
    }

    fn remove_rule(&mut self, rule: &Rule) {
        if self.rules.remove(rule) {
            self.stored_bytes -= encoded_bytes(rule);
        }
    }

    pub(super) fn add_member(&mut self, membership: &Membership) -> Result<(), AccessError> {
        let mut roles = self.roles_of(&membership.member).to_vec();
        let Err(at) = roles.binary_search(&membership.role) else { return Ok(()) };
        if roles.len() >= ROLES_PER_MEMBER_MAX {
            return Err(AccessError::TooManyRoles);
        }
        roles.insert(at, membership.role.clone());
        self.roles.insert_mut(membership.member.clone(), Arc::new(roles));
        self.stored_bytes += encoded_bytes(membership);
        Ok(())
    }

    fn remove_member(&mut self, membership: &Membership) {
        let mut roles = self.roles_of(&membership.member).to_vec();
        let Ok(at) = roles.binary_search(&membership.role) else { return };
        roles.remove(at);
        if roles.is_empty() {
            self.roles.remove_mut(&membership.member);
        } else {
            self.roles.insert_mut(membership.member.clone(), Arc::new(roles));
        }
        self.stored_bytes -= encoded_bytes(membership);
    }
}

/// Size of a value in a snapshot.
pub(crate) fn encoded_bytes(value: &impl Field) -> usize {
    let mut writer = Writer::new(0, 0);
    let header_bytes = writer.written_bytes();
    writer.put(value);
    writer.written_bytes() - header_bytes
}
