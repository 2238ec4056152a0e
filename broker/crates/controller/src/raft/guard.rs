//! Checks messages against this member's state before they reach the `raft` crate, which panics on some messages that
//! no correct member sends.

use super::members::ReplicaId;
use super::message::{PeerBody, PeerMessage};

/// Why a message was rejected. Nothing has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    /// The message is for a different member, which the sender expects at this address.
    #[error("the message is for member {}", to.0)]
    WrongRecipient { to: ReplicaId },
    /// A reply from a broker that is not, or is no longer, a member.
    #[error("{} is not a member", from.0)]
    UnknownSender { from: ReplicaId },
    /// The sender claims to have entries that this leader never had.
    #[error("member {} claims entry {index}, which this leader never had", from.0)]
    AheadOfLeader { from: ReplicaId, index: u64 },
    /// The leader knows that this member once had entries that are now missing, so the member's disk was lost or is an
    /// old copy. The member's votes may be lost as well, so the member must not participate until it restarts with an
    /// empty disk.
    #[error(
        "this replica had entry {known} and now ends at {last}: its disk was lost or is an old \
         one; start it with an empty data directory"
    )]
    LostLog { known: u64, last: u64 },
    /// A snapshot of a group that does not include this member.
    #[error("a snapshot of a group without this member")]
    NotAMember,
    /// This member is not ready for an election, because a required record is not durable yet.
    #[error("not ready for an election yet")]
    NotReady,
}

/// The parts of this member's state that determine whether a message is accepted.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalState {
    pub id: ReplicaId,
    pub term: u64,
    pub last_index: u64,
    pub is_leader: bool,
    pub may_campaign: bool,
}

impl LocalState {
    pub fn check(&self, message: &PeerMessage) -> Result<(), Refused> {
        if message.to != self.id {
            return Err(Refused::WrongRecipient { to: message.to });
        }
        match &message.body {
            // The leader never sends a commit index beyond the last entry that this member is known to have. A higher
            // index therefore means that this member has lost entries.
            PeerBody::Heartbeat { commit }
                if message.term >= self.term && *commit > self.last_index =>
            {
                return Err(Refused::LostLog { known: *commit, last: self.last_index });
            }
            PeerBody::AppendReply { index, hint, .. }
                if self.is_leader && message.term == self.term =>
            {
                let index = (*index).max(hint.map_or(0, |(index, _)| index));
                if index > self.last_index {
                    return Err(Refused::AheadOfLeader { from: message.from, index });
                }
            }
            PeerBody::Snapshot(snapshot) if !snapshot.members.all().contains(&self.id) => {
                return Err(Refused::NotAMember);
            }
            PeerBody::TimeoutNow if !self.may_campaign => return Err(Refused::NotReady),
            _ => {}
        }
        Ok(())
    }
}
