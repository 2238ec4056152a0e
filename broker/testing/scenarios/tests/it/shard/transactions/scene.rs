//! Three brokers that lead one lane each, and helpers that route requests to the leader.

use corelog_api::transaction::CommitMessage;
use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{LaneId, PartitionId};
use corelog_protocol::message::{
    GROUPS_TOPIC, Message, TRANSACTIONS_TOPIC, TopicCreate, TopicCreateReply, TopicDescribe,
    TopicSettings,
};
use corelog_protocol::pool::ShardLayout;
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::ShardConfig;
use corelog_sim::cluster::{Cluster, Said, number};
use corelog_sim::scene::{Client, Frame, produce, topic_create};

use super::producer::builder_of;

/// Long enough for a message to be resent, and for followers to learn of a commit.
pub const MOMENT: Nanos = Nanos::from_millis(300);
/// Long enough for a leader change.
pub const FAILOVER: Nanos = Nanos::from_secs(5);

pub struct Scene {
    pub cluster: Cluster,
    /// The partitions of the topic "t", indexed by their initial leader.
    pub partitions: [PartitionId; 3],
}

/// A connection to a broker.
#[derive(Clone, Copy)]
pub struct Connection {
    pub broker: usize,
    pub client: Client,
}

impl Scene {
    pub fn new() -> Self {
        Self::with(TopicSettings::unlimited(3), |_| {})
    }

    pub fn with(topic: TopicSettings, config: impl Fn(&mut ShardConfig) + 'static) -> Self {
        Self::with_shards(&[1; 3], topic, config)
    }

    /// Starts one broker for each shard count. The cluster needs at least three lanes.
    pub fn with_shards(
        shards: &[u16],
        topic: TopicSettings,
        config: impl Fn(&mut ShardConfig) + 'static,
    ) -> Self {
        let mut cluster = Cluster::with(shards, move |shard| {
            (shard.log.lanes_per_shard, shard.log.segment_bytes) = (1, 256 << 10);
            shard.frame_bytes_max = 64 << 10;
            config(shard);
        });
        cluster.pass(Nanos::from_secs(3));
        for name in [TRANSACTIONS_TOPIC, GROUPS_TOPIC] {
            cluster.call(0, &TopicDescribe { name: name.into() }, MOMENT);
        }
        let mut scene = Self { cluster, partitions: Default::default() };
        scene.partitions = scene.create(&TopicCreate { settings: topic, ..topic_create("t", 3) });
        scene.pass(Nanos::from_secs(1));
        scene
    }

    /// Creates a topic with a partition in each lane. Returns the partitions in lane order.
    pub fn create(&mut self, request: &TopicCreate) -> [PartitionId; 3] {
        let reply = self.cluster.call(self.live_brokers()[0], request, MOMENT);
        let places = TopicCreateReply::decode(&reply.control).unwrap().topic.places;
        [1, 2, 3].map(|lane| places.iter().find(|at| at.lane == LaneId(lane)).unwrap().partition)
    }

    pub fn pass(&mut self, length: Nanos) {
        self.cluster.pass(length);
        self.cluster.said.retain(|said| said.kind == FrameKind::PeerTransaction);
    }

    pub fn live_brokers(&self) -> Vec<usize> {
        (0..self.cluster.brokers.len())
            .filter(|broker| self.cluster.brokers[*broker].is_alive)
            .collect()
    }

    /// The leader of a partition in the newest view, if that broker is running.
    fn live_leader(&self, partition: PartitionId) -> Option<usize> {
        let live = self.live_brokers();
        let views = live.iter().map(|broker| self.cluster.shard(*broker).view());
        let leader = views
            .max_by_key(|view| view.version())?
            .locate(partition, ShardLayout::plain(1))?
            .broker;
        live.into_iter().find(|broker| Some(number(*broker)) == leader)
    }

    pub fn leader(&self, partition: PartitionId) -> usize {
        self.live_leader(partition).expect("the partition has a leader")
    }

    /// A partition of an internal topic, by its number.
    pub fn home(&self, topic: &str, number: u32) -> PartitionId {
        let view = self.cluster.shard(self.live_brokers()[0]).view();
        view.topic(topic).and_then(|topic| topic.partition(number)).unwrap()
    }

    /// Returns a name whose coordinator partition in the internal topic is led by this broker.
    pub fn name_at(&self, broker: usize, topic: &str, home_of: fn(&str) -> u32) -> String {
        let mut names = (0..).map(|number| format!("name-{number}"));
        names.find(|name| self.leader(self.home(topic, home_of(name))) == broker).unwrap()
    }

    /// Sends a request on a new connection, and does not wait.
    pub fn ask(&mut self, broker: usize, request: &impl Message) -> Connection {
        Connection { broker, client: self.cluster.ask(broker, request) }
    }

    /// Returns the reply if it has arrived. A refusal is converted to its error code.
    pub fn poll(&mut self, connection: Connection) -> Option<Result<Frame, ErrorCode>> {
        let world = self.cluster.world(connection.broker);
        let reply = world.take(connection.client).pop()?;
        world.hang_up(connection.client);
        Some(if reply.kind == FrameKind::Error { Err(reply.error().code) } else { Ok(reply) })
    }

    /// Advances time in 1 ms steps until `found` returns a result.
    pub fn until<T>(&mut self, mut found: impl FnMut(&mut Self) -> Option<T>) -> T {
        for _ in 0..20_000 {
            if let Some(result) = found(self) {
                return result;
            }
            self.pass(Nanos::from_millis(1));
        }
        panic!("no result within 20 s");
    }

    pub fn wait(&mut self, connection: Connection) -> Result<Frame, ErrorCode> {
        self.until(|scene| scene.poll(connection))
    }

    /// Sends a request to a partition's leader, retrying while the leader is changing or loading.
    pub fn call(
        &mut self,
        partition: PartitionId,
        request: &impl Message,
    ) -> Result<Frame, ErrorCode> {
        for _ in 0..100 {
            let leader = self.until(|scene| scene.live_leader(partition));
            let connection = self.ask(leader, request);
            match self.wait(connection) {
                Err(ErrorCode::NotLeader | ErrorCode::Recovering) => {
                    self.pass(Nanos::from_millis(100))
                }
                result => return result,
            }
        }
        panic!("partition {partition} has no leader that serves");
    }

    /// Sends a batch in a produce request.
    pub fn produce_batch(
        &mut self,
        partition: PartitionId,
        batch: &[u8],
    ) -> Result<u64, ErrorCode> {
        let broker = self.leader(partition);
        let client = self.cluster.world(broker).client(0);
        let request = produce(partition, Durability::QuorumDurable, 1, batch);
        self.cluster.world(broker).send(client, &request);
        self.wait(Connection { broker, client }).map(|reply| reply.ack().base_offset.0)
    }

    /// Writes a record outside any transaction.
    pub fn produce(&mut self, partition: PartitionId, text: &str) {
        self.produce_batch(partition, builder_of(&[text]).finish()).unwrap();
    }

    /// Withholds the messages between coordinators and lanes that `filter` selects.
    pub fn withhold(&mut self, filter: fn(&CommitMessage) -> bool) {
        self.cluster.withhold(move |said| commit_message(said).as_ref().is_some_and(filter));
    }

    /// Prevents the lane that this broker leads from committing anything more. The broker's other messages still
    /// arrive.
    pub fn withhold_entries_of(&mut self, broker: usize) {
        self.cluster.withhold(move |said| {
            said.from == broker && said.kind == FrameKind::PeerLane && !said.payload.is_empty()
        });
    }

    /// Kills a broker, and waits until other brokers have taken over its leaderships. Withheld frames are lost.
    pub fn fail_over(&mut self, broker: usize) {
        self.cluster.kill(broker);
        self.cluster.stop_withholding();
        self.pass(FAILOVER);
    }

    pub fn restart(&mut self, broker: usize) {
        self.cluster.restart(broker);
        self.pass(FAILOVER);
    }

    /// Kills all brokers at once, and starts them again.
    pub fn restart_all(&mut self) {
        let brokers = 0..self.cluster.brokers.len();
        brokers.clone().for_each(|broker| self.cluster.kill(broker));
        brokers.for_each(|broker| self.cluster.restart(broker));
        self.pass(FAILOVER);
    }
}

pub fn commit_message(said: &Said) -> Option<CommitMessage> {
    (said.kind == FrameKind::PeerTransaction).then(|| CommitMessage::decode(&said.control).unwrap())
}

pub fn is_decision(message: &CommitMessage) -> bool {
    matches!(message, CommitMessage::Decide { .. })
}
