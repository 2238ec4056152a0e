//! A shard's connections, as identified by the driver and the state machines.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use corelog_protocol::ids::BrokerId;

use super::memory::Piece;
use super::time::Wall;

/// A connection on this shard. The driver chooses a small `index`, which it may reuse later. The `generation` changes
/// with each reuse, so that a late completion cannot affect the next connection with the same index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Conn {
    pub index: u32,
    pub generation: u32,
}

/// Remote address of a connection, for limits and log lines. IPv4 is mapped into IPv6.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RemoteAddr {
    pub address: [u8; 16],
    pub port: u16,
}

impl RemoteAddr {
    pub fn new(address: SocketAddr) -> Self {
        let ip = match address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        Self { address: ip.octets(), port: address.port() }
    }

    pub fn socket_address(self) -> SocketAddr {
        SocketAddr::new(Ipv6Addr::from(self.address).to_canonical(), self.port)
    }
}

/// The name of a listener. A client that connects through a listener is given, for each broker, the address of the
/// listener that has the same name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ListenerName([u8; Self::BYTES_MAX]);

impl ListenerName {
    pub const BYTES_MAX: usize = 16;

    /// The empty name, which belongs to the listeners in `listen` and `kafka.listen`.
    pub const MAIN: Self = Self([0; Self::BYTES_MAX]);

    /// Returns `None` unless the text consists of 1 to [`Self::BYTES_MAX`] letters, digits, `-` and `_`. As in Kafka,
    /// case is ignored.
    pub fn parse(text: &str) -> Option<Self> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if text.is_empty() || !text.bytes().all(is_allowed) {
            return None;
        }
        let mut name = Self::MAIN;
        name.0.get_mut(..text.len())?.copy_from_slice(text.to_ascii_lowercase().as_bytes());
        Some(name)
    }

    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).unwrap_or_default().trim_end_matches('\0')
    }
}

impl fmt::Debug for ListenerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

/// How an accepted connection is protected, and what its TLS handshake has proved about the remote side.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Transport {
    /// No TLS.
    Plain,
    /// TLS without a client certificate.
    Tls,
    /// TLS with a certificate from the operator's client CA.
    ClientCertificate { names: Box<CertificateNames>, expires_at: Wall },
    /// TLS with a certificate from the cluster's own CA.
    ClusterKey(KeyHolder),
}

/// The parts of a client certificate from which the client's principal can be derived.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateNames {
    /// The certificate's subject in RFC 2253 format, as Java prints it: `CN=shop,OU=prod,O=acme`.
    pub subject: String,
    /// The subject's common name, if it has exactly one. If there were two, different programs would pick different
    /// names.
    pub common_name: Option<String>,
    /// The URI among the subject alternative names, if there is exactly one URI.
    pub uri: Option<String>,
}

impl CertificateNames {
    /// Returns the names of a certificate that has this subject. The subject must begin with the common name.
    #[doc(hidden)]
    pub fn for_test(subject: &str) -> Box<Self> {
        let first = subject.split(',').next().unwrap_or_default();
        let common_name = first.strip_prefix("CN=").map(String::from);
        Box::new(Self { subject: subject.into(), common_name, uri: None })
    }
}

/// The role named in a certificate from the cluster's own CA.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyHolder {
    /// Another broker, which may open a link under this id.
    Broker(BrokerId),
    /// An operator with the key file. Needs no login, and passes every check.
    Superuser,
    /// A client of the admin port. It logs in as the browser's user, and may state the browser's address.
    AdminPort,
}

/// Identifies a connection attempt that the shard requested with `Effect::Dial`. An id is never reused during a shard's
/// lifetime.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DialId(pub u64);

/// Collects the sends that a shard issues in one step.
pub trait SendQueue {
    /// Queues these pieces to be sent on the connection, in order.
    fn push_send(&mut self, conn: Conn, pieces: impl IntoIterator<Item = Piece>);
}
