//! A state machine that stands in for the shard, so that tests can exercise the driver alone.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use corelog_base::io::connection::{Conn, DialId};
use corelog_base::io::disk::{
    DirectoryId, DiskDone, DiskError, DiskPath, DiskRequest, FileId, OpId,
};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::io::time::{Nanos, Now};
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_shard::ShardConfig;
use corelog_shard::effect::{Effect, Effects};
use corelog_shard::event::{Accepted, Event};
use corelog_shard::message::ShardMessage;

use crate::executor::machine::Machine;
use crate::executor::memory::DmaMemory;

/// Replies to each line that a connection sends. The first word is the command:
///
/// - `dial PORT N` connects N times, closes all connections, and reports how many succeeded and how many were refused.
/// - `echo` replies with the line itself, `who` with the shard's number, `fill N` with N bytes.
/// - `tell` sends a message to the next shard, and replies once that shard has responded.
/// - `turn` replies after a turn, `wait` after 20 ms, `disk` after running every kind of disk request.
/// - `block ADDRESS` blocks the shard until the listener at that address hangs up.
/// - `count` increments the counter `counted`, and does not reply.
/// - `bye` replies and closes the connection.
pub struct TestMachine {
    config: ShardConfig,
    lines: BTreeMap<Conn, Vec<u8>>,
    /// Connections waiting for a reply, in order.
    waiting_tell: Vec<Conn>,
    waiting_turn: Vec<Conn>,
    waiting_wake: Vec<Conn>,
    dialing: Option<Dialing>,
    tour: Option<Tour>,
    steps: u64,
    counted: u64,
    /// Ignores `Event::Stop` until a connection sends `leave`.
    stays: bool,
}

/// The connections requested by one `dial` command.
struct Dialing {
    asked: Conn,
    left: u64,
    refused: u64,
    made: Vec<Conn>,
}

/// Runs through every kind of disk request for one connection.
struct Tour {
    conn: Conn,
    stage: u64,
    slot: Option<Slot>,
}

const FILE: FileId = FileId(7);
const FILE_BYTES: u64 = 4 << 20;
/// Larger than a single I/O, and not a multiple of the I/O size.
const WRITE_BYTES: usize = (2 << 20) + 4096;

fn disk_path(path: &str) -> DiskPath {
    DiskPath { directory: DirectoryId(0), relative: path.into() }
}

impl TestMachine {
    pub fn make(config: ShardConfig) -> Box<dyn FnOnce() -> Box<dyn Machine> + Send> {
        Box::new(move || {
            Box::new(TestMachine {
                config,
                lines: BTreeMap::new(),
                waiting_tell: Vec::new(),
                waiting_turn: Vec::new(),
                waiting_wake: Vec::new(),
                dialing: None,
                tour: None,
                steps: 0,
                counted: 0,
                stays: false,
            })
        })
    }

    fn answer(conn: Conn, text: &[u8], memory: &mut DmaMemory, effects: &mut Effects) {
        let slot = memory.allocate(text.len());
        memory.bytes_mut(slot)[..text.len()].copy_from_slice(text);
        effects.send(conn, [Piece::new(slot, 0, text.len())]);
    }

    fn on_line(
        &mut self,
        conn: Conn,
        line: &str,
        now: Now,
        memory: &mut DmaMemory,
        effects: &mut Effects,
    ) {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "stay" => {
                self.stays = true;
                Self::answer(conn, b"staying\n", memory, effects);
            }
            "block" => {
                // Returns when the test has closed the connection.
                _ = TcpStream::connect(rest).expect("the test listens").read(&mut [0]);
            }
            "count" => self.counted += 1,
            "leave" => effects.push(Effect::Stopped),
            "echo" => Self::answer(conn, format!("{line}\n").as_bytes(), memory, effects),
            "who" => {
                let text = format!("{}\n", self.config.shard);
                Self::answer(conn, text.as_bytes(), memory, effects);
            }
            "fill" => {
                let bytes: usize = rest.parse().expect("a number");
                let slot = memory.allocate(bytes);
                memory.bytes_mut(slot)[..bytes].fill(b'x');
                // More pieces than fit in one system call.
                let pieces: Vec<Piece> = (0..bytes.div_ceil(1000))
                    .map(|i| Piece::new(slot, i * 1000, (bytes - i * 1000).min(1000)))
                    .collect();
                for _ in 1..pieces.len() {
                    memory.retain(slot);
                }
                effects.send(conn, pieces);
            }
            "tell" => {
                self.waiting_tell.push(conn);
                let to = ShardId((self.config.shard.0 + 1) % self.config.shards);
                let message = Box::new(ShardMessage::ViewApplied { version: 1 });
                effects.push(Effect::SendToShard { to, message });
            }
            "turn" => {
                self.waiting_turn.push(conn);
                effects.push(Effect::Turn);
            }
            "wait" => {
                self.waiting_wake.push(conn);
                // The earlier deadline replaces the later one.
                effects.push(Effect::Wake { at: now.monotonic + Nanos::from_secs(3600) });
                effects.push(Effect::Wake { at: now.monotonic + Nanos::from_millis(20) });
            }
            "disk" => {
                self.tour = Some(Tour { conn, stage: 0, slot: None });
                self.tour_on(DiskDone::Done, memory, effects);
            }
            "dial" => {
                let (port, count) = rest.split_once(' ').expect("two numbers");
                let port: u16 = port.parse().expect("a port");
                let left: u64 = count.parse().expect("a number");
                let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
                self.dialing = Some(Dialing { asked: conn, left, refused: 0, made: Vec::new() });
                for dial in (0..left).map(DialId) {
                    effects.push(Effect::Dial {
                        dial,
                        address,
                        broker: BrokerId(2),
                        shard: ShardId(3),
                    });
                }
            }
            "bye" => {
                Self::answer(conn, b"bye\n", memory, effects);
                effects.push(Effect::Close { conn, after_sends: true });
            }
            other => panic!("unknown word {other}"),
        }
    }

    /// Issues the tour's next disk request. `done` is the result of the previous one.
    fn tour_on(&mut self, done: DiskDone, memory: &mut DmaMemory, effects: &mut Effects) {
        let tour = self.tour.as_mut().expect("a tour is on");
        let path = "lanes/1/a.seg";
        let whole = WRITE_BYTES as u32;
        // These stages check the result themselves.
        if ![2, 4, 5, 10, 13, 14, 16, 20].contains(&tour.stage) {
            assert_eq!(done, DiskDone::Done, "before stage {}", tour.stage);
        }
        let request = match tour.stage {
            0 => DiskRequest::MakeFolder { path: disk_path("lanes/1") },
            1 => DiskRequest::Open { file: FILE, path: disk_path("lanes/1/none") },
            2 => {
                assert_eq!(done, DiskDone::Failed(DiskError::Missing));
                DiskRequest::Create { file: FILE, path: disk_path(path), bytes: FILE_BYTES }
            }
            3 => DiskRequest::Create { file: FileId(8), path: disk_path(path), bytes: FILE_BYTES },
            4 => {
                assert_eq!(done, DiskDone::Failed(DiskError::Exists));
                let bytes = 1 << 60;
                DiskRequest::Create { file: FileId(9), path: disk_path("lanes/1/huge"), bytes }
            }
            5 => {
                // ext4 returns EFBIG beyond 16 TiB; a full disk returns ENOSPC.
                let DiskDone::Failed(_) = done else { panic!("{done:?}") };
                DiskRequest::Flush { file: FILE }
            }
            6 => {
                let slot = memory.allocate(WRITE_BYTES);
                for (index, word) in memory.bytes_mut(slot).as_chunks_mut().0.iter_mut().enumerate()
                {
                    *word = (index as u64).to_le_bytes();
                }
                // The write owns one reference, and the tour the other.
                memory.retain(slot);
                tour.slot = Some(slot);
                DiskRequest::Write { file: FILE, position: 4096, slot, len: whole }
            }
            7 => {
                memory.bytes_mut(tour.slot.expect("written")).fill(0xee);
                DiskRequest::Flush { file: FILE }
            }
            8 => {
                let slot = tour.slot.expect("written");
                DiskRequest::Read { file: FILE, position: 4096, slot, len: whole }
            }
            9 => {
                let slot = tour.slot.expect("read");
                let (words, _) = memory.bytes(slot)[..WRITE_BYTES].as_chunks::<8>();
                for (index, word) in words.iter().enumerate() {
                    assert_eq!(*word, (index as u64).to_le_bytes());
                }
                // Reading past the end returns fewer bytes than requested.
                DiskRequest::Read { file: FILE, position: FILE_BYTES - 4096, slot, len: 8192 }
            }
            10 => {
                assert_eq!(done, DiskDone::Failed(DiskError::Io));
                memory.release(tour.slot.take().expect("read"));
                DiskRequest::Rename { file: FILE, to: disk_path("lanes/1/b.seg") }
            }
            11 => DiskRequest::SyncFolder { path: disk_path("lanes/1") },
            12 => DiskRequest::List { path: disk_path("lanes/1") },
            13 => {
                let DiskDone::Listed { files } = done else { panic!("{done:?}") };
                let names: Vec<_> = files.iter().map(|file| (&*file.name, file.bytes)).collect();
                assert_eq!(names, [("b.seg", FILE_BYTES)]);
                DiskRequest::List { path: disk_path("no/such/folder") }
            }
            14 => {
                assert_eq!(done, DiskDone::Listed { files: Vec::new() });
                DiskRequest::Close { file: FILE }
            }
            15 => DiskRequest::Open { file: FILE, path: disk_path("lanes/1/b.seg") },
            16 => {
                assert_eq!(done, DiskDone::Opened { bytes: FILE_BYTES });
                DiskRequest::Close { file: FILE }
            }
            17 => DiskRequest::Remove { path: disk_path("lanes/1/b.seg") },
            // Removing a missing file is not an error.
            18 => DiskRequest::Remove { path: disk_path("lanes/1/b.seg") },
            19 => DiskRequest::Space { directory: DirectoryId(0) },
            20 => {
                let DiskDone::Space { free_bytes } = done else { panic!("{done:?}") };
                assert!(free_bytes > 0);
                let conn = tour.conn;
                self.tour = None;
                Self::answer(conn, b"toured\n", memory, effects);
                return;
            }
            _ => unreachable!("the tour is over"),
        };
        tour.stage += 1;
        effects.push(Effect::Disk { op: OpId(tour.stage), request });
    }
}

impl Machine for TestMachine {
    fn step(&mut self, now: Now, event: Event, memory: &mut DmaMemory, effects: &mut Effects) {
        self.steps += 1;
        match event {
            Event::Start => effects.push(Effect::Ready),
            Event::Stop if self.stays => {}
            Event::Stop => effects.push(Effect::Stopped),
            Event::Opened(Accepted { conn, .. }) | Event::KafkaOpened(Accepted { conn, .. }) => {
                self.lines.insert(conn, Vec::new());
                effects.push(Effect::Receive { conn, target: None });
            }
            Event::Dialed { .. } | Event::DialRefused { .. } => {
                let dialing = self.dialing.as_mut().expect("somebody asked");
                dialing.left -= 1;
                match event {
                    Event::Dialed { conn, .. } => dialing.made.extend(conn),
                    _ => dialing.refused += 1,
                }
                if dialing.left == 0 {
                    for &conn in &dialing.made {
                        effects.push(Effect::Close { conn, after_sends: false });
                    }
                    let text =
                        format!("{} stood, {} refused\n", dialing.made.len(), dialing.refused);
                    Self::answer(dialing.asked, text.as_bytes(), memory, effects);
                }
            }
            Event::Received { conn, piece } => {
                let mut text = self.lines.remove(&conn).expect("open");
                text.extend_from_slice(memory.piece(piece));
                while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                    let line = String::from_utf8_lossy(&text[..end]).into_owned();
                    text.drain(..=end);
                    self.on_line(conn, &line, now, memory, effects);
                }
                self.lines.insert(conn, text);
            }
            Event::Closed { conn } => _ = self.lines.remove(&conn),
            Event::Disk { op, done } => {
                let stage = self.tour.as_ref().map(|tour| tour.stage);
                assert_eq!(Some(op.0), stage);
                self.tour_on(done, memory, effects);
            }
            Event::FromShard { from, message } => match *message {
                ShardMessage::ViewApplied { version: 1 } => {
                    let message = Box::new(ShardMessage::ViewApplied { version: 2 });
                    effects.push(Effect::SendToShard { to: from, message });
                }
                _ => {
                    let conn = self.waiting_tell.remove(0);
                    Self::answer(conn, b"told\n", memory, effects);
                }
            },
            Event::Turn => {
                for conn in self.waiting_turn.drain(..) {
                    Self::answer(conn, b"turned\n", memory, effects);
                }
            }
            Event::Woken => {
                for conn in self.waiting_wake.drain(..) {
                    Self::answer(conn, b"woken\n", memory, effects);
                }
            }
            Event::Sent { .. }
            | Event::Progressed { .. }
            | Event::PeerClosed { .. }
            | Event::DiskPaced { .. }
            | Event::AddressesResolved { .. }
            | Event::SpaceMeasured { .. }
            | Event::DiskQuotasMeasured { .. }
            | Event::SyncMeasured { .. }
            | Event::HealthReported { .. }
            | Event::HealthEvaluated { .. }
            | Event::Offloaded
            | Event::AuditFlushed
            | Event::Bucket { .. }
            | Event::Verified { .. }
            | Event::CoreSampled(_)
            | Event::DriverCounted { .. }
            | Event::DirectoriesAged { .. }
            | Event::FoundingPermitted
            | Event::JournalLost { .. }
            | Event::DirectoryLost { .. } => {}
        }
    }

    fn each_counter(&self, visit: &mut dyn FnMut(&'static str, u64)) {
        visit("steps", self.steps);
        visit("counted", self.counted);
    }
}
