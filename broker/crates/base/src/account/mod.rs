//! Divides a shard's resources among its clients, with no configuration.
//!
//! - An [`Account`] is the party that pays for a request: a user, or an application at an address.
//! - A resource is divided first among tenants (users or addresses), and then among the applications at one address. A
//!   client cannot choose its tenant, so using more client ids does not increase its share.
//! - A [`Ledger`] counts how much of a bounded resource each account holds, and [`share::ceiling`] says how much one
//!   account may hold.
//! - A [`FairQueue`] schedules accounts based on the work that they have caused.
//!
//! This module only does the accounting. The owner of a resource decides whether a client waits or is rejected.
//! `broker/docs/architecture.md` lists these resources.

mod fair_queue;
mod ledger;
pub mod share;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use corelog_protocol::access::Principal;

pub use self::fair_queue::FairQueue;
pub use self::ledger::{Charge, Holding, Ledger, Use};
use crate::codec::{fields, values, variants};

/// Maximum length of an application name, in bytes.
pub const APPLICATION_BYTES_MAX: usize = 64;

/// The party that pays for a request. Cloning does not allocate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Account {
    /// The owner of any state that was stored without an account. A connection also belongs to this account until its
    /// client logs in.
    #[default]
    Unknown,
    /// The broker itself, and holders of the cluster key. No share limits them.
    Reserve,
    User(Principal),
    /// A client without a login.
    Application(Arc<Application>),
}

/// All clients that share an address and whose client ids differ only in their numbers.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Application {
    address: IpAddr,
    name: Box<str>,
}

/// The part of an account that a client cannot choose.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tenant {
    Address(IpAddr),
    /// An account that is not subdivided.
    Whole(Account),
}

impl Account {
    /// A short name for the account that is the same on all brokers. Two accounts may share one.
    pub fn checksum(&self) -> u32 {
        corelog_protocol::checksum::crc32c(self.to_string().as_bytes())
    }

    /// The account of a client without a login.
    ///
    /// Clients number their instances, as in `consumer-billing-7`. All instances are one application, `consumer-billing-*`.
    pub fn of_client(address: IpAddr, client_id: &str) -> Self {
        let name = application_name(client_id).into();
        Self::Application(Arc::new(Application { address: address.to_canonical(), name }))
    }

    pub fn tenant(&self) -> Tenant {
        match self {
            Self::Application(application) => Tenant::Address(application.address),
            Self::Unknown | Self::Reserve | Self::User(_) => Tenant::Whole(self.clone()),
        }
    }
}

/// Truncates a client id at the first word that contains a digit. The rest usually identifies the instance: a counter,
/// a UUID or a pod hash. The first word is an exception: only its trailing digits are removed, so that `s3-sink` keeps
/// its name.
fn application_name(client_id: &str) -> String {
    let printable = |letter: char| if letter.is_ascii_graphic() { letter } else { '_' };
    let id: String = client_id.chars().take(APPLICATION_BYTES_MAX - 1).map(printable).collect();
    let is_digit = |letter: char| letter.is_ascii_digit();

    let mut name = String::new();
    for word in id.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric()) {
        let digits = word.matches(is_digit).count();
        let is_name = digits == 0 || name.is_empty() && digits == 1 && !word.ends_with(is_digit);
        if is_name {
            name.push_str(word);
            continue;
        }

        let stem = word.split(is_digit).next().unwrap_or_default();
        let is_hash = stem.chars().all(|letter| letter.is_ascii_hexdigit());
        if name.is_empty() && !is_hash {
            name.push_str(stem);
        }
        name.push('*');
        break;
    }
    name
}

/// For example `User:shop`, or `billing-*@10.0.0.7`.
impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("unknown"),
            Self::Reserve => f.write_str("superuser"),
            Self::User(principal) => f.write_str(principal.as_str()),
            Self::Application(application) => {
                write!(f, "{}@{}", application.name, application.address)
            }
        }
    }
}

variants!(Account {
    0 => Unknown,
    1 => Reserve,
    2 => User(principal),
    3 => Application(application),
});
fields!(Application { address, name } if |application| application.name.len() <= APPLICATION_BYTES_MAX);
values! {
    Arc<Application>: |writer, application| writer.put(&**application), |reader| reader.get::<Application>().map(Arc::new);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{Reader, Writer};

    pub(super) fn client(host: u8, client_id: &str) -> Account {
        Account::of_client([10, 0, 0, host].into(), client_id)
    }

    #[test]
    fn instances_of_an_application_share_its_name() {
        for (client_id, name) in [
            ("rdkafka", "rdkafka"),
            ("consumer-billing-17", "consumer-billing-*"),
            ("shop-f7d9c5b6-xkqzp", "shop-*"),
            ("s3-sink-0", "s3-sink-*"),
            ("worker7", "worker*"),
            ("ab12cd34-0000-4000", "*"),
            ("a\u{1b}b", "a_b"),
            ("", ""),
        ] {
            assert_eq!(client(7, client_id).to_string(), format!("{name}@10.0.0.7"));
        }
    }

    #[test]
    fn stored_account_reads_back_equal() {
        let user = Account::User(Principal::parse("User:shop").unwrap());
        for account in [Account::Unknown, Account::Reserve, user, client(1, &"x".repeat(500))] {
            let mut writer = Writer::new(1, 1);
            writer.put(&account);
            let body = writer.finish();

            let (_, mut reader) = Reader::new(&body, 1).unwrap();
            assert_eq!(reader.get(), Ok(account));
        }
    }
}
