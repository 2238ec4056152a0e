//! `corelogd add-brokers`: writes the files that additional brokers need in order to join this broker. Works offline,
//! like `init.rs`.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use corelog_data_directory::StartError;
use corelog_data_directory::identity::cluster_of;
use corelog_driver::config::{Config, ConfigError, Listen};
use corelog_driver::keys::ClusterKey;
use corelog_protocol::{command, text_file};

use crate::init::{
    CONFIG_FILE, KEY_FILE, absolute_list, listen_for, with_port, with_settings, write_public,
};

/// The brokers to add, and the existing broker that they join.
#[derive(Debug)]
pub struct Request<'a> {
    /// Configuration file of a broker that has run before. The file is created if it does not exist.
    pub config: &'a Path,
    /// The existing broker's data directories, if its configuration does not name them.
    pub data: &'a [PathBuf],
    /// The address at which the other brokers reach the existing broker. Needed only if the existing broker is not part
    /// of a cluster yet.
    pub address: Option<&'a str>,
    /// Each new broker as `HOST` or `HOST:PORT`, optionally prefixed with `NUMBER@`.
    pub hosts: &'a [String],
    /// A `broker-NUMBER` folder is created here for each new broker.
    pub folder: &'a Path,
}

/// A new broker.
#[derive(Debug)]
pub struct NewBroker {
    pub number: u32,
    pub address: String,
    /// The folder that holds the new broker's configuration and, if there is one, the cluster key.
    pub folder: PathBuf,
    config_text: String,
}

/// The files that will be written.
#[derive(Debug)]
pub struct Plan {
    config: PathBuf,
    config_text: String,
    key: Option<ClusterKey>,
    /// Whether the existing broker was standalone, and so must be restarted with its new configuration.
    pub needs_restart: bool,
    pub new_brokers: Vec<NewBroker>,
    /// Number of brokers in the configuration afterwards.
    pub broker_count: usize,
}

fn quoted(text: impl ToString) -> Option<String> {
    Some(serde_json::Value::from(text.to_string()).to_string())
}

fn quoted_list(items: impl IntoIterator<Item: ToString>) -> Option<String> {
    let items: Vec<String> = items.into_iter().filter_map(quoted).collect();
    Some(format!("[{}]", items.join(", ")))
}

impl Plan {
    /// Reads the configuration and the identity of the existing broker, which may be running. Writes nothing.
    ///
    /// # Errors
    /// If a host is malformed or already known, the broker has never run, or the result would not be a valid
    /// configuration.
    pub fn new(request: &Request<'_>) -> Result<Self, StartError> {
        let mut text = match text_file::read(request.config) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| StartError::Directory {
                path: request.config.to_owned(),
                action: "read",
                error,
            })?,
        };
        if !request.data.is_empty() {
            text = with_settings(&text, "", &[("data", Some(absolute_list(request.data)?))]);
        }
        let mut config = Config::parse(&text)?;
        config.resolve_key_paths(request.config.parent().unwrap_or(Path::new("")));
        let named = config.cluster.named_brokers()?;
        let mut brokers: Vec<(u32, String)> =
            named.into_iter().map(|it| (it.number, it.address)).collect();
        let needs_restart = brokers.is_empty();
        if needs_restart {
            let address = own_address(request, &config)?;
            text = with_first_broker(&text, &config, &address)?;
            brokers.push((1, address));
        }
        let known = brokers.len();
        for host in request.hosts {
            brokers.push(numbered(host, &brokers)?);
        }
        let entries = brokers.iter().map(|(number, address)| format!("{number}@{address}"));
        let config_text = with_settings(&text, "cluster", &[("brokers", quoted_list(entries))]);
        check(&config_text, request.config)?;
        let mut new_brokers = Vec::new();
        for (number, address) in brokers.iter().skip(known).cloned() {
            let folder = request.folder.join(format!("broker-{number}"));
            if folder.symlink_metadata().is_ok() {
                return Err(ConfigError(format!(
                    "{} exists, and may hold a broker's data: write \
                    the new folders elsewhere with --folder.",
                    folder.display()
                ))
                .into());
            }
            let config_text = joining_text(&config_text, &config, number, &address, &folder)?;
            check(&config_text, request.config)?;
            new_brokers.push(NewBroker { number, address, folder, config_text });
        }
        let key = config.has_key().then(|| ClusterKey::load(&config.security.key)).transpose()?;
        Ok(Self {
            config: request.config.to_owned(),
            config_text,
            key,
            needs_restart,
            new_brokers,
            broker_count: brokers.len(),
        })
    }

    pub fn is_secured(&self) -> bool {
        self.key.is_some()
    }

    /// Writes the folders of the new brokers, then the configuration of the existing one.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn write(&self) -> Result<(), StartError> {
        for NewBroker { folder, config_text, .. } in &self.new_brokers {
            let failed =
                |error| StartError::Directory { path: folder.clone(), action: "make", error };
            DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(failed)?;
            write_public(&folder.join(CONFIG_FILE), config_text)?;
            self.key.iter().try_for_each(|key| key.save(&folder.join(KEY_FILE)))?;
        }
        write_public(&self.config, &self.config_text)
    }
}

fn own_address(request: &Request<'_>, config: &Config) -> Result<String, ConfigError> {
    let is_local = |host: &String| {
        with_port(host.rsplit('@').next().unwrap_or_default())
            .is_ok_and(|it| listen_for(&it).ip().is_loopback())
    };
    match request.address {
        Some(address) => with_port(address),
        None if !config.cluster.advertise.is_empty() => Ok(config.cluster.advertise.clone()),
        None if !config.listen.ip().is_unspecified()
            && (!config.listen.ip().is_loopback() || request.hosts.iter().all(is_local)) =>
        {
            Ok(config.listen.to_string())
        }
        None => Err(ConfigError(
            "Use --address to specify where the new brokers reach this one.".into(),
        )),
    }
}

/// Converts a standalone broker's configuration into a cluster configuration. The broker becomes broker 1 of the
/// cluster that its data belongs to.
fn with_first_broker(text: &str, config: &Config, address: &str) -> Result<String, StartError> {
    let data = config.data.first().map_or(Path::new(""), PathBuf::as_path);
    let id = cluster_of(data)?.ok_or_else(|| {
        let path = data.display();
        ConfigError(format!(
            "No broker has run with the data directory {path}: name the right one \
            with --data, or create a new cluster with `corelogd init`."
        ))
    })?;
    let listen = listen_for(address);
    let is_reachable = config.listen.port() == listen.port()
        && (listen.ip().is_loopback() || !config.listen.ip().is_loopback());
    let text = with_settings(
        text,
        "",
        &[("listen", quoted(if is_reachable { config.listen } else { listen }))],
    );
    Ok(with_settings(&text, "cluster", &[("id", quoted(id)), ("broker", Some("1".into()))]))
}

/// The id and address of a new broker. If no id is given, the broker gets the next id.
fn numbered(host: &str, brokers: &[(u32, String)]) -> Result<(u32, String), ConfigError> {
    let next = brokers.iter().map(|(number, _)| number.saturating_add(1)).max().unwrap_or(1);
    let (number, address) = match host.split_once('@').map(|(number, rest)| (number.parse(), rest))
    {
        Some((Ok(number), rest)) => (number, with_port(rest)?),
        _ => (next, with_port(host)?),
    };
    match brokers.iter().find(|known| known.0 == number || known.1 == address) {
        Some((number, address)) => Err(ConfigError(format!(
            "{host} clashes with {number}@{address} in `cluster.brokers`: choose another number \
             or address, or take a removed broker out of that list."
        ))),
        None => Ok((number, address)),
    }
}

/// Builds a new broker's configuration by copying the existing broker's configuration and omitting the host-specific
/// settings.
fn joining_text(
    text: &str,
    config: &Config,
    number: u32,
    address: &str,
    folder: &Path,
) -> Result<String, ConfigError> {
    let listen = listen_for(address);
    let mut text = with_settings(text, "", &[("listen", quoted(listen)), ("listeners", None)]);
    if listen.ip().is_loopback() {
        // The new broker runs on this host too, so it needs its own data directory.
        text = with_settings(&text, "", &[("data", Some(absolute_list(&[folder.join("data")])?))]);
    }
    let own = [
        ("broker", Some(number.to_string())),
        ("join", Some("true".into())),
        ("advertise", None),
        ("rack", None),
    ];
    text = with_settings(&text, "cluster", &own);
    for (table, listen_setting) in [("kafka", config.kafka.listen), ("admin", config.admin.listen)]
    {
        let is_of_host = matches!(listen_setting, Listen::At(at)
            if listen.ip().is_loopback() || !at.ip().is_unspecified() && !at.ip().is_loopback());
        if is_of_host {
            text = with_settings(&text, table, &[("listen", None)]);
        }
    }
    if !config.kafka.advertise.is_empty() || !config.kafka.listeners.is_empty() {
        text = with_settings(&text, "kafka", &[("advertise", None), ("listeners", None)]);
    }
    if config.has_key() {
        text = with_settings(&text, "security", &[("key", quoted(KEY_FILE))]);
    }
    Ok(text)
}

/// Checks a configuration that was made from `file`.
fn check(text: &str, file: &Path) -> Result<(), ConfigError> {
    let file = file.display();
    let config = Config::parse(text).map_err(|ConfigError(why)| {
        ConfigError(format!(
            "Cannot change {file}: write each list in it on one line, and its \
            tables with headings. {why}"
        ))
    })?;
    config.check_security().map_err(|ConfigError(why)| match config.has_key() {
        true => ConfigError(why),
        false => ConfigError(format!(
            "Brokers on several hosts need a cluster key: run {command} \
             first, or set `insecure = true` in its [security].",
            command = command!("corelogd init --config {}", file)
        )),
    })
}
