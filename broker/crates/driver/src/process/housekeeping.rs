//! Keeps the broker's other threads off the cores of the shards.

use corelog_tuning::{allowed_cores, pin_thread};

use super::fatal::FatalReason;
use super::start_error::StartError;

/// Pins the calling thread to the housekeeping cores until it is dropped. Threads that start meanwhile stay there.
#[derive(Debug)]
pub struct HousekeepingPin {
    previous: Vec<usize>,
}

impl HousekeepingPin {
    /// Returns `None` for an empty list.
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
