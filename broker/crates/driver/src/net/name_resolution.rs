//! Resolves the host names of the configured brokers.
//!
//! A host that is down may have no DNS entry. An unresolved name therefore does not prevent the start, unless it is the
//! broker's own. Names are resolved once before any executor runs, and then every [`EVERY`], because the address of a
//! container changes with each start. This happens on a separate thread, since a name server may be slow. Literal
//! addresses are not resolved again.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use corelog_protocol::ids::BrokerId;

use crate::config::{ClusterSettings, Config, ConfigError};
use crate::process::periodic_thread::PeriodicThread;

/// Interval of name resolution.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

/// Addresses of the cluster's brokers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerAddresses {
    /// The brokers of `[cluster]`, ordered by number. `None`: the name has no address now. Empty: there is no cluster.
    pub brokers: Vec<(BrokerId, Option<SocketAddr>)>,
    /// The address at which other brokers and clients reach this broker.
    pub advertise: SocketAddr,
}

/// Resolves all configured brokers. `bound` is the address on which this broker listens.
///
/// # Errors
/// If the configuration is invalid, or the name of this broker has no address.
pub fn resolve(
    settings: &ClusterSettings,
    bound: SocketAddr,
) -> Result<BrokerAddresses, ConfigError> {
    let mut brokers = Vec::new();
    let mut own = Ok(bound);
    for named in settings.named_brokers()? {
        let found = address_of(&named.address, bound);
        if named.number == settings.broker {
            own = found.clone().map_err(|why| unknown("cluster.brokers", &named.address, &why));
        } else if let Err(why) = &found {
            let name = named.address.as_str();
            tracing::warn!(name, why, "cannot resolve the name of a broker: will retry");
        }
        brokers.push((BrokerId(named.number), found.ok()));
    }
    let advertise = match settings.advertise.as_str() {
        "" => own?,
        text => address_of(text, bound).map_err(|why| unknown("cluster.advertise", text, &why))?,
    };
    Ok(BrokerAddresses { brokers, advertise })
}

/// Sets `cluster.broker`, if it is 0 in a cluster, to the number of the entry that has this broker's address.
///
/// # Errors
/// If not exactly one entry of `cluster.brokers` leads to `listen` on this host.
pub fn find_own_number(config: &mut Config) -> Result<(), ConfigError> {
    let named = config.cluster.named_brokers()?;
    if config.cluster.broker != 0 || named.is_empty() {
        return Ok(());
    }
    let listen = config.listen;
    let is_own = |address: SocketAddr| {
        // The kernel binds only the addresses of this host.
        let is_local = || UdpSocket::bind((address.ip(), 0)).is_ok();
        let is_served =
            if listen.ip().is_unspecified() { is_local() } else { address.ip() == listen.ip() };
        is_served && address.port() == listen.port()
    };
    let own: Vec<_> = named
        .iter()
        .filter(|broker| address_of(&broker.address, listen).is_ok_and(is_own))
        .collect();
    let found = match own[..] {
        [only] => {
            config.cluster.broker = only.number;
            return Ok(());
        }
        [] => "No entry of `cluster.brokers` leads",
        _ => "Several entries of `cluster.brokers` lead",
    };
    Err(ConfigError(format!(
        "{found} to {listen} on this host: give this broker's address with --listen, or its \
         number with `cluster.broker` or CORELOG_CLUSTER_BROKER."
    )))
}

pub(super) fn unknown(key: &str, text: &str, why: &str) -> ConfigError {
    ConfigError(format!(
        "`{key}` names {text}, whose address cannot be found ({why}): check the name, or write \
         the address itself."
    ))
}

pub(super) fn address_of(text: &str, bound: SocketAddr) -> Result<SocketAddr, String> {
    let found: Vec<SocketAddr> =
        text.to_socket_addrs().map_err(|error| error.to_string())?.collect();
    // A name may have IPv4 and IPv6 addresses. Prefers the family on which this broker listens.
    let alike = found.iter().find(|address| address.is_ipv4() == bound.is_ipv4());
    let first = alike.or(found.first());
    first.copied().ok_or_else(|| "it has no address".to_owned())
}

/// Host names of the brokers, including the one that this broker advertises, each with its last known address.
#[derive(Debug)]
struct WatchedNames(Vec<(BrokerId, String, Option<SocketAddr>)>);

impl WatchedNames {
    fn new(settings: &ClusterSettings, known: &BrokerAddresses) -> Self {
        let named = settings.named_brokers().unwrap_or_default().into_iter();
        let advertised = named.map(|mut named| {
            if named.number == settings.broker && !settings.advertise.is_empty() {
                named.address.clone_from(&settings.advertise);
            }
            named
        });
        let names = advertised.filter(|named| named.address.parse::<SocketAddr>().is_err());
        let with_address = names.map(|named| {
            let id = BrokerId(named.number);
            let entry = known.brokers.iter().find(|(other, _)| *other == id);
            let own = (named.number == settings.broker).then_some(known.advertise);
            (id, named.address, own.or(entry.and_then(|(_, address)| *address)))
        });
        Self(with_address.collect())
    }

    /// Resolves all names and returns the changed addresses. A name without an address keeps its last known one.
    fn resolve_changed(
        &mut self,
        address_of: impl Fn(&str) -> Result<SocketAddr, String>,
    ) -> Vec<(BrokerId, SocketAddr)> {
        let mut changed = Vec::new();
        for (id, name, known) in &mut self.0 {
            if let Ok(address) = address_of(name)
                && *known != Some(address)
            {
                tracing::info!(broker = id.0, name = name.as_str(), %address, "address of a broker changed");
                *known = Some(address);
                changed.push((*id, address));
            }
        }
        changed
    }
}

/// Starts a thread that resolves the names regularly and calls `tell` with changed addresses. It ends when the result
/// is dropped. Returns `None` if there are no names to resolve.
pub fn watch(
    settings: &ClusterSettings,
    known: &BrokerAddresses,
    bound: SocketAddr,
    tell: impl Fn(Vec<(BrokerId, SocketAddr)>) + Send + 'static,
) -> std::io::Result<Option<PeriodicThread>> {
    let mut names = WatchedNames::new(settings, known);
    if names.0.is_empty() {
        return Ok(None);
    }
    let ask = move || {
        let changed = names.resolve_changed(|name| address_of(name, bound));
        if !changed.is_empty() {
            tell(changed);
        }
        RESOLVE_INTERVAL
    };
    PeriodicThread::start("corelog-names", RESOLVE_INTERVAL, ask).map(Some)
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
    fn own_name_must_resolve_but_other_names_need_not() {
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
        settings.broker = 1;
        let error = resolve(&settings, bound).expect_err("no such host");
        assert!(error.0.contains("`cluster.brokers` names no-such-host.invalid:7420"), "{error}");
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
        assert_eq!(names.resolve_changed(table), [three]);
        assert_eq!(names.resolve_changed(table), []);
        let four = |_: &str| "10.0.0.4:4".parse().map_err(|_| String::new());
        let reported: Vec<_> =
            names.resolve_changed(four).into_iter().map(|(id, _)| id.0).collect();
        assert_eq!(reported, [1, 3, 4], "literal addresses are not resolved");
        assert_eq!(
            names.resolve_changed(|_| Err("the server is down".to_owned())),
            [],
            "what is known stays"
        );
    }
}
