//! The identity under which a producer writes, and the account that owns it.

use corelog_protocol::batch::PRODUCER_EPOCH_MAX;
use corelog_protocol::ids::ProducerId;

use crate::account::Account;
use crate::codec::{DecodeError, Reader, Writer, fields};

/// A producer id in one of its epochs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ProducerEpoch {
    pub id: ProducerId,
    pub epoch: u16,
}

fields!(ProducerEpoch { id, epoch } if |producer| producer.epoch <= PRODUCER_EPOCH_MAX);

/// Whether this account was established by a login. Without a login, a client's account may change between a batch and
/// its retry, for example if the client's address changes.
#[inline]
pub fn is_proved(account: &Account) -> bool {
    matches!(account, Account::User(_) | Account::Reserve)
}

/// Whether a producer id's state belongs to a different principal than the sender of a request.
///
/// Always false if the state was created before cluster version 3, or before the cluster had a key.
#[inline]
pub fn is_foreign(owner: &Account, sender: &Account) -> bool {
    is_proved(owner) && is_proved(sender) && owner != sender
}

/// Writes an owner as the last field of a body. An unknown owner takes no bytes.
pub fn write_owner(writer: &mut Writer, owner: &Account) {
    if *owner != Account::Unknown {
        writer.put(owner);
    }
}

/// Reads the field written by [`write_owner`].
pub fn read_owner(reader: &mut Reader<'_>) -> Result<Account, DecodeError> {
    if reader.is_at_end() {
        return Ok(Account::Unknown);
    }
    reader.get_if(|owner| *owner != Account::Unknown)
}
