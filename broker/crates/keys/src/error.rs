//! [`KeyError`]: a key, a certificate or their file cannot be used.

use std::io;
use std::path::{Path, PathBuf};

/// Why a key or a certificate cannot be used. Each message says how to fix the problem. No message contains any part of
/// a secret.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("Cannot {action} {path} ({error}): check the path, its owner and its permissions.")]
    File { path: PathBuf, action: &'static str, error: io::Error },
    /// The file was read, but its content is invalid.
    #[error("{path} {problem}.")]
    Content { path: PathBuf, problem: String },
    #[error("Cannot issue a certificate ({0}): check the host names in the configuration.")]
    Issue(#[from] rcgen::Error),
    #[error("Cannot set up TLS ({0}): check the cluster key.")]
    Tls(#[from] rustls::Error),
    #[error(
        "Cannot fetch the keys for tokens from {url} ({reason}): check `oauth.keys` and `oauth.keys_ca`."
    )]
    Fetch { url: String, reason: String },
}

impl KeyError {
    pub(crate) fn file(path: &Path, action: &'static str, error: io::Error) -> Self {
        Self::File { path: path.to_owned(), action, error }
    }

    pub(crate) fn content(path: &Path, problem: impl Into<String>) -> Self {
        Self::Content { path: path.to_owned(), problem: problem.into() }
    }
}
