//! Command errors, each with an exit code and optional advice.

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use corelog::access::{Denial, Operation, ResourceKind};
use corelog::cluster::{FailedPrecondition, NoPlan};
use corelog::{ConsumeError, Error, ErrorCode, Refusal};
use corelog_admin::ErrorKind;
use corelog_protocol::command;
use corelog_protocol::shell::printable;

use crate::access::denial_fix;

/// The advice after a lost quorum. Retrying the command does not help.
pub const QUORUM_FIX: &str = "see `corelog cluster status`, and start the missing brokers";

/// The advice if there is no usable profile.
pub const PROFILE_FIX: &str = "set --profile or CORELOG_PROFILE to a file that `corelogd init` or \
    `corelog user add` has written for this cluster, or use --cluster-key";

/// The advice if no address accepts connections.
pub const ADDRESS_FIX: &str =
    "start a broker with `corelogd`, or set its address with --broker or CORELOG_BROKER";

const RETRY_FIX: &str = "try again in a moment";
const STATUS_FIX: &str = "see what is wrong with `corelog cluster status`";

const AUTHORITY_FIX: &str = "use a profile or key of this cluster; after a rotation of the key, \
    update the profile with `corelogd rotate-key KEY --profiles-only --profile FILE`";

const CREDENTIALS_FIX: &str = "an admin, or `corelog --cluster-key FILE`, can see the users with \
    `user list`, and write a new profile with `user rotate NAME`";

/// The list of exit codes, as shown by `corelog --help` and in the reference of errors.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  success, also if the reader of the output has closed the pipe
  1  rejected or failed; nothing was changed except what the message says
  2  invalid command line or input
  3  no broker answers
  4  unknown topic, partition, group, queue, lane, broker, user or rule
  5  the topic or user already exists
  6  some records were definitely not stored
  7  the outcome of a change or record is unknown
  8  the position is not in the partition, or its data is corrupt
  9  `cluster status`: the cluster is degraded
 10  `cluster status`: the cluster is in a critical state
 11  `produce --expect-offset`: the partition ends at another offset";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    Refused = 1,
    Input = 2,
    Unreachable = 3,
    NotFound = 4,
    Exists = 5,
    NotStored = 6,
    Unknown = 7,
    Unreadable = 8,
    Degraded = 9,
    Critical = 10,
    OffsetMismatch = 11,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

pub type Result<T, E = Failure> = std::result::Result<T, E>;

/// Error that ends a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub exit: Exit,
    /// Error message. Names the topic, partition, offset, line or file.
    pub what: String,
    /// Advice for the user.
    pub fix: Option<String>,
    /// True if the only problem is that the reader has closed the output. This case is not reported as an error.
    pub is_quiet: bool,
    /// Whether `main` must add the cluster's configured address to the message.
    pub lacks_address: bool,
    /// The missing permission, if the broker has denied a request.
    pub denial: Option<Box<Denial>>,
}

impl Failure {
    pub fn new(exit: Exit, what: impl Display) -> Self {
        Self {
            exit,
            what: what.to_string(),
            fix: None,
            is_quiet: false,
            lacks_address: false,
            denial: None,
        }
    }

    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }

    /// Adjusts the advice for a command that describes a topic or group before using it. If the describe request was
    /// denied, the advice suggests the permission for `operation`, because that permission allows both steps.
    pub fn needing(self, operation: Operation) -> Self {
        match self.denial.as_deref().cloned() {
            Some(denial)
                if denial.operation == Operation::Describe
                    && denial.kind != ResourceKind::Cluster =>
            {
                self.fix(denial_fix(&Denial { operation, ..denial }))
            }
            _ => self,
        }
    }

    /// Prefixes the message with the subject of the failed request.
    pub fn about(self, subject: impl Display) -> Self {
        Self { what: format!("{subject}: {}", self.what), ..self }
    }

    /// Converts the error of an operation. `of_cluster` converts the errors that the cluster has caused.
    pub fn of_operation(error: corelog_admin::Error, of_cluster: impl Fn(Error) -> Self) -> Self {
        match error {
            corelog_admin::Error::Cluster(error) => of_cluster(error),
            corelog_admin::Error::PartlyDone(error) => {
                let mut failure = of_cluster(error);
                failure.what += "; earlier partitions may be done";
                failure
            }
            corelog_admin::Error::Unconfirmed(ref preview) => {
                Self::new(Exit::Input, format!("{error}. The preview was:\n{preview}"))
                    .fix("use --yes to do this without confirmation")
            }
            corelog_admin::Error::Failed { kind, message, fix } => {
                let exit = match kind {
                    ErrorKind::Input => Exit::Input,
                    ErrorKind::NotFound => Exit::NotFound,
                    ErrorKind::Refused => Exit::Refused,
                    ErrorKind::OutOfRange => Exit::Unreadable,
                    ErrorKind::Unreachable => Exit::Unreachable,
                };
                Self::new(exit, message).fix(fix)
            }
        }
    }

    /// Prints the error on stderr: as two lines, or as one JSON object.
    pub fn report(&self, json: bool) {
        // Write errors are ignored: stderr may be closed.
        let mut stderr = io::stderr().lock();
        let _ = if json {
            let object = serde_json::json!({
                "error": { "message": self.what, "fix": self.fix, "exit": self.exit as u8 }
            });
            writeln!(stderr, "{object}")
        } else {
            let fix = self.fix.as_ref().map(|fix| format!("  fix: {}\n", printable(fix)));
            write!(stderr, "corelog: {}\n{}", printable(&self.what), fix.unwrap_or_default())
        };
    }
}

impl From<corelog_admin::Error> for Failure {
    fn from(error: corelog_admin::Error) -> Self {
        Self::of_operation(error, Self::from)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = exit_of(&error);
        let mut failure = Self::new(exit, &error);
        failure.fix = fix_of(&error).map(String::from);

        // For some errors, reword the client library's message, or suggest a next step that names the error's subject.
        match error {
            Error::UnknownTopic(topic) => {
                return Self::new(exit, format!("topic {topic} does not exist")).fix(format!(
                    "create it with {command}, or list the topics with `corelog topic list`",
                    command = command!("corelog topic create {}", topic)
                ));
            }
            Error::UnknownPartition { topic, partition } => {
                let describe = command!("corelog topic describe {}", topic);
                return Self::new(exit, format!("topic {topic} has no partition {partition}"))
                    .fix(format!("see its partitions with {describe}"));
            }
            Error::FailedPrecondition(reason) => failure.what = format!("not done: {reason}"),
            Error::NoPlan(reason) => failure.what = format!("not done: {reason}"),
            Error::Unreachable(tried) => {
                failure.what = tried.to_string();
                failure.lacks_address = tried.attempts.is_empty();
            }
            Error::Refused(Refusal { code, message, denial, .. }) => {
                failure.lacks_address =
                    matches!(code, ErrorCode::AuthFailed | ErrorCode::AuthRequired);
                failure.what = match code {
                    _ if failure.lacks_address => format!("cannot log in: {message} ({code})"),
                    ErrorCode::AccessDenied => format!("access denied: {message}"),
                    _ if message.is_empty() => code.to_string(),
                    _ => format!("{message} ({code})"),
                };
                if let Some(denial) = denial {
                    failure = Self::new(exit, format!("access denied: {denial}"))
                        .fix(denial_fix(&denial));
                    failure.denial = Some(denial);
                }
            }
            _ => {}
        }
        failure
    }
}

fn exit_of(error: &Error) -> Exit {
    match error {
        Error::UnknownTopic(_)
        | Error::UnknownPartition { .. }
        | Error::FailedPrecondition(
            FailedPrecondition::UnknownBroker { .. } | FailedPrecondition::UnknownLane { .. },
        )
        | Error::NoPlan(NoPlan::UnknownBroker { .. }) => Exit::NotFound,
        _ if error.code() == Some(ErrorCode::UnknownTopic) => Exit::NotFound,
        // The address does not belong to a cluster member. Exit code 1 would wrongly suggest that the cluster refused
        // the request.
        _ if error.code() == Some(ErrorCode::BrokerRemoved) => Exit::Unreachable,
        _ if !error.is_definite() => Exit::Unknown,
        Error::QuorumLost { .. } | Error::Unreachable(_) | Error::DeadlineExceeded { .. } => {
            Exit::Unreachable
        }
        Error::OffsetOutOfRange { .. }
        | Error::RangeCorrupt { .. }
        | Error::Unpack { .. }
        | Error::CorruptEntry { .. }
        | Error::NotDense { .. } => Exit::Unreadable,
        Error::InvalidArgument(_) | Error::InvalidRecord(_) => Exit::Input,
        _ => Exit::Refused,
    }
}

/// Returns the advice for an error. Covers only advice that is the same for every command.
fn fix_of(error: &Error) -> Option<&'static str> {
    Some(match error {
        Error::OutcomeUnknown(pending) => return fix_of(pending.cause()),
        Error::OffsetMismatch { .. } => {
            "read the partition up to its end, and then expect that offset"
        }
        Error::FailedPrecondition(_) | Error::NoPlan(_) if exit_of(error) == Exit::NotFound => {
            "see brokers and lanes with `corelog cluster status --all`"
        }
        Error::FailedPrecondition(reason) if reason.is_temporary() => RETRY_FIX,
        Error::NoPlan(reason) => match reason {
            NoPlan::NoPlace { .. } => "start another broker, or undrain one",
            NoPlan::ControllerUnreachable => STATUS_FIX,
            NoPlan::TooFewBrokers { .. } => {
                "add brokers with `corelogd add-brokers`, or start or undrain those that exist"
            }
            NoPlan::OnlyCopy { .. } => "start that broker",
            NoPlan::NoRoom { .. } => "add a disk to that broker's `data`, or free space there",
            _ if reason.is_temporary() => RETRY_FIX,
            _ => return None,
        },
        Error::Unfinished { .. } => {
            "see `corelog cluster status --all` and the brokers' logs, then run the command again to continue"
        }
        Error::QuorumLost { .. } => QUORUM_FIX,
        Error::Unreachable(tried)
            if tried.attempts.iter().any(|attempt| attempt.advertised_by.is_some()) =>
        {
            "see which brokers run with `corelog cluster status`"
        }
        Error::Unreachable(tried) if !tried.attempts.is_empty() => ADDRESS_FIX,
        Error::DeadlineExceeded { sent: false } => "allow more time with --timeout",
        Error::Tls { .. } => AUTHORITY_FIX,
        Error::Login { .. } => PROFILE_FIX,
        _ => match error.code()? {
            ErrorCode::AuthFailed => CREDENTIALS_FIX,
            ErrorCode::AuthRequired => PROFILE_FIX,
            ErrorCode::AccessDenied => {
                "an admin can show the user's rules with `corelog acl list USER`"
            }
            ErrorCode::InvalidTopic => {
                "use 1 to 249 letters, digits, dots, hyphens and underscores"
            }
            ErrorCode::KeysWouldMove => {
                "copy the records into a new topic, or add --force if no old record matters"
            }
            ErrorCode::KeyRequired => "give keys with --key-separator or --key",
            ErrorCode::StorageFull => "free disk space on the broker; it resumes automatically",
            ErrorCode::Unsupported => {
                "the broker has another version: use the `corelog` command of that version"
            }
            ErrorCode::SecurityDisabled => "give the cluster a key with `corelogd init`",
            ErrorCode::LastAdmin => "first add another with `corelog user add NAME --role admin`",
            ErrorCode::QuotaExceeded => "slow down, or ask an operator: see `corelog quota list`",
            ErrorCode::NoQuorum => QUORUM_FIX,
            // The client has already retried until the timeout.
            ErrorCode::NotLeader | ErrorCode::Recovering | ErrorCode::StorageUnavailable => {
                STATUS_FIX
            }
            code if code.may_retry() => RETRY_FIX,
            _ => return None,
        },
    })
}

/// Converts the error of a request about a topic.
pub fn of_topic(topic: &str) -> impl Fn(Error) -> Failure {
    move |error| {
        if error.code() == Some(ErrorCode::TopicExists) {
            let alter = command!("corelog topic alter {}", topic);
            return Failure::new(Exit::Exists, format!("topic {topic} already exists"))
                .fix(format!("change it with {alter}, or create with --if-missing"));
        }

        let names_topic = matches!(error, Error::UnknownTopic(_) | Error::UnknownPartition { .. });
        let mut failure = Failure::from(error);
        if failure.exit == Exit::Unknown {
            let describe = command!("corelog topic describe {}", topic);
            failure = failure.fix(format!("see the current state with {describe}"));
        }
        if names_topic || failure.denial.is_some() {
            failure
        } else {
            failure.about(format!("topic {topic}"))
        }
    }
}

impl From<ConsumeError> for Failure {
    fn from(ConsumeError { topic, partition, error }: ConsumeError) -> Self {
        let failure =
            Self::new(Exit::Unreadable, format!("topic {topic}, partition {partition}: {error}"));
        match error {
            Error::OffsetOutOfRange { offset, committed_end, .. } if offset > committed_end => {
                failure.fix(format!(
                    "that is beyond the current end; to wait for new records: --partition \
                     {partition} --from end --follow"
                ))
            }
            Error::OffsetOutOfRange { log_start, .. } => failure.fix(format!(
                "the record has expired or was deleted; the oldest record: --partition \
                 {partition} --from offset:{log_start}"
            )),
            Error::RangeCorrupt { end, .. } | Error::Unpack { end, .. } => {
                failure.fix(format!("to skip it: --partition {partition} --from offset:{end}"))
            }
            Error::CorruptEntry { .. } | Error::NotDense { .. } => failure,
            error => of_topic(&topic)(error),
        }
    }
}

/// Prints a non-fatal problem on stderr.
pub fn warn(json: bool, message: &str) {
    let line = match json {
        true => serde_json::json!({ "warning": { "message": message } }).to_string(),
        false => printable(&format!("corelog: warning: {message}")),
    };
    // Ignore write errors, because stderr may be closed.
    let _ = writeln!(io::stderr(), "{line}");
}

/// Converts errors from writing the output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let mut failure = Self::new(Exit::Refused, format!("cannot write the output: {error}"));
        failure.is_quiet = error.kind() == io::ErrorKind::BrokenPipe;
        failure
    }
}
