//! Wakes waiting fetches when a partition grows, a load delivers batches, a deadline passes, or the log can accept
//! another read.

use corelog_api::Callers;
use corelog_base::io::jobs::JobId;
use corelog_base::io::time::Monotonic;
use corelog_lanes::partitions::{Partitions, Waiter};
use corelog_log::LoadId;
use corelog_protocol::ids::PartitionId;
use corelog_step::LaneIndex;

use super::{FetchWait, Fetches};

impl Fetches {
    /// Ends a long poll.
    pub(super) fn unpark(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        job.waiting = FetchWait::No;
        job.leave_waiter_lists();
        self.deadlines.remove(&(job.deadline, id));
    }

    /// Notifies a partition's long polls that `bytes` more bytes have been committed.
    #[inline]
    pub(crate) fn wake_waiters(
        &mut self,
        partitions: &mut Partitions,
        partition: PartitionId,
        bytes: u32,
    ) {
        if partitions.get(partition).is_some_and(|local| local.has_consumers()) {
            self.wake_readers(partitions, partition, bytes);
        }
    }

    #[inline(never)]
    fn wake_readers(&mut self, partitions: &mut Partitions, partition: PartitionId, bytes: u32) {
        partitions.touch(partition);
        let Some(partition) = partitions.get_mut(partition) else { return };
        let (fetches, ready) = (&mut self.jobs, &mut self.ready);
        partition.retain_waiters(|waiter| {
            let job =
                fetches.get_mut(waiter.fetch).filter(|job| job.is_in_wait(waiter.wait_number));
            let Some(job) = job.filter(|job| job.missing_bytes > 0) else { return false };
            job.missing_bytes = job.missing_bytes.saturating_sub(u64::from(bytes));
            // A fetch that is in the middle of a pass notices the new records when the pass ends.
            if job.missing_bytes == 0 && job.waiting == FetchWait::Records {
                ready.push_back(waiter.fetch);
            }
            job.missing_bytes > 0
        });
    }

    /// Completes a partition's long polls now, because the partition was deleted or moved.
    pub(crate) fn force_complete_waiters(&mut self, waiters: Vec<Waiter>) {
        for waiter in waiters {
            if self.jobs.get(waiter.fetch).is_some_and(|job| job.is_in_wait(waiter.wait_number)) {
                self.force_complete_fetch(waiter.fetch);
            }
        }
    }

    /// Forces a fetch to reply with the records found so far.
    fn force_complete_fetch(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        job.is_forced = true;
        if job.waiting == FetchWait::Records {
            self.ready.push_back(id);
        }
    }

    /// Forces the fetches of these callers to reply now.
    pub fn force_complete_for(&mut self, callers: Callers) {
        for id in self.by_caller.jobs_of(callers) {
            if let Some(job) = self.jobs.get_mut(id) {
                job.cold.hurry();
            }
            self.force_complete_fetch(id);
        }
    }

    pub fn force_complete_all(&mut self) {
        for id in self.jobs.ids().collect::<Vec<_>>() {
            self.force_complete_fetch(id);
        }
    }

    /// Earliest deadline of a long poll.
    #[inline]
    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.deadlines.first().map(|&(deadline, _)| deadline)
    }

    /// Completes the long polls whose deadline has passed.
    pub fn expire(&mut self, now: Monotonic) {
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= now
        {
            self.deadlines.pop_first();
            self.force_complete_fetch(id);
        }
    }

    /// Called when the log has capacity for a read that it refused earlier.
    pub(crate) fn retry_fetch(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        if matches!(job.waiting, FetchWait::Disk(_, None)) {
            job.waiting = FetchWait::No;
            self.ready.push_back(id);
        }
    }

    /// Called when a load that this fetch is waiting for has delivered batches or finished.
    pub(crate) fn on_loaded(&mut self, id: JobId, lane: LaneIndex, load: LoadId) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        if job.waiting == FetchWait::Records && job.cold.on_loaded(lane, load) {
            self.unpark(id);
            self.ready.push_back(id);
        }
    }
}
