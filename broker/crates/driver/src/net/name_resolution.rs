//! Resolves brokers' host names, both those in the configuration and those that brokers have registered in the
//! metadata.
//!
//! A name that does not resolve is not a configuration error, because name servers can fail, and a new container's DNS
//! entry can appear late. Startup waits for the broker's own names, but continues without the names of other brokers.
//!
//! A separate thread re-resolves all names periodically, because a container's address changes on every restart.
//! Literal addresses are not re-resolved.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use corelog_protocol::ids::BrokerId;

use crate::config::{ClusterSettings, Config, ConfigError};
use crate::process::periodic_thread::PeriodicThread;

/// How often names are resolved.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval that applies during startup and for another `STARTING_TIME` afterwards.
const STARTING_INTERVAL: Duration = Duration::from_secs(1);
/// For this long after startup, name servers may still have missing or stale addresses for new containers.
const STARTING_TIME: Duration = Duration::from_secs(60);
/// While startup is waiting for a name, it logs a warning once per this many attempts.
const ATTEMPTS_PER_WARNING: u64 = 30;

/// Addresses of the cluster's brokers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerAddresses {
    /// The brokers in `[cluster]`, ordered by number. The address is `None` if the broker's name does not currently
    /// resolve. Empty if there is no cluster.
    pub brokers: Vec<(BrokerId, Option<SocketAddr>)>,
    /// The address at which other brokers and clients reach this broker.
    pub advertise: SocketAddr,
}

/// Resolves all configured brokers, and waits until this broker's name has an address. `bound` is the address on which
/// this broker listens.
///
/// # Errors
/// If the configuration is invalid.
pub fn resolve(
    settings: &ClusterSettings,
    bound: SocketAddr,
) -> Result<BrokerAddresses, ConfigError> {
    let named = settings.named_brokers()?;
    let advertise = match own_entry(settings) {
        Some((key, text)) => await_address(key, &text, bound),
        None => bound,
    };

    let mut brokers = Vec::new();
    for named in named {
        let found = address_of(&named.address, bound);
        if let Err(why) = &found {
            let name = named.address.as_str();
            tracing::warn!(name, why, "cannot resolve the name of a broker: will retry");
        }
        brokers.push((BrokerId(named.number), found.ok()));
    }
    Ok(BrokerAddresses { brokers, advertise })
}

/// The name of the setting that specifies this broker's address, together with the `host:port` value.
fn own_entry(settings: &ClusterSettings) -> Option<(&'static str, String)> {
    if !settings.advertise.is_empty() {
        return Some(("cluster.advertise", settings.advertise.clone()));
    }
    let named = settings.named_brokers().ok()?;
    let own = named.into_iter().find(|named| named.number == settings.broker)?;
    Some(("cluster.brokers", own.address))
}

/// The `host:port` that this broker registers in the metadata. `None` if the broker's address is a literal IP address.
pub fn own_name(settings: &ClusterSettings) -> Option<String> {
    own_entry(settings).map(|(_, text)| text).filter(|text| is_name(text))
}

fn is_name(text: &str) -> bool {
    text.parse::<SocketAddr>().is_err()
}

/// If a cluster is configured and `cluster.broker` is 0, finds the entry that matches this broker's address, and copies
/// its number to `cluster.broker`.
///
/// # Errors
/// Fails unless exactly one entry in `cluster.brokers` resolves to `listen` on this host.
pub fn find_own_number(config: &mut Config) -> Result<(), ConfigError> {
    let named = config.cluster.named_brokers()?;
    if config.cluster.broker != 0 || named.is_empty() {
        return Ok(());
    }

    let listen = config.listen;
    let own: Vec<_> = named
        .iter()
        .filter(|broker| address_of(&broker.address, listen).is_ok_and(|at| is_own(at, listen)))
        .collect();
    let found = match own[..] {
        [only] => {
            config.cluster.broker = only.number;
            return Ok(());
        }
        [] => "No entry of `cluster.brokers` resolves",
        _ => "Several entries of `cluster.brokers` resolve",
    };
    Err(ConfigError(format!(
        "{found} to {listen} on this host: give this broker's address with --listen, or its \
         number with `cluster.broker` or CORELOG_CLUSTER_BROKER."
    )))
}

/// Like [`find_own_number`], but keeps waiting as long as an unresolved name could turn out to be this broker's entry.
///
/// # Errors
/// As [`find_own_number`].
pub fn await_own_number(config: &mut Config) -> Result<(), ConfigError> {
    let named = config.cluster.named_brokers()?;
    let listen = config.listen;
    if config.cluster.broker == 0 {
        retry("cluster.brokers", STARTING_INTERVAL, || {
            let mut result = Ok(());
            for broker in &named {
                match address_of(&broker.address, listen) {
                    Ok(address) if is_own(address, listen) => return Ok(()),
                    Ok(_) => {}
                    Err(why) => result = Err(format!("{}: {why}", broker.address)),
                }
            }
            result
        });
    }
    find_own_number(config)
}

/// Whether a connection to `address` reaches a broker on this host that listens on `listen`.
fn is_own(address: SocketAddr, listen: SocketAddr) -> bool {
    // The kernel allows binding only to this host's addresses.
    let is_local = || UdpSocket::bind((address.ip(), 0)).is_ok();
    let is_served =
        if listen.ip().is_unspecified() { is_local() } else { address.ip() == listen.ip() };
    is_served && address.port() == listen.port()
}

/// Waits until one of this broker's own names resolves, however long that takes, and returns the address. `key` is the
/// setting that contains the name.
pub(super) fn await_address(key: &str, text: &str, bound: SocketAddr) -> SocketAddr {
    retry(key, STARTING_INTERVAL, || {
        address_of(text, bound).map_err(|why| format!("{text}: {why}"))
    })
}

fn retry<T>(key: &str, pause: Duration, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let mut failures: u64 = 0;
    loop {
        match attempt() {
            Ok(found) => return found,
            Err(why) if failures.is_multiple_of(ATTEMPTS_PER_WARNING) => tracing::warn!(
                "waiting for a name in `{key}` to resolve ({why}): if this persists, check the name and \
                 the name server"
            ),
            Err(_) => {}
        }
        failures += 1;
        std::thread::sleep(pause);
    }
}

fn address_of(text: &str, bound: SocketAddr) -> Result<SocketAddr, String> {
    let found: Vec<SocketAddr> =
        text.to_socket_addrs().map_err(|error| error.to_string())?.collect();
    // A name may have IPv4 and IPv6 addresses. Prefer the family on which this broker listens.
    let alike = found.iter().find(|address| address.is_ipv4() == bound.is_ipv4());
    let first = alike.or(found.first());
    first.copied().ok_or_else(|| "it has no address".to_owned())
}

/// The host names of all brokers, including the one that this broker advertises.
#[derive(Debug)]
struct WatchedNames {
    me: BrokerId,
    configured: BTreeMap<BrokerId, String>,
    /// The address last sent to the shards for each broker.
    known: BTreeMap<BrokerId, SocketAddr>,
}

impl WatchedNames {
    fn new(settings: &ClusterSettings, addresses: &BrokerAddresses) -> Self {
        let me = BrokerId(settings.broker);
        let named = settings.named_brokers().unwrap_or_default().into_iter();
        let mut configured: BTreeMap<_, _> =
            named.map(|named| (BrokerId(named.number), named.address)).collect();
        configured.retain(|id, text| *id != me && is_name(text));
        configured.extend(own_name(settings).map(|name| (me, name)));

        let resolved =
            addresses.brokers.iter().filter_map(|(id, address)| Some((*id, (*address)?)));
        let known = resolved.chain([(me, addresses.advertise)]).collect();
        Self { me, configured, known }
    }

    /// Resolves all names and returns the changed addresses. A broker without an address keeps its last known one.
    ///
    /// `registered` lists the names from the metadata. A broker's registered name is used if its configured name is
    /// missing or does not resolve.
    fn resolve_changed(
        &mut self,
        registered: Vec<(BrokerId, String)>,
        address_of: impl Fn(&str) -> Result<SocketAddr, String>,
    ) -> Vec<(BrokerId, SocketAddr)> {
        let mut found = BTreeMap::new();
        let further = registered
            .iter()
            .filter(|(id, name)| *id != self.me && self.configured.get(id) != Some(name));
        for (id, name) in self.configured.iter().chain(further.map(|(id, name)| (id, name))) {
            if !found.contains_key(id)
                && let Ok(address) = address_of(name)
            {
                found.insert(*id, (name, address));
            }
        }

        let mut changed = Vec::new();
        for (id, (name, address)) in found {
            if self.known.insert(id, address) != Some(address) {
                tracing::info!(broker = id.0, name = name.as_str(), %address, "resolved the name of a broker");
                changed.push((id, address));
            }
        }
        changed
    }
}

/// Starts a thread that resolves the names periodically and calls `tell` with changed addresses. The thread exits when
/// the result is dropped. `registered` returns the names in the metadata. A standalone broker needs no such thread.
pub fn watch(
    settings: &ClusterSettings,
    known: &BrokerAddresses,
    bound: SocketAddr,
    registered: impl Fn() -> Vec<(BrokerId, String)> + Send + 'static,
    tell: impl Fn(Vec<(BrokerId, SocketAddr)>) + Send + 'static,
) -> std::io::Result<Option<PeriodicThread>> {
    if known.brokers.is_empty() {
        return Ok(None);
    }

    let mut names = WatchedNames::new(settings, known);
    let started = Instant::now();
    let ask = move || {
        let changed = names.resolve_changed(registered(), |name| address_of(name, bound));
        if !changed.is_empty() {
            tell(changed);
        }
        if started.elapsed() < STARTING_TIME { STARTING_INTERVAL } else { RESOLVE_INTERVAL }
    };
    PeriodicThread::start("corelog-names", STARTING_INTERVAL, ask).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_finds_its_number_by_its_address() {
        let number = |listen: &str, brokers: &str| {
            let id = "0123456789abcdef0123456789abcdef";
            let text =
                format!("listen = '{listen}'\ncluster = {{ id = '{id}', brokers = [{brokers}] }}");
            let mut config = Config::parse(&text).expect("valid");
            find_own_number(&mut config).map(|()| config.cluster.broker).map_err(|error| error.0)
        };
        // The first address is reserved for documentation, so no host has it.
        let three = "'1@198.51.100.77:7', '2@127.0.0.1:7', '3@127.0.0.1:8'";
        assert_eq!(number("0.0.0.0:7", three), Ok(2));
        assert_eq!(number("0.0.0.0:8", three), Ok(3));
        assert!(number("0.0.0.0:9", three).expect_err("no such port").starts_with("No entry"));
        let two = "'1@127.0.0.1:7', '2@127.0.0.2:7'";
        assert!(number("0.0.0.0:7", two).expect_err("both are local").starts_with("Several"));
        assert_eq!(number("127.0.0.2:7", two), Ok(2));
    }

    #[test]
    fn start_does_not_wait_for_the_names_of_other_brokers() {
        let bound: SocketAddr = "127.0.0.1:9".parse().expect("an address");
        let alone = resolve(&ClusterSettings::default(), bound).expect("alone");
        assert_eq!(alone, BrokerAddresses { brokers: Vec::new(), advertise: bound });

        let mut settings = ClusterSettings { broker: 2, ..ClusterSettings::default() };
        settings.brokers = vec!["1@localhost:7420".into(), "2@127.0.0.1:7421".into()];
        let places = resolve(&settings, bound).expect("known names");
        assert_eq!(places.brokers[0], (BrokerId(1), "127.0.0.1:7420".parse().ok()));
        assert_eq!(Some(places.advertise), places.brokers[1].1);

        settings.brokers[0] = "1@no-such-host.invalid:7420".into();
        let places = resolve(&settings, bound).expect("another one may be down");
        assert_eq!(places.brokers[0], (BrokerId(1), None));
    }

    #[test]
    fn own_name_is_tried_until_it_has_an_address() {
        let mut answers =
            [Err("no address".to_owned()), Err("no server".to_owned()), Ok(7)].into_iter();
        let found =
            retry("cluster.brokers", Duration::ZERO, || answers.next().expect("three attempts"));
        assert_eq!(found, 7);
    }

    #[test]
    fn registered_name_finds_a_broker_that_the_configuration_does_not() {
        let bound: SocketAddr = "127.0.0.1:9".parse().expect("an address");
        let mut settings = ClusterSettings { broker: 1, ..ClusterSettings::default() };
        settings.brokers = vec!["1@127.0.0.1:9".into(), "2@two:2".into(), "3@gone:3".into()];
        let places = BrokerAddresses { brokers: Vec::new(), advertise: bound };
        let table = |name: &str| {
            let names = ["former:1", "two:2", "other:2", "three:3", "four:4"];
            let at = names.iter().position(|known| *known == name).ok_or("no address")?;
            Ok(SocketAddr::from(([10, 0, 0, at as u8], 7)))
        };

        let registered = [(1, "former:1"), (2, "other:2"), (3, "three:3"), (4, "four:4")];
        let registered = registered.map(|(id, name)| (BrokerId(id), name.to_owned())).to_vec();
        let changed = WatchedNames::new(&settings, &places).resolve_changed(registered, table);
        let changed: Vec<_> = changed.iter().map(|(id, at)| format!("{id}@{at}")).collect();
        assert_eq!(changed, ["2@10.0.0.1:7", "3@10.0.0.3:7", "4@10.0.0.4:7"]);
    }

    #[test]
    fn changed_addresses_of_all_brokers_are_reported() {
        let bound: SocketAddr = "127.0.0.1:9".parse().expect("an address");
        let mut settings = ClusterSettings { broker: 1, ..ClusterSettings::default() };
        settings.brokers =
            vec!["1@own:1".into(), "2@127.0.0.1:2".into(), "3@three:3".into(), "4@four:4".into()];
        let places = BrokerAddresses {
            brokers: vec![(BrokerId(3), "10.0.0.3:3".parse().ok()), (BrokerId(4), None)],
            advertise: bound,
        };
        let mut names = WatchedNames::new(&settings, &places);
        let table = |name: &str| match name {
            "three:3" => "10.0.0.33:3".parse().map_err(|_| String::new()),
            _ => Err("no address".to_owned()),
        };
        let three = (BrokerId(3), "10.0.0.33:3".parse().expect("an address"));
        assert_eq!(names.resolve_changed(Vec::new(), table), [three]);
        assert_eq!(names.resolve_changed(Vec::new(), table), []);
        let four = |_: &str| "10.0.0.4:4".parse().map_err(|_| String::new());
        let reported: Vec<_> =
            names.resolve_changed(Vec::new(), four).into_iter().map(|(id, _)| id.0).collect();
        assert_eq!(reported, [1, 3, 4], "literal addresses are not resolved");
        assert_eq!(
            names.resolve_changed(Vec::new(), |_| Err("the server is down".to_owned())),
            [],
            "what is known stays"
        );
    }
}
