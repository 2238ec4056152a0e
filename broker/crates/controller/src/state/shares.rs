//! Keeps one account from using up the cluster's topics, partitions or configs.
//!
//! Each topic, and each group's set of configs, is charged to its holder, which is the first account that creates or
//! enlarges it. Changes made by admins and brokers carry no account. No share limits these changes, and the last 1/64
//! of each limit is reserved for them.

use std::collections::BTreeMap;

use corelog_base::account::{Account, share};
use corelog_base::codec::{DecodeError, Reader, Writer};
use corelog_base::limits::{CONFIG_BYTES_MAX, PARTITIONS_MAX, TOPICS_MAX};
use corelog_protocol::ids::TopicId;
use rpds::RedBlackTreeMapSync;

use super::{Outcome, State};
use crate::access::encoded_bytes;
use crate::command::{Command, read_group};
use crate::deleted::Purge;

/// A limited resource in the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource {
    Topics,
    Partitions,
    /// The size of all configs. The list of holders counts toward this limit too, so that storing the list does not
    /// increase the maximum snapshot size.
    ConfigBytes,
}

impl Resource {
    pub(crate) const ALL: [Self; 3] = [Self::Topics, Self::Partitions, Self::ConfigBytes];

    pub fn name(self) -> &'static str {
        match self {
            Self::Topics => "topics",
            Self::Partitions => "partitions",
            Self::ConfigBytes => "bytes of configs",
        }
    }

    /// The most that the whole cluster may hold.
    pub(crate) fn limit(self) -> usize {
        match self {
            Self::Topics => TOPICS_MAX,
            Self::Partitions => PARTITIONS_MAX as usize,
            Self::ConfigBytes => CONFIG_BYTES_MAX,
        }
    }

    /// The most that one account may hold. The outcome of commands depends on this limit, so changing the limit
    /// requires a new cluster version.
    pub fn ceiling(self, held_by_others: usize) -> usize {
        let limit = self.limit();
        share::ceiling(limit - limit / 64, held_by_others)
    }
}

/// How much of one resource an account holds, and how much it may hold.
#[derive(Clone, Copy, Debug)]
pub struct Share<'a> {
    pub account: &'a Account,
    pub resource: Resource,
    pub held: usize,
    pub ceiling: usize,
}

/// A part of the metadata that can have a holder.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Item {
    Topic(TopicId),
    GroupConfigs(Box<str>),
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Holders {
    items: RedBlackTreeMapSync<Item, Held>,
    /// Each holder's totals across its items.
    accounts: RedBlackTreeMapSync<Account, Amounts>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Held {
    account: Account,
    amounts: Amounts,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Amounts {
    topics: usize,
    partitions: usize,
    config_bytes: usize,
}

impl State {
    /// Applies a command, unless the holder of the command's topic or group would then exceed a share.
    pub(super) fn apply_charged(
        &mut self,
        sender: &Account,
        command: &Command,
        purges: &mut Vec<Purge>,
    ) -> Outcome {
        let mut next = self.clone();
        let outcome = next.execute(command, purges);
        let item = match (command, outcome) {
            (_, Outcome::Done(topic)) => Item::Topic(topic),
            (Command::GroupAlter { group, .. }, Outcome::Applied) => {
                Item::GroupConfigs(group.clone())
            }
            _ => return outcome,
        };

        let before = self.totals();
        let has_grown = |state: &Self, resource| state.totals().of(resource) > before.of(resource);
        if !next.holders.items.contains_key(&item)
            && Resource::ALL.into_iter().any(|resource| has_grown(&next, resource))
        {
            next.add_holder(item.clone(), sender);
        }

        // Reject the command only if it increases what the holder uses. A holder's ceiling drops as other accounts
        // grow, so the holder can be over it through no fault of its own. Such a holder must still be able to reduce
        // its usage.
        if let Some(held) = next.holders.items.get(&item)
            && next
                .shares_of(&held.account)
                .iter()
                .any(|share| share.held > share.ceiling && has_grown(&next, share.resource))
        {
            return Outcome::ShareUsedUp;
        }
        *self = next;
        outcome
    }

    /// Builds the command that stores the digest of a topic's queues, or adds the marks if the digest was stored
    /// without them.
    pub(crate) fn topic_set_queues(
        &self,
        topic: TopicId,
        digest: u32,
        marks: &[u64],
    ) -> Result<Command, Outcome> {
        let found = self.topic_with_id(topic).ok_or(Outcome::UnknownTopic)?;

        // The sender keeps retrying while the marks are missing. If the marks do not fit, each retry would add a no-op
        // command to the log, so check first that they would be stored.
        let gains_marks = || {
            let mut next = self.clone();
            next.set_queues(topic, digest, marks);
            next.topic_with_id(topic).is_some_and(|marked| !marked.queue_marks.is_empty())
        };
        let is_due = found.queues_digest != digest || found.queue_marks.is_empty() && gains_marks();
        if !is_due {
            return Err(Outcome::Done(topic));
        }

        Ok(match marks {
            [] => Command::TopicSetQueues { topic, digest },
            _ => Command::TopicMarkQueues { topic, digest, marks: marks.into() },
        })
    }

    /// Stores the digest of a topic's queues. The queue marks count toward the topic's config bytes, and are omitted if
    /// they do not fit.
    pub(super) fn set_queues(&mut self, id: TopicId, digest: u32, marks: &[u64]) -> Outcome {
        let outcome = self.replace_queues(id, digest, marks);

        let holder = self.holders.items.get(&Item::Topic(id));
        let is_over = |share: &Share<'_>| {
            share.resource == Resource::ConfigBytes && share.held > share.ceiling
        };
        let is_over_share =
            holder.is_some_and(|held| self.shares_of(&held.account).iter().any(is_over));
        if is_over_share || self.config_bytes > CONFIG_BYTES_MAX {
            return self.replace_queues(id, digest, &[]);
        }
        outcome
    }

    fn replace_queues(&mut self, id: TopicId, digest: u32, marks: &[u64]) -> Outcome {
        let mark_bytes = |state: &Self| state.topics.get(&id).map_or(0, |topic| topic.mark_bytes());
        self.config_bytes -= mark_bytes(self);
        let outcome = self.mark_topic(id, |topic| {
            topic.queues_digest = digest;
            topic.queue_marks = marks.into();
        });
        self.config_bytes += mark_bytes(self);
        self.recount(Item::Topic(id));
        outcome
    }

    /// The shares of all holders.
    pub fn shares(&self) -> impl Iterator<Item = Share<'_>> {
        self.holders.accounts.keys().flat_map(|account| self.shares_of(account))
    }

    pub(super) fn shares_of<'a>(&self, account: &'a Account) -> [Share<'a>; 3] {
        let totals = self.totals();
        let own = self.holders.accounts.get(account).copied().unwrap_or_default();
        Resource::ALL.map(|resource| {
            let held = own.of(resource);
            Share { account, resource, held, ceiling: resource.ceiling(totals.of(resource) - held) }
        })
    }

    pub(super) fn holder_of(&self, topic: TopicId) -> Option<&Account> {
        self.holders.items.get(&Item::Topic(topic)).map(|held| &held.account)
    }

    /// How much of a resource is in use, not counting deleted topics.
    pub(super) fn live_amount(&self, resource: Resource) -> usize {
        self.totals().of(resource)
    }

    fn totals(&self) -> Amounts {
        Amounts {
            topics: self.topics.size(),
            partitions: self.partition_count() as usize,
            config_bytes: self.config_bytes,
        }
    }

    /// Returns the resources that an item uses, or `None` if the item does not exist.
    fn amounts_of(&self, item: &Item) -> Option<Amounts> {
        let mut amounts = Amounts { config_bytes: item.stored_bytes(), ..Amounts::default() };
        match item {
            Item::Topic(id) => {
                let topic = self.topics.get(id)?;
                amounts.topics = 1;
                amounts.partitions = topic.assignments.len();
                amounts.config_bytes += topic.config_bytes();
            }
            Item::GroupConfigs(group) => {
                amounts.config_bytes += self.group_configs(group)?.stored_bytes(group)
            }
        }
        Some(amounts)
    }

    /// If the item exists and has no holder, makes this account its holder.
    pub(super) fn add_holder(&mut self, item: Item, account: &Account) {
        let Some(amounts) = self.amounts_of(&item) else { return };
        let sum = self.holders.accounts.get(account).copied();
        self.config_bytes += item.stored_bytes();
        if sum.is_none() {
            self.config_bytes += holder_bytes(account);
        }

        self.holders.accounts.insert_mut(account.clone(), sum.unwrap_or_default().plus(amounts));
        self.holders.items.insert_mut(item, Held { account: account.clone(), amounts });
    }

    /// Recomputes what an item costs its holder. Must be called after every change to the item, including deletion.
    pub(super) fn recount(&mut self, item: Item) {
        let Some(Held { account, amounts }) = self.holders.items.get(&item).cloned() else {
            return;
        };
        self.holders.items.remove_mut(&item);
        self.config_bytes -= item.stored_bytes();

        match self.holders.accounts.get(&account).copied().filter(|sum| *sum != amounts) {
            Some(sum) => self.holders.accounts.insert_mut(account.clone(), sum.minus(amounts)),
            None => {
                self.holders.accounts.remove_mut(&account);
                self.config_bytes -= holder_bytes(&account);
            }
        }
        self.add_holder(item, &account);
    }

    /// Reads the holders from a snapshot. The snapshot's topics and group configs must have been read first.
    pub(super) fn read_holders(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        let holders =
            reader.list(|reader| Ok((reader.get::<Account>()?, reader.list(Item::read)?)))?;
        if holders.is_empty() || !holders.is_sorted_by(|(one, _), (next, _)| one < next) {
            return Err(DecodeError);
        }

        for (account, items) in holders {
            if items.is_empty() || !items.is_sorted() {
                return Err(DecodeError);
            }
            for item in items {
                if self.holders.items.contains_key(&item) || self.amounts_of(&item).is_none() {
                    return Err(DecodeError);
                }
                self.add_holder(item, &account);
            }
        }
        Ok(())
    }
}

/// The serialized size of an account, including its item count.
fn holder_bytes(account: &Account) -> usize {
    encoded_bytes(account) + size_of::<u32>()
}

impl Holders {
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub fn write(&self, writer: &mut Writer) {
        let mut by_account: BTreeMap<&Account, Vec<&Item>> = BTreeMap::new();
        for (item, held) in &self.items {
            by_account.entry(&held.account).or_default().push(item);
        }

        writer.u32(by_account.len() as u32);
        for (account, items) in by_account {
            writer.put(account);
            writer.u32(items.len() as u32);
            items.into_iter().for_each(|item| item.write(writer));
        }
    }
}

/// No topic has id 0, so the encoding uses 0 to indicate that a group name follows.
impl Item {
    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Topic(id) => writer.u32(id.0),
            Self::GroupConfigs(group) => {
                writer.u32(0);
                writer.text(group);
            }
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match reader.u32()? {
            0 => read_group(reader).map(Self::GroupConfigs),
            id => Ok(Self::Topic(TopicId(id))),
        }
    }

    fn stored_bytes(&self) -> usize {
        match self {
            Self::Topic(_) => size_of::<u32>(),
            Self::GroupConfigs(group) => size_of::<u32>() + size_of::<u16>() + group.len(),
        }
    }
}

impl Amounts {
    fn of(self, resource: Resource) -> usize {
        match resource {
            Resource::Topics => self.topics,
            Resource::Partitions => self.partitions,
            Resource::ConfigBytes => self.config_bytes,
        }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            topics: self.topics + other.topics,
            partitions: self.partitions + other.partitions,
            config_bytes: self.config_bytes + other.config_bytes,
        }
    }

    fn minus(self, other: Self) -> Self {
        Self {
            topics: self.topics - other.topics,
            partitions: self.partitions - other.partitions,
            config_bytes: self.config_bytes - other.config_bytes,
        }
    }
}
