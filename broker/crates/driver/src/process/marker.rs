//! The cluster marker: a file outside the data directories, which records that this broker's cluster exists.
//!
//! Empty data directories look the same at the first startup and after their loss, or under a wrong path. Without the
//! marker, brokers that have all lost their disks would form a healthy, empty cluster in place of the old one. With it,
//! a broker only ever joins that cluster. The file holds the cluster id, so a new `cluster.id` permits a new cluster.

use std::path::{Path, PathBuf};
use std::{fs, io};

use corelog_data_directory::StartError;
use corelog_protocol::ids::ClusterId;
use rustix::fs::Access;

use super::start::has_identity;
use crate::config::Config;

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
/// If the marker is unreadable, if a new broker could not write it, or if the broker has lost its data and has no other brokers to join.
pub(super) fn check(config: &Config, directories: &[PathBuf]) -> Result<bool, StartError> {
    let marker = &config.cluster.marker;
    let configured = config.cluster.cluster_id()?.map(ClusterId);
    let is_founded = match fs::read_to_string(marker) {
        Ok(text) => configured.is_none_or(|cluster| text == text_of(cluster)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(StartError::directory(marker, "read", error)),
    };
    if !is_founded
        && !has_identity(directories)
        && !config.cluster.join
        && marker.parent().is_some()
    {
        rustix::fs::access(marker.with_file_name("."), Access::WRITE_OK).map_err(|error| {
            StartError::MarkerUnwritable { marker: marker.clone(), error: error.into() }
        })?;
    }
    let has_others = config.cluster.brokers.len() > 1;
    if is_founded && !has_identity(directories) && !has_others {
        return Err(StartError::ClusterGone {
            path: directories[0].clone(),
            marker: marker.clone(),
        });
    }
    Ok(config.cluster.join || is_founded && has_others)
}

/// Returns the function that writes the marker, if it is missing. Call that once the cluster has its first lanes.
pub(crate) fn writer(config: &Config, cluster: ClusterId) -> Option<impl FnOnce() + Send + use<>> {
    let (marker, text) = (config.cluster.marker.clone(), text_of(cluster));
    let is_missing = !fs::read_to_string(&marker).is_ok_and(|old| old == text);
    (is_missing && !marker.as_os_str().is_empty()).then_some(move || {
        if let Err(error) = corelog_keys::replace_file(&marker, text.as_bytes()) {
            tracing::warn!(
                "{error} Without this marker, brokers that lose all their data form a new cluster: set \
                 `cluster.marker` to a writable path outside the data disks."
            );
        }
    })
}
