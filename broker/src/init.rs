//! Creates the files for a secured cluster, and rotates its key. Everything works offline, without a running broker.

use std::fs::{self, DirBuilder};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use corelog::{ExposeSecret, Login, Profile, SecretString, Tls};
use corelog_data_directory::{StartError, random_u128};
use corelog_driver::config::{Config, ConfigError};
use corelog_driver::keys::{ClusterKey, RotationStep, random_bytes, replace_file};
use corelog_protocol::text_file;

/// File name of the cluster key.
pub const KEY_FILE: &str = "cluster.key";
/// File name of the cluster's CA certificates, stored next to the key. Kafka clients and Prometheus need this file.
pub const AUTHORITIES_FILE: &str = "ca.pem";
/// File name of the first admin's profile.
pub const PROFILE_FILE: &str = "admin.profile";
/// File name of a new cluster's configuration.
pub const CONFIG_FILE: &str = "corelogd.toml";

/// The data directory of the systemd unit.
const SYSTEM_DATA: &str = "/var/lib/corelog/data";
const FIRST_ADMIN: &str = "admin";

/// Writes a new cluster's configuration and key into `folder`, and writes the first admin's profile to `profile`. Each
/// of the `hosts` is a name or an IP address, with or without a port. `data` has the brokers' data directories, and is
/// empty for the default. Returns the configuration.
///
/// # Errors
/// If a host is malformed, or one of the files exists or cannot be written.
pub fn new_cluster(
    hosts: &[String],
    data: &[PathBuf],
    folder: &Path,
    profile: &Path,
) -> Result<Config, StartError> {
    let text = config_text(hosts, data)?;
    let config = Config::parse(&text)?;
    let config_path = folder.join(CONFIG_FILE);
    refuse_existing(&[&config_path, &folder.join(KEY_FILE), profile])?;
    create_key(folder, profile, &config)?;
    write_public(&config_path, &text)?;
    Ok(config)
}

/// Secures the cluster that the configuration `file` describes: writes a key next to the file, adds the key's path to
/// the file, and writes the first admin's `profile`.
///
/// # Errors
/// If the configuration is invalid or already has a key, or a file cannot be written.
pub fn secure_existing(file: &Path, profile: &Path) -> Result<(), StartError> {
    let failed = |error| StartError::Directory { path: file.to_owned(), action: "read", error };
    let folder = file.parent().unwrap_or(Path::new(""));
    // A missing file is acceptable, because a broker may have been running without one. A missing folder is more likely
    // a mistake.
    let is_new = !file.exists() && folder.join(".").exists();
    let text = if is_new { String::new() } else { text_file::read(file).map_err(failed)? };
    let mut config = Config::parse(&text)?;
    if config.has_key() {
        let sentence = format!(
            "{} already names a key: change it with `corelogd rotate-key`.",
            file.display()
        );
        return Err(ConfigError(sentence).into());
    }
    (config.security.key, config.security.insecure) = (KEY_FILE.into(), false);
    let secured = with_key(&text);
    if Config::parse(&secured).as_ref() != Ok(&config) {
        let sentence = format!(
            "Cannot add the key to {}: write its security settings as a [security] table.",
            file.display()
        );
        return Err(ConfigError(sentence).into());
    }
    refuse_existing(&[&folder.join(KEY_FILE), profile])?;
    create_key(folder, profile, &config)?;
    if is_new {
        return write_public(file, &secured);
    }
    Ok(replace_file(file, secured.as_bytes())?)
}

/// Performs the next key rotation step on the key in `file`. Writes the trusted CAs next to the key, and into
/// `profiles`.
///
/// # Errors
/// If a file cannot be read or written, or a profile is for another cluster. The key is unchanged in that case.
pub fn rotate_key(file: &Path, profiles: &[PathBuf]) -> Result<RotationStep, StartError> {
    let mut key = ClusterKey::load(file)?;
    let step = key.rotate()?;
    // The key is written last, so that the command can be rerun after an error. Every other file also works with the
    // old key.
    write_authorities(&key, profiles)?;
    write_public(&file.with_file_name(AUTHORITIES_FILE), &key.authorities_pem())?;
    key.save(file)?;
    Ok(step)
}

/// Copies the trusted CAs from the key in `file` into `profiles`. Does not change the key.
///
/// # Errors
/// Same as [`rotate_key`].
pub fn update_profiles(file: &Path, profiles: &[PathBuf]) -> Result<(), StartError> {
    write_authorities(&ClusterKey::load(file)?, profiles)
}

/// Writes the trusted CAs into the profiles. Reads all profiles first, so that no profile is changed if any of them is
/// wrong.
fn write_authorities(key: &ClusterKey, profiles: &[PathBuf]) -> Result<(), StartError> {
    let updated: Vec<Profile> =
        profiles.iter().map(|path| with_authorities(path, key)).collect::<Result<_, _>>()?;
    profiles.iter().zip(&updated).try_for_each(|(path, profile)| save_profile(path, profile))
}

/// Writes a new key into `folder`. Also writes the first admin's profile, using the addresses in `config`.
pub(crate) fn create_key(folder: &Path, profile: &Path, config: &Config) -> Result<(), StartError> {
    let password = SecretString::from(URL_SAFE_NO_PAD.encode(random_bytes::<24>()));
    let key = ClusterKey::generate(FIRST_ADMIN, &password)?;
    let tls = Tls::new(key.authorities_pem(), key.server_name().to_owned());
    let (addresses, kafka_addresses) = config.bootstrap_addresses()?;
    let login = Login::password(FIRST_ADMIN, password);
    let failed = |error| StartError::Directory { path: folder.to_owned(), action: "make", error };
    DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(failed)?;
    // Only the profile contains the password, so the key must never exist without the profile.
    save_profile(
        profile,
        &Profile::default()
            .addresses(addresses)
            .kafka_addresses(kafka_addresses)
            .tls(Some(tls))
            .login(Some(login)),
    )?;
    write_public(&folder.join(AUTHORITIES_FILE), &key.authorities_pem())?;
    Ok(key.save(&folder.join(KEY_FILE))?)
}

pub(crate) fn load_profile(path: &Path) -> Result<Profile, StartError> {
    let failed = |error| StartError::Directory { path: path.to_owned(), action: "read", error };
    let text = SecretString::from(text_file::read(path).map_err(failed)?);
    // Parse the text directly, because `Profile::load` would rewrite a relative path in the profile.
    Profile::from_toml(text.expose_secret())
        .map_err(|error| ConfigError(format!("{} is not a valid {error}.", path.display())).into())
}

pub(crate) fn save_profile(path: &Path, profile: &Profile) -> Result<(), StartError> {
    Ok(replace_file(path, profile.to_toml().expose_secret().as_bytes())?)
}

fn with_authorities(path: &Path, key: &ClusterKey) -> Result<Profile, StartError> {
    let mut profile = load_profile(path)?;
    let Some(tls) = profile.tls.as_mut().filter(|tls| tls.server_name == key.server_name()) else {
        let sentence = format!(
            "The profile {} does not rely on this cluster's key: leave it out.",
            path.display()
        );
        return Err(ConfigError(sentence).into());
    };
    tls.authorities_pem = key.authorities_pem();
    Ok(profile)
}

pub(crate) fn write_public(path: &Path, text: &str) -> Result<(), StartError> {
    replace_file(path, text.as_bytes())?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))
        .map_err(|error| StartError::Directory { path: path.to_owned(), action: "write", error })
}

fn refuse_existing(paths: &[&Path]) -> Result<(), ConfigError> {
    match paths.iter().find(|path| path.symlink_metadata().is_ok()) {
        Some(path) => Err(ConfigError(format!(
            "{} exists, and a running cluster may need it: move it away, or choose another path.",
            path.display()
        ))),
        None => Ok(()),
    }
}

fn config_text(hosts: &[String], data: &[PathBuf]) -> Result<String, ConfigError> {
    let addresses: Vec<String> =
        hosts.iter().map(|host| with_port(host)).collect::<Result<_, _>>()?;
    let first = addresses
        .first()
        .ok_or_else(|| ConfigError("Name the host of at least one broker.".into()))?;
    let listen = listen_for(first);
    let entries = (1..).zip(&addresses).map(|(number, address)| format!("\"{number}@{address}\""));
    let brokers = entries.collect::<Vec<_>>().join(", ");
    // Brokers on loopback run on this machine, usually as a trial by an ordinary user.
    let default = [PathBuf::from(if listen.ip().is_loopback() { "data" } else { SYSTEM_DATA })];
    let data = absolute_list(if data.is_empty() { &default } else { data })?;
    let id = random_u128();
    Ok(format!(
        "# The same file serves all brokers. `corelogd --print-config` explains every setting.\n\
         listen = \"{listen}\"\n\
         # One directory per disk.\n\
         data = {data}\n\
         \n\
         [cluster]\n\
         id = \"{id:032x}\"\n\
         # Each broker finds its number by its address. Behind a translation of addresses, set `broker`.\n\
         brokers = [{brokers}]\n\
         \n\
         [security]\n\
         # A relative path starts at the folder of this file.\n\
         key = \"{KEY_FILE}\"\n"
    ))
}

/// Returns the paths as a TOML list. They are made absolute, so that a broker finds its data from any working
/// directory.
pub(crate) fn absolute_list(paths: &[PathBuf]) -> Result<String, ConfigError> {
    let quoted = |path: &PathBuf| match std::path::absolute(path) {
        Ok(absolute) => Ok(serde_json::Value::from(absolute.to_string_lossy()).to_string()),
        Err(error) => Err(ConfigError(format!("{path:?} is not a usable path ({error})."))),
    };
    let items: Vec<String> = paths.iter().map(quoted).collect::<Result<_, _>>()?;
    Ok(format!("[{}]", items.join(", ")))
}

/// Returns the listen address for a broker that is reached at this `host:port`: loopback if the host is loopback,
/// otherwise all interfaces.
pub(crate) fn listen_for(address: &str) -> SocketAddr {
    let port = address.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default();
    let ip: IpAddr = match address.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => address.ip(),
        Ok(SocketAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ if address.starts_with("localhost:") => Ipv4Addr::LOCALHOST.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    };
    SocketAddr::new(ip, port)
}

/// Returns `host:port`, with the default port if `host` has none.
pub(crate) fn with_port(host: &str) -> Result<String, ConfigError> {
    let default_port = Config::default().listen.port();
    let address = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, default_port).to_string(),
        Err(_) if host.contains(':') => host.to_owned(),
        Err(_) => format!("{host}:{default_port}"),
    };
    if !corelog_driver::config::is_reachable_address(&address) {
        return Err(ConfigError(format!(
            "{host:?} is not a broker address: write a host name or an IP address, with or without :PORT."
        )));
    }
    Ok(address)
}

/// Returns the text of a configuration with `security.key` set, and without `security.insecure`. Comments are
/// preserved.
fn with_key(text: &str) -> String {
    with_settings(text, "security", &[("key", Some(format!("\"{KEY_FILE}\""))), ("insecure", None)])
}

/// Sets these values in `table`, and returns the new configuration text. If `table` is empty, the values go before the
/// first table. `None` removes a setting, and comments are preserved. The caller must parse the result, because a
/// multi-line value is not replaced.
pub(crate) fn with_settings(
    text: &str,
    table: &str,
    settings: &[(&str, Option<String>)],
) -> String {
    let lines =
        settings.iter().filter_map(|(key, value)| Some(format!("{key} = {}\n", value.as_ref()?)));
    let heading = if table.is_empty() { String::new() } else { format!("[{table}]\n") };
    let new = heading + &lines.collect::<String>();
    let (mut is_inside, mut has_table) = (table.is_empty(), table.is_empty());
    let mut result = if has_table { new.clone() } else { String::new() };
    let is_replaced = |line: &str| {
        line.split_once('=')
            .is_some_and(|(found, _)| settings.iter().any(|(key, _)| *key == found.trim()))
    };
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if line.trim_start().starts_with('[') {
            is_inside = line.trim_start().starts_with(&format!("[{table}]"));
            if is_inside {
                has_table = true;
                result += &new;
                continue;
            }
        }
        if !(is_inside && is_replaced(line)) {
            result += &format!("{line}\n");
        } else if line.trim_end().ends_with(['[', ',']) && !line.contains('#') {
            // The replaced value is a multi-line list.
            lines.find(|line| line.trim_end().ends_with(']'));
        }
    }
    if has_table { result } else { format!("{result}\n{new}") }
}

#[cfg(test)]
mod tests {
    use corelog_driver::config::DOCUMENTED;

    use super::*;

    #[test]
    fn hosts_of_every_form_become_numbered_brokers() {
        let hosts = ["10.0.0.1", "b.example:7000", "fd00::3", "[fd00::4]:1"].map(String::from);
        let config = Config::parse(&config_text(&hosts, &[]).expect("valid")).expect("valid");
        assert_eq!(
            config.cluster.brokers,
            ["1@10.0.0.1:7420", "2@b.example:7000", "3@[fd00::3]:7420", "4@[fd00::4]:1"]
        );
        assert_eq!(config.listen.to_string(), "0.0.0.0:7420");
        assert_eq!(config.data, [Path::new(SYSTEM_DATA)]);
        for host in ["", "0.0.0.0", "a b", "a\"b", "a:0", "a:b", "http://a"] {
            let error = config_text(&[host.to_owned()], &[]).expect_err(host);
            assert!(error.0.contains("is not a broker address"), "{error}");
        }
    }

    #[test]
    fn key_is_added_with_and_without_a_table_for_it() {
        for text in
            ["shards = 2", "[security]\ninsecure = true\n[tls]\nkey = 'own.key'", DOCUMENTED]
        {
            let mut expected = Config::parse(text).expect("valid");
            (expected.security.key, expected.security.insecure) = (KEY_FILE.into(), false);
            assert_eq!(Config::parse(&with_key(text)), Ok(expected));
        }
    }
}
