//! Decodes the opaque member data in groups whose protocol type is `consumer`. No rebalance depends on the decoded
//! data.
//!
//! All versions share the same prefix, and later fields are skipped. Numbers are big-endian, and strings have an i16
//! length prefix.
//!
//! ```text
//! subscription: version i16 | count i32 | count x topic | ...
//! assignment:   version i16 | count i32 | count x (topic, count i32, count x partition i32) | ...
//! ```

/// The protocol type of Kafka's consumers and of Kafka Streams.
pub const CONSUMER: &str = "consumer";

/// Data with more topics or partitions than this is not decoded, because its decoded form would be several times as
/// large.
const ITEMS_MAX: usize = corelog_protocol::message::MEMBER_PARTITIONS_MAX;

/// A partition in an assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Assigned<'a> {
    pub topic: &'a str,
    pub index: u32,
}

/// Decodes the topics of a subscription. Returns `None` if the bytes are not a valid subscription.
pub fn subscribed_topics(mut bytes: &[u8]) -> Option<Vec<&str>> {
    take::<2>(&mut bytes)?;
    let count = number(&mut bytes).filter(|count| *count as usize <= ITEMS_MAX)?;
    (0..count).map(|_| text(&mut bytes)).collect()
}

/// Decodes the partitions of an assignment. Returns `None` if the bytes are not a valid assignment.
pub fn assigned_partitions(mut bytes: &[u8]) -> Option<Vec<Assigned<'_>>> {
    take::<2>(&mut bytes)?;
    let mut partitions = Vec::new();
    for _ in 0..number(&mut bytes)? {
        let topic = text(&mut bytes)?;
        let room = ITEMS_MAX - partitions.len();
        for _ in 0..number(&mut bytes).filter(|count| *count as usize <= room)? {
            partitions.push(Assigned { topic, index: number(&mut bytes)? });
        }
    }
    Some(partitions)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (head, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*head)
}

fn number(bytes: &mut &[u8]) -> Option<u32> {
    i32::from_be_bytes(take(bytes)?).try_into().ok()
}

fn text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = i16::from_be_bytes(take(bytes)?).try_into().ok()?;
    let (text, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    str::from_utf8(text).ok()
}
