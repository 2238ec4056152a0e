//! Chooses the next upload's task, without changing any state. The first task that is due wins:
//!
//! | task | is due |
//! | --- | --- |
//! | cut | when the controller has released it |
//! | repair | when the controller has requested it |
//! | evict | when records are due to leave the disks; it takes turns with the tasks below |
//! | extend | when a few packs' worth of entries have accumulated, or disk space is low |
//! | renew the backup | when half of it is dead, daily, and after an erasure, a new claim, or a policy change to `delete` |
//! | repack the remote log | periodically, and for an erasure |
//! | check the root | after an object was found missing or damaged |
//!
//! The backup holds the compacted partitions, and its dead records are dropped by a renewal, which uploads the backup
//! from the disk again. The remote log holds the other partitions, and its dead records are dropped by a repack within
//! the bucket.
//!
//! An erasure requires three tasks in sequence: extend, repack and renew.

use corelog_base::io::time::Now;
use corelog_protocol::ids::Lsn;

use super::Uploader;
use crate::clean::erase::ErasureState;
use crate::clean::space::live_bytes;
use crate::format::tier::{Backup, Renewal, TierImage};
use crate::step::{BucketAccess, Common, Tiering};
use crate::tier::eviction;
use crate::tier::view::{LogView, due_bytes};

/// A backup that has changed is renewed after this many ms, so that removed values do not stay in the bucket forever.
pub const RENEWAL_MS: u64 = 24 * 3_600_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Task {
    /// Uploads the new entries exactly up to the cut of a restore point.
    Cut,
    /// Uploads the new entries that are committed.
    Extend,
    BeginRenewal(Renewal),
    ContinueRenewal,
    Repack,
    Repair,
    /// Reads records back from the bucket, and then advances the local starts past them.
    Evict,
    /// Only reads the root.
    CheckRoot,
}

/// The inputs that determine the task.
pub struct Schedule<'a> {
    pub uploader: &'a Uploader,
    pub common: &'a Common,
    pub log: LogView<'a>,
    pub image: &'a TierImage,
    pub access: &'a BucketAccess,
    pub generation: u64,
    pub now: Now,
}

impl Schedule<'_> {
    pub fn due_task(&self) -> Option<Task> {
        let config = &self.common.config;
        let point = &self.uploader.point;

        // Wait until the latest lane checkpoint is committed, because it may name an unconfirmed root from the previous
        // leader. `cleanable_end` is 0 until that commit. However, `cleanable_end` also stays 0 if the checkpoint is
        // the log's first entry, so the condition `checkpoint_end > 1` excludes that case.
        let LogView { tail, replica, .. } = self.log;
        if replica.cleanable_end(config, tail) == Lsn(0) && tail.housekeeping.checkpoint_end > 1 {
            return None;
        }

        // While a cut is pending, run no other task, because another task could upload entries beyond the cut.
        if point.has_cut() {
            return point.is_upload_due(self.log.uploadable_end(config)).then_some(Task::Cut);
        }

        if self.uploader.is_repair_due(self.access, config.lane) {
            return Some(Task::Repair);
        }

        let eviction = || self.is_eviction_due().then_some(Task::Evict);
        if self.uploader.has_just_evicted {
            self.due_upload().or_else(eviction)
        } else {
            eviction().or_else(|| self.due_upload())
        }
    }

    fn is_eviction_due(&self) -> bool {
        let Self { uploader, common, log, image, access, now, .. } = *self;
        // The read-back would only fail at the same object again.
        let awaits_repair = uploader.failures.alarm().is_some();
        access.may_evict
            && !awaits_repair
            && (now.monotonic >= uploader.evict_at || log.is_disk_low(common))
            && eviction::due(common, log, image, access, now.wall).next().is_some()
    }

    fn due_upload(&self) -> Option<Task> {
        let config = &self.common.config;
        let Uploader { point, repacks, .. } = self.uploader;

        // After finding a missing or damaged object, check again immediately. The controller is alerted only once the
        // same defect has been seen twice.
        let check = self.uploader.failures.has_met_defect().then_some(Task::CheckRoot);
        let erasure = self.log.pending_erasure(self.common);
        if self.is_extension_due(erasure) {
            return Some(Task::Extend);
        }

        // While a restore point is being prepared, skip renewals and repacks, because they would delay the cut.
        // However, a backup from another generation must be renewed before the cut.
        if point.is_preparing() && self.image.backup.generation == self.generation {
            return check;
        }
        if let Some(task) = self.due_renewal(erasure) {
            return Some(task);
        }

        // Do not repack while a repair is requested. The repack would either fail at the defective object, or drop
        // offsets that the repair may still recover.
        if self.access.repair_of(config.lane).is_some() {
            return check;
        }
        let wants_repack =
            repacks.is_due(self.now.monotonic) || self.uploader.failures.has_met_defect();
        (erasure.is_some() || wants_repack && self.image.history_bytes > 0)
            .then_some(Task::Repack)
            .or(check)
    }

    fn is_extension_due(&self, erasure: Option<ErasureState>) -> bool {
        let config = &self.common.config;
        let uploaded_end = self.image.uploaded_end;
        if uploaded_end >= self.log.uploadable_end(config) {
            return false;
        }

        // The batches that an erasure deletes lie below its `start_lsn`. If they are not uploaded yet, the upload for a
        // later cut could put them into the bucket, because such an upload includes deleted partitions. So first run an
        // ordinary upload, which skips those batches and moves `uploaded_end` past them.
        if erasure.is_some_and(|erasure| erasure.start_lsn > uploaded_end) {
            return true;
        }

        // If disk space is low, sealed segments are waiting to be evicted, so even a small upload helps.
        let lacks_sealed = self.log.segments.active_first_lsn() > Some(uploaded_end);
        self.log.backlog_bytes() >= due_bytes(config, self.access)
            || lacks_sealed && self.log.is_disk_low(self.common)
    }

    fn due_renewal(&self, erasure: Option<ErasureState>) -> Option<Task> {
        let TierImage { backup, renewal, .. } = *self.image;
        let Uploader { repacks, renew_at, .. } = self.uploader;

        // When a renewal finishes, it records `erased` as the last completed erasure. So use the pending erasure's
        // number only after the remote log has been repacked for that erasure.
        let erased = match erasure {
            Some(erasure) if repacks.has_erased(erasure.number) => erasure.number,
            _ => renewal.map_or(backup.erased, |running| running.erased),
        };
        let begin =
            Task::BeginRenewal(Renewal { position: Lsn(0), generation: self.generation, erased });

        // If the running renewal was started for a different generation or erasure, start it over.
        if let Some(running) = renewal {
            let is_current = running.generation == self.generation && running.erased == erased;
            return Some(if is_current { Task::ContinueRenewal } else { begin });
        }

        let is_required = backup.generation != self.generation || erased > backup.erased;
        let may_look = repacks.is_due(self.now.monotonic) && self.now.monotonic >= *renew_at;
        (is_required || may_look && self.is_renewal_worthwhile()).then_some(begin)
    }

    fn is_renewal_worthwhile(&self) -> bool {
        let LogView { partitions, segments, compactor, .. } = self.log;
        let mut live = 0;
        for partition in partitions.existing() {
            let listed = self.image.partition(partition.id);
            let is_in_backup = listed.end > listed.remote_log_end.max(partition.restorable_start());
            if !is_in_backup {
                continue;
            }
            // The partition has records in the backup, but its policy has changed and they now belong in the remote
            // log. They can be evicted only after a renewal has moved them there.
            if partition.tiering != Tiering::Backup {
                return true;
            }
            live += live_bytes(partition, segments, compactor);
        }

        // A renewal reads all segments, so it runs only if it is worth that cost.
        let Backup { bytes, renewed_bytes, renewed_at, .. } = self.image.backup;
        let dead_bytes_min =
            due_bytes(&self.common.config, self.access).max(segments.stored_bytes() / 8);
        // `bytes` is the backup's current size, and `renewed_bytes` its size after the last renewal. The backup counts
        // as mostly dead if it is well over twice `renewed_bytes`, and also well over twice the size of the live
        // records.
        let is_mostly_dead = bytes > 2 * live.max(renewed_bytes) + dead_bytes_min;

        let is_old = self.now.wall.0.abs_diff(renewed_at.0) >= RENEWAL_MS;
        let has_changed = bytes != renewed_bytes || bytes > 2 * live;
        is_mostly_dead || is_old && has_changed
    }
}
