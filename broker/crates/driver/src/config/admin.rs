//! Settings for the admin port, which serves probes, metrics and the web console.

use serde::{Deserialize, Serialize};

use super::Listen;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdminSettings {
    /// `Auto` listens on loopback, at the client port plus 2000.
    pub listen: Listen,
    /// Host names that a browser may use to open the console, in addition to `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// Serves the web console, which shows records.
    pub console: bool,
    /// The cluster name shown in the console. If empty, the start of the cluster id is shown.
    pub cluster_name: String,
    /// Disables all actions in the console, regardless of the user's permissions.
    pub read_only: bool,
    /// Maximum number of topics that get their own metrics. The same limit applies to groups and to queues.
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
