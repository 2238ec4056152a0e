//! Validates subscriptions and deduplicates them within a group. All subscriptions are deduplicated in memory, and
//! large ones are also deduplicated in the log.
//!
//! A small subscription is stored inline in its member's record, which is rewritten at each new epoch. A large one does
//! not fit in a record, so it is split into parts, which precede the record of the first member that uses it. Later
//! records refer to a member that already has the subscription:
//!
//! ```text
//! SubscriptionPart … SubscriptionPart   LargeMember a, from the parts   LargeMember b, like a   LargeMember a, like a
//! ```
//!
//! If only some parts survive a crash, they have no effect. If a replay starts after the parts, the member's
//! subscription is empty until the replay reaches the group's snapshot.

use std::sync::Arc;

use corelog_base::codec::{self, DecodeError};
use corelog_protocol::ErrorCode;
use corelog_protocol::message::Subscription;

use super::GroupError;
use super::handler::GroupHandler;
use super::pattern::Pattern;
use super::record::{Record, Registration};
use super::state::Group;

const FORMAT: u8 = 1;
/// The maximum size of one subscription part. This size leaves space for the record's other fields within the journal's
/// record size limit.
const PART_BYTES_MAX: usize = 12 << 10;
/// Estimated heap overhead of a name in bytes, excluding its characters.
const NAME_BYTES: usize = 48;

pub const INVALID_PATTERN: GroupError =
    GroupError::new(ErrorCode::InvalidConfig, "the topic pattern is invalid or too complex");
const BUSY: GroupError = GroupError::new(
    ErrorCode::Recovering,
    "the coordinator is busy with other subscriptions: try again",
);

/// The distinct subscriptions of a group's members.
#[derive(Debug, Default)]
pub struct Subscriptions {
    shared: Vec<Shared>,
    /// The parts that the replay has read since the last `LargeMember` record.
    parts: Vec<u8>,
    bytes: usize,
}

#[derive(Debug)]
struct Shared {
    subscription: Arc<Subscription>,
    members: usize,
}

impl Subscriptions {
    /// Counts one more member with this subscription. Returns the group's copy, whose names are sorted.
    pub fn add(&mut self, subscription: &Arc<Subscription>) -> Arc<Subscription> {
        // Earlier releases stored native members' topic names unsorted.
        let subscription = match subscription.topics.is_sorted() {
            true => Arc::clone(subscription),
            false => Arc::new(sorted(Subscription::clone(subscription))),
        };
        self.bytes += bytes_per_member(&subscription);

        if let Some(shared) =
            self.shared.iter_mut().find(|shared| shared.subscription == subscription)
        {
            shared.members += 1;
            return Arc::clone(&shared.subscription);
        }
        self.bytes += heap_bytes(&subscription);
        self.shared.push(Shared { subscription: Arc::clone(&subscription), members: 1 });
        subscription
    }

    /// The number of bytes that would be added if one more member used this subscription, whose names must be sorted.
    pub fn added_bytes(&self, subscription: &Subscription) -> usize {
        let is_stored = self.iter().any(|stored| **stored == *subscription);
        bytes_per_member(subscription) + if is_stored { 0 } else { heap_bytes(subscription) }
    }

    /// Undoes the [`Self::add`] call that returned this copy.
    pub fn remove(&mut self, subscription: &Arc<Subscription>) {
        self.bytes -= bytes_per_member(subscription);
        self.shared.retain_mut(|shared| {
            shared.members -= usize::from(Arc::ptr_eq(&shared.subscription, subscription));
            if shared.members == 0 {
                self.bytes -= heap_bytes(subscription);
            }
            shared.members > 0
        });
    }

    pub fn replay_part(&mut self, position: u32, bytes: &[u8]) {
        if position == 0 {
            self.parts.clear();
        }
        if position as usize == self.parts.len() {
            self.parts.extend_from_slice(bytes);
        }
    }

    /// Takes the subscription assembled from the replayed parts. Returns `None` if a part is missing.
    pub fn take_parts(&mut self) -> Option<Arc<Subscription>> {
        decode(&std::mem::take(&mut self.parts)).ok().map(Arc::new)
    }

    /// Estimated size in bytes, both on the heap and in a snapshot.
    pub fn bytes(&self) -> usize {
        self.bytes + self.parts.len()
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<Subscription>> {
        self.shared.iter().map(|shared| &shared.subscription)
    }
}

fn heap_bytes(subscription: &Subscription) -> usize {
    subscription.bytes() + subscription.topics.len() * NAME_BYTES
}

/// The number of bytes that each member with this subscription adds to a snapshot. A small subscription is repeated in
/// every member's record, whereas a large one is stored once.
fn bytes_per_member(subscription: &Subscription) -> usize {
    if subscription.is_small() { subscription.bytes() } else { 0 }
}

/// Sorts and deduplicates the names.
pub fn sorted(mut subscription: Subscription) -> Subscription {
    subscription.topics.sort_unstable();
    subscription.topics.dedup();
    subscription
}

impl GroupHandler<'_> {
    /// Validates a subscription that a member has requested.
    pub fn admit_subscription(&self, subscription: &Subscription) -> Result<(), GroupError> {
        let pattern = &subscription.pattern;
        let is_small = subscription.is_small();
        let is_known = pattern.is_empty()
            || self.group.subscriptions.iter().any(|other| other.pattern == *pattern);

        // One step may handle many joins, so once the budget is spent only small patterns are compiled.
        if !(is_known || is_small && Pattern::is_small(pattern, &self.cx.budget)) {
            if self.cx.budget.is_spent() {
                return Err(BUSY);
            }
            Pattern::compile(pattern, &self.cx.budget).ok_or(INVALID_PATTERN)?;
        }
        Ok(())
    }

    /// Adds or updates a member, and queues its records for the log.
    pub fn write_member(&mut self, id: &Arc<str>, registration: Registration) {
        let registration = Arc::new(registration);
        let stored =
            self.group.subscriptions.iter().find(|other| **other == registration.subscription);
        let like = stored.and_then(|stored| self.group.first_member_with(stored));
        for record in member_records(id, &registration, like) {
            self.journal.push(&self.group.name, record);
        }
        self.group.apply(&Record::Member(Arc::clone(id), registration));
    }
}

impl Group {
    /// Among the members that share this copy of a large subscription, returns the one with the lowest id.
    pub fn first_member_with(&self, subscription: &Arc<Subscription>) -> Option<&Arc<str>> {
        if subscription.is_small() {
            return None;
        }
        let mut members = self.members.iter();
        let (id, _) = members
            .find(|(_, member)| Arc::ptr_eq(&member.registration.subscription, subscription))?;
        Some(id)
    }
}

/// The records that store a member. `like` is a member whose earlier records already store the same subscription.
pub fn member_records(
    id: &Arc<str>,
    registration: &Arc<Registration>,
    like: Option<&Arc<str>>,
) -> Vec<Record> {
    if registration.subscription.is_small() {
        return vec![Record::Member(Arc::clone(id), Arc::clone(registration))];
    }

    let mut records = Vec::new();
    if like.is_none() {
        for (number, bytes) in encode(&registration.subscription).chunks(PART_BYTES_MAX).enumerate()
        {
            let position = (number * PART_BYTES_MAX) as u32;
            records.push(Record::SubscriptionPart { position, bytes: bytes.into() });
        }
    }

    let rest = Registration { subscription: Arc::default(), ..Registration::clone(registration) };
    records.push(Record::LargeMember {
        id: Arc::clone(id),
        rest: Arc::new(rest),
        like: like.cloned(),
    });
    records
}

fn encode(subscription: &Subscription) -> Vec<u8> {
    codec::encode_value(FORMAT, subscription)
}

fn decode(bytes: &[u8]) -> Result<Subscription, DecodeError> {
    codec::decode_value(FORMAT, bytes)
}
