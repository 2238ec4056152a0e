//! Charges each group to an account, and decides whether a group may grow.
//!
//! A careless application and its victim may share an account, for example when they run on one host with a default
//! client id. The last part of an account's share is therefore reserved for the growth that matters most:
//!
//! ```text
//! 0 ─── any growth ───┤ 7/8 ├─ offsets of small groups, new groups ─┤ 15/16 ├─ members of existing groups ─┤
//! ```
//!
//! A group with offsets also prepays for a few members, so those members can rejoin even if the whole ledger is full.
//! Replacing an offset with another of the same size needs no extra space, and no offset is ever dropped to free
//! memory.

use corelog_base::account::{Account, Charge, Ledger, Use};
use corelog_protocol::ErrorCode;
use corelog_protocol::message::CommittedOffset;

use super::GroupError;
use super::handler::GroupHandler;
use super::record::Record;
use super::state::{GROUP_BYTES, Group, OFFSET_BYTES, offset_bytes};

/// A group counts as small while its offsets use at most this many bytes, which is enough for about 130 partitions.
const SMALL_OFFSETS_BYTES: usize = 16 << 10;
/// If a group has offsets, its account is charged in advance for a few members, even while the group is empty. The
/// charge is a fixed amount plus an amount per offset.
const PREPAID_BYTES: usize = 3 << 10;
const PREPAID_BYTES_PER_OFFSET: usize = 40;

pub const NO_MEMORY: GroupError = GroupError::new(
    ErrorCode::LimitReached,
    "the group's account has filled its share of the memory for stored state: find its dead groups with \
     `corelog group list`, and remove them with `corelog group prune`",
);

/// The role of a request's sender in the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sender {
    /// The sender is joining, heartbeating or committing. Its account may take over paying for the group.
    Consumer,
    /// The sender is a tool that describes or changes the group from outside. Its account pays for the group only if
    /// the request creates the group.
    Tool,
}

/// The kinds of growth, in the order in which they are refused.
#[derive(Clone, Copy, Debug)]
enum Growth {
    LargeOffsets,
    SmallGroup,
    Members,
}

impl Group {
    pub fn account(&self) -> &Account {
        self.charge.as_ref().map_or(&self.stored_account, Charge::account)
    }

    pub fn charge_to(&mut self, ledger: &Ledger, account: &Account) {
        match &mut self.charge {
            Some(charge) if charge.account() == account => {}
            Some(charge) => charge.transfer(account),
            None => self.charge = Some(ledger.charge(account, Use::Groups)),
        }
    }

    /// The bytes that the group's account pays for.
    pub fn charged_bytes(&self) -> usize {
        if self.offsets.is_empty() {
            return self.total_bytes();
        }
        let prepaid = PREPAID_BYTES + self.offsets.len() * PREPAID_BYTES_PER_OFFSET;
        self.total_bytes().max(GROUP_BYTES + self.offsets_bytes + prepaid)
    }
}

impl GroupHandler<'_> {
    /// Decides which account pays for the group from this request on.
    pub fn choose_account(&mut self, sender: Sender) {
        let account = self.cx.subject.account();
        if self.group.is_void() || sender == Sender::Consumer && self.may_take_over(&account) {
            self.group.charge_to(&self.cx.stored, &account);
        }
    }

    /// Whether this client account may take over paying for the group, for example because the application has moved to
    /// a new address or user. If the current account has no share limit, the takeover is always allowed. Otherwise the
    /// group must be empty and must fit in the new account's share.
    fn may_take_over(&self, account: &Account) -> bool {
        let is_client = |account: &Account| !matches!(account, Account::Unknown | Account::Reserve);
        if !is_client(account) || account == self.group.account() {
            return false;
        }
        !is_client(self.group.account())
            || !self.group.has_members()
                && self.group.charged_bytes() <= self.cx.stored.room(account)
    }

    /// Writes the group's account if it has changed.
    pub fn store_account(&mut self) {
        if self.cx.may_grow
            && !self.group.is_void()
            && *self.group.account() != self.group.stored_account
        {
            self.write(Record::Account(self.group.account().clone()));
        }
    }

    /// Whether members, their subscriptions and their partitions may use this many more bytes.
    pub fn may_grow(&self, bytes: usize) -> bool {
        self.cx.may_grow && bytes <= self.room_for_members()
    }

    pub fn room_for_members(&self) -> usize {
        let growth = if self.group.is_void() { Growth::SmallGroup } else { Growth::Members };
        self.bytes_max(growth).saturating_sub(self.group.total_bytes())
    }

    /// Whether there is space for all of these offsets. Accepting only some of them would let a flood of large groups
    /// fill the space reserved for small ones.
    pub fn may_store<'o>(&self, offsets: impl IntoIterator<Item = &'o CommittedOffset>) -> bool {
        let mut added_bytes = 0;
        for new in offsets {
            let old_bytes =
                self.group.offsets.get(&new.partition).map_or(0, |old| offset_bytes(old));
            added_bytes += offset_bytes(new).saturating_sub(old_bytes);
        }
        if added_bytes == 0 && !self.group.is_void() {
            return true;
        }

        let is_small = self.group.offsets_bytes + added_bytes <= SMALL_OFFSETS_BYTES;
        let growth = if is_small { Growth::SmallGroup } else { Growth::LargeOffsets };
        let prepaid_max = PREPAID_BYTES + added_bytes / OFFSET_BYTES * PREPAID_BYTES_PER_OFFSET;
        self.group.charged_bytes() + added_bytes + prepaid_max <= self.bytes_max(growth)
    }

    /// Whether the group has many offsets, and has used up seven eighths of the memory that it may use for them.
    pub fn is_short_of_memory(&self) -> bool {
        self.group.offsets_bytes > SMALL_OFFSETS_BYTES
            && self.group.charged_bytes() > self.bytes_max(Growth::LargeOffsets) / 8 * 7
    }

    /// Whether a transaction may stage these offsets. They need space as staged copies now, and as committed offsets
    /// later.
    pub fn may_stage(&self, offsets: &[CommittedOffset]) -> bool {
        // Other accounts may have taken all the space. Even then, an account that uses little memory may stage offsets
        // for one transaction at a time in each group.
        let held = self.group.charge.as_ref().map_or(0, Charge::held_by_account);
        let is_modest = self.group.staged.is_empty() && held <= self.cx.stored.capacity() / 16;

        self.may_store(offsets)
            && (is_modest || self.may_grow(offsets.iter().map(offset_bytes).sum()))
    }

    /// Whether the new offset replaces an existing offset that uses at least as much memory.
    pub fn fits(&self, new: &CommittedOffset) -> bool {
        self.group.offsets.get(&new.partition).is_some_and(|old| new.text.len() <= old.text.len())
    }

    /// The size that the group may reach through this kind of growth.
    fn bytes_max(&self, growth: Growth) -> usize {
        let Some(charge) = self.group.charge.as_ref().filter(|_| self.cx.may_grow) else {
            return 0;
        };
        let share = charge.held_by_account() + charge.room();
        let capacity = self.cx.stored.capacity();

        // Keep a reserve in the whole ledger as well as in each share. An application whose address changes on every
        // start uses many accounts, and could otherwise fill the ledger.
        let (kept_of_share, kept_of_ledger) = match growth {
            Growth::LargeOffsets => (share / 8, capacity / 32),
            Growth::SmallGroup => (share / 16, capacity / 64),
            Growth::Members => (0, 0),
        };
        let in_share = charge.room().saturating_sub(kept_of_share);
        let in_ledger = capacity.saturating_sub(self.cx.stored.held() + kept_of_ledger);
        charge.amount() + in_share.min(in_ledger)
    }
}
