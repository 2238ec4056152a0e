//! Messages between members, as the body of a frame between brokers. They are validated once, when they are decoded.
//! `guard.rs` checks them against the state of the receiver.
//!
//! ```text
//! crc32c u32 (of all that follows) | format u8 = 1 | tag u8 | 0 u16 | from u64 | to u64 | term u64 | fields
//! tag 1 Append:          previous index u64 | previous term u64 | commit u64 | count u32, count x entry
//! tag 2 AppendReply:     index u64 | commit u64 | rejected u8 | hint index u64 | hint term u64
//! tag 3 VoteRequest:     pre-vote u8 | transfer u8 | last index u64 | last term u64 | commit u64 | commit term u64
//! tag 4 VoteReply:       pre-vote u8 | granted u8 | commit u64 | commit term u64
//! tag 5 Snapshot:        snapshot
//! tag 6 Heartbeat:       commit u64
//! tag 7 HeartbeatReply:  commit u64
//! tag 8 TimeoutNow:      no fields
//! tag 9 LogLost:         no fields
//! tag 10 ReadIndex:      round u64
//! tag 11 ReadIndexReply: round u64 | index u64
//! ```

use corelog_base::codec::{self, DecodeError, Reader, Writer, values, variants};

use super::entry::{LogEntry, Snapshot, read_number};
use super::members::{NUMBER_MAX, ReplicaId};

pub const MESSAGE_FORMAT: u8 = 1;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerMessage {
    pub from: ReplicaId,
    pub to: ReplicaId,
    /// Term of the sender, or the term for which it requests a vote.
    pub term: u64,
    pub body: PeerBody,
}

/// Pre-vote or vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoteKind {
    /// Raft's pre-vote. It is not binding, and prevents a reconnecting member from disrupting the leader.
    PreVote,
    Vote,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerBody {
    /// Consecutive entries that follow (`previous_index`, `previous_term`).
    Append {
        previous_index: u64,
        previous_term: u64,
        commit: u64,
        entries: Vec<LogEntry>,
    },
    /// The reply to `Append`. If there is no hint, all entries through `index` are durable and match the leader's.
    /// Otherwise the entry after `index` did not match, and the hint gives an index and term at which the logs may
    /// match.
    AppendReply {
        index: u64,
        commit: u64,
        hint: Option<(u64, u64)>,
    },
    VoteRequest {
        ballot: VoteKind,
        /// Whether the leader triggered this election with a leadership transfer.
        is_transfer: bool,
        last_index: u64,
        last_term: u64,
        commit: u64,
        commit_term: u64,
    },
    VoteReply {
        ballot: VoteKind,
        is_granted: bool,
        commit: u64,
        commit_term: u64,
    },
    Snapshot(Snapshot),
    Heartbeat {
        commit: u64,
    },
    HeartbeatReply {
        commit: u64,
    },
    /// Asks the receiver to start an election now, because the leader is transferring leadership to it.
    TimeoutNow,
    /// The sender has lost its log. The leader forgets what the sender has acknowledged, and sends the sender a
    /// snapshot.
    LogLost,
    /// Asks a voter for its term, see `node/read_index.rs`. The term of this message has no effect.
    ReadIndex {
        round: u64,
    },
    /// The reply to `ReadIndex`. In the leader's reply, `index` is at or above every committed index. In other members'
    /// replies it is 0.
    ReadIndexReply {
        round: u64,
        index: u64,
    },
}

impl PeerMessage {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(MESSAGE_FORMAT, &((self.from, self.to), self.term), &self.body)
    }

    /// Decodes a message. Returns an error for anything that no correct member sends.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let (((from, to), term), body) = codec::decode(MESSAGE_FORMAT, body)?;
        Some(Self { from, to, term, body }).filter(Self::is_sensible).ok_or(DecodeError)
    }

    /// True if the indexes are consecutive, the terms never decrease, and no term exceeds the sender's term.
    fn is_sensible(&self) -> bool {
        self.from != self.to
            && (1..=NUMBER_MAX).contains(&self.term)
            && match &self.body {
                PeerBody::Append { previous_index, previous_term, entries, .. } => {
                    let starts = (*previous_index == 0) == (*previous_term == 0);
                    let mut last = (*previous_index, *previous_term);
                    let are_dense = entries.iter().all(|entry| {
                        let follows = entry.index == last.0 + 1 && entry.term >= last.1;
                        last = (entry.index, entry.term);
                        follows
                    });
                    starts && are_dense && last.1 <= self.term
                }
                PeerBody::Snapshot(snapshot) => snapshot.term <= self.term,
                PeerBody::VoteRequest { last_index, last_term, .. } => {
                    (*last_index == 0) == (*last_term == 0) && *last_term <= self.term
                }
                _ => true,
            }
    }
}

variants!(PeerBody {
    1 => Append { previous_index(read_number), previous_term(read_number), commit(read_number), entries },
    2 => AppendReply { index(read_number), commit(read_number), hint(read_hint, write_hint) },
    3 => VoteRequest {
        ballot, is_transfer, last_index(read_number), last_term(read_number),
        commit(read_number), commit_term(read_number)
    },
    4 => VoteReply { ballot, is_granted, commit(read_number), commit_term(read_number) },
    5 => Snapshot(snapshot),
    6 => Heartbeat { commit(read_number) },
    7 => HeartbeatReply { commit(read_number) },
    8 => TimeoutNow,
    9 => LogLost,
    10 => ReadIndex { round },
    11 => ReadIndexReply { round, index(read_number) },
});

values! {
    VoteKind: |writer, kind| writer.put(&(*kind == Self::PreVote)),
        |reader| Ok(if reader.get()? { Self::PreVote } else { Self::Vote });
}

fn write_hint(writer: &mut Writer, hint: &Option<(u64, u64)>) {
    writer.put(&(hint.is_some(), hint.unwrap_or_default()));
}

fn read_hint(reader: &mut Reader<'_>) -> Result<Option<(u64, u64)>, DecodeError> {
    match (reader.get()?, (read_number(reader)?, read_number(reader)?)) {
        (true, hint) => Ok(Some(hint)),
        (false, (0, 0)) => Ok(None),
        (false, _) => Err(DecodeError),
    }
}
