//! Transactions: records, group offsets and job acceptances that take effect together, or not at all.
//!
//! | | start with | scope | sequential fsyncs |
//! | --- | --- | --- | --- |
//! | [`Transaction`] | [`Client::transactional`](crate::Client::transactional) | any partitions, queues, and one group | 3 |
//! | [`AtomicWrite`] | [`Client::atomic`](crate::Client::atomic) | partitions and queues in one lane: see [`beside`] | 1 |
//!
//! On a busy lane, each of these fsyncs may have to wait for one that is already in flight.
//!
//! Consumers skip aborted records, and wait for open transactions, unless their [`Isolation`](crate::Isolation) says
//! otherwise. A commit becomes visible in different lanes at different moments, shortly after the commit call has
//! returned.

pub use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::BESIDE_CONFIG;
pub use corelog_protocol::message::{
    PartitionProducer, TRANSACTIONS_TOPIC, TransactionState, TransactionStatus,
};

use crate::TopicConfig;
pub use crate::engine::transaction::TransactionalConfig;
pub use crate::thread::transaction::{
    AtomicWrite, PendingCommit, Transaction, TransactionError, TransactionalProducer,
};

/// Returns the config that creates a topic in the same lanes as another topic. Partitions with the same number then
/// share a lane, so one [`AtomicWrite`] can reach both.
///
/// ```no_run
/// # use corelog::{Builder, TopicSettings, transaction::beside};
/// # let admin = Builder::from_env().connect()?.admin();
/// admin.create_topic_with_configs("invoices", TopicSettings::new(4), &[beside("orders")])?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use]
pub fn beside(topic: &str) -> TopicConfig {
    TopicConfig { name: BESIDE_CONFIG.into(), value: topic.into() }
}
