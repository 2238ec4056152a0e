//! The parts of an operation: its input, its result and its errors.

use clap::Args;
use schemars::JsonSchema;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{Consent, Preview, Session};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An operation's input, with a method to run it. An operation that is not a [`Change`] is read-only.
pub trait Operation: Args + DeserializeOwned + JsonSchema {
    type Output: Serialize + JsonSchema;

    /// Front ends run a change through [`Change::carry_out`].
    fn run(&self, session: &Session) -> Result<Self::Output>;

    /// Fails if the result covers only part of the work. The front ends show the result, followed by this error.
    fn check_complete(&self, _: &Self::Output) -> Result<()> {
        Ok(())
    }
}

/// An operation that changes the cluster.
pub trait Change: Operation {
    /// Describes what a run would destroy, without changing anything. There is no default implementation, so every new
    /// change must implement this method.
    fn preview(&self, session: &Session) -> Result<Preview>;

    /// Detects common mistakes that would make the cluster refuse the change. A real run leaves these checks to the
    /// cluster.
    fn check(&self, _: &Session) -> Result<()> {
        Ok(())
    }

    /// Returns the preview of a change that is likely to succeed.
    fn dry_run(&self, session: &Session) -> Result<Preview> {
        self.check(session)?;
        self.preview(session)
    }

    /// Runs the change, unless it would destroy data without consent.
    fn carry_out(&self, session: &Session, consent: Consent) -> Result<Self::Output> {
        consent.check(|| self.preview(session))?;
        self.run(session)
    }

    /// Returns any input that the equivalent command reads from stdin instead of its arguments, as one line of JSON.
    fn standard_input(&self) -> Option<String> {
        None
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Cluster(#[from] corelog::Error),
    /// A change has failed partway through while processing the partitions one by one.
    #[error("{0}. Earlier partitions may be done: repeat the operation")]
    PartlyDone(corelog::Error),
    #[error("not confirmed, so nothing was changed")]
    Unconfirmed(Box<Preview>),
    /// The operation itself has found a problem. `fix` is the next step.
    #[error("{message}: {fix}")]
    Failed { kind: ErrorKind, message: String, fix: String },
}

/// Determines the exit code and the HTTP status.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    Input,
    NotFound,
    Refused,
    OutOfRange,
    Unreachable,
}

impl ErrorKind {
    pub fn error(self, message: impl ToString, fix: impl Into<String>) -> Error {
        Error::Failed { kind: self, message: message.to_string(), fix: fix.into() }
    }
}

/// Deserializes a list that means "all" if omitted. An empty list is rejected, because it may come from a script's
/// filter that matched nothing.
pub(crate) fn non_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<Vec<T>, D::Error> {
    let list = Vec::deserialize(input)?;
    if list.is_empty() {
        return Err(D::Error::custom("a list is empty; leave the field out to choose all"));
    }
    Ok(list)
}

/// Declares the input of an operation: a struct that is parsed from a command line, a query or JSON.
///
/// An unknown field is refused. Otherwise a mistyped `partition` would mean all partitions.
macro_rules! input {
    ($definition:item) => {
        #[derive(clap::Args, Debug, serde::Deserialize, schemars::JsonSchema)]
        #[serde(deny_unknown_fields)]
        $definition
    };
}
pub(crate) use input;

/// Declares results: structs that derive their JSON and its schema. Each line specifies a field's name, type and value.
///
/// ```text
/// struct Disk(status: &DiskStatus) {
///     failed: bool = status.has_failed,
/// }
/// ```
///
/// This generates a public struct with the field `failed`, and the constructor `Disk::of(status)`. A field without a
/// value is initialized from the argument of the same name.
#[macro_export]
macro_rules! results {
    ($(
        $(#[$attribute:meta])*
        struct $name:ident($($argument:ident: $argument_type:ty),*) {
            $($(#[$field_attribute:meta])* $field:ident: $field_type:ty $(= $value:expr)?,)*
        }
    )*) => {$(
        #[derive(Clone, Debug, serde::Serialize, schemars::JsonSchema)]
        $(#[$attribute])*
        pub struct $name {
            $($(#[$field_attribute])* pub $field: $field_type,)*
        }

        impl $name {
            pub fn of($($argument: $argument_type),*) -> Self {
                Self { $($field $(: $value)?,)* }
            }
        }
    )*};
}

results! {
    /// The name of a topic, group or queue that was deleted.
    struct Deleted(name: &str) {
        deleted: String = name.into(),
    }
}
