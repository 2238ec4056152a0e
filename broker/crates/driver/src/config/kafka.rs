//! The `[kafka]` settings: the port for Kafka clients, and how those clients see the cluster.

use std::net::{IpAddr, Ipv6Addr};

use corelog_controller::nodes::{HOST_BYTES_MAX, NODE_IDS_PER_BROKER, NodeLayout};
use serde::{Deserialize, Serialize};

use super::{ClusterSettings, ConfigError, Listen, Listener, fail};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KafkaSettings {
    /// Address of the first node. With port 0, the kernel chooses a free port.
    pub listen: Listen,
    /// The `host` or `host:port` at which clients reach the first node. If empty, it is derived from the other
    /// settings.
    pub advertise: String,
    /// Additional listeners, each with the address advertised to its clients.
    pub listeners: Vec<Listener>,
    #[serde(with = "LayoutName")]
    pub nodes: NodeLayout,
    /// Create a missing topic when a Metadata request names it, if the request allows creation.
    pub auto_create_topics: bool,
    /// Number of partitions for a topic that is created without a partition count.
    pub default_partitions: u32,
    /// Decompress each compressed batch and validate its records.
    pub check_compressed: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "NodeLayout", rename_all = "lowercase")]
enum LayoutName {
    Brokers,
    Shards,
}

impl Default for KafkaSettings {
    fn default() -> Self {
        Self {
            listen: Listen::Auto,
            advertise: String::new(),
            listeners: Vec::new(),
            nodes: NodeLayout::Brokers,
            auto_create_topics: true,
            default_partitions: 1,
            check_compressed: true,
        }
    }
}

/// An unresolved host and an optional port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Advertised<'a> {
    /// The host. An IPv6 address is stored without brackets.
    pub host: &'a str,
    pub port: Option<u16>,
}

impl<'a> Advertised<'a> {
    /// Parses `host`, `host:port`, `[IPv6]` or `[IPv6]:port`. Rejects addresses that no client could connect to.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !text.ends_with(']') => {
                (host, Some(port.parse().ok().filter(|port| *port > 0)?))
            }
            _ => (text, None),
        };
        let is_name = |name: &str| {
            (1..=HOST_BYTES_MAX).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        };
        let host = match host.strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']').filter(|ip| ip.parse::<Ipv6Addr>().is_ok())?,
            None => Some(host).filter(|name| is_name(name))?,
        };
        let is_wildcard = host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
        (!is_wildcard).then_some(Self { host, port })
    }
}

impl KafkaSettings {
    /// Returns the settings for one broker of a local cluster. `ports` is the number of ports that the preceding
    /// brokers use.
    pub fn shifted(&self, ports: usize) -> Self {
        let port = Advertised::parse(&self.advertise).and_then(|advertised| advertised.port);
        let advertise = match (self.advertise.rsplit_once(':'), port) {
            (Some((host, _)), Some(port)) => format!("{host}:{}", usize::from(port) + ports),
            _ => self.advertise.clone(),
        };
        let listeners = self.listeners.iter().map(|listener| listener.shifted(ports)).collect();
        Self { listen: self.listen.shifted(ports), advertise, listeners, ..self.clone() }
    }

    pub(super) fn check(&self, cluster: &ClusterSettings) -> Result<(), ConfigError> {
        if !self.advertise.is_empty() && Advertised::parse(&self.advertise).is_none() {
            return fail(format!(
                "`kafka.advertise` is \"{}\": write host or host:port, as Kafka clients reach this broker.",
                self.advertise
            ));
        }
        if self.nodes == NodeLayout::Brokers || self.listen == Listen::Off {
            return Ok(());
        }
        if self.listen == Listen::Auto {
            return fail(
                "`kafka.nodes` is \"shards\", which takes a port for each shard: name the first one in `kafka.listen`, \
                 for example \"127.0.0.1:19092\".",
            );
        }
        // Check for node id collisions. Another broker may still present itself as a single node whose id is its broker
        // number, and that number could equal the node id of one of this broker's shards.
        let own = cluster.broker_id().0;
        match cluster
            .named_brokers()?
            .iter()
            .find(|other| other.number / NODE_IDS_PER_BROKER == own)
        {
            None => Ok(()),
            Some(other) => fail(format!(
                "The node id of broker {} may collide with that of a shard of broker {own}: set \
                 `kafka.nodes` to \"brokers\".",
                other.number
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn advertised_address_is_a_host_with_an_optional_port() {
        let parse = |text| Advertised::parse(text).map(|parsed| (parsed.host, parsed.port));
        assert_eq!(parse("kafka-1.example"), Some(("kafka-1.example", None)));
        assert_eq!(parse("10.0.0.1:29092"), Some(("10.0.0.1", Some(29092))));
        assert_eq!(parse("[::1]"), Some(("::1", None)));
        assert_eq!(parse("[::1]:7"), Some(("::1", Some(7))));
        for text in ["", ":1", "a:", "a:0", "a:70000", "::1", "[a]", "0.0.0.0:1", "PLAINTEXT://a:1"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn brokers_of_a_local_cluster_get_their_own_ports() {
        let config = Config::parse("[kafka]\nlisten = '0.0.0.0:9092'\nadvertise = 'a:19092'");
        let third = config.expect("valid").kafka.shifted(4);
        assert_eq!(
            (String::from(third.listen), third.advertise),
            ("0.0.0.0:9096".into(), "a:19096".into())
        );
    }

    #[test]
    fn invalid_kafka_settings_are_rejected_with_the_fix() {
        let colliding = "nodes = 'shards'\nlisten = '127.0.0.1:1'\n[cluster]\nid = '0123456789abcdef0123456789abcdef'\n\
                         broker = 1\nbrokers = ['1@a:1', '1001@b:1']";
        for (text, part) in [
            ("listen = '9092'", "`kafka.listen` has an invalid value: choose auto, off or IP:PORT"),
            ("advertise = '0.0.0.0:9092'", "write host or host:port"),
            ("nodes = 'cores'", "`kafka.nodes` has an invalid value"),
            ("nodes = 'shards'", "name the first one in `kafka.listen`"),
            ("default_partitions = 0", "`kafka.default_partitions` is 0: choose"),
            (colliding, "The node id of broker 1001 may collide"),
        ] {
            let error = Config::parse(&format!("[kafka]\n{text}")).expect_err(text);
            assert!(error.0.contains(part), "{text}: {error}");
        }
    }
}
