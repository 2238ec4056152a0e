//! The subset of HTTP/1.1 that the admin port needs: one request per connection, and only a POST has a body.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::IpAddr;

use corelog_admin::http::{ErrorAnswer, to_json};
use corelog_admin::{Error, ErrorKind};
use corelog_driver::monitor::NoResult;
use serde::de::DeserializeOwned;

use super::stream::Stream;

/// Maximum size of the request line and headers. Leaves room for the largest token in an `Authorization` header.
const HEAD_BYTES_MAX: usize = 16 << 10;
const BODY_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 100;

pub const JSON: &str = "application/json";

/// The content security policy allows only the console's own files, and prevents scripts from turning text into markup.
const HEADERS: &str = "Cache-Control: no-store\r\nConnection: close\r\n\
    Content-Security-Policy: default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    object-src 'none'; require-trusted-types-for 'script'\r\n\
    Cross-Origin-Resource-Policy: same-origin\r\nReferrer-Policy: same-origin\r\nX-Content-Type-Options: nosniff\r\n";

pub type Result<T, E = HttpError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("the request is malformed, too long or incomplete")]
    Malformed,
    #[error("this host name is not allowed: add it to `admin.hosts`, or use the IP address")]
    UnknownHost,
    #[error("not found")]
    NotFound,
    #[error("this path does not support this method")]
    Method,
    #[error("this path makes a change, so it needs a POST")]
    PostRequired,
    #[error("the request's body must have a `Content-Length` of at most 64 KiB")]
    BodyTooLarge,
    #[error("this port needs HTTPS: use an address that begins with https://")]
    TlsRequired,
    #[error("log in first, or send a user and password (Basic) or a token (Bearer)")]
    LoginRequired,
    #[error("the user name, password or token is wrong")]
    LoginFailed,
    #[error("too many logins from this address have failed: try again in a few seconds")]
    LoginPaused,
    #[error("the request could come from a foreign web page: {0}")]
    Forged(&'static str),
    /// The request was denied. The message names the principal and the missing permission.
    #[error("{0}")]
    Denied(String),
    #[error("this console is read-only, because `admin.read_only` is set")]
    ReadOnly,
    #[error(
        "this broker has no contact with a quorum, so it cannot know this, and cannot make changes"
    )]
    NoQuorum,
    #[error(
        "this broker has no history of that moment: it keeps the last hour, and only since its start"
    )]
    NotInTimeSeries,
    #[error(
        "the search or tail has ended, because it was idle or too many are open: start it again"
    )]
    ScanEnded,
    #[error("too many requests at once: try again")]
    Busy,
    #[error("the cluster has not answered yet")]
    Pending,
    #[error("this broker's metadata is damaged, so it accepts no login: use another broker")]
    MetadataDamaged,
    #[error(transparent)]
    Monitor(#[from] NoResult),
    #[error(transparent)]
    Operation(#[from] corelog_admin::Error),
    #[error("cannot start a client: {0}")]
    Client(io::Error),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    Get,
    Head,
    Post,
}

/// An HTTP request. Does not implement `Debug`, because the headers and body contain secrets.
pub struct Request {
    pub method: Method,
    /// Address of the browser or scraper.
    pub peer: IpAddr,
    pub path: String,
    /// The query string, still URL-encoded.
    pub query: String,
    /// The headers, keyed by lowercase name. If a header is repeated, the last value wins.
    headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Request {
    /// `ask_for_body` is called if the client waits for a 100 Continue before sending its body.
    pub fn read<S: Read>(stream: &mut S, peer: IpAddr, ask_for_body: fn(&mut S)) -> Result<Self> {
        let (mut bytes, mut length) = (vec![0; HEAD_BYTES_MAX], 0);
        loop {
            match stream.read(&mut bytes[length..]) {
                Ok(0) | Err(_) => return Err(HttpError::Malformed),
                Ok(count) => length += count,
            }
            let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
            let mut head = httparse::Request::new(&mut headers);
            let status = head.parse(&bytes[..length]).map_err(|_| HttpError::Malformed)?;
            if let httparse::Status::Complete(head_bytes) = status {
                let mut request = Self::from_head(&head, peer)?;
                if request.method == Method::Post {
                    if request
                        .header("expect")
                        .is_some_and(|value| value.eq_ignore_ascii_case("100-continue"))
                    {
                        ask_for_body(stream);
                    }
                    request.read_body(bytes[head_bytes..length].chain(stream))?;
                }
                return Ok(request);
            }
        }
    }

    fn from_head(head: &httparse::Request<'_, '_>, peer: IpAddr) -> Result<Self> {
        let target = head.path.unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let headers = head.headers.iter().map(|header| {
            (header.name.to_ascii_lowercase(), String::from_utf8_lossy(header.value).into())
        });
        Ok(Self {
            method: match head.method {
                Some("GET") => Method::Get,
                Some("HEAD") => Method::Head,
                Some("POST") => Method::Post,
                _ => return Err(HttpError::Method),
            },
            peer,
            path: path.into(),
            query: query.into(),
            headers: headers.collect(),
            body: Vec::new(),
        })
    }

    /// Refuses a body of unknown or excessive length without reading it.
    fn read_body(&mut self, input: impl Read) -> Result<()> {
        let length = self.header("content-length").and_then(|it| it.parse::<usize>().ok());
        let length = length
            .filter(|it| *it <= BODY_BYTES_MAX && self.header("transfer-encoding").is_none())
            .ok_or(HttpError::BodyTooLarge)?;
        match input.take(length as u64).read_to_end(&mut self.body) {
            Ok(count) if count == length => Ok(()),
            _ => Err(HttpError::Malformed),
        }
    }

    /// `name` must be lowercase.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// The `Host` header. Browsers always send it, but simple probes may not.
    pub fn host(&self) -> &str {
        self.header("host").unwrap_or("localhost")
    }

    pub fn cookie(&self, name: &str) -> Option<&str> {
        let mut pairs =
            self.header("cookie")?.split(';').filter_map(|it| it.trim().split_once('='));
        pairs.find(|(found, _)| *found == name).map(|(_, value)| value)
    }

    /// Parses the body as JSON. The error omits the parser's message, which could quote a password.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.body).map_err(|_| HttpError::Malformed)
    }
}

/// An HTTP response. Does not implement `Debug`, because the response may set a session cookie.
pub struct Response {
    status: u16,
    content_type: &'static str,
    /// Additional header lines, each including its line ending.
    headers: String,
    body: String,
}

impl Response {
    pub fn ok(content_type: &'static str, body: String) -> Self {
        Self { status: 200, content_type, headers: String::new(), body }
    }

    pub fn text(status: u16, text: &str) -> Self {
        Self { status, ..Self::ok("text/plain; charset=utf-8", format!("{text}\n")) }
    }

    pub fn redirect(location: &str) -> Self {
        Self::text(303, &format!("see {location}")).with_header("Location", location)
    }

    /// Adds a header. The value must contain only printable ASCII.
    pub fn with_header(mut self, name: &str, value: &str) -> Self {
        self.headers += &format!("{name}: {value}\r\n");
        self
    }

    pub fn write(self, stream: Stream<'_>, method: Method) -> io::Result<()> {
        let Self { status, content_type, headers, body } = self;
        // Clients ignore the reason phrase, and RFC 9112 allows an empty one.
        let reason = if status == 200 { "OK" } else { "" };
        let text = format!(
            "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: \
             {}\r\n{HEADERS}{headers}\r\n{}",
            body.len(),
            if method == Method::Head { "" } else { body.as_str() }
        );
        stream.finish(text.as_bytes())
    }
}

impl From<corelog::Error> for HttpError {
    fn from(error: corelog::Error) -> Self {
        Self::Operation(error.into())
    }
}

impl HttpError {
    pub fn status(&self) -> u16 {
        match self {
            Self::Malformed | Self::TlsRequired => 400,
            Self::LoginRequired | Self::LoginFailed => 401,
            Self::UnknownHost | Self::Forged(_) | Self::ReadOnly | Self::Denied(_) => 403,
            Self::NotInTimeSeries | Self::NotFound => 404,
            Self::Method | Self::PostRequired => 405,
            Self::ScanEnded => 410,
            Self::BodyTooLarge => 413,
            Self::LoginPaused => 429,
            Self::Operation(Error::Unconfirmed(_)) => 428,
            Self::Operation(Error::Cluster(error) | Error::PartlyDone(error)) => {
                cluster_status(error)
            }
            Self::Operation(Error::Failed { kind, .. }) => match kind {
                ErrorKind::Input => 400,
                ErrorKind::NotFound => 404,
                ErrorKind::Refused | ErrorKind::OutOfRange => 409,
                ErrorKind::Unreachable => 503,
            },
            _ => 503,
        }
    }

    /// Converts the error into an HTTP API response.
    pub fn into_json(self) -> Response {
        let preview = match &self {
            Self::Operation(Error::Unconfirmed(preview)) => Some((**preview).clone()),
            _ => None,
        };
        let next_step = if preview.is_some() { ": add ?confirm=true to the path" } else { "" };
        match to_json(&ErrorAnswer::of(format!("{self}{next_step}"), preview)) {
            Ok(body) => Response { content_type: JSON, body, ..self.into() },
            Err(_) => self.into(),
        }
    }
}

fn cluster_status(error: &corelog::Error) -> u16 {
    use corelog::Error::{InvalidArgument, InvalidRecord, Refused, UnknownPartition, UnknownTopic};
    use corelog::ErrorCode::{AccessDenied, UnknownGroup, UnknownQueue};
    match error {
        InvalidArgument(_) | InvalidRecord(_) => 400,
        Refused(refusal) if refusal.code == AccessDenied => 403,
        Refused(refusal) if matches!(refusal.code, UnknownGroup | UnknownQueue) => 404,
        UnknownTopic(_) | UnknownPartition { .. } => 404,
        _ if error.is_definite() && !error.may_retry() => 409,
        _ => 503,
    }
}

impl From<HttpError> for Response {
    fn from(error: HttpError) -> Self {
        let response = Self::text(error.status(), &error.to_string());
        match error {
            HttpError::Method => response.with_header("Allow", "GET, HEAD"),
            HttpError::PostRequired => response.with_header("Allow", "POST"),
            _ => response,
        }
    }
}
