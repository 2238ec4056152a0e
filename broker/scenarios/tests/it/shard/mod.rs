//! Tests of shards in the simulator: set up a state, deliver events, check replies and counters.

mod altering;
mod bad_input;
mod balancing;
mod controller;
mod conversation;
mod data;
mod dead_letters;
mod delete_records;
mod follower_fetch;
mod forwarding;
mod founding;
mod full_disks;
mod groups;
mod held_replies;
mod idempotence;
mod leadership_transfer;
mod lifecycle;
mod lost_files;
mod lost_votes;
mod many_producers;
mod members;
mod out_of_date;
mod peers;
mod polling;
mod pressure;
mod queues;
mod reassignment;
mod rebuilding;
mod repair;
mod replication;
mod request_limits;
mod reserve;
mod silence;
mod status;
mod timestamps;

use corelog_sim::scene as world;
