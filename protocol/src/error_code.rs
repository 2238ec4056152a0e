//! Error codes: why a request failed, as a number on the wire.
//!
//! An error is definite if the request had no effect and never will have one. After any other error the outcome is
//! unknown, and the client must say so to its user (I5).

use std::fmt;

macro_rules! error_codes {
    ($( $(#[$doc:meta])* $name:ident = $number:literal, $definite:ident, $retry:ident; )*) => {
        /// Why a request failed. The numbers are used on the wire and are never reused.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[repr(u16)]
        pub enum ErrorCode {
            $( $(#[$doc])* $name = $number, )*
        }

        impl ErrorCode {
            /// All codes, ordered by number.
            pub const ALL: &'static [Self] = &[$( Self::$name, )*];

            /// Returns the code with this number. An unknown number, from a newer broker, becomes
            /// [`ErrorCode::Unrecognized`]. 0 means "no error" and becomes `None`.
            pub const fn from_wire(value: u16) -> Option<Self> {
                match value {
                    0 => None,
                    $( $number => Some(Self::$name), )*
                    _ => Some(Self::Unrecognized),
                }
            }

            /// Name of the code, as in the documentation.
            pub const fn name(self) -> &'static str {
                match self { $( Self::$name => stringify!($name), )* }
            }

            /// Whether the request had no effect and never will have one.
            pub const fn is_definite(self) -> bool {
                match self { $( Self::$name => error_codes!(@ $definite), )* }
            }

            /// Whether the same request may succeed later, or at the broker named in the response. If a produce request
            /// is retried after an indefinite error, its batch may be stored twice, unless the producer has an id for
            /// deduplication.
            pub const fn may_retry(self) -> bool {
                match self { $( Self::$name => error_codes!(@ $retry), )* }
            }
        }
    };
    (@ definite) => { true };
    (@ indefinite) => { false };
    (@ retry) => { true };
    (@ final_) => { false };
}

error_codes! {
    // Protocol and session.
    /// The frame is intact, but its control part is invalid for its frame kind.
    Malformed = 1, definite, final_;
    /// The broker does not know this kind, version or flag. The response lists the supported protocol versions.
    Unsupported = 2, definite, final_;
    /// The frame exceeds the size limit. The connection is closed after this response.
    FrameTooLarge = 3, definite, final_;
    /// The first frame of the connection was not a `Hello`.
    HelloRequired = 4, definite, final_;
    /// The request needs an authenticated connection.
    AuthRequired = 5, definite, final_;
    /// The credentials are wrong. Also returned for an unknown user.
    AuthFailed = 6, definite, final_;
    /// The authenticated user lacks the required permission. The user gets this code even if the topic does not exist.
    AccessDenied = 7, definite, final_;
    /// The client expects another cluster, or another incarnation of this broker.
    WrongCluster = 8, definite, final_;
    /// The responding or the requesting broker was removed from its cluster. Use another broker.
    BrokerRemoved = 9, definite, final_;

    // Topics and partitions.
    /// No topic has this name or id.
    UnknownTopic = 16, definite, final_;
    /// The partition was deleted, or the topic has no partition with this number.
    UnknownPartition = 17, definite, final_;
    /// A topic with this name already exists.
    TopicExists = 18, definite, final_;
    /// The topic name is invalid.
    InvalidTopic = 19, definite, final_;
    /// A setting is out of range.
    InvalidConfig = 20, definite, final_;
    /// A limit on the number of topics, partitions or the like is reached.
    LimitReached = 21, definite, final_;
    /// The topic is compacted or ordered by key, and the change would split one key's records across two partitions.
    /// The change can be forced.
    KeysWouldMove = 22, definite, final_;
    /// The topic is protected against deletion.
    TopicProtected = 23, definite, final_;

    // Data.
    /// The offset is below the log start or above the high watermark.
    OffsetOutOfRange = 32, definite, final_;
    /// The batch's checksum does not match: it was damaged in transit. Nothing was appended.
    CorruptBatch = 33, definite, retry;
    /// The batch's counts, lengths, times or enums contradict each other. Nothing was appended.
    InvalidBatch = 34, definite, final_;
    /// The requested records are corrupt, and so far they could not be repaired from any other replica. The rest of the
    /// partition can be read.
    RangeCorrupt = 35, definite, final_;
    /// The topic is compacted, and a record of the batch has no key. Nothing was appended.
    KeyRequired = 36, definite, final_;
    /// The batch exceeds the size limit of its topic. Nothing was appended.
    BatchTooLarge = 37, definite, final_;
    /// The timestamp of a record is further from the broker's time than its topic allows. Nothing was appended.
    InvalidTimestamp = 38, definite, final_;

    // State of the broker.
    /// The broker is short of memory or its queue is full. Retry after the suggested delay.
    Overloaded = 48, definite, retry;
    /// The client exceeds its quota. Retry after the suggested delay.
    QuotaExceeded = 49, definite, retry;
    /// The disk is full. Nothing was appended. Reads still work.
    StorageFull = 50, definite, retry;
    /// The data directory had failed before this request arrived. Nothing was appended.
    StorageUnavailable = 51, definite, retry;
    /// The data directory failed during this request. The batch may or may not survive.
    StorageFailed = 52, indefinite, final_;
    /// The deadline passed before the broker started to process the request.
    Expired = 53, definite, final_;
    /// The deadline passed while the broker was processing the request.
    DeadlineExceeded = 54, indefinite, final_;
    /// The broker is shutting down and has not started to process this request.
    Stopping = 55, definite, retry;
    /// The broker does not know whether the request took effect.
    OutcomeUnknown = 56, indefinite, final_;
    /// The broker is still recovering this lane.
    Recovering = 57, definite, retry;
    /// A bug in the broker.
    Internal = 58, indefinite, final_;

    // Leadership.
    /// Another broker leads this lane: send the request there.
    NotLeader = 64, definite, retry;
    /// The partition has moved to another lane.
    Moved = 65, definite, retry;
    /// The sender's epoch or incarnation is outdated.
    Fenced = 66, definite, final_;
    /// Too few replicas are available for the requested durability. Nothing was appended.
    NoQuorum = 67, definite, retry;

    // Deduplication.
    /// The sequence does not follow the producer's last batch. Nothing was appended.
    OutOfOrder = 80, definite, final_;
    /// The broker does not know this producer id, and the batch either has a nonzero sequence or was sent before.
    UnknownProducer = 81, definite, final_;
    /// A batch with the same sequence but different contents was appended before.
    DuplicateMismatch = 82, definite, final_;
    /// Batches with a newer epoch of this producer id have already been appended.
    ProducerFenced = 83, definite, final_;
    /// The batch is a duplicate, but the broker no longer knows the original's offset, because the producer has sent
    /// many batches since then.
    DuplicateForgotten = 84, indefinite, final_;
    /// The leader does not have the batch that a `ProduceQuery` refers to. Send the batch itself.
    BatchMissing = 85, definite, retry;

    // Groups.
    /// The group has no such member: it has left or was removed. Join again.
    UnknownMember = 96, definite, final_;
    /// The heartbeat's epoch is outdated. Drop all partitions and join again.
    FencedMemberEpoch = 97, definite, final_;
    /// The commit's epoch is not the member's current one. Send a heartbeat, then commit again.
    StaleMemberEpoch = 98, definite, final_;
    /// A newer member has taken over this instance id.
    FencedInstance = 99, definite, final_;
    /// The group does not use the requested assigner.
    UnsupportedAssigner = 100, definite, final_;
    /// No group has this name.
    UnknownGroup = 101, definite, final_;
    /// The request needs a group without members.
    GroupNotEmpty = 102, definite, final_;
    /// The commit includes a partition that the member does not own. Nothing was committed.
    PartitionNotOwned = 103, definite, final_;

    // Queues.
    /// The partition has no queue of this name.
    UnknownQueue = 128, definite, final_;

    // Users, roles and ACL rules.
    /// The cluster has no cluster key, so it has no users or ACL rules.
    SecurityDisabled = 160, definite, final_;
    /// No user has this name.
    UnknownUser = 161, definite, final_;
    /// A user with this name already exists.
    UserExists = 162, definite, final_;
    /// The change would leave the role `admin` without a member that can log in.
    LastAdmin = 163, definite, final_;

    // Transactions.
    /// The cluster's version is too old for this request: run `corelog cluster upgrade`.
    UpgradeRequired = 176, definite, final_;
    /// The coordinator does not know this transactional id, or this producer id.
    UnknownTransactionalId = 177, definite, final_;
    /// The request is not valid in the transaction's current state.
    InvalidTransactionState = 178, definite, final_;
    /// The transaction was aborted, for example after its timeout. None of it takes effect.
    TransactionAborted = 179, definite, final_;
    /// This id's previous transaction is still ending in some lanes, or the coordinator is not responding.
    TransactionBusy = 180, definite, retry;
    /// The parts of a transactional write belong to different lanes.
    NotOneLane = 181, definite, final_;
    /// The lease of a job has ended, so a transaction cannot accept the job.
    LeaseEnded = 182, definite, final_;
    /// The producer has since used a newer connection, so this request may be an old one that was delayed in transit.
    StaleConnection = 183, definite, retry;

    // 104 to 127 are reserved for groups, 129 to 159 for queues.
    /// A code that this version does not know. Never sent.
    Unrecognized = 65535, indefinite, final_;
}

impl ErrorCode {
    /// Number of the code on the wire.
    pub const fn to_wire(self) -> u16 {
        self as u16
    }

    /// Number of an optional code: 0 for none.
    pub const fn option_to_wire(code: Option<Self>) -> u16 {
        match code {
            Some(code) => code.to_wire(),
            None => 0,
        }
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_code_numbers_round_trip_and_are_ordered() {
        let mut last = 0;
        for &code in ErrorCode::ALL {
            assert!(code.to_wire() > last, "{code} is out of order");
            last = code.to_wire();
            assert_eq!(ErrorCode::from_wire(code.to_wire()), Some(code));
        }
        assert_eq!(ErrorCode::from_wire(0), None);
        assert_eq!(ErrorCode::from_wire(10), Some(ErrorCode::Unrecognized));
        assert_eq!(ErrorCode::option_to_wire(None), 0);
    }

    #[test]
    fn indefinite_errors_are_not_marked_as_retryable() {
        for &code in ErrorCode::ALL {
            assert!(code.is_definite() || !code.may_retry(), "{code}");
        }
    }
}
