//! Keeps the broker's other threads off the shards' cores.

use corelog_data_directory::StartError;
use corelog_data_directory::fatal::FatalReason;
use corelog_tuning::{allowed_cores, parse_cores, pin_thread};

use crate::config::Config;

/// Pins the calling thread to the housekeeping cores until this guard is dropped. Threads started in the meantime stay
/// on those cores.
#[derive(Debug)]
pub struct HousekeepingPin {
    previous: Vec<usize>,
}

impl HousekeepingPin {
    /// Pins the calling thread to `cores`. Returns `None` if the list is empty.
    ///
    /// # Errors
    /// If the process may not use one of the cores.
    pub fn enter(cores: &[usize]) -> Result<Option<Self>, StartError> {
        if cores.is_empty() {
            return Ok(None);
        }
        let previous = allowed_cores();
        if let Some(core) = cores.iter().find(|core| !previous.contains(core)) {
            let sentence = format!(
                "Core {core} of `runtime.housekeeping_cores` is not among the cores that this process may use: \
                 choose another one, or widen its affinity."
            );
            return Err(StartError::Host { reason: FatalReason::Cores, sentence });
        }
        pin_thread(cores).map_err(StartError::thread)?;
        Ok(Some(Self { previous }))
    }
}

impl Drop for HousekeepingPin {
    fn drop(&mut self) {
        // Fails only if all these cores have gone offline.
        _ = pin_thread(&self.previous);
    }
}

/// Warns if pool shards do not have dedicated physical cores. `cores` lists the core of each shard that is pinned.
pub(crate) fn warn_of_shared_pool_cores(config: &Config, cores: &[Option<usize>]) {
    let (ordinary, reserved) = cores.split_at(config.ordinary_shards(cores.len()));
    if reserved.contains(&None) {
        tracing::warn!("the shards are not pinned, so a pool has no core of its own: set `cores`");
    }

    for core in reserved.iter().flatten() {
        let path = format!("/sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list");
        let siblings = std::fs::read_to_string(path).ok().and_then(|text| parse_cores(text.trim()));
        if let Some(sibling) =
            siblings.into_iter().flatten().find(|sibling| ordinary.contains(&Some(*sibling)))
        {
            tracing::warn!(
                core,
                sibling,
                "a pool shares a physical core with an ordinary shard: choose `cores` with `corelog-tune plan`"
            );
        }
    }
}
