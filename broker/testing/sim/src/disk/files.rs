//! The state of a journaling file system on a device with a volatile cache.
//!
//! For each file, it tracks the bytes that reads see, the durable bytes, and the writes in between, each of which is in
//! flight, reported as complete, or in doubt. Names become durable in order when their folder is fsynced, and a size
//! becomes durable when the file is fsynced. [`Files::loose`] lists all changes that a crash could currently keep or
//! drop, and [`Files::crash`] decides which survive.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use corelog_base::io::disk::{DirectoryId, DiskPath};
use corelog_base::limits::BLOCK_BYTES;

use crate::disk::SECTOR_BYTES;
use crate::disk::image::{CORRUPT_BYTE, Image, folder_of};
use crate::disk::step::{InodeId, Step};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    InFlight,
    Reported,
    /// Refused by the device, or dropped by a failed fsync.
    InDoubt,
}

#[derive(Clone, Debug)]
struct Pending {
    id: u64,
    position: u64,
    content: Arc<[u8]>,
    stage: Stage,
}

#[derive(Clone, Debug)]
struct Inode {
    directory: DirectoryId,
    /// Both buffers are copy-on-write, shared with disk images and with each other.
    live: Arc<Vec<u8>>,
    durable: Arc<Vec<u8>>,
    size_durable: bool,
    /// Blocks that cannot be read until they are written again.
    bad: BTreeSet<u64>,
    pending: Vec<Pending>,
    /// Number of live names and open handles. When it reaches zero, the file's space is freed.
    links: u32,
    opens: u32,
}

/// A name change whose folder has not been fsynced yet.
#[derive(Clone, Debug)]
enum NameChange {
    Add { path: DiskPath, inode: InodeId },
    Move { from: DiskPath, to: DiskPath, inode: InodeId },
    Drop { path: DiskPath },
}

impl NameChange {
    fn folders(&self) -> (DiskPath, Option<DiskPath>) {
        match self {
            NameChange::Add { path, .. } | NameChange::Drop { path } => (folder_of(path), None),
            NameChange::Move { from, to, .. } => {
                let (from, to) = (folder_of(from), folder_of(to));
                let other = (from != to).then_some(from);
                (to, other)
            }
        }
    }

    fn touches(&self, folder: &DiskPath) -> bool {
        let (first, second) = self.folders();
        first == *folder || second.as_ref() == Some(folder)
    }

    fn apply(&self, names: &mut BTreeMap<DiskPath, InodeId>) {
        match self {
            NameChange::Add { path, inode } => {
                names.insert(path.clone(), *inode);
            }
            NameChange::Move { from, to, inode } => {
                if names.get(from) == Some(inode) {
                    names.remove(from);
                }
                names.insert(to.clone(), *inode);
            }
            NameChange::Drop { path } => {
                names.remove(path);
            }
        }
    }
}

/// A change that a crash could keep or drop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Loose {
    /// One sector of one write. Surviving sectors at the same position are applied in the order listed.
    Sector { inode: InodeId, write: u64, position: u64 },
    /// The size of a new file. If it is dropped, the file is empty.
    Size { inode: InodeId },
    /// The creation, renaming or removal of a name. Dropping one also drops all later ones in its folder.
    Name { path: DiskPath },
}

#[derive(Clone, Debug)]
enum Barrier {
    Flush { inode: InodeId, covers: Vec<u64> },
    Sync { folder: DiskPath, changes: u64 },
}

/// The file systems of one broker: all its data directories.
#[derive(Clone, Default, Debug)]
pub struct Files {
    inodes: BTreeMap<InodeId, Inode>,
    names: BTreeMap<DiskPath, InodeId>,
    durable_names: BTreeMap<DiskPath, InodeId>,
    /// Name changes that are not yet durable, by number.
    changes: BTreeMap<u64, NameChange>,
    changes_next: u64,
    folders: BTreeSet<DiskPath>,
    barriers: BTreeMap<u64, Barrier>,
    /// The file that each in-flight or pending write belongs to.
    writes: BTreeMap<u64, InodeId>,
    inodes_next: u32,
}

impl Files {
    /// Loads a disk image, all of which is durable.
    pub fn load(image: &Image) -> Self {
        let mut files = Self { folders: image.folders.clone(), ..Self::default() };
        for (path, bytes) in &image.files {
            let inode = files.next_inode();
            files.inodes_next += 1;
            files.inodes.insert(
                inode,
                Inode {
                    directory: path.directory,
                    live: bytes.clone(),
                    durable: bytes.clone(),
                    size_durable: true,
                    bad: image.bad.get(path).cloned().unwrap_or_default(),
                    pending: Vec::new(),
                    links: 1,
                    opens: 0,
                },
            );
            files.names.insert(path.clone(), inode);
            files.durable_names.insert(path.clone(), inode);
        }
        files
    }

    pub fn next_inode(&self) -> InodeId {
        InodeId(self.inodes_next)
    }

    pub fn lookup(&self, path: &DiskPath) -> Option<InodeId> {
        self.names.get(path).copied()
    }

    pub fn name_of(&self, inode: InodeId) -> Option<&DiskPath> {
        self.names.iter().find(|(_, of)| **of == inode).map(|(path, _)| path)
    }

    pub fn folder_exists(&self, path: &DiskPath) -> bool {
        path.relative.is_empty() || self.folders.contains(path)
    }

    /// Returns the bytes that reads see. Empty for a deleted file.
    pub fn live(&self, inode: InodeId) -> &[u8] {
        self.inodes.get(&inode).map_or(&[], |inode| &inode.live)
    }

    /// Returns the same bytes as a shared buffer that the caller can keep, without copying.
    pub fn live_shared(&self, inode: InodeId) -> Arc<Vec<u8>> {
        self.inodes.get(&inode).map(|inode| inode.live.clone()).unwrap_or_default()
    }

    /// Returns the durable bytes.
    pub fn durable(&self, inode: InodeId) -> &[u8] {
        self.inodes.get(&inode).map_or(&[], |inode| &inode.durable)
    }

    /// The live names of a folder's files, sorted, and their files.
    pub fn list<'a>(
        &'a self,
        folder: &'a DiskPath,
    ) -> impl Iterator<Item = (&'a DiskPath, InodeId)> + 'a {
        self.names
            .iter()
            .filter(move |(path, _)| folder_of(path) == *folder)
            .map(|(path, inode)| (path, *inode))
    }

    pub fn names(&self) -> &BTreeMap<DiskPath, InodeId> {
        &self.names
    }

    /// Bytes reserved by the files in a data directory. A removed file's space is freed immediately.
    pub fn used_bytes(&self, directory: DirectoryId) -> u64 {
        let held = |inode: &&Inode| inode.directory == directory && inode.links + inode.opens > 0;
        let files = self.inodes.values().filter(held);
        files.map(|inode| inode.live.len() as u64).sum()
    }

    /// The content of the writes that an in-flight fsync will make durable.
    pub fn covered_by(&self, flush: u64) -> impl Iterator<Item = (u64, &[u8])> {
        let (inode, covers) = match self.barriers.get(&flush) {
            Some(Barrier::Flush { inode, covers }) => (self.inodes.get(inode), covers.as_slice()),
            _ => (None, [].as_slice()),
        };
        let pending = inode.into_iter().flat_map(|inode| &inode.pending);
        pending
            .filter(|write| covers.contains(&write.id))
            .map(|write| (write.position, &*write.content))
    }

    pub fn apply(&mut self, step: &Step) {
        match step {
            Step::MakeFolder { path } => self.make_folder(path),
            Step::Create { inode, path, bytes } => self.create(*inode, path, *bytes),
            Step::WriteStart { id, inode, position, content } => {
                let pending = Pending {
                    id: *id,
                    position: *position,
                    content: content.clone(),
                    stage: Stage::InFlight,
                };
                self.writes.insert(*id, *inode);
                self.file(*inode).pending.push(pending);
            }
            Step::WriteEnd { id, ok } => self.write_end(*id, *ok),
            Step::WriteLost { id } => {
                let inode = self.writes.remove(id).expect("a write in flight");
                self.file(inode).pending.retain(|write| write.id != *id);
            }
            Step::FlushStart { id, inode } => {
                let reported =
                    self.file(*inode).pending.iter().filter(|write| write.stage == Stage::Reported);
                let covers = reported.map(|write| write.id).collect();
                self.barriers.insert(*id, Barrier::Flush { inode: *inode, covers });
            }
            Step::SyncStart { id, path } => {
                let changes = self.changes_next;
                self.barriers.insert(*id, Barrier::Sync { folder: path.clone(), changes });
            }
            Step::FlushEnd { id, ok } | Step::SyncEnd { id, ok } => self.barrier_end(*id, *ok),
            Step::Rename { inode, from, to } => {
                let replaced =
                    self.names.insert(to.clone(), *inode).filter(|replaced| replaced != inode);
                if from != to {
                    self.names.remove(from);
                }
                let change = NameChange::Move { from: from.clone(), to: to.clone(), inode: *inode };
                self.change_name(change);
                replaced.into_iter().for_each(|inode| self.unlink(inode));
            }
            Step::Remove { path } => {
                if let Some(inode) = self.names.remove(path) {
                    self.change_name(NameChange::Drop { path: path.clone() });
                    self.unlink(inode);
                }
            }
            Step::Open { inode } => self.file(*inode).opens += 1,
            Step::Close { inode } => {
                self.file(*inode).opens -= 1;
                self.free_unused();
            }
        }
    }

    /// Every change that a crash at this moment could keep or drop, except those that make no difference.
    pub fn loose(&self) -> Vec<Loose> {
        let mut loose = Vec::new();
        for change in self.changes.values() {
            let (NameChange::Add { path, .. }
            | NameChange::Drop { path }
            | NameChange::Move { to: path, .. }) = change;
            loose.push(Loose::Name { path: path.clone() });
        }
        for (id, inode) in &self.inodes {
            if !inode.size_durable {
                loose.push(Loose::Size { inode: *id });
            }
            for write in &inode.pending {
                for start in (0..write.content.len()).step_by(SECTOR_BYTES) {
                    let mut sector = [0; SECTOR_BYTES];
                    sector.copy_from_slice(&write.content[start..][..SECTOR_BYTES]);
                    let position = write.position + start as u64;
                    let range = position as usize..position as usize + SECTOR_BYTES;
                    let others = inode.pending.iter().any(|other| {
                        let end = other.position + other.content.len() as u64;
                        other.id != write.id && (other.position..end).contains(&position)
                    });
                    if others || inode.durable[range] != sector {
                        loose.push(Loose::Sector { inode: *id, write: write.id, position });
                    }
                }
            }
        }
        loose
    }

    /// Returns the disk image after a crash. `keep` decides which changes survive, and is called in the order of
    /// [`Files::loose`]. It is not called for changes that make no difference.
    pub fn crash(&self, mut keep: impl FnMut(&Loose) -> bool) -> Image {
        let loose = self.loose();
        let mut cut: BTreeSet<DiskPath> = BTreeSet::new();
        let mut names = self.durable_names.clone();
        let mut kept = loose.iter();
        for change in self.changes.values() {
            let keep = kept.next().is_some_and(&mut keep);
            let (first, second) = change.folders();
            let is_cut =
                cut.contains(&first) || second.as_ref().is_some_and(|folder| cut.contains(folder));
            if keep && !is_cut {
                change.apply(&mut names);
            } else {
                cut.insert(first);
                cut.extend(second);
            }
        }
        let mut contents: BTreeMap<InodeId, Arc<Vec<u8>>> =
            self.inodes.iter().map(|(id, inode)| (*id, inode.durable.clone())).collect();
        let mut emptied = BTreeSet::new();
        for item in kept {
            match item {
                Loose::Size { inode } if !keep(item) => {
                    emptied.insert(*inode);
                }
                Loose::Sector { inode, write, position } if keep(item) => {
                    let pending = &self.inodes[inode].pending;
                    let write = pending
                        .iter()
                        .find(|pending| pending.id == *write)
                        .expect("listed just now");
                    let start = *position as usize;
                    let content = contents.get_mut(inode).expect("listed just now");
                    let target = &mut Arc::make_mut(content)[start..start + SECTOR_BYTES];
                    target.copy_from_slice(
                        &write.content[start - write.position as usize..][..SECTOR_BYTES],
                    );
                }
                _ => {}
            }
        }
        let mut image = Image { folders: self.folders.clone(), ..Image::default() };
        for (path, inode) in names {
            let bad = &self.inodes[&inode].bad;
            if !bad.is_empty() {
                image.bad.insert(path.clone(), bad.clone());
            }
            let bytes =
                if emptied.contains(&inode) { Arc::default() } else { contents[&inode].clone() };
            image.files.insert(path, bytes);
        }
        image
    }

    /// Changes durable and visible bytes behind the file system's back.
    pub fn damage(
        &mut self,
        inode: InodeId,
        position: u64,
        len: usize,
        change: impl Fn(&mut [u8]),
    ) {
        let file = self.file(inode);
        let range = position as usize..position as usize + len;
        change(&mut Arc::make_mut(&mut file.durable)[range.clone()]);
        change(&mut Arc::make_mut(&mut file.live)[range]);
    }

    /// Makes a block unreadable until it is written again. Its content is lost.
    pub fn corrupt_block(&mut self, inode: InodeId, position: u64) {
        self.damage(inode, position, BLOCK_BYTES, |bytes| bytes.fill(CORRUPT_BYTE));
        self.file(inode).bad.insert(position);
    }

    /// Whether the device can read this range.
    pub fn is_readable(&self, inode: InodeId, range: Range<u64>) -> bool {
        self.inodes.get(&inode).is_none_or(|inode| inode.bad.range(range).next().is_none())
    }

    fn file(&mut self, inode: InodeId) -> &mut Inode {
        self.inodes.get_mut(&inode).expect("a file that was not freed")
    }

    fn make_folder(&mut self, path: &DiskPath) {
        let mut folder = path.clone();
        while !folder.relative.is_empty() {
            let parent = folder_of(&folder);
            self.folders.insert(folder);
            folder = parent;
        }
    }

    fn create(&mut self, inode: InodeId, path: &DiskPath, bytes: u64) {
        assert_eq!(inode, self.next_inode());
        self.inodes_next += 1;
        let zeros = Arc::new(vec![0; bytes as usize]);
        let file = Inode {
            directory: path.directory,
            live: zeros.clone(),
            durable: zeros,
            size_durable: false,
            bad: BTreeSet::new(),
            pending: Vec::new(),
            links: 1,
            opens: 1,
        };
        self.inodes.insert(inode, file);
        self.names.insert(path.clone(), inode);
        self.change_name(NameChange::Add { path: path.clone(), inode });
    }

    fn write_end(&mut self, id: u64, ok: bool) {
        let inode = self.writes[&id];
        let file = self.inodes.get_mut(&inode).expect("a file that was not freed");
        let write =
            file.pending.iter_mut().find(|write| write.id == id).expect("a write in flight");
        assert_eq!(write.stage, Stage::InFlight);
        if !ok {
            write.stage = Stage::InDoubt;
            return;
        }
        write.stage = Stage::Reported;
        let written = write.position..write.position + write.content.len() as u64;
        file.bad.retain(|position| !written.contains(position));
        let start = write.position as usize;
        let live = Arc::make_mut(&mut file.live);
        live[start..start + write.content.len()].copy_from_slice(&write.content);
    }

    fn barrier_end(&mut self, id: u64, ok: bool) {
        match self.barriers.remove(&id).expect("a barrier that started") {
            Barrier::Flush { inode, covers } => {
                let Some(file) = self.inodes.get_mut(&inode) else { return };
                if !ok {
                    for write in file.pending.iter_mut().filter(|write| covers.contains(&write.id))
                    {
                        write.stage = Stage::InDoubt;
                    }
                    return;
                }
                file.size_durable = true;
                let durable = &mut file.durable;
                file.pending.retain(|write| {
                    let covered = covers.contains(&write.id) && write.stage == Stage::Reported;
                    if covered {
                        let start = write.position as usize;
                        let durable = Arc::make_mut(durable);
                        durable[start..start + write.content.len()].copy_from_slice(&write.content);
                    }
                    !covered
                });
                for id in covers {
                    self.writes.remove(&id);
                }
            }
            Barrier::Sync { folder, changes } => {
                if !ok {
                    return;
                }
                let covered: Vec<u64> = self
                    .changes
                    .range(..changes)
                    .filter(|(_, change)| change.touches(&folder))
                    .map(|(n, _)| *n)
                    .collect();
                for number in covered {
                    let change = self.changes.remove(&number).expect("listed just now");
                    change.apply(&mut self.durable_names);
                }
                self.free_unused();
            }
        }
    }

    fn change_name(&mut self, change: NameChange) {
        self.changes.insert(self.changes_next, change);
        self.changes_next += 1;
    }

    fn unlink(&mut self, inode: InodeId) {
        self.file(inode).links -= 1;
        self.free_unused();
    }

    /// Frees the files that are not referenced by any name, durable name, name change or handle.
    fn free_unused(&mut self) {
        let unused = self.inodes.iter().filter(|(_, inode)| inode.links == 0 && inode.opens == 0);
        let unused: Vec<InodeId> = unused.map(|(id, _)| *id).collect();
        for id in unused {
            let durable = self.durable_names.values().any(|inode| *inode == id);
            let changing = self.changes.values().any(|change| match change {
                NameChange::Add { inode, .. } | NameChange::Move { inode, .. } => *inode == id,
                NameChange::Drop { .. } => false,
            });
            if !durable && !changing {
                for write in &self.inodes[&id].pending {
                    self.writes.remove(&write.id);
                }
                self.inodes.remove(&id);
            }
        }
    }
}
