//! Threads that connect, send malformed frames, read until the broker closes the connection, and connect again.

use std::io::{self, Write};
use std::net::{Shutdown, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::Result;
use corelog_protocol::ids::ShardId;
use corelog_protocol::preamble::Preamble;
use corelog_rig::load::wire;
use corelog_rig::{PATIENCE, os};

use super::connections::{connect, source};
use super::frames::{Defect, Generator};

const THREADS: u64 = 4;
const FRAMES_PER_SECOND_MAX: f64 = 20_000.0;
/// Maximum number of frames per connection.
const FRAMES_MAX: u64 = 24;
/// The broker closes a connection on the tenth defect that counts against it, and ignores any later frames.
const COUNTED_MAX: u32 = 9;

/// Counts of the frames and connections sent.
#[derive(Clone, Default, Debug)]
pub struct Sent {
    pub frames: u64,
    by_defect: [u64; Defect::ALL.len()],
    pub connections: u64,
    /// Connections that the broker should have closed, but did not.
    pub left_open: u64,
    pub seconds: f64,
}

impl Sent {
    pub fn by_defect(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Defect::ALL.into_iter().map(|(defect, text)| (text, self.by_defect[defect as usize]))
    }

    fn add(&mut self, other: &Self) {
        self.frames += other.frames;
        self.connections += other.connections;
        self.left_open += other.left_open;
        for (sum, count) in self.by_defect.iter_mut().zip(other.by_defect) {
            *sum += count;
        }
    }
}

/// Sends all frames. The threads have the lowest priority, since real senders would not use the broker's CPUs.
pub fn run(address: SocketAddr, frames: u64) -> Result<Sent> {
    let start = Instant::now();
    let mut all = Sent::default();
    std::thread::scope(|scope| {
        let spawn = |number| scope.spawn(move || send(address, frames, number, start));
        let threads: Vec<_> = (0..THREADS).map(spawn).collect();
        threads.into_iter().try_for_each(|thread| os::join(thread).map(|sent| all.add(&sent)))
    })?;
    all.seconds = start.elapsed().as_secs_f64();
    Ok(all)
}

fn send(address: SocketAddr, frames: u64, number: u64, start: Instant) -> Result<Sent> {
    os::lowest_priority()?;
    let mut generator = Generator::new(1 + number);
    let frames = frames.div_ceil(THREADS);
    let rate = FRAMES_PER_SECOND_MAX / THREADS as f64;
    let mut sent = Sent::default();
    while sent.frames < frames {
        let due = start + Duration::from_secs_f64(sent.frames as f64 / rate);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let bytes = conversation(&mut generator, frames - sent.frames, &mut sent);
        let source = source((number as usize) << 8 | (sent.connections as usize & 0xff));
        let mut stream = connect(source, address)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        sent.connections += 1;
        // Fails if the broker closes the connection before everything is sent.
        let _ = stream.write_all(&bytes);
        let _ = stream.shutdown(Shutdown::Write);
        if let Err(error) = io::copy(&mut stream, &mut io::sink()) {
            sent.left_open += u64::from(error.kind() == io::ErrorKind::WouldBlock);
        }
    }
    Ok(sent)
}

/// Generates the bytes of one connection. Only the last frame breaks the stream, so the broker has to read all frames.
/// A quarter of the connections send no hello, in which case the first frame is also the last.
fn conversation(generator: &mut Generator, frames_max: u64, sent: &mut Sent) -> Vec<u8> {
    let has_hello = generator.below(4) > 0;
    let mut bytes = match has_hello {
        true => wire::opening(ShardId::ANY),
        false => Preamble { shard: ShardId::ANY }.encode().to_vec(),
    };
    let count = if has_hello { (1 + generator.below(FRAMES_MAX)).min(frames_max) } else { 1 };
    let mut counted = 0;
    for at in 0..count {
        let is_last = at + 1 == count;
        let (defect, frame) = generator.next(!is_last && counted < COUNTED_MAX);
        counted += u32::from(defect.is_counted());
        bytes.extend_from_slice(&frame);
        sent.frames += 1;
        sent.by_defect[defect as usize] += 1;
        if defect.ends_the_stream() {
            break;
        }
    }
    bytes
}
