//! Brings back a broker whose metadata is lost or corrupt. The broker has forgotten its votes and acknowledgments, so
//! it does not participate in the Raft group until it has a snapshot that covers all of them.
//!
//! The broker registers its new process like a joining broker, and the other members commit that registration without
//! the broker's help. A snapshot that contains the registration is therefore newer than every entry that the broker has
//! ever acknowledged. Also, a candidate can no longer win with one of the broker's earlier votes, because a quorum has
//! stored the registration and that candidate's log lacks it.
//!
//! A broker with empty data directories follows the same rule, since its previous directories may have voted under its
//! id.
//!
//! This is the rule of the recovery protocol in "Viewstamped Replication Revisited" (Liskov and Cowling, 2012), with
//! the registration as the nonce.

use corelog_controller::State;
use corelog_controller::membership::member_id;
use corelog_controller::raft::{PeerBody, PeerMessage};
use corelog_step::ShardConfig;

/// Ticks until a snapshot is requested again: one second.
const RETRY_TICKS: u32 = 20;

#[derive(Debug, Default)]
pub(super) struct Rejoin {
    ticks_until_request: u32,
}

/// How to react to a Raft message.
pub(super) enum RejoinStep {
    Ignore,
    /// Send this request for a snapshot.
    Request(PeerMessage),
    /// The message is the awaited snapshot. From here on the broker is an ordinary member.
    Complete,
}

impl Rejoin {
    pub fn on_tick(&mut self) {
        self.ticks_until_request = self.ticks_until_request.saturating_sub(1);
    }

    pub fn on_message(&mut self, config: &ShardConfig, message: &PeerMessage) -> RejoinStep {
        let me = member_id(config.broker);
        let has_this_process =
            |state: State| state.broker(config.broker).is_some_and(|own| own.life == config.life);
        match &message.body {
            PeerBody::Snapshot(snapshot)
                if message.to == me
                    && snapshot.members.all().contains(&me)
                    && State::from_image(&snapshot.image).is_ok_and(has_this_process) =>
            {
                RejoinStep::Complete
            }
            PeerBody::Heartbeat { .. } if self.ticks_until_request == 0 => {
                self.ticks_until_request = RETRY_TICKS;
                let (to, term) = (message.from, message.term);
                RejoinStep::Request(PeerMessage { from: me, to, term, body: PeerBody::LogLost })
            }
            _ => RejoinStep::Ignore,
        }
    }
}
