//! [`Effort`]: measures the work of decompressing and parsing batches, and aborts it at a limit.

/// An estimate of the work needed to decompress and parse batches, in units of about a nanosecond.
///
/// The size of a batch says little about that work: 568 bytes can hold 8 million headers. A function that takes an
/// `Effort` fails soon after the limit is reached. If the effort [is exhausted](Self::is_exhausted) at that point, the
/// error does not mean that the batch is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Effort {
    spent: u64,
    limit: u64,
    /// Work per record or header.
    item_work: u64,
}

impl Effort {
    /// Creates an effort with this work limit, for a caller that only inspects each record.
    #[must_use]
    pub const fn up_to(limit: u64) -> Self {
        Self { spent: 0, limit, item_work: 25 }
    }

    /// Counts the work without limiting it.
    #[must_use]
    pub const fn unlimited() -> Self {
        Self::up_to(u64::MAX)
    }

    /// Returns an effort with the same limit but a higher cost per record, for a caller that also copies or sorts each
    /// record.
    #[must_use]
    pub const fn with_copies(self) -> Self {
        Self { item_work: 100, ..self }
    }

    /// The work counted so far.
    #[must_use]
    pub const fn spent(&self) -> u64 {
        self.spent
    }

    /// Whether work was aborted at the limit.
    #[must_use]
    pub const fn is_exhausted(&self) -> bool {
        self.spent > self.limit
    }

    pub(crate) const fn left(&self) -> u64 {
        self.limit.saturating_sub(self.spent)
    }

    /// Returns false if this work would exceed the limit, in which case the caller must not do it.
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
