//! Messages for listing the connections of a broker's clients.

use std::cmp::Reverse;

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{TABLES_MAX, check, message, read_root_within, sealed};
use crate::generated::status as wire;
use crate::ids::ShardId;
use crate::malformed::MalformedError;

/// Maximum number of connections in one answer.
pub const CLIENT_CONNECTIONS_MAX: usize = 500;

/// A broker keeps so many bytes of a client's name, and of the name of its software. A filter has the same limit.
pub const CLIENT_LABEL_BYTES_MAX: usize = 128;

tables! {
    /// Request for the connections of the answering broker's clients.
    ClientList, ClientListArgs {
        /// Only connections whose address, principal, name or software contains this text.
        filter: String,
    } where it {
        it.filter.len() <= CLIENT_LABEL_BYTES_MAX => "client list: the filter has more than 128 bytes",
    };

    /// One connection of a client.
    ClientConnection, ClientConnectionArgs {
        /// The shard that has the connection.
        shard: ShardId = ShardId(0),
        /// IP address and port of the client.
        address: String,
        /// The principal that has logged in. Empty in a cluster without a key, and for a holder of the key.
        principal: String,
        /// Whether the client speaks Kafka's protocol.
        is_kafka: bool,
        /// The name that the client has given itself: any text. For a Kafka client, its `client.id`.
        name: String,
        /// Name and version of a native client's library: any text.
        software: String,
        /// Time since the broker accepted the connection.
        age_ms: u64,
        /// Bytes that the broker has received, without those of TLS.
        bytes_in: u64,
        /// Bytes that the broker has sent, without those of TLS.
        bytes_out: u64,
    };

    /// The client connections of all shards of one broker.
    ClientListReply, ClientListReplyArgs {
        /// Number of connections that match the filter, with those that the list omits.
        total: u32,
        /// Sorted by traffic, descending.
        connections: Vec<ClientConnection>,
    } where it {
        it.connections.len() <= CLIENT_CONNECTIONS_MAX => "client list: too many connections",
    };
}

messages! {
    ClientList,
    ClientListReply: CLIENT_CONNECTIONS_MAX,
}

impl ClientConnection {
    /// Bytes in both directions.
    #[must_use]
    pub fn traffic(&self) -> u64 {
        self.bytes_in.saturating_add(self.bytes_out)
    }
}

impl ClientListReply {
    /// Adds the connections of another shard, and keeps the busiest ones.
    pub fn add(&mut self, other: Self) {
        self.total = self.total.saturating_add(other.total);
        self.connections.extend(other.connections);
        self.connections.sort_by_key(|connection| Reverse(connection.traffic()));
        self.connections.truncate(CLIENT_CONNECTIONS_MAX);
    }
}
