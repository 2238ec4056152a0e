//! Transactional offset commits (KIP-447). A transaction stages its offsets, which are committed or dropped when the
//! transaction ends.
//!
//! While a partition has a staged offset, the start position for its next reader is unknown. A native member is
//! therefore not given the partition yet, and a Kafka client that asks for stable offsets gets a retriable error.

use std::sync::Arc;

use corelog_api::kafka_group::OffsetChange;
use corelog_api::kafka_group::classic::{ClassicError, MemberName, Membership};
use corelog_api::transaction::StagedOffsets;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::message::{CommittedOffset, GroupCommit};

use super::handler::{GroupHandler, STALE_EPOCH, UNKNOWN_MEMBER};
use super::misses::with_skip_of;
use super::record::Record;
use super::room::{NO_MEMORY, Sender};
use super::state::Group;
use super::{Context, Coordinator, GroupError, Journal, share};

pub const HAS_STAGED_OFFSETS: GroupError = GroupError::new(
    ErrorCode::GroupNotEmpty,
    "an unfinished transaction has offsets of this group: wait for it, or end it with `corelog transaction abort`",
);

impl Coordinator {
    /// Stages offsets for a transaction that is open in this coordinator partition's lane.
    pub fn stage(
        &mut self,
        cx: &Context<'_>,
        journal: &mut Journal,
        producer: ProducerId,
        staged: &StagedOffsets,
    ) -> Result<(), GroupError> {
        self.serve(cx, journal, &staged.group, Sender::Consumer, |handler| {
            handler.stage(producer, staged)
        })
    }

    /// Commits or drops the offsets that a producer has staged, in all groups. This is idempotent.
    pub fn end_transaction(
        &mut self,
        cx: &Context<'_>,
        journal: &mut Journal,
        producer: ProducerId,
        outcome: TransactionOutcome,
    ) {
        let has_staged = |name: &&Arc<str>| {
            self.groups.get(*name).is_some_and(|group| group.staged_by(producer).next().is_some())
        };
        for name in self.staging.iter().filter(has_staged).cloned().collect::<Vec<_>>() {
            self.change(&name, |group| {
                GroupHandler { group, journal, cx }.end_transaction(producer, outcome)
            });
        }
    }
}

impl Group {
    pub fn has_staged(&self, partition: PartitionId) -> bool {
        self.staged_in(partition).next().is_some()
    }

    fn staged_in(&self, partition: PartitionId) -> impl Iterator<Item = (ProducerId, Offset)> {
        let all = self.staged.range((partition, ProducerId(0))..=(partition, ProducerId::MAX));
        all.map(|((_, producer), staged)| (*producer, staged.offset))
    }

    fn staged_by(&self, producer: ProducerId) -> impl Iterator<Item = &Arc<CommittedOffset>> {
        self.staged.iter().filter(move |((_, of), _)| *of == producer).map(|(_, staged)| staged)
    }
}

impl GroupHandler<'_> {
    fn stage(&mut self, producer: ProducerId, staged: &StagedOffsets) -> Result<(), GroupError> {
        if self.group.is_share_group() {
            return Err(share::IS_SHARE_GROUP);
        }
        if !self.may_stage(&staged.offsets) {
            return Err(NO_MEMORY);
        }

        if staged.is_kafka {
            self.admit_kafka_staging(staged)?;
        } else {
            let member = staged.member.id.clone();
            let epoch = staged.member.epoch;
            let offsets = staged.offsets.clone();
            self.admit_commit(&GroupCommit { group: String::new(), member, epoch, offsets })?;
        }

        for offset in
            staged.offsets.iter().filter(|offset| !self.cx.metadata.is_purged(offset.partition))
        {
            let old = self.group.offsets.get(&offset.partition).map(AsRef::as_ref);
            let new = match old {
                _ if staged.is_kafka => self.with_misses(offset.clone(), &staged.bounds),
                // I11: a native offset never moves backward.
                Some(old) if offset.offset < old.offset => continue,
                _ => with_skip_of(offset.clone(), old),
            };
            self.write(Record::Staged(producer, Arc::new(new)));
        }
        Ok(())
    }

    /// As in Kafka, a request without a member id is accepted even if the group has members, and a member may stage
    /// offsets during a rebalance.
    fn admit_kafka_staging(&mut self, staged: &StagedOffsets) -> Result<(), GroupError> {
        let claim = &staged.member;
        if claim.epoch < 0
            && (!self.group.has_members() || claim.id.is_empty() && claim.instance.is_none())
        {
            self.mark_used();
            return Ok(());
        }
        if self.group.is_void() {
            return Err(STALE_EPOCH);
        }
        if self.group.is_consumer_group() {
            self.check_sender(&claim.id)?;
            let changes: Vec<_> = staged.offsets.iter().cloned().map(OffsetChange::Set).collect();
            return self.group.check_consumer_commit(claim, &changes);
        }
        let member = MemberName { id: claim.id.clone(), instance: claim.instance.clone() };
        match self.classic().admit_commit(&Membership { member, generation: claim.epoch }) {
            Ok(()) | Err(ClassicError::RebalanceInProgress) => Ok(()),
            Err(ClassicError::IllegalGeneration) => Err(STALE_EPOCH),
            Err(ClassicError::FencedInstance) => Err(GroupError::new(
                ErrorCode::FencedInstance,
                "a newer member has taken over this instance id",
            )),
            Err(_) => Err(UNKNOWN_MEMBER),
        }
    }

    /// A crash may preserve only a prefix of these records. The next leader then ends the transaction again, and
    /// thereby writes the remaining records.
    fn end_transaction(&mut self, producer: ProducerId, outcome: TransactionOutcome) {
        for staged in self.group.staged_by(producer).cloned().collect::<Vec<_>>() {
            let partition = staged.partition;
            if outcome == TransactionOutcome::Commit && !self.cx.metadata.is_purged(partition) {
                let old = self.group.offsets.get(&partition);
                let lost = old.map_or(0, |old| old.lost).max(staged.lost);
                if old.is_some_and(|old| staged.offset < old.offset) {
                    self.group.setbacks.on_reset(partition);
                }
                self.group.setbacks.on_committed(partition, staged.offset);
                self.write(Record::Offset(Arc::new(CommittedOffset {
                    lost,
                    ..CommittedOffset::clone(&staged)
                })));
                // I11: drop lower offsets that other transactions have staged, because committing them later would move
                // this offset backward. This producer's `Unstaged` record is written last, so that after a crash the
                // next leader repeats these steps.
                let lower = self.group.staged_in(partition);
                let lower = lower.filter(|(of, offset)| *of != producer && *offset < staged.offset);
                for (other, _) in lower.collect::<Vec<_>>() {
                    self.write(Record::Unstaged(other, partition));
                }
            }
            self.write(Record::Unstaged(producer, partition));
        }
    }

    /// A commit outside a transaction supersedes the partition's staged offsets up to and including `through`.
    pub fn supersede_staged(&mut self, partition: PartitionId, through: Offset) {
        let superseded: Vec<_> =
            self.group.staged_in(partition).filter(|(_, offset)| *offset <= through).collect();
        superseded
            .into_iter()
            .for_each(|(producer, _)| self.write(Record::Unstaged(producer, partition)));
    }
}
