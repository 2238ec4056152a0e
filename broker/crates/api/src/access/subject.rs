//! [`Subject`]: the client to which the rules are applied.

use std::net::{IpAddr, SocketAddr};

use corelog_base::codec::{DecodeError, Field, Reader, Writer};
use corelog_protocol::access::Principal;

/// The client behind a connection, as its login has established it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Subject {
    /// A client that has not logged in. It has no rights.
    #[default]
    Unauthenticated,
    /// Any client of a cluster without a key. It has all rights.
    Unsecured,
    /// A holder of the cluster key. It has all rights, whatever the metadata says.
    Superuser,
    /// A client with the rights that the rules give to its principal at its address.
    User { principal: Principal, address: IpAddr },
}

impl Subject {
    /// Whether no rule can limit this subject.
    #[inline]
    pub fn is_unlimited(&self) -> bool {
        matches!(self, Self::Unsecured | Self::Superuser)
    }

    pub fn principal(&self) -> Option<&Principal> {
        match self {
            Self::User { principal, .. } => Some(principal),
            Self::Unauthenticated | Self::Unsecured | Self::Superuser => None,
        }
    }
}

/// Groups store the subjects of their members, and a queue the subject that has configured it.
impl Field for Subject {
    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Unauthenticated => writer.u8(0),
            Self::Unsecured => writer.u8(1),
            Self::Superuser => writer.u8(2),
            Self::User { principal, address } => {
                writer.u8(3);
                writer.text(principal.as_str());
                writer.address(SocketAddr::new(*address, 0));
            }
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match reader.u8()? {
            0 => Ok(Self::Unauthenticated),
            1 => Ok(Self::Unsecured),
            2 => Ok(Self::Superuser),
            3 => {
                let principal = Principal::parse(reader.text()?).or(Err(DecodeError))?;
                let stored = reader.address()?;
                // Each subject has only one encoding.
                let is_plain = stored == SocketAddr::new(stored.ip(), 0);
                is_plain.then(|| Self::User { principal, address: stored.ip() }).ok_or(DecodeError)
            }
            _ => Err(DecodeError),
        }
    }
}
