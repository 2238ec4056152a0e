//! A listen address that can also be disabled or chosen automatically.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Listen {
    Off,
    /// Listens at a fixed offset above the broker's own port, so that brokers on the same host get different ports. If
    /// the resulting port is taken, any free port is used.
    Auto,
    At(SocketAddr),
}

impl Listen {
    /// Returns the setting for one broker of a local cluster. `ports` is the number of ports that the preceding brokers
    /// use.
    pub fn shifted(self, ports: usize) -> Self {
        match self {
            Self::At(first) if first.port() != 0 => {
                Self::At(SocketAddr::new(first.ip(), first.port().saturating_add(ports as u16)))
            }
            other => other,
        }
    }
}

impl TryFrom<String> for Listen {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_str() {
            "off" => Ok(Self::Off),
            "auto" => Ok(Self::Auto),
            address => address.parse().map(Self::At).map_err(|_| "choose auto, off or IP:PORT"),
        }
    }
}

impl From<Listen> for String {
    fn from(listen: Listen) -> Self {
        match listen {
            Listen::Off => "off".into(),
            Listen::Auto => "auto".into(),
            Listen::At(address) => address.to_string(),
        }
    }
}
