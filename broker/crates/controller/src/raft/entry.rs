//! Raft log entries, and the snapshots that replace a prefix of the log. Disk and network use the same encoding.
//!
//! ```text
//! entry:    index u64 | term u64 | kind u8 | body
//!           kind 0: empty    kind 1: count u32, count x byte    kind 2: count u32, count x (tag u8, replica u64)
//! snapshot: index u64 | term u64 | members | count u32, count x byte
//! members:  4 x (count u32, count x replica u64): voters, learners, outgoing voters, next learners
//!           | auto_leave u8
//! ```

use bytes::Bytes;
use corelog_base::codec::{DecodeError, Reader, fields, variants};

use super::members::{MEMBERS_MAX, MemberChange, Members, NUMBER_MAX};

/// Content of an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Payload {
    /// A leader's first entry. Committing it also commits all entries from earlier terms.
    Noop,
    /// A command, never empty.
    Command(Bytes),
    /// A membership change. An empty list leaves joint consensus.
    Members(Vec<MemberChange>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogEntry {
    /// The entry's index. Indexes are consecutive, starting at 1.
    pub index: u64,
    /// Term of the leader that proposed the entry. Never decreases from one index to the next.
    pub term: u64,
    pub payload: Payload,
}

/// The state after all entries through `index`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    pub index: u64,
    pub term: u64,
    pub members: Members,
    /// The replicated state, opaque to this module.
    pub image: Bytes,
}

/// Reads an index or a term. 0 stands for "before the first entry" where that is allowed.
pub(super) fn read_number(reader: &mut Reader<'_>) -> Result<u64, DecodeError> {
    reader.get_if(|number| *number <= NUMBER_MAX)
}

/// Reads an index or a term that cannot be 0.
fn read_positive(reader: &mut Reader<'_>) -> Result<u64, DecodeError> {
    read_number(reader).and_then(|number| if number > 0 { Ok(number) } else { Err(DecodeError) })
}

fields!(LogEntry { index(read_positive), term(read_positive), payload(read_payload) });
fields!(Snapshot { index(read_positive), term(read_positive), members, image });

variants!(Payload {
    0 => Noop,
    1 => Command(command),
    2 => Members(changes),
});

fn read_payload(reader: &mut Reader<'_>) -> Result<Payload, DecodeError> {
    reader.get_if(|payload| match payload {
        Payload::Noop => true,
        Payload::Command(command) => !command.is_empty(),
        Payload::Members(changes) => changes.len() <= MEMBERS_MAX,
    })
}
