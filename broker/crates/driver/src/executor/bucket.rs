//! Passes a shard's requests to the broker's bucket thread, and passes the results back.

use std::sync::Arc;

use corelog_data_directory::directories::Directories;
use corelog_object_store::Worker;
use corelog_remote_log::PendingRequest;
use corelog_tuning::{allowed_cores, pin_thread};

use super::command::{Command, ShardHandle};

#[derive(Debug)]
pub struct BucketHandle {
    worker: Arc<Worker>,
    shard: ShardHandle,
}

/// Creates the bucket worker. Its threads will run on the calling thread's cores, not on the core of the shard that
/// starts them.
pub fn new_worker(directories: &Directories, shard_cores: &[Option<usize>]) -> Arc<Worker> {
    let cores = spare_or_all(allowed_cores(), shard_cores);
    let paths = directories.iter().map(|(_, path)| path.to_owned()).collect();
    // A sandbox may forbid the call, in which case no shard is pinned either.
    Arc::new(Worker::new(paths, move || _ = pin_thread(&cores)))
}

/// Returns the cores that have no shard, or all cores if every core has a shard. Reading a directory uses dozens of
/// threads, and the kernel would otherwise spread those threads over all the shards' cores.
fn spare_or_all(cores: Vec<usize>, shard_cores: &[Option<usize>]) -> Vec<usize> {
    let mut spare = cores.clone();
    spare.retain(|core| !shard_cores.contains(&Some(*core)));
    if spare.is_empty() { cores } else { spare }
}

impl BucketHandle {
    pub fn new(worker: &Arc<Worker>, shard: &ShardHandle) -> Self {
        Self { worker: Arc::clone(worker), shard: shard.clone() }
    }

    pub fn submit(&self, PendingRequest { op, url, request }: PendingRequest) {
        let shard = self.shard.clone();
        self.worker.submit(url, request, move |result| {
            shard.send(Command::BucketDone(op, Box::new(result)))
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_shares_cores_with_shards_only_if_no_core_is_spare() {
        assert_eq!(spare_or_all(vec![0, 1, 2], &[Some(0), Some(2)]), [1]);
        assert_eq!(spare_or_all(vec![0, 1], &[Some(0), Some(1)]), [0, 1]);
    }
}
