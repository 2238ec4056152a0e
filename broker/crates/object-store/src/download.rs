//! Downloads a URL with a single GET request over HTTPS, using the same HTTP client as the stores.

use std::error::Error;
use std::time::Duration;
use std::{env, io, iter, panic, thread};

use reqwest::redirect::Policy;
use reqwest::{Client, NoProxy, Proxy, StatusCode};
use rustls::ClientConfig;

/// The proxy is taken from the first of these variables that holds a valid address.
const PROXY_VARIABLES: [&str; 6] =
    ["ALL_PROXY", "all_proxy", "HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy"];

/// Blocks until the body at `url` has arrived. Does not follow redirects, and trusts only the CAs in `tls`. An error
/// gives only the cause, so the caller must add the address and advice on what to do next.
pub fn download(
    url: &str,
    tls: ClientConfig,
    time_max: Duration,
    bytes_max: usize,
) -> io::Result<Vec<u8>> {
    let run = move || -> io::Result<Vec<u8>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let body = runtime.block_on(get(url, tls, time_max, bytes_max));
        // Shut the runtime down in the background, because dropping it would wait for a hung DNS lookup.
        runtime.shutdown_background();
        body
    };

    // Run on a separate thread, because a program may start its embedded broker inside its own async runtime, where
    // `block_on` panics.
    thread::scope(|scope| {
        let running =
            thread::Builder::new().name("corelog-https".into()).spawn_scoped(scope, run)?;
        running.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}

async fn get(
    url: &str,
    tls: ClientConfig,
    time_max: Duration,
    bytes_max: usize,
) -> io::Result<Vec<u8>> {
    let mut builder = Client::builder()
        .tls_backend_preconfigured(tls)
        .https_only(true)
        .redirect(Policy::none())
        .timeout(time_max)
        .user_agent("corelog")
        .no_proxy();
    if let Some(proxy) = proxy_of_environment() {
        builder = builder.proxy(proxy);
    }
    let client = builder.build().map_err(with_causes)?;

    let mut response = client.get(url).send().await.map_err(with_causes)?;
    if response.status() != StatusCode::OK {
        return Err(io::Error::other(format!("status {}", response.status())));
    }

    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(with_causes)? {
        if body.len() + chunk.len() > bytes_max {
            return Err(io::Error::other(format!("the response has more than {bytes_max} bytes")));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

fn proxy_of_environment() -> Option<Proxy> {
    for address in PROXY_VARIABLES.into_iter().filter_map(|name| env::var(name).ok()) {
        // The HTTP client is built without SOCKS support, so ignore a SOCKS proxy and connect directly.
        if address.starts_with("socks") && address.contains("://") {
            return None;
        }
        if let Ok(proxy) = Proxy::all(address) {
            return Some(proxy.no_proxy(NoProxy::from_env()));
        }
    }
    None
}

/// Appends the error's causes, because the client's own message is only "error sending request". The causes distinguish
/// a timeout from a bad certificate.
fn with_causes(error: reqwest::Error) -> io::Error {
    let error = error.without_url();
    let mut texts = vec![error.to_string()];
    let causes = iter::successors(error.source(), |&cause| cause.source());
    texts.extend(causes.map(|cause| cause.to_string()));
    io::Error::other(texts.join(": "))
}
