//! A trace of one ext4 file system and one TCP port, from the kernel's tracepoints. Needs root and Linux 6.4.
//!
//! These tracepoints are below both system calls and io_uring, so they see every write and fsync, however it was
//! submitted. Points in time are expressed as line numbers in the trace.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use corelog_rig::os;

const TRACEFS: &str = "/sys/kernel/tracing";
const DISK_EVENTS: [&str; 3] =
    ["iomap/iomap_dio_complete", "ext4/ext4_sync_file_enter", "ext4/ext4_sync_file_exit"];

/// A private trace buffer, which does not affect other users of tracefs.
pub struct Tracer {
    instance: PathBuf,
}

impl Tracer {
    /// Mounts tracefs if necessary, so call it after [`os::keep_mounts`].
    pub fn is_available() -> bool {
        let events = Path::new(TRACEFS).join("events");
        if !events.exists() {
            _ = os::run(Command::new("mount").args(["-t", "tracefs", "tracefs", TRACEFS]));
        }
        DISK_EVENTS.iter().all(|event| events.join(event).exists())
    }

    /// Traces the file system of `data`, and the packets that come from `port`.
    pub fn start(data: &Path, port: u16) -> Result<Self> {
        let instance = Path::new(TRACEFS).join(format!("instances/corelog-{}", std::process::id()));
        fs::create_dir(&instance).with_context(|| instance.display().to_string())?;
        let tracer = Self { instance };
        // A single counter puts the events of all cores in an exact order.
        tracer.set("trace_clock", "counter")?;

        let (major, minor) = os::device_of(data)?;
        for event in DISK_EVENTS {
            tracer.enable(event, &format!("dev == {}", major << 20 | minor))?;
        }
        // This tracepoint is on the receive side. Over loopback, a packet reaches it during the sender's system call.
        tracer.enable("tcp/tcp_probe", &format!("dport == {port} && data_len > 0"))?;
        Ok(tracer)
    }

    fn enable(&self, event: &str, filter: &str) -> Result<()> {
        self.set(&format!("events/{event}/filter"), filter)?;
        self.set(&format!("events/{event}/enable"), "1")
    }

    fn set(&self, file: &str, value: &str) -> Result<()> {
        fs::write(self.instance.join(file), value).with_context(|| format!("cannot set {file}"))
    }

    /// Also saves a copy of the trace in `file`.
    pub fn finish(self, file: &Path) -> Result<Trace> {
        self.set("tracing_on", "0")?;
        let text = fs::read_to_string(self.instance.join("trace"))?;
        fs::write(file, &text)?;
        Trace::parse(&text)
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        _ = fs::remove_dir(&self.instance);
    }
}

#[derive(Default)]
pub struct Trace {
    writes: Vec<Write>,
    /// The successful fsyncs, in completion order.
    flushes: Vec<Flush>,
    /// The trace line of the first packet to each client.
    replies: BTreeMap<SocketAddr, usize>,
}

/// Direct reads have the same tracepoint, so the broker must not read during a trace.
struct Write {
    inode: u64,
    bytes: Range<u64>,
    ended: usize,
}

struct Flush {
    inode: u64,
    began: usize,
    ended: usize,
}

impl Trace {
    fn parse(text: &str) -> Result<Self> {
        let mut trace = Self::default();
        let mut flushing = BTreeMap::new();
        for (moment, line) in text.lines().enumerate() {
            let field = |name: &str| {
                let value = line.split_once(name).and_then(|(_, rest)| rest.split(' ').next());
                value.with_context(|| format!("no `{name}` in: {line}"))
            };
            let hex = |name| anyhow::Ok(u64::from_str_radix(field(name)?, 16)?);
            let thread = line.trim_start().split(" [").next();

            if line.contains("iomap_dio_complete:") {
                // A failed write has a negative result. A successful one has advanced its offset.
                let Ok(length) = field(" ret ")?.parse::<u64>() else { continue };
                let end = hex(" offset 0x")?;
                trace.writes.push(Write {
                    inode: hex(" ino 0x")?,
                    bytes: end - length..end,
                    ended: moment,
                });
            } else if line.contains("ext4_sync_file_enter:") {
                flushing.insert(thread, moment);
            } else if line.contains("ext4_sync_file_exit:") {
                if let Some(began) = flushing.remove(&thread)
                    && field(" ret ")? == "0"
                {
                    trace.flushes.push(Flush {
                        inode: field(" ino ")?.parse()?,
                        began,
                        ended: moment,
                    });
                }
            } else if line.contains("tcp_probe:") {
                let client: SocketAddr = field(" src=")?.parse()?;
                trace.replies.entry(client).or_insert(moment);
            } else {
                ensure!(line.starts_with('#'), "unexpected in the trace: {line}");
            }
        }
        Ok(trace)
    }

    /// Returns the trace line from which these bytes are durable: the end of the first fsync that began after their
    /// last write.
    pub fn durable_at(&self, inode: u64, bytes: Range<u64>) -> Option<usize> {
        let mut writes = self.writes.iter().filter(|write| write.inode == inode);
        let write =
            writes.rfind(|write| write.bytes.start < bytes.end && bytes.start < write.bytes.end)?;
        let flush =
            self.flushes.iter().find(|flush| flush.inode == inode && flush.began > write.ended)?;
        Some(flush.ended)
    }

    pub fn replied_at(&self, client: SocketAddr) -> Option<usize> {
        self.replies.get(&client).copied()
    }

    /// Counts the fsyncs during which an fsync of another file completed.
    pub fn overlapping_flushes(&self) -> usize {
        let overlaps = |[first, second]: &&[Flush; 2]| {
            first.inode != second.inode && second.began < first.ended
        };
        self.flushes.array_windows().filter(overlaps).count()
    }
}

#[test]
fn flush_does_not_count_if_it_began_early_or_failed_or_is_of_another_file() {
    let text = "\
        a-1 [0] 0: ext4_sync_file_enter: ino 16
        b-2 [0] 1: iomap_dio_complete: ino 0x10 offset 0x2000 ret 4096
        a-1 [1] 2: ext4_sync_file_exit: ino 16 ret 0
        a-1 [0] 3: ext4_sync_file_enter: ino 16
        a-1 [0] 4: ext4_sync_file_exit: ino 16 ret -5
        a-1 [0] 5: ext4_sync_file_enter: ino 17
        b-2 [0] 6: ext4_sync_file_enter: ino 16
        a-1 [0] 7: ext4_sync_file_exit: ino 17 ret 0
        b-2 [1] 8: ext4_sync_file_exit: ino 16 ret 0";
    let trace = Trace::parse(text).unwrap();
    assert_eq!(trace.durable_at(16, 4096..4100), Some(8));
    assert_eq!(trace.durable_at(16, 8192..8200), None);
    assert_eq!(trace.overlapping_flushes(), 1);
}
