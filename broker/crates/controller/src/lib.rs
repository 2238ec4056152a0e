//! Topics, partitions, lanes, brokers, users and ACL rules of the cluster, as a replicated state machine.
//!
//! A Raft group over the brokers (`raft`) agrees on the order of commands. Each broker applies every committed
//! [`Command`] with [`State::apply`], in the same order, and so reaches the same state. The leader of this group is the
//! controller leader, or the active controller in Kafka's terms. It also supervises the cluster: `failover.rs`,
//! `balance.rs`, `membership.rs` and `healing/` decide which commands it proposes on its own initiative.
//!
//! Invariants: `apply` depends only on the state and the command; nothing here knows about logs, shards or sessions.
//!
//! Read on in `command.rs` (what can change), `state.rs` (the effect of each command) and `view.rs` (what shards see).

#![forbid(unsafe_code)]

pub mod access;
pub mod add_lanes;
pub mod admission;
pub mod balance;
pub mod boot;
mod broker;
pub mod bucket;
mod change;
pub mod command;
mod config;
pub mod deleted;
pub mod failover;
pub mod fence;
mod group_configs;
pub mod healing;
mod health;
mod lag;
mod lane;
pub mod listeners;
pub mod membership;
pub mod metadata;
pub mod moves;
pub mod nodes;
mod operation;
pub mod placement;
pub mod pools;
pub mod purging;
pub mod raft;
mod settings;
pub mod state;
pub mod status;
mod supervision;
pub mod supervisor;
pub mod topic;
pub mod usage;
pub mod view;

pub use access::{AccessTable, Credential, CredentialId, Credentials, Decision};
pub use broker::{BROKERS_MAX, BrokerOptions, BrokerRecord, NO_ADDRESS, RACK_BYTES_MAX};
pub use change::{Change, ChangeReply, ChangeRequest, ChangeResult};
pub use command::Command;
pub use config::{ConfigEdit, ConfigError, ConfigKey, ConfigType, TopicConfigs};
pub use group_configs::{GroupConfigEdit, GroupConfigKey, GroupConfigs, OffsetReset};
pub use lane::{DiskMove, LaneLeader, LaneRecord, LaneReplica, Placement, REPLICAS_MAX};
pub use operation::{LiveCluster, Observed};
pub use settings::{ClusterSettings, replicas_possible};
pub use state::{Outcome, State};
pub use topic::{
    KeyConflict, LaneAssignment, LocalRetention, PartitionRange, RecordLimits, TimestampType,
    Topic, TopicChanges, TopicSettings,
};
pub use view::View;
