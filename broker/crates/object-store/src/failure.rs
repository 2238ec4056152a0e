//! Converts `object_store` errors into bucket request errors.
//!
//! The original messages must not reach a log, because S3's response to a bad signature contains the access key and all
//! signed headers, including the session token. A cause therefore contains only a response's status and code, or the
//! innermost error.

use std::error::Error;
use std::iter::successors;

use corelog_base::io::bucket::{Answer, BucketError, BucketErrorKind};
use object_store::RetryError;

use crate::store::unavailable;

const CAUSE_CHARS_MAX: usize = 300;
const CODE_BYTES_MAX: usize = 64;
const CONFLICT: u16 = 409;
const RANGE_NOT_SATISFIABLE: u16 = 416;
/// The last place in which the library looks for credentials.
const INSTANCE_SERVICE: &str = "//169.254.169.254/";

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    successors(Some(error as &dyn Error), |&error| error.source())
}

/// Whether an HTTP request has failed as a whole. The library has then retried it, if that could help.
pub fn is_failed_request(error: &object_store::Error) -> bool {
    causes(error).any(|cause| cause.is::<RetryError>())
}

pub fn translate(name: &str, error: &object_store::Error) -> BucketError {
    let request = causes(error).find_map(|error| error.downcast_ref::<RetryError>());
    let status = request.and_then(RetryError::status);
    let code = request.and_then(RetryError::body).and_then(code_in);

    // The library goes by the status alone. But a 404 may also come from a proxy or be about the bucket, and a 409 may be
    // about an archived blob or a concurrent write.
    match error {
        object_store::Error::NotFound { .. }
            if status.is_none() || matches!(code, Some("NoSuchKey" | "BlobNotFound")) =>
        {
            return BucketError::new(BucketErrorKind::Missing, name, "");
        }
        object_store::Error::AlreadyExists { .. }
            if status.is_none_or(|status| status != CONFLICT)
                || code == Some("BlobAlreadyExists") =>
        {
            return BucketError::new(BucketErrorKind::Exists, name, "");
        }
        _ if status.is_some_and(|status| status == RANGE_NOT_SATISFIABLE) => {
            return too_short(name);
        }
        _ => {}
    }

    let mut cause = match (status, code) {
        (Some(status), Some(code)) => format!("the store returned {status}, {code}"),
        (Some(status), None) => format!("the store returned {status}"),
        (None, _) => without_urls(&causes(error).last().unwrap_or(error).to_string()),
    };
    if request.is_some_and(|request| request.to_string().contains(INSTANCE_SERVICE)) {
        cause =
            format!("the environment has no credentials, and the instance provides none: {cause}");
    }

    let answer = match status.map(|status| status.as_u16()) {
        // Cloudflare sends 520 to 524 for a store behind it, and S3 sends its timeout with the status 400.
        Some(408 | 429 | 500 | 502..=504 | 520..=524) => Answer::Busy,
        _ if code == Some("RequestTimeout") => Answer::Busy,
        None if request.is_some() => Answer::Unreachable,
        _ => Answer::Final,
    };
    BucketError { answer, ..unavailable(name, cause) }
}

pub fn too_short(name: &str) -> BucketError {
    BucketError::new(BucketErrorKind::Damaged, name, "it is too short")
}

/// Extracts the error code, such as `AccessDenied`, from a response.
fn code_in(body: &str) -> Option<&str> {
    let (code, _) = body.split_once("<Code>")?.1.split_once("</Code>")?;
    let is_word =
        code.len() <= CODE_BYTES_MAX && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_word.then_some(code)
}

/// Reduces a message to one line of bounded length. Removes URLs, because a URL may contain a proxy password or a
/// signature.
fn without_urls(text: &str) -> String {
    let words = text.split_whitespace().map(|word| if word.contains("://") { "URL" } else { word });
    let line = words.collect::<Vec<_>>().join(" ");
    line.chars().filter(|letter| !letter.is_control()).take(CAUSE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use object_store::aws::AmazonS3Builder;
    use object_store::{ClientOptions, ObjectStoreExt, RetryConfig};

    use super::*;

    /// Returns the error that a read produces when the server sends this response.
    fn error_after(status: &'static str, body: &'static str) -> BucketError {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            BufReader::new(&socket).lines().find(|line| line.as_ref().unwrap().is_empty());
            write!(socket, "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
                .unwrap();
        });

        // By default the client requires the host's CA certificates, even without TLS.
        let options = ClientOptions::new().with_allow_http(true).with_no_system_certificates(true);
        let store = AmazonS3Builder::new()
            .with_endpoint(endpoint)
            .with_client_options(options)
            .with_bucket_name("company")
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_skip_signature(true)
            .build()
            .unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        translate("pack", &runtime.block_on(store.get(&"pack".into())).unwrap_err())
    }

    #[test]
    fn response_is_reduced_to_its_status_and_code() {
        let body =
            "<Error><Code>SignatureDoesNotMatch</Code><Request>token:SECRET</Request></Error>";
        let error = error_after("403 Forbidden", body);

        assert_eq!(error.kind, BucketErrorKind::Unavailable);
        assert_eq!(&*error.cause, "the store returned 403 Forbidden, SignatureDoesNotMatch");
        assert_eq!(without_urls("no proxy\nhttp://me:SECRET@host"), "no proxy URL");
    }

    #[test]
    fn only_a_definite_answer_says_something_about_the_object() {
        use BucketErrorKind::{Exists, Missing, Unavailable};
        for (status, body, expected) in [
            ("404 Not Found", "<Code>NoSuchKey</Code>", (Missing, Answer::Final)),
            ("404 Not Found", "<Code>BlobNotFound</Code>", (Missing, Answer::Final)),
            ("404 Not Found", "<Code>NoSuchBucket</Code>", (Unavailable, Answer::Final)),
            ("404 Not Found", "<h1>No route</h1>", (Unavailable, Answer::Final)),
            ("409 Conflict", "<Code>BlobAlreadyExists</Code>", (Exists, Answer::Final)),
            ("409 Conflict", "<Code>BlobArchived</Code>", (Unavailable, Answer::Final)),
            (
                "409 Conflict",
                "<Code>ConditionalRequestConflict</Code>",
                (Unavailable, Answer::Final),
            ),
            ("400 Bad Request", "<Code>RequestTimeout</Code>", (Unavailable, Answer::Busy)),
            ("429 Too Many Requests", "", (Unavailable, Answer::Busy)),
            ("503 Slow Down", "<Code>SlowDown</Code>", (Unavailable, Answer::Busy)),
        ] {
            let error = error_after(status, body);
            assert_eq!((error.kind, error.answer), expected, "{status} {body}");
        }
    }
}
