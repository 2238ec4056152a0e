//! Makes trims and retention undoable: records below a log start offset are freed only once a restore point has them.
//!
//! Readers see a new log start offset at once. The cleaner and the uploads instead follow each partition's *restorable
//! start*, which is the log start offset at the newest restore point. So the next restore point has every record that
//! was readable at any time since the previous one. The leader advances the restorable starts in a lane checkpoint.
//!
//! A trim must remain a way out of a full disk. So if disk space is needed and the bucket cannot help, the leader frees
//! the records anyway, and reports their offsets to the health checks.

use std::ops::Range;

use corelog_base::io::time::Monotonic;
use corelog_base::limits::FREED_EARLY_REPORT_TIME;
use corelog_protocol::ids::{Offset, PartitionId};

use super::uploader::Uploader;
use super::view::LogView;
use crate::format::tier::RestorableStarts;
use crate::step::Common;

/// With a working bucket, uploads and eviction get this many ticks to relieve a full disk.
const FULL_TICKS_MAX: u64 = 30;
/// What a leader remembers about the disk space that trimmed records take.
#[derive(Debug, Default)]
pub struct Trims {
    full_since: Option<Monotonic>,
    /// The largest recent case, and the end of its report.
    freed_early: Option<(FreedEarly, Monotonic)>,
}

/// Records that were freed before a restore point had them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FreedEarly {
    /// The partition with the most such records.
    pub partition: PartitionId,
    pub offsets: Range<Offset>,
}

/// The restorable starts for the next lane checkpoint.
#[derive(Default)]
pub struct NextStarts {
    pub starts: Option<RestorableStarts>,
    pub freed_early: Option<FreedEarly>,
}

impl Trims {
    /// Called on each tick of the leader.
    pub fn observe_disk(&mut self, is_full: bool, now: Monotonic) {
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
    }

    pub fn on_freed_early(&mut self, freed: FreedEarly, now: Monotonic) {
        // Ordinary retention keeps freeing a few records, which must not push a mistaken trim out of the report.
        if self.freed_early(now).is_none_or(|earlier| earlier.count() <= freed.count()) {
            self.freed_early = Some((freed, now + FREED_EARLY_REPORT_TIME));
        }
    }

    pub fn freed_early(&self, now: Monotonic) -> Option<&FreedEarly> {
        self.freed_early.as_ref().and_then(|(freed, until)| (now < *until).then_some(freed))
    }
}

impl FreedEarly {
    fn count(&self) -> u64 {
        self.offsets.end.0 - self.offsets.start.0
    }
}

/// Decides the restorable starts for the next lane checkpoint.
pub fn next_starts(
    uploader: &Uploader,
    common: &Common,
    log: LogView<'_>,
    now: Monotonic,
) -> NextStarts {
    let last = log.image().and_then(|image| image.restorable_starts.as_ref());
    let Some(access) = &common.config.bucket else {
        // The broker is starting up, and does not know of the bucket yet.
        return NextStarts { starts: last.cloned(), freed_early: None };
    };
    if access.generation.is_none() {
        return NextStarts::default();
    }

    let is_failing = uploader.failure().is_some() || !access.may_evict;
    let has_waited = |since| now >= since + common.config.ticks(FULL_TICKS_MAX);
    let needs_space = is_failing && log.is_disk_low(common)
        || uploader.trims().full_since.is_some_and(has_waited);

    // A repair raises the starts in the tiering state that it proposes, because it drops the trimmed records.
    let proposed = uploader.proposed().and_then(|image| image.restorable_starts.as_ref());
    let at_point = uploader.point().log_starts_of(access.stored_attempt);

    let mut starts = RestorableStarts::new();
    let mut freed_early: Option<FreedEarly> = None;
    for partition in log.partitions.existing().filter(|partition| !partition.holds_state) {
        let known = [last, proposed, at_point].map(|starts| starts?.get(&partition.id).copied());
        let mut start = known.into_iter().flatten().max().unwrap_or_default();
        if last.is_none() {
            // Any replica may already have freed the records below this offset.
            start = partition.log_start.max(partition.log_start_announced);
        }

        let on_disk = start.max(partition.local_start_announced)..partition.log_start;
        if needs_space && !on_disk.is_empty() {
            let freed = FreedEarly { partition: partition.id, offsets: start..on_disk.end };
            freed_early = freed_early.into_iter().chain([freed]).max_by_key(FreedEarly::count);
            start = on_disk.end;
        }
        if start > Offset(0) {
            starts.insert(partition.id, start);
        }
    }
    NextStarts { starts: Some(starts), freed_early }
}
