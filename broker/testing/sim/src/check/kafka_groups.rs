//! Checks a group's guarantees to Kafka clients, using its members' requests and responses.
//!
//! - [`CommittedOffsets`]: the last commit wins, even if it moves the offset back. A fetch never returns a commit that
//!   was refused, or that was replaced before the fetch began.
//! - [`Generations`]: a classic generation has one assignment. It survives a failover once a member has received it.
//! - [`Holders`]: in a KIP-848 group, a partition has one owner per epoch, and moves only after it is released.
//!
//! All times are client times in ns. A request takes effect between when it is sent and when its response arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::groups::demand;
use super::history::PartitionRef;
use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct KafkaGroupCheck {
    pub offsets: CommittedOffsets,
    pub generations: Generations,
    pub holders: Holders,
}

/// The commits of each partition, by their serial numbers. A commit carries its serial number as its metadata.
#[derive(Debug, Default)]
pub struct CommittedOffsets(BTreeMap<PartitionRef, Vec<Commit>>);

#[derive(Clone, Copy, Debug)]
struct Commit {
    offset: u64,
    sent_at: u64,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    /// The commit may take effect at any later time, or never.
    Unknown,
    Acknowledged {
        at: u64,
    },
    Refused,
}

impl CommittedOffsets {
    /// Returns the serial number of a commit that is about to be sent.
    pub fn on_sent(&mut self, place: PartitionRef, offset: u64, now: u64) -> usize {
        let commits = self.0.entry(place).or_default();
        commits.push(Commit { offset, sent_at: now, outcome: Outcome::Unknown });
        commits.len() - 1
    }

    pub fn on_acknowledged(&mut self, place: PartitionRef, serial: usize, now: u64) {
        self.0.entry(place).or_default()[serial].outcome = Outcome::Acknowledged { at: now };
    }

    pub fn on_refused(&mut self, place: PartitionRef, serial: usize) {
        self.0.entry(place).or_default()[serial].outcome = Outcome::Refused;
    }

    /// Whether any commit was acknowledged.
    pub fn has_acknowledged(&self) -> bool {
        self.0
            .values()
            .flatten()
            .any(|commit| matches!(commit.outcome, Outcome::Acknowledged { .. }))
    }

    /// Checks the offset and metadata that a fetch returned. `None` means that it found no offset.
    pub fn check_fetched(
        &self,
        place: PartitionRef,
        sent_at: u64,
        found: Option<(u64, &str)>,
    ) -> Checked {
        let commits = self.0.get(&place).map_or(&[][..], Vec::as_slice);
        let is_complete = |commit: &&Commit| matches!(commit.outcome, Outcome::Acknowledged { at } if at <= sent_at);
        let latest = commits.iter().rfind(is_complete);
        let is_valid = match found {
            None => latest.is_none(),
            Some((offset, metadata)) => {
                let commit = metadata.parse().ok().and_then(|serial: usize| commits.get(serial));
                commit.filter(|commit| commit.offset == offset).is_some_and(|commit| {
                    match commit.outcome {
                        Outcome::Unknown => true,
                        Outcome::Acknowledged { at } => {
                            latest.is_none_or(|latest| latest.sent_at < at)
                        }
                        Outcome::Refused => false,
                    }
                })
            }
        };
        demand(is_valid, "I11", || {
            format!("{place:?} had the commit {latest:?}, and a later fetch finds {found:?}")
        })
    }
}

/// The assignments of a classic group. A member's assignment bytes encode a proposal number, and the number of its
/// share in that proposal.
#[derive(Debug, Default)]
pub struct Generations {
    proposals: Vec<Proposal>,
    /// The proposal that members have received, by generation.
    received: BTreeMap<i32, usize>,
}

/// The assignments in one SyncGroup request from a group leader.
#[derive(Debug)]
struct Proposal {
    generation: i32,
    /// The latest generation that a member had received when the leader sent it.
    follows: Option<i32>,
    shares: Vec<Share>,
}

#[derive(Debug)]
pub struct Share {
    pub member: String,
    pub partitions: BTreeSet<PartitionRef>,
}

impl Generations {
    /// The latest generation whose assignment a member has received.
    pub fn latest(&self) -> Option<i32> {
        self.received.last_key_value().map(|(generation, _)| *generation)
    }

    /// Records the shares that a leader is about to send, and returns the bytes for each.
    pub fn on_proposed(&mut self, generation: i32, shares: Vec<Share>) -> Vec<Vec<u8>> {
        let number = self.proposals.len();
        let bytes =
            (0..shares.len()).map(|share| format!("{number} {share}").into_bytes()).collect();
        self.proposals.push(Proposal { generation, follows: self.latest(), shares });
        bytes
    }

    /// Checks the SyncGroup response that a member received, and returns its partitions. A static member inherits its
    /// predecessor's share, under a new member id.
    pub fn on_received(
        &mut self,
        generation: i32,
        member: &str,
        is_static: bool,
        bytes: &[u8],
    ) -> Result<BTreeSet<PartitionRef>, Violation> {
        let found = find_share(&self.proposals, bytes).filter(|(_, proposal, share)| {
            proposal.generation == generation && (is_static || share.member == member)
        });
        let Some((number, proposal, share)) = found else {
            let text =
                format!("no leader has given {bytes:?} to {member} in generation {generation}");
            return Err(Violation::new("one owner", text));
        };
        let first = *self.received.entry(generation).or_insert(number);
        demand(first == number && proposal.follows < Some(generation), "one owner", || {
            format!(
                "the group has forgotten an assignment: {member} gets {proposal:?} after {:?}",
                self.proposals[first]
            )
        })?;
        Ok(share.partitions.clone())
    }

    /// Returns the partitions in an assignment, without checking anything.
    pub fn partitions_in(&self, bytes: &[u8]) -> BTreeSet<PartitionRef> {
        let found = find_share(&self.proposals, bytes);
        found.map(|(_, _, share)| share.partitions.clone()).unwrap_or_default()
    }
}

/// Decodes an assignment into the number of its proposal, that proposal, and the member's share.
fn find_share<'a>(
    proposals: &'a [Proposal],
    bytes: &[u8],
) -> Option<(usize, &'a Proposal, &'a Share)> {
    let (number, share) = str::from_utf8(bytes).ok()?.split_once(' ')?;
    let number: usize = number.parse().ok()?;
    let proposal = proposals.get(number)?;
    Some((number, proposal, proposal.shares.get(share.parse::<usize>().ok()?)?))
}

/// The partitions that the members of a KIP-848 group hold.
#[derive(Debug, Default)]
pub struct Holders {
    by_epoch: BTreeMap<(i32, PartitionRef), String>,
    /// Each member's partitions, and the earliest time at which its session can expire.
    held: BTreeMap<String, (BTreeSet<PartitionRef>, u64)>,
}

impl Holders {
    /// Checks that no other member had one of these partitions in this epoch.
    pub fn on_assigned(
        &mut self,
        member: &str,
        epoch: i32,
        places: &BTreeSet<PartitionRef>,
    ) -> Checked {
        places.iter().try_for_each(|place| {
            let owner = self.by_epoch.entry((epoch, *place)).or_insert_with(|| member.to_owned());
            demand(owner == member, "one owner", || {
                format!("{place:?} belongs to {owner} and to {member} in epoch {epoch}")
            })
        })
    }

    /// Checks that no other live member holds one of these partitions. `session` runs from now to the earliest expiry
    /// of this member's session. A deposed coordinator renews expired sessions, so this holds only for a single broker.
    pub fn on_renewed(
        &mut self,
        member: &str,
        places: &BTreeSet<PartitionRef>,
        session: Range<u64>,
    ) -> Checked {
        self.held.insert(member.to_owned(), (places.clone(), session.end));
        let rival = self.held.iter().find(|(other, (held, end))| {
            *other != member && session.start < *end && !held.is_disjoint(places)
        });
        demand(session.is_empty() || rival.is_none(), "one owner", || {
            format!("{member} gets {places:?}, although {rival:?} has not released them")
        })
    }

    /// The member has released all its partitions.
    pub fn on_released(&mut self, member: &str) {
        self.held.remove(member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: PartitionRef = PartitionRef { topic: 0, partition: 1 };

    #[test]
    fn fetch_must_return_the_last_acknowledged_commit_or_a_concurrent_one() {
        let mut offsets = CommittedOffsets::default();
        for (offset, sent_at) in [(9, 10), (4, 30), (5, 50), (6, 60)] {
            offsets.on_sent(PLACE, offset, sent_at);
        }
        offsets.on_acknowledged(PLACE, 0, 20);
        offsets.on_acknowledged(PLACE, 1, 40);
        offsets.on_refused(PLACE, 2);
        let is_valid = |sent_at, found| offsets.check_fetched(PLACE, sent_at, found).is_ok();
        assert!(is_valid(15, None) && is_valid(35, Some((9, "0"))));
        assert!(is_valid(70, Some((4, "1"))) && is_valid(70, Some((6, "3"))));
        assert!(!is_valid(25, None), "a commit is lost");
        assert!(!is_valid(45, Some((9, "0"))), "the lower commit is ignored");
        assert!(!is_valid(70, Some((5, "2"))), "a refused commit is stored");
        assert!(!is_valid(70, Some((9, "1"))), "the offset is that of another commit");
    }

    #[test]
    fn generation_that_was_received_gets_no_second_assignment() {
        let mut generations = Generations::default();
        let mut sync = |generation, owner: &str| {
            let share = Share { member: owner.into(), partitions: [PLACE].into() };
            let bytes = generations.on_proposed(generation, vec![share]);
            generations.on_received(generation, owner, false, &bytes[0])
        };
        assert_eq!(sync(3, "a"), Ok([PLACE].into()));
        assert!(sync(3, "b").is_err() && sync(2, "b").is_err());
        assert!(sync(4, "b").is_ok());
    }

    #[test]
    fn partition_moves_only_after_its_release_or_the_end_of_a_session() {
        let (mut holders, places) = (Holders::default(), [PLACE].into());
        holders.on_renewed("a", &places, 0..10).unwrap();
        holders.on_renewed("b", &places, 10..20).unwrap();
        holders.on_released("b");
        holders.on_renewed("c", &places, 11..30).unwrap();
        assert!(holders.on_renewed("a", &places, 12..30).is_err());
    }
}
