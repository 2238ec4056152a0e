//! The `[cluster]` settings: the cluster's members, and this broker's role in it.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use corelog_base::io::time::Nanos;
use corelog_base::limits::{
    BROKERS_MAX, DETECT_MS_DEFAULT, REPLACE_AFTER_MS_DEFAULT, REPLICAS_DEFAULT, REPLICAS_MAX,
};
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::RACK_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::{ConfigError, fail};

/// Valid values of `replace_after_ms`: a second to 30 days.
const REPLACE_AFTER_MS: RangeInclusive<u64> = 1_000..=30 * 86_400_000;

/// Settings of a broker that is part of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSettings {
    /// The id of the cluster that the data must belong to, written as 32 hexadecimal digits. If empty, the id is read
    /// from the data directories, or chosen at random on first startup.
    pub id: String,
    /// This broker's number. If 0, the number is taken from the entry in `brokers` that matches this broker's address.
    /// If `brokers` is also empty, the broker runs standalone.
    pub broker: u32,
    /// The brokers that form the initial cluster, including this one, as `number@host:port`. A joining broker lists
    /// itself and some existing members.
    pub brokers: Vec<String>,
    /// Never start a new cluster, even if no listed broker has data. Only relevant on this broker's first startup.
    pub join: bool,
    /// The file that records that the cluster exists. [`super::Config::place_marker`] gives it a default; if it is still
    /// empty then, there is none.
    pub marker: PathBuf,
    /// The `host:port` at which clients and other brokers reach this broker. If empty, the broker uses its entry in
    /// `brokers`. A standalone broker uses `listen` instead.
    pub advertise: String,
    /// Rack or availability zone. A lane's replicas are placed on different racks. Empty means no rack.
    pub rack: String,
    /// Default replication factor of a lane. Must be odd.
    pub replicas: u32,
    /// Time without contact after which a broker counts as failed and loses its leaderships.
    pub detect_ms: u64,
    /// Move leaderships automatically to balance the load.
    pub balance_leaders: bool,
    /// How long a broker may be absent, or a disk dead, before its replicas are rebuilt elsewhere. 0 disables
    /// self-healing.
    pub replace_after_ms: u64,
}

/// An entry of `brokers`: number, and `host:port`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedBroker {
    pub number: u32,
    pub address: String,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            id: String::new(),
            broker: 0,
            brokers: Vec::new(),
            join: false,
            marker: PathBuf::new(),
            advertise: String::new(),
            rack: String::new(),
            replicas: u32::from(REPLICAS_DEFAULT),
            detect_ms: DETECT_MS_DEFAULT,
            balance_leaders: true,
            replace_after_ms: REPLACE_AFTER_MS_DEFAULT,
        }
    }
}

impl ClusterSettings {
    /// This broker's id. A standalone broker is broker 1.
    pub fn broker_id(&self) -> BrokerId {
        BrokerId(self.broker.max(1))
    }

    /// Returns `None` if self-healing is disabled.
    pub fn replace_after(&self) -> Option<Nanos> {
        (self.replace_after_ms > 0).then(|| Nanos::from_millis(self.replace_after_ms))
    }

    /// Returns `id` as a number, if it is set.
    ///
    /// # Errors
    /// If it is not 32 hexadecimal digits.
    pub fn cluster_id(&self) -> Result<Option<u128>, ConfigError> {
        if self.id.is_empty() {
            return Ok(None);
        }
        match u128::from_str_radix(&self.id, 16) {
            Ok(id) if self.id.len() == 32 && !self.id.starts_with('+') => Ok(Some(id)),
            _ => fail(format!(
                "`cluster.id` is \"{}\": write the 32 hexadecimal digits that the broker logs at start.",
                self.id
            )),
        }
    }

    /// Parses `brokers`. The result is ordered by number.
    ///
    /// # Errors
    /// If an entry is not `number@host:port`, or a number or address occurs twice.
    pub fn named_brokers(&self) -> Result<Vec<NamedBroker>, ConfigError> {
        let mut named: Vec<NamedBroker> = Vec::new();
        for text in &self.brokers {
            let Some(broker) = read_broker(text) else {
                return fail(format!(
                    "`cluster.brokers` has \"{text}\": write each as number@host:port, for example \
                     \"1@10.0.0.1:7420\"."
                ));
            };
            for other in &named {
                if other.number == broker.number {
                    return fail(format!(
                        "`cluster.brokers` has the number {} twice: give each broker its own.",
                        broker.number
                    ));
                }
                if other.address == broker.address {
                    return fail(format!(
                        "`cluster.brokers` has {} twice: give each broker its own address.",
                        broker.address
                    ));
                }
            }
            named.push(broker);
        }
        named.sort_by_key(|broker| broker.number);
        Ok(named)
    }

    /// The `host:port` at which the other brokers reach this one, as written in the configuration. Returns `None` for a
    /// standalone broker.
    pub(crate) fn own_address(&self) -> Result<Option<String>, ConfigError> {
        let own = self.named_brokers()?.into_iter().find(|named| named.number == self.broker);
        Ok(own.map(
            |own| if self.advertise.is_empty() { own.address } else { self.advertise.clone() },
        ))
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        self.cluster_id()?;
        let named = self.named_brokers()?;
        if named.len() > BROKERS_MAX {
            return fail(format!(
                "`cluster.brokers` lists {}: the maximum is {BROKERS_MAX}.",
                named.len()
            ));
        }
        match self.broker {
            0 if named.is_empty() => {}
            number if named.is_empty() => {
                return fail(format!(
                    "`cluster.broker` is {number} but `cluster.brokers` is empty: list the brokers \
                     of the cluster, this one among them."
                ));
            }
            number if number != 0 && named.iter().all(|broker| broker.number != number) => {
                return fail(format!(
                    "`cluster.broker` is {number}, which `cluster.brokers` does not list: add \
                     \"{number}@host:port\"."
                ));
            }
            _ if self.id.is_empty() => {
                return fail(
                    "`cluster.id` is empty but `cluster.brokers` is set: give all brokers of the \
                     cluster the same 32 hexadecimal digits, for example from `openssl rand -hex 16`.",
                );
            }
            _ if self.join && named.len() == 1 => {
                let number = named[0].number;
                return fail(format!(
                    "`cluster.join` is set but `cluster.brokers` lists broker {number} only: also list some \
                     of the existing brokers."
                ));
            }
            _ => {}
        }
        if self.join && named.is_empty() {
            return fail(
                "`cluster.join` is set but `cluster.broker` is 0: give this broker a number that \
                 has never been used, and list it and some existing brokers in `cluster.brokers`.",
            );
        }
        if !self.advertise.is_empty() && !is_host_and_port(&self.advertise) {
            return fail(format!(
                "`cluster.advertise` is \"{}\": write host:port, as others reach this broker.",
                self.advertise
            ));
        }
        if self.rack.len() > RACK_BYTES_MAX {
            return fail(format!("`cluster.rack` is longer than {RACK_BYTES_MAX} bytes."));
        }
        let most = u32::from(REPLICAS_MAX);
        if !(1..=most).contains(&self.replicas) || self.replicas.is_multiple_of(2) {
            return fail(format!(
                "`cluster.replicas` is {}: choose an odd number from 1 to {most}.",
                self.replicas
            ));
        }
        if !(100..=60_000).contains(&self.detect_ms) {
            return fail(format!(
                "`cluster.detect_ms` is {}: choose a value from 100 to 60000.",
                self.detect_ms
            ));
        }
        if self.replace_after_ms != 0 && !REPLACE_AFTER_MS.contains(&self.replace_after_ms) {
            return fail(format!(
                "`cluster.replace_after_ms` is {}: choose a value from {} to {}, or 0 to turn healing off.",
                self.replace_after_ms,
                REPLACE_AFTER_MS.start(),
                REPLACE_AFTER_MS.end()
            ));
        }
        Ok(())
    }
}

fn read_broker(text: &str) -> Option<NamedBroker> {
    let (number, address) = text.split_once('@')?;
    let number = number.parse().ok().filter(|number| *number > 0)?;
    is_host_and_port(address).then(|| NamedBroker { number, address: address.to_owned() })
}

/// Whether `text` has the form `host:port`. Does not resolve the name.
fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_bare = !host.contains(':') || host.starts_with('[') && host.ends_with(']');
    let is_host = !host.is_empty() && is_bare && !host.contains(char::is_whitespace);
    is_host && port.parse::<u16>().is_ok_and(|port| port > 0)
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    const ID: &str = "id = \"0123456789abcdef0123456789abcdef\"";

    #[test]
    fn brokers_are_returned_in_order_of_their_numbers() {
        let text = format!(
            "[cluster]\n{ID}\nbroker = 2\n\
             brokers = [\"3@c:7\", \"1@10.0.0.1:7420\", \"2@[::1]:7420\"]"
        );
        let config = Config::parse(&text).expect("good");
        let named = config.cluster.named_brokers().expect("good");
        let read: Vec<_> =
            named.iter().map(|broker| (broker.number, broker.address.as_str())).collect();
        assert_eq!(read, [(1, "10.0.0.1:7420"), (2, "[::1]:7420"), (3, "c:7")]);
    }

    #[test]
    fn joining_broker_lists_itself_and_some_members() {
        let text = format!(
            "[cluster]\n{ID}\nbroker = 9\njoin = true\nbrokers = [\"9@d:7420\", \"2@b:7420\"]"
        );
        assert!(Config::parse(&text).expect("good").cluster.join);
    }

    #[test]
    fn invalid_cluster_settings_are_rejected_with_the_fix() {
        let two = "brokers = [\"1@a:1\", \"2@b:1\"]";
        for (text, part) in [
            ("id = \"12\"".to_owned(), "`cluster.id` is \"12\": write the 32"),
            (two.to_owned(), "`cluster.id` is empty"),
            (format!("{ID}\nbroker = 1"), "`cluster.brokers` is empty: list"),
            (format!("{ID}\nbroker = 3\n{two}"), "add \"3@host:port\""),
            (format!("broker = 1\n{two}"), "`cluster.id` is empty"),
            (format!("{ID}\nbroker = 1\nbrokers = [\"a:1\"]"), "as number@host:port"),
            (format!("{ID}\nbroker = 1\nbrokers = [\"0@a:1\"]"), "as number@host:port"),
            (format!("{ID}\nbroker = 1\nbrokers = [\"1@a\"]"), "as number@host:port"),
            (format!("{ID}\nbroker = 1\nbrokers = [\"1@a:0\"]"), "as number@host:port"),
            (format!("{ID}\nbroker = 1\nbrokers = [\"1@::1:7\"]"), "as number@host:port"),
            (format!("{ID}\nbroker = 1\nbrokers = [\"1@a:1\", \"1@b:1\"]"), "the number 1 twice"),
            (format!("{ID}\nbroker = 1\nbrokers = [\"1@a:1\", \"2@a:1\"]"), "a:1 twice"),
            (format!("{ID}\njoin = true"), "`cluster.join` is set but `cluster.broker` is 0"),
            (format!("{ID}\njoin = true\nbroker = 4\nbrokers = [\"4@a:1\"]"), "broker 4 only"),
            ("advertise = \"a\"".to_owned(), "`cluster.advertise` is \"a\": write host:port"),
            ("replicas = 2".to_owned(), "choose an odd number from 1 to 7"),
            ("replicas = 0".to_owned(), "choose an odd number"),
            ("detect_ms = 5".to_owned(), "`cluster.detect_ms` is 5: choose"),
        ] {
            let error = Config::parse(&format!("[cluster]\n{text}")).expect_err(&text);
            assert!(error.0.contains(part), "{text}: {error}");
        }
    }
}
