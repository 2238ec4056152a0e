//! Measures a 100-byte round trip over loopback to the broker's core. No request can be faster than this.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use anyhow::Result;

use super::{Options, Pinned, time_each};
use crate::latency::Latencies;

const BYTES: usize = 100;

pub fn run(options: &Options) -> Result<Latencies> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let echo = Pinned::start(options.cores.broker, move || {
        let mut bytes = [0; BYTES];
        loop {
            match server.read(&mut bytes)? {
                0 => return Ok(()),
                count => server.write_all(&bytes[..count])?,
            }
        }
    });
    let span = options.span;
    let load = Pinned::start(options.cores.load, move || {
        let mut bytes = [7; BYTES];
        time_each(span, || {
            client.write_all(&bytes)?;
            client.read_exact(&mut bytes)
        })
    });
    echo.join()?;
    load.join()
}
