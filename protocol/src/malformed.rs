//! The common error of all control decoders: the bytes arrived intact but break a rule of their format.

use crate::error_code::ErrorCode;

/// A control part that breaks a rule of its frame kind. Answered with [`ErrorCode::Malformed`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed control: {reason}")]
pub struct MalformedError {
    /// The broken rule, for log lines.
    pub reason: &'static str,
}

impl MalformedError {
    /// An error with this reason.
    pub const fn new(reason: &'static str) -> Self {
        Self { reason }
    }

    /// Error code for the answer.
    pub const fn code(self) -> ErrorCode {
        ErrorCode::Malformed
    }
}
