//! The part of HTTP/1.1 that the admin port needs: one GET or HEAD per connection, without a body.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::str::FromStr;
use std::time::{Duration, Instant};

use corelog_driver::monitor::NoResult;

const HEAD_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 100;
/// Time limits for a whole request and a whole response, however slowly their bytes flow.
const READ_TIME_MAX: Duration = Duration::from_secs(5);
const WRITE_TIME_MAX: Duration = Duration::from_secs(30);
/// Rows in one page of a list.
const ROWS: usize = 50;

/// The policy allows only the console's own files, and forbids scripts to turn text into markup.
const HEADERS: &str = "Allow: GET, HEAD\r\nCache-Control: no-store\r\nConnection: close\r\n\
    Content-Security-Policy: default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    object-src 'none'; require-trusted-types-for 'script'\r\n\
    Cross-Origin-Resource-Policy: same-origin\r\nReferrer-Policy: no-referrer\r\nX-Content-Type-Options: nosniff\r\n";

#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("the request is malformed, too long or incomplete")]
    Malformed,
    #[error("the parameter `{0}` is invalid")]
    Parameter(&'static str),
    #[error("this host name is not allowed: add it to `admin.hosts`, or use the IP address")]
    UnknownHost,
    #[error("not found")]
    NotFound,
    #[error("the admin port is read-only")]
    Method,
    #[error("too many requests at once: try again")]
    Busy,
    #[error("the cluster has not answered yet")]
    Pending,
    #[error(transparent)]
    Monitor(#[from] NoResult),
    #[error(transparent)]
    Cluster(#[from] corelog::Error),
    #[error("cannot start a client: {0}")]
    Client(io::Error),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    Get,
    Head,
}

#[derive(Debug)]
pub struct Request {
    pub method: Method,
    pub host: String,
    pub path: String,
    query: BTreeMap<String, String>,
}

impl Request {
    /// Waits for the first byte of a request.
    pub fn begins(stream: &TcpStream) -> bool {
        let peeked =
            stream.set_read_timeout(Some(READ_TIME_MAX)).and_then(|()| stream.peek(&mut [0]));
        peeked.map_or_else(|error| error.kind() == io::ErrorKind::Interrupted, |count| count > 0)
    }

    pub fn read(mut stream: &TcpStream) -> Result<Self, HttpError> {
        let (mut bytes, mut length, begun) = (vec![0; HEAD_BYTES_MAX], 0, Instant::now());
        loop {
            // Once the time is up, `set_read_timeout` rejects the zero duration, which ends the loop.
            let limited =
                stream.set_read_timeout(Some(READ_TIME_MAX.saturating_sub(begun.elapsed())));
            match limited.and_then(|()| stream.read(&mut bytes[length..])) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => return Err(HttpError::Malformed),
                Ok(count) => length += count,
            }
            let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
            let mut head = httparse::Request::new(&mut headers);
            if head.parse(&bytes[..length]).map_err(|_| HttpError::Malformed)?.is_complete() {
                return Self::from_head(&head);
            }
        }
    }

    fn from_head(head: &httparse::Request<'_, '_>) -> Result<Self, HttpError> {
        let target = head.path.unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let host = head.headers.iter().find(|it| it.name.eq_ignore_ascii_case("host"));
        Ok(Self {
            method: match head.method {
                Some("GET") => Method::Get,
                Some("HEAD") => Method::Head,
                _ => return Err(HttpError::Method),
            },
            // Browsers always send a host. Simple probes may not.
            host: host.map_or("localhost".into(), |it| String::from_utf8_lossy(it.value).into()),
            path: path.into(),
            query: form_urlencoded::parse(query.as_bytes()).into_owned().collect(),
        })
    }

    /// A parameter of the query. Empty if it is absent.
    pub fn text(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }

    pub fn number<T: FromStr>(&self, name: &'static str) -> Result<Option<T>, HttpError> {
        let text = Some(self.text(name)).filter(|it| !it.is_empty());
        text.map(|it| it.parse().map_err(|_| HttpError::Parameter(name))).transpose()
    }

    /// The page of a list that begins at the parameter `skip`.
    pub fn page<'a, T>(&self, rows: &'a [T]) -> Result<&'a [T], HttpError> {
        let rest = rows.get(self.number("skip")?.unwrap_or(0usize)..).unwrap_or_default();
        Ok(&rest[..rest.len().min(ROWS)])
    }
}

#[derive(Debug)]
pub struct Response {
    status: u16,
    content_type: &'static str,
    body: String,
}

impl Response {
    pub fn ok(content_type: &'static str, body: String) -> Self {
        Self { status: 200, content_type, body }
    }

    pub fn text(status: u16, text: &str) -> Self {
        Self { status, content_type: "text/plain; charset=utf-8", body: format!("{text}\n") }
    }

    pub fn write(self, mut stream: &TcpStream, method: Method) -> io::Result<()> {
        let Self { status, content_type, body } = self;
        let reason = if status == 200 { "OK" } else { "Error" };
        let text = format!(
            "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n{HEADERS}\r\n{}",
            body.len(),
            if method == Method::Get { body.as_str() } else { "" }
        );
        let (mut rest, begun) = (text.as_bytes(), Instant::now());
        while !rest.is_empty() {
            stream.set_write_timeout(Some(WRITE_TIME_MAX.saturating_sub(begun.elapsed())))?;
            rest = &rest[stream.write(rest)?..];
        }
        Ok(())
    }
}

impl From<HttpError> for Response {
    fn from(error: HttpError) -> Self {
        use corelog::Error::{UnknownPartition, UnknownTopic};
        let status = match error {
            HttpError::Malformed | HttpError::Parameter(_) => 400,
            HttpError::UnknownHost => 403,
            HttpError::NotFound | HttpError::Cluster(UnknownTopic(_) | UnknownPartition { .. }) => {
                404
            }
            HttpError::Method => 405,
            _ => 503,
        };
        Self::text(status, &error.to_string())
    }
}
