//! Settings of the admin port: probes, metrics and the web console.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdminSettings {
    pub listen: AdminListen,
    /// Host names under which a browser may open the console, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// Serves the web console, which shows records.
    pub console: bool,
    /// Maximum number of topics with metrics of their own. The same limit applies to groups and to queues.
    pub series_max: u32,
}

impl Default for AdminSettings {
    fn default() -> Self {
        Self { listen: AdminListen::Auto, hosts: Vec::new(), console: true, series_max: 100 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum AdminListen {
    Off,
    /// Loopback, 2000 above the port for clients. Any free port if that one is taken.
    Auto,
    At(SocketAddr),
}

impl AdminListen {
    /// The setting for the broker with this index in a local cluster.
    pub fn shifted(self, index: usize) -> Self {
        match self {
            Self::At(first) if first.port() != 0 => {
                Self::At(SocketAddr::new(first.ip(), first.port().saturating_add(index as u16)))
            }
            other => other,
        }
    }
}

impl TryFrom<String> for AdminListen {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_str() {
            "off" => Ok(Self::Off),
            "auto" => Ok(Self::Auto),
            address => address.parse().map(Self::At).map_err(|_| "choose auto, off or IP:PORT"),
        }
    }
}

impl From<AdminListen> for String {
    fn from(listen: AdminListen) -> Self {
        match listen {
            AdminListen::Off => "off".into(),
            AdminListen::Auto => "auto".into(),
            AdminListen::At(address) => address.to_string(),
        }
    }
}
