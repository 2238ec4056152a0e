//! Polls the brokers. Each broker gets its own thread, so that an unresponsive one delays neither the others nor
//! keyboard input. A thread exits with the process, or when its broker leaves the cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use corelog::cluster::ClusterStatusReply;
use corelog::{BrokerId, ShardId, SlowRequest};
use corelog_admin::figures::ShardFigures;

use crate::context::Context;
use crate::failure::Result;

/// A broker counts as unresponsive after this time, unless `--timeout` is given.
const PATIENCE: Duration = Duration::from_secs(2);
const SLOWEST_WITHIN: Duration = Duration::from_secs(60);

/// The latest state of the cluster.
#[derive(Clone, Default)]
pub struct Snapshot {
    pub brokers: BTreeMap<BrokerId, Reading>,
    pub cluster: ClusterStatusReply,
    /// The health report's remark on hot partitions that share a core, or empty.
    pub uneven_load: String,
}

#[derive(Clone)]
pub enum Reading {
    /// The first interval has not passed yet.
    Pending,
    Failed(String),
    Answered {
        shards: Vec<ShardFigures>,
        slowest: Vec<SlowRequest>,
    },
}

#[derive(Clone)]
pub struct Readings {
    latest: Arc<Mutex<Snapshot>>,
    interval: Duration,
}

impl Readings {
    /// Fails if the cluster's brokers cannot be listed.
    pub fn start(context: &Context, interval: Duration) -> Result<Self> {
        let client = context.connect()?;
        let cluster = context.admin(&client).cluster()?;
        let timeout = context.delivery_timeout.unwrap_or(PATIENCE);
        let context = Context { timeout, ..context.clone() };
        let readings = Self { latest: Arc::default(), interval };
        let mut addresses = BTreeMap::new();
        readings.on_cluster(&context, cluster, &mut addresses);
        let shared = readings.clone();
        thread::spawn(move || {
            loop {
                thread::sleep(interval);
                match context.admin(&client).cluster() {
                    Ok(cluster) => shared.on_cluster(&context, cluster, &mut addresses),
                    Err(_) => shared.latest().cluster.lanes.clear(),
                }
            }
        });
        Ok(readings)
    }

    pub fn latest(&self) -> MutexGuard<'_, Snapshot> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a thread for each broker that is new or has a new address. A thread exits when its entry is removed from
    /// `members`.
    fn on_cluster(
        &self,
        context: &Context,
        cluster: ClusterStatusReply,
        members: &mut BTreeMap<BrokerId, Arc<Context>>,
    ) {
        let mut latest = self.latest();
        members.retain(|id, _| cluster.brokers.iter().any(|broker| broker.id == *id));
        latest.brokers.retain(|id, _| members.contains_key(id));
        for broker in &cluster.brokers {
            let (id, member) = (broker.id, Arc::new(context.of_member(&cluster, broker)));
            if members.get(&id).is_some_and(|known| known.broker == member.broker) {
                continue;
            }
            members.insert(id, Arc::clone(&member));
            latest.brokers.insert(id, Reading::Pending);
            let shared = self.clone();
            thread::spawn(move || {
                while let Err(failure) = shared.follow(id, &member)
                    && shared.publish(id, &member, Reading::Failed(failure.what))
                {
                    thread::sleep(shared.interval);
                }
            });
        }
        latest.cluster = cluster;
    }

    /// Polls one broker until a request fails, or the broker is no longer of interest.
    fn follow(&self, id: BrokerId, member: &Arc<Context>) -> Result<()> {
        let admin = member.connect_admin()?;
        let mut before = admin.status("")?;
        loop {
            thread::sleep(self.interval);
            let after = admin.status("")?;
            let mut shards = ShardFigures::between(id, &before, &after);

            // A starting broker has no health report yet, but its counters are still worth showing.
            let health = admin.health().ok();
            self.latest().uneven_load = health.iter().map(|health| &*health.uneven_load).collect();
            let loads = health.and_then(|health| health.topic_loads).unwrap_or_default();
            let broker = self.latest().cluster.broker(id).cloned();
            for shard in &mut shards {
                let pool = broker
                    .as_ref()
                    .and_then(|broker| broker.layout().pool_of(ShardId(shard.shard)));
                shard.pool = pool.map(|pool| pool.to_string());
                shard.set_topics(&loads);
            }

            let slowest = admin.slow_requests(SLOWEST_WITHIN)?.requests;
            if !self.publish(id, member, Reading::Answered { shards, slowest }) {
                return Ok(());
            }
            before = after;
        }
    }

    /// Stores a broker's latest reading. Returns false, and stores nothing, if the broker no longer needs polling at
    /// this address. Polling is no longer needed once the caller holds the last reference to `member`.
    fn publish(&self, id: BrokerId, member: &Arc<Context>, reading: Reading) -> bool {
        let mut latest = self.latest();
        let is_wanted = Arc::strong_count(member) > 1;
        if is_wanted {
            latest.brokers.insert(id, reading);
        }
        is_wanted
    }
}

impl Snapshot {
    pub fn shards(&self) -> impl Iterator<Item = &ShardFigures> {
        self.brokers.values().flat_map(|reading| match reading {
            Reading::Answered { shards, .. } => shards.as_slice(),
            _ => &[],
        })
    }

    /// One sentence for each broker that is not responding.
    pub fn failures(&self) -> impl Iterator<Item = String> {
        self.brokers.iter().filter_map(|(id, reading)| match reading {
            Reading::Failed(reason) => Some(format!("broker {id} does not answer: {reason}")),
            _ => None,
        })
    }

    pub fn is_pending(&self) -> bool {
        self.brokers.values().any(|reading| matches!(reading, Reading::Pending))
    }
}
