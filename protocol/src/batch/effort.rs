//! [`Effort`]: counts the work of opening batches, and ends it at a limit.

/// The estimated work of opening batches, in units of about a nanosecond.
///
/// The size of a batch says little about that work: 568 bytes can hold 8 million headers. A function that takes an effort
/// fails soon after the limit. If the effort [is exhausted](Self::is_exhausted) then, the fault says nothing about the batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Effort {
    spent: u64,
    limit: u64,
    /// Work of an *item*: a record or a header.
    item_work: u64,
}

impl Effort {
    /// An effort for a caller that only looks at each record.
    #[must_use]
    pub const fn up_to(limit: u64) -> Self {
        Self { spent: 0, limit, item_work: 25 }
    }

    /// An effort that only counts.
    #[must_use]
    pub const fn unlimited() -> Self {
        Self::up_to(u64::MAX)
    }

    /// The same limit for a caller that also copies or sorts each record.
    #[must_use]
    pub const fn with_copies(self) -> Self {
        Self { item_work: 100, ..self }
    }

    /// The work so far.
    #[must_use]
    pub const fn spent(&self) -> u64 {
        self.spent
    }

    /// Whether work was given up at the limit.
    #[must_use]
    pub const fn is_exhausted(&self) -> bool {
        self.spent > self.limit
    }

    pub(crate) const fn left(&self) -> u64 {
        self.limit.saturating_sub(self.spent)
    }

    /// Returns false if this work exceeds the limit. It must not be done then.
    #[inline]
    pub(crate) fn spend(&mut self, work: u64) -> bool {
        self.spent = self.spent.saturating_add(work).min(self.limit.saturating_add(1));
        !self.is_exhausted()
    }

    #[inline]
    pub(crate) fn spend_on_items(&mut self, count: u64) -> bool {
        self.spend(count.saturating_mul(self.item_work))
    }
}
