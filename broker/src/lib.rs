//! The ready-to-run Corelog broker: the driver with its shards, plus the admin port.
//!
//! [`Broker`] runs one broker in this process, and [`LocalCluster`] runs several. The `corelogd` binary starts either.
//! The actual work is done by the crates in the sibling folders; `docs/contributing.md` has a map of them.

pub mod add_brokers;
mod admin_port;
mod audit;
mod broker;
mod cluster;
pub mod init;
mod own_client;
#[cfg(test)]
mod reference;

#[doc(hidden)]
pub use admin_port::fuzz as fuzz_admin_port;
pub use broker::Broker;
pub use cluster::{LOCAL_BROKERS_MAX, LocalCluster};
pub use corelog_base::IS_TEST_BUILD;
pub use corelog_data_directory::inspect::{ExportedRecord, Inspection, export};
pub use corelog_data_directory::recover::{NewBroker, Recovery, Survey, Survivors};
pub use corelog_data_directory::{StartError, fatal, restore};
pub use corelog_driver::{
    ChosenIo, Counters, Delays, IoBackend, ShardCounters, Shutdown, StopRequest, StopSignal,
    config, keys,
};
