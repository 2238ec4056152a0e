//! The `[security]`, `[tls]` and `[oauth]` settings.
//!
//! The cluster key is the single switch that enables security. The other settings require the key, and a broker without
//! a key listens on loopback only.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use corelog_controller::access::CertificateNaming;
use corelog_keys::{ClientAuthority, KeySetLocation, OwnCertificate, TokenSettings};
use serde::{Deserialize, Serialize};

use super::{Config, ConfigError, Listen, fail};

/// The TOML tables that this module handles.
pub(super) const SECTIONS: [&str; 3] = ["security", "tls", "oauth"];

const HTTPS: &str = "https://";

/// Enables TLS, logins and ACL rules.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SecuritySettings {
    /// Path of the cluster key file. If empty, the broker is not secured.
    pub key: PathBuf,
    /// Clients may log in with SCRAM on connections without TLS.
    pub plaintext_clients: bool,
    /// Allows a broker without a cluster key to listen on non-loopback addresses.
    pub insecure: bool,
}

/// The operator's own certificates. An empty path disables the corresponding feature.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsSettings {
    /// Additional host names and IP addresses for the certificate that the broker issues to itself.
    pub hosts: Vec<String>,
    /// Certificate chain for clients and browsers.
    pub certificate: PathBuf,
    /// Private key of `certificate`.
    pub key: PathBuf,
    /// CAs whose certificates identify clients.
    pub client_ca: PathBuf,
    /// Certificate revocation lists for those CAs.
    pub client_crl: PathBuf,
    pub principal: PrincipalSetting,
}

/// The value of `tls.principal`: `cn`, `uri`, Kafka's mapping rules, or empty for the cluster's default.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PrincipalSetting(Option<CertificateNaming>);

impl PrincipalSetting {
    /// Whether the value shows that the operator means to use client certificates. `cn` does not, because it is in the
    /// files that `--print-config` of earlier releases has produced.
    fn needs_certificates(&self) -> bool {
        self.0.as_ref().is_some_and(|naming| *naming != CertificateNaming::CommonName)
    }
}

impl TryFrom<String> for PrincipalSetting {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        (!text.is_empty()).then(|| text.parse()).transpose().map(Self)
    }
}

impl From<PrincipalSetting> for String {
    fn from(setting: PrincipalSetting) -> Self {
        setting.0.map_or_default(|naming| naming.to_string())
    }
}

/// The identity provider whose tokens are accepted. The first three fields must be either all set or all empty.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OauthSettings {
    /// The required value of the `iss` claim.
    pub issuer: String,
    /// A value that the `aud` claim must include.
    pub audience: String,
    /// Path or HTTPS URL of the provider's key set.
    pub keys: String,
    /// CAs for verifying the HTTPS server. If empty, the operating system's CAs are used.
    pub keys_ca: PathBuf,
}

impl Config {
    /// Whether the broker is secured.
    pub fn has_key(&self) -> bool {
        is_set(&self.security.key)
    }

    /// Resolves relative key and certificate paths against `folder`, the configuration file's directory.
    pub fn resolve_key_paths(&mut self, folder: &Path) {
        let TlsSettings { certificate, key, client_ca, client_crl, .. } = &mut self.tls;
        let paths = [
            &mut self.security.key,
            certificate,
            key,
            client_ca,
            client_crl,
            &mut self.oauth.keys_ca,
        ];
        for path in paths.into_iter().filter(|path| is_set(path)) {
            *path = folder.join(&*path);
        }
        if !self.oauth.keys.is_empty() && !self.oauth.keys.contains("://") {
            self.oauth.keys = folder.join(&self.oauth.keys).display().to_string();
        }
    }

    /// Validates the security settings as a whole. [`Self::check`] skips this, because command line options may still
    /// supply what the file lacks.
    ///
    /// # Errors
    /// If a port would be open to the network by mistake, or a setting would be ignored.
    pub fn check_security(&self) -> Result<(), ConfigError> {
        if !self.has_key() {
            return self.check_without_key();
        }
        if self.security.insecure {
            return fail(
                "`security.key` is set together with --insecure or `security.insecure`: remove one of them.",
            );
        }
        let (tls, oauth) = (&self.tls, &self.oauth);
        let certificate = ("tls.certificate", is_set(&tls.certificate));
        let key = ("tls.key", is_set(&tls.key));
        let client_ca = ("tls.client_ca", is_set(&tls.client_ca));
        let issuer = ("oauth.issuer", !oauth.issuer.is_empty());
        let audience = ("oauth.audience", !oauth.audience.is_empty());
        let keys = ("oauth.keys", !oauth.keys.is_empty());
        // The first setting of each pair needs the second.
        let pairs = [
            (certificate, key),
            (key, certificate),
            (("tls.client_crl", is_set(&tls.client_crl)), client_ca),
            (("tls.principal", tls.principal.needs_certificates()), client_ca),
            (keys, issuer),
            (keys, audience),
            (issuer, keys),
            (audience, keys),
            (("oauth.keys_ca", is_set(&oauth.keys_ca)), keys),
        ];
        for ((setting, is_given), (needed, is_needed_given)) in pairs {
            if is_given && !is_needed_given {
                return fail(format!(
                    "`{setting}` is set but `{needed}` is empty: set both, or neither."
                ));
            }
        }
        if oauth.keys.contains("://") && !oauth.keys.starts_with(HTTPS) {
            return fail(format!("`oauth.keys` must be a file, or begin with {HTTPS}."));
        }
        Ok(())
    }

    fn check_without_key(&self) -> Result<(), ConfigError> {
        let unused =
            TlsSettings { principal: self.tls.principal.clone(), ..TlsSettings::default() };
        let needs_key = [
            ("`security.plaintext_clients`", self.security.plaintext_clients),
            ("[tls]", self.tls != unused || self.tls.principal.needs_certificates()),
            ("[oauth]", self.oauth != OauthSettings::default()),
        ];
        if let Some((setting, _)) = needs_key.iter().find(|(_, is_given)| *is_given) {
            return fail(format!(
                "{setting} is set but `security.key` is empty, so nothing would be secured: create a key with \
                 `corelogd init --config FILE`."
            ));
        }
        match self.addresses_beyond_loopback().next() {
            Some((setting, address)) if !self.security.insecure => fail(format!(
                "`{setting}` is {address}, where anybody could read and delete all records: secure the cluster with \
                 `corelogd init`, or accept that with --insecure."
            )),
            _ => Ok(()),
        }
    }

    /// The explicitly configured addresses that other hosts can reach, each with the name of its setting. An automatic
    /// port is never more exposed than `listen`.
    pub(crate) fn addresses_beyond_loopback(
        &self,
    ) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        let ports = [
            ("listen", Listen::At(self.listen)),
            ("kafka.listen", self.kafka.listen),
            ("admin.listen", self.admin.listen),
        ];
        let further = self
            .further_listeners()
            .map(|(setting, listener)| (setting, Listen::At(listener.listen)));
        ports.into_iter().chain(further).filter_map(|(setting, listen)| match listen {
            Listen::At(address) if !address.ip().to_canonical().is_loopback() => {
                Some((setting, address))
            }
            _ => None,
        })
    }
}

impl TlsSettings {
    pub(crate) fn own_certificate(&self) -> Option<OwnCertificate> {
        Some(OwnCertificate { chain: given(&self.certificate)?, key: self.key.clone() })
    }

    pub(crate) fn client_authority(&self) -> Option<ClientAuthority> {
        Some(ClientAuthority {
            certificates: given(&self.client_ca)?,
            revocation_lists: given(&self.client_crl),
        })
    }

    /// Returns the rule that derives a principal from a client certificate, or `None` if the broker does not accept
    /// client certificates or leaves the rule to the cluster.
    pub(crate) fn naming(&self) -> Option<CertificateNaming> {
        self.principal.0.clone().filter(|_| is_set(&self.client_ca))
    }

    pub(crate) fn has_default_naming(&self) -> bool {
        is_set(&self.client_ca) && self.principal.0.is_none()
    }
}

impl OauthSettings {
    pub(crate) fn tokens(&self) -> Option<TokenSettings> {
        let keys = if self.keys.starts_with(HTTPS) {
            KeySetLocation::Https {
                url: self.keys.clone(),
                authorities: given(&self.keys_ca),
                download: corelog_object_store::download,
            }
        } else {
            KeySetLocation::File(given(Path::new(&self.keys))?)
        };
        Some(TokenSettings { issuer: self.issuer.clone(), audience: self.audience.clone(), keys })
    }
}

fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

fn given(path: &Path) -> Option<PathBuf> {
    is_set(path).then(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: [(&str, &str); 7] = [
        ("security.key", "cluster.key"),
        ("tls.certificate", "own.pem"),
        ("tls.key", "own.key"),
        ("tls.client_ca", "clients.pem"),
        ("oauth.issuer", "https://login"),
        ("oauth.audience", "corelog"),
        ("oauth.keys", "https://login/keys"),
    ];

    fn check(text: &str, variables: Vec<(String, String)>) -> Result<(), ConfigError> {
        Config::load(text, variables)?.check_security()
    }

    fn file(settings: impl IntoIterator<Item = (&'static str, &'static str)>) -> String {
        let lines: String =
            settings.into_iter().map(|(key, value)| format!("{key} = '{value}'\n")).collect();
        format!("tls.client_crl = 'revoked.pem'\n{lines}")
    }

    fn variable(key: &str, value: &str) -> (String, String) {
        (format!("CORELOG_{}", key.replace('.', "_").to_uppercase()), value.to_owned())
    }

    /// For each setting in turn, omits the setting or leaves it empty, both in the file and in the environment.
    #[test]
    fn missing_or_empty_setting_refuses_the_start() {
        assert_eq!(check(&file(SETTINGS), vec![]), Ok(()));
        assert_eq!(
            check(&file([]), SETTINGS.map(|(key, value)| variable(key, value)).into()),
            Ok(())
        );
        for (key, _) in SETTINGS {
            let others = SETTINGS.into_iter().filter(|(other, _)| *other != key);
            let as_variables = others.clone().map(|(key, value)| variable(key, value)).collect();
            for result in [
                check(&file(others.clone()), vec![]),
                check(&file(others.chain([(key, "")])), vec![]),
                check(&file([]), as_variables),
            ] {
                let error = result.expect_err(key);
                assert!(error.0.contains(&format!("`{key}` is empty")), "{key}: {error}");
            }
        }
    }

    /// A variable that a script accidentally left empty does not disable a feature that is configured in the file.
    #[test]
    fn empty_variable_does_not_override_the_file() {
        for key in ["security.key", "tls.client_crl"] {
            let error = check(&file(SETTINGS), vec![variable(key, "")]).expect_err(key);
            assert!(error.0.contains("is empty: give it a value, or unset it"), "{error}");
        }
    }

    #[test]
    fn each_port_beyond_loopback_needs_a_key_or_insecure() {
        for setting in ["listen", "kafka.listen", "admin.listen"] {
            for address in ["0.0.0.0:1", "10.0.0.1:1", "[::]:1", "[::ffff:10.0.0.1]:1"] {
                let open = format!("{setting} = '{address}'\n");
                let error = check(&open, vec![]).expect_err(&open);
                assert!(error.0.starts_with(&format!("`{setting}` is {address}")), "{error}");
                assert!(error.0.contains("`corelogd init`"), "{error}");
                assert_eq!(check(&format!("{open}security.key = 'k'"), vec![]), Ok(()));
                assert_eq!(check(&format!("{open}security.insecure = true"), vec![]), Ok(()));
            }
            for address in ["127.0.0.2:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
                assert_eq!(check(&format!("{setting} = '{address}'"), vec![]), Ok(()));
            }
        }
    }

    #[test]
    fn contradicting_settings_are_rejected_with_the_fix() {
        for (text, part) in [
            ("security = { key = 'k', insecure = true }", "remove one of them"),
            ("security = { plaintext_clients = true, insecure = true }", "`security.key` is empty"),
            (
                "security.key = 'k'\noauth = { issuer = 'i', audience = 'a', keys = 'http://a' }",
                "https://",
            ),
        ] {
            let error = check(text, vec![]).expect_err(text);
            assert!(error.0.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn relative_paths_start_beside_the_configuration_file() {
        let text = "security.key = 'cluster.key'\ntls.key = '/own.key'\noauth.keys = 'keys.json'";
        let mut config = Config::parse(text).expect("valid");
        config.resolve_key_paths(Path::new("/etc/corelog"));
        assert_eq!(config.security.key, Path::new("/etc/corelog/cluster.key"));
        assert_eq!(config.tls.key, Path::new("/own.key"));
        assert_eq!(config.oauth.keys, "/etc/corelog/keys.json");
        assert!(config.tls.client_authority().is_none());
    }
}
