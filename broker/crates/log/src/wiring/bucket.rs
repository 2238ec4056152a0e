//! Routes the bucket's responses to the code for uploads, retention and reads. Also handles the lane's part of a
//! restore point. `crate::tier` does the work.

use std::ops::Range;
use std::rc::Rc;

use corelog_base::io::time::{Monotonic, Now};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_remote_log::cut::RootReport;
use corelog_remote_log::usage::Usage;

use crate::Log;
use crate::retention::bucket::BucketExpiry;
use crate::step::{BucketAccess, Io, Tiering};
use crate::tier::{CutProgress, FreedEarly, TierStatus};

impl Log {
    /// Sets or changes the bucket. May be called at any time.
    pub fn set_bucket(&mut self, access: BucketAccess) {
        self.common.config.bucket = Some(access);
    }

    pub fn set_tiering(&mut self, partition: PartitionId, tiering: Tiering) {
        if let Some(at) = self.partitions.find(partition) {
            self.partitions.list[at as usize].tiering = tiering;
        }
    }

    /// Tells a leader whether the disk of one of its followers is full.
    pub fn set_follower_full(&mut self, is_full: bool) {
        self.replica.set_follower_full(is_full);
    }

    /// Called when the bucket has responded to a request, or when a permit or memory has become available. Resumes all
    /// work that was waiting.
    pub fn on_bucket(&mut self, io: &mut Io<'_>) {
        if self.common.config.bucket.is_none() || !self.lifecycle.is_recovered() {
            return;
        }
        self.advance_bucket_reads(io.now.monotonic);
        self.advance_bucket_expiry(io.now);
        self.bucket_usage.advance(io.now.monotonic);
        self.uploads().advance(io);
    }

    /// Advances bucket reads and uploads. This runs after every log event, so it checks the reads only when their
    /// deadline has passed.
    pub(super) fn advance_tier(&mut self, io: &mut Io<'_>) {
        let now = io.now.monotonic;
        if self.bucket_reads.deadline().is_some_and(|deadline| deadline <= now) {
            self.advance_bucket_reads(now);
        }

        // Drop the uploads from an earlier leadership, or from an earlier claim on the bucket.
        self.uploads().follow_term();
        if self.lifecycle.is_closing() {
            self.on_bucket(io);
        } else if self.uploader.may_advance(now) {
            self.uploads().advance(io);
        }
    }

    fn advance_bucket_expiry(&mut self, now: Now) {
        // Only a leader moves log starts.
        if self.view().leadership(&self.common).is_none() {
            self.bucket_expiry = BucketExpiry::default();
            return;
        }
        let Self { common, tail, partitions, bucket_reads, retention, .. } = self;
        self.bucket_expiry.begin_if_due(&common.config, now, tail, partitions, bucket_reads);
        self.bucket_expiry.advance(common, partitions, retention);
    }

    /// Returns the lane's tiered storage status, or `None` if the lane has never had a bucket.
    pub fn tier_status(&self) -> Option<TierStatus> {
        let image = self.tail.housekeeping.tier.as_ref()?;
        let evicted = self.partitions.list.iter().filter(|partition| partition.has_evicted());

        Some(TierStatus {
            backlog_bytes: self.view().backlog_bytes(),
            history_bytes: image.history_bytes,
            backup_bytes: image.backup.bytes,
            evicted_partitions: evicted.count() as u32,
            upload_failure: self.uploader.failure().cloned(),
            read_failure: self.bucket_reads.failure_since(self.uploader.repaired_at()).cloned(),
        })
    }

    /// Trimmed records that this leader has recently had to free before a restore point had them.
    pub fn freed_early(&self, now: Monotonic) -> Option<&FreedEarly> {
        self.uploader.trims().freed_early(now)
    }

    /// Each partition's bytes in the bucket. The counts may be up to a minute old. Returns `None` while counting is in
    /// progress.
    pub fn bucket_usage(&mut self, now: Monotonic) -> Option<Rc<Usage>> {
        self.bucket_usage.request(&self.common.config, self.tail.housekeeping.tier.as_deref(), now)
    }

    /// Whether this partition's records leave the disk by themselves when it runs low on space.
    pub fn is_evictable(&self, partition: PartitionId) -> bool {
        self.common.config.bucket.as_ref().is_some_and(|access| access.may_evict)
            && self.uploader.failure().is_none()
            && !self.view().is_disk_full()
            && self
                .partitions
                .get(partition)
                .is_some_and(|partition| matches!(partition.tiering, Tiering::Evicted { .. }))
    }

    /// The leader's report to the controller.
    pub fn root_report(&self) -> RootReport {
        self.uploader.report(self.common.config.lane, self.view(), self.bucket_reads.alarm())
    }

    /// Called when a disk read finds that these offsets are lost. Returns true if the bucket may have them, in
    /// which case the next read of these offsets goes to the bucket.
    pub fn fall_back_to_bucket(&mut self, partition: PartitionId, lost: Range<Offset>) -> bool {
        let Some(at) = self.partitions.find(partition) else { return false };
        let partition = &mut self.partitions.list[at as usize];
        let Some(bucket_end) = partition.substitute_end(lost.start, &self.tail) else {
            return false;
        };

        // The bucket can serve only offsets below the last stable offset. If reads of `lost.start` already go to the
        // bucket, falling back to the bucket again would not help.
        let end = lost.end.min(bucket_end).min(self.tail.transactions.stable_end(partition));
        let is_new = lost.start < end && !partition.is_read_from_bucket(lost.start, &self.tail);
        if is_new {
            partition.add_corrupt(lost.start..end);
        }
        is_new
    }

    /// Uploads the backlog. Returns true once the remainder can be uploaded quickly.
    pub fn prepare_point(&mut self, io: &mut Io<'_>, generation: u64) -> bool {
        self.uploads().prepare_point(io, generation)
    }

    /// Keeps the state of groups and queues out of the log until the cut is taken, but at most until this time.
    pub fn hold_journals(&mut self, until: Monotonic) {
        self.uploader.point_mut().hold_journals(until);
    }

    pub fn holds_journals(&self) -> bool {
        self.uploader.point().holds_journals()
    }

    /// Must return true before the state of a group or a queue is appended. See [`Self::hold_journals`].
    pub fn admit_journal(&mut self, now: Monotonic) -> bool {
        self.uploader.point_mut().admit_journal(now)
    }

    /// Takes the cut at the end of the log. Returns false if the restore point is abandoned.
    pub fn take_cut(&mut self, io: &mut Io<'_>, attempt: u64) -> bool {
        self.uploads().advance(io);
        let Self { uploader, tail, segments, partitions, producers, .. } = self;
        let is_taken =
            uploader.point_mut().take_cut(attempt, tail, segments, partitions, producers);
        if is_taken {
            // The upload cannot start until the entries before the cut are committed, so do not let them linger.
            self.writer.flush_now();
        }
        is_taken
    }

    /// Uploads up to the cut. The caller polls until the upload has finished.
    pub fn store_cut(&mut self, io: &mut Io<'_>) -> CutProgress {
        self.uploads().store_cut(io)
    }

    pub fn abandon_point(&mut self) {
        self.uploader.point_mut().abandon();
    }
}
