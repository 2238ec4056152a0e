//! The pools of reserved cores, with their shards and the topics that run there.

use std::collections::{BTreeMap, BTreeSet};

use corelog::ShardId;
use corelog::cluster::{BrokerStatus, ClusterStatusReply, PoolName};

use crate::{Operation, Result, Session, input, results};

input! {
    /// List the pools of reserved cores, with their shards, lanes and topics.
    pub struct ListPools {}
}

results! {
    struct Pool(name: PoolName, status: &ClusterStatusReply, topics: BTreeSet<String>) {
        name: String = name.to_string(),
        /// All brokers, including those that lack the pool.
        brokers: Vec<PoolOnBroker> = status.brokers.iter().map(|broker| PoolOnBroker::of(name, broker)).collect(),
        lanes: Vec<u32> = lanes_of(name, status),
        /// All topics with a partition in these lanes, unless they are internal or hidden from the user.
        topics: BTreeSet<String>,
    }

    struct PoolOnBroker(name: PoolName, broker: &BrokerStatus) {
        broker: u32 = broker.id.0,
        shards: Vec<u16> = shards_of(name, broker),
        /// The data directory that is reserved for the pool.
        disk: Option<u16> = broker.pools.iter().find(|pool| pool.name == name).and_then(|pool| pool.disk),
    }
}

fn lanes_of(name: PoolName, status: &ClusterStatusReply) -> Vec<u32> {
    let own = status.lanes.iter().filter(|lane| lane.class.purpose.pool() == Some(name));
    own.map(|lane| lane.lane.0).collect()
}

fn shards_of(name: PoolName, broker: &BrokerStatus) -> Vec<u16> {
    (0..broker.shards)
        .filter(|shard| broker.layout().pool_of(ShardId(*shard)) == Some(name))
        .collect()
}

impl Operation for ListPools {
    type Output = Vec<Pool>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let status = session.admin.cluster()?;
        let names = status.brokers.iter().flat_map(|broker| &broker.pools).map(|pool| pool.name);
        let mut topics: BTreeMap<PoolName, BTreeSet<String>> =
            names.map(|name| (name, BTreeSet::new())).collect();

        // If a topic was assigned to a lane explicitly, none of its configs names the pool. Its pool can be derived
        // only from its placement.
        if status.lanes.iter().any(|lane| lane.class.purpose.pool().is_some()) {
            for topic in session.admin.list_topics()? {
                let places = match session.admin.describe_topic(&topic.name) {
                    Err(corelog::Error::UnknownTopic(_)) => continue,
                    described => described?.places,
                };
                for pool in
                    places.iter().filter_map(|place| status.lane(place.lane)?.class.purpose.pool())
                {
                    topics.entry(pool).or_default().insert(topic.name.clone());
                }
            }
        }

        Ok(topics.into_iter().map(|(name, topics)| Pool::of(name, &status, topics)).collect())
    }
}
