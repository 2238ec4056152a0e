//! An HTTP client whose requests time out on a lack of progress, however large they are.
//!
//! | while the client | the request fails if |
//! | --- | --- |
//! | sends the body | the store acknowledges nothing for 30 s, because `reqwest` sets `TCP_USER_TIMEOUT` |
//! | waits for the response, or reads it | no bytes arrive within the request's [`Patience`] |
//!
//! The library's own timeouts cannot do this, because even its read timeout includes the time for sending.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use corelog_base::io::bucket::{OBJECT_BYTES_MAX, READ_SECONDS_MAX, REQUEST_SECONDS_MAX};
use futures_util::future::{Either, select};
use futures_util::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::{ClientOptions, PutPayload};
use tokio::sync::oneshot;

/// How long the store may stay silent.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    read: Duration,
    other: Duration,
}

impl Patience {
    pub const DEFAULT: Self = Self {
        read: Duration::from_secs(READ_SECONDS_MAX),
        other: Duration::from_secs(REQUEST_SECONDS_MAX),
    };
}

#[derive(Debug)]
struct PatientClient {
    client: HttpClient,
    patience: Patience,
}

/// An empty last part of a request's body. The client drops it when it has taken the whole body, which closes the channel.
struct EndOfBody {
    _sender: oneshot::Sender<()>,
}

impl AsRef<[u8]> for EndOfBody {
    fn as_ref(&self) -> &[u8] {
        &[]
    }
}

impl HttpConnector for Patience {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client =
            ReqwestConnector::default().connect(&options.clone().with_timeout_disabled())?;
        Ok(HttpClient::new(PatientClient { client, patience: *self }))
    }
}

#[async_trait::async_trait]
impl HttpService for PatientClient {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("prefix="));
        let is_read = request.method() == "GET" && !is_listing;
        let patience = if is_read { self.patience.read } else { self.patience.other };

        // Only an object's contents are large enough to take long.
        let (sender, is_sent) = oneshot::channel();
        let end = Bytes::from_owner(EndOfBody { _sender: sender });
        if request.body().as_bytes().is_some() {
            drop(end);
        } else {
            let parts: Vec<_> = request.body().clone().into_data_stream().try_collect().await?;
            *request.body_mut() = PutPayload::from_iter(parts.into_iter().chain([end])).into();
        }

        let response = match select(pin!(self.client.execute(request)), is_sent).await {
            Either::Left((response, _)) => response?,
            Either::Right((_, response)) => within(patience, response).await??,
        };

        // The caller refuses a larger object by the length in the response's head.
        let (head, body) = response.into_parts();
        let (mut chunks, mut content) = (body.bytes_stream(), Vec::new());
        while content.len() <= OBJECT_BYTES_MAX as usize
            && let Some(chunk) = within(patience, chunks.next()).await?
        {
            content.extend_from_slice(&chunk?);
        }
        if is_listing && head.status.is_success() {
            check_listing(&String::from_utf8_lossy(&content))
                .map_err(|cause| HttpError::new(HttpErrorKind::Decode, io::Error::other(cause)))?;
        }

        // Readers keep the bytes, and count only their length against the memory budget.
        content.shrink_to_fit();
        Ok(HttpResponse::from_parts(head, content.into()))
    }
}

/// The library takes any document for a complete listing, so a proxy's error page would look like an empty bucket.
fn check_listing(text: &str) -> Result<(), &'static str> {
    if !text.contains("<ListBucketResult") && !text.contains("<EnumerationResults") {
        return Err("the response is no listing");
    }
    let has_token =
        text.split_once("<NextContinuationToken>").is_some_and(|(_, rest)| !rest.starts_with('<'));
    if text.contains("<IsTruncated>true") && !has_token {
        return Err("the listing is truncated, but has no continuation token");
    }
    Ok(())
}

async fn within<T>(patience: Duration, work: impl Future<Output = T>) -> Result<T, HttpError> {
    tokio::time::timeout(patience, work).await.map_err(|_| {
        let cause = io::Error::other(format!("no answer within {} s", patience.as_secs()));
        HttpError::new(HttpErrorKind::Timeout, cause)
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::thread::{sleep, spawn};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(2);
    const MIB: usize = 1 << 20;

    /// Sends a request with this many MiB to a server, which gets the connection after the request's head.
    fn exchange(mebibytes: usize, serve: fn(BufReader<TcpStream>)) -> Result<Bytes, HttpErrorKind> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut request = HttpRequest::new(PutPayload::from(vec![7; mebibytes * MIB]).into());
        *request.method_mut() = "PUT".parse().unwrap();
        *request.uri_mut() =
            format!("http://{}/pack", listener.local_addr().unwrap()).parse().unwrap();
        spawn(move || {
            let mut socket = BufReader::new(listener.accept().unwrap().0);
            socket.by_ref().lines().find(|line| line.as_ref().unwrap().is_empty());
            serve(socket);
        });

        // The library's timeout for a whole request must not apply.
        let options = ClientOptions::new().with_allow_http(true).with_no_system_certificates(true);
        let patience = Patience { read: PATIENCE, other: PATIENCE };
        let client = patience.connect(&options.with_timeout(PATIENCE)).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let work = async { client.execute(request).await?.into_body().bytes().await };
        runtime.block_on(work).map_err(|error| error.kind())
    }

    #[test]
    fn slow_transfers_outlast_the_timeout_in_both_directions() {
        let response = exchange(64, |mut socket| {
            for _ in 0..64 {
                socket.read_exact(&mut vec![0; MIB]).unwrap();
                sleep(PATIENCE / 40);
            }
            write!(socket.get_mut(), "HTTP/1.1 200 OK\r\ncontent-length: 16\r\n\r\n").unwrap();
            for _ in 0..16 {
                socket.get_mut().write_all(b"x").unwrap();
                sleep(PATIENCE / 10);
            }
        });
        assert_eq!(response.unwrap(), "x".repeat(16));
    }

    #[test]
    fn store_that_falls_silent_times_out_before_its_response_and_within_it() {
        let before = exchange(8, |mut socket| _ = io::copy(&mut socket, &mut io::sink()));
        let within = exchange(0, |mut socket| {
            write!(socket.get_mut(), "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nx").unwrap();
            _ = io::copy(&mut socket, &mut io::sink());
        });
        assert_eq!([before, within], [Err(HttpErrorKind::Timeout), Err(HttpErrorKind::Timeout)]);
    }
}
