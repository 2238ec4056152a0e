//! Session messages: the handshake between client and broker, and errors.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::login::login_bytes;
use super::{STRING_BYTES_MAX, TABLES_MAX, check, message, read_root, sealed, shorten, text};
use crate::access::{Denial, Operation, Principal, ResourceKind};
use crate::error_code::ErrorCode;
use crate::generated::session as wire;
use crate::ids::{ClusterId, Incarnation, Offset, PartitionId, ShardId};
use crate::malformed::MalformedError;

/// The oldest protocol version that this crate supports.
pub const PROTOCOL_VERSION_MIN: u16 = 1;

/// The newest protocol version that this crate supports.
pub const PROTOCOL_VERSION_MAX: u16 = 1;

/// The first frame that a client sends.
#[derive(Clone, PartialEq, Eq)]
pub struct Hello {
    /// The oldest protocol version that the client supports.
    pub version_min: u16,
    /// The newest protocol version that the client supports.
    pub version_max: u16,
    /// Name chosen by the user, for quotas and logs.
    pub client_name: String,
    /// Name and version of the client library.
    pub client_software: String,
    /// The cluster that the client expects, if it knows one.
    pub cluster: Option<ClusterId>,
    /// The broker incarnation that the client last saw at this address.
    pub incarnation: Option<Incarnation>,
    /// Name of a [SASL mechanism](crate::sasl::Mechanism). Empty if there is no login, or if the client authenticates
    /// with its certificate.
    pub mechanism: String,
    /// The first message of the mechanism. At most [`CREDENTIALS_BYTES_MAX`](super::CREDENTIALS_BYTES_MAX).
    pub credentials: Vec<u8>,
    /// The [`HelloReply::connection`] of an unresponsive connection that this one replaces, or 0 for none.
    pub replaces: u64,
    /// Address of the browser on whose behalf the admin port connects. The broker ignores this field if any other
    /// client sends it.
    pub on_behalf_of: Option<IpAddr>,
    /// The [`TopicInfo::founding`](super::TopicInfo::founding) of the cluster to which the client's offsets and
    /// partition ids belong, if it has any.
    pub founding: Option<u64>,
}

impl Hello {
    /// Creates the hello of a client that supports all of this crate's protocol versions.
    #[must_use]
    pub fn new(client_name: &str) -> Self {
        Self {
            version_min: PROTOCOL_VERSION_MIN,
            version_max: PROTOCOL_VERSION_MAX,
            client_name: client_name.to_owned(),
            client_software: concat!("corelog-rust ", env!("CARGO_PKG_VERSION")).to_owned(),
            cluster: None,
            incarnation: None,
            mechanism: String::new(),
            credentials: Vec::new(),
            replaces: 0,
            on_behalf_of: None,
            founding: None,
        }
    }

    /// Returns the newest version that both sides support.
    #[must_use]
    pub fn common_version(&self) -> Option<u16> {
        let version = self.version_max.min(PROTOCOL_VERSION_MAX);
        (version >= self.version_min && version >= PROTOCOL_VERSION_MIN).then_some(version)
    }

    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::Hello>(control, TABLES_MAX)?;
        check(table.version_min() > 0, "hello: version 0")?;
        check(table.version_min() <= table.version_max(), "hello: version range")?;
        Ok(Self {
            version_min: table.version_min(),
            version_max: table.version_max(),
            client_name: text(table.client_name(), "hello: length of client name")?,
            client_software: text(table.client_software(), "hello: length of client software")?,
            cluster: table.cluster().map(cluster_from_wire),
            incarnation: table.incarnation().map(Incarnation),
            mechanism: text(table.mechanism(), "hello: length of mechanism")?,
            credentials: login_bytes(table.credentials(), "hello: length of credentials")?,
            replaces: table.replaces(),
            on_behalf_of: table
                .on_behalf_of()
                .map(|octets| address_from_wire(octets.bytes()))
                .transpose()?,
            founding: table.founding(),
        })
    }
}

/// Formats the hello without its credentials.
impl fmt::Debug for Hello {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hello")
            .field("version_min", &self.version_min)
            .field("version_max", &self.version_max)
            .field("client_name", &self.client_name)
            .field("client_software", &self.client_software)
            .field("cluster", &self.cluster)
            .field("incarnation", &self.incarnation)
            .field("mechanism", &self.mechanism)
            .field("on_behalf_of", &self.on_behalf_of)
            .field("founding", &self.founding)
            .finish_non_exhaustive()
    }
}

impl sealed::Table for Hello {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let cluster = self.cluster.map(cluster_to_wire);
        let args = wire::HelloArgs {
            version_min: self.version_min,
            version_max: self.version_max,
            client_name: Some(builder.create_string(&self.client_name)),
            client_software: Some(builder.create_string(&self.client_software)),
            cluster: cluster.as_ref(),
            incarnation: self.incarnation.map(|incarnation| incarnation.0),
            mechanism: Some(builder.create_string(&self.mechanism)),
            credentials: Some(builder.create_vector(&self.credentials)),
            replaces: self.replaces,
            on_behalf_of: self
                .on_behalf_of
                .map(|address| builder.create_vector(&address_to_wire(address))),
            founding: self.founding,
        };
        wire::Hello::create(builder, &args).as_union_value()
    }
}

/// The broker's reply to a [`Hello`] or a [`Reauthenticate`](super::Reauthenticate), once the login has succeeded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HelloReply {
    /// The protocol version of this connection.
    pub version: u16,
    /// The cluster of the broker.
    pub cluster: ClusterId,
    /// Incarnation of this broker.
    pub incarnation: Incarnation,
    /// The shard that serves this connection.
    pub shard: ShardId,
    /// Number of shards of this broker. At least 1.
    pub shards: u16,
    /// Maximum combined length of a frame's control part and payload, in both directions. Applies after this message.
    pub frame_bytes_max: u32,
    /// Name and version of the broker.
    pub software: String,
    /// Identifies this connection within its shard, for [`Hello::replaces`]. 0 if it has no id.
    pub connection: u64,
    /// The server's last message in a SCRAM login, for
    /// [`ClientExchange::finish`](crate::scram::ClientExchange::finish).
    pub proof: Vec<u8>,
    /// The identity of the session, such as `User:shop`. Empty if the broker has no logins.
    pub principal: String,
    /// The broker closes the connection after this time, unless the client logs in again. 0 means never.
    pub lifetime_ms: u64,
    /// Whether the broker supports [`Watch`](super::Watch) requests.
    pub has_watches: bool,
}

impl HelloReply {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::HelloReply>(control, TABLES_MAX)?;
        let Some(cluster) = table.cluster().map(cluster_from_wire) else {
            return Err(MalformedError::new("hello reply: no cluster"));
        };
        check(table.version() > 0, "hello reply: version 0")?;
        check(table.shard() < table.shards(), "hello reply: shard")?;
        check(table.frame_bytes_max() > 0, "hello reply: frame bytes")?;
        Ok(Self {
            version: table.version(),
            cluster,
            incarnation: Incarnation(table.incarnation()),
            shard: ShardId(table.shard()),
            shards: table.shards(),
            frame_bytes_max: table.frame_bytes_max(),
            software: text(table.software(), "hello reply: length of software")?,
            connection: table.connection(),
            proof: login_bytes(table.proof(), "hello reply: length of proof")?,
            principal: text(table.principal(), "hello reply: length of principal")?,
            lifetime_ms: table.lifetime_ms(),
            has_watches: table.has_watches(),
        })
    }
}

impl sealed::Table for HelloReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let args = wire::HelloReplyArgs {
            version: self.version,
            cluster: Some(&cluster_to_wire(self.cluster)),
            incarnation: self.incarnation.0,
            shard: self.shard.0,
            shards: self.shards,
            frame_bytes_max: self.frame_bytes_max,
            software: Some(builder.create_string(&self.software)),
            connection: self.connection,
            proof: (!self.proof.is_empty()).then(|| builder.create_vector(&self.proof)),
            principal: (!self.principal.is_empty()).then(|| builder.create_string(&self.principal)),
            lifetime_ms: self.lifetime_ms,
            has_watches: self.has_watches,
        };
        wire::HelloReply::create(builder, &args).as_union_value()
    }
}

/// The reply to a failed request. The frame's correlation id identifies the request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ErrorReply {
    /// The error.
    pub code: ErrorCode,
    /// The request's frame kind. It is a raw number, because this version may not know the kind.
    pub request_kind: u8,
    /// Suggested delay before a retry, or 0 for none.
    pub retry_after_ms: u32,
    /// The oldest and newest supported protocol version if the code is [`ErrorCode::Unsupported`], and (0, 0)
    /// otherwise.
    pub versions: (u16, u16),
    /// The affected topic, if any.
    pub topic: Option<String>,
    /// The affected partition, if any.
    pub partition: Option<PartitionId>,
    /// The affected offset, if any.
    pub offset: Option<Offset>,
    /// Human-readable explanation. The encoder truncates it to [`STRING_BYTES_MAX`].
    pub message: String,
    /// The permission that the request lacked, if the code is [`ErrorCode::AccessDenied`] and the broker reports the
    /// permission.
    pub denial: Option<Denial>,
}

impl ErrorReply {
    /// Creates an error with a code and an explanation only.
    #[must_use]
    pub fn new(code: ErrorCode, request_kind: u8, message: &str) -> Self {
        Self {
            code,
            request_kind,
            retry_after_ms: 0,
            versions: (0, 0),
            topic: None,
            partition: None,
            offset: None,
            message: message.to_owned(),
            denial: None,
        }
    }

    /// Reads a control part. An unknown code becomes [`ErrorCode::Unrecognized`].
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::Error>(control, TABLES_MAX)?;
        let Some(code) = ErrorCode::from_wire(table.code()) else {
            return Err(MalformedError::new("error: code 0"));
        };
        let topic =
            table.topic().map(|topic| text(Some(topic), "error: length of topic")).transpose()?;
        Ok(Self {
            code,
            request_kind: table.request_kind(),
            retry_after_ms: table.retry_after_ms(),
            versions: (table.version_min(), table.version_max()),
            topic,
            partition: table.partition().map(PartitionId),
            offset: table.offset().map(Offset),
            message: text(table.message(), "error: length of message")?,
            denial: read_denial(table),
        })
    }
}

/// Ignores a denial that this version cannot read, such as one with a newer operation, because the error itself is
/// still valid.
fn read_denial(table: wire::Error<'_>) -> Option<Denial> {
    Some(Denial {
        principal: Principal::parse(table.principal()?).ok()?,
        operation: Operation::from_wire(table.operation())?,
        kind: ResourceKind::from_wire(table.resource_kind())?,
        name: shorten(table.resource_name().unwrap_or_default(), STRING_BYTES_MAX).to_owned(),
    })
}

impl sealed::Table for ErrorReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let topic = self.topic.as_deref().map(|topic| shorten(topic, STRING_BYTES_MAX));
        let denial = self.denial.as_ref();
        let args = wire::ErrorArgs {
            code: self.code.to_wire(),
            request_kind: self.request_kind,
            retry_after_ms: self.retry_after_ms,
            version_min: self.versions.0,
            version_max: self.versions.1,
            topic: topic.map(|topic| builder.create_string(topic)),
            partition: self.partition.map(|partition| partition.0),
            offset: self.offset.map(|offset| offset.0),
            message: Some(builder.create_string(shorten(&self.message, STRING_BYTES_MAX))),
            principal: denial.map(|denial| builder.create_string(denial.principal.as_str())),
            operation: denial.map_or(0, |denial| denial.operation.to_wire()),
            resource_kind: denial.map_or(0, |denial| denial.kind.to_wire()),
            resource_name: denial
                .map(|denial| builder.create_string(shorten(&denial.name, STRING_BYTES_MAX))),
        };
        wire::Error::create(builder, &args).as_union_value()
    }
}

fn cluster_from_wire(id: &wire::Id128) -> ClusterId {
    ClusterId(u128::from(id.low()) | u128::from(id.high()) << 64)
}

fn cluster_to_wire(id: ClusterId) -> wire::Id128 {
    wire::Id128::new(id.0 as u64, (id.0 >> 64) as u64)
}

fn address_from_wire(octets: &[u8]) -> Result<IpAddr, MalformedError> {
    let octets = <[u8; 16]>::try_from(octets)
        .map_err(|_| MalformedError::new("hello: length of address"))?;
    Ok(Ipv6Addr::from(octets).to_canonical())
}

fn address_to_wire(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

message!(Hello);
message!(HelloReply);
message!(ErrorReply as Error);
