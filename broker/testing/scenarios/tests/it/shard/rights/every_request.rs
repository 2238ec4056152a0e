//! Sends every kind of request of both protocols, with and without the permissions that it needs.
//!
//! The kinds come from the protocols' own lists, so a new kind fails here until it has a sample.

#![allow(clippy::needless_update, reason = "`with!` cannot know whether all fields are given")]

use corelog_kafka::message::*;
use corelog_kafka::translations;
use corelog_protocol::access::Operation::{
    Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, IdempotentWrite, Read, Write,
};
use corelog_protocol::access::ResourceKind::{Cluster, Group, Topic, TransactionalId};
use corelog_protocol::access::{CLUSTER_NAME, Operation, ResourceKind};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, NameTag, Offset, PartitionId, ProducerId, TopicId};
use corelog_protocol::produce::{Intent, Produce};
use corelog_protocol::{Durability, ErrorCode, message as native};
use corelog_sim::scene::{Client, batch, kafka_fetch, kafka_produce, produce, topic_create};

use super::{MOMENT, Right, Scene, allowing, fetch, join, with};
use crate::shard::fetch_sessions::watch;

/// The names that a sample uses.
#[derive(Clone, Copy)]
struct Names {
    topic: &'static str,
    partition: PartitionId,
    group: &'static str,
}

/// Returns the response as text, if it has arrived.
type ReadAnswer = Box<dyn Fn(&mut Scene, Client) -> Option<String>>;

struct Sample {
    name: &'static str,
    bytes: Vec<u8>,
    needs: Vec<Right>,
    is_kafka: bool,
    read_answer: ReadAnswer,
}

impl Sample {
    /// Sends the request on a new connection.
    fn answer(&self, scene: &mut Scene, user: &str) -> String {
        self.answer_unless_closed(scene, user).unwrap_or_else(|| panic!("{} was closed", self.name))
    }

    /// Returns `None` if the broker closed the connection instead, as it does for some Kafka requests when it has no
    /// quorum.
    fn answer_unless_closed(&self, scene: &mut Scene, user: &str) -> Option<String> {
        let client = if self.is_kafka { scene.kafka(1, user) } else { scene.native(1, user) };
        scene.world.send(client, &self.bytes);
        for _ in 0..20 {
            if let Some(answer) = (self.read_answer)(scene, client) {
                return Some(answer);
            }
            if scene.world.is_closed(client) {
                return None;
            }
            scene.world.pass(MOMENT);
        }
        panic!("{} got no answer", self.name);
    }

    /// Whether `answer` denies the request for this kind of resource.
    fn is_denial(&self, answer: &str, kind: ResourceKind) -> bool {
        let code = match kind {
            _ if !self.is_kafka => "AccessDenied",
            TransactionalId => "KafkaError(53)",
            // A producer's id belongs to no topic.
            _ if self.name == InitProducerIdRequest::NAME => "KafkaError(31)",
            Topic => "KafkaError(29)",
            Group => "KafkaError(30)",
            _ => "KafkaError(31)",
        };
        answer.contains(code)
    }
}

fn native_bytes(kind: FrameKind, bytes: Vec<u8>, needs: &[Right]) -> Sample {
    let read_answer = Box::new(|scene: &mut Scene, client| {
        let reply = scene.world.take(client).pop()?;
        Some(match reply.kind {
            FrameKind::Error => format!("{:?}", reply.error()),
            FrameKind::FetchReply => format!("{:?}", native::FetchReply::decode(&reply.control)),
            FrameKind::OffsetsReply => {
                format!("{:?}", native::OffsetsReply::decode(&reply.control))
            }
            kind => kind.name().into(),
        })
    });
    Sample { name: kind.name(), bytes, needs: needs.into(), is_kafka: false, read_answer }
}

/// Returns `None` for frame kinds that are not requests from a logged-in client.
fn native_sample(
    kind: FrameKind,
    names @ Names { topic, partition, group }: Names,
) -> Option<Sample> {
    use native::*;
    macro_rules! sample {
        ($request:expr, $needs:expr) => {
            native_bytes(kind, Encoder::new().encode(&$request, 1).to_vec(), $needs)
        };
    }
    let on_cluster = |operation| (operation, Cluster, CLUSTER_NAME);
    let report = [on_cluster(Describe), (Describe, Topic, "*"), (Describe, Group, "*")];
    let member = [(Read, Group, group), (Read, Topic, topic)];
    let observer = [(Describe, Group, group)];
    let offsets = vec![with!(CommittedOffset { partition })];
    let produce = produce(partition, Durability::QuorumDurable, 1, &batch("new", 1));
    let with_intent = |intent| {
        let request = Produce::new(partition, Durability::QuorumDurable);
        native_bytes(
            kind,
            request.encode_request(intent, 1, &batch("new", 1)),
            &[(Write, Topic, topic)],
        )
    };
    let (name, queue) = (topic.to_owned(), group.to_owned());
    Some(match kind {
        FrameKind::Produce => native_bytes(kind, produce, &[(Write, Topic, topic)]),
        FrameKind::ProduceQuery => with_intent(Intent::Query),
        FrameKind::ProduceAt => with_intent(Intent::AppendAt(Offset(0))),
        FrameKind::ProduceFence => with_intent(Intent::Fence { is_old: false }),
        FrameKind::Fetch => sample!(fetch(&[partition], 0, 0), &[(Read, Topic, topic)]),
        FrameKind::Watch => sample!(watch(&[partition], 0, 0), &[(Read, Topic, topic)]),
        FrameKind::Offsets => sample!(
            Offsets { partitions: vec![OffsetsQuery::bounds(partition)] },
            &[(Describe, Topic, topic)]
        ),
        FrameKind::DeleteRecords => sample!(
            DeleteRecords { partition, before: Offset(1), timeout_ms: 0 },
            &[(Delete, Topic, topic)]
        ),
        FrameKind::TopicCreate => sample!(topic_create(topic, 1), &[(Create, Topic, topic)]),
        FrameKind::TopicList => sample!(TopicList::default(), &[]),
        FrameKind::TopicDescribe => sample!(TopicDescribe { name }, &[(Describe, Topic, topic)]),
        FrameKind::TopicDelete => {
            sample!(TopicDelete { name, timeout_ms: 0, purge: false }, &[(Delete, Topic, topic)])
        }
        FrameKind::DeletedTopicList => sample!(DeletedTopicList::default(), &[]),
        FrameKind::TopicUndelete => {
            sample!(with!(TopicUndelete { id: TopicId(u32::MAX), name }), &[on_cluster(Alter)])
        }
        FrameKind::TopicPurge => {
            let purge = TopicPurge { ids: vec![TopicId(u32::MAX)] };
            sample!(purge, &[on_cluster(AlterConfigs), (Delete, Topic, "*")])
        }
        FrameKind::TopicAlter => {
            let changes = with!(TopicChanges { partitions: Some(3), retention_ms: Some(1 << 40) });
            let alter = TopicAlter { name, changes, configs: Vec::new(), timeout_ms: 0 };
            sample!(alter, &[(Alter, Topic, topic), (AlterConfigs, Topic, topic)])
        }
        FrameKind::ClientList => sample!(ClientList::default(), &[on_cluster(Describe)]),
        FrameKind::Status => sample!(Status::default(), &[on_cluster(Describe)]),
        FrameKind::ClusterStatus => sample!(ClusterStatus::default(), &[on_cluster(Describe)]),
        FrameKind::Operate => sample!(drain(), &[on_cluster(AlterConfigs)]),
        FrameKind::Health => sample!(Health, &report),
        FrameKind::BucketStatus => sample!(BucketStatus, &report),
        FrameKind::BucketOperate => sample!(
            BucketOperate::attach("file:///mnt/archive"),
            &[on_cluster(AlterConfigs), on_cluster(Alter)]
        ),
        FrameKind::SlowRequests => sample!(SlowRequests::default(), &report),
        FrameKind::Space => sample!(
            with!(Space { pause_cleaner: Some(true) }),
            &[&report[..], &[on_cluster(AlterConfigs)]].concat()
        ),
        FrameKind::AccessChange => sample!(self_grant(), &[on_cluster(Alter)]),
        FrameKind::AccessDescribe => sample!(
            AccessDescribe { subject: AccessSubject::Rules, skip: 0 },
            &[on_cluster(Describe)]
        ),
        FrameKind::GroupHeartbeat => {
            sample!(GroupHeartbeat { group: queue, ..join("one", &[topic], "") }, &member)
        }
        FrameKind::GroupCommit => sample!(with!(GroupCommit { group: queue, offsets }), &member),
        FrameKind::GroupReset => sample!(GroupReset { group: queue, offsets }, &member),
        FrameKind::GroupDelete => sample!(GroupDelete { group: queue }, &[(Delete, Group, group)]),
        FrameKind::GroupPrune => sample!(
            GroupPrune { group: queue, topic: name, idle_ms_min: 0 },
            &[(Delete, Group, group), (Read, Topic, topic)]
        ),
        FrameKind::GroupRemoveMember => {
            sample!(GroupRemoveMember { group: queue, member: "one".into() }, &member[..1])
        }
        FrameKind::GroupOffsets => sample!(with!(GroupOffsets { group: queue }), &observer),
        FrameKind::GroupDescribe => sample!(GroupDescribe { group: queue }, &observer),
        FrameKind::GroupList => sample!(GroupList::default(), &[]),
        FrameKind::MoveList => sample!(MoveList::default(), &report),
        _ => return native_move_sample(kind, topic).or(native_queue_sample(kind, names)),
    })
}

fn native_move_sample(kind: FrameKind, topic: &str) -> Option<Sample> {
    use native::*;
    let mut encoder = Encoder::new();
    let bytes = match kind {
        FrameKind::MovePlan => encoder.encode(&with!(MovePlan { topics: vec![topic.into()] }), 1),
        FrameKind::MoveAdvance => encoder.encode(&MoveAdvance::default(), 1),
        FrameKind::MoveExport => encoder.encode(&MoveExport::default(), 1),
        FrameKind::MoveImport => encoder.encode(&MoveImport::default(), 1),
        _ => return None,
    };
    Some(native_bytes(kind, bytes.to_vec(), &[(Alter, Cluster, CLUSTER_NAME)]))
}

fn native_queue_sample(
    kind: FrameKind,
    Names { topic, partition, group }: Names,
) -> Option<Sample> {
    use native::*;
    macro_rules! sample {
        ($request:expr, $needs:expr) => {
            native_bytes(kind, Encoder::new().encode(&$request, 1).to_vec(), $needs)
        };
    }
    let (member, queue) = ([(Read, Group, group), (Read, Topic, topic)], group.to_owned());
    Some(match kind {
        FrameKind::QueueFetch => sample!(with!(QueueFetch { partition, queue }), &member),
        FrameKind::QueueWatch => sample!(with!(QueueWatch { partition, queue }), &member),
        FrameKind::QueueConfigure => {
            let settings = Some(with!(QueueSettings { dead_letter_topic: "dead".into() }));
            let needs = [
                (AlterConfigs, Group, group),
                member[1],
                (Write, Topic, "dead"),
                (Create, Topic, "dead"),
            ];
            sample!(with!(QueueConfigure { partition, queue, settings, replace: true }), &needs)
        }
        FrameKind::QueueDelete => {
            sample!(
                QueueDelete { partition, queue, forget: false },
                &[(Delete, Group, group), member[1]]
            )
        }
        FrameKind::QueueEdit => {
            sample!(with!(QueueEdit { partition, queue }), &[(Delete, Group, group), member[1]])
        }
        FrameKind::QueueDescribe => sample!(
            with!(QueueDescribe { partition, queue }),
            &[(Describe, Group, group), (Describe, Topic, topic)]
        ),
        _ => return native_transaction_sample(kind, Names { topic, partition, group }),
    })
}

/// The transactional id is the same as the group name. `transactions.rs` tests the permission that a write needs on it.
fn native_transaction_sample(kind: FrameKind, names: Names) -> Option<Sample> {
    use native::*;
    let Names { topic, partition, group } = names;
    let (id, on_id) = (group.to_owned(), vec![(Write, TransactionalId, group)]);
    let (request, needs) = match kind {
        FrameKind::TransactionInit => {
            (TransactionMessage::Init(with!(TransactionInit { id, timeout_ms: 1_000 })), on_id)
        }
        FrameKind::TransactionEnd => (TransactionMessage::End(with!(TransactionEnd { id })), on_id),
        FrameKind::TransactionAbort => (TransactionMessage::Abort(TransactionAbort { id }), on_id),
        FrameKind::TransactionList => {
            let list = with!(TransactionList { home: transaction_home(&id), id });
            (TransactionMessage::List(list), vec![(Describe, TransactionalId, group)])
        }
        FrameKind::TransactionWrite => {
            let write = with!(TransactionWrite {
                producer: ProducerId(7),
                atomic_number: 1,
                batches: vec![TransactionBatch {
                    partition,
                    bytes: Some(batch("new", 1)),
                    name_tag: NameTag::UNSTATED
                }],
                acceptances: vec![with!(TransactionAcceptance { partition, queue: "jobs".into() })],
                group: id,
                offsets: vec![with!(TransactionOffset { partition })]
            });
            let needs = vec![(Write, Topic, topic), (Read, Topic, topic)];
            let on_groups = ["jobs", group].map(|name| (Read, Group, name));
            (TransactionMessage::Write(write), [needs, on_groups.into()].concat())
        }
        FrameKind::TransactionProducers => {
            let abort = TransactionProducers { partition, abort: ProducerId(7) };
            let needs = vec![(Alter, Cluster, CLUSTER_NAME), (Read, Topic, topic)];
            (TransactionMessage::Producers(abort), needs)
        }
        _ => return None,
    };
    let mut bytes = Vec::new();
    request.encode(1, &mut bytes);
    Some(native_bytes(kind, bytes, &needs))
}

fn drain() -> native::Operate {
    native::Operate {
        operation: native::Operation::Drain { broker: BrokerId(1) },
        check_only: false,
        timeout_ms: 0,
    }
}

fn self_grant() -> native::AccessChange {
    native::AccessChange {
        edits: vec![native::AccessEdit::AddRule(allowing("none", (Read, Topic, "x")))],
    }
}

/// Whether frames of this kind never reach `dispatch`, because they are replies or belong to the login or to broker
/// links.
fn is_no_request(kind: FrameKind) -> bool {
    use FrameKind::*;
    kind.name().ends_with("Reply")
        || kind.name().starts_with("Peer")
        || [Error, Pong, ProduceAck, GroupChanged, TransactionChanged, AuthChallenge]
            .contains(&kind)
        || [Hello, Ping, AuthResponse, Reauthenticate].contains(&kind)
}

fn kafka<R: Api>(version: i16, request: R, needs: &[Right]) -> (i16, Sample)
where
    R::Response: std::fmt::Debug,
{
    let read_answer = Box::new(move |scene: &mut Scene, client| {
        Some(format!("{:?}", scene.world.kafka_take::<R>(client, version)?.1))
    });
    let bytes = encode_request(&request, version, 1, "test");
    (R::KEY, Sample { name: R::NAME, bytes, needs: needs.into(), is_kafka: true, read_answer })
}

fn kafka_record_samples(topic: &'static str) -> Vec<(i16, Sample)> {
    let name = || topic.to_owned();
    let on_topic = |operation| [(operation, Topic, topic)];
    let offsets =
        with!(ListOffsetsRequestTopic { name: name(), partitions: vec![Default::default()] });
    let epochs = OffsetForLeaderEpochRequestOffsetForLeaderTopic {
        topic: name(),
        partitions: vec![Default::default()],
    };
    let trim = DeleteRecordsRequestTopic {
        name: name(),
        partitions: vec![with!(DeleteRecordsRequestPartition { offset: 1 })],
    };
    vec![
        kafka(9, kafka_produce(topic, 0, &batch("new", 1)), &on_topic(Write)),
        kafka(12, kafka_fetch(topic, 0, 0), &on_topic(Read)),
        kafka(4, InitProducerIdRequest::default(), &[(Write, Topic, "orders")]),
        kafka(7, with!(ListOffsetsRequest { topics: vec![offsets] }), &on_topic(Describe)),
        kafka(4, with!(OffsetForLeaderEpochRequest { topics: vec![epochs] }), &on_topic(Describe)),
        kafka(2, with!(DeleteRecordsRequest { topics: vec![trim] }), &on_topic(Delete)),
    ]
}

fn kafka_topic_samples(topic: &'static str) -> Vec<(i16, Sample)> {
    let name = || topic.to_owned();
    let on_topic = |operation| [(operation, Topic, topic)];
    let named = with!(MetadataRequestTopic { name: Some(name()) });
    let described = DescribeTopicPartitionsRequestTopic { name: name() };
    let new = with!(CreateTopicsRequestCreatableTopic {
        name: name(),
        num_partitions: 1,
        replication_factor: 1
    });
    let grown = CreatePartitionsRequestTopic { name: name(), count: 3, assignments: None };
    let resource_type = 2;
    let configs = with!(DescribeConfigsRequestResource { resource_type, resource_name: name() });
    let replaced = with!(AlterConfigsRequestResource { resource_type, resource_name: name() });
    let changed = with!(IncrementalAlterConfigsRequestAlterConfigsResource {
        resource_type,
        resource_name: name()
    });
    vec![
        kafka(12, with!(MetadataRequest { topics: Some(vec![named]) }), &on_topic(Describe)),
        kafka(
            0,
            with!(DescribeTopicPartitionsRequest { topics: vec![described], cursor: None }),
            &on_topic(Describe),
        ),
        kafka(7, with!(CreateTopicsRequest { topics: vec![new] }), &on_topic(Create)),
        kafka(5, with!(DeleteTopicsRequest { topic_names: vec![name()] }), &on_topic(Delete)),
        kafka(3, with!(CreatePartitionsRequest { topics: vec![grown] }), &on_topic(Alter)),
        kafka(
            4,
            with!(DescribeConfigsRequest { resources: vec![configs] }),
            &on_topic(DescribeConfigs),
        ),
        kafka(2, with!(AlterConfigsRequest { resources: vec![replaced] }), &on_topic(AlterConfigs)),
        kafka(
            1,
            with!(IncrementalAlterConfigsRequest { resources: vec![changed] }),
            &on_topic(AlterConfigs),
        ),
    ]
}

fn kafka_cluster_samples() -> Vec<(i16, Sample)> {
    let on_cluster = |operation| [(operation, Cluster, CLUSTER_NAME)];
    let rule = CreateAclsRequestAclCreation {
        resource_type: 2,
        resource_name: "x".into(),
        resource_pattern_type: 3,
        principal: "User:x".into(),
        host: "*".into(),
        operation: 3,
        permission_type: 3,
    };
    let any_rule = DescribeAclsRequest {
        resource_type_filter: 1,
        resource_name_filter: None,
        pattern_type_filter: 1,
        principal_filter: None,
        host_filter: None,
        operation: 1,
        permission_type: 1,
    };
    let no_rule = AclFilter {
        resource_type_filter: 2,
        resource_name_filter: Some("x".into()),
        pattern_type_filter: 3,
        principal_filter: None,
        host_filter: None,
        operation: 1,
        permission_type: 1,
    };
    let deletions =
        vec![AlterUserScramCredentialsRequestDeletion { name: "x".into(), mechanism: 1 }];
    let entries = vec![AlterClientQuotasRequestEntry {
        entity: vec![ClientQuotasEntity { entity_type: "user".into(), entity_name: None }],
        ops: vec![AlterClientQuotasRequestOp {
            key: "request_rate".into(),
            value_bits: 0,
            remove: true,
        }],
    }];
    vec![
        kafka(1, DescribeClientQuotasRequest::default(), &on_cluster(DescribeConfigs)),
        kafka(1, with!(AlterClientQuotasRequest { entries }), &on_cluster(AlterConfigs)),
        kafka(0, DescribeUserScramCredentialsRequest::default(), &on_cluster(Describe)),
        kafka(0, with!(AlterUserScramCredentialsRequest { deletions }), &on_cluster(Alter)),
        kafka(0, ApiVersionsRequest::default(), &[]),
        kafka(1, DescribeClusterRequest::default(), &[]),
        kafka(4, DescribeLogDirsRequest { topics: None }, &on_cluster(Describe)),
        kafka(1, ListConfigResourcesRequest::default(), &on_cluster(DescribeConfigs)),
        kafka(2, ElectLeadersRequest::default(), &on_cluster(Alter)),
        kafka(1, AlterPartitionReassignmentsRequest::default(), &on_cluster(Alter)),
        kafka(0, ListPartitionReassignmentsRequest::default(), &on_cluster(Describe)),
        kafka(2, DescribeQuorumRequest::default(), &on_cluster(Describe)),
        kafka(3, any_rule, &on_cluster(Describe)),
        kafka(3, CreateAclsRequest { creations: vec![rule] }, &on_cluster(Alter)),
        kafka(3, DeleteAclsRequest { filters: vec![no_rule] }, &on_cluster(Alter)),
    ]
}

fn kafka_group_samples(topic: &'static str, group: &'static str) -> Vec<(i16, Sample)> {
    let (name, id) = (|| topic.to_owned(), || group.to_owned());
    let on_group = |operation| [(operation, Group, group)];
    let on_both = |of_group, of_topic| [(of_group, Group, group), (of_topic, Topic, topic)];
    let protocols = vec![JoinGroupRequestProtocol { name: "range".into(), metadata: Vec::new() }];
    let join = with!(JoinGroupRequest {
        group_id: id(),
        session_timeout_ms: 10_000,
        protocol_type: "consumer".into(),
        protocols
    });
    let committed =
        with!(OffsetCommitRequestTopic { name: name(), partitions: vec![Default::default()] });
    let fetched = NamedPartitions { name: name(), partition_indexes: vec![0] };
    let deleted = OffsetDeleteRequestTopic { name: name(), partitions: vec![Default::default()] };
    let heartbeat = ConsumerGroupHeartbeatRequest {
        group_id: id(),
        member_id: "one".into(),
        member_epoch: 0,
        instance_id: None,
        rack_id: None,
        rebalance_timeout_ms: 10_000,
        subscribed_topic_names: Some(vec![name()]),
        subscribed_topic_regex: None,
        server_assignor: None,
        topic_partitions: Some(Vec::new()),
    };
    vec![
        kafka(3, with!(FindCoordinatorRequest { key: id() }), &on_group(Describe)),
        kafka(4, join, &on_group(Read)),
        kafka(2, with!(SyncGroupRequest { group_id: id() }), &on_group(Read)),
        kafka(2, with!(HeartbeatRequest { group_id: id() }), &on_group(Read)),
        kafka(2, with!(LeaveGroupRequest { group_id: id() }), &on_group(Read)),
        kafka(5, with!(DescribeGroupsRequest { groups: vec![id()] }), &on_group(Describe)),
        kafka(5, ListGroupsRequest::default(), &[]),
        kafka(2, DeleteGroupsRequest { groups_names: vec![id()] }, &on_group(Delete)),
        kafka(
            6,
            with!(OffsetCommitRequest { group_id: id(), topics: vec![committed] }),
            &on_both(Read, Read),
        ),
        kafka(
            7,
            with!(OffsetFetchRequest { group_id: id(), topics: Some(vec![fetched]) }),
            &on_both(Describe, Describe),
        ),
        kafka(
            0,
            OffsetDeleteRequest { group_id: id(), topics: vec![deleted] },
            &on_both(Delete, Read),
        ),
        kafka(1, heartbeat, &on_both(Read, Read)),
        kafka(
            1,
            with!(ConsumerGroupDescribeRequest { group_ids: vec![id()] }),
            &on_group(Describe),
        ),
    ]
}

/// `side_doors.rs` tests the topic permissions for a fetch, which refers to topics by id.
fn kafka_share_samples(topic: &'static str, group: &'static str) -> Vec<(i16, Sample)> {
    let (name, id, member) = (|| topic.to_owned(), || group.to_owned(), || "one".to_owned());
    let on_group = |operation| [(operation, Group, group)];
    let subscribed_topic_names = Some(vec![name()]);
    let heartbeat = with!(ShareGroupHeartbeatRequest {
        group_id: id(),
        member_id: member(),
        subscribed_topic_names
    });
    let answer = with!(ShareAcknowledgeRequest {
        group_id: Some(id()),
        member_id: Some(member()),
        share_session_epoch: 1
    });
    let topics = Some(vec![DescribeShareGroupOffsetsRequestTopic {
        topic_name: name(),
        partitions: vec![0],
    }]);
    let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: id(), topics }];
    vec![
        kafka(1, heartbeat, &[(Read, Group, group), (Read, Topic, topic)]),
        kafka(1, with!(ShareGroupDescribeRequest { group_ids: vec![id()] }), &on_group(Describe)),
        kafka(
            2,
            with!(ShareFetchRequest { group_id: Some(id()), member_id: Some(member()) }),
            &on_group(Read),
        ),
        kafka(2, answer, &on_group(Read)),
        kafka(
            1,
            DescribeShareGroupOffsetsRequest { groups },
            &[(Describe, Group, group), (Describe, Topic, topic)],
        ),
        kafka(0, with!(AlterShareGroupOffsetsRequest { group_id: id() }), &on_group(Delete)),
        kafka(0, with!(DeleteShareGroupOffsetsRequest { group_id: id() }), &on_group(Delete)),
    ]
}

/// The transactional id is the same as the group name.
fn kafka_transaction_samples(topic: &'static str, group: &'static str) -> Vec<(i16, Sample)> {
    let (id, on_id) = (|| group.to_owned(), (Write, TransactionalId, group));
    let topics = || vec![TransactionTopic { name: topic.into(), partitions: vec![0] }];
    let init = with!(InitProducerIdRequest {
        transactional_id: Some(id()),
        transaction_timeout_ms: 1_000
    });
    let staged =
        TxnOffsetCommitRequestTopic { name: topic.into(), partitions: vec![Default::default()] };
    let stage = with!(TxnOffsetCommitRequest {
        transactional_id: id(),
        group_id: id(),
        topics: vec![staged]
    });
    let markers = vec![with!(WriteTxnMarkersRequestMarker { topics: topics() })];
    vec![
        kafka(4, init, &[on_id]),
        kafka(
            3,
            with!(AddPartitionsToTxnRequest { transactional_id: id(), topics: topics() }),
            &[on_id, (Write, Topic, topic)],
        ),
        kafka(
            3,
            with!(AddOffsetsToTxnRequest { transactional_id: id(), group_id: id() }),
            &[on_id, (Read, Group, group)],
        ),
        kafka(3, stage, &[on_id, (Read, Group, group), (Read, Topic, topic)]),
        kafka(3, with!(EndTxnRequest { transactional_id: id() }), &[on_id]),
        kafka(1, ListTransactionsRequest::default(), &[]),
        kafka(
            0,
            DescribeTransactionsRequest { transactional_ids: vec![id()] },
            &[(Describe, TransactionalId, group)],
        ),
        kafka(0, DescribeProducersRequest { topics: topics() }, &[(Read, Topic, topic)]),
        kafka(
            1,
            WriteTxnMarkersRequest { markers },
            &[(Alter, Cluster, CLUSTER_NAME), (Read, Topic, topic)],
        ),
    ]
}

fn native_samples(names: Names) -> Vec<Sample> {
    let requests = FrameKind::ALL.iter().filter(|kind| !is_no_request(**kind));
    requests
        .map(|kind| native_sample(*kind, names).unwrap_or_else(|| panic!("{kind:?} has no sample")))
        .collect()
}

fn kafka_samples(Names { topic, group, .. }: Names) -> Vec<Sample> {
    let lists = [
        kafka_record_samples(topic),
        kafka_topic_samples(topic),
        kafka_cluster_samples(),
        kafka_group_samples(topic, group),
        kafka_share_samples(topic, group),
        kafka_transaction_samples(topic, group),
    ];
    let (keys, samples): (Vec<_>, Vec<_>) = lists.into_iter().flatten().unzip();
    for translation in translations().iter().filter(|api| !api.name.starts_with("Sasl")) {
        assert!(keys.contains(&translation.key), "{} has no sample", translation.name);
    }
    samples
}

/// A scene in which the group "shop" exists, and the names of what exists in it.
fn scene_with_group() -> (Scene, Names) {
    let mut scene = Scene::new();
    let names = Names { topic: "orders", partition: scene.orders[0], group: "shop" };
    let offsets =
        vec![native::CommittedOffset { partition: names.partition, ..Default::default() }];
    scene.call(scene.superuser, &native::GroupReset { group: "shop".into(), offsets });
    (scene, names)
}

/// Every permission that does not imply `missing`, plus `missing` itself on a different name.
fn all_rights_but(missing: Right) -> Vec<Right> {
    let (operation, kind, name) = missing;
    // These cluster permissions stand in for topic permissions, and for the permission to abort a transaction.
    let stand_in = match operation {
        Write if kind == TransactionalId => Some((Alter, Cluster, "*")),
        Create => Some((Create, Cluster, "*")),
        Write => Some((IdempotentWrite, Cluster, "*")),
        _ => None,
    };
    let mut rights = Vec::new();
    for &other_kind in ResourceKind::ALL {
        rights.extend(Operation::ALL.iter().map(|&other| (other, other_kind, "*")));
    }
    rights.retain(|right| {
        let includes = right.1 == kind && allowing("x", *right).operations().contains(operation);
        !includes
            && Some(*right) != stand_in
            && !(stand_in.is_some() && *right == (Operation::All, Cluster, "*"))
    });
    if kind != Cluster && name != "other" && operation != Write {
        rights.push((operation, kind, "other"));
    }
    rights
}

fn check_rights(samples_for: fn(Names) -> Vec<Sample>) {
    let (mut scene, names) = scene_with_group();
    let mut samples = samples_for(names);
    for (number, sample) in samples.iter().enumerate() {
        let mut users = Vec::new();
        users.extend(sample.needs.first().map(|need| ("none".to_owned(), need.1)));
        for (at, need) in sample.needs.iter().enumerate() {
            users.push((format!("almost-{number}-{at}"), need.1));
            scene.allow(&format!("almost-{number}-{at}"), &all_rights_but(*need));
        }
        for (user, kind) in users {
            let before = scene.stored();
            let answer = sample.answer(&mut scene, &user);
            assert!(sample.is_denial(&answer, kind), "{} of {user}: {answer}", sample.name);
            assert_eq!(scene.stored(), before, "{} of {user}", sample.name);
        }
    }
    // The other requests need the topic.
    samples.sort_by_key(|sample| {
        sample.needs == [(Delete, Topic, "orders")] && !sample.name.contains("Records")
    });
    for (number, sample) in samples.iter().enumerate() {
        let user = format!("exact-{number}");
        if !sample.needs.is_empty() {
            scene.allow(&user, &sample.needs);
        }
        let answer = sample.answer(&mut scene, &user);
        let is_denied = ResourceKind::ALL.iter().any(|kind| sample.is_denial(&answer, *kind));
        assert!(!is_denied, "{}: {answer}", sample.name);
        assert!(
            !answer.contains(&format!("{:?}", ErrorCode::Malformed)),
            "{}: {answer}",
            sample.name
        );
    }
}

/// A request that lacks any one of its permissions is denied and changes nothing. With all of them, it needs no others.
#[test]
fn every_native_request_needs_exactly_its_rights() {
    check_rights(native_samples);
}

#[test]
fn every_kafka_request_needs_exactly_its_rights() {
    check_rights(kafka_samples);
}

/// A denial does not reveal whether a name exists, or could exist.
#[test]
fn denials_are_equal_for_existing_missing_and_invalid_names() {
    assert_denials_ignore_names(&mut scene_with_group().0);
}

/// Sends each request as a user without ACL rules, using both the scene's names and others, and compares the responses.
pub(super) fn assert_denials_ignore_names(scene: &mut Scene) {
    let existing = Names { topic: "orders", partition: scene.orders[0], group: "shop" };
    let missing = Names { topic: "absent", group: "gone", ..existing };
    let invalid = Names { topic: "no/way", group: "", ..existing };
    let all = |names| native_samples(names).into_iter().chain(kafka_samples(names));
    for other in [missing, invalid] {
        for (sample, twin) in all(existing).zip(all(other)) {
            let [expected, answer] = [&sample, &twin].map(|sample| {
                sample.answer_unless_closed(scene, "none").unwrap_or_else(|| "closed".into())
            });
            // The native decoder refuses some invalid names, regardless of the ACL rules.
            if answer.contains("Malformed")
                || other.group.is_empty()
                    && !twin.is_kafka
                    && twin.needs.iter().any(|need| [Group, TransactionalId].contains(&need.1))
            {
                continue;
            }
            let expected =
                expected.replace(existing.topic, other.topic).replace(existing.group, other.group);
            let unnamed = expected.replace("Group \\\"\\\"", "this Group");
            assert_eq!(answer, unnamed, "{}", sample.name);
        }
    }
}
