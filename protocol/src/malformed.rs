//! The error shared by all control decoders: the bytes arrived intact but violate their format.

/// A control part that is invalid for its frame kind. The response is
/// [`ErrorCode::Malformed`](crate::ErrorCode::Malformed).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed control: {reason}")]
pub struct MalformedError {
    /// The violated rule, for logging.
    pub reason: &'static str,
}

impl MalformedError {
    /// An error with this reason.
    pub const fn new(reason: &'static str) -> Self {
        Self { reason }
    }
}
