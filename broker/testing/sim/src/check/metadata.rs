//! Checks the metadata Raft group: each term has one leader and one vote per member, and each version has the same
//! state on every broker.

use std::collections::BTreeMap;

use corelog_controller::State;
use corelog_controller::raft::{PeerBody, PeerMessage, VoteKind};

use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct MetadataCheck {
    /// Leader of each term.
    leaders: BTreeMap<u64, usize>,
    /// Vote of each broker, by term.
    votes: BTreeMap<(u64, usize), u64>,
    /// Hash of the state at each version, and the first broker that published it.
    states: BTreeMap<u64, (u32, usize)>,
    pub versions_looked: u64,
}

impl MetadataCheck {
    pub fn terms(&self) -> u64 {
        self.leaders.len() as u64
    }

    pub fn on_message(&mut self, from: usize, message: &PeerMessage) -> Checked {
        match &message.body {
            PeerBody::Append { .. }
            | PeerBody::Heartbeat { .. }
            | PeerBody::Snapshot(_)
            | PeerBody::TimeoutNow => {
                let leader = *self.leaders.entry(message.term).or_insert(from);
                if leader != from {
                    let text = format!("term {} is led by {leader} and by {from}", message.term);
                    return Err(Violation::new("raft", text));
                }
            }
            PeerBody::VoteReply { ballot: VoteKind::Vote, is_granted: true, .. } => {
                let to = message.to.0;
                let vote = *self.votes.entry((message.term, from)).or_insert(to);
                if vote != to {
                    let text =
                        format!("{from} votes for {vote} and for {to} in term {}", message.term);
                    return Err(Violation::new("raft", text));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Called when a broker publishes this state to its shards.
    pub fn on_view(&mut self, broker: usize, state: &State) -> Checked {
        self.versions_looked += 1;
        let hash = crc32c::crc32c(&state.image());
        let (first, by) = *self.states.entry(state.version()).or_insert((hash, broker));
        if first != hash {
            let text = format!(
                "brokers {by} and {broker} have different metadata of version {}",
                state.version()
            );
            return Err(Violation::new("raft", text));
        }
        Ok(())
    }
}
