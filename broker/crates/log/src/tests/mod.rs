//! Tests of a whole log on a simulated disk: a given state, one event, and its exact effects.

mod bad_sectors;
mod chaos;
mod cleaning;
mod clocks;
mod cold_reads;
mod compaction;
mod crash;
mod damage;
mod durability;
mod forgery;
mod journal;
mod lane_reads;
mod old_footers;
mod producers;
mod reading;
mod recycling;
mod repair;
mod replica;
mod replicas;
mod rig;
mod scrub;
mod snapshot;
mod space;
