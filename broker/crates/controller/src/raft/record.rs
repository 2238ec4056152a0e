//! Records that a member keeps on disk, in an append-only log as in etcd. A later record overrides an earlier one, so
//! the log is never truncated: see `replay.rs`.
//!
//! ```text
//! crc32c u32 (of all that follows) | format u8 = 1 | tag u8 | 0 u16 | fields
//! tag 1 HardState: term u64 | vote u64 (0: none) | commit u64
//! tag 2 Entry:     commit u64 | entry
//! tag 3 Snapshot:  snapshot
//! ```
//! `commit` is the commit index known when the record was made. It may be too low but is never too high, so a change of
//! the commit index needs no record of its own.

use corelog_base::codec::{self, DecodeError, Reader, Writer, fields, variants};

use super::entry::{LogEntry, Snapshot, read_number};
use super::members::ReplicaId;

/// Format version of new records.
pub const RECORD_FORMAT: u8 = 1;

/// Raft's hard state. Without it, a restarted member could vote twice in one term.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    pub term: u64,
    pub vote: Option<ReplicaId>,
    pub commit: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    HardState(HardState),
    Entry { commit: u64, entry: LogEntry },
    Snapshot(Snapshot),
}

impl Record {
    /// Encodes the record as the body of a lane 0 entry.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(RECORD_FORMAT, &(), self)
    }

    /// The size of the record that holds a command of `command` bytes.
    pub const fn command_bytes(command: usize) -> usize {
        // Checksum and tag, commit, index, term, kind, length.
        8 + 8 + 8 + 8 + 1 + 4 + command
    }

    /// Decodes a record. Returns an error for anything that `encode` could not have written.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(RECORD_FORMAT, body).map(|((), record)| record)
    }
}

variants!(Record {
    1 => HardState(state),
    2 => Entry { commit(read_number), entry },
    3 => Snapshot(snapshot),
});

fields!(HardState { term(read_number), vote(read_vote, write_vote), commit(read_number) });

fn write_vote(writer: &mut Writer, vote: &Option<ReplicaId>) {
    writer.optional(vote.map(|id| id.0));
}

fn read_vote(reader: &mut Reader<'_>) -> Result<Option<ReplicaId>, DecodeError> {
    reader.optional()?.map(ReplicaId::checked).transpose()
}
