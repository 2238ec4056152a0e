//! Finds the shared resources that are nearly full, for one account or overall. `share_rules` builds the messages.
//!
//! Here, an account's share is the amount that it holds plus what its ledger would still grant it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use corelog_base::account::{Account, Holding, Ledger, Tenant, Use};
use corelog_base::codec::{fields, numbered, variants};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::ShardId;
use corelog_protocol::wire_enum;

/// A shortage begins when usage reaches this percentage, and ends at `END_PERCENT`. The hysteresis keeps the report
/// from flapping.
const BEGIN_PERCENT: u8 = 80;
const END_PERCENT: u8 = 70;
/// Requests and connections come in bursts, so they are judged over periods of this length.
const PERIOD: Nanos = Nanos::from_secs(10);
/// A shortage of borrowed memory also ends if the memory is being released and reused. That is the case if, within one
/// period, the largest holder releases this many times the amount that it holds. The factor is above one because even
/// an idle, waiting fetch releases its memory each time that the fetch is renewed.
const END_TURNOVER: u64 = 3;

wire_enum! {
    /// One of the ledgers of a shard.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum Resource {
        Stored = 0 => "stored",
        Borrowed = 1 => "borrowed",
        Connections = 2 => "connections",
    }
}

/// One resource of one shard. Amounts are bytes, or connections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResourceUse {
    pub shard: ShardId,
    pub resource: Resource,
    pub held: u64,
    pub capacity: u64,
    pub largest: Holder,
    /// The number of requests that the shard has rejected due to overload since the shard started.
    pub refusals: u64,
}

/// The party that holds the most of a resource.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Holder {
    None,
    Account {
        account: Account,
        held: u64,
        room: u64,
        /// See [`Holding::released`].
        released: u64,
        main_use: Use,
    },
    /// Many accounts at one address, for example from a program that generates a new client id on every start.
    Address {
        address: Box<str>,
        held: u64,
    },
}

impl ResourceUse {
    pub fn of(shard: ShardId, resource: Resource, ledger: &Ledger, refusals: u64) -> Self {
        let held = ledger.held() as u64;
        let capacity = ledger.capacity() as u64;
        Self { shard, resource, held, capacity, largest: Holder::largest_of(ledger), refusals }
    }

    /// How close the resource is to the point at which requests are rejected, from 0 to 100.
    pub fn fill_percent(&self) -> u8 {
        // Treat the ledger as full at seven eighths, because the last eighth is reserved for small accounts.
        let of_ledger = percent(self.held, self.capacity - self.capacity / 8);
        match self.largest {
            Holder::Account { held, room, .. } => of_ledger.max(share_percent(held, room)),
            Holder::None | Holder::Address { .. } => of_ledger,
        }
    }
}

impl Holder {
    fn largest_of(ledger: &Ledger) -> Self {
        let holding = ledger.leading_holdings(1).pop();
        let held_by_account = holding.as_ref().map_or(0, |holding| holding.held);
        if let Some((Tenant::Address(address), held)) = ledger.leading_tenant()
            && held / 8 > held_by_account
        {
            return Self::Address { address: address.to_string().into(), held: held as u64 };
        }

        let Some(Holding { account, held, held_by_use, room, released }) = holding else {
            return Self::None;
        };
        let uses = held_by_use.into_iter().zip(Use::ALL);
        let main_use = uses.max().map_or(Use::Requests, |(_, purpose)| purpose);
        Self::Account { account, held: held as u64, room: room as u64, released, main_use }
    }

    /// Whether the largest holder is the same as in `before`, and has since released less than `turnover` times the
    /// amount that it holds.
    fn stands_still(&self, before: &Self, turnover: u64) -> bool {
        match (self, before) {
            (
                Self::Account { account, held, released, .. },
                Self::Account { account: account_before, released: released_before, .. },
            ) => {
                account == account_before
                    && released.wrapping_sub(*released_before) / turnover < *held
            }
            _ => false,
        }
    }
}

/// The used part of an account's share, 0 to 100.
pub fn share_percent(held: u64, room: u64) -> u8 {
    percent(held, held.saturating_add(room))
}

fn percent(part: u64, whole: u64) -> u8 {
    (part.saturating_mul(100) / whole.max(1)).min(100) as u8
}

/// Tracks the resources of a broker's shards while they are nearly full.
#[derive(Debug, Default)]
pub(crate) struct Shortages {
    periods: BTreeMap<(ShardId, Resource), Period>,
}

#[derive(Debug)]
struct Period {
    began_at: Monotonic,
    at_start: ResourceUse,
    /// Whether the previous period found a shortage.
    is_short: bool,
}

impl Shortages {
    /// For each resource that is in short supply, returns the shard on which it is fullest.
    pub fn update(&mut self, now: Monotonic, resources: &[ResourceUse]) -> Vec<ResourceUse> {
        let mut short: Vec<&ResourceUse> =
            resources.iter().filter(|used| self.is_short(now, used)).collect();
        short.sort_by_key(|used| (used.resource, Reverse(used.fill_percent())));
        short.dedup_by_key(|used| used.resource);
        short.into_iter().cloned().collect()
    }

    fn is_short(&mut self, now: Monotonic, used: &ResourceUse) -> bool {
        let key = (used.shard, used.resource);
        let level = if self.periods.contains_key(&key) { END_PERCENT } else { BEGIN_PERCENT };
        if used.fill_percent() < level {
            self.periods.remove(&key);
            return false;
        }

        // A shortage of stored state is reported immediately, because stored state does not go away by itself.
        let begin = |is_short| Period { began_at: now, at_start: used.clone(), is_short };
        let period =
            self.periods.entry(key).or_insert_with(|| begin(used.resource == Resource::Stored));

        if now - period.began_at >= PERIOD {
            // A bulk producer normally fills its share and is throttled. As long as its memory keeps being released and
            // reused, this does not count as a shortage.
            let turnover = if period.is_short { END_TURNOVER } else { 1 };
            let is_flowing = used.resource == Resource::Borrowed
                && used.refusals == period.at_start.refusals
                && !used.largest.stands_still(&period.at_start.largest, turnover);
            *period = begin(!is_flowing);
        }
        period.is_short
    }
}

fields!(ResourceUse { shard, resource, held, capacity, largest, refusals });
numbered!(Resource);
variants!(Holder {
    0 => None,
    1 => Account { account, held, room, released, main_use },
    2 => Address { address, held },
});
