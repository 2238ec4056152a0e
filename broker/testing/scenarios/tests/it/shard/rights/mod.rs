//! Tests which requests and names the ACL rules allow for a user (I20), and the effects of a revocation (I21).

mod audit;
mod every_request;
mod in_cluster;
mod names;
mod pools;
mod queue_creation;
mod revocation;
mod side_doors;
mod transactions;

use corelog_base::io::connection::{CertificateNames, Transport};
use corelog_base::io::time::{Nanos, Wall};
use corelog_kafka::codec::Uuid;
use corelog_kafka::ids::{kafka_cluster, uuid_of};
use corelog_kafka::message::Api;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Operation, Pattern, Principal, ResourceKind, Rule};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use corelog_protocol::message::{
    AccessChange, AccessEdit, Fetch, FetchPartition, FetchReply, GROUPS_TOPIC, GroupHeartbeat,
    Hello, Message, Subscription, TopicDescribe,
};
use corelog_sim::scene::{CLUSTER, Client, Frame, World, batch};

/// Long enough for a commit, a group tick, and a topic creation.
const MOMENT: Nanos = Nanos::from_millis(500);

/// An operation on the resources that match a pattern, such as `orders*`.
type Right = (Operation, ResourceKind, &'static str);

/// A broker with a key and two shards. The topics "orders" and "secret" have a partition with one record on each shard.
struct Scene {
    world: World,
    superuser: Client,
    orders: Vec<PartitionId>,
    secret: Vec<PartitionId>,
}

impl Scene {
    fn new() -> Self {
        Self::with(World::secured(2))
    }

    fn with(mut world: World) -> Self {
        let superuser = world.superuser(0);
        let [orders, secret] = ["orders", "secret"].map(|name| {
            let places = world.create_topic(superuser, name, 2).places;
            let partitions: Vec<_> = places.iter().map(|place| place.partition).collect();
            for partition in &partitions {
                world.commit(superuser, *partition, &batch("record", 1));
            }
            partitions
        });
        world.call(superuser, 1, &TopicDescribe { name: GROUPS_TOPIC.into() });
        world.pass(MOMENT);
        Self { world, superuser, orders, secret }
    }

    fn restart(&mut self) {
        self.world.crash_and_restart(2);
        self.superuser = self.world.superuser(0);
    }

    fn change(&mut self, edits: impl IntoIterator<Item = AccessEdit>) {
        let change = AccessChange { edits: edits.into_iter().collect() };
        let reply = self.world.call(self.superuser, 1, &change);
        assert_eq!(reply.kind, FrameKind::AccessChangeReply, "{:?}", reply.error());
    }

    fn allow(&mut self, user: &str, rights: &[Right]) {
        self.change(rights.iter().map(|right| AccessEdit::AddRule(allowing(user, *right))));
    }

    fn revoke(&mut self, user: &str, right: Right) {
        self.change([AccessEdit::RemoveRule(allowing(user, right))]);
    }

    fn deny(&mut self, user: &str, (operation, kind, pattern): Right) {
        let rule = Rule::deny(principal(user), operation, kind, Pattern::from_text(pattern));
        self.change([AccessEdit::AddRule(rule)]);
    }

    fn native(&mut self, shard: usize, user: &str) -> Client {
        let client = self.world.connect_with(shard, certificate(user));
        assert_eq!(self.call(client, &Hello::new("test")).kind, FrameKind::HelloReply);
        client
    }

    fn kafka(&mut self, shard: usize, user: &str) -> Client {
        self.world.connect_kafka_with(shard, certificate(user))
    }

    fn call(&mut self, client: Client, request: &impl Message) -> Frame {
        self.world.call(client, 1, request)
    }

    /// Sends a request in this version, and lets time pass until its response comes.
    fn kafka_call<R: Api>(&mut self, client: Client, version: i16, request: &R) -> R::Response {
        self.world.kafka_ask(client, version, 1, request);
        for _ in 0..20 {
            if let Some((_, response)) = self.world.kafka_take::<R>(client, version) {
                return response;
            }
            self.world.pass(MOMENT);
        }
        panic!("{} got no response", R::NAME);
    }

    /// Fetches from the start of these partitions. Returns, for each one in order, whether it returned records.
    fn fetch(
        &mut self,
        client: Client,
        partitions: &[PartitionId],
    ) -> Vec<Result<bool, ErrorCode>> {
        self.fetch_with(client, &fetch(partitions, 0, 0))
    }

    fn fetch_with(&mut self, client: Client, request: &Fetch) -> Vec<Result<bool, ErrorCode>> {
        let reply = self.call(client, request);
        let found = FetchReply::decode(&reply.control).unwrap().partitions;
        let result = |wanted: &FetchPartition| {
            let found = found.iter().find(|found| found.partition == wanted.partition).unwrap();
            assert!(found.error.is_none() || found.bytes == 0 && found.committed_end == Offset(0));
            found.error.map_or(Ok(found.bytes > 0), Err)
        };
        request.partitions.iter().map(result).collect()
    }

    fn uuid(&mut self, topic: &str) -> Uuid {
        let cluster = kafka_cluster(CLUSTER, self.world.nodes[0].shard.view().state().founding());
        uuid_of(cluster, self.world.describe(self.superuser, topic).id, 0)
    }

    /// The version of the metadata, and the ends of all logs.
    fn stored(&self) -> (u64, Vec<Lsn>) {
        let shards = self.world.nodes.iter().map(|node| &node.shard);
        let ends = shards.flat_map(|shard| shard.commit_indexes().map(|(_, end)| end));
        (self.world.nodes[0].shard.view().version(), ends.collect())
    }
}

fn principal(user: &str) -> Principal {
    Principal::certificate(&format!("CN={user}")).unwrap()
}

fn certificate(user: &str) -> Transport {
    Transport::ClientCertificate {
        names: CertificateNames::for_test(&format!("CN={user}")),
        expires_at: Wall(i64::MAX),
    }
}

fn allowing(user: &str, (operation, kind, pattern): Right) -> Rule {
    Rule::allow(principal(user), operation, kind, Pattern::from_text(pattern))
}

fn fetch(partitions: &[PartitionId], offset: u64, wait_max_ms: u32) -> Fetch {
    let wanted =
        |&partition| FetchPartition { partition, offset: Offset(offset), bytes_max: 1 << 16 };
    let partitions = partitions.iter().map(wanted).collect();
    Fetch { wait_max_ms, bytes_min: 1, bytes_max: 1 << 16, partitions, ..Fetch::default() }
}

/// A join request from a member of the group "shop".
fn join(member: &str, topics: &[&str], pattern: &str) -> GroupHeartbeat {
    let topics = topics.iter().map(|name| name.to_string()).collect();
    GroupHeartbeat {
        group: "shop".into(),
        member: member.into(),
        subscription: Some(Subscription { topics, pattern: pattern.into() }),
        ..GroupHeartbeat::default()
    }
}

fn refusal(reply: &Frame) -> Option<ErrorCode> {
    (reply.kind == FrameKind::Error).then(|| reply.error().code)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

/// Builds a struct from some of its fields.
macro_rules! with {
    ($type:ident { $($fields:tt)* }) => {
        $type { $($fields)*, ..Default::default() }
    };
}
use with;
