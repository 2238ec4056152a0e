//! The addresses that a client can derive from a configuration, without a running broker.

use super::{Advertised, Config, ConfigError, Listen};
use crate::net::kafka_ports::{AUTO_PORT_DISTANCE, default_host};

/// Whether `text` is a `host:port` to which a client could connect. Does not resolve the name.
pub fn is_reachable_address(text: &str) -> bool {
    Advertised::parse(text).is_some_and(|address| address.port.is_some())
}

impl Config {
    /// Returns the bootstrap addresses for Corelog clients and for Kafka clients. Assumes that all brokers have the
    /// same Kafka settings.
    ///
    /// # Errors
    /// If `cluster.brokers` is invalid.
    pub fn bootstrap_addresses(&self) -> Result<(Vec<String>, Vec<String>), ConfigError> {
        let named = self.cluster.named_brokers()?;
        let mut native: Vec<String> = named.into_iter().map(|broker| broker.address).collect();
        if native.is_empty() {
            native.push(match self.cluster.advertise.as_str() {
                "" => join(&default_host(self, self.listen.ip()), self.listen.port()),
                advertised => advertised.to_owned(),
            });
        }
        let advertised = Advertised::parse(&self.kafka.advertise);
        let kafka_address = |native: &String| {
            let native = Advertised::parse(native)?;
            let bound_port = match self.kafka.listen {
                Listen::Off => return None,
                Listen::Auto => native.port?.checked_add(AUTO_PORT_DISTANCE)?,
                Listen::At(address) => address.port(),
            };
            let Advertised { host, port } =
                advertised.unwrap_or(Advertised { port: None, ..native });
            Some(join(host, port.unwrap_or(bound_port)))
        };
        let mut kafka: Vec<String> = native.iter().filter_map(kafka_address).collect();
        kafka.dedup();
        Ok((native, kafka))
    }
}

pub(super) fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_addresses_follow_the_brokers_and_the_kafka_settings() {
        let two = "cluster = { id = '0123456789abcdef0123456789abcdef', brokers = ['1@a:7420', '2@[::1]:7421'] }";
        for (text, native, kafka) in [
            (String::new(), "127.0.0.1:7420", "127.0.0.1:9092"),
            (two.to_owned(), "a:7420 [::1]:7421", "a:9092 [::1]:9093"),
            (format!("{two}\nkafka.listen = '0.0.0.0:5'"), "a:7420 [::1]:7421", "a:5 [::1]:5"),
            (format!("{two}\nkafka.advertise = 'outside:6'"), "a:7420 [::1]:7421", "outside:6"),
            ("cluster.advertise = 'a:1'\nkafka.listen = 'off'".to_owned(), "a:1", ""),
        ] {
            let found = Config::parse(&text)
                .and_then(|config| config.bootstrap_addresses())
                .expect("valid");
            assert_eq!((found.0.join(" "), found.1.join(" ")), (native.into(), kafka.into()));
        }
    }
}
