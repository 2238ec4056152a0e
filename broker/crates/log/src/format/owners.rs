//! The section of a checkpoint that records the owner of each item in the producer and transaction tables.
//!
//! An item's owner is an [`Account`]: a user, an application without a login, or the broker itself
//! (`Account::Reserve`). The log needs the owners to divide a full table fairly among accounts, and to distinguish
//! users with the same producer id.
//!
//! Thousands of items share a few owners, so each name is stored once:
//!
//! ```text
//! owners of the items   ann ann bob ann   ─►   accounts [ann, bob]   indexes [0, 0, 1, 0]
//! ```

use std::collections::BTreeMap;

use corelog_base::account::{APPLICATION_BYTES_MAX, Account};
use corelog_base::codec::{self, DecodeError, fields, read_optional, write_optional};
use corelog_protocol::ids::{PartitionId, ProducerId};

const FORMAT: u8 = 1;

/// Upper bound in bytes on the combined size of the encoded section and an empty transactions section. The names and
/// indexes are not included.
pub const OWNERS_FIXED_BYTES: usize = 96;
/// Bytes for the owner of one item.
pub const OWNER_INDEX_BYTES: usize = size_of::<u16>();

/// The owners of a table's items, in item order. Empty if all are unknown.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OwnerList {
    accounts: Vec<Account>,
    /// For each item, the position of its owner in `accounts`.
    indexes: Vec<u16>,
}

/// Names the account that sent the next batch of one producer in one partition. A stored batch has no field for its
/// sender, so the leader announces the sender in a separate entry before the batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PairOwner {
    pub partition: PartitionId,
    pub producer: ProducerId,
    pub owner: Account,
}

/// The owners in a producer table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProducerOwners {
    pub pairs: OwnerList,
    /// The latest owner announcement, if this checkpoint was written after the announcement but before its batch.
    pub announced: Option<PairOwner>,
    /// The users whose producer entries were evicted from a full table. A retry from any other user cannot belong to an
    /// evicted entry, so that retry can safely be appended. If the list is empty, the evicted entries may have belonged
    /// to anyone.
    pub evicted: Vec<Account>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OwnersImage {
    pub producers: ProducerOwners,
    pub transactions: OwnerList,
}

/// Upper bound on the size of an encoded account, in bytes. It is 0 for `Account::Unknown`, which is already counted in
/// [`OWNERS_FIXED_BYTES`].
pub fn name_bytes_bound(account: &Account) -> usize {
    const TAG_AND_ADDRESS_BYTES: usize = 32;
    match account {
        Account::Unknown => 0,
        Account::Reserve => TAG_AND_ADDRESS_BYTES,
        Account::User(principal) => TAG_AND_ADDRESS_BYTES + principal.as_str().len(),
        Account::Application(_) => TAG_AND_ADDRESS_BYTES + APPLICATION_BYTES_MAX,
    }
}

impl OwnerList {
    pub fn of<'a>(owners: impl Iterator<Item = &'a Account>) -> Self {
        let mut list = Self::default();
        let mut positions = BTreeMap::new();
        let mut previous = None;
        for owner in owners {
            // Adjacent items usually have the same owner, so check the previous item first to avoid a lookup.
            let index = match previous {
                Some((account, index)) if account == owner => index,
                _ => *positions.entry(owner).or_insert_with(|| {
                    list.accounts.push(owner.clone());
                    // The index always fits: `Owners::can_name` limits a table to about 8,000
                    // names.
                    u16::try_from(list.accounts.len() - 1).unwrap_or(u16::MAX)
                }),
            };
            previous = Some((owner, index));
            list.indexes.push(index);
        }
        if list.accounts == [Account::Unknown] { Self::default() } else { list }
    }

    /// The owner of the item at this position.
    pub fn get(&self, item: usize) -> &Account {
        let index = self.indexes.get(item);
        index.and_then(|index| self.accounts.get(usize::from(*index))).unwrap_or(&Account::Unknown)
    }
}

impl OwnersImage {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_value(FORMAT, self)
    }

    /// # Errors
    /// The bytes are damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_value(FORMAT, bytes)
    }
}

fields!(OwnerList { accounts, indexes });
fields!(PairOwner { partition, producer, owner });
fields!(ProducerOwners { pairs, announced(read_optional, write_optional), evicted });
fields!(OwnersImage { producers, transactions });
