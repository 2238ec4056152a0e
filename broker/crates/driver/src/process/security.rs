//! Opens the keyring of a secured broker, keeps it current, and derives the shards' settings from it.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use corelog_data_directory::StartError;
use corelog_health::report::Fault;
use corelog_keys::{AdminVerifiers, Keyring, KeyringSettings};
use corelog_shard::{FirstAdmin, SecurityConfig};

use super::periodic_thread::PeriodicThread;
use crate::config::{Advertised, Config, Listen};
use crate::net::kafka_ports;

/// How often the key and certificate files are compared with the keys and certificates in use.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// How often to check whether the token signing keys need to be fetched.
const FETCH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the security settings, and reads the keys and certificates that they name. Returns `None` if there is no
/// cluster key.
///
/// # Errors
/// If a setting or a file is invalid, or a broker without a key would listen beyond loopback.
pub fn open_keyring(config: &Config) -> Result<Option<Arc<Keyring>>, StartError> {
    config.check_security()?;
    if !config.has_key() {
        for (setting, address) in config.addresses_beyond_loopback() {
            tracing::warn!(
                setting,
                %address,
                "insecure: listening beyond loopback without authentication, so anybody who reaches this address can \
                 read records; `corelogd init` secures a cluster"
            );
        }
        return Ok(None);
    }
    let settings = KeyringSettings {
        key: config.security.key.clone(),
        broker: config.cluster.broker_id(),
        hosts: certified_hosts(config),
        own_certificate: config.tls.own_certificate(),
        client_authority: config.tls.client_authority(),
        tokens: config.oauth.tokens(),
    };
    Ok(Some(Arc::new(Keyring::open(settings, SystemTime::now())?)))
}

/// The host names and addresses that Kafka clients and browsers may use to reach this broker. These clients check the
/// broker's certificate against the host that they connected to.
fn certified_hosts(config: &Config) -> Vec<String> {
    let named = config.cluster.named_brokers().unwrap_or_default();
    let own = named.iter().find(|broker| broker.number == config.cluster.broker);
    let addresses = [&config.cluster.advertise, &config.kafka.advertise].into_iter();
    let advertised =
        addresses.chain(own.map(|own| &own.address)).filter_map(|text| Advertised::parse(text));
    let mut hosts: BTreeSet<String> = advertised.map(|address| address.host.to_owned()).collect();

    let ip_of = |listen| match listen {
        Listen::At(address) => Some(address.ip()),
        Listen::Auto | Listen::Off => None,
    };
    let kafka_ip = ip_of(config.kafka.listen).unwrap_or(config.listen.ip());
    hosts.insert(kafka_ports::default_host(config, kafka_ip));
    let bound = [config.listen.ip(), kafka_ip].into_iter().chain(ip_of(config.admin.listen));
    hosts.extend(bound.filter(|ip| !ip.is_unspecified()).map(|ip: IpAddr| ip.to_string()));
    hosts.extend(config.further_listeners().map(|(_, listener)| listener.host.clone()));
    hosts.extend(["localhost", "127.0.0.1", "::1"].map(String::from));
    hosts.extend(config.admin.hosts.iter().chain(&config.tls.hosts).cloned());
    hosts.into_iter().collect()
}

/// The settings for one shard.
pub(crate) fn shard_settings(config: &Config, keyring: &Keyring) -> SecurityConfig {
    let key = keyring.key();
    let AdminVerifiers { user, sha256, sha512 } = key.first_admin().clone();
    SecurityConfig {
        cluster_secret: key.cluster_secret(),
        first_admin: FirstAdmin { user, sha256, sha512 },
        plaintext_clients: config.security.plaintext_clients,
        accepts_tokens: keyring.accepts_tokens(),
    }
}

/// Starts the threads that keep the keyring current. A slow identity provider must not delay the renewal of
/// certificates, so a separate thread fetches the provider's keys.
pub(crate) fn start_threads(keyring: &Arc<Keyring>) -> io::Result<Vec<PeriodicThread>> {
    let reloaded = Arc::clone(keyring);
    let reload = move || {
        reloaded.reload(SystemTime::now());
        RELOAD_INTERVAL
    };
    let mut threads = vec![PeriodicThread::start("corelog-keys", RELOAD_INTERVAL, reload)?];
    if keyring.fetches_token_keys() {
        let keyring = Arc::clone(keyring);
        let fetch = move || {
            keyring.fetch_token_keys(Instant::now());
            FETCH_CHECK_INTERVAL
        };
        threads.push(PeriodicThread::start("corelog-oauth", FETCH_CHECK_INTERVAL, fetch)?);
    }
    Ok(threads)
}

/// The keyring's part of the broker's health report.
pub(crate) fn faults(keyring: &Keyring, now: SystemTime) -> Vec<Fault> {
    let ending = keyring.expiries().into_iter().filter_map(|expiry| {
        let seconds_since =
            |start| expiry.not_after.duration_since(start).unwrap_or_default().as_secs();
        Fault::of_certificate(expiry.setting, seconds_since(expiry.not_before), seconds_since(now))
    });
    let problems = keyring.problems().into_iter();
    ending
        .chain(problems.map(|problem| Fault::KeysNotReloaded { problem: problem.into() }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_names_the_hosts_of_this_broker_and_of_no_other() {
        let text = "listen = '0.0.0.0:7420'\nkafka.advertise = 'outside:1'\ntls.hosts = ['service']\n\
                    kafka.listeners = ['far 0.0.0.0:2 vpn:2']\n\
                    admin = { listen = '10.1.1.1:9420', hosts = ['console'] }\n[cluster]\nbroker = 2\n\
                    id = '0123456789abcdef0123456789abcdef'\nbrokers = ['1@one:7420', '2@[fd00::2]:7420']";
        let hosts = certified_hosts(&Config::parse(text).expect("valid"));
        assert_eq!(
            hosts,
            [
                "10.1.1.1",
                "127.0.0.1",
                "::1",
                "console",
                "fd00::2",
                "localhost",
                "outside",
                "service",
                "vpn"
            ]
        );
    }
}
