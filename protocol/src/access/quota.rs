//! Quotas: limits on the load that a user or a client id generates, and on the disk space that topics use.

use std::fmt;

use super::{NameError, Pattern, Principal, WILDCARD};
use crate::message::{CLIENT_LABEL_BYTES_MAX, check_topic_name};
use crate::wire_enum::wire_enum;

/// The maximum limit for all quotas except disk quotas.
pub const QUOTA_LIMIT_MAX: u64 = 1 << 40;

/// Maximum number of disk quotas. Brokers exchange the usage of each disk quota once per second.
pub const DISK_QUOTAS_MAX: usize = 1_024;

wire_enum! {
    /// The resource that a quota limits. All kinds except `Partitions` and `Disk` apply per broker.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum QuotaKind {
        /// Bytes of produced batches per second.
        BytesIn = 1 => "bytes-in",
        /// Bytes of fetched records per second, from topics and from queues.
        BytesOut = 2 => "bytes-out",
        /// Requests per second. Each batch counts as one request. Heartbeats, commits and acknowledgments do not count.
        Requests = 3 => "requests",
        /// Open connections.
        Connections = 4 => "connections",
        /// New producer ids per minute. An id counts once for each partition that it writes to.
        ProducerIds = 5 => "producer-ids",
        /// Number of partitions in the topics that the principal has created, cluster-wide.
        Partitions = 6 => "partitions",
        /// Total size in bytes of the records retained by a set of topics, cluster-wide. Each record counts once.
        Disk = 7 => "disk",
        /// Estimated CPU time for requests, in percent of one core. Kafka calls this `request_percentage`.
        CpuPercent = 8 => "cpu-percent",
    }
}

/// The clients or topics that a quota is set for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum QuotaEntity {
    /// An identity, or [`Principal::everyone`] for the default. The default applies to each identity separately.
    User(Principal),
    /// The clients with one client id. A client chooses its id, so this guards against mistakes, not against attacks.
    Client {
        /// Restricts the quota to this user's clients, or to each user's clients separately. With `None`, the clients
        /// of all users share the quota.
        user: Option<Principal>,
        /// Kafka's `client.id`, or the name of a native client. [`WILDCARD`] sets the default quota, which applies to
        /// each id separately.
        id: Box<str>,
    },
    /// All matching topics combined.
    Topics(Pattern),
}

impl QuotaEntity {
    /// The entities whose quotas may apply to a client, in Kafka's order of precedence. For each kind of quota, the
    /// first entity that has such a quota determines the limit.
    #[must_use]
    pub fn candidates(user: Option<&Principal>, client_id: Option<&str>) -> Vec<Self> {
        let clients_of = |user: Option<Principal>| {
            let ids = client_id.into_iter().flat_map(|id| [id, WILDCARD]);
            ids.map(move |id| Self::Client { user: user.clone(), id: id.into() })
        };

        let mut candidates = Vec::new();
        for user in user.into_iter().flat_map(|user| [user.clone(), Principal::everyone()]) {
            candidates.extend(clients_of(Some(user.clone())));
            candidates.push(Self::User(user));
        }
        candidates.extend(clients_of(None));
        candidates
    }

    /// The user, if the entity names one. Only a cluster with a cluster key has such entities.
    #[must_use]
    pub fn user(&self) -> Option<&Principal> {
        match self {
            Self::User(user) => Some(user),
            Self::Client { user, .. } => user.as_ref(),
            Self::Topics(_) => None,
        }
    }

    /// The client id, if the entity names one.
    #[must_use]
    pub fn client_id(&self) -> Option<&str> {
        match self {
            Self::Client { id, .. } => Some(id),
            Self::User(_) | Self::Topics(_) => None,
        }
    }

    /// The topic pattern, if the entity has one.
    #[must_use]
    pub fn topics(&self) -> Option<&Pattern> {
        match self {
            Self::Topics(pattern) => Some(pattern),
            Self::User(_) | Self::Client { .. } => None,
        }
    }

    /// Checks that the entity can have a quota of this kind.
    ///
    /// # Errors
    /// If a name is invalid, or the kind does not apply to this type of entity.
    pub fn check(&self, kind: QuotaKind) -> Result<(), NameError> {
        let is_client_id = |id: &str| {
            (1..=CLIENT_LABEL_BYTES_MAX).contains(&id.len()) && !id.contains(char::is_control)
        };
        let names_topics = |pattern: &Pattern| {
            *pattern == Pattern::from_text(WILDCARD) || check_topic_name(pattern.name()).is_ok()
        };

        let rule = match (self, kind) {
            _ if self.user().and_then(Principal::role_name).is_some() => {
                "a role has no quotas: name a user, or User:*"
            }
            (Self::Client { id, .. }, _) if !is_client_id(id) => {
                "a client id with a quota has 1 to 128 bytes, and no control characters"
            }
            (Self::Client { .. }, QuotaKind::Connections | QuotaKind::Partitions) => {
                "only a user has the quotas connections and partitions: name no client id"
            }
            (Self::Topics(pattern), _) if !names_topics(pattern) => {
                "name a topic, a prefix such as logs-*, or * for all topics together"
            }
            (Self::Topics(_), QuotaKind::Disk) => return Ok(()),
            (Self::Topics(_), _) => "topics have only the quota disk",
            (_, QuotaKind::Disk) => "only topics have the quota disk",
            _ => return Ok(()),
        };
        Err(NameError { rule })
    }

    /// The string form used in messages and in the metadata. Only a user entity's string is a principal.
    #[must_use]
    pub fn to_wire(&self) -> String {
        match self {
            Self::Client { user: Some(user), id } => format!("Client:{id}\n{user}"),
            _ => self.to_string(),
        }
    }

    /// Parses the output of [`Self::to_wire`].
    ///
    /// # Errors
    /// If a principal in it is invalid.
    pub fn from_wire(text: &str) -> Result<Self, NameError> {
        if let Some(pattern) = text.strip_prefix("Topic:") {
            return Ok(Self::Topics(Pattern::from_text(pattern)));
        }
        let Some(client) = text.strip_prefix("Client:") else {
            return Principal::parse(text).map(Self::User);
        };
        Ok(match client.split_once('\n') {
            Some((id, user)) => Self::Client { user: Some(Principal::parse(user)?), id: id.into() },
            None => Self::Client { user: None, id: client.into() },
        })
    }
}

impl From<Principal> for QuotaEntity {
    fn from(user: Principal) -> Self {
        Self::User(user)
    }
}

impl fmt::Display for QuotaEntity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(user) => write!(f, "{user}"),
            Self::Client { user: Some(user), id } => write!(f, "{user} Client:{id}"),
            Self::Client { user: None, id } => write!(f, "Client:{id}"),
            Self::Topics(pattern) => write!(f, "Topic:{pattern}"),
        }
    }
}

/// One limit of one entity.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Quota {
    /// The clients or topics that are limited.
    pub entity: QuotaEntity,
    /// The resource that is limited.
    pub kind: QuotaKind,
    /// The limit, from 1 to [`QUOTA_LIMIT_MAX`], in the unit of the quota's kind. Disk quotas may be higher.
    pub limit: u64,
}

impl Quota {
    /// Checks the entity and the limit, as the broker does.
    ///
    /// # Errors
    /// If the entity cannot have this quota, or the limit is out of range.
    pub fn check(&self) -> Result<(), NameError> {
        self.entity.check(self.kind)?;
        match (self.kind, self.limit) {
            (QuotaKind::Disk, 1..) | (_, 1..=QUOTA_LIMIT_MAX) => Ok(()),
            _ => {
                Err(NameError { rule: "the limit of a quota is 1 to 2^40, or more for disk space" })
            }
        }
    }
}

/// The measured usage of a disk quota.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskQuotaUse {
    /// The topics that the quota covers.
    pub topics: Pattern,
    /// Size of the records that these topics retain, counting one replica.
    pub bytes: u64,
}
