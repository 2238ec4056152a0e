//! Profiles: a cluster's addresses, the CAs that sign its brokers' certificates, and the client's credentials, in one
//! TOML file. [`Profile`] describes the file. Errors from this module never quote a value from it.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use corelog_protocol::secret::{ExposeSecret, SecretString};
use corelog_protocol::text_file;
use toml::{Table, Value};

/// Everything that a client needs to use a secured cluster. `corelogd init` and `corelog user add` write profiles.
///
/// ```no_run
/// use corelog::{Client, Profile};
///
/// let profile = Profile::load("shop.profile".as_ref())?;
/// let client = Client::builder().profile(&profile).connect()?;
/// println!("logged in as {}", client.login()?.principal);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # The file
/// | Key | Meaning |
/// | --- | --- |
/// | `addresses` | bootstrap addresses, as in `["10.0.0.1:7420"]`; `Builder::address` and `CORELOG_BROKER` replace them |
/// | `kafka_addresses` | bootstrap addresses for Kafka clients; used only by `corelog user add` |
/// | `authorities`, `server_name` | enable TLS 1.3: the CA certificates in PEM format, and the name that every broker's certificate must contain |
/// | `user`, `password` | log in with SCRAM-SHA-256, in which the broker must also prove that it knows the user |
/// | `token_file` or `token` | log in with a JSON Web Token, which requires TLS |
/// | `certificate`, `key` | a client certificate in PEM format. A password or token, if there is one, determines the identity |
/// | `is_of_cluster_key` | true if the client certificate was issued by the cluster key |
///
/// # Reloading
/// The client reads the file again before each new connection, and renews tokens on open connections. If the file is
/// missing or invalid, it logs a warning and keeps its credentials. It holds its lock while it reads the profile and the
/// token file, so keep both on a local file system. Changing the addresses, the user, the kind of login or the use of
/// TLS takes a new client, and so does any change to a profile that was not loaded from a file.
///
/// # Failed logins
/// `AuthRequired`, `AuthFailed`, `AccessDenied`, [`Error::Tls`](crate::Error::Tls) and
/// [`Error::Login`](crate::Error::Login) are not retried. They immediately fail the pending records, reads and requests,
/// and the client makes a new attempt only at the next call. Once any broker has accepted the client, however, a
/// certificate error counts as an outage of that broker.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct Profile {
    /// Bootstrap addresses, as `host:port`.
    pub addresses: Vec<String>,
    /// Bootstrap addresses for Kafka clients. This client only passes them on to new profiles.
    pub kafka_addresses: Vec<String>,
    /// If None, connections are not encrypted and brokers are not verified.
    pub tls: Option<Tls>,
    /// None if the client's certificate identifies it, or the cluster is not secured.
    pub login: Option<Login>,
    /// None if the profile was not loaded from a regular file.
    origin: Option<Box<Origin>>,
}

/// A profile's file, and the settings last loaded from it. Comparing these with the current settings shows which ones
/// the application has overridden.
#[derive(Clone, Debug)]
struct Origin {
    path: PathBuf,
    tls: Option<Tls>,
    login: Option<Login>,
}

/// How a client verifies brokers. There is no way to skip the verification.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Tls {
    /// Certificates of the CAs that may sign broker certificates. The system's CAs are not trusted.
    pub authorities_pem: String,
    /// The name that every broker's certificate must have, regardless of the broker's address.
    pub server_name: String,
    /// The client's own certificate, for mutual TLS.
    pub certificate: Option<ClientCertificate>,
}

/// A certificate that identifies the client, with its private key.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    /// The certificate, followed by any intermediate CA certificates.
    pub certificate_pem: String,
    /// The private key.
    pub key_pem: SecretString,
    /// Whether the certificate was issued by the cluster key, rather than by a CA in the brokers' `tls.client_ca`
    /// setting.
    pub is_of_cluster_key: bool,
}

/// The credentials with which a client logs in.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Login {
    /// SCRAM-SHA-256. The password never leaves the client.
    Password {
        /// The user's name, without `User:`.
        user: String,
        /// The user's password.
        password: SecretString,
    },
    /// A JSON Web Token. The client cannot log in after the token has expired. Needs TLS.
    Token(SecretString),
    /// A file with a JSON Web Token, which another program keeps renewing. The client reads the file for each
    /// connection, and before a session expires. Needs TLS.
    TokenFile(PathBuf),
}

/// Why a profile cannot be used or written.
#[derive(Debug, thiserror::Error)]
#[error("profile{}: {problem}", .path.as_ref().map_or(String::new(), |path| format!(" {}", path.display())))]
pub struct ProfileError {
    path: Option<PathBuf>,
    problem: String,
}

impl From<ProfileError> for io::Error {
    fn from(error: ProfileError) -> Self {
        Self::new(ErrorKind::InvalidData, error)
    }
}

impl Tls {
    /// Verifies brokers against these CAs and this name. The client has no certificate of its own.
    #[must_use]
    pub fn new(authorities_pem: String, server_name: String) -> Self {
        Self { authorities_pem, server_name, certificate: None }
    }

    /// Sets [`certificate`](field@Self::certificate).
    #[must_use]
    pub fn certificate(mut self, certificate: Option<ClientCertificate>) -> Self {
        self.certificate = certificate;
        self
    }
}

impl Login {
    /// Creates a password login.
    #[must_use]
    pub fn password(user: impl Into<String>, password: impl Into<SecretString>) -> Self {
        Self::Password { user: user.into(), password: password.into() }
    }
}

impl Profile {
    /// The environment variable that holds the path of a profile.
    pub const VARIABLE: &str = "CORELOG_PROFILE";

    /// Sets [`addresses`](field@Self::addresses).
    #[must_use]
    pub fn addresses(mut self, addresses: Vec<String>) -> Self {
        self.addresses = addresses;
        self
    }

    /// Sets [`kafka_addresses`](field@Self::kafka_addresses).
    #[must_use]
    pub fn kafka_addresses(mut self, kafka_addresses: Vec<String>) -> Self {
        self.kafka_addresses = kafka_addresses;
        self
    }

    /// Sets [`tls`](field@Self::tls).
    #[must_use]
    pub fn tls(mut self, tls: Option<Tls>) -> Self {
        self.tls = tls;
        self
    }

    /// Sets [`login`](field@Self::login).
    #[must_use]
    pub fn login(mut self, login: Option<Login>) -> Self {
        self.login = login;
        self
    }

    /// Loads the profile that `CORELOG_PROFILE` names. Returns None if the variable is not set.
    ///
    /// # Errors
    /// As for [`load`](Self::load). An empty variable is an error too, so that a mistake never turns TLS off.
    pub fn from_env() -> Result<Option<Self>, ProfileError> {
        match std::env::var_os(Self::VARIABLE) {
            None => Ok(None),
            Some(path) if path.is_empty() => {
                let problem = format!("{} is empty: set it to a file, or unset it", Self::VARIABLE);
                Err(ProfileError { path: None, problem })
            }
            Some(path) => Self::load(path.as_ref()).map(Some),
        }
    }

    /// Reads a profile. A relative `token_file` is resolved against the profile's folder. Logs the warning from
    /// [`exposure`](Self::exposure), if there is one.
    ///
    /// A client with this profile reads the file again before each new connection, so it picks up a rotated password,
    /// token, certificate or CA. The file does not override a [`tls`](field@Self::tls) or a
    /// [`login`](field@Self::login) that the application has changed.
    ///
    /// # Errors
    /// If the file cannot be read, or as for [`from_toml`](Self::from_toml).
    pub fn load(path: &Path) -> Result<Self, ProfileError> {
        let mut profile = parse_file(path, &read_file(path)?)?;
        if let Some(warning) = profile.exposure(path) {
            tracing::warn!("{warning}");
        }

        // Remember only regular files for reloading, because a pipe cannot be read twice. Store the absolute path,
        // because the process may change its working directory.
        if let Ok(path) = std::path::absolute(path)
            && path.is_file()
        {
            let (tls, login) = (profile.tls.clone(), profile.login.clone());
            profile.origin = Some(Box::new(Origin { path, tls, login }));
        }
        Ok(profile)
    }

    /// The current text of the file that this profile was loaded from, or None if there is no such file.
    pub(crate) fn read_origin(&self) -> Result<Option<SecretString>, ProfileError> {
        self.origin.as_ref().map(|origin| read_file(&origin.path)).transpose()
    }

    /// Returns a copy of this profile, updated with the TLS settings and login from a newer version of its file.
    /// Returns None if neither has changed.
    pub(crate) fn updated_from(&self, text: &SecretString) -> Result<Option<Self>, ProfileError> {
        let Some(origin) = &self.origin else { return Ok(None) };
        let newer = parse_file(&origin.path, text)?;

        // Secrets cannot be compared directly, so compare their text.
        let as_text = |tls: &Option<Tls>, login: &Option<Login>| {
            Self::default().tls(tls.clone()).login(login.clone()).to_toml()
        };
        let is_same = |a: SecretString, b: SecretString| a.expose_secret() == b.expose_secret();
        let (mut updated, mut loaded) = (self.clone(), origin.clone());
        if is_same(as_text(&self.tls, &None), as_text(&origin.tls, &None)) {
            (updated.tls, loaded.tls) = (newer.tls.clone(), newer.tls);
        }
        if is_same(as_text(&None, &self.login), as_text(&None, &origin.login)) {
            (updated.login, loaded.login) = (newer.login.clone(), newer.login);
        }
        updated.origin = Some(loaded);
        Ok((!is_same(updated.to_toml(), self.to_toml())).then_some(updated))
    }

    /// Returns a warning if one of this profile's secrets is readable by every user of this host. `path` is the file
    /// from which the profile was loaded.
    ///
    /// Such a profile still works, since Kubernetes mounts a Secret with mode 0644 by default.
    #[must_use]
    pub fn exposure(&self, path: &Path) -> Option<String> {
        let has_key = self.tls.as_ref().is_some_and(|tls| tls.certificate.is_some());
        let (has_credential, token_file) = match &self.login {
            Some(Login::Password { .. } | Login::Token(_)) => (true, None),
            Some(Login::TokenFile(file)) => (false, Some(file.as_path())),
            None => (false, None),
        };
        let mut secret_files =
            (has_key || has_credential).then_some(path).into_iter().chain(token_file);
        let exposed = secret_files.find(|file| is_readable_by_all(file))?.display();
        Some(format!(
            "every user of this host may read the secret in {exposed}: set its mode to 0600, or \
             `defaultMode: 0440` in Kubernetes"
        ))
    }

    /// Parses a profile.
    ///
    /// # Errors
    /// If the text is empty or not TOML, if a key is unknown or lacks its counterpart, or if a value has the wrong
    /// type.
    pub fn from_toml(text: &str) -> Result<Self, ProfileError> {
        parse(text).map_err(|problem| ProfileError { path: None, problem })
    }

    /// Returns the profile as the text of its file.
    #[must_use]
    pub fn to_toml(&self) -> SecretString {
        let mut text = String::from("# A profile for Corelog's clients. Keep it private.\n");
        let mut add = |key: &str, value: Value| text.push_str(&format!("{key} = {value}\n"));
        add("addresses", self.addresses.clone().into());
        if !self.kafka_addresses.is_empty() {
            add("kafka_addresses", self.kafka_addresses.clone().into());
        }
        match &self.login {
            Some(Login::Password { user, password }) => {
                add("user", user.as_str().into());
                add("password", password.expose_secret().into());
            }
            Some(Login::Token(token)) => add("token", token.expose_secret().into()),
            Some(Login::TokenFile(path)) => add("token_file", path.display().to_string().into()),
            None => {}
        }
        if let Some(tls) = &self.tls {
            add("server_name", tls.server_name.as_str().into());
            add("authorities", tls.authorities_pem.as_str().into());
            if let Some(certificate) = &tls.certificate {
                add("certificate", certificate.certificate_pem.as_str().into());
                add("key", certificate.key_pem.expose_secret().into());
                if certificate.is_of_cluster_key {
                    add("is_of_cluster_key", true.into());
                }
            }
        }
        text.into()
    }

    /// Writes the profile into a new file that only the file's owner can read. On Windows the file inherits the
    /// permissions of its folder instead.
    ///
    /// # Errors
    /// If the file exists, or cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), ProfileError> {
        let mut options = OpenOptions::new();
        options.write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let written = options.open(path).and_then(|mut file| {
            file.write_all(self.to_toml().expose_secret().as_bytes())?;
            file.sync_all()
        });
        written.map_err(|error| ProfileError {
            path: Some(path.to_owned()),
            problem: format!("cannot be written: {error}"),
        })
    }
}

#[cfg(unix)]
fn is_readable_by_all(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o004 != 0)
}

#[cfg(not(unix))]
fn is_readable_by_all(_: &Path) -> bool {
    false
}

fn read_file(path: &Path) -> Result<SecretString, ProfileError> {
    text_file::read(path).map(Into::into).map_err(|error| ProfileError {
        path: Some(path.to_owned()),
        problem: format!("cannot be read: {error}"),
    })
}

fn parse_file(path: &Path, text: &SecretString) -> Result<Profile, ProfileError> {
    let mut profile = parse(text.expose_secret())
        .map_err(|problem| ProfileError { path: Some(path.to_owned()), problem })?;
    if let (Some(Login::TokenFile(file)), Some(folder)) = (&mut profile.login, path.parent()) {
        *file = folder.join(&*file);
    }
    Ok(profile)
}

fn parse(text: &str) -> Result<Profile, String> {
    // A shell empties the target of `>` even if the command then fails. Such a file must not turn TLS off.
    if text.trim().is_empty() {
        return Err(
            "the file is empty, perhaps because the command that should write it has failed".into(),
        );
    }
    if text.lines().any(|line| line.starts_with("bootstrap.servers")) {
        return Err("the file has settings for Kafka clients".into());
    }
    // Do not pass on the parser's own message, because it quotes the line, which may contain the password.
    let table = text.parse::<Table>().map_err(|error| {
        let start = error.span().map_or(0, |span| span.start);
        let line = 1 + text.bytes().take(start).filter(|byte| *byte == b'\n').count();
        format!("line {line} is not valid TOML")
    })?;
    let mut keys = Keys(table);
    let profile = Profile {
        addresses: keys.take_list("addresses")?,
        kafka_addresses: keys.take_list("kafka_addresses")?,
        tls: keys.take_tls()?,
        login: keys.take_login()?,
        origin: None,
    };
    match keys.0.keys().next() {
        Some(unknown) => Err(format!("the key `{}` is unknown", unknown.escape_debug())),
        None => Ok(profile),
    }
}

/// The keys of a profile that have not been read yet.
struct Keys(Table);

impl Keys {
    fn take_tls(&mut self) -> Result<Option<Tls>, String> {
        let is_of_cluster_key = match self.0.remove("is_of_cluster_key") {
            Some(value) => value.as_bool().ok_or("`is_of_cluster_key` must be true or false")?,
            None => false,
        };
        let certificate = self.take_pair("certificate", "key")?.map(|(certificate_pem, key)| {
            ClientCertificate { certificate_pem, key_pem: key.into(), is_of_cluster_key }
        });
        if is_of_cluster_key && certificate.is_none() {
            return Err("`is_of_cluster_key` needs `certificate` and `key`".into());
        }
        match self.take_pair("authorities", "server_name")? {
            Some((authorities_pem, server_name)) => {
                Ok(Some(Tls { authorities_pem, server_name, certificate }))
            }
            None if certificate.is_none() => Ok(None),
            None => Err("`certificate` needs `authorities` and `server_name`".into()),
        }
    }

    fn take_login(&mut self) -> Result<Option<Login>, String> {
        let password = self.take_pair("user", "password")?;
        match (password, self.take_text("token")?, self.take_text("token_file")?) {
            (None, None, None) => Ok(None),
            (Some((user, password)), None, None) => Ok(Some(Login::password(user, password))),
            (None, Some(token), None) => Ok(Some(Login::Token(token.into()))),
            (None, None, Some(path)) => Ok(Some(Login::TokenFile(path.into()))),
            _ => Err("give only one of `password`, `token` and `token_file`".into()),
        }
    }

    /// Takes two keys that make sense only together.
    fn take_pair(&mut self, first: &str, second: &str) -> Result<Option<(String, String)>, String> {
        match (self.take_text(first)?, self.take_text(second)?) {
            (Some(first), Some(second)) => Ok(Some((first, second))),
            (None, None) => Ok(None),
            (Some(_), None) => Err(format!("`{first}` needs `{second}`")),
            (None, Some(_)) => Err(format!("`{second}` needs `{first}`")),
        }
    }

    fn take_text(&mut self, key: &str) -> Result<Option<String>, String> {
        match self.0.remove(key) {
            None => Ok(None),
            Some(Value::String(text)) if !text.is_empty() => Ok(Some(text)),
            Some(_) => Err(format!("`{key}` must be a string that is not empty")),
        }
    }

    fn take_list(&mut self, key: &str) -> Result<Vec<String>, String> {
        let Some(value) = self.0.remove(key) else { return Ok(Vec::new()) };
        value.try_into().map_err(|_| format!("`{key}` must be a list, as in [\"10.0.0.1:7420\"]"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "86753091";

    fn full() -> Profile {
        let certificate = ClientCertificate {
            certificate_pem: "-----BEGIN\nclient\n".into(),
            key_pem: format!("-----BEGIN\n{SECRET}\n").into(),
            is_of_cluster_key: true,
        };
        Profile {
            addresses: vec!["10.0.0.1:7420".into(), "[::1]:7420".into()],
            kafka_addresses: vec!["10.0.0.1:9092".into()],
            tls: Some(Tls {
                authorities_pem: "-----BEGIN\nauthority\n".into(),
                server_name: "cluster.example".into(),
                certificate: Some(certificate),
            }),
            login: Some(Login::password("shop", format!("\"'''\\\n{SECRET}"))),
            origin: None,
        }
    }

    #[test]
    fn written_profile_is_read_back_the_same() {
        let text = full().to_toml();
        let read = Profile::from_toml(text.expose_secret()).unwrap();
        assert_eq!(format!("{read:?}"), format!("{:?}", full()));
        // `Debug` hides the secrets.
        assert_eq!(read.to_toml().expose_secret(), text.expose_secret());
    }

    #[test]
    fn errors_name_the_key_or_line_and_never_show_a_secret() {
        assert!(!format!("{:?}", full()).contains(SECRET));
        for (text, problem) in [
            ("user = 'a'\npassword = \"#", "line 2 is not valid TOML"),
            ("user = 'a'\npassword = #", "`password` must be a string"),
            ("addresses = '#'", "`addresses` must be a list"),
            ("pasword = '#'", "`pasword` is unknown"),
            ("password = '#'", "`password` needs `user`"),
            ("token = '#'\ntoken_file = 'a'", "only one of"),
            ("token = '#'\nserver_name = 'a'", "`server_name` needs `authorities`"),
            ("token = '#'\nserver_name = 'a'\nauthorities = ''", "`authorities` must be"),
            ("key = '#'\ncertificate = 'a'", "`certificate` needs `authorities`"),
        ] {
            let error = Profile::from_toml(&text.replace('#', SECRET)).unwrap_err();
            assert!(error.to_string().contains(problem), "{error}");
            assert!(!format!("{error} {error:?}").contains(SECRET), "{error}");
        }
    }

    #[test]
    #[cfg(unix)]
    fn warning_names_the_file_with_a_secret_that_all_users_may_read() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let [path, token] = ["shop.profile", "token"].map(|name| folder.path().join(name));
        let create = |file: &Path, mode| {
            std::fs::File::create(file)
                .unwrap()
                .set_permissions(PermissionsExt::from_mode(mode))
                .unwrap();
        };
        let with_token_file =
            Profile { login: Some(Login::TokenFile(token.clone())), ..Profile::default() };
        create(&path, 0o640);
        create(&token, 0o600);
        assert_eq!(full().exposure(&path), None);
        create(&path, 0o644);
        assert!(full().exposure(&path).unwrap().contains("shop.profile: set its mode"));
        assert_eq!(with_token_file.exposure(&path), None, "the profile itself has no secret");
        create(&token, 0o644);
        assert!(with_token_file.exposure(&path).unwrap().contains("token: set its mode"));
    }

    #[test]
    #[cfg(unix)]
    fn saved_profile_is_private_and_never_replaces_a_file() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shop.profile");
        let profile = Profile { login: Some(Login::TokenFile("token".into())), ..full() };
        profile.save(&path).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(full().save(&path).is_err());
        let login = Profile::load(&path).unwrap().login;
        assert!(
            matches!(login, Some(Login::TokenFile(file)) if file == folder.path().join("token"))
        );
    }
}
