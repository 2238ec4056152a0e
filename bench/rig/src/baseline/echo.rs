//! Measures a 100-byte round trip over loopback to the broker's core. No request can be faster than this.

use std::io::{Read, Write};

use anyhow::Result;

use super::{Options, Pinned, socket_pair, time_each};
use crate::latency::Latencies;

const BYTES: usize = 100;

pub fn run(options: &Options) -> Result<Latencies> {
    let (mut client, mut server) = socket_pair()?;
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
