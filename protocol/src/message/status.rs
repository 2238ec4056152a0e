//! Messages for reading a broker's counters, by name and shard.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{
    STRING_BYTES_MAX, TABLES_MAX, check, message, read_root, read_root_within, sealed, text,
};
use crate::generated::status as wire;
use crate::ids::ShardId;
use crate::malformed::MalformedError;

/// Maximum number of counters in one reply.
pub const COUNTERS_MAX: usize = 1024;

/// Maximum number of shards in one reply.
pub const SHARDS_MAX: usize = 1024;

tables! {
    /// Request for the broker's counters.
    Status, StatusArgs {
        /// Return only counters whose names start with this prefix. An empty prefix matches all.
        prefix: String as present,
    } where it {
        it.prefix.len() <= STRING_BYTES_MAX => "status: length of prefix",
    };
}

messages! {
    Status,
}

/// The counters of all shards. Each counts from broker startup, unless its name says otherwise.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StatusReply {
    /// Time since the broker started.
    pub uptime_ms: u64,
    /// Names of the counters. At most [`COUNTERS_MAX`].
    pub names: Vec<String>,
    /// Values of each shard. At most [`SHARDS_MAX`].
    pub shards: Vec<ShardCounters>,
}

/// The counters of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardCounters {
    /// The shard.
    pub shard: ShardId,
    /// Values in the order of [`StatusReply::names`].
    pub values: Vec<u64>,
}

impl StatusReply {
    /// Returns the sum of a counter over all shards, or `None` if no counter has this name.
    #[must_use]
    pub fn total(&self, name: &str) -> Option<u64> {
        let index = self.names.iter().position(|known| known == name)?;
        let values = self.shards.iter().filter_map(|shard| shard.values.get(index));
        Some(values.fold(0, |sum, value| sum.saturating_add(*value)))
    }

    /// Returns the broker's I/O backend, `io_uring` or `threads`. `None` if the reply lacks the counter `driver_io_threads`.
    #[must_use]
    pub fn io_backend(&self) -> Option<&'static str> {
        self.total("driver_io_threads")
            .map(|shards| if shards == 0 { "io_uring" } else { "threads" })
    }

    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::StatusReply>(control, 1 + SHARDS_MAX)?;
        let names = table.names().unwrap_or_default();
        let shards = table.shards().unwrap_or_default();
        check(names.len() <= COUNTERS_MAX, "status reply: too many counters")?;
        check(shards.len() <= SHARDS_MAX, "status reply: too many shards")?;
        let names = names
            .iter()
            .map(|name| text(Some(name), "status reply: length of name"))
            .collect::<Result<Vec<_>, _>>()?;
        let shards = shards
            .iter()
            .map(|shard| {
                let values = shard.values().unwrap_or_default();
                check(values.len() == names.len(), "status reply: number of values")?;
                Ok(ShardCounters { shard: ShardId(shard.shard()), values: values.iter().collect() })
            })
            .collect::<Result<_, _>>()?;
        Ok(Self { uptime_ms: table.uptime_ms(), names, shards })
    }
}

impl sealed::Table for StatusReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let names: Vec<_> = self.names.iter().map(|name| builder.create_string(name)).collect();
        let shards: Vec<_> = self
            .shards
            .iter()
            .map(|shard| {
                let values = Some(builder.create_vector(&shard.values));
                let args = wire::ShardCountersArgs { shard: shard.shard.0, values };
                wire::ShardCounters::create(builder, &args)
            })
            .collect();
        let args = wire::StatusReplyArgs {
            uptime_ms: self.uptime_ms,
            names: Some(builder.create_vector(&names)),
            shards: Some(builder.create_vector(&shards)),
        };
        wire::StatusReply::create(builder, &args).as_union_value()
    }
}

message!(StatusReply);
