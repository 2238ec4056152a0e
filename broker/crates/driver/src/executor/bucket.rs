//! Takes a shard's orders to the broker's thread for the bucket, and their results back.

use std::sync::Arc;

use corelog_bucket::Worker;
use corelog_history::PendingOrder;
use corelog_tuning::{allowed_cores, pin_thread};

use super::command::{Command, ShardHandle};
use crate::disk::directories::Directories;

#[derive(Debug)]
pub struct BucketHandle {
    worker: Arc<Worker>,
    shard: ShardHandle,
}

/// The worker's thread will run on the cores of the calling thread, and not on that of the shard that starts it.
pub fn new_worker(directories: &Directories) -> Arc<Worker> {
    let cores = allowed_cores();
    let paths = directories.iter().map(|(_, path)| path.to_owned()).collect();
    // A sandbox may forbid the call. Then no shard is pinned either.
    Arc::new(Worker::new(paths, move || _ = pin_thread(&cores)))
}

impl BucketHandle {
    pub fn new(worker: &Arc<Worker>, shard: &ShardHandle) -> Self {
        Self { worker: Arc::clone(worker), shard: shard.clone() }
    }

    pub fn submit(&self, PendingOrder { op, url, order }: PendingOrder) {
        let shard = self.shard.clone();
        self.worker.submit(url, order, move |result| {
            shard.send(Command::BucketDone(op, Box::new(result)))
        });
    }
}
