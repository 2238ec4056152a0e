//! Times a disk or a connection without any broker. The tuner's probe and the bench's baseline both use this.

mod job;
mod queue;

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

pub use job::{Job, Operation, Outcome, Pattern};
pub use queue::Buffer;

/// The alignment of direct I/O.
pub const BLOCK_BYTES: u64 = 4096;
/// A sleep that lets a core and a disk become idle.
pub const PAUSE: Duration = Duration::from_millis(1);
/// The byte that [`round_trips`] sends.
pub const PING: u8 = 1;

/// Runs `act` repeatedly for `time`, and at least once. Returns how long each call took, in ns.
pub fn repeat(time: Duration, mut act: impl FnMut() -> io::Result<()>) -> io::Result<Vec<u64>> {
    let (end, mut samples) = (Instant::now() + time, Vec::new());
    while samples.is_empty() || Instant::now() < end {
        let begin = Instant::now();
        act()?;
        samples.push(nanos_since(begin));
    }
    Ok(samples)
}

/// Times round trips of one byte to an [`echo`], in ns.
pub fn round_trips(mut stream: impl Read + Write, time: Duration) -> io::Result<Vec<u64>> {
    repeat(time, || {
        let mut byte = [PING];
        stream.write_all(&byte)?;
        stream.read_exact(&mut byte)?;
        if byte == [PING] {
            Ok(())
        } else {
            Err(io::Error::other("the other side is not `probe --listen`"))
        }
    })
}

/// Sends each byte back, up to a zero or the end of the stream.
pub fn echo(mut stream: impl Read + Write) -> io::Result<()> {
    let mut byte = [0];
    loop {
        match stream.read_exact(&mut byte) {
            Ok(()) if byte != [0] => stream.write_all(&byte)?,
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
            _ => return Ok(()),
        }
    }
}

/// The time since `begin`, in ns.
pub fn nanos_since(begin: Instant) -> u64 {
    begin.elapsed().as_nanos() as u64
}

/// The rate of something that took `nanos`.
pub fn per_second(amount: u64, nanos: u64) -> u64 {
    (amount as f64 * 1e9 / nanos.max(1) as f64) as u64
}
