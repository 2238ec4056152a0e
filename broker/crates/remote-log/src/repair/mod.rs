//! A repair builds a new root for a lane after objects were lost. If the records still exist in other objects or on
//! disk, the new root references only intact objects. A repair deletes nothing and can be rerun at any time.
//!
//! | lost | recovered from |
//! | --- | --- |
//! | root | an earlier root, and the packs written since |
//! | catalog | its packs |
//! | pack | its intact batches, another pack with the same batches, or the disks |
//! | any part of the backup | a renewal from the disks |
//!
//! Offsets that remain unreadable stay listed. If their pack is unknown, they are listed under a placeholder. Readers
//! therefore wait at those offsets, inspections report them, and the next repair searches for them again. If the
//! records are still on disk, the repair rewinds the partition: it removes the newest extents from the remote log, so
//! that the lane uploads them again.
//!
//! Read `window` next, then `search` and `outcomes`. The model is described in `broker/testing/model/README.md`.

mod backup;
mod outcomes;
mod remains;
mod returned;
mod search;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub use backup::{find_copies, rebuild_backup};
use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use corelog_protocol::message::AbortedRange;
pub use remains::LostCatalogs;
use search::Search;
use window::{Piece, Window};

use crate::catalog::Part;
use crate::damage::{Listing, confirmed};
use crate::root::PackOffsets;
use crate::{
    Catalog, CatalogRef, Lineage, LogStarts, ObjectId, ObjectKind, ObjectRef, PackRef, Root, Table,
    Times, Upload, claim,
};

/// The metadata keeps a limited list of accepted pack losses, and forgets the oldest ones. So once the list is longer
/// than this limit, a repair records the acceptance in the catalogs instead. The repair moves the lost offsets to a
/// placeholder that is marked as accepted, after which the catalogs no longer name the lost packs.
const NAMED_LOSSES_MAX: usize = 1_024;
const REPLACED_ROOTS_MAX: usize = 8;
const EXPIRED_LOSSES_MAX: usize = 65_536;

/// The inputs that a lane provides for its repair.
#[derive(Debug)]
pub struct Repair {
    pub lineage: Lineage,
    pub root: ObjectRef,
    pub generation: u64,
    /// All batches under the root are below this LSN.
    pub uploaded_end: Lsn,
    pub starts: LogStarts,
    /// The partitions with live records in the remote log. The repair never adds records of any other partition to a
    /// catalog.
    pub partitions: BTreeMap<PartitionId, Needed>,
    /// Nonces of the packs that may be damaged. They are read and verified even if the listing shows the correct size.
    pub suspects: BTreeSet<u64>,
}

/// One partition's records that the remote log must contain: those from `log_start` up to `remote_log_end`.
#[derive(Debug)]
pub struct Needed {
    pub log_start: Offset,
    pub local_start: Offset,
    pub remote_log_end: Offset,
    /// The cleaner has not removed any batch at or above this offset.
    pub compacted_end: Offset,
    /// Offset ranges that fall between two packs because the cleaner removed their batches before the upload. The
    /// ranges are in ascending order.
    pub holes: Vec<Range<Offset>>,
    /// True if the cleaner has removed nothing but aborted records, so that no hole hides a transaction marker.
    pub has_all_markers: bool,
    /// The lane's aborted ranges. Includes every range whose marker is at or above `aborted_from`.
    pub aborted: Vec<AbortedRange>,
    pub aborted_from: Offset,
    /// Upper bound on the times of the evicted batches.
    pub latest: Times,
}

#[derive(Debug)]
pub struct Repaired {
    /// The repaired root, which the caller must store.
    pub root: Root,
    /// The new remote log end offsets of the partitions that were rewound.
    pub rewound: BTreeMap<PartitionId, Offset>,
    /// If true, the root lacks some records until the lane has renewed its backup.
    pub needs_renewal: bool,
    /// Whether the repaired root was derived from an earlier root, or lists different packs than before. If so, the
    /// repaired root may reference erased data again.
    pub has_other_packs: bool,
}

/// The result of the initial check of a catalog.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Intact,
    HasSuspects,
    Lost,
}

/// A repair in progress.
struct Run<'a> {
    repair: &'a Repair,
    upload: &'a mut Upload,
    listing: &'a Listing,
    search: Search,
    placeholder: PackRef,
    given_up: PackRef,
    /// The packs that the previous repair could not recover.
    known_losses: Vec<u64>,
    replaced_roots: Vec<ObjectRef>,
    withheld: Vec<PackOffsets>,
    expired_losses: Vec<PackOffsets>,
    has_lost_catalog: bool,
    /// The new remote log's catalogs that are finished so far. The repair works from the newest catalog to the oldest,
    /// because a transactional batch's outcome depends on a marker that comes after the batch.
    remote_log: Vec<CatalogRef>,
    rewound: BTreeMap<PartitionId, Offset>,
    unreadable: BTreeSet<u64>,
}

impl Repair {
    /// Stores the new catalogs. Returns `None` if the root is unchanged.
    ///
    /// # Errors
    /// A bucket request fails, or the cluster's claim is missing from the bucket.
    pub async fn run(mut self, upload: &mut Upload) -> Result<Option<Repaired>, BucketError> {
        // Check the claim first. If the claim is missing, the broker may be seeing the wrong folder or an error page,
        // which would make all objects look lost.
        let bucket = upload.bucket.clone();
        claim::read(&bucket, self.generation).await?;

        let listing = Listing::load(&bucket, upload.folder).await?;
        let present = confirmed(async || Root::load(&bucket, upload.folder, Some(self.root)).await)
            .await?
            .ok();
        let mut root = match &present {
            Some(present) => present.clone(),
            None => self.earlier_root(upload, &listing).await?,
        };
        self.suspects.extend(&root.unreadable);

        let mut run = Run {
            repair: &self,
            listing: &listing,
            search: Search::new(&listing, &self.lineage),
            placeholder: PackRef::placeholder(upload.next_id(), self.uploaded_end),
            given_up: PackRef::given_up(upload.next_id(), self.uploaded_end),
            known_losses: root.unreadable.clone(),
            expired_losses: std::mem::take(&mut root.expired_losses),
            replaced_roots: root.replaced.clone(),
            withheld: Vec::new(),
            has_lost_catalog: false,
            upload,
            remote_log: Vec::new(),
            rewound: BTreeMap::new(),
            unreadable: BTreeSet::new(),
        };
        let is_backup_intact = present.is_some() && run.is_backup_intact(&root).await?;
        run.mend_remote_log(&root, present.is_none()).await?;
        let has_other_packs = present.is_none() || run.remote_log != root.remote_log;

        root.spare.extend(run.rewind().await?);
        if !is_backup_intact {
            root.spare.append(&mut root.backup);
            root.next_backup.clear();
        }
        root.remote_log = run.remote_log;
        root.unreadable = run.unreadable.into_iter().collect();
        if root.unreadable.is_empty() {
            root.replaced.clear();
        } else if present.is_none() || run.has_lost_catalog {
            root.replaced.insert(0, self.root);
            root.replaced.truncate(REPLACED_ROOTS_MAX);
        }
        root.withheld = run.withheld;
        root.expired_losses = run.expired_losses;
        root.expired_losses.retain(|loss| {
            !bucket.is_given_up(loss.pack) && !self.starts.is_deleted(loss.partition)
        });
        claim::read(&bucket, self.generation).await?;

        let needs_renewal = !is_backup_intact || !run.rewound.is_empty();
        let has_changed = present.as_ref() != Some(&root);
        Ok(has_changed.then_some(Repaired {
            root,
            rewound: run.rewound,
            needs_renewal,
            has_other_packs,
        }))
    }

    /// Returns the newest readable root, as a starting point when the current root is lost. Returns an empty root if no
    /// root is readable, or if the newest readable root does not list its open transactions.
    async fn earlier_root(&self, upload: &Upload, listing: &Listing) -> Result<Root, BucketError> {
        for id in listing.newest_first(ObjectKind::Root).filter(|id| self.lineage.contains(*id)) {
            if let Some(root) = Root::find(&upload.bucket, upload.folder, id).await? {
                return Ok(if root.open.is_some() { root } else { Root::default() });
            }
        }
        Ok(Root::default())
    }

    /// Returns, for each partition, the offset up to which an earlier root can be trusted. That is the start of the
    /// first transaction that was still open when the root was written, because the root's catalogs lack that
    /// transaction's outcome.
    fn trusted_ends(&self, earlier: &Root) -> BTreeMap<PartitionId, Offset> {
        let open: BTreeMap<_, _> = earlier.open.iter().flatten().copied().collect();
        let mut ends = BTreeMap::new();
        for (partition, needed) in &self.partitions {
            let end = open
                .get(partition)
                .map_or(needed.remote_log_end, |first| needed.remote_log_end.min(*first));
            ends.insert(*partition, end.max(needed.log_start));
        }
        ends
    }
}

impl Run<'_> {
    /// Returns `None` if the catalog is missing or damaged.
    async fn find_catalog(&self, stored: &CatalogRef) -> Result<Option<Catalog>, BucketError> {
        let Upload { bucket, folder, .. } = &*self.upload;
        Ok(confirmed(async || Catalog::load(bucket, *folder, stored).await).await?.ok())
    }

    /// Reads a catalog that was readable a moment ago.
    async fn catalog(&self, stored: &CatalogRef) -> Result<Catalog, BucketError> {
        let catalog = self.find_catalog(stored).await?;
        catalog.ok_or_else(|| BucketError::damaged(&stored.name(self.upload.folder)))
    }

    async fn parts(&self, stored: Option<&CatalogRef>) -> Result<Vec<Part>, BucketError> {
        let Some(stored) = stored else { return Ok(Vec::new()) };
        let Upload { bucket, folder, .. } = &*self.upload;
        Ok(confirmed(async || Table::load(bucket, *folder, stored).await).await??.parts)
    }

    fn is_suspect(&self, pack: &PackRef) -> bool {
        self.repair.suspects.contains(&pack.object.id.nonce)
            || !self.listing.has(pack.object, ObjectKind::Pack)
    }

    async fn is_backup_intact(&mut self, root: &Root) -> Result<bool, BucketError> {
        for stored in root.backup.iter().chain(&root.next_backup) {
            let Some(catalog) = self.find_catalog(stored).await? else { return Ok(false) };
            self.search.leave_out_listed(&catalog);

            let Upload { bucket, folder, .. } = &*self.upload;
            for (pack, extents) in catalog.packs().iter().zip(catalog.extents_by_pack()) {
                let read = async || pack.read_all(bucket, *folder, &extents, drop).await;
                if self.is_suspect(pack) && confirmed(read).await?.is_err() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Repairs the remote log's catalogs. `is_earlier` means that `root` is a predecessor of the lost current root, so
    /// it lacks the most recent uploads.
    async fn mend_remote_log(&mut self, root: &Root, is_earlier: bool) -> Result<(), BucketError> {
        let trusted_ends =
            if is_earlier { self.repair.trusted_ends(root) } else { BTreeMap::new() };
        let mut verdicts = Vec::new();
        for stored in &root.remote_log {
            let Some(catalog) = self.find_catalog(stored).await? else {
                self.has_lost_catalog = true;
                verdicts.push(Verdict::Lost);
                continue;
            };
            if catalog.parts().any(|part| is_beyond(&part, &trusted_ends)) {
                break;
            }
            self.search.leave_out_listed(&catalog);
            let has_suspects = catalog.packs().iter().any(|pack| self.is_suspect(pack));
            verdicts.push(if has_suspects { Verdict::HasSuspects } else { Verdict::Intact });
        }
        // Uploads made since the earlier root are rebuilt as if they were one more lost catalog.
        if is_earlier {
            verdicts.push(Verdict::Lost);
        }

        while let Some(verdict) = verdicts.pop() {
            let stored = root.remote_log.get(verdicts.len()).copied();
            let mended = match (verdict, stored) {
                (Verdict::Intact, Some(stored)) => vec![stored],
                (Verdict::HasSuspects, Some(stored)) => self.mend_catalog(stored).await?,
                _ => {
                    while verdicts.pop_if(|verdict| *verdict == Verdict::Lost).is_some() {}
                    let (earlier, replaced) = root.remote_log.split_at(verdicts.len());
                    self.rebuild_catalogs(earlier.last(), replaced, &trusted_ends).await?
                }
            };
            self.remote_log.splice(..0, mended);
        }
        Ok(())
    }

    async fn mend_catalog(&mut self, stored: CatalogRef) -> Result<Vec<CatalogRef>, BucketError> {
        let catalog = self.catalog(&stored).await?;
        let mut window = Window::default();
        window.add(&catalog, |_, _| true);

        let before = window.clone();
        self.mend(&mut window, stored.object.id).await?;
        if window.has_same_extents(&before) {
            return Ok(vec![stored]);
        }
        let parts = window.parts_before(catalog.parts());
        window.store(self.upload, parts, &self.repair.starts).await
    }

    /// Rebuilds the catalogs between `previous` and the finished part of the remote log. `replaced` holds the catalogs
    /// that used to follow `previous`.
    async fn rebuild_catalogs(
        &mut self,
        previous: Option<&CatalogRef>,
        replaced: &[CatalogRef],
        trusted_ends: &BTreeMap<PartitionId, Offset>,
    ) -> Result<Vec<CatalogRef>, BucketError> {
        let mut parts = self.parts(previous).await?;
        let mut window = Window::default();
        let next = self.remote_log.first().copied();
        let mut following = None;
        match &next {
            Some(next) => following = Some(self.catalog(next).await?),
            None => {
                for stored in replaced {
                    let Some(catalog) = self.find_catalog(stored).await? else { break };
                    window
                        .add(&catalog, |partition, end| Some(&end) <= trusted_ends.get(&partition));
                }
            }
        }

        let starts: BTreeMap<_, _> = parts.iter().map(|part| (part.partition, part.next)).collect();
        for (partition, needed) in &self.repair.partitions {
            let start = starts.get(partition).copied().unwrap_or_default();
            let end = following
                .as_ref()
                .map_or(needed.remote_log_end, |catalog| catalog.start_of(*partition));
            window.add_unknown(*partition, start..end, self.placeholder, needed);
        }

        let near = next.and(replaced.first()).map_or(self.repair.root.id, |lost| lost.object.id);
        self.mend(&mut window, near).await?;
        if let Some(following) = following {
            let at_start = following.parts().map(|part| Part {
                next: following.start_of(part.partition),
                bytes_so_far: part.bytes_so_far - part.bytes,
                ..part
            });
            parts = window.parts_before(at_start);
        }
        window.store(self.upload, parts, &self.repair.starts).await
    }

    /// Replaces as many unreadable pieces as possible, and records the rest. `near` is an object that was written
    /// shortly after the window's packs.
    async fn mend(&mut self, window: &mut Window, near: ObjectId) -> Result<(), BucketError> {
        let partitions = &self.repair.partitions;
        self.note_expired(window);
        for root in &self.replaced_roots {
            returned::fill(self.upload, window, *root).await?;
        }

        // Any step may find unreadable batches below the log start offset, so those batches are dropped after each
        // step.
        window.drop_dead(partitions);
        for pack in window.packs() {
            if self.is_suspect(&pack) {
                window.check_pack(self.upload, pack).await?;
            }
        }
        window.drop_dead(partitions);

        let before = window.clone();
        self.search.fill(self.upload, window, partitions, near).await?;
        let index = self.upload.index(self.repair.root);
        self.withheld
            .extend(outcomes::decide(&index, window, partitions, &self.remote_log, &before).await?);
        window.drop_dead(partitions);
        let bucket = &self.upload.bucket;
        if bucket.lost_count() > NAMED_LOSSES_MAX {
            window.move_unreadable(|pack| bucket.is_given_up(pack.object), self.given_up);
        }

        for (partition, piece) in window.unreadable() {
            let local_start = partitions[&partition].local_start;
            if piece.extent.first < local_start {
                self.unreadable.insert(piece.pack.object.id.nonce);
            }
            if piece.extent.next > local_start {
                let first = piece.extent.first.max(local_start);
                let end = self.rewound.entry(partition).or_insert(first);
                *end = first.min(*end);
            }
        }
        Ok(())
    }

    /// Records the lost offsets that have expired since the previous repair. Consumers never received those records, so
    /// the loss keeps being reported until an operator accepts it.
    fn note_expired(&mut self, window: &Window) {
        for (partition, Piece { pack, extent, .. }) in window.all() {
            let Some(log_start) = self.repair.starts.0.get(&partition) else { continue };
            let is_expired_loss =
                extent.first < *log_start && self.known_losses.contains(&pack.object.id.nonce);
            if is_expired_loss && self.expired_losses.len() < EXPIRED_LOSSES_MAX {
                let next = extent.next.min(*log_start);
                self.expired_losses.push(PackOffsets {
                    pack: pack.object,
                    partition,
                    first: extent.first,
                    next,
                });
            }
        }
    }

    /// Truncates each partition's remote log at the first unreadable record that is still on disk, so that the lane
    /// uploads that record and all later ones again. Returns the catalogs that were replaced.
    async fn rewind(&mut self) -> Result<Vec<CatalogRef>, BucketError> {
        let mut replaced = Vec::new();
        while self
            .parts(self.remote_log.last())
            .await?
            .iter()
            .any(|part| is_beyond(part, &self.rewound))
        {
            replaced.extend(self.remote_log.pop());
        }
        replaced.reverse();

        for stored in &replaced {
            let mut window = Window::default();
            window.add(&self.catalog(stored).await?, |_, _| true);
            window.cut_off(&self.rewound);

            let parts = self.parts(self.remote_log.last()).await?;
            self.remote_log.extend(window.store(self.upload, parts, &self.repair.starts).await?);
        }
        Ok(replaced)
    }
}

fn is_beyond(part: &Part, ends: &BTreeMap<PartitionId, Offset>) -> bool {
    ends.get(&part.partition).is_some_and(|end| part.next > *end)
}
