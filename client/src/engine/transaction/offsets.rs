//! Group offsets in a transaction. `engine/group/claims.rs` has the rules on the member's side.

use corelog_protocol::message::{GROUPS_TOPIC, TransactionWrite, group_home};

use super::Driver;
use super::parts::Lanes;
use super::requests::Requests;
use crate::Error;
use crate::engine::{Claim, ClaimEnd, ConsumerId, Member};

const LEFT: Error = Error::InvalidArgument("the consumer has left its group");

/// A claim and its member. Dropping this value counts as an abort, unless the commit may have been sent.
#[derive(Debug)]
pub(super) struct GroupOffsets<D: Driver> {
    membership: Membership<D>,
    claim: Claim,
    is_committing: bool,
}

/// A group member. It may belong to a different client than the transaction.
#[derive(Debug)]
pub(super) struct Membership<D> {
    pub driver: D,
    pub id: ConsumerId,
}

impl<D: Driver> GroupOffsets<D> {
    pub fn claim(membership: Membership<D>) -> Result<Self, Error> {
        let claim = membership.act(|member| member.claim(None)).ok_or(LEFT)??;
        Ok(Self { membership, claim, is_committing: false })
    }

    /// Moves the claim to the member's current positions.
    pub fn renew(&mut self, membership: &Membership<D>) -> Result<(), Error> {
        if !self.membership.is_same(membership) {
            return Err(Error::InvalidArgument(
                "a transaction commits the offsets of one consumer",
            ));
        }
        self.claim = membership.act(|member| member.claim(Some(&self.claim))).ok_or(LEFT)??;
        Ok(())
    }

    /// Adds the offsets to the lane of the group's coordinator partition.
    pub async fn add_to(&mut self, lanes: &mut Lanes, requests: &Requests<D>) -> Result<(), Error> {
        let home = group_home(self.claim.group());
        let place = requests.layout(GROUPS_TOPIC, home).await?.0[home as usize];
        let check = self.membership.act(|member| {
            member.prune_claim(&mut self.claim);
            member.check_claim(&self.claim)
        });
        check.ok_or(LEFT)??;
        for offset in self.claim.offsets() {
            lanes.parts_in(place, GROUPS_TOPIC, home).offsets.push(offset);
        }
        Ok(())
    }

    /// Puts the group, and the member's current id and epoch, into a write.
    pub fn sign(&self, write: &mut TransactionWrite) -> Result<(), Error> {
        let checked = self.membership.act(|member| member.check_claim(&self.claim));
        (write.member, write.member_epoch) = checked.ok_or(LEFT)??;
        self.claim.group().clone_into(&mut write.group);
        Ok(())
    }

    /// Checks the claim one last time. After this call, the commit may have been sent. Dropping this value then no
    /// longer counts as an abort, and only [`Self::end`] reports an outcome to the member.
    pub fn begin_commit(&mut self) -> Result<(), Error> {
        self.membership.act(|member| member.begin_commit(&self.claim)).ok_or(LEFT)??;
        self.is_committing = true;
        Ok(())
    }

    pub fn end(&self, end: ClaimEnd) {
        self.membership.act(|member| member.end_claim(&self.claim, end));
    }
}

impl<D: Driver> Drop for GroupOffsets<D> {
    fn drop(&mut self) {
        if !self.is_committing {
            self.end(ClaimEnd::Aborted);
        }
    }
}

impl<D: Driver> Membership<D> {
    fn is_same(&self, other: &Self) -> bool {
        self.driver.is_same(&other.driver) && self.id == other.id
    }

    /// Returns None if the member has left its group.
    fn act<R>(&self, act: impl FnOnce(&mut Member<'_, D::Token>) -> R) -> Option<R> {
        self.driver.with_engine(|engine, now, effects| engine.member(now, self.id, effects, act))
    }
}
