//! The topic list: the encoded `topics` field of a Metadata response, used when a client asks for all topics of a large
//! cluster.
//!
//! The list can be megabytes long, and after a restart hundreds of clients ask for it at the same time. So a
//! translation only specifies which list it needs. The shard encodes the list in time slices, and sends the same
//! buffers to all clients that need it.

use std::fmt;

use corelog_api::Subject;
use corelog_base::io::memory::{Memory, Piece};
use corelog_protocol::access::{Operation, ResourceKind};

use super::metadata::metadata_topic;
use super::placement::Cluster;
use crate::Broker;
use crate::codec::{DecodeError, Field, Reader, Writer};
use crate::message::{Api, MetadataRequest, MetadataResponse};

/// The number of topics and partitions encoded per time slice. Such a slice takes about a third of a millisecond. A
/// topic is never split.
pub(super) const SLICE_ITEMS: usize = 1_024;
/// The size of one piece of the list, chosen so that the buffer pool does not round it up.
const PIECE_BYTES: usize = 64 << 10;

/// A topic list. It is created when a client first requests it, and exists until it is released.
pub struct TopicList {
    /// The shard handle of the first client that asked for the list.
    broker: Broker,
    cluster: Cluster,
    /// The subject whose permissions filter the list. `None` if the list is the same for all clients that may describe
    /// every topic.
    subject: Option<Subject>,
    has_operations: bool,
    /// The next slice starts after this name. `None` once the list is complete.
    after: Option<Box<str>>,
    /// Encoded bytes that do not fill a piece yet.
    rest: Vec<u8>,
    encoded: EncodedTopics,
}

/// The elements of a topic array, in the shard's buffer pool.
#[derive(Clone, Debug, Default)]
pub(crate) struct EncodedTopics {
    count: usize,
    pub pieces: Vec<Piece>,
}

impl TopicList {
    pub(super) fn new(broker: &Broker, cluster: Cluster, has_operations: bool) -> Self {
        let rights = broker.rights(&cluster.live().view);
        let is_common =
            !has_operations && rights.on_every(Operation::Describe, ResourceKind::Topic);
        Self {
            broker: broker.clone(),
            cluster,
            subject: (!is_common).then(|| broker.subject().clone()),
            has_operations,
            after: Some(Box::default()),
            rest: Vec::new(),
            encoded: EncodedTopics::default(),
        }
    }

    /// Whether both lists will have the same bytes.
    pub fn is_same(&self, other: &Self) -> bool {
        self.cluster.has_same_partitions(&other.cluster)
            && self.broker.version() == other.broker.version()
            && self.has_operations == other.has_operations
            && self.subject == other.subject
    }

    /// Encodes the next topics.
    pub fn encode_slice(&mut self, memory: &mut dyn Memory) {
        let Some(after) = self.after.take() else { return };
        let version = self.broker.version();
        let mut writer = Writer::new(MetadataRequest::version(version));
        let mut items = 0;

        for topic in self.cluster.live().view.state().topics_after(&after) {
            // A hidden topic counts too, since checking its permissions takes time.
            items += 1;
            if self.cluster.is_listed(topic) {
                let mut described = metadata_topic(&self.cluster, topic, version);
                if self.has_operations {
                    described.topic_authorized_operations =
                        self.broker.topic_operations(&topic.name);
                }
                writer.write(&described);
                self.encoded.count += 1;
                items += described.partitions.len();
            }
            if items >= SLICE_ITEMS {
                self.after = Some(topic.name.clone());
                break;
            }
        }

        let mut bytes = std::mem::take(&mut self.rest);
        bytes.extend(writer.into_bytes());
        for chunk in bytes.chunks(PIECE_BYTES) {
            if chunk.len() == PIECE_BYTES || self.is_complete() {
                self.encoded.pieces.push(memory.copy_in(chunk));
            } else {
                self.rest = chunk.to_vec();
            }
        }
    }

    pub fn is_complete(&self) -> bool {
        self.after.is_none()
    }

    /// Bytes stored in the buffer pool so far.
    pub fn bytes(&self) -> usize {
        self.encoded.pieces.iter().map(|piece| piece.len as usize).sum()
    }

    pub(crate) fn encoded(&self) -> &EncodedTopics {
        assert!(self.is_complete(), "a client takes a list of topics as complete");
        &self.encoded
    }

    /// Releases the list's buffers. Responses that are still being sent hold their own references.
    pub fn release(self, memory: &mut dyn Memory) {
        memory.release_all(self.encoded.pieces);
    }
}

impl fmt::Debug for TopicList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicList").field("after", &self.after).finish_non_exhaustive()
    }
}

/// A Metadata response whose `topics` field can be replaced by a topic list.
pub(super) struct MetadataAnswer {
    pub response: MetadataResponse,
    pub list: Option<EncodedTopics>,
}

impl From<MetadataResponse> for MetadataAnswer {
    fn from(response: MetadataResponse) -> Self {
        Self { response, list: None }
    }
}

impl Field for MetadataAnswer {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.read::<MetadataResponse>().map(Self::from)
    }

    /// Encodes the fields in the same way as the declaration of [`MetadataResponse`]. A test scenario compares the two
    /// encodings in every version.
    fn write(&self, writer: &mut Writer) {
        let response = &self.response;
        let Some(list) = &self.list else { return writer.write(response) };

        if writer.is_in(3..) {
            writer.write(&response.throttle_time_ms);
        }
        writer.write(&response.brokers);
        if writer.is_in(2..) {
            writer.write(&response.cluster_id);
        }
        if writer.is_in(1..) {
            writer.write(&response.controller_id);
        }

        writer.write_encoded_array(list.count, &list.pieces);

        if writer.is_in(8..=10) {
            writer.write(&response.cluster_authorized_operations);
        }
        if writer.is_in(13..) {
            writer.write(&response.error_code);
        }
        writer.tagged_fields(|_| {});
    }
}
