//! The bounds that are explored exhaustively: small ones by this crate's tests, larger ones by the binary. Also lists
//! the bounds within which each planted bug is found.

use crate::config::Config;
use crate::planted::Planted;

/// Name and bounds of an exploration.
pub type Exploration = (&'static str, Config);

/// These take less than two minutes in total, on two cores.
pub const SMALL: [Exploration; 14] = [
    ("late messages", Config::new(3, 2)),
    ("late messages, four epochs", Config::new(4, 2)),
    ("crashes", Config::new(3, 2).crashes(2)),
    ("torn writes and holes", Config::new(2, 3).torn(1)),
    ("torn writes, two crashes", Config::new(2, 2).torn(2)),
    ("truncations that a crash undoes", Config::new(2, 2).torn(2).lazy_truncation()),
    ("rot", Config::new(2, 3).rots(1)),
    ("rot and torn writes", Config::new(2, 2).torn(1).rots(1)),
    ("two empty disks", Config::new(2, 2).retirements(2)),
    ("an empty disk and torn writes", Config::new(2, 2).retirements(1).torn(1)),
    ("a change of the set", Config::new(2, 2).change()),
    ("from one replica to three", Config::new(3, 2).resize(1, 3)),
    (
        "from one replica to three, with learners and torn writes",
        Config::new(2, 2).resize(1, 3).learners().torn(1),
    ),
    ("from three replicas to one", Config::new(2, 3).resize(3, 1).paused().torn(1)),
];

/// Each of these takes seconds to minutes, and gigabytes of memory.
pub const LARGE: [Exploration; 16] = [
    ("late messages, three entries", Config::new(3, 3)),
    ("crashes, three entries", Config::new(3, 3).crashes(1)),
    ("crashes, four epochs", Config::new(4, 2).crashes(1)),
    ("torn writes, three epochs", Config::new(3, 2).torn(1)),
    ("truncations that a crash undoes, three epochs", Config::new(3, 2).torn(1).lazy_truncation()),
    ("rot, three epochs", Config::new(3, 2).rots(1)),
    ("rot and torn writes, three entries", Config::new(2, 3).torn(1).rots(1)),
    ("rot and torn writes, three epochs", Config::new(3, 2).torn(1).rots(1)),
    ("a change of the set, with learners", Config::new(2, 2).change().learners()),
    ("a change of the set, three epochs", Config::new(3, 2).change()),
    ("an empty disk, three epochs", Config::new(3, 2).retirements(1)),
    ("a lost disk and a change of the set", Config::new(2, 2).change().wipes(1).crashes(1)),
    ("from one replica to three, three epochs", Config::new(3, 2).resize(1, 3).crashes(1)),
    ("from three replicas to one, three epochs", Config::new(3, 2).resize(3, 1).crashes(1)),
    ("from three replicas to five", Config::new(2, 2).resize(3, 5)),
    ("from five replicas to three", Config::new(2, 2).resize(5, 3)),
];

impl Planted {
    /// Small bounds in which this bug violates a property.
    pub const fn bounds(self) -> Config {
        let bounds = match self {
            Planted::Nothing => Config::new(1, 1),
            Planted::AckBeforeMatch | Planted::BeginsBelowPromise => Config::new(3, 2),
            Planted::FencedLeaderCounts | Planted::LateAck | Planted::TwoProposals => {
                Config::new(2, 2)
            }
            Planted::PromiseNotDurable | Planted::TruncatesEqual | Planted::LeaderCountsMemory => {
                Config::new(2, 2).crashes(1)
            }
            Planted::CommitOlderEpoch => Config::new(4, 2),
            Planted::GreatestLsn => Config::new(3, 3),
            Planted::HoleIsEnd | Planted::BeginsFromLess => Config::new(2, 2).rots(1),
            Planted::UndecidedByLsn | Planted::UndecidedOfEpochBelow => Config::new(3, 2).rots(1),
            Planted::OnlyIntactQuorumDrops => Config::new(2, 2).torn(2),
            Planted::MarkDroppedBeforeRepair => Config::new(2, 2).crashes(1).rots(1),
            Planted::NewSetOnly | Planted::OldSetForgottenAtOnce => Config::new(3, 2).change(),
            Planted::QuorumOfOldSize => Config::new(3, 2).resize(1, 3),
            Planted::LearnerCounts => Config::new(2, 2).change().learners(),
            Planted::AmnesiaCounts => Config::new(2, 2).wipes(1),
            Planted::EmptyDiskVotes | Planted::RetiredDiskCounts => {
                Config::new(2, 2).retirements(1)
            }
            Planted::RetiredWithoutQuorum => Config::new(2, 2).retirements(2),
            Planted::TruncationNotDurable => Config::new(3, 2).crashes(1).lazy_truncation(),
            Planted::AcceptedBeforeTruncation => Config::new(2, 2).torn(1).lazy_truncation(),
            Planted::LeaderResumes => Config::new(1, 2).crashes(1),
        };
        bounds.plant(self)
    }
}
