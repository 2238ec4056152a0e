//! Executes a shard's disk requests on [`Files`].
//!
//! [`SimDisk::start`] accepts a request, which is then in flight until [`SimDisk::finish`] completes it, with or
//! without a fault. Violating the contract of [`DiskRequest`] causes a panic: for example, writing past the end of a
//! file, using an unaligned block, or closing a file with a request in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_base::io::disk::{
    DirectoryId, DiskDone, DiskError, DiskPath, DiskRequest, FileId, ListedFile, OpId,
};
use corelog_base::io::memory::Memory;
use corelog_base::limits::BLOCK_BYTES;
use corelog_testkit::SimMemory;

use crate::disk::files::{Files, Loose};
use crate::disk::image::{Image, name_of};
use crate::disk::step::{InodeId, Step};

/// A fault injected into one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The request fails and reports the error. A refused write or fsync leaves its bytes in doubt.
    Refuse(DiskError),
    /// A write reports success but writes nothing.
    Lose,
    /// A write reports success, and its bytes land `blocks` further on in the same file (wrapping around).
    Misdirect { blocks: u32 },
}

#[derive(Debug)]
struct Started {
    request: DiskRequest,
    /// Number of the write, file fsync or folder fsync in [`Files`].
    id: u64,
}

/// One broker's disks. Methods take a `shard` argument, because each shard numbers its operations and files
/// independently.
#[derive(Debug, Default)]
pub struct SimDisk {
    files: Files,
    handles: BTreeMap<(u16, FileId), InodeId>,
    started: BTreeMap<(u16, OpId), Started>,
    ids: u64,
    capacity: BTreeMap<DirectoryId, u64>,
    trace: Option<Vec<Step>>,
}

impl SimDisk {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a disk that holds the image, all of it durable.
    pub fn load(image: &Image) -> Self {
        Self { files: Files::load(image), ..Self::default() }
    }

    /// Records every step from now on. The trace starts from the disk's current contents.
    pub fn record(&mut self) {
        self.trace = Some(Vec::new());
    }

    /// The steps since [`SimDisk::record`]. To find out what a crash would leave, apply a prefix of them, one by one,
    /// to `Files::load` of the initial image, and crash the result.
    pub fn trace(&self) -> &[Step] {
        self.trace.as_deref().unwrap_or_default()
    }

    pub fn files(&self) -> &Files {
        &self.files
    }

    /// Access for tests that damage files.
    pub fn files_mut(&mut self) -> &mut Files {
        &mut self.files
    }

    /// Cuts the power. `keep` decides whether each change that is not durable survives.
    pub fn crash(&self, keep: impl FnMut(&Loose) -> bool) -> Image {
        self.files.crash(keep)
    }

    /// The disk image if everything were fsynced, which is what a clean shutdown must leave.
    pub fn settled(&self) -> Image {
        let names = self.files.names().iter();
        let files = names.map(|(path, inode)| (path.clone(), self.files.live_shared(*inode)));
        Image { files: files.collect(), ..self.crash(|_| true) }
    }

    /// Limits a data directory's capacity from now on. Without a limit, it never fills up.
    pub fn set_capacity(&mut self, directory: DirectoryId, bytes: u64) {
        self.capacity.insert(directory, bytes);
    }

    pub fn free_bytes(&self, directory: DirectoryId) -> u64 {
        let capacity = self.capacity.get(&directory).copied().unwrap_or(1 << 50);
        capacity.saturating_sub(self.files.used_bytes(directory))
    }

    /// The requests that have started but not finished.
    pub fn in_flight(&self) -> impl Iterator<Item = (u16, OpId, &DiskRequest)> {
        self.started.iter().map(|((shard, op), started)| (*shard, *op, &started.request))
    }

    /// Returns the writes that an in-flight fsync will make durable: file, position and content.
    pub fn covered_by(&self, shard: u16, op: OpId) -> impl Iterator<Item = (InodeId, u64, &[u8])> {
        let started = self.started.get(&(shard, op)).into_iter();
        started.flat_map(move |started| {
            let file = match started.request {
                DiskRequest::Flush { file } => self.handles[&(shard, file)],
                _ => InodeId(u32::MAX),
            };
            self.files
                .covered_by(started.id)
                .map(move |(position, content)| (file, position, content))
        })
    }

    /// Returns a request that has started but not finished.
    pub fn request(&self, shard: u16, op: OpId) -> Option<&DiskRequest> {
        self.started.get(&(shard, op)).map(|started| &started.request)
    }

    /// The names of the files that a shard has open. `None` for a file that was removed.
    pub fn open_files(&self, shard: u16) -> impl Iterator<Item = Option<&DiskPath>> {
        let own = self.handles.iter().filter(move |((of, _), _)| *of == shard);
        own.map(|(_, inode)| self.files.name_of(*inode))
    }

    /// The name and size of an open file.
    pub fn open_file(&self, shard: u16, file: FileId) -> Option<(&DiskPath, u64)> {
        let inode = *self.handles.get(&(shard, file))?;
        Some((self.files.name_of(inode)?, self.files.live(inode).len() as u64))
    }

    /// Starts a request and finishes it immediately.
    pub fn apply(&mut self, shard: u16, request: DiskRequest, memory: &mut SimMemory) -> DiskDone {
        let op = OpId(u64::MAX);
        self.start(shard, op, request, memory);
        self.finish(shard, op, None, memory)
    }

    pub fn start(&mut self, shard: u16, op: OpId, request: DiskRequest, memory: &mut SimMemory) {
        self.ids += 1;
        let id = self.ids;
        match &request {
            DiskRequest::Write { file, position, slot, len } => {
                let len = *len as usize;
                assert!(len <= memory.capacity(*slot), "a write longer than its slot");
                let inode = self.check(shard, *file, *position, len);
                let content = Arc::from(&memory.bytes(*slot)[..len]);
                memory.pin(*slot);
                self.step(Step::WriteStart { id, inode, position: *position, content });
            }
            DiskRequest::Read { file, position, slot, len } => {
                assert!(*len as usize <= memory.capacity(*slot), "a read longer than its slot");
                let aligned = position.is_multiple_of(BLOCK_BYTES as u64)
                    && (*len as usize).is_multiple_of(BLOCK_BYTES);
                assert!(aligned && *len > 0, "a read at {position} of {len} bytes");
                self.inode(shard, *file);
            }
            DiskRequest::Flush { file } => {
                let inode = self.inode(shard, *file);
                self.step(Step::FlushStart { id, inode });
            }
            DiskRequest::SyncFolder { path } => {
                self.step(Step::SyncStart { id, path: path.clone() })
            }
            DiskRequest::Close { file } => {
                let busy = self.started.iter().find(|((of, _), started)| {
                    *of == shard && file_of(&started.request) == Some(*file)
                });
                assert!(busy.is_none(), "{file:?} is closed under {busy:?}");
            }
            _ => {}
        }
        let earlier = self.started.insert((shard, op), Started { request, id });
        assert!(earlier.is_none(), "{op:?} is in flight already");
    }

    /// # Panics
    /// If the request is not in flight.
    pub fn finish(
        &mut self,
        shard: u16,
        op: OpId,
        fault: Option<Fault>,
        memory: &mut SimMemory,
    ) -> DiskDone {
        let Started { request, id } =
            self.started.remove(&(shard, op)).expect("an order in flight");
        let refused = match fault {
            Some(Fault::Refuse(error)) => Some(error),
            _ => None,
        };
        let ok = refused.is_none();
        match &request {
            DiskRequest::Write { file, position, slot, len } => {
                memory.unpin(*slot);
                match fault {
                    Some(Fault::Lose) => self.step(Step::WriteLost { id }),
                    Some(Fault::Misdirect { blocks }) => {
                        self.step(Step::WriteLost { id });
                        let bytes = &memory.bytes(*slot)[..*len as usize];
                        self.misdirect(
                            shard,
                            *file,
                            *position + u64::from(blocks) * BLOCK_BYTES as u64,
                            bytes,
                        );
                    }
                    _ => self.step(Step::WriteEnd { id, ok }),
                }
                memory.release(*slot);
            }
            DiskRequest::Flush { .. } => self.step(Step::FlushEnd { id, ok }),
            DiskRequest::SyncFolder { .. } => self.step(Step::SyncEnd { id, ok }),
            _ => {}
        }
        match refused {
            Some(error) => DiskDone::Failed(error),
            None => self.carry_out(shard, request, memory),
        }
    }

    /// Kills the process that submitted the requests, while its machine keeps running. Requests in `carried_out`
    /// complete, and the other in-flight requests never happen. Writes that were not fsynced stay in the cache.
    pub fn abandon(&mut self, carried_out: &BTreeSet<(u16, OpId)>) {
        for (key, Started { request, id }) in std::mem::take(&mut self.started) {
            let is_done = carried_out.contains(&key);
            match request {
                DiskRequest::Write { .. } if is_done => self.step(Step::WriteEnd { id, ok: true }),
                DiskRequest::Write { .. } => self.step(Step::WriteLost { id }),
                DiskRequest::Flush { .. } if is_done => self.step(Step::FlushEnd { id, ok: true }),
                DiskRequest::SyncFolder { .. } if is_done => {
                    self.step(Step::SyncEnd { id, ok: true })
                }
                DiskRequest::MakeFolder { path } if is_done => self.step(Step::MakeFolder { path }),
                DiskRequest::Remove { path } if is_done => self.step(Step::Remove { path }),
                _ => {}
            }
        }
        for inode in std::mem::take(&mut self.handles).into_values() {
            self.step(Step::Close { inode });
        }
    }

    /// Executes the part of a request that takes effect on completion.
    fn carry_out(&mut self, shard: u16, request: DiskRequest, memory: &mut SimMemory) -> DiskDone {
        match request {
            DiskRequest::MakeFolder { path } => self.step(Step::MakeFolder { path }),
            DiskRequest::List { path } => {
                let listed = self.files.list(&path).map(|(path, inode)| ListedFile {
                    name: name_of(path).into(),
                    bytes: self.files.live(inode).len() as u64,
                });
                return DiskDone::Listed { files: listed.collect() };
            }
            DiskRequest::Open { file, path } => {
                let Some(inode) = self.files.lookup(&path) else {
                    return DiskDone::Failed(DiskError::Missing);
                };
                self.step(Step::Open { inode });
                self.open(shard, file, inode);
                return DiskDone::Opened { bytes: self.files.live(inode).len() as u64 };
            }
            DiskRequest::Create { file, path, bytes } => {
                return self.create(shard, file, path, bytes);
            }
            DiskRequest::Read { file, position, slot, len } => {
                let inode = self.inode(shard, file);
                if !self.files.is_readable(inode, position..position + u64::from(len)) {
                    return DiskDone::Failed(DiskError::Io);
                }
                let live = self.files.live(inode);
                let (start, len) = (position as usize, len as usize);
                match live.get(start..start + len) {
                    Some(bytes) => memory.deliver_read(slot, bytes),
                    None => return DiskDone::Failed(DiskError::Io),
                }
            }
            DiskRequest::Rename { file, to } => {
                let inode = self.inode(shard, file);
                let Some(from) = self.files.name_of(inode).cloned() else {
                    return DiskDone::Failed(DiskError::Missing);
                };
                assert_eq!(from.directory, to.directory, "a rename across disks");
                self.step(Step::Rename { inode, from, to });
            }
            DiskRequest::Close { file } => {
                let inode = self.handles.remove(&(shard, file)).expect("an open file");
                self.step(Step::Close { inode });
            }
            DiskRequest::Remove { path } => self.step(Step::Remove { path }),
            DiskRequest::Space { directory } => {
                return DiskDone::Space { free_bytes: self.free_bytes(directory) };
            }
            DiskRequest::Write { .. }
            | DiskRequest::Flush { .. }
            | DiskRequest::SyncFolder { .. } => {}
        }
        DiskDone::Done
    }

    fn create(&mut self, shard: u16, file: FileId, path: DiskPath, bytes: u64) -> DiskDone {
        if self.files.lookup(&path).is_some() {
            return DiskDone::Failed(DiskError::Exists);
        }
        if !self.files.folder_exists(&crate::disk::image::folder_of(&path)) {
            return DiskDone::Failed(DiskError::Missing);
        }
        if self.free_bytes(path.directory) < bytes {
            return DiskDone::Failed(DiskError::Full);
        }
        let inode = self.files.next_inode();
        self.step(Step::Create { inode, path, bytes });
        self.open(shard, file, inode);
        DiskDone::Done
    }

    fn misdirect(&mut self, shard: u16, file: FileId, position: u64, bytes: &[u8]) {
        let inode = self.inode(shard, file);
        let size = self.files.live(inode).len();
        let start = position as usize % size;
        let len = bytes.len().min(size - start);
        self.files.damage(inode, start as u64, len, |target| target.copy_from_slice(&bytes[..len]));
    }

    fn open(&mut self, shard: u16, file: FileId, inode: InodeId) {
        // A driver tracks a rename for only one handle, and would consider the other handle's file lost.
        let has_handle = self.handles.values().any(|open| *open == inode);
        assert!(
            !has_handle,
            "{:?} is opened twice: a handle has leaked",
            self.files.name_of(inode)
        );

        let earlier = self.handles.insert((shard, file), inode);
        assert!(earlier.is_none(), "{file:?} is open already");
    }

    fn inode(&self, shard: u16, file: FileId) -> InodeId {
        *self
            .handles
            .get(&(shard, file))
            .unwrap_or_else(|| panic!("{file:?} of shard {shard} is not open"))
    }

    fn check(&self, shard: u16, file: FileId, position: u64, len: usize) -> InodeId {
        let inode = self.inode(shard, file);
        let aligned =
            position.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES);
        assert!(aligned && len > 0, "a write at {position} of {len} bytes");
        let size = self.files.live(inode).len() as u64;
        assert!(
            position + len as u64 <= size,
            "a write to {position}+{len} of a file of {size} bytes"
        );
        inode
    }

    fn step(&mut self, step: Step) {
        self.files.apply(&step);
        if let Some(trace) = &mut self.trace {
            trace.push(step);
        }
    }
}

fn file_of(request: &DiskRequest) -> Option<FileId> {
    match request {
        DiskRequest::Read { file, .. }
        | DiskRequest::Write { file, .. }
        | DiskRequest::Flush { file }
        | DiskRequest::Rename { file, .. }
        | DiskRequest::Open { file, .. }
        | DiskRequest::Create { file, .. }
        | DiskRequest::Close { file } => Some(*file),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::image::disk_path;

    const DIRECTORY: DirectoryId = DirectoryId(0);
    const FILE: FileId = FileId(1);

    struct Rig {
        disk: SimDisk,
        memory: SimMemory,
        ops: u64,
    }

    impl Rig {
        /// A disk with the folder `lanes` and, in it, the open file `a` of 16 KiB.
        fn new() -> Self {
            let mut rig = Rig { disk: SimDisk::new(), memory: SimMemory::new(1), ops: 0 };
            rig.disk.record();
            rig.done(DiskRequest::MakeFolder { path: at("lanes") });
            rig.done(DiskRequest::Create { file: FILE, path: at("lanes/a"), bytes: 16384 });
            rig
        }

        fn durable() -> Self {
            let mut rig = Self::new();
            rig.durable_file();
            rig
        }

        fn done(&mut self, request: DiskRequest) {
            assert_eq!(self.disk.apply(0, request, &mut self.memory), DiskDone::Done);
        }

        fn start(&mut self, request: DiskRequest) -> OpId {
            self.ops += 1;
            self.disk.start(0, OpId(self.ops), request, &mut self.memory);
            OpId(self.ops)
        }

        fn write(&mut self, position: u64, byte: u8) -> DiskRequest {
            let slot = self.memory.allocate(4096);
            self.memory.bytes_mut(slot).fill(byte);
            DiskRequest::Write { file: FILE, position, slot, len: 4096 }
        }

        fn durable_file(&mut self) {
            self.done(DiskRequest::Flush { file: FILE });
            self.done(DiskRequest::SyncFolder { path: at("lanes") });
        }
    }

    fn at(path: &str) -> DiskPath {
        disk_path(DIRECTORY, path)
    }

    #[test]
    fn a_created_file_needs_both_a_flush_and_a_folder_sync() {
        let mut rig = Rig::new();
        assert!(rig.disk.crash(|_| false).files.is_empty());
        let kept_name = rig.disk.crash(|loose| matches!(loose, Loose::Name { .. }));
        assert!(kept_name.files[&at("lanes/a")].is_empty());
        rig.durable_file();
        assert_eq!(rig.disk.files().loose(), []);
        assert_eq!(*rig.disk.crash(|_| false).files[&at("lanes/a")], [0; 16384]);
    }

    #[test]
    fn flush_covers_only_writes_that_completed_before_it() {
        let mut rig = Rig::durable();
        let write = rig.write(0, 7);
        rig.done(write);
        let late_write = rig.write(4096, 8);
        let late = rig.start(late_write);
        let flush = rig.start(DiskRequest::Flush { file: FILE });
        rig.disk.finish(0, late, None, &mut rig.memory);
        rig.disk.finish(0, flush, None, &mut rig.memory);
        let image = rig.disk.crash(|_| false);
        let bytes = &image.files[&at("lanes/a")];
        assert_eq!((bytes[0], bytes[4095], bytes[4096]), (7, 7, 0));
        assert_eq!(rig.disk.crash(|_| true).files[&at("lanes/a")][4096], 8);
        assert_eq!(rig.memory.leaks(), []);
    }

    #[test]
    fn write_in_flight_survives_in_any_subset_of_its_sectors() {
        let mut rig = Rig::durable();
        let write = rig.write(4096, 9);
        rig.start(write);
        assert_eq!(rig.disk.files().loose().len(), 8);
        let mut number = 0;
        let image = rig.disk.crash(|_| {
            number += 1;
            number % 2 == 0
        });
        let bytes = &image.files[&at("lanes/a")][4096..];
        assert_eq!((bytes[0], bytes[511], bytes[512], bytes[1023], bytes[1024]), (0, 0, 9, 9, 0));
        assert!(
            rig.disk.files().live(InodeId(0)).iter().all(|byte| *byte == 0),
            "not yet reported"
        );
    }

    #[test]
    fn after_a_failed_flush_a_later_one_that_succeeds_makes_nothing_durable() {
        let mut rig = Rig::durable();
        let write = rig.write(0, 7);
        rig.done(write);
        let flush = rig.start(DiskRequest::Flush { file: FILE });
        let refused = Some(Fault::Refuse(DiskError::Io));
        assert_eq!(
            rig.disk.finish(0, flush, refused, &mut rig.memory),
            DiskDone::Failed(DiskError::Io)
        );
        rig.done(DiskRequest::Flush { file: FILE });
        assert_eq!(rig.disk.crash(|_| false).files[&at("lanes/a")][0], 0);
    }

    #[test]
    fn names_survive_in_order_or_not_at_all() {
        let mut rig = Rig::durable();
        rig.done(DiskRequest::Rename { file: FILE, to: at("lanes/b") });
        rig.done(DiskRequest::Create { file: FileId(2), path: at("lanes/a"), bytes: 4096 });
        rig.done(DiskRequest::Remove { path: at("lanes/b") });
        let names = |image: Image| {
            image.files.into_keys().map(|path| path.relative.to_string()).collect::<Vec<_>>()
        };
        let mut asked = 0;
        let only_the_second = rig.disk.crash(|_| {
            asked += 1;
            asked == 2
        });
        assert_eq!(names(only_the_second), ["lanes/a"]);
        assert_eq!(rig.disk.crash(|_| false).files[&at("lanes/a")].len(), 16384);
        let mut asked = 0;
        let without_removal = rig.disk.crash(|_| {
            asked += 1;
            asked <= 2
        });
        assert_eq!(names(without_removal), ["lanes/a", "lanes/b"]);
        rig.done(DiskRequest::SyncFolder { path: at("lanes") });
        assert_eq!(names(rig.disk.crash(|_| false)), ["lanes/a"]);
    }

    #[test]
    fn a_replayed_trace_crashes_like_the_disk_itself() {
        let mut rig = Rig::durable();
        let write = rig.write(8192, 3);
        rig.start(write);
        let keep = |loose: &Loose| matches!(loose, Loose::Sector { position, .. } if *position < 8192 + 1024);
        let mut files = Files::load(&Image::default());
        assert!(files.crash(keep).files.is_empty());
        rig.disk.trace().iter().for_each(|step| files.apply(step));
        assert_eq!(files.crash(keep), rig.disk.crash(keep));
    }

    #[test]
    fn a_full_directory_refuses_new_files_until_one_is_removed_and_closed() {
        let mut rig = Rig::new();
        rig.disk.set_capacity(DIRECTORY, 20_000);
        let create = || DiskRequest::Create { file: FileId(2), path: at("lanes/b"), bytes: 8192 };
        assert_eq!(rig.disk.apply(0, create(), &mut rig.memory), DiskDone::Failed(DiskError::Full));
        rig.done(DiskRequest::Remove { path: at("lanes/a") });
        rig.done(DiskRequest::Close { file: FILE });
        rig.done(create());
    }

    #[test]
    fn bad_block_stays_unreadable_over_power_cuts_until_written_again() {
        let mut rig = Rig::durable();
        rig.disk.files_mut().corrupt_block(InodeId(0), 4096);
        rig.disk = SimDisk::load(&rig.disk.crash(|_| true));
        rig.disk.apply(0, DiskRequest::Open { file: FILE, path: at("lanes/a") }, &mut rig.memory);
        let slot = rig.memory.allocate(8192);
        let read = |rig: &mut Rig, position, len| {
            rig.disk.apply(
                0,
                DiskRequest::Read { file: FILE, position, slot, len },
                &mut rig.memory,
            )
        };
        let failed = DiskDone::Failed(DiskError::Io);
        assert_eq!(read(&mut rig, 0, 8192), failed);
        assert_eq!(read(&mut rig, 4096, 4096), failed);
        assert_eq!(read(&mut rig, 0, 4096), DiskDone::Done);
        let write = rig.write(4096, 7);
        rig.done(write);
        assert_eq!(read(&mut rig, 0, 8192), DiskDone::Done);
        assert_eq!(rig.memory.bytes(slot)[4096], 7);
    }

    #[test]
    fn a_misdirected_write_damages_another_place_and_leaves_its_own() {
        let mut rig = Rig::durable();
        let write = rig.write(0, 5);
        let op = rig.start(write);
        rig.disk.finish(0, op, Some(Fault::Misdirect { blocks: 2 }), &mut rig.memory);
        let bytes = &rig.disk.crash(|_| false).files[&at("lanes/a")];
        assert_eq!((bytes[0], bytes[8192], bytes[12288]), (0, 5, 0));
    }
}
