//! Splits a Produce request into items as it arrives. A request can be 100 MiB, but the shard holds only one of its
//! batches at a time.
//!
//! ```text
//! request = head, topic..., end
//! topic   = topic head, partition..., end
//! partition = partition head, records, end
//! ```

use smallvec::SmallVec;

use crate::codec::{DecodeError, Reader, Uuid, Version};
use crate::message::{Api, ProduceRequest, RequestHeader};

/// Maximum size of an item other than records. A request head has two strings of up to 32 KiB each.
const ITEM_BYTES_MAX: usize = 128 << 10;
/// The first version that names topics by their ids.
const TOPIC_IDS_FROM: i16 = 13;

/// The position within a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stream {
    version: Version,
    /// Bytes of the request not yet consumed.
    left_bytes: usize,
    left_topics: usize,
    /// Partitions of the current topic that have not begun yet.
    left_partitions: usize,
    next: Next,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Next {
    Head,
    TopicOrEnd,
    PartitionOrEnd,
    Records { len: usize },
    EndOfPartition,
}

#[derive(Debug)]
pub(super) enum Item {
    Head {
        header: RequestHeader,
        acks: i16,
        timeout_ms: i32,
    },
    Topic {
        name: TopicName,
        partition_count: usize,
    },
    /// The partition's records are next: see [`Stream::records_len`].
    Partition {
        index: i32,
        records_len: usize,
    },
    /// The end of a partition or topic.
    Nothing,
    /// The end of the request. Like Kafka, the broker ignores any bytes after the last field.
    End {
        trailing_bytes: usize,
    },
}

#[derive(Debug)]
pub(super) enum TopicName {
    /// The bytes as the client sent them. A usual name needs no allocation.
    Name(SmallVec<[u8; 32]>),
    Id(Uuid),
}

pub(super) enum Parsed {
    /// An item of this many bytes was consumed.
    Item(Item, usize),
    /// The item is incomplete. A buffer of this size will hold more of it.
    Need(usize),
}

impl Stream {
    /// Creates a stream that starts after the request's length prefix.
    pub fn new(request_bytes: usize) -> Self {
        Self {
            version: ProduceRequest::version(0),
            left_bytes: request_bytes,
            left_topics: 0,
            left_partitions: 0,
            next: Next::Head,
        }
    }

    /// The length of the next item if it is a partition's records, and `None` otherwise. The caller consumes the
    /// records with [`Self::pass_records`].
    pub fn records_len(&self) -> Option<usize> {
        match self.next {
            Next::Records { len } => Some(len),
            _ => None,
        }
    }

    pub fn has_read_head(&self) -> bool {
        self.next != Next::Head
    }

    pub fn pass_records(&mut self) {
        self.left_bytes -= self.records_len().expect("records are next");
        self.next = Next::EndOfPartition;
    }

    /// Consumes the next item if `bytes` contains all of it.
    pub fn parse(&mut self, bytes: &[u8]) -> Result<Parsed, DecodeError> {
        let bytes_max = self.left_bytes.min(ITEM_BYTES_MAX);
        let bytes = &bytes[..bytes.len().min(bytes_max)];
        let mut after = *self;
        match after.read_item(bytes) {
            Ok((mut item, rest)) => {
                let used = bytes.len() - rest.len();
                after.left_bytes -= used;
                if after.records_len().is_some_and(|len| len > after.left_bytes) {
                    return Err(DecodeError::Truncated);
                }
                if let Item::End { trailing_bytes } = &mut item {
                    *trailing_bytes = after.left_bytes;
                }
                *self = after;
                Ok(Parsed::Item(item, used))
            }
            Err(DecodeError::Truncated) if bytes.len() < bytes_max => {
                Ok(Parsed::Need((2 * bytes.len() + 64).min(bytes_max)))
            }
            Err(error) => Err(error),
        }
    }

    fn read_item<'b>(&mut self, bytes: &'b [u8]) -> Result<(Item, &'b [u8]), DecodeError> {
        let mut reader = Reader::new(bytes, self.version, ITEM_BYTES_MAX);
        let item = match self.next {
            Next::Head => return self.read_head(bytes),
            Next::TopicOrEnd if self.left_topics == 0 => {
                reader.skip_tagged_fields()?;
                Item::End { trailing_bytes: 0 }
            }
            Next::TopicOrEnd => {
                let name = match reader.is_in(TOPIC_IDS_FROM..) {
                    true => TopicName::Id(reader.read()?),
                    false => TopicName::Name(SmallVec::from_slice(
                        reader.string_bytes()?.ok_or(DecodeError::UnexpectedNull)?,
                    )),
                };
                self.left_topics -= 1;
                self.left_partitions = reader.length()?.ok_or(DecodeError::UnexpectedNull)?;
                self.next = Next::PartitionOrEnd;
                Item::Topic { name, partition_count: self.left_partitions }
            }
            Next::PartitionOrEnd if self.left_partitions == 0 => {
                reader.skip_tagged_fields()?;
                self.next = Next::TopicOrEnd;
                Item::Nothing
            }
            Next::PartitionOrEnd => {
                let index = reader.read()?;
                let records_len = reader.length()?.unwrap_or(0);
                self.left_partitions -= 1;
                self.next = Next::Records { len: records_len };
                Item::Partition { index, records_len }
            }
            Next::Records { .. } => unreachable!("the caller passes the records"),
            Next::EndOfPartition => {
                reader.skip_tagged_fields()?;
                self.next = Next::PartitionOrEnd;
                Item::Nothing
            }
        };
        Ok((item, reader.rest()))
    }

    fn read_head<'b>(&mut self, bytes: &'b [u8]) -> Result<(Item, &'b [u8]), DecodeError> {
        let (header, mut reader) = RequestHeader::read_until_client_id(bytes, ITEM_BYTES_MAX)?;
        let _client_id = reader.string_bytes()?;
        header.begin_body::<ProduceRequest>(&mut reader)?;
        // Skip the transactional id, because it can be looked up from a transactional batch's producer id.
        let _transactional_id = reader.string_bytes()?;
        let (acks, timeout_ms) = (reader.read()?, reader.read()?);
        self.version = ProduceRequest::version(header.version);
        self.left_topics = reader.length()?.ok_or(DecodeError::UnexpectedNull)?;
        self.next = Next::TopicOrEnd;
        Ok((Item::Head { header, acks, timeout_ms }, reader.rest()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::Records;
    use crate::message::{ProduceRequestPartition, ProduceRequestTopic, encode_request};

    /// A request for two topics, each with partitions 0 and 1. The records of those partitions are 3 and 300 bytes
    /// long.
    fn request_bytes(version: i16) -> Vec<u8> {
        let partition =
            |(index, len)| ProduceRequestPartition { index, records: Records::Bytes(vec![9; len]) };
        let partition_data = [(0, 3), (1, 300)].map(partition).to_vec();
        let topic = ProduceRequestTopic { name: "t".into(), partition_data, ..Default::default() };
        let request = ProduceRequest { topic_data: vec![topic; 2], ..Default::default() };
        encode_request(&request, version, 1, "client").split_off(4)
    }

    /// Reads a request whose bytes arrive one at a time. Returns each partition with the length of its records.
    fn read_slowly(bytes: &[u8]) -> Result<Vec<(i32, usize)>, DecodeError> {
        let mut stream = Stream::new(bytes.len());
        let (mut start, mut end, mut partitions) = (0, 0, Vec::new());
        loop {
            match stream.parse(&bytes[start..end])? {
                Parsed::Need(need) => {
                    assert!(need > end - start);
                    end += 1;
                }
                Parsed::Item(Item::End { trailing_bytes }, used) => {
                    assert_eq!(start + used + trailing_bytes, bytes.len());
                    return Ok(partitions);
                }
                Parsed::Item(Item::Partition { index, records_len }, used) => {
                    partitions.push((index, records_len));
                    stream.pass_records();
                    start += used + records_len;
                    end = start;
                }
                Parsed::Item(_, used) => start += used,
            }
        }
    }

    #[test]
    fn request_of_each_version_is_read_from_single_bytes() {
        for version in ProduceRequest::VERSIONS {
            let partitions = [(0, 3), (1, 300), (0, 3), (1, 300)].to_vec();
            assert_eq!(read_slowly(&request_bytes(version)), Ok(partitions), "version {version}");
        }
    }

    #[test]
    fn request_that_ends_early_is_malformed_wherever_it_ends() {
        for bytes in [request_bytes(3), request_bytes(13)] {
            for len in 0..bytes.len() {
                assert_eq!(read_slowly(&bytes[..len]), Err(DecodeError::Truncated), "{len} bytes");
            }
        }
    }
}
