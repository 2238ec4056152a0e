//! Prevents a copy of a broker's disks from taking that broker's place.
//!
//! An old copy has a lower `age` than the one recorded in the metadata. A fresh copy looks like a restart, except that
//! the registered process still holds its link. A new process is therefore refused until that link closes or the
//! metadata registers the new process.
//!
//! The link to a host that has lost power closes within seconds, so a process that is refused for longer must be a
//! copy. The copy gives up, because otherwise it would be admitted the next time the original restarts. A process also
//! gives up if it starts on an empty disk and uses the id of a running broker.
//!
//! These checks do not depend on the one at startup (`data-directory/src/directories.rs`), which `--moved` skips because
//! no program can tell a copy from a move.

use corelog_api::Refusal;
use corelog_controller::admission::AdmissionWait;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::ErrorReply;
use corelog_step::Cx;

use super::{LinkState, Links, PeerShard};

pub(super) const OUTDATED: Refusal = Refusal::new(
    ErrorCode::WrongCluster,
    "the data directories are an outdated copy: later votes are missing on them",
);

pub(super) const STILL_RUNNING: Refusal =
    Refusal::new(ErrorCode::WrongCluster, "another process of this broker is still connected");

/// Number of refusals after which a process on copied disks gives up. Refusals are 0.5 to 1 s apart, and a dead link
/// closes after 2 s.
const REFUSALS_AS_COPY_MAX: u32 = 16;

impl Links {
    /// Whether the process identified by `life` would displace the same broker's registered process while this shard
    /// still has a link to the registered process.
    pub fn would_displace(&self, cx: &Cx<'_>, (broker, shard): PeerShard, life: u64) -> bool {
        let Some(registered) = cx.view.broker(broker).map(|record| record.life) else {
            return false;
        };
        if life == registered {
            return false;
        }

        // An idle link can stay open unnoticed after the process at its other end has died. Such a link must not delay
        // the new process's registration. For the metadata link, therefore, only the link between the two brokers'
        // shard 0 is checked. That link is never idle, because each refusal sends a frame over it.
        let is_for_metadata = cx.config.shard == ShardId(0) && shard == ShardId(0);
        let last = if is_for_metadata { ShardId(0) } else { ShardId(u16::MAX) };
        let mut links = self.links.range((broker, ShardId(0))..=(broker, last));
        links.any(|(_, link)| {
            matches!(link.state, LinkState::Up { other, .. } if other.life == registered)
        })
    }

    /// Counts a refusal from another broker's shard 0. Returns true once it is certain that this process runs on a copy
    /// of another broker's disks.
    pub fn count_refusal(&mut self, by: BrokerId, error: &ErrorReply) -> bool {
        let is_as_copy = error.message == OUTDATED.message || says_original_runs(error);
        let Some(link) = self.links.get_mut(&(by, ShardId(0))).filter(|_| is_as_copy) else {
            return false;
        };

        link.refusals_as_copy += 1;
        if link.refusals_as_copy >= REFUSALS_AS_COPY_MAX {
            self.final_rejection = Some((by, error.message.clone()));
        }
        self.has_given_up()
    }

    pub fn has_given_up(&self) -> bool {
        self.final_rejection.is_some()
    }
}

/// Whether the refusing broker has a link to another process that uses this broker's id.
pub(super) fn says_original_runs(error: &ErrorReply) -> bool {
    error.message == STILL_RUNNING.message
        || error.message.contains(AdmissionWait::FormerRuns.reason())
}
