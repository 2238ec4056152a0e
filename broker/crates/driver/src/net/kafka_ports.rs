//! Binds the ports for Kafka clients, and works out what the broker advertises to them.
//!
//! With one node per broker, the shards outside the pools share a port, and the kernel distributes the connections
//! among those shards. With one node per shard, every shard has its own port, one higher than the previous shard's.
//!
//! If another program is using the automatic port, the broker picks a different port. That fallback ends once the
//! broker has served on the automatic port, because clients rely on the port from then on. A file in the data directory
//! records the port.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use corelog_base::limits::PORT_DEFAULT;
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_data_directory::StartError;
use corelog_data_directory::directories::CLAIM_FILE;
use corelog_data_directory::fatal::FatalReason;
use corelog_data_directory::identity::FILE_MODE;
use socket2::Socket;

use super::port;
use crate::config::{Advertised, Config, ConfigError, Listen};

/// The distance from the broker's own port to the automatic port. With the defaults, the result is Kafka's usual port.
pub const AUTO_PORT_DISTANCE: u16 = 9092 - PORT_DEFAULT;

/// How many times to try finding consecutive free ports when the kernel chooses the first.
const RANGE_ATTEMPTS: usize = 32;

/// The bound ports of a broker. They do not listen yet.
#[derive(Debug)]
pub struct KafkaPorts {
    /// One socket for each shard that listens.
    sockets: Vec<Socket>,
    /// One address for each Kafka node.
    addresses: Vec<SocketAddr>,
    endpoint: KafkaEndpoint,
    /// The file to write once the ports are listening. It is set only the first time that the broker binds its
    /// automatic port.
    new_claim: Option<PathBuf>,
}

type Bound = (Vec<Socket>, Vec<SocketAddr>);

impl KafkaPorts {
    /// Returns `None` if the listener is disabled. `directory` is the broker's first data directory.
    ///
    /// # Errors
    /// If a required port is taken, or if no id or port is left for a node. A port is required if the operator
    /// configured it or the broker has used it before.
    pub fn bind(
        config: &Config,
        shards: usize,
        directory: &Path,
    ) -> Result<Option<Self>, StartError> {
        let layout = config.kafka.nodes;
        let (claim, near) = (directory.join(CLAIM_FILE), near_address(config.listen));
        let is_claimed =
            fs::read_to_string(&claim).is_ok_and(|text| text == near.port().to_string());
        let ordinary = config.ordinary_shards(shards);
        let (sockets, addresses) = match (config.kafka.listen, layout) {
            (Listen::Off, _) => return Ok(None),
            // The automatic port always means one shared port, because validation rejects the automatic port when there
            // is one node per shard.
            (Listen::Auto, _) if is_claimed => bind_shared(near, ordinary)?,
            (Listen::Auto, _) => bind_near(near, ordinary)?,
            (Listen::At(address), NodeLayout::Brokers) => bind_shared(address, ordinary)?,
            (Listen::At(first), NodeLayout::Shards) => bind_range(first, shards)?,
        };
        let first = addresses[0];
        let advertised = Advertised::parse(&config.kafka.advertise);
        let host =
            advertised.map_or_else(|| default_host(config, first.ip()), |named| named.host.into());
        let port = advertised.and_then(|named| named.port).unwrap_or(first.port());
        let endpoint = KafkaEndpoint { host: host.into(), port, layout };
        endpoint.check(config.cluster.broker_id(), shards as u16).map_err(ConfigError)?;
        let is_automatic = config.kafka.listen == Listen::Auto && first.port() == near.port();
        let new_claim = (is_automatic && !is_claimed).then_some(claim);
        Ok(Some(Self { sockets, addresses, endpoint, new_claim }))
    }

    /// The bound address of each node.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    pub fn endpoint(&self) -> &KafkaEndpoint {
        &self.endpoint
    }

    /// Starts listening. Returns one listener per shard.
    ///
    /// # Errors
    /// If another broker has taken a port meanwhile, see [`port::check`].
    pub fn listen(self) -> Result<Vec<TcpListener>, StartError> {
        let Self { sockets, addresses, endpoint, new_claim } = self;
        for &address in &addresses {
            port::check(address).map_err(|error| failed(address, &error))?;
        }
        let first = addresses[0];
        let listeners: io::Result<_> = sockets.into_iter().map(port::listen).collect();
        let listeners = listeners.map_err(|error| failed(first, &error))?;
        if let Some(path) = new_claim
            && let Err(error) = write_claim(&path, first.port())
        {
            tracing::warn!(path = %path.display(), %error, "cannot record the port for Kafka clients");
        }
        tracing::info!(
            address = %first,
            ports = addresses.len(),
            advertised_host = &*endpoint.host,
            advertised_port = endpoint.port,
            "listening for Kafka clients"
        );
        Ok(listeners)
    }
}

/// The automatic address for a broker that listens on `own`. Its port is 0 if the kernel has to choose.
fn near_address(own: SocketAddr) -> SocketAddr {
    let port = own.port().checked_add(AUTO_PORT_DISTANCE).filter(|_| own.port() != 0);
    SocketAddr::new(own.ip(), port.unwrap_or(0))
}

/// Binds the automatic address, or else any free port.
fn bind_near(near: SocketAddr, shards: usize) -> Result<Bound, StartError> {
    bind_shared(near, shards).or_else(|_| {
        tracing::warn!(
            port = near.port(),
            "the port for Kafka clients is taken: using a free one; set `kafka.listen`"
        );
        bind_shared(SocketAddr::new(near.ip(), 0), shards)
    })
}

/// Records the automatic port in a file. The file is not fsynced, because a power loss also frees the port.
fn write_claim(path: &Path, port: u16) -> io::Result<()> {
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(path)?;
    write!(file, "{port}")
}

fn bind_shared(address: SocketAddr, shards: usize) -> Result<Bound, StartError> {
    let (sockets, bound) =
        port::bind_with_retry(address, shards).map_err(|error| failed(address, &error))?;
    Ok((sockets, vec![bound]))
}

/// Binds consecutive ports, one per shard.
fn bind_range(first: SocketAddr, shards: usize) -> Result<Bound, StartError> {
    let is_named = first.port() != 0;
    let attempt = || {
        let (mut sockets, mut addresses) = (Vec::new(), Vec::new());
        let mut next = Some(first);
        for _ in 0..shards {
            let address = next.ok_or_else(|| {
                ConfigError(format!(
                    "There is no room for {shards} ports starting at {first}: lower `kafka.listen`."
                ))
            })?;
            let bound =
                if is_named { port::bind_with_retry(address, 1) } else { port::bind(address, 1) };
            let (socket, bound) = bound.map_err(|error| failed(address, &error))?;
            sockets.extend(socket);
            addresses.push(bound);
            next = bound.port().checked_add(1).map(|port| SocketAddr::new(first.ip(), port));
        }
        Ok((sockets, addresses))
    };
    let retries = if is_named { 0 } else { RANGE_ATTEMPTS };
    (0..retries).find_map(|_| attempt().ok()).map_or_else(attempt, Ok)
}

fn failed(address: SocketAddr, error: &io::Error) -> StartError {
    let sentence = format!(
        "Cannot listen for Kafka clients on {address} ({error}): set `kafka.listen` to a free \
         port of this host, or to \"off\"."
    );
    StartError::Host { reason: FatalReason::Listen, sentence }
}

/// The host to advertise to Kafka clients if the operator has not configured one. `bound` is the address of the Kafka
/// port.
pub fn default_host(config: &Config, bound: IpAddr) -> String {
    let cluster = &config.cluster;
    let named = cluster.named_brokers().unwrap_or_default();
    let own_entry = named.iter().find(|broker| broker.number == cluster.broker);
    let native = Advertised::parse(&cluster.advertise)
        .or_else(|| Advertised::parse(&own_entry?.address))
        // The native port's host name works for the Kafka port only if both ports listen on the same interface.
        .filter(|_| bound.is_unspecified() || bound == config.listen.ip());
    match native {
        Some(native) => native.host.into(),
        None if bound.is_unspecified() => std::fs::read_to_string("/proc/sys/kernel/hostname")
            .map_or_else(|_| "localhost".into(), |name| name.trim().into()),
        None => bound.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(settings: &str, shards: usize) -> Result<Option<KafkaPorts>, StartError> {
        KafkaPorts::bind(
            &Config::parse(settings).expect("valid"),
            shards,
            Path::new("/no/such/directory"),
        )
    }

    #[test]
    fn automatic_port_that_the_broker_has_served_on_is_never_replaced_by_another() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut ports = port::ReservedPorts::default();
        let free = ports.reserve(([127, 0, 0, 1], 0).into()).expect("a port");
        let settings = format!("listen = '127.0.0.1:{}'", free.port() - AUTO_PORT_DISTANCE);
        let config = Config::parse(&settings).expect("valid");
        let start = || KafkaPorts::bind(&config, 1, directory.path());
        let of_killed_broker = start().expect("free").expect("on").listen().expect("it listens");
        let error = start().expect_err("taken");
        assert!(error.to_string().contains(&format!("Kafka clients on {free}")), "{error}");
        drop(of_killed_broker);
        assert_eq!(start().expect("free").expect("on").addresses(), [free]);
    }

    #[test]
    fn taken_port_is_an_error_only_if_the_operator_has_named_it() {
        let mut ports = port::ReservedPorts::default();
        let address = ports.reserve(([127, 0, 0, 1], 0).into()).expect("a port");
        let taken = TcpListener::bind(address).expect("only reserved");
        let error = bind(&format!("kafka.listen = '{address}'"), 1).expect_err("taken");
        assert!(error.to_string().contains(&format!("Kafka clients on {address}")), "{error}");

        let near = format!("listen = '127.0.0.1:{}'", address.port() - AUTO_PORT_DISTANCE);
        let other = bind(&near, 2).expect("any free port").expect("on");
        assert_ne!(other.addresses(), [address]);
        assert_eq!(other.endpoint().port, other.addresses()[0].port());
        drop(taken);
        assert_eq!(bind(&near, 2).expect("free").expect("on").addresses(), [address]);
        assert!(bind("kafka.listen = 'off'", 1).expect("nothing to bind").is_none());
    }

    #[test]
    fn shards_get_ports_in_a_row_and_advertise_another_range() {
        let settings =
            "kafka = { listen = '127.0.0.1:0', nodes = 'shards', advertise = 'no.such.host:500' }";
        let ports = bind(settings, 3).expect("free ports").expect("on");
        let first = ports.addresses()[0].port();
        assert_eq!((&*ports.endpoint().host, ports.endpoint().port), ("no.such.host", 500));
        let listeners = ports.listen().expect("they listen");
        let port = |listener: &TcpListener| listener.local_addr().expect("bound").port();
        assert_eq!(listeners.iter().map(port).collect::<Vec<_>>(), [first, first + 1, first + 2]);
    }

    #[test]
    fn default_host_is_the_name_of_the_native_port_if_that_leads_here() {
        let member = "[cluster]\nid = '0123456789abcdef0123456789abcdef'\nbroker = 2\nbrokers = ['1@a:1', '2@b:1']";
        let host = |settings: &str, bound: &str| {
            default_host(
                &Config::parse(settings).expect("valid"),
                bound.parse().expect("an address"),
            )
        };
        assert_eq!(host("", "127.0.0.1"), "127.0.0.1");
        assert_eq!(host(member, "0.0.0.0"), "b");
        assert_eq!(host(&format!("{member}\nadvertise = '[::1]:5'"), "127.0.0.1"), "::1");
        assert_eq!(host(member, "10.0.0.7"), "10.0.0.7");
        assert!(!["", "0.0.0.0"].contains(&host("", "0.0.0.0").as_str()), "the name of this host");
    }
}
