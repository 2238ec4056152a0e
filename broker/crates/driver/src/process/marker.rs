//! The cluster marker: a file outside the data directories, which records that this broker's cluster exists.
//!
//! Empty data directories look the same at the first startup and after their loss, or under a wrong path. Without the
//! marker, brokers that have all lost their disks would form a healthy, empty cluster in place of the old one. With it,
//! a broker only ever joins that cluster. The file holds the cluster id, so a new `cluster.id` permits a new cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use corelog_protocol::ids::ClusterId;

use super::monitor::Monitor;
use super::periodic_thread::PeriodicThread;
use super::start::has_identity;
use super::start_error::StartError;
use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Config {
    /// Puts the marker beside the configuration `file`, unless `cluster.marker` names another place. A standalone
    /// broker without an id or a key gets no marker, because its data directory is often a scratch folder.
    pub fn place_marker(&mut self, file: &Path) {
        let has_lasting_identity = self.has_key() || !self.cluster.id.is_empty();
        let marker = &mut self.cluster.marker;
        if !marker.as_os_str().is_empty() {
            *marker = file.with_file_name("").join(&*marker);
        } else if has_lasting_identity {
            *marker = file.with_added_extension("founded");
        }
    }
}

fn text_of(cluster: ClusterId) -> String {
    format!("{:032x}\n", cluster.0)
}

/// Returns whether this broker must join its cluster if it has no metadata, instead of forming a new one.
///
/// # Errors
/// If the marker is unreadable, or if the broker has lost its data and has no other brokers to join.
pub(super) fn check(config: &Config, directories: &[PathBuf]) -> Result<bool, StartError> {
    let marker = &config.cluster.marker;
    let configured = config.cluster.cluster_id()?.map(ClusterId);
    let is_founded = match fs::read_to_string(marker) {
        Ok(text) => configured.is_none_or(|cluster| text == text_of(cluster)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(StartError::directory(marker, "read", error)),
    };
    let has_others = config.cluster.brokers.len() > 1;
    if is_founded && !has_identity(directories) && !has_others {
        return Err(StartError::ClusterGone {
            path: directories[0].clone(),
            marker: marker.clone(),
        });
    }
    Ok(config.cluster.join || is_founded && has_others)
}

/// Writes the marker as soon as the cluster has its first lanes. Returns the thread that waits for them, if any.
pub(crate) fn write_when_founded(
    config: &Config,
    cluster: ClusterId,
    monitor: &Arc<Monitor>,
) -> io::Result<Option<PeriodicThread>> {
    let (marker, text) = (config.cluster.marker.clone(), text_of(cluster));
    if marker.as_os_str().is_empty() || fs::read_to_string(&marker).is_ok_and(|old| old == text) {
        return Ok(None);
    }

    let monitor = Arc::clone(monitor);
    let work = move || {
        if !monitor.results().is_ok_and(|results| !results.view.state().lanes().is_empty()) {
            return POLL_INTERVAL;
        }
        if let Err(error) = corelog_keys::replace_file(&marker, text.as_bytes()) {
            tracing::warn!(
                "{error} Without this marker, brokers that lose all their data form a new cluster: set \
                 `cluster.marker` to a writable path outside the data disks."
            );
        }
        Duration::MAX
    };
    // A standalone broker has its lanes by now, so it is marked before its startup completes.
    PeriodicThread::start("corelog-marker", work(), work).map(Some)
}
