//! The context that a step lends to a shard's components.

use std::sync::Arc;

use corelog_base::io::memory::Memory;
use corelog_base::io::random::Random;
use corelog_base::io::time::Now;
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::view::View;
use corelog_health::disk_quotas::DiskQuotas;
use corelog_log::{Io, OpIds};
use corelog_protocol::ids::{LaneId, ShardId};
use corelog_remote_log::Bucket;

use super::config::ShardConfig;
use super::counters::ShardCounters;
use super::effect::{Effect, Effects};
use super::fitness::Fitness;
use super::ledgers::Ledgers;
use super::loan::Loan;
use super::message::ShardMessage;
use super::offload::Offloads;
use super::work::Work;

/// The state that all components of a shard have in common. A step lends it out as a [`Cx`].
pub struct Common {
    config: ShardConfig,
    view: Arc<View>,
    disk_quotas: Arc<DiskQuotas>,
    fitness: Fitness,
    counters: ShardCounters,
    held_bytes: usize,
    ledgers: Ledgers,
    ops: OpIds,
    work: Work,
    offloads: Offloads,
    random: Random,
    bucket: Bucket,
}

impl Common {
    pub fn new(config: ShardConfig, random: Random) -> Self {
        Self {
            ledgers: Ledgers::new(&config),
            bucket: Bucket::new(config.memory_bytes / 8),
            fitness: Fitness { is_clock_confirmed: !config.is_clustered(), ..Fitness::default() },
            config,
            view: Arc::default(),
            disk_quotas: Arc::default(),
            counters: ShardCounters::default(),
            held_bytes: 0,
            ops: OpIds::default(),
            work: Work::default(),
            offloads: Offloads::default(),
            random,
        }
    }

    #[inline]
    pub fn lend<'a>(
        &'a mut self,
        now: Now,
        memory: &'a mut dyn Memory,
        effects: &'a mut Effects,
    ) -> Cx<'a> {
        Cx {
            now,
            memory,
            effects,
            config: &mut self.config,
            view: &mut self.view,
            disk_quotas: &mut self.disk_quotas,
            fitness: &mut self.fitness,
            counters: &mut self.counters,
            held_bytes: &mut self.held_bytes,
            ledgers: &mut self.ledgers,
            payer: None,
            ops: &mut self.ops,
            work: &mut self.work,
            offloads: &mut self.offloads,
            random: &mut self.random,
            bucket: &mut self.bucket,
        }
    }

    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    pub fn work(&self) -> &Work {
        &self.work
    }

    pub fn counters(&self) -> &ShardCounters {
        &self.counters
    }

    pub fn ledgers(&self) -> &Ledgers {
        &self.ledgers
    }

    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }
}

/// The state that a handler may use without owning it: the arguments of `Shard::step`, and the state that all
/// components share.
pub struct Cx<'a> {
    pub now: Now,
    pub memory: &'a mut dyn Memory,
    pub effects: &'a mut Effects,
    pub config: &'a mut ShardConfig,
    /// The metadata that is in effect on this shard.
    pub view: &'a mut Arc<View>,
    /// Disk space quota usage, as last measured.
    pub disk_quotas: &'a mut Arc<DiskQuotas>,
    pub fitness: &'a mut Fitness,
    pub counters: &'a mut ShardCounters,
    /// Heap bytes held on behalf of clients: fetch state, and batches on their way to another shard. Part of the memory
    /// budget, see `admission`.
    pub(super) held_bytes: &'a mut usize,
    pub ledgers: &'a Ledgers,
    /// The client whose request is being dispatched.
    pub(super) payer: Option<Loan>,
    /// Issues the ids of disk requests.
    pub ops: &'a mut OpIds,
    pub work: &'a mut Work,
    pub(super) offloads: &'a mut Offloads,
    pub random: &'a mut Random,
    /// Collects the requests of all bucket work. This handle has no URL, see [`Bucket::at`].
    pub bucket: &'a Bucket,
}

impl Cx<'_> {
    /// Borrows the part of the context that a log needs.
    pub fn io(&mut self) -> Io<'_> {
        Io { now: self.now, memory: self.memory, disk_queue: self.effects, ops: self.ops }
    }

    pub fn send_to_shard(&mut self, to: ShardId, message: ShardMessage) {
        self.effects.push(Effect::SendToShard { to, message: Box::new(message) });
    }

    /// This broker's other shards.
    pub fn other_shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        let own = self.config.shard;
        (0..self.config.shards).map(ShardId).filter(move |shard| *shard != own)
    }

    /// Whether the view contains everything decided before this broker started. This is the case once the view contains
    /// this process's registration. Until then, a topic that is missing here may still exist.
    pub fn is_view_caught_up(&self) -> bool {
        self.config.is_view_caught_up(self.view)
    }

    /// Whether this broker's former data directories had a replica of the lane. If they did, and the current
    /// directories have no files for the lane, then the replica has lost its files and does not count as new.
    pub fn is_inherited(&self, lane: LaneId) -> bool {
        self.view.state().is_inherited(self.config.broker, lane) && !is_planted(Bug::EmptyDiskVotes)
    }
}

impl ShardConfig {
    /// Whether a view includes all changes that were committed before this broker started.
    pub fn is_view_caught_up(&self, view: &View) -> bool {
        if !self.is_clustered() {
            return view.version() > 0;
        }
        view.broker(self.broker).is_some_and(|record| record.life == self.life)
    }
}
