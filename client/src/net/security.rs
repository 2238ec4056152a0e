//! A running client's TLS settings and credentials, kept in sync with the client's profile file.
//!
//! The file is read before each new connection, not only after a refusal. A rotation therefore does not cause a failed
//! login. That matters because a failed login would fail the waiting records and get the address throttled. Rereading
//! the file also makes the client stop trusting any CA that was removed from it.

use std::io::{self, ErrorKind};
use std::mem::discriminant;

use corelog_protocol::secret::{ExposeSecret, SecretString};

use super::credentials;
use super::tls::Connector;
use crate::engine::Credentials;
use crate::{Login, Profile};

#[derive(Debug)]
pub(crate) struct Security {
    /// The profile in effect.
    profile: Profile,
    /// None if the client does not use TLS.
    connector: Option<Connector>,
    /// The file's text at the last attempt to apply it, so that an unchanged file is not parsed again.
    judged_text: Option<SecretString>,
    /// The last problem that was logged. It is not logged again, since a client may reconnect many times a second.
    problem: Option<String>,
}

impl Security {
    /// Returns the security state and the engine's initial credentials. Fails with `InvalidData` if the profile cannot
    /// be used.
    pub(crate) fn new(profile: Profile) -> io::Result<(Self, Option<Credentials>)> {
        let login = profile.login.clone();
        let credentials =
            login.map(|login| credentials::of_login(login, profile.tls.is_some())).transpose()?;
        let connector = profile.tls.as_ref().map(Connector::new).transpose()?;
        Ok((Self { profile, connector, judged_text: None, problem: None }, credentials))
    }

    pub(crate) fn connector(&self) -> Option<&Connector> {
        self.connector.as_ref()
    }

    /// Applies the profile file if it has changed, and returns the new credentials if there are any.
    ///
    /// A missing or invalid file changes nothing, because another program may be replacing the file.
    pub(crate) fn reload(&mut self) -> Option<Credentials> {
        match self.try_reload() {
            Ok(credentials) => credentials,
            Err(error) => {
                let problem = error.to_string();
                if self.problem.as_ref() != Some(&problem) {
                    tracing::warn!(problem, "keeping the previous profile");
                }
                self.problem = Some(problem);
                None
            }
        }
    }

    fn try_reload(&mut self) -> io::Result<Option<Credentials>> {
        let Some(text) = self.profile.read_origin()? else { return Ok(None) };
        if self.judged_text.as_ref().is_some_and(|it| it.expose_secret() == text.expose_secret()) {
            return Ok(None);
        }
        self.judged_text = Some(text.clone());

        let Some(profile) = self.profile.updated_from(&text)? else { return Ok(None) };
        if !is_same_kind(&self.profile, &profile) {
            let problem = "profile: a running client cannot change its user, its kind of login, \
                or its use of TLS: restart it";
            return Err(io::Error::new(ErrorKind::InvalidData, problem));
        }
        let (reloaded, credentials) = Self::new(profile)?;
        *self = Self { judged_text: Some(text), ..reloaded };
        tracing::info!("reloaded the changed profile");
        Ok(credentials)
    }
}

/// Whether a reloaded profile has the same kind of security as the old one. A truncated file must not turn off TLS or
/// the login. The user must not change either, because brokers deduplicate retries per user, so a retry under another
/// user could store a batch twice.
fn is_same_kind(old: &Profile, new: &Profile) -> bool {
    let is_same_login = match (&old.login, &new.login) {
        (Some(Login::Password { user: old, .. }), Some(Login::Password { user: new, .. })) => {
            old == new
        }
        (old, new) => old.as_ref().map(discriminant) == new.as_ref().map(discriminant),
    };
    is_same_login && old.tls.is_some() == new.tls.is_some()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use super::*;

    fn started(adjust: fn(Profile) -> Profile) -> (tempfile::TempDir, PathBuf, Security) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shop.profile");
        fs::write(&path, "user = 'shop'\npassword = 'first'").unwrap();
        let (security, _) = Security::new(adjust(Profile::load(&path).unwrap())).unwrap();
        (folder, path, security)
    }

    fn reloaded_password(security: &mut Security) -> Option<String> {
        let Credentials::Password { password, .. } = security.reload()? else {
            panic!("the profile has a password");
        };
        Some(password.expose_secret().into())
    }

    #[test]
    fn each_new_password_is_returned_once() {
        let (_folder, path, mut security) = started(|profile| profile);
        assert_eq!(reloaded_password(&mut security), None);
        for password in ["second", "first"] {
            fs::write(&path, format!("user = 'shop'\npassword = '{password}'")).unwrap();
            assert_eq!(reloaded_password(&mut security).as_deref(), Some(password));
            assert_eq!(reloaded_password(&mut security), None);
        }
    }

    #[test]
    fn missing_truncated_or_foreign_file_changes_nothing_until_a_valid_one_follows() {
        let (_folder, path, mut security) = started(|profile| profile);
        fs::remove_file(&path).unwrap();
        assert_eq!(reloaded_password(&mut security), None);
        for text in ["", "user = 'sh", "addresses = []", "user = 'other'\npassword = 'second'"] {
            fs::write(&path, text).unwrap();
            assert_eq!(reloaded_password(&mut security), None, "{text}");
            assert!(security.profile.login.is_some(), "{text}");
        }
        fs::write(&path, "user = 'shop'\npassword = 'second'").unwrap();
        assert_eq!(reloaded_password(&mut security).as_deref(), Some("second"));
    }

    #[test]
    fn login_that_the_application_has_set_is_not_replaced_by_the_file() {
        let (_folder, path, mut security) =
            started(|profile| profile.login(Some(Login::password("shop", "own"))));
        for password in ["second", "third"] {
            fs::write(&path, format!("user = 'shop'\npassword = '{password}'")).unwrap();
            assert_eq!(reloaded_password(&mut security), None);
        }
    }
}
