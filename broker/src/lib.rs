//! The Corelog broker, ready to run: the driver with its shards, and the admin port beside it.
//!
//! [`Broker`] is one broker in this process, and [`LocalCluster`] several. The program `corelogd` starts either. The
//! crates in the folders beside this one do the work: `docs/internals/CONTRIBUTING.md` has their map.

pub mod add_brokers;
mod admin;
mod audit;
mod broker;
mod cluster;
pub mod init;
mod own_client;
#[cfg(test)]
mod reference;

#[doc(hidden)]
pub use admin::fuzz as fuzz_admin_port;
pub use broker::Broker;
pub use cluster::{LOCAL_BROKERS_MAX, LocalCluster};
pub use corelog_base::IS_TEST_BUILD;
pub use corelog_driver::{
    ChosenIo, Counters, Delays, ExportedRecord, Inspection, IoBackend, NewBroker, Recovery,
    ShardCounters, StartError, StopRequest, StopSignal, Survey, Survivors, config, export, fatal,
    keys, restore,
};
