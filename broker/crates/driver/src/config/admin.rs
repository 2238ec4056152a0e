//! Settings of the admin port: probes, metrics and the web console.

use serde::{Deserialize, Serialize};

use super::Listen;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdminSettings {
    /// `Auto` is on loopback, 2000 above the port for clients.
    pub listen: Listen,
    /// Host names under which a browser may open the console, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// Serves the web console, which shows records.
    pub console: bool,
    /// The name of the cluster in the console. Empty: the start of the cluster's id.
    pub cluster_name: String,
    /// The console offers no actions, whatever rights its user has.
    pub read_only: bool,
    /// Maximum number of topics with metrics of their own. The same limit applies to groups and to queues.
    pub series_max: u32,
}

impl Default for AdminSettings {
    fn default() -> Self {
        Self {
            listen: Listen::Auto,
            hosts: Vec::new(),
            console: true,
            cluster_name: String::new(),
            read_only: false,
            series_max: 100,
        }
    }
}
