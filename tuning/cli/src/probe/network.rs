//! Measures one TCP connection, over loopback or to `probe --listen` on another host.
//!
//! The server echoes each byte up to the first zero. It then discards the rest, and sends one byte at the end of the
//! stream.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use corelog_tuning::probe::{PING, echo, nanos_since, per_second, repeat, round_trips};

use super::beside;
use crate::capacity::{Latency, Network};
use crate::text;

const CHUNK_BYTES: usize = 256 << 10;
const TIMEOUT: Duration = Duration::from_secs(20);

/// Serves one probe after another, until the process is terminated.
pub fn listen(address: &str) -> io::Result<()> {
    let listener = TcpListener::bind(address)?;
    text::say(&format!(
        "Waiting until Ctrl-C for: corelog-tune probe --peer {}",
        listener.local_addr()?
    ));
    loop {
        let (stream, peer) = listener.accept()?;
        if let Err(error) = serve(stream) {
            text::warn(&format!("The probe from {peer} has failed: {error}."));
        }
    }
}

pub fn loopback(cores: [usize; 2], time: Duration) -> io::Result<Network> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    beside(cores, || serve(far), || measure(near, time))
}

pub fn peer(address: &str, time: Duration) -> io::Result<Network> {
    let first = address.to_socket_addrs()?.min_by_key(|it| it.is_ipv6());
    measure(TcpStream::connect_timeout(&first.ok_or(io::ErrorKind::NotFound)?, TIMEOUT)?, time)
}

fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))
}

fn measure(mut stream: TcpStream, time: Duration) -> io::Result<Network> {
    prepare(&stream)?;
    let round_trip = Latency::of(round_trips(&stream, time / 2)?);
    let (chunk, begin, mut bytes) = (vec![0; CHUNK_BYTES], Instant::now(), 0);
    repeat(time / 2, || stream.write_all(&chunk).map(|()| bytes += CHUNK_BYTES as u64))?;
    stream.shutdown(Shutdown::Write)?;
    stream.read_exact(&mut [0])?;
    Ok(Network { bytes_per_second: per_second(bytes, nanos_since(begin)), round_trip })
}

fn serve(mut stream: TcpStream) -> io::Result<()> {
    prepare(&stream)?;
    echo(&stream)?;
    io::copy(&mut io::BufReader::with_capacity(CHUNK_BYTES, &stream), &mut io::sink())?;
    stream.write_all(&[PING])
}
