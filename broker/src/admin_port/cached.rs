//! A value that is expensive to get from the cluster. It is loaded on demand on a dedicated thread, so that an outage
//! does not delay scrapes.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::lock;
use super::server::spawn;

/// How long a request waits for a load that the request itself started.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// A value is cached for its load time multiplied by this factor, clamped to the bounds below.
const KEEP_FACTOR: u32 = 20;
const KEEP_MIN: Duration = Duration::from_secs(2);
const KEEP_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Cached<T>(Arc<(Mutex<Slot<T>>, Condvar)>);

#[derive(Default)]
struct Slot<T> {
    value: Option<Arc<T>>,
    load: Load,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Load {
    #[default]
    Due,
    Running,
    /// A load is running, but the value has changed since the load began.
    RunningOutdated,
    NotBefore(Instant),
}

impl Load {
    fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::RunningOutdated)
    }
}

impl<T: Send + Sync + 'static> Cached<T> {
    /// Makes the next request load the value again, because the value has changed.
    pub fn expire(&self) {
        let mut slot = lock(&self.0.0);
        slot.load = if slot.load.is_running() { Load::RunningOutdated } else { Load::Due };
    }

    /// Returns the result of the latest completed load, or `None` if no load has completed or the latest one failed.
    pub fn get(&self, load: impl FnOnce() -> Option<T> + Send + 'static) -> Option<Arc<T>> {
        let (slot, loaded) = &*self.0;
        let mut slot = lock(slot);
        let begun = Instant::now();
        match slot.load {
            Load::Due => {}
            Load::NotBefore(time) if time <= begun => {}
            Load::NotBefore(_) | Load::Running | Load::RunningOutdated => {
                return slot.value.clone();
            }
        }
        let shared = Arc::clone(&self.0);
        let thread = spawn(move || {
            let value = load().map(Arc::new);
            let cost = if value.is_some() { begun.elapsed() } else { Duration::ZERO };
            let load =
                Load::NotBefore(Instant::now() + (cost * KEEP_FACTOR).clamp(KEEP_MIN, KEEP_MAX));
            let mut slot = lock(&shared.0);
            *slot = Slot {
                value,
                load: if slot.load == Load::RunningOutdated { Load::Due } else { load },
            };
            shared.1.notify_all();
        });
        slot.load = if thread.is_ok() { Load::Running } else { Load::Due };
        let waited = loaded.wait_timeout_while(slot, WAIT_MAX, |slot| slot.load.is_running());
        waited.unwrap_or_else(PoisonError::into_inner).0.value.clone()
    }
}
