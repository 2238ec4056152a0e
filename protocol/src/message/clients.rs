//! Messages for listing the connections and accounts of a broker's clients.

use std::cmp::Reverse;

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{TABLES_MAX, check, message, read_root_within, sealed};
use crate::generated::status as wire;
use crate::ids::ShardId;
use crate::malformed::MalformedError;

/// Maximum number of connections in one reply.
pub const CLIENT_CONNECTIONS_MAX: usize = 500;

/// Maximum number of accounts in one reply.
pub const CLIENT_ACCOUNTS_MAX: usize = 100;

/// A broker truncates a client's name and software name to this many bytes. The same limit applies to a filter.
pub const CLIENT_LABEL_BYTES_MAX: usize = 128;

tables! {
    /// Request for the responding broker's client connections.
    ClientList, ClientListArgs {
        /// Restricts the list to connections whose address, account, name or software contains this text.
        filter: String,
    } where it {
        it.filter.len() <= CLIENT_LABEL_BYTES_MAX => "client list: the filter has more than 128 bytes",
    };

    /// One client connection.
    ClientConnection, ClientConnectionArgs {
        /// The shard that owns the connection.
        shard: ShardId = ShardId(0),
        /// IP address and port of the client.
        address: String,
        /// The authenticated principal. Empty if the cluster has no cluster key, or if the client holds that key.
        principal: String,
        /// Whether the client speaks Kafka's protocol.
        is_kafka: bool,
        /// The client's self-reported name, which can be any text. For a Kafka client, its `client.id`.
        name: String,
        /// Name and version of a native client's library, which can be any text.
        software: String,
        /// Time since the broker accepted the connection.
        age_ms: u64,
        /// Bytes that the broker has received, excluding TLS overhead.
        bytes_in: u64,
        /// Bytes that the broker has sent, excluding TLS overhead.
        bytes_out: u64,
    };

    /// One account's resource usage on a broker. An account is normally a user. For a client without a login, it is an
    /// application at an address.
    AccountUse, AccountUseArgs {
        /// Name of the account, such as `User:shop` or `billing-*@10.0.0.7`.
        account: String,
        /// How much of its share the account is using, in percent. This is the highest value across all resources and
        /// shards. At 100, the account's requests have to wait or are refused.
        share_percent: u8,
        /// Estimated CPU usage over the last 5 to 10 seconds. 100 is one core.
        work_percent: u32,
        /// Open connections.
        connections: u64,
        /// Memory used by requests that are being received or are waiting.
        request_bytes: u64,
        /// Memory used by replies that the clients have not read.
        reply_bytes: u64,
        /// Memory used by connections, watches and fetch sessions.
        session_bytes: u64,
        /// Memory used by consumer groups and their offsets.
        group_bytes: u64,
        /// Memory used by work queues.
        queue_bytes: u64,
        /// Memory used by transactions and their ids.
        transaction_bytes: u64,
    };

    /// One broker's client connections, across all its shards.
    ClientListReply, ClientListReplyArgs {
        /// Number of connections that match the filter, including those omitted from the list.
        total: u32,
        /// The connections, sorted by traffic in descending order.
        connections: Vec<ClientConnection>,
        /// The largest of the accounts that either match the filter or own a listed connection.
        accounts: Option<Vec<AccountUse>>,
    } where it {
        it.accounts.as_ref().map_or(0, Vec::len) <= CLIENT_ACCOUNTS_MAX => "client list: too many accounts",
        it.connections.len() <= CLIENT_CONNECTIONS_MAX => "client list: too many connections",
    };
}

messages! {
    ClientList,
    ClientListReply: CLIENT_CONNECTIONS_MAX + CLIENT_ACCOUNTS_MAX,
}

impl ClientConnection {
    /// Bytes in both directions.
    #[must_use]
    pub fn traffic(&self) -> u64 {
        self.bytes_in.saturating_add(self.bytes_out)
    }
}

impl AccountUse {
    /// Memory usage in bytes, by named category.
    #[must_use]
    pub fn memory_by_use(&self) -> [(&'static str, u64); 6] {
        [
            ("requests", self.request_bytes),
            ("replies", self.reply_bytes),
            ("sessions", self.session_bytes),
            ("groups", self.group_bytes),
            ("queues", self.queue_bytes),
            ("transactions", self.transaction_bytes),
        ]
    }

    /// Total memory usage across all categories.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.memory_by_use().iter().fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }

    /// Merges the usage from several shards or brokers by account, and returns the [`CLIENT_ACCOUNTS_MAX`] largest.
    pub fn join(parts: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut parts: Vec<Self> = parts.into_iter().collect();
        parts.sort_unstable();

        let mut sums: Vec<Self> = Vec::new();
        for part in parts {
            match sums.last_mut() {
                Some(sum) if sum.account == part.account => sum.add_part(&part),
                _ => sums.push(part),
            }
        }

        sums.sort_by_key(|sum| {
            let percent = sum.work_percent.max(sum.share_percent.into());
            Reverse((percent, sum.memory_bytes(), sum.connections))
        });
        sums.truncate(CLIENT_ACCOUNTS_MAX);
        sums
    }

    fn add_part(&mut self, part: &Self) {
        self.share_percent = self.share_percent.max(part.share_percent);
        self.work_percent = self.work_percent.saturating_add(part.work_percent);
        self.connections = self.connections.saturating_add(part.connections);
        self.request_bytes = self.request_bytes.saturating_add(part.request_bytes);
        self.reply_bytes = self.reply_bytes.saturating_add(part.reply_bytes);
        self.session_bytes = self.session_bytes.saturating_add(part.session_bytes);
        self.group_bytes = self.group_bytes.saturating_add(part.group_bytes);
        self.queue_bytes = self.queue_bytes.saturating_add(part.queue_bytes);
        self.transaction_bytes = self.transaction_bytes.saturating_add(part.transaction_bytes);
    }
}

impl ClientListReply {
    /// Adds the connections and accounts of another shard, and keeps the busiest ones.
    pub fn add(&mut self, other: Self) {
        self.total = self.total.saturating_add(other.total);
        self.connections.extend(other.connections);
        self.connections.sort_by_key(|connection| Reverse(connection.traffic()));
        self.connections.truncate(CLIENT_CONNECTIONS_MAX);

        let accounts = self.accounts.take().into_iter().chain(other.accounts).flatten();
        self.accounts = Some(AccountUse::join(accounts));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_an_account_are_joined_and_a_busy_account_outranks_idle_holders() {
        let part = |account: &str, share_percent, work_percent, group_bytes| AccountUse {
            account: account.into(),
            share_percent,
            work_percent,
            group_bytes,
            ..AccountUse::default()
        };
        let crowd = (0..200).map(|number| part(&number.to_string(), 1, 0, 9));
        let large = [part("pods", 90, 1, 700), part("loader", 0, 40, 0), part("pods", 60, 2, 300)];
        let joined = AccountUse::join(crowd.chain(large));

        assert_eq!(joined[..2], [part("pods", 90, 3, 1_000), part("loader", 0, 40, 0)]);
        assert_eq!(joined.len(), CLIENT_ACCOUNTS_MAX);
    }
}
