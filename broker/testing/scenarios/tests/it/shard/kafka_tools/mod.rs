//! Tools that manage a cluster through Kafka's protocol: they declare topics, place replicas, and read all of it back.

mod drift;
mod replicas;

use corelog_base::io::time::Nanos;
use corelog_controller::LaneRecord;
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_kafka::KafkaError;
use corelog_kafka::message::*;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::{Operate, OperateReply, Operation};
use corelog_shard::ShardConfig;
use corelog_sim::cluster::Cluster;
use corelog_sim::scene::{ADMIN, World, security};

const OK: KafkaError = KafkaError::NONE;

/// Brokers with a cluster key. A tool talks to the first one, as an admin.
enum Brokers {
    Lone(Box<World>),
    Cluster(Cluster),
}

fn configure(config: &mut ShardConfig) {
    config.security = Some(security());
    config.log.lanes_per_shard = 1;
    config.rack = format!("rack{}", config.broker).into();
    config.kafka_endpoint =
        Some(KafkaEndpoint { host: "kafka".into(), port: 9092, layout: NodeLayout::Brokers });
}

impl Brokers {
    fn lone() -> Self {
        Self::Lone(Box::new(World::with(1, configure)))
    }

    /// Each broker is the preferred leader of the lane with its number.
    fn cluster(count: usize, copies: u8) -> Self {
        let mut cluster = Cluster::with(&vec![1; count], move |config| {
            configure(config);
            config.replicas_default = copies;
        });
        cluster.pass(Nanos::from_secs(3));
        Self::Cluster(cluster)
    }

    fn world(&mut self) -> &mut World {
        match self {
            Self::Lone(world) => world,
            Self::Cluster(cluster) => cluster.world(0),
        }
    }

    fn members(&mut self) -> &mut Cluster {
        let Self::Cluster(cluster) = self else { panic!("a lone broker has no cluster") };
        cluster
    }

    fn pass(&mut self, length: Nanos) {
        match self {
            Self::Lone(world) => world.pass(length),
            Self::Cluster(cluster) => cluster.pass(length),
        }
    }

    fn call_in<R: Api>(&mut self, version: i16, request: &R) -> R::Response {
        let client = self.world().kafka_user(0, ADMIN);
        self.world().kafka_ask(client, version, 1, request);
        for _ in 0..200 {
            self.pass(Nanos::from_millis(50));
            if let Some((_, response)) = self.world().kafka_take::<R>(client, version) {
                self.world().hang_up(client);
                return response;
            }
        }
        panic!("no response to {request:?}");
    }

    fn call<R: Api>(&mut self, request: &R) -> R::Response {
        self.call_in(*R::VERSIONS.end(), request)
    }

    fn create(&mut self, topic: CreateTopicsRequestCreatableTopic) -> KafkaError {
        let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
        self.call(&request).topics[0].error_code
    }

    /// The partitions of a topic, as Metadata lists them.
    fn listed(&mut self, name: &str) -> Vec<MetadataResponsePartition> {
        let topic = MetadataRequestTopic { name: Some(name.into()), ..Default::default() };
        let request = MetadataRequest { topics: Some(vec![topic]), ..Default::default() };
        self.call(&request).topics.remove(0).partitions
    }

    fn replicas(&mut self, name: &str) -> Vec<Vec<i32>> {
        self.listed(name).into_iter().map(|partition| partition.replica_nodes).collect()
    }

    fn configs(&mut self, name: &str) -> Vec<DescribeConfigsResponseResourceResult> {
        let resource = DescribeConfigsRequestResource {
            resource_type: 2,
            resource_name: name.into(),
            configuration_keys: None,
        };
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        self.call(&request).results.remove(0).configs
    }

    fn lanes(&mut self) -> Vec<LaneRecord> {
        self.world().nodes[0].shard.view().state().lanes().to_vec()
    }

    fn operate(&mut self, operation: Operation) {
        let client = self.world().superuser(0);
        self.world().ask(client, 1, &Operate { operation, check_only: false, timeout_ms: 0 });
        self.pass(Nanos::from_millis(200));
        let reply = self.world().take_one(client);
        OperateReply::decode(&reply.control).unwrap().result.unwrap();
    }

    /// Performs the steps of `corelog cluster replicas 3` on three brokers.
    fn grow_to_three_copies(&mut self) {
        self.operate(Operation::SetReplicas { count: 3 });
        for lane in self.lanes() {
            let mut replicas = [1, 2, 3].map(BrokerId).to_vec();
            replicas.sort_by_key(|broker| *broker != lane.preferred_leader());
            self.operate(Operation::Replace { lane: lane.id, replicas });
        }
        self.pass(Nanos::from_secs(10));
        assert!(self.lanes().iter().all(|lane| lane.replicas.len() == 3));
    }
}

fn new_topic(name: &str, partitions: i32, factor: i16) -> CreateTopicsRequestCreatableTopic {
    CreateTopicsRequestCreatableTopic {
        name: name.into(),
        num_partitions: partitions,
        replication_factor: factor,
        ..Default::default()
    }
}
