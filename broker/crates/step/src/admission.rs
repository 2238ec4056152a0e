//! A shard's memory budget, and how much of it each account may use (I12, I24).
//!
//! The budget counts the pool's buffers, and the heap bytes of waiting requests and stored state. An account may borrow
//! up to its share. The share is three quarters of the memory below the first threshold that all other uses leave free.
//! The largest holder therefore runs out first. Above that threshold, the less a client holds, the further it may fill
//! the budget:
//!
//! ```text
//! 64ths  0 ─ shares ─ 42 ─ quiet ─ 43 ─ modest ─ 47 ─ heartbeats, ─ 48 ─ small ─ 52 ─ admins ─ 56 ─ replication, ─ 64
//!                        connections   accounts       own work         accounts                     commits, replies
//! ```
//!
//! While `dispatch` handles a request, the request's client is the payer, and `Cx::can_hold` refers to that client.

use corelog_base::account::{Account, Use, share};
use corelog_base::io::memory::slot_bytes;
use corelog_base::limits::{RECEIVE_BYTES, SLOT_BYTES_MIN};
use corelog_base::planted::{Bug, is_planted};

use super::context::Cx;
use super::loan::{Loan, Priority, QUIET_BYTES};

/// The thresholds in the diagram above, in 64ths of the budget. Modest and small accounts each have two thresholds. An
/// account may use the higher one only if its whole tenant is also modest or small. This keeps a client with many
/// client ids from using up the reserve that is meant for other addresses.
#[derive(Clone, Copy, Debug)]
pub enum Line {
    Shares = 42,
    QuietConnection = 43,
    ModestAccount = 45,
    ModestTenant = 47,
    Admitted = 48,
    SmallAccount = 50,
    SmallTenant = 52,
    Admin = 56,
}

/// Methods about the budget as a whole.
impl Cx<'_> {
    /// Whether the payer has capacity for this many more bytes. If there is no payer, checks the capacity for the
    /// broker's own work.
    #[inline]
    pub fn can_hold(&self, bytes: usize) -> bool {
        bytes < self.room()
    }

    #[inline]
    pub fn room(&self) -> usize {
        match &self.payer {
            Some(payer) => self.room_for(payer),
            None => self.room_below(Line::Admitted),
        }
    }

    #[inline]
    pub fn room_below(&self, line: Line) -> usize {
        let used_bytes = if is_planted(Bug::BudgetIgnored) { 0 } else { self.used_bytes() };
        (self.config.memory_bytes / 64 * line as usize).saturating_sub(used_bytes)
    }

    /// Counts heap bytes of a request against the budget, until [`Self::release`].
    #[inline]
    pub fn hold(&mut self, bytes: usize) {
        *self.held_bytes += bytes;
    }

    #[inline]
    pub fn release(&mut self, bytes: usize) {
        *self.held_bytes -= bytes;
    }

    /// Bytes that count against the budget now.
    #[inline]
    pub fn used_bytes(&self) -> usize {
        self.memory.used_bytes() + *self.held_bytes
    }

    /// True if memory is so short that even an account with no loans would get only a small share.
    pub fn is_memory_short(&self) -> bool {
        self.room_below(Line::Shares) < self.config.memory_bytes / 16
    }
}

/// Methods about the accounts' shares of the budget.
impl Cx<'_> {
    #[inline]
    pub fn set_payer(&mut self, payer: Option<Loan>) {
        self.payer = payer;
    }

    /// Creates a loan of these bytes for the payer, or for the broker if there is no payer.
    pub fn loan(&self, purpose: Use, bytes: usize) -> Loan {
        let mut loan = match &self.payer {
            Some(payer) => payer.sibling(purpose),
            None => Loan::of_account(&self.ledgers.borrowed, &Account::Reserve, purpose),
        };
        loan.set(bytes);
        loan
    }

    /// Bytes that the holder of a loan may add, from its share or from a reserve.
    #[inline(never)]
    pub fn room_for(&self, loan: &Loan) -> usize {
        if is_planted(Bug::BudgetIgnored) {
            return self.config.memory_bytes;
        }
        if is_planted(Bug::AccountsShareOneBound) {
            return self.share_of(self.ledgers.borrowed.held()).room();
        }

        let share = self.share_of(loan.charge().held_by_account());
        let by_priority = match loan.priority() {
            Priority::Ordinary => 0,
            Priority::Heartbeat => self.room_below(Line::Admitted).min(QUIET_BYTES),
            Priority::GrantedBatch => self.room_below(Line::SmallTenant),
            Priority::Admin => self.room_below(Line::Admin),
        };
        let by_account = self.room_as_modest(loan).max(self.room_as_small(loan));
        share.room().max(by_priority).max(by_account).max(self.room_as_light(loan, &share))
    }

    /// Bytes that the holder may add to its watches. Watches are long-lived, so they must leave part of the share free
    /// for requests.
    pub fn room_for_watches(&self, loan: &Loan) -> usize {
        self.lasting_room(loan, self.config.memory_bytes / 16)
    }

    /// Bytes that the holder may add to its fetch sessions. A session saves little work unless it has watches, so
    /// sessions are made to hit their limit before watches do.
    pub fn room_for_sessions(&self, loan: &Loan) -> usize {
        self.lasting_room(loan, self.config.memory_bytes / 8)
    }

    fn lasting_room(&self, loan: &Loan, spared_bytes: usize) -> usize {
        let share = self.share_of(loan.charge().held_by_account());
        let as_small = self.room_as_small(loan).min(self.room_below(Line::Shares));
        share.room().saturating_sub(spared_bytes).max(as_small)
    }

    /// Whether this connection's account has nearly used up its share. The share shrinks as the shard's memory fills
    /// up.
    ///
    /// A small tenant is never short of memory (I24). A tenant's accounts are counted together, because a client can
    /// create new client ids for free.
    pub fn is_short_of_memory(&self, loan: &Loan) -> bool {
        self.share_of(loan.charge().held_by_account()).room() < self.config.memory_bytes / 16
            && loan.charge().held_by_tenant() > self.small_bytes()
    }

    /// True if all of these hold: the connection is not quiet, its account is short of memory, and its account is
    /// larger than modest.
    pub fn is_large_holder(&self, loan: &Loan) -> bool {
        let held = loan.charge().held_by_account();
        self.is_short_of_memory(loan) && held > self.modest_bytes() && !loan.is_quiet()
    }

    /// An account counts as small, and a connection counts as light, if it holds at most this many bytes (384 KiB out
    /// of 256 MiB).
    pub fn small_bytes(&self) -> usize {
        share::small(self.ledgers.borrowed.capacity()).max(RECEIVE_BYTES)
    }

    /// An account holding at most this many bytes counts as modest: 6 MiB out of 256 MiB.
    pub fn modest_bytes(&self) -> usize {
        self.ledgers.borrowed.capacity() / 32
    }

    /// The largest amount of memory that a request can wait for. It is enough for the largest batch's buffer.
    pub fn request_bytes_max(&self) -> usize {
        let batch_bytes = (self.config.memory_bytes / 8).max(self.config.frame_bytes_max);
        slot_bytes(batch_bytes + SLOT_BYTES_MIN) + SLOT_BYTES_MIN
    }

    fn share_of(&self, held_by_account: usize) -> Share {
        // Replies to several connections can share a buffer, so loans may add up to more than the memory in use.
        let used_bytes = self.used_bytes();
        let held = held_by_account.min(used_bytes);
        let ceiling = share::ceiling(self.ledgers.borrowed.capacity(), used_bytes - held);
        Share { held, ceiling }
    }

    /// Bytes that a light or quiet connection may add beyond its account's share. A misbehaving application and a
    /// well-behaved one often share an account, because they run on the same host with the default client id. Within an
    /// account, heavy connections therefore hit their limit first, then light ones, and quiet ones last.
    fn room_as_light(&self, loan: &Loan, share: &Share) -> usize {
        let held = loan.connection_bytes();
        let light_ceiling = share.ceiling + share.ceiling / 8;
        let light_room = light_ceiling.saturating_sub(share.held);
        let as_light = self.small_bytes().saturating_sub(held).min(light_room);

        let quiet_room = (light_ceiling + 2 * self.modest_bytes()).saturating_sub(share.held);
        let as_quiet = QUIET_BYTES.saturating_sub(held).min(quiet_room);
        as_light.max(as_quiet.min(self.room_below(Line::QuietConnection)))
    }

    /// A modest account may add one request of any size, so that large holders cannot starve it.
    fn room_as_modest(&self, loan: &Loan) -> usize {
        if loan.charge().held_by_account() > self.modest_bytes() {
            return 0;
        }
        let is_tenant_modest = loan.charge().held_by_tenant() <= self.modest_bytes();
        let line = if is_tenant_modest { Line::ModestTenant } else { Line::ModestAccount };
        self.room_below(line).min(self.request_bytes_max())
    }

    fn room_as_small(&self, loan: &Loan) -> usize {
        let is_tenant_small = loan.charge().held_by_tenant() <= self.small_bytes();
        let line = if is_tenant_small { Line::SmallTenant } else { Line::SmallAccount };
        let left = self.small_bytes().saturating_sub(loan.charge().held_by_account());
        self.room_below(line).min(left)
    }
}

/// The bytes that an account currently holds, and the most that it may hold.
struct Share {
    held: usize,
    ceiling: usize,
}

impl Share {
    fn room(&self) -> usize {
        self.ceiling.saturating_sub(self.held)
    }
}

/// The number of bytes in the budget that clients can fill without using a reserve.
pub const fn admitted_bytes(memory_bytes: usize) -> usize {
    memory_bytes - memory_bytes / 4
}
