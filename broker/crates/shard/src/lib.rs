//! A shard: everything that one core of a broker owns, as one state machine behind [`Shard::step`].
//!
//! A broker runs one shard per core. A shard owns client connections, the logs of its lanes, timers, and links to the
//! shards of other brokers. A lane is a replicated log that many partitions share. Shards share no mutable state; they
//! exchange messages ([`message::ShardMessage`]).
//!
//! ```text
//!                  ┌────────────────── Shard::step ──────────────────┐
//! event ─────────▶ │ ShardState::on_event     ──▶  finish_step       │ ─────────▶ effects
//! bytes, disk done,│ one owner or handler          log events, fetches│  send, write, fsync,
//! timer, message   │ per event                     replies, deadline  │  set timer, message
//!                  └─────────────────────────────────────────────────┘
//! ```
//!
//! A shard never opens a file or socket, never reads a clock, and never draws a random number that it was not given.
//! The driver and the simulator deliver events and carry out effects. This crate must not depend on either of them.
//!
//! State belongs to **owners**: `Links`, `Lanes`, `Fetches`, `Controller` and the other fields of `ShardState`. Each
//! has private fields and its own methods. Work that needs several owners is done by a **handler** that borrows just
//! those owners, such as `ProduceHandler`. Owners and handlers get the `Cx` of the step: time, memory, effects,
//! configuration, metadata, counters.
//!
//! This crate has the data path and the wiring. The other owners are in the crates `step`, `connections`, `lanes`,
//! `hosts` and `control-plane`. A folder imports only from the folders below it in this table, which a test enforces.
//!
//! | folder | subject |
//! | --- | --- |
//! | `state` | the wiring, which routes events; `state/dispatch.rs` is the single entry point for requests |
//! | `admin` | requests about topics, counters and disk space |
//! | `moves` | the export and the import of a partition that moves to another lane |
//! | `data` | produce and its acknowledgments, fetch, offsets, deletion of records |
//! | `observe` | stage times, slow requests, health reports |
//!
//! Invariants:
//! - A step is short (I25). Backlogs share one slice in an `Event::Turn`, and costly batches are offloaded.
//! - An ordinary step visits only the lanes that it has changed, and the lanes that have work left.
//! - Every request is answered as long as its connection lives, except produce requests of level `none`.

#![forbid(unsafe_code)]

mod admin;
mod data;
mod moves;
mod observe;
mod state;

use std::sync::Arc;

pub use corelog_api::{Volume, audit};
use corelog_base::io::memory::Memory;
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Now};
use corelog_controller::view::View;
use corelog_protocol::ids::LaneId;
pub use corelog_step::config::{FirstAdmin, KafkaSettings, SecurityConfig, ShardConfig};
use corelog_step::context::{Common, Cx};
pub use corelog_step::counters::ShardCounters;
use corelog_step::effect::Effects;
pub use corelog_step::event::CoreSample;
use corelog_step::event::Event;
pub use corelog_step::work::{AccountWork, Work};
pub use corelog_step::{admission, config, counters, effect, event, message};

use crate::state::ShardState;
pub use crate::state::test_access;

/// One core's part of a broker: its components, and the state that they have in common.
pub struct Shard {
    common: Common,
    state: ShardState,
}

impl Shard {
    /// # Panics
    /// If `config.check()` fails.
    pub fn new(config: ShardConfig, random: Random) -> Self {
        if let Err(reason) = config.check() {
            panic!("{reason}");
        }
        Self { common: Common::new(config, random), state: ShardState::default() }
    }

    /// Handles one event and appends the resulting effects to `effects`.
    pub fn step(&mut self, now: Now, event: Event, memory: &mut dyn Memory, effects: &mut Effects) {
        let (state, cx) = &mut self.split(now, memory, effects);
        cx.counters.steps += 1;
        state.step(cx, event);
    }

    fn split<'a>(
        &'a mut self,
        now: Now,
        memory: &'a mut dyn Memory,
        effects: &'a mut Effects,
    ) -> (&'a mut ShardState, Cx<'a>) {
        (&mut self.state, self.common.lend(now, memory, effects))
    }

    pub fn config(&self) -> &ShardConfig {
        self.common.config()
    }

    pub fn counters(&self) -> &ShardCounters {
        self.common.counters()
    }

    /// The accounted work, in total and per account.
    pub fn work(&self) -> &Work {
        self.common.work()
    }

    pub fn view(&self) -> &Arc<View> {
        self.common.view()
    }

    /// Counters of each lane that has a replica here.
    pub fn lane_counters(&self) -> impl Iterator<Item = (LaneId, &corelog_log::LogCounters)> {
        self.state.lanes().iter().map(|lane| (lane.id(), lane.log().counters()))
    }

    /// The data directory whose redo journals could not be replayed, and the reason. Only shard 0 replays.
    pub fn replay_error(
        &self,
    ) -> Option<&(corelog_base::io::disk::DirectoryId, corelog_log::ReplayError)> {
        self.state.lanes().journals().replay_error()
    }

    /// The log settings of each lane that has a replica here.
    pub fn log_configs(&self) -> impl Iterator<Item = &corelog_log::LogConfig> {
        self.state.lanes().iter().map(|lane| lane.log().config())
    }

    /// Number of established links to shards of other brokers.
    pub fn peer_links_up(&self) -> u64 {
        self.state.links().links_up()
    }

    /// Whether this broker leads the metadata's Raft group. Always false on shards other than 0.
    pub fn is_leading_metadata(&self) -> bool {
        self.state.is_leading_metadata()
    }

    /// Readable end of a lane's log. `None` for lanes with a single replica, and for lanes without a replica here.
    pub fn lane_position(&self, lane: LaneId) -> Option<corelog_protocol::ids::Position> {
        let lane = &self.state.lanes()[self.state.lanes().index_of(lane)?];
        lane.is_replicated().then(|| lane.log().readable_end())
    }

    /// True if every lane here is free of known damage that could hide acknowledged entries.
    pub fn are_logs_intact(&self) -> bool {
        self.state.lanes().iter().all(|lane| lane.log().unreadable_end().is_none())
    }

    /// The commit index of each data lane, as far as this shard knows.
    pub fn commit_indexes(
        &self,
    ) -> impl Iterator<Item = (LaneId, corelog_protocol::ids::Lsn)> + '_ {
        let data = self.state.lanes().iter().filter(|lane| lane.id() != LaneId::METADATA);
        data.map(|lane| (lane.id(), lane.log().commit_index()))
    }

    /// Whether a producer that sends little has recently waited for an fsync on this shard.
    pub fn expects_quiet_producer(&self, now: Monotonic) -> bool {
        self.state.lanes().expects_quiet_producer(now)
    }

    /// True if no request is in flight.
    pub fn is_idle(&self) -> bool {
        self.state.is_idle() && self.held_bytes() == self.state.bucket_bytes()
    }
}

impl std::fmt::Debug for Shard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard")
            .field("shard", &self.config().shard)
            .field("lanes", self.state.lanes())
            .field("sessions", &self.state.connections().sessions().count())
            .finish_non_exhaustive()
    }
}
