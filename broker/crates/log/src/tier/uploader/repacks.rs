//! Reclaims the space of dead records in the remote log. `corelog_remote_log::repack` does a bounded amount of that work
//! in each upload, and this module remembers where to continue.
//!
//! Objects are immutable, so a repack copies the live batches of mostly dead packs into new ones.
//!
//! An erasure needs one full pass over the catalogs, starting from the first.

use std::sync::Arc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::Monotonic;
use corelog_remote_log::{LogStarts, Repacked, Upload, repack};

use super::Written;
use crate::format::tier::TierImage;
use crate::step::BucketAccess;
use crate::tier::evicted_times;
use crate::tier::scan::{Uploaded, publish};

#[derive(Debug, Default)]
pub struct Repacks {
    /// Time of the next check for dead objects.
    due_at: Monotonic,
    /// Index of the catalog at which the next repack begins.
    next_catalog: usize,
    /// The erasure for which the remote log is being repacked or was last repacked.
    erasure: Option<RemoteLogErasure>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct RemoteLogErasure {
    number: u64,
    is_done: bool,
}

/// One unit of repack work.
pub struct Repack {
    first_catalog: usize,
    is_erasure: bool,
    pack_bytes: usize,
}

impl Repacks {
    pub fn is_due(&self, now: Monotonic) -> bool {
        now >= self.due_at
    }

    /// True if the records that this erasure deletes are gone from the remote log.
    pub fn has_erased(&self, number: u64) -> bool {
        self.erasure == Some(RemoteLogErasure { number, is_done: true })
    }

    /// Plans the next unit of work. `erasure` is the number of an erasure that is waiting for the bucket.
    pub fn begin(&mut self, access: &BucketAccess, erasure: Option<u64>, now: Monotonic) -> Repack {
        self.due_at = now + access.housekeeping_every;
        if erasure != self.erasure.map(|known| known.number) {
            self.erasure = erasure.map(|number| RemoteLogErasure { number, is_done: false });
            self.next_catalog = 0;
        }

        // Advance the position before the repack runs, so that a catalog that always fails does not block the later
        // ones. An erasure must not skip any catalog, so it retries the failed catalog instead.
        let first_catalog = self.next_catalog;
        if erasure.is_none() {
            self.next_catalog += 1;
        }
        Repack { first_catalog, is_erasure: erasure.is_some(), pack_bytes: access.pack_bytes }
    }

    pub fn on_done(&mut self, repacked: &Repacked) {
        self.next_catalog = repacked.next.unwrap_or(0);
        if let Some(erasure) = &mut self.erasure {
            erasure.is_done = repacked.next.is_none();
        }
    }
}

impl Repack {
    pub(super) async fn run(
        self,
        mut upload: Upload,
        mut image: TierImage,
        generation: u64,
        starts: LogStarts,
    ) -> Result<Written, BucketError> {
        let Self { first_catalog, is_erasure, pack_bytes } = self;
        let mut root = upload.load_root(image.root, generation).await?;
        // A repair may have put packs with erased data back into the catalogs. In that case the repair sets
        // `owes_erasure` in the root, which requires a pass over all catalogs.
        let is_erasure = is_erasure || root.owes_erasure;
        let first_catalog = if root.owes_erasure { 0 } else { first_catalog };
        let remote_log = &mut root.remote_log;
        let repacked =
            repack(&mut upload, remote_log, first_catalog, &starts, is_erasure, pack_bytes).await?;

        // Repacks run regularly even in an idle lane, so the code below also uses them to fill in any `evicted_times`
        // that are unknown after a restore or an upgrade.
        let mut has_changed = repacked.has_changed;
        // `next` is `None` once the repack has reached the last catalog. The pass that `owes_erasure` required is then
        // complete, so clear the flag and store the root.
        has_changed |= repacked.next.is_none() && std::mem::take(&mut root.owes_erasure);
        // Withheld batches are intact, but count as lost because their transaction's outcome is lost. The root keeps
        // their packs until the batches expire. The catalogs do not record which other topics these packs contain, so
        // any of the packs could hold erased data. An erasure therefore drops all of them.
        let withheld_count = root.withheld.len();
        root.withheld
            .retain(|batches| !is_erasure && !starts.is_dead(batches.partition, batches.next));
        has_changed |= root.withheld.len() < withheld_count;
        if let Some(previous) = image.root {
            has_changed |= evicted_times::fill_in(&mut image, &upload.index(previous)).await;
        }

        let mut uploaded = None;
        if has_changed {
            publish(&mut upload, &mut image, &root).await?;
            uploaded = Some(Uploaded { image: Arc::new(image), point: None });
        }
        Ok(Written { uploaded, repacked: Some(repacked), ..Written::default() })
    }
}
