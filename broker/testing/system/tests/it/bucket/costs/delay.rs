//! A proxy that delays each HTTP request, so that a server on this host responds as slowly as one in a cloud.
//!
//! It does no parsing. The two sides of an HTTP/1 connection alternate, so the first bytes after a response start a new
//! request.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;

/// Returns the address of the proxy, which runs until the process exits.
pub fn start(server: SocketAddr, delay: Duration) -> Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;

    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // A failure closes the connection, which its broker reports.
            std::thread::spawn(move || serve(&client, &TcpStream::connect(server)?, delay));
        }
    });
    Ok(address)
}

fn serve(client: &TcpStream, server: &TcpStream, delay: Duration) -> io::Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let is_answered = AtomicBool::new(true);
    std::thread::scope(|scope| {
        scope.spawn(|| forward(server, client, || is_answered.store(true, Ordering::SeqCst)));
        forward(client, server, || {
            if is_answered.swap(false, Ordering::SeqCst) {
                std::thread::sleep(delay);
            }
        });
    });
    Ok(())
}

/// Copies bytes until one side closes or fails.
fn forward(mut from: &TcpStream, mut to: &TcpStream, before_write: impl Fn()) {
    let mut buffer = vec![0; 256 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        before_write();
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    _ = to.shutdown(Shutdown::Both);
}
