//! Errors of commands, each with an exit code, and with advice if there is any.

use std::io::{self, Write};
use std::process::ExitCode;

use corelog::access::{Denial, Operation, ResourceKind};
use corelog::cluster::{FailedPrecondition, NoPlan};
use corelog::{ConsumeError, Error, ErrorCode, Refusal};

use crate::access::denial_fix;

/// The next step after a lost quorum. Trying again does not help.
pub const QUORUM_FIX: &str = "see `corelog cluster status`, and start the missing brokers";

/// The next step without a usable profile.
pub const PROFILE_FIX: &str = "set --profile or CORELOG_PROFILE to a file that `corelogd init` or \
    `corelog user add` has written for this cluster, or use --cluster-key";

const AUTHORITY_FIX: &str = "use a profile or key of this cluster; after a rotation of the key, \
    update the profile with `corelogd rotate-key KEY --profiles-only --profile FILE`";

const CREDENTIALS_FIX: &str = "an admin, or `corelog --cluster-key FILE`, can see the users with \
    `user list`, and write a new profile with `user rotate NAME`";

/// Shown by `corelog --help`, and listed in the README.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  success, also if the reader of the output has closed the pipe
  1  rejected or failed; nothing was changed except what the message says
  2  invalid command line or input
  3  no broker answers
  4  unknown topic, partition, group, queue, lane, broker, user or rule
  5  the topic or user exists already
  6  some records were definitely not stored
  7  the outcome of a change or record is unknown
  8  the position is not in the partition, or its data is corrupt
  9  `cluster status`: the cluster is degraded
 10  `cluster status`: the cluster is in a critical state";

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
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Error that ends a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub exit: Exit,
    /// Error message. Names the topic, partition, offset, line or file.
    pub what: String,
    /// Advice for the user.
    pub fix: Option<String>,
    /// The reader has closed the output, which is not an error.
    pub is_quiet: bool,
    /// The missing right, if the broker has denied a request.
    pub denial: Option<Box<Denial>>,
}

impl Failure {
    pub fn new(exit: Exit, what: impl Into<String>) -> Self {
        Self { exit, what: what.into(), fix: None, is_quiet: false, denial: None }
    }

    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }

    fn denied(denial: &Denial) -> Self {
        let failure = Self::new(Exit::Refused, format!("access denied: {denial}"));
        Self { denial: Some(Box::new(denial.clone())), ..failure.fix(denial_fix(denial)) }
    }

    /// For a command that describes a topic or group before it uses it. Suggests the right that allows both steps.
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

    pub fn unreachable(what: String) -> Self {
        Self::new(Exit::Unreachable, what).fix(
            "start a broker with `corelogd`, or set its address with --broker or CORELOG_BROKER",
        )
    }

    /// Converts the error of a request about a topic.
    pub fn of_topic(broker: &str, topic: &str, error: &Error) -> Self {
        let mut failure = Self::of_request(broker, topic, error);
        if failure.exit == Exit::Unknown {
            failure.fix =
                Some(format!("see the current state with `corelog topic describe {topic}`"));
        }
        failure
    }

    /// Converts the error of a request. `topic` is empty if the request is not about a topic.
    pub fn of_request(broker: &str, topic: &str, error: &Error) -> Self {
        let what = |text: &str| match topic {
            "" => text.to_owned(),
            topic => format!("topic {topic}: {text}"),
        };
        match error {
            Error::UnknownTopic(topic) => {
                Self::new(Exit::NotFound, format!("topic {topic} does not exist")).fix(format!(
                    "create it with `corelog topic create {topic}`, or list the topics with `corelog topic list`"
                ))
            }
            Error::UnknownPartition { topic, partition } => {
                Self::new(Exit::NotFound, format!("topic {topic} has no partition {partition}"))
                    .fix(format!("see its partitions with `corelog topic describe {topic}`"))
            }
            Error::FailedPrecondition(FailedPrecondition::UnknownBroker { .. } | FailedPrecondition::UnknownLane { .. })
            | Error::NoPlan(NoPlan::UnknownBroker { .. }) => {
                Self::new(Exit::NotFound, what(&error.to_string()))
                    .fix("see brokers and lanes with `corelog cluster status --all`")
            }
            Error::FailedPrecondition(reason) => {
                let failure = Self::new(Exit::Refused, what(&format!("not done: {reason}")));
                match reason.is_temporary() {
                    true => failure.fix("try again in a moment"),
                    false => failure,
                }
            }
            Error::NoPlan(why) => {
                let failure = Self::new(Exit::Refused, what(&format!("not done: {why}")));
                match why {
                    NoPlan::NoPlace { .. } => {
                        failure.fix("start another broker with `join = true`, or undrain one")
                    }
                    NoPlan::ControllerUnreachable => failure.fix("see what is wrong with `corelog cluster status`"),
                    NoPlan::TooFewBrokers { .. } => failure.fix("add brokers with `corelogd \
                        add-brokers`, or start or undrain those that exist"),
                    NoPlan::OnlyCopy { .. } => failure.fix("start that broker"),
                    NoPlan::NoRoom { .. } => failure.fix("add a disk to that broker's `data`, or free space there"),
                    _ if why.is_temporary() => failure.fix("try again in a moment"),
                    _ => failure,
                }
            }
            Error::Unfinished { .. } => Self::new(Exit::Unknown, what(&error.to_string()))
                .fix("see `corelog cluster status --all` and the brokers' logs, then run the \
                    command again to continue"),
            Error::QuorumLost { sent, .. } => {
                let exit = if *sent { Exit::Unknown } else { Exit::Unreachable };
                Self::new(exit, what(&error.to_string())).fix(QUORUM_FIX)
            }
            Error::Unreachable(tried) if tried.attempts.iter().any(|it| it.advertised_by.is_some()) => {
                Self::new(Exit::Unreachable, what(&tried.to_string()))
                    .fix("see which brokers run with `corelog cluster status`")
            }
            Error::Unreachable(tried) if tried.attempts.is_empty() => {
                Self::new(Exit::Unreachable, what(&format!("{tried} through {broker}")))
            }
            Error::Unreachable(tried) => Self::unreachable(tried.to_string()),
            Error::DeadlineExceeded { sent: false } => {
                Self::new(Exit::Unreachable, what(&error.to_string()))
                    .fix("allow more time with --timeout")
            }
            Error::Tls { .. } => Self::new(Exit::Refused, error.to_string()).fix(AUTHORITY_FIX),
            Error::Login { .. } => Self::new(Exit::Refused, error.to_string()).fix(PROFILE_FIX),
            Error::Refused(refusal) if matches!(refusal.code, ErrorCode::AuthFailed | ErrorCode::AuthRequired) => {
                let what = format!("cannot log in at {broker}: {} ({})", refusal.message, refusal.code);
                let is_wrong = refusal.code == ErrorCode::AuthFailed;
                Self::new(Exit::Refused, what).fix(if is_wrong { CREDENTIALS_FIX } else { PROFILE_FIX })
            }
            Error::Refused(refusal) => Self::of_refusal(topic, refusal, what),
            Error::OffsetOutOfRange { .. }
            | Error::RangeCorrupt { .. }
            | Error::Unpack { .. }
            | Error::CorruptEntry { .. }
            | Error::NotDense { .. } => Self::new(Exit::Unreadable, what(&error.to_string())),
            Error::InvalidArgument(_) | Error::InvalidRecord(_) => {
                Self::new(Exit::Input, what(&error.to_string()))
            }
            error if error.is_definite() => Self::new(Exit::Refused, what(&error.to_string())),
            error => Self::new(Exit::Unknown, what(&error.to_string())),
        }
    }

    /// Converts a refusal by the broker. `what` adds the topic to a message.
    fn of_refusal(topic: &str, refusal: &Refusal, what: impl Fn(&str) -> String) -> Self {
        match refusal.code {
            ErrorCode::TopicExists => {
                Self::new(Exit::Exists, format!("topic {topic} exists already")).fix(format!(
                    "change it with `corelog topic alter {topic}`, or create with --if-missing"
                ))
            }
            ErrorCode::AccessDenied => match &refusal.denial {
                Some(denial) => Self::denied(denial),
                None => {
                    Self::new(Exit::Refused, what(&format!("access denied: {}", refusal.message)))
                        .fix("an admin can show the user's rules with `corelog acl list USER`")
                }
            },
            ErrorCode::UnknownTopic => Self::new(Exit::NotFound, what(&refusal.message)),
            code => {
                let text = match &*refusal.message {
                    "" => code.to_string(),
                    message => format!("{message} ({code})"),
                };
                let exit = if code.is_definite() { Exit::Refused } else { Exit::Unknown };
                let failure = Self::new(exit, what(&text));
                match code {
                    ErrorCode::InvalidTopic => failure
                        .fix("use 1 to 249 letters, digits, dots, hyphens and underscores"),
                    ErrorCode::KeysWouldMove => failure
                        .fix("copy the records into a new topic, or add --force if no old record matters"),
                    ErrorCode::KeyRequired => failure.fix("give keys with --key-separator or --key"),
                    ErrorCode::StorageFull => {
                        failure.fix("free disk space on the broker; it resumes by itself")
                    }
                    ErrorCode::Unsupported => {
                        failure.fix("the broker has another version: use the `corelog` command of that version")
                    }
                    ErrorCode::SecurityDisabled => failure.fix("give the cluster a key with `corelogd init`"),
                    ErrorCode::LastAdmin => failure.fix("first add another with `corelog user add NAME --role admin`"),
                    ErrorCode::QuotaExceeded => failure.fix("slow down, or ask an operator: see `corelog quota list`"),
                    ErrorCode::NoQuorum => failure.fix(QUORUM_FIX),
                    // The client has tried again until the timeout.
                    ErrorCode::NotLeader | ErrorCode::Recovering | ErrorCode::StorageUnavailable => {
                        failure.fix("see what is wrong with `corelog cluster status`")
                    }
                    code if code.may_retry() => failure.fix("try again in a moment"),
                    _ => failure,
                }
            }
        }
    }

    /// Converts an error that stopped reading a partition.
    pub fn of_read(broker: &str, error: &ConsumeError) -> Self {
        let ConsumeError { topic, partition, error } = error;
        let named = |text: String| format!("topic {topic}, partition {partition}: {text}");
        match error {
            Error::OffsetOutOfRange { offset, committed_end, .. } if offset > committed_end => {
                Self::new(Exit::Unreadable, named(error.to_string())).fix(format!(
                    "that is beyond the current end; to wait for new records: --partition \
                     {partition} --from end --follow"
                ))
            }
            Error::OffsetOutOfRange { log_start, .. } => {
                Self::new(Exit::Unreadable, named(error.to_string())).fix(format!(
                    "the record has expired or was deleted; the oldest record: --partition \
                     {partition} --from offset:{log_start}"
                ))
            }
            Error::RangeCorrupt { end, .. } | Error::Unpack { end, .. } => {
                Self::new(Exit::Unreadable, named(error.to_string()))
                    .fix(format!("to skip it: --partition {partition} --from offset:{end}"))
            }
            Error::CorruptEntry { .. } | Error::NotDense { .. } => {
                Self::new(Exit::Unreadable, named(error.to_string()))
            }
            error => Self::of_topic(broker, topic, error),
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
            let fix = self.fix.as_ref().map(|fix| format!("  fix: {fix}\n")).unwrap_or_default();
            write!(stderr, "corelog: {}\n{fix}", self.what)
        };
    }
}

/// Prints a problem on stderr that does not end the command.
pub fn warn(json: bool, message: &str) {
    let line = match json {
        true => serde_json::json!({ "warning": { "message": message } }).to_string(),
        false => format!("corelog: warning: {message}"),
    };
    // Stderr may be closed.
    let _ = writeln!(io::stderr(), "{line}");
}

/// Errors of writing the output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let mut failure = Self::new(Exit::Refused, format!("cannot write the output: {error}"));
        failure.is_quiet = error.kind() == io::ErrorKind::BrokenPipe;
        failure
    }
}
