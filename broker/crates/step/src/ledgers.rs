//! [`Ledgers`]: the shard resources that are shared among accounts.

use corelog_base::account::Ledger;

use super::admission::admitted_bytes;
use super::config::ShardConfig;

/// One ledger for each resource. `broker/docs/architecture.md` lists what is charged to them.
#[derive(Debug)]
pub struct Ledgers {
    /// Bytes that the shard cannot reclaim: groups, queues and transactional ids. The capacity is half of `borrowed`'s.
    pub stored: Ledger,
    /// Bytes that are released when a request or a connection ends.
    pub borrowed: Ledger,
    /// Client connections.
    pub connections: Ledger,
}

impl Ledgers {
    pub(super) fn new(config: &ShardConfig) -> Self {
        let admitted = admitted_bytes(config.memory_bytes);
        Self {
            stored: Ledger::new(admitted / 2),
            borrowed: Ledger::new(admitted),
            connections: Ledger::new(config.connections_max as usize),
        }
    }
}
