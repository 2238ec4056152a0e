//! Generates well-formed requests for every API. Most values are plausible, so that a request gets deep into the
//! broker. The rest are extreme.

use corelog_kafka::codec::Uuid;
use corelog_kafka::message::{self, Api, encode_request};
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::ProducerId;
use corelog_sim::kafka::records_of;

use super::{Kind, decode_body, is_response};
use crate::tape::{Tape, repair_body};

/// The topic that exists from the start, with two partitions.
pub const TOPIC: &str = "a";

/// Values that can only be learned from the broker.
#[derive(Debug, Default)]
pub struct Known {
    pub topic_id: Uuid,
    /// The member id from the latest JoinGroup response.
    pub member: String,
    pub generation: i32,
}

pub struct Draw<'a, 't> {
    pub tape: &'a mut Tape<'t>,
    pub known: &'a Known,
}

impl Draw<'_, '_> {
    fn is_rare(&mut self) -> bool {
        self.tape.u8() % 16 == 15
    }

    fn flag(&mut self) -> bool {
        self.tape.u8() & 1 == 1
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.tape.below(values.len())]
    }

    fn int(&mut self, plausible: &[i32]) -> i32 {
        match self.is_rare() {
            true => self.pick(&[i32::MIN, -2, -1, 0, 70_000, i32::MAX]),
            false => self.pick(plausible),
        }
    }

    fn long(&mut self, plausible: &[i64]) -> i64 {
        match self.is_rare() {
            true => self.pick(&[i64::MIN, -7, -1, 1 << 40, i64::MAX]),
            false => self.pick(plausible),
        }
    }

    fn text(&mut self, plausible: &[&str]) -> String {
        match self.is_rare() {
            true => {
                self.pick(&["", "__groups", "\0/é(", "x"]).repeat(self.pick(&[1, 1, 250, 3_000]))
            }
            false => self.pick(plausible).into(),
        }
    }

    fn maybe(&mut self, plausible: &[&str]) -> Option<String> {
        (self.tape.u8() % 4 == 3).then(|| self.text(plausible))
    }

    fn topic(&mut self) -> String {
        self.text(&[TOPIC, TOPIC, TOPIC, "b"])
    }

    fn topic_id(&mut self) -> Uuid {
        if self.is_rare() { Uuid([self.tape.u8(); 16]) } else { self.known.topic_id }
    }

    fn partition(&mut self) -> i32 {
        self.int(&[0, 1, 1, 2])
    }

    fn group(&mut self) -> String {
        self.text(&["g", "g", "h"])
    }

    fn member(&mut self) -> String {
        let known = self.known;
        self.text(&["", &known.member, &known.member, "m"])
    }

    fn generation(&mut self) -> i32 {
        self.int(&[-1, self.known.generation, self.known.generation, 1])
    }

    fn timeout_ms(&mut self) -> i32 {
        self.int(&[0, 100, 6_000, 10_000])
    }

    fn opaque(&mut self) -> Vec<u8> {
        vec![self.tape.u8(); if self.is_rare() { 20_000 } else { 10 }]
    }

    fn config(&mut self) -> (String, Option<String>) {
        let names = [
            "retention.ms",
            "retention.bytes",
            "cleanup.policy",
            "max.message.bytes",
            "min.compaction.lag.ms",
            "message.timestamp.type",
            "share.auto.offset.reset",
            "share.record.lock.duration.ms",
        ];
        let values = [
            "0",
            "-1",
            "100",
            "9223372036854775807",
            "compact",
            "compact,delete",
            "LogAppendTime",
            "earliest",
            "by_duration:P1DT1H",
        ];
        (self.text(&names), (!self.is_rare()).then(|| self.text(&values)))
    }

    fn batch(&mut self) -> Vec<u8> {
        let mut builder = BatchBuilder::new(1 << 20, 16);
        let value = vec![7; self.pick(&[0, 10, 10, 5_000, 40_000])];
        let record = NewRecord {
            timestamp: self.long(&[0, 5]),
            key: Some(b"key"),
            value: Some(&value),
            headers: &[],
        };
        builder.push(&record).expect("the first record fits");
        if self.flag() {
            builder.set_producer(ProducerId(1), self.pick(&[0, 1]), self.pick(&[0, 1, 2]));
        }
        let mut batch = builder.finish().to_vec();
        if self.is_rare() {
            // Corrupt the header, which is the part that the broker relies on.
            batch[self.tape.below(48)] = self.tape.u8();
            repair_body(&mut batch);
        }
        batch
    }

    fn named_partitions(&mut self, topic: &mut message::NamedPartitions) {
        topic.name = self.topic();
        self.list(&mut topic.partition_indexes, |draw, index| *index = draw.partition());
    }

    fn share_topic(&mut self, topic: &mut message::ShareRequestTopic) {
        topic.topic_id = self.topic_id();
        self.list(&mut topic.partitions, |draw, part| {
            part.partition_index = draw.partition();
            if draw.flag() {
                draw.list(&mut part.acknowledgement_batches, |draw, batch| {
                    (batch.first_offset, batch.last_offset) =
                        (draw.long(&[0, 1]), draw.long(&[1, 2_000]));
                    draw.list(&mut batch.acknowledge_types, |draw, it| {
                        *it = draw.int(&[0, 1, 2, 3, 4]) as i8
                    });
                });
            }
        });
    }

    /// Fills a list: mostly with one or two elements, rarely with none or with many equal ones.
    fn list<T: Clone + Default>(
        &mut self,
        list: &mut Vec<T>,
        mut fill: impl FnMut(&mut Self, &mut T),
    ) {
        for _ in 0..self.pick(&[1, 1, 1, 1, 1, 2, 2, 0]) {
            let mut element = T::default();
            fill(self, &mut element);
            list.push(element);
        }
        if let Some(last) = list.last().cloned().filter(|_| self.is_rare()) {
            list.resize(20, last);
        }
    }

    /// Fills a list that may be null.
    fn nullable<T: Clone + Default>(
        &mut self,
        list: &mut Option<Vec<T>>,
        fill: impl FnMut(&mut Self, &mut T),
    ) {
        if self.tape.u8() % 4 != 3 {
            self.list(list.insert(Vec::new()), fill);
        }
    }
}

/// Declares each API with the statements that fill its request.
macro_rules! kinds {
    (|$draw:ident, $request:ident| $($type:ident $fill:block)*) => {
        &[$(Kind {
            key: message::$type::KEY,
            versions: message::$type::VERSIONS,
            draw: |$draw, version, correlation| {
                let mut value = message::$type::default();
                let $request = &mut value;
                $fill
                encode_request(&value, version, correlation, "")
            },
            decode_body: decode_body::<message::$type>,
            is_response: is_response::<message::$type>,
        },)*]
    };
}

pub(super) const KINDS: &[Kind] = kinds! { |draw, request|
    ProduceRequest {
        (request.acks, request.timeout_ms) = (draw.int(&[-1, -1, 1, 0]) as i16, draw.timeout_ms());
        draw.list(&mut request.topic_data, |draw, topic| {
            (topic.name, topic.topic_id) = (draw.topic(), draw.topic_id());
            draw.list(&mut topic.partition_data, |draw, part| {
                (part.index, part.records) = (draw.partition(), records_of(&draw.batch()));
            });
        });
    }
    InitProducerIdRequest {
        (request.transactional_id, request.producer_id) = (draw.maybe(&["t"]), draw.long(&[-1]));
    }
    FetchRequest {
        (request.max_wait_ms, request.min_bytes) = (draw.timeout_ms(), draw.int(&[0, 1]));
        (request.max_bytes, request.rack_id) = (draw.int(&[1, 1 << 20]), draw.text(&["", "rack"]));
        request.session_epoch = draw.int(&[-1, 0]);
        draw.list(&mut request.topics, |draw, topic| {
            (topic.topic, topic.topic_id) = (draw.topic(), draw.topic_id());
            draw.list(&mut topic.partitions, |draw, part| {
                (part.partition, part.fetch_offset) = (draw.partition(), draw.long(&[0, 0, 1]));
                part.partition_max_bytes = draw.int(&[1, 1 << 20]);
                part.current_leader_epoch = draw.int(&[-1]);
            });
        });
    }
    ListOffsetsRequest {
        draw.list(&mut request.topics, |draw, topic| {
            topic.name = draw.topic();
            draw.list(&mut topic.partitions, |draw, part| {
                part.partition_index = draw.partition();
                part.timestamp = draw.long(&[-6, -5, -4, -3, -2, -1, 0, 3]);
            });
        });
    }
    OffsetForLeaderEpochRequest {
        draw.list(&mut request.topics, |draw, topic| {
            topic.topic = draw.topic();
            draw.list(&mut topic.partitions, |draw, part| {
                (part.partition, part.leader_epoch) = (draw.partition(), draw.int(&[0, 1]));
            });
        });
    }
    DeleteRecordsRequest {
        request.timeout_ms = draw.timeout_ms();
        draw.list(&mut request.topics, |draw, topic| {
            topic.name = draw.topic();
            draw.list(&mut topic.partitions, |draw, part| {
                (part.partition_index, part.offset) = (draw.partition(), draw.long(&[-1, 0, 1]));
            });
        });
    }
    ApiVersionsRequest {
        request.client_software_name = draw.text(&["fuzz"]);
        request.client_software_version = draw.text(&["1"]);
        (request.cluster_id, request.node_id) = (draw.maybe(&["c"]), draw.int(&[-1]));
    }
    MetadataRequest {
        request.allow_auto_topic_creation = draw.flag();
        draw.nullable(&mut request.topics, |draw, topic| {
            (topic.name, topic.topic_id) = (draw.flag().then(|| draw.topic()), draw.topic_id());
        });
    }
    DescribeClusterRequest {
        (request.endpoint_type, request.include_fenced_brokers) = (draw.int(&[1]) as i8, draw.flag());
    }
    DescribeTopicPartitionsRequest {
        request.response_partition_limit = draw.int(&[1, 100]);
        draw.list(&mut request.topics, |draw, topic| topic.name = draw.topic());
        if draw.flag() {
            let cursor = request.cursor.get_or_insert_default();
            (cursor.topic_name, cursor.partition_index) = (draw.topic(), draw.partition());
        }
    }
    DescribeLogDirsRequest {
        draw.nullable(&mut request.topics, |draw, topic| {
            topic.topic = draw.topic();
            draw.list(&mut topic.partitions, |draw, index| *index = draw.partition());
        });
    }
    DescribeAclsRequest {
        request.resource_name_filter = draw.maybe(&[TOPIC]);
    }
    CreateAclsRequest {
        draw.list(&mut request.creations, |draw, creation| creation.resource_name = draw.topic());
    }
    DeleteAclsRequest {
        draw.list(&mut request.filters, |draw, filter| filter.host_filter = draw.maybe(&["*"]));
    }
    CreateTopicsRequest {
        (request.timeout_ms, request.validate_only) = (draw.timeout_ms(), draw.flag());
        draw.list(&mut request.topics, |draw, topic| {
            (topic.name, topic.num_partitions) = (draw.text(&["b", "c"]), draw.int(&[-1, 1, 3]));
            topic.replication_factor = draw.int(&[-1, 1, 3]) as i16;
            draw.list(&mut topic.configs, |draw, config| (config.name, config.value) = draw.config());
            if draw.is_rare() {
                draw.list(&mut topic.assignments, |draw, it| it.partition_index = draw.partition());
            }
        });
    }
    DeleteTopicsRequest {
        request.timeout_ms = draw.timeout_ms();
        draw.list(&mut request.topic_names, |draw, name| *name = draw.text(&["b", "c", "b", TOPIC]));
        draw.list(&mut request.topics, |draw, topic| match draw.is_rare() {
            true => topic.topic_id = draw.topic_id(),
            false => topic.name = Some(draw.text(&["b", "c"])),
        });
    }
    CreatePartitionsRequest {
        (request.timeout_ms, request.validate_only) = (draw.timeout_ms(), draw.flag());
        draw.list(&mut request.topics, |draw, topic| {
            (topic.name, topic.count) = (draw.topic(), draw.int(&[2, 3, 5]));
        });
    }
    DescribeConfigsRequest {
        (request.include_synonyms, request.include_documentation) = (draw.flag(), draw.flag());
        draw.list(&mut request.resources, |draw, resource| {
            resource.resource_type = draw.int(&[2, 2, 4, 8, 32]) as i8;
            resource.resource_name = draw.text(&[TOPIC, "1"]);
            draw.nullable(&mut resource.configuration_keys, |draw, key| *key = draw.config().0);
        });
    }
    ListConfigResourcesRequest {
        draw.list(&mut request.resource_types, |draw, wanted| *wanted = draw.int(&[2, 4, 32]) as i8);
    }
    AlterConfigsRequest {
        draw.list(&mut request.resources, |draw, resource| {
            (resource.resource_type, resource.resource_name) = (draw.int(&[2]) as i8, draw.topic());
            draw.list(&mut resource.configs, |draw, config| (config.name, config.value) = draw.config());
        });
    }
    IncrementalAlterConfigsRequest {
        draw.list(&mut request.resources, |draw, resource| {
            (resource.resource_type, resource.resource_name) = (draw.int(&[2]) as i8, draw.topic());
            draw.list(&mut resource.configs, |draw, config| {
                (config.name, config.value) = draw.config();
                config.config_operation = draw.int(&[0, 0, 1, 2, 3]) as i8;
            });
        });
    }
    FindCoordinatorRequest {
        (request.key, request.key_type) = (draw.group(), draw.int(&[0]) as i8);
        draw.list(&mut request.coordinator_keys, |draw, key| *key = draw.group());
    }
    JoinGroupRequest {
        (request.group_id, request.member_id) = (draw.group(), draw.member());
        (request.session_timeout_ms, request.rebalance_timeout_ms) = (draw.int(&[10_000]), draw.timeout_ms());
        (request.group_instance_id, request.protocol_type) = (draw.maybe(&["i"]), draw.text(&["consumer"]));
        draw.list(&mut request.protocols, |draw, protocol| {
            (protocol.name, protocol.metadata) = (draw.text(&["range"]), draw.opaque());
        });
    }
    SyncGroupRequest {
        (request.group_id, request.member_id) = (draw.group(), draw.member());
        (request.generation_id, request.group_instance_id) = (draw.generation(), draw.maybe(&["i"]));
        draw.list(&mut request.assignments, |draw, share| {
            (share.member_id, share.assignment) = (draw.member(), draw.opaque());
        });
    }
    HeartbeatRequest {
        (request.group_id, request.member_id) = (draw.group(), draw.member());
        (request.generation_id, request.group_instance_id) = (draw.generation(), draw.maybe(&["i"]));
    }
    LeaveGroupRequest {
        (request.group_id, request.member_id) = (draw.group(), draw.member());
        draw.list(&mut request.members, |draw, member| {
            (member.member_id, member.group_instance_id) = (draw.member(), draw.maybe(&["i"]));
        });
    }
    DescribeGroupsRequest {
        draw.list(&mut request.groups, |draw, group| *group = draw.group());
    }
    ListGroupsRequest {
        draw.list(&mut request.states_filter, |draw, state| *state = draw.text(&["Stable", "empty"]));
        draw.list(&mut request.types_filter, |draw, kind| *kind = draw.text(&["classic", "consumer"]));
    }
    DeleteGroupsRequest {
        draw.list(&mut request.groups_names, |draw, group| *group = draw.group());
    }
    ConsumerGroupHeartbeatRequest {
        (request.group_id, request.member_id) = (draw.group(), draw.text(&["m", "n"]));
        (request.member_epoch, request.instance_id) = (draw.int(&[0, 0, 0, 1, 2, -1, -2]), draw.maybe(&["i"]));
        (request.rebalance_timeout_ms, request.rack_id) = (draw.int(&[10_000]), draw.maybe(&["rack"]));
        request.subscribed_topic_regex = draw.maybe(&[".*", "a{999}{999}"]);
        request.server_assignor = draw.maybe(&["uniform", "range"]);
        draw.nullable(&mut request.subscribed_topic_names, |draw, name| *name = draw.topic());
        let owned = request.topic_partitions.insert(Vec::new());
        if request.member_epoch != 0 {
            draw.list(owned, |draw, topic| {
                topic.topic_id = draw.topic_id();
                draw.list(&mut topic.partitions, |draw, index| *index = draw.partition());
            });
        }
    }
    ConsumerGroupDescribeRequest {
        draw.list(&mut request.group_ids, |draw, group| *group = draw.group());
    }
    OffsetCommitRequest {
        (request.group_id, request.member_id) = (draw.group(), draw.member());
        request.generation_id_or_member_epoch = draw.generation();
        draw.list(&mut request.topics, |draw, topic| {
            (topic.name, topic.topic_id) = (draw.topic(), draw.topic_id());
            draw.list(&mut topic.partitions, |draw, part| {
                (part.partition_index, part.committed_offset) = (draw.partition(), draw.long(&[0, 9]));
                (part.committed_leader_epoch, part.committed_metadata) = (draw.int(&[-1, 1]), draw.maybe(&["note"]));
            });
        });
    }
    OffsetFetchRequest {
        request.group_id = draw.group();
        draw.nullable(&mut request.topics, |draw, topic| {
            topic.name = draw.topic();
            draw.list(&mut topic.partition_indexes, |draw, index| *index = draw.partition());
        });
        draw.list(&mut request.groups, |draw, group| {
            group.group_id = draw.group();
            group.member_id = draw.maybe(&["m"]);
            group.member_epoch = draw.int(&[-1, 1]);
            draw.nullable(&mut group.topics, |draw, topic| {
                (topic.name, topic.topic_id) = (draw.topic(), draw.topic_id());
                draw.list(&mut topic.partition_indexes, |draw, index| *index = draw.partition());
            });
        });
    }
    OffsetDeleteRequest {
        request.group_id = draw.group();
        draw.list(&mut request.topics, |draw, topic| {
            topic.name = draw.topic();
            draw.list(&mut topic.partitions, |draw, part| part.partition_index = draw.partition());
        });
    }
    ShareGroupHeartbeatRequest {
        request.group_id = draw.group();
        request.member_id = draw.member();
        request.member_epoch = draw.int(&[0, 0, 1, 2, -1]);
        request.rack_id = draw.maybe(&["r"]);
        draw.nullable(&mut request.subscribed_topic_names, |draw, name| *name = draw.topic());
    }
    ShareGroupDescribeRequest {
        draw.list(&mut request.group_ids, |draw, group| *group = draw.group());
    }
    ShareFetchRequest {
        (request.group_id, request.member_id) = (Some(draw.group()), Some(draw.text(&["m"])));
        (request.share_session_epoch, request.max_wait_ms) = (draw.int(&[0, 0, 1, 2, -1]), draw.timeout_ms());
        request.max_records = draw.int(&[1, 500]);
        request.max_bytes = draw.int(&[1, 1 << 24]);
        request.is_renew_ack = draw.is_rare();
        draw.list(&mut request.topics, Draw::share_topic);
        if draw.is_rare() {
            draw.list(&mut request.forgotten_topics_data, |draw, topic| {
                (topic.topic_id, topic.partitions) = (draw.topic_id(), vec![draw.partition()]);
            });
        }
    }
    ShareAcknowledgeRequest {
        (request.group_id, request.member_id) = (Some(draw.group()), Some(draw.text(&["m"])));
        request.share_session_epoch = draw.int(&[1, 1, 2, -1]);
        draw.list(&mut request.topics, Draw::share_topic);
    }
    DescribeShareGroupOffsetsRequest {
        draw.list(&mut request.groups, |draw, group| {
            group.group_id = draw.group();
            draw.nullable(&mut group.topics, |draw, topic| {
                topic.topic_name = draw.topic();
                draw.list(&mut topic.partitions, |draw, index| *index = draw.partition());
            });
        });
    }
    AlterShareGroupOffsetsRequest {
        request.group_id = draw.group();
        draw.list(&mut request.topics, |draw, topic| {
            topic.topic_name = draw.topic();
            draw.list(&mut topic.partitions, |draw, part| {
                (part.partition_index, part.start_offset) = (draw.partition(), draw.long(&[0, 1]));
            });
        });
    }
    DeleteShareGroupOffsetsRequest {
        request.group_id = draw.group();
        draw.list(&mut request.topics, |draw, topic| topic.topic_name = draw.topic());
    }
    DescribeClientQuotasRequest {
        draw.list(&mut request.components, |draw, part| part.entity_type = draw.text(&["user"]));
    }
    AlterClientQuotasRequest {
        draw.list(&mut request.entries, |draw, entry| {
            draw.list(&mut entry.entity, |draw, entity| entity.entity_type = draw.text(&["user"]));
            draw.list(&mut entry.ops, |draw, op| {
                op.key = draw.text(&["producer_byte_rate", "partition_count"]);
                op.value_bits = draw.pick(&[1e9, 0.5, f64::NAN]).to_bits().cast_signed();
            });
        });
    }
    DescribeUserScramCredentialsRequest {
        draw.nullable(&mut request.users, |draw, user| user.name = draw.text(&["admin", "u"]));
    }
    AlterUserScramCredentialsRequest {
        draw.list(&mut request.deletions, |draw, deletion| {
            (deletion.name, deletion.mechanism) = (draw.text(&["admin", "u"]), draw.int(&[1, 2]) as i8);
        });
        draw.list(&mut request.upsertions, |draw, upsertion| {
            (upsertion.name, upsertion.mechanism) = (draw.text(&["admin", "u"]), draw.int(&[1, 2]) as i8);
            (upsertion.iterations, upsertion.salt) = (draw.int(&[4_096]), draw.opaque());
            upsertion.salted_password = vec![1; draw.pick(&[32, 64])];
        });
    }
    ElectLeadersRequest {
        request.election_type = draw.int(&[0, 1]) as i8;
        draw.nullable(&mut request.topic_partitions, Draw::named_partitions);
    }
    AlterPartitionReassignmentsRequest {
        request.allow_replication_factor_change = draw.flag();
        draw.list(&mut request.topics, |draw, topic| {
            topic.name = draw.topic();
            draw.list(&mut topic.partitions, |draw, partition| {
                partition.partition_index = draw.partition();
                draw.nullable(&mut partition.replicas, |draw, node| *node = draw.int(&[1, 1, 2]));
            });
        });
    }
    ListPartitionReassignmentsRequest {
        draw.nullable(&mut request.topics, Draw::named_partitions);
    }
    DescribeQuorumRequest {
        draw.list(&mut request.topics, |draw, topic| {
            topic.topic_name = draw.text(&["__cluster_metadata"]);
            draw.list(&mut topic.partitions, |draw, partition| partition.partition_index = draw.int(&[0]));
        });
    }
};
