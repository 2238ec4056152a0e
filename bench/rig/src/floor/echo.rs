//! A round trip of 100 bytes over the loopback to the broker's core. No request can be faster.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::Instant;

use corelog_runtime::Listener;

use super::Options;
use super::server::{ExecutorThread, accept};
use crate::latency::Latencies;
use crate::load::Span;
use crate::os;

const BYTES: usize = 100;

pub fn run(options: &Options) -> io::Result<Latencies> {
    let (sender, receiver) = mpsc::channel();
    let server = ExecutorThread::start(options, async move || {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let _ = sender.send(listener.local_addr()?);
        let (mut stream, mut sending) = accept(&Listener::new(listener)?).await?;
        let mut bytes = [0; BYTES];
        loop {
            match stream.read(&mut bytes).await? {
                0 => return Ok(()),
                count => sending.write_all(&bytes[..count])?,
            }
        }
    })?;
    let address = receiver.recv().map_err(|_| io::Error::other("the echo did not start"))?;
    let cpu = options.cores.load;
    let span = options.span;
    let load = std::thread::spawn(move || -> io::Result<Latencies> {
        os::pin_to(cpu)?;
        round_trips(address, BYTES, span)
    });
    let latencies = load.join().map_err(|_| io::Error::other("the echo's load panicked"))??;
    server.join()?;
    Ok(latencies)
}

/// Sends this many bytes to an echo server and waits for them, again and again.
fn round_trips(address: SocketAddr, bytes: usize, span: Span) -> io::Result<Latencies> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    let mut bytes = vec![7; bytes];
    let mut latencies = Latencies::default();
    let measure_from = Instant::now() + span.warm_up;
    loop {
        let sent = Instant::now();
        if sent >= measure_from + span.measured {
            return Ok(latencies);
        }
        stream.write_all(&bytes)?;
        stream.read_exact(&mut bytes)?;
        if sent >= measure_from {
            latencies.record(sent.elapsed());
        }
    }
}
