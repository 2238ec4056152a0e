//! [`Subject`]: the client that the ACL rules are applied to.

use std::cmp::Ordering;
use std::net::IpAddr;

use corelog_base::account::Account;
use corelog_base::codec::{DecodeError, Field, Reader, Writer};
use corelog_protocol::access::Principal;

/// The identity of a connection's client, as established by its login.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Subject {
    /// A client that has not logged in. It has no permissions.
    #[default]
    Unauthenticated,
    /// Any client of a cluster without a key. It has all permissions.
    Unsecured(ClaimedAccount),
    /// A holder of the cluster key. It has all permissions, regardless of the metadata.
    Superuser,
    /// A logged-in user. Its permissions are those that the ACL rules grant to this principal from this address.
    User { principal: Principal, address: IpAddr },
}

/// The account that a client claims by sending its client id, when there is no login.
///
/// The claimed account has no effect on permissions. All claims therefore compare equal, and the account is omitted
/// when a subject is stored.
#[derive(Clone, Debug)]
pub struct ClaimedAccount(Account);

impl PartialEq for ClaimedAccount {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ClaimedAccount {}

impl PartialOrd for ClaimedAccount {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ClaimedAccount {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl Subject {
    /// A client of a cluster that has no key. The client's account is unknown.
    pub const UNSECURED: Self = Self::Unsecured(ClaimedAccount(Account::Unknown));

    /// A client of a cluster without a key.
    pub fn unsecured(address: IpAddr, client_id: &str) -> Self {
        Self::Unsecured(ClaimedAccount(Account::of_client(address, client_id)))
    }

    /// The account that pays for the requests of this subject.
    pub fn account(&self) -> Account {
        match self {
            Self::Unauthenticated => Account::Unknown,
            Self::Unsecured(ClaimedAccount(account)) => account.clone(),
            Self::Superuser => Account::Reserve,
            Self::User { principal, .. } => Account::User(principal.clone()),
        }
    }

    /// Whether this subject is exempt from all ACL rules.
    #[inline]
    pub fn is_unlimited(&self) -> bool {
        matches!(self, Self::Unsecured(_) | Self::Superuser)
    }

    /// Whether this subject's requests skip the permission check. The superuser's requests always pass, but are still
    /// checked so that they appear in the audit log.
    #[inline]
    pub(super) fn is_unchecked(&self) -> bool {
        matches!(self, Self::Unsecured(_))
    }

    pub fn principal(&self) -> Option<&Principal> {
        match self {
            Self::User { principal, .. } => Some(principal),
            Self::Unauthenticated | Self::Unsecured(_) | Self::Superuser => None,
        }
    }
}

/// Groups store the subjects of their members, and a queue stores the subject that configured it.
impl Field for Subject {
    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Unauthenticated => writer.u8(0),
            Self::Unsecured(_) => writer.u8(1),
            Self::Superuser => writer.u8(2),
            Self::User { principal, address } => {
                writer.u8(3);
                writer.put(principal);
                writer.put(address);
            }
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match reader.u8()? {
            0 => Ok(Self::Unauthenticated),
            1 => Ok(Self::UNSECURED),
            2 => Ok(Self::Superuser),
            3 => Ok(Self::User { principal: reader.get()?, address: reader.get()? }),
            _ => Err(DecodeError),
        }
    }
}
