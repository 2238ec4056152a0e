//! A log with a memory pool and a minimal disk that loses writes in a power cut unless they were fsynced.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use corelog_base::io::disk::{
    DirectoryId, DiskDone, DiskError, DiskRequest, FileId, ListedFile, OpId,
};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::seal_body;
use corelog_protocol::entry::{Entries, EntryHeader, EntryKind};
pub use corelog_protocol::ids::PartitionId;
use corelog_protocol::ids::{ClusterId, Incarnation, LaneId, Lsn, Offset, Position};
use corelog_protocol::secret::Secret;
use corelog_testkit::SimMemory;

use crate::{
    AppendError, Appended, Body, CopyError, Io, LaneRead, Log, LogConfig, LogEvent, LogSettings,
    NewEntry, OpIds, ProducerInfo, Read, ReadId, Retention,
};

/// A file: `live` is returned by reads, `durable` survives a power cut.
#[derive(Clone, Default)]
pub struct File {
    pub live: Vec<u8>,
    pub durable: Vec<u8>,
    /// Position and bytes of each write that has not been fsynced.
    pub loose: Vec<(u64, Vec<u8>)>,
}

#[derive(Clone, Default)]
pub struct Disk {
    pub files: BTreeMap<String, File>,
    open: BTreeMap<FileId, String>,
    pub free_bytes: u64,
    pub fail_writes: bool,
    pub fail_flushes: bool,
    /// Writes to files that are being prepared find the disk full, as they can on a copy-on-write file system.
    pub is_full_for_headers: bool,
    /// An unreadable sector: file and position.
    pub unreadable: Option<(String, u64)>,
}

pub struct Rig {
    pub log: Log,
    pub memory: SimMemory,
    pub ops: OpIds,
    pub disk: Disk,
    pub now: Now,
    pub requests: VecDeque<(OpId, DiskRequest)>,
    pub events: Vec<LogEvent>,
}

pub const P: PartitionId = PartitionId(1);
pub const Q: PartitionId = PartitionId(2);

pub fn config() -> LogConfig {
    let mut config = LogConfig::new(
        &LogSettings::for_tests(),
        LaneId(3),
        DirectoryId(0),
        ClusterId(77),
        Incarnation(1),
        5,
    );
    config.segment_bytes = 64 << 10;
    config.segment_bytes_first = 64 << 10;
    config.body_bytes_max = 8 << 10;
    config.tail_cache_bytes = 1 << 20;
    config
}

/// Base offset and body of a batch.
type StoredBatch = (u64, Vec<u8>);

/// The first lost offset, and the first offset after the range.
type LostRange = (u64, u64);

impl Disk {
    pub fn new() -> Self {
        Self { free_bytes: 1 << 30, ..Self::default() }
    }

    /// The disk after a power cut. `keep` chooses which of the writes that were not fsynced survive.
    pub fn after_power_cut(&self, mut keep: impl FnMut(&str, u64) -> bool) -> Self {
        let mut disk = Self { open: BTreeMap::new(), ..self.clone() };
        for (name, file) in &mut disk.files {
            for (position, bytes) in std::mem::take(&mut file.loose) {
                if keep(name, position) {
                    let at = position as usize;
                    file.durable[at..at + bytes.len()].copy_from_slice(&bytes);
                }
            }
            file.live.clone_from(&file.durable);
        }
        disk
    }

    /// Closes all files, as when the process is killed. Writes that were not fsynced stay readable.
    pub fn forget_handles(&mut self) {
        self.open.clear();
    }

    /// The file that this request writes or fsyncs.
    pub fn file_changed_by(&self, request: &DiskRequest) -> Option<&str> {
        match request {
            DiskRequest::Write { file, .. } | DiskRequest::Flush { file } => Some(&self.open[file]),
            _ => None,
        }
    }

    pub fn segments(&self) -> Vec<&str> {
        self.files.keys().filter(|name| name.ends_with(".seg")).map(String::as_str).collect()
    }

    /// Position of these bytes in a file.
    pub fn find(&self, name: &str, bytes: &[u8]) -> usize {
        let mut windows = self.files[name].durable.windows(bytes.len());
        windows.position(|window| window == bytes).expect("they are durable")
    }

    /// The first segment that holds these bytes, and their position in it.
    pub fn locate(&self, bytes: &[u8]) -> (String, usize) {
        let at =
            |name: &str| self.files[name].durable.windows(bytes.len()).position(|it| it == bytes);
        self.segments()
            .into_iter()
            .find_map(|name| Some((name.to_owned(), at(name)?)))
            .expect("durable")
    }

    /// Flips four bits of a byte, durably. A single wrong bit in a header would be corrected.
    pub fn flip(&mut self, name: &str, at: usize) {
        let file = self.files.get_mut(name).expect("a file to damage");
        file.live[at] ^= 0x55;
        file.durable[at] ^= 0x55;
    }

    pub fn carry_out(&mut self, memory: &mut SimMemory, request: &DiskRequest) -> DiskDone {
        match request {
            DiskRequest::MakeFolder { .. } | DiskRequest::SyncFolder { .. } => DiskDone::Done,
            DiskRequest::List { path } => {
                let prefix = format!("{}/", path.relative);
                let listed = |(name, file): (&String, &File)| {
                    name.strip_prefix(&prefix)
                        .map(|name| ListedFile { name: name.into(), bytes: file.live.len() as u64 })
                };
                DiskDone::Listed { files: self.files.iter().filter_map(listed).collect() }
            }
            DiskRequest::Open { file, path } => match self.files.get(&*path.relative) {
                Some(found) => {
                    self.open.insert(*file, path.relative.to_string());
                    DiskDone::Opened { bytes: found.live.len() as u64 }
                }
                None => DiskDone::Failed(DiskError::Missing),
            },
            DiskRequest::Create { file, path, bytes } => {
                if self.files.contains_key(&*path.relative) {
                    return DiskDone::Failed(DiskError::Exists);
                }
                if *bytes > self.free_bytes {
                    return DiskDone::Failed(DiskError::Full);
                }
                self.free_bytes -= bytes;
                let zeros = vec![0; *bytes as usize];
                let new = File { live: zeros.clone(), durable: zeros, loose: Vec::new() };
                self.files.insert(path.relative.to_string(), new);
                self.open.insert(*file, path.relative.to_string());
                DiskDone::Done
            }
            DiskRequest::Read { file, position, slot, len } => {
                let block = BLOCK_BYTES as u64;
                assert!(position.is_multiple_of(block) && u64::from(*len).is_multiple_of(block));
                assert!(*len > 0, "direct reads are of whole blocks");
                let name = &self.open[file];
                let range = *position..*position + u64::from(*len);
                if self.unreadable.as_ref().is_some_and(|(of, at)| of == name && range.contains(at))
                {
                    return DiskDone::Failed(DiskError::Io);
                }
                let file = &self.files[name];
                let at = *position as usize;
                let bytes = file.live[at..at + *len as usize].to_vec();
                memory.deliver_read(*slot, &bytes);
                DiskDone::Done
            }
            DiskRequest::Write { file, position, slot, len } => {
                let bytes = memory.bytes(*slot)[..*len as usize].to_vec();
                memory.unpin(*slot);
                memory.release(*slot);
                if self.fail_writes {
                    return DiskDone::Failed(DiskError::Io);
                }
                if self.is_full_for_headers && self.open[file].ends_with(".new") {
                    return DiskDone::Failed(DiskError::Full);
                }
                self.write(*file, *position, bytes)
            }
            DiskRequest::Flush { file } => {
                if self.fail_flushes {
                    return DiskDone::Failed(DiskError::Io);
                }
                let file = self.files.get_mut(&self.open[file]).expect("an open file");
                for (position, bytes) in file.loose.drain(..) {
                    let at = position as usize;
                    file.durable[at..at + bytes.len()].copy_from_slice(&bytes);
                }
                DiskDone::Done
            }
            DiskRequest::Rename { file, to } => {
                let from = self.open.insert(*file, to.relative.to_string()).expect("an open file");
                let moved = self.files.remove(&from).expect("a file by that name");
                let replaced = self.files.insert(to.relative.to_string(), moved);
                self.free_bytes += replaced.map_or(0, |file| file.live.len() as u64);
                DiskDone::Done
            }
            DiskRequest::Close { file } => {
                self.open.remove(file).expect("an open file");
                DiskDone::Done
            }
            DiskRequest::Remove { path } => {
                if let Some(file) = self.files.remove(&*path.relative) {
                    self.free_bytes += file.live.len() as u64;
                }
                DiskDone::Done
            }
            DiskRequest::Space { .. } => DiskDone::Space { free_bytes: self.free_bytes },
        }
    }

    fn write(&mut self, file: FileId, position: u64, bytes: Vec<u8>) -> DiskDone {
        // The device remaps an unreadable sector when it is rewritten.
        let range = position..position + bytes.len() as u64;
        self.unreadable.take_if(|(name, at)| *name == self.open[&file] && range.contains(at));
        let file = self.files.get_mut(&self.open[&file]).expect("an open file");
        let at = position as usize;
        file.live[at..at + bytes.len()].copy_from_slice(&bytes);
        file.loose.push((position, bytes));
        DiskDone::Done
    }
}

/// A body of this size with a valid CRC, different for each tag.
pub fn body(tag: u32, len: usize) -> Vec<u8> {
    let mut body = vec![0; len.max(8)];
    for (at, byte) in body.iter_mut().enumerate() {
        *byte = (tag as usize * 31 + at) as u8;
    }
    body[4..8].copy_from_slice(&tag.to_le_bytes());
    seal_body(&mut body);
    body
}

impl Rig {
    pub fn new(config: LogConfig, disk: Disk) -> Self {
        let mut rig = Self::made(config, disk);
        rig.call(|log, io| log.start(io));
        rig
    }

    /// A rig whose log is not started.
    pub fn made(config: LogConfig, disk: Disk) -> Self {
        let mut rig = Self {
            log: Log::new(config, Random::new(disk.files.len() as u64 + 9), Secret::new([3; 32])),
            memory: SimMemory::new(1),
            ops: OpIds::default(),
            disk,
            now: Now { monotonic: Monotonic(1), wall: Wall(1_000) },
            requests: VecDeque::new(),
            events: Vec::new(),
        };
        rig.log.open_partition(P, Retention::default());
        rig.log.open_partition(Q, Retention::default());
        rig
    }

    /// A rig whose log is started on this disk, and recovered.
    pub fn started(config: LogConfig, disk: Disk) -> Self {
        let mut rig = Self::new(config, disk);
        rig.run();
        let is_recovered = |event: &LogEvent| matches!(event, LogEvent::Recovered(_));
        assert!(rig.events.iter().any(is_recovered), "{:?}", rig.events);
        rig
    }

    pub fn fresh() -> Self {
        Self::started(config(), Disk::new())
    }

    pub fn call<T>(&mut self, f: impl FnOnce(&mut Log, &mut Io<'_>) -> T) -> T {
        let mut new_requests = VecDeque::new();
        let mut io = Io {
            now: self.now,
            memory: &mut self.memory,
            disk_queue: &mut new_requests,
            ops: &mut self.ops,
        };
        let result = f(&mut self.log, &mut io);
        for (op, request) in new_requests {
            if let DiskRequest::Write { slot, .. } = &request {
                self.memory.pin(*slot);
            }
            self.requests.push_back((op, request));
        }
        while let Some(event) = self.log.poll_event() {
            self.events.push(event);
        }
        result
    }

    /// Completes the first disk request that matches `is_it`.
    pub fn complete(&mut self, is_it: impl Fn(&DiskRequest) -> bool) -> DiskRequest {
        let at = self.requests.iter().position(|(_, request)| is_it(request));
        let at = at.unwrap_or_else(|| panic!("not among {:?}", self.requests));
        let (op, request) = self.requests.remove(at).expect("just found");
        let done = self.disk.carry_out(&mut self.memory, &request);
        self.call(|log, io| log.on_disk(io, op, done));
        request
    }

    /// Runs the log until it can make no more progress without time passing or new appends.
    pub fn run(&mut self) {
        for _ in 0..100_000 {
            if self.log.wants_turn(false) {
                self.call(|log, io| log.on_turn(io, None));
            } else if !self.requests.is_empty() {
                self.complete(|_| true);
            } else {
                return;
            }
        }
        panic!("the log does not come to rest: {:?}", self.requests);
    }

    /// Advances time, then runs the log until it is idle.
    pub fn pass(&mut self, millis: u64) {
        self.now.monotonic = self.now.monotonic + Nanos::from_millis(millis);
        self.now.wall.0 += millis as i64;
        self.call(|log, io| log.on_wake(io));
        self.run();
    }

    /// Advances time by `millis`, `times` times.
    pub fn pass_times(&mut self, times: u32, millis: u64) {
        (0..times).for_each(|_| self.pass(millis));
    }

    pub fn append(&mut self, partition: PartitionId, body: &[u8]) -> Result<Appended, AppendError> {
        self.append_entry(partition, body, true, None)
    }

    /// Appends a batch with producer information.
    pub fn append_of(
        &mut self,
        producer: ProducerInfo,
        batch: &[u8],
    ) -> Result<Appended, AppendError> {
        self.append_entry(producer.partition, batch, true, Some(producer))
    }

    /// Appends a batch that no client is waiting for.
    pub fn append_unawaited(
        &mut self,
        partition: PartitionId,
        body: &[u8],
    ) -> Result<Appended, AppendError> {
        self.append_entry(partition, body, false, None)
    }

    fn append_entry(
        &mut self,
        partition: PartitionId,
        body: &[u8],
        awaited: bool,
        producer: Option<ProducerInfo>,
    ) -> Result<Appended, AppendError> {
        let entry = NewEntry {
            kind: EntryKind::Batch.to_wire(),
            partition,
            partition_at: 0,
            record_count: 1,
            body: Body::Bytes(body),
            crc_checked: false,
            producer,
            awaited,
        };
        self.call(|log, io| log.append(io, entry))
    }

    /// Appends a batch, and waits until it is durable.
    pub fn commit(&mut self, partition: PartitionId, body: &[u8]) -> Offset {
        for _ in 0..100 {
            match self.append(partition, body) {
                Ok(appended) => {
                    self.run();
                    assert!(self.log.durable_end() > appended.lsn);
                    return appended.base_offset;
                }
                Err(AppendError::Busy) => self.run(),
                Err(error) => panic!("{error:?}"),
            }
        }
        panic!("no room, ever");
    }

    /// Commits one batch of `len` bytes for each tag.
    pub fn commit_each(&mut self, partition: PartitionId, tags: Range<u32>, len: usize) {
        tags.for_each(|tag| _ = self.commit(partition, &body(tag, len)));
    }

    /// The log's readable end, and the upper bound of its acknowledged entries.
    pub fn ends(&self) -> (Position, Position) {
        (self.log.readable_end(), self.log.acked_bound())
    }

    /// All LSNs reported as durable, in the order of the reports.
    pub fn durable(&self) -> Vec<u64> {
        let through = |event: &LogEvent| match event {
            LogEvent::Durable { through, .. } => Some(through.0),
            _ => None,
        };
        self.events.iter().filter_map(through).collect()
    }

    /// Reads a partition and waits for the result: the bodies with their offsets, or the reason why there are none.
    pub fn read(
        &mut self,
        partition: PartitionId,
        offset: u64,
        max: u32,
    ) -> Result<Vec<(u64, Vec<u8>)>, Read> {
        let mut pieces = Vec::new();
        let answer =
            self.call(|log, io| log.read(io, (partition, 0), Offset(offset), max, &mut pieces));
        let answer = match answer {
            Read::Waiting(id) => {
                self.run();
                let done = |event: &LogEvent| matches!(event, LogEvent::ReadDone { read, .. } if *read == id);
                let at = self.events.iter().position(done).expect("the read is answered");
                let LogEvent::ReadDone { answer, pieces: found, .. } = self.events.remove(at)
                else {
                    unreachable!()
                };
                pieces = found;
                answer
            }
            answer => answer,
        };
        let Read::Ready { bytes } = answer else {
            assert!(pieces.is_empty());
            return Err(answer);
        };
        let all = self.memory.take_pieces(pieces);
        assert_eq!(bytes as usize, all.len());
        let mut found = Vec::new();
        // Does not use `Entries`, because the log serves entries with damaged padding, which no checksum covers.
        let mut rest = all.as_slice();
        while !rest.is_empty() {
            let header = EntryHeader::decode(rest).expect("only intact entries are served");
            assert_eq!(header.partition, partition);
            let body = &rest[64..64 + header.body_len as usize];
            header.check_body(body).expect("only intact bodies are served");
            found.push((header.base_offset.0, body.to_vec()));
            rest = &rest[header.entry_bytes()..];
        }
        Ok(found)
    }

    /// Reads entries for a follower and waits for the result: the entries, and the LSN after them.
    pub fn copies(&mut self, from: Lsn, max: u32) -> Result<(Lsn, Vec<u8>), LaneRead> {
        let mut pieces = Vec::new();
        let answer = self.call(|log, io| log.read_lane(io, from, max, &mut pieces));
        self.copied(from, answer, pieces)
    }

    /// Reads one entry for another replica that has lost it.
    pub fn entry(&mut self, lsn: Lsn) -> Result<Vec<u8>, LaneRead> {
        self.copies(lsn, 1).map(|(_, entry)| entry)
    }

    /// Waits for a read of the lane's entries. Returns its first LSN, its result and its pieces.
    pub fn lane_read_done(&mut self, id: ReadId) -> (Lsn, LaneRead, Vec<Piece>) {
        self.run();
        let done = |it: &mut _| matches!(it, LogEvent::LaneReadDone { read, .. } if *read == id);
        match self.events.extract_if(.., done).next() {
            Some(LogEvent::LaneReadDone { from, answer, pieces, .. }) => (from, answer, pieces),
            _ => panic!("the read is not answered"),
        }
    }

    fn copied(
        &mut self,
        from: Lsn,
        mut answer: LaneRead,
        mut pieces: Vec<Piece>,
    ) -> Result<(Lsn, Vec<u8>), LaneRead> {
        if let LaneRead::Waiting(id) = answer {
            let (asked, found, of) = self.lane_read_done(id);
            assert_eq!(asked, from);
            (answer, pieces) = (found, of);
        }
        let LaneRead::Ready { end, bytes } = answer else {
            assert!(pieces.is_empty());
            return Err(answer);
        };
        let all = self.memory.take_pieces(pieces);
        assert_eq!(bytes as usize, all.len());
        Ok((end, all))
    }

    /// Reads all entries starting at `from`, except local entries. Also returns the result that ended the read.
    pub fn all_copies(&mut self, from: Lsn) -> (Vec<(Lsn, Vec<u8>)>, LaneRead) {
        let (mut found, mut at) = (Vec::new(), from);
        loop {
            let (end, bytes) = match self.copies(at, 1 << 16) {
                Ok(read) => read,
                Err(answer) => return (found, answer),
            };
            let mut rest = &bytes[..];
            for entry in Entries::new(&bytes) {
                let (header, _) = entry.expect("only intact entries are sent");
                let (bytes, behind) = rest.split_at(header.entry_bytes());
                rest = behind;
                if header.is_local() {
                    continue;
                }
                assert_eq!(header.lsn, at, "none is left out");
                found.push((at, bytes.to_vec()));
                at = header.next_lsn();
            }
            assert_eq!(at, end);
        }
    }

    /// Copies a leader's entries, as many as possible.
    pub fn copy(&mut self, bytes: &[u8]) -> Result<u32, CopyError> {
        self.copy_for(bytes, false)
    }

    /// Like [`Self::copy`]. If `frees_space` is set, the entries may use the disk reserve.
    pub fn copy_for(&mut self, bytes: &[u8], frees_space: bool) -> Result<u32, CopyError> {
        self.lend(bytes, |log, io, piece| log.append_copy(io, piece, frees_space, false))
    }

    /// Calls the log with these bytes in a pool buffer.
    pub fn lend<T>(
        &mut self,
        bytes: &[u8],
        f: impl FnOnce(&mut Log, &mut Io<'_>, Piece) -> T,
    ) -> T {
        let slot = self.memory.allocate(bytes.len());
        self.memory.bytes_mut(slot)[..bytes.len()].copy_from_slice(bytes);
        let result = self.call(|log, io| f(log, io, Piece::new(slot, 0, bytes.len())));
        self.memory.release(slot);
        result
    }

    /// Reads a partition starting at an offset. Skips damaged ranges, and returns them as well.
    pub fn read_all(
        &mut self,
        partition: PartitionId,
        from: u64,
    ) -> (Vec<StoredBatch>, Vec<LostRange>) {
        let (mut found, mut lost, mut at) = (Vec::new(), Vec::new(), from);
        loop {
            match self.read(partition, at, 10_000) {
                Ok(entries) => {
                    let entries: Vec<_> =
                        entries.into_iter().filter(|(offset, _)| *offset >= at).collect();
                    at = entries.last().expect("progress").0 + 1;
                    found.extend(entries);
                }
                Err(Read::AtEnd) => return (found, lost),
                Err(Read::Corrupt { from, to }) => {
                    assert!(to > from, "a corrupt range that is empty");
                    lost.push((from.0, to.0));
                    at = to.0;
                }
                Err(other) => panic!("{other:?} at {at}"),
            }
        }
    }

    /// Shuts the log down cleanly, and checks that it leaks no memory or files.
    pub fn stop(&mut self) {
        self.call(|log, io| log.stop(io));
        self.run();
        assert!(matches!(self.events.last(), Some(LogEvent::Stopped)), "{:?}", self.events);
        self.drop_events();
        assert_eq!(self.memory.leaks(), []);
        assert_eq!(self.disk.open, BTreeMap::new(), "files of a stopped log");
    }

    /// Stops the log and cuts the power. Returns the disk with only the fsynced writes.
    pub fn shut_down(&mut self) -> Disk {
        self.stop();
        self.disk.after_power_cut(|_, _| false)
    }

    pub fn drop_events(&mut self) {
        for event in self.events.drain(..) {
            match event {
                LogEvent::Replayed(entry) => self.memory.release(entry.body.slot),
                LogEvent::ReadDone { pieces, .. } | LogEvent::LaneReadDone { pieces, .. } => {
                    pieces.into_iter().for_each(|piece: Piece| self.memory.release(piece.slot));
                }
                _ => {}
            }
        }
    }
}
