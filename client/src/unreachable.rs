//! The addresses that a client has failed to reach.

use std::fmt;

use corelog_protocol::ids::BrokerId;

/// Details of [`Error::Unreachable`](crate::Error::Unreachable).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Unreachable {
    /// The last failure for each address. Empty if brokers do respond, but none of them is the leader.
    pub attempts: Vec<FailedAttempt>,
}

/// An address at which no broker responded.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// `host:port`.
    pub address: String,
    /// The broker that advertises the address, or `None` if the address comes from the client's settings.
    pub advertised_by: Option<BrokerId>,
    /// Whether the cluster relies on this broker although the broker has never responded at this address. This suggests
    /// that the broker advertises a wrong address.
    pub is_address_doubtful: bool,
    /// Human-readable cause of the failure.
    pub cause: String,
}

impl FailedAttempt {
    /// A failure at an address advertised by a running broker.
    #[must_use]
    pub fn of_running_broker(broker: BrokerId, address: String, cause: String) -> Self {
        Self { address, advertised_by: Some(broker), is_address_doubtful: true, cause }
    }
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, advertised_by, is_address_doubtful, cause } = self;
        match advertised_by {
            None => write!(f, "cannot reach a broker at {address}: {cause}"),
            Some(broker) if !is_address_doubtful => {
                write!(f, "cannot reach broker {broker} at {address}: {cause}")
            }
            Some(broker) => write!(
                f,
                "cannot reach broker {broker} at {address}, which it advertises: {cause} (if the broker runs, see its \
                 setting `cluster.advertise`)"
            ),
        }
    }
}

impl fmt::Display for Unreachable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, rest)) = self.attempts.split_first() else {
            return f.write_str("no leader could be reached");
        };
        write!(f, "{first}")?;
        rest.iter().try_for_each(|attempt| write!(f, "; {attempt}"))
    }
}

impl std::error::Error for Unreachable {}
