//! The owners of producers and transactions in a checkpoint.

use std::collections::BTreeMap;

use corelog_base::account::{APPLICATION_BYTES_MAX, Account};
use corelog_base::codec::{DecodeError, Reader, Writer, fields, read_optional, write_optional};
use corelog_protocol::ids::{PartitionId, ProducerId};

const FORMAT: u8 = 1;

/// Upper bound for an encoded image without its names and indexes, and for an empty section of transactions, in bytes.
pub const OWNERS_FIXED_BYTES: usize = 96;
/// Bytes for the owner of one item.
pub const OWNER_INDEX_BYTES: usize = size_of::<u16>();

/// The owners of a table's items, in the order of those items. Empty if all are unknown.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OwnerList {
    accounts: Vec<Account>,
    /// Positions in `accounts`.
    indexes: Vec<u16>,
}

/// Names the owner of the pair that the next batch will create.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PairOwner {
    pub partition: PartitionId,
    pub producer: ProducerId,
    pub owner: Account,
}

/// The owners in a table of producers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProducerOwners {
    pub pairs: OwnerList,
    /// A checkpoint may lie between this announcement and its batch.
    pub announced: Option<PairOwner>,
    /// The only principals that have lost pairs to evictions. Empty: any sender may have.
    pub evicted: Vec<Account>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OwnersImage {
    pub producers: ProducerOwners,
    pub transactions: OwnerList,
}

/// Upper bound for an encoded account, in bytes. The fixed bytes include the unknown one.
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
            // Neighbors mostly have one owner, and then need no search.
            let index = match previous {
                Some((account, index)) if account == owner => index,
                _ => *positions.entry(owner).or_insert_with(|| {
                    list.accounts.push(owner.clone());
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
        let mut writer = Writer::new(FORMAT, 0);
        writer.put(self);
        writer.finish()
    }

    /// # Errors
    /// The bytes are damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (_, mut reader) = Reader::new(bytes, FORMAT)?;
        let image = reader.get()?;
        reader.finish().map(|()| image)
    }
}

fields!(OwnerList { accounts, indexes });
fields!(PairOwner { partition, producer, owner });
fields!(ProducerOwners { pairs, announced(read_optional, write_optional), evicted });
fields!(OwnersImage { producers, transactions });
