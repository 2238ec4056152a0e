//! An HTTP client for the admin port, Prometheus and chromedriver.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

#[derive(Debug, Default)]
pub struct Answer {
    /// 0 if there was no response.
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Answer {
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| self.body.as_str().into())
    }
}

impl std::fmt::Display for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.status, self.body)
    }
}

/// Uses HTTP/1.0, so that the response is never chunked.
pub fn get(address: SocketAddr, path: &str) -> Answer {
    send(address, &format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n"))
}

pub fn send(address: SocketAddr, request: &str) -> Answer {
    exchange(address, request)
        .unwrap_or_else(|error| Answer { body: error.to_string(), ..Answer::default() })
}

fn exchange(address: SocketAddr, request: &str) -> io::Result<Answer> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(crate::PATIENCE))?;
    stream.write_all(request.as_bytes())?;
    let (mut reader, mut head, mut body) = (BufReader::new(stream), String::new(), String::new());
    while reader.read_line(&mut head)? > 2 {}
    let length =
        head.lines().find_map(|it| it.strip_prefix("Content-Length:")?.trim().parse().ok());
    reader.take(length.unwrap_or(u64::MAX)).read_to_string(&mut body)?;
    Ok(Answer {
        status: head.split(' ').nth(1).and_then(|it| it.parse().ok()).unwrap_or(0),
        head,
        body,
    })
}
