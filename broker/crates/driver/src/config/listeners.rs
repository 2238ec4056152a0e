//! The entries in `listeners` and `kafka.listeners`: additional ports, each with the address advertised to its clients.

use std::net::SocketAddr;

use corelog_base::io::connection::ListenerName;
use corelog_controller::listeners::LISTENERS_MAX;
use serde::{Deserialize, Serialize};

use super::addresses::join;
use super::{Advertised, Config, ConfigError, Listen, fail};

/// An additional listener, written as `NAME IP:PORT HOST:PORT`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Listener {
    pub(crate) name: ListenerName,
    /// The address to bind. With one Kafka node per shard, this is the first node's address.
    pub(crate) listen: SocketAddr,
    /// The host and port advertised to clients.
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Listener {
    /// Returns the entry for one broker of a local cluster. `ports` is the number of ports that the preceding brokers
    /// use.
    pub fn shifted(&self, ports: usize) -> Self {
        let shift = |port: u16| port.saturating_add(ports as u16);
        let listen = SocketAddr::new(self.listen.ip(), shift(self.listen.port()));
        Self { listen, port: shift(self.port), ..self.clone() }
    }

    pub(crate) fn advertised(&self) -> String {
        join(&self.host, self.port)
    }

    fn parse(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let [name, listen, advertised] = words[..] else { return None };
        let advertised = Advertised::parse(advertised)?;
        Some(Self {
            name: ListenerName::parse(name)?,
            listen: listen.parse().ok().filter(|listen: &SocketAddr| listen.port() != 0)?,
            host: advertised.host.into(),
            port: advertised.port?,
        })
    }
}

impl TryFrom<String> for Listener {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or(
            "write a name of up to 16 letters or digits, the IP:PORT to listen on, and the \
             host:port for clients, like \"outside 0.0.0.0:29092 localhost:29092\"",
        )
    }
}

impl From<Listener> for String {
    fn from(listener: Listener) -> Self {
        format!("{} {} {}", listener.name.as_str(), listener.listen, listener.advertised())
    }
}

impl Config {
    /// The additional listeners of both protocols, each with the name of its setting.
    pub(crate) fn further_listeners(&self) -> impl Iterator<Item = (&'static str, &Listener)> {
        let native = self.listeners.iter().map(|listener| ("listeners", listener));
        native.chain(self.kafka.listeners.iter().map(|listener| ("kafka.listeners", listener)))
    }

    pub(super) fn check_listeners(&self) -> Result<(), ConfigError> {
        if self.kafka.listen == Listen::Off && !self.kafka.listeners.is_empty() {
            return fail(
                "`kafka.listeners` is set but `kafka.listen` is \"off\": move one of them to \
                 `kafka.listen` and `kafka.advertise`.",
            );
        }

        for (setting, list) in
            [("listeners", &self.listeners), ("kafka.listeners", &self.kafka.listeners)]
        {
            if list.len() > LISTENERS_MAX {
                return fail(format!(
                    "`{setting}` lists {}: the maximum is {LISTENERS_MAX}.",
                    list.len()
                ));
            }
            for (index, Listener { name, .. }) in list.iter().enumerate() {
                if list[..index].iter().any(|earlier| earlier.name == *name) {
                    return fail(format!(
                        "`{setting}` has the name {name:?} twice: give each listener its own."
                    ));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_are_read_from_a_variable_and_shifted_for_a_local_cluster() {
        let text = "Host 0.0.0.0:29092 localhost:39092, vpn [::]:5 [fd00::1]:5";
        let config =
            Config::load("", [("CORELOG_KAFKA_LISTENERS".into(), text.into())]).expect("valid");
        let third: Vec<String> =
            config.kafka.shifted(2).listeners.into_iter().map(String::from).collect();
        assert_eq!(third, ["host 0.0.0.0:29094 localhost:39094", "vpn [::]:7 [fd00::1]:7"]);
    }

    #[test]
    fn invalid_listeners_are_rejected_with_the_fix() {
        for (text, part) in [
            ("listeners = ['a 127.0.0.1:1']", "like \"outside 0.0.0.0:29092"),
            ("listeners = ['a 127.0.0.1:1 0.0.0.0:1']", "like \"outside 0.0.0.0:29092"),
            ("listeners = ['a 127.0.0.1:1 b:1', 'A 127.0.0.1:2 b:2']", "the name \"a\" twice"),
            ("kafka = { listen = 'off', listeners = ['a 127.0.0.1:1 b:1'] }", "is \"off\""),
            ("listeners = ['a 0.0.0.0:1 b:1']", "`listeners` is 0.0.0.0:1, where anybody"),
            (
                "kafka.listeners = ['a 0.0.0.0:1 b:1']",
                "`kafka.listeners` is 0.0.0.0:1, where anybody",
            ),
        ] {
            let error =
                Config::parse(text).and_then(|config| config.check_security()).expect_err(text);
            assert!(error.0.contains(part), "{text}: {error}");
        }
    }
}
