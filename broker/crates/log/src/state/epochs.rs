//! Tracks the first LSN of each epoch in the log. Replicas compare these lists to find where their logs diverge. An
//! epoch without entries is not listed. Checkpoints and footers carry the list, so it outlives the segments that it
//! describes.

use corelog_protocol::ids::{Epoch, Lsn, Position};

use crate::format::checkpoint::EpochImage;

/// Epochs and the LSNs of their first entries, both in ascending order.
#[derive(Clone, Debug, Default)]
pub struct Epochs {
    list: Vec<(Epoch, Lsn)>,
}

impl Epochs {
    /// A list in which all entries belong to one epoch.
    pub fn of_one(epoch: Epoch) -> Self {
        Self { list: vec![(epoch, Lsn(0))] }
    }

    pub fn list(&self) -> &[(Epoch, Lsn)] {
        &self.list
    }

    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Epoch of the last entry, or 0 if the log has no entries.
    pub fn last(&self) -> Epoch {
        self.list.last().map_or(Epoch(0), |(epoch, _)| *epoch)
    }

    /// Records an entry that was appended or found by recovery.
    pub fn note(&mut self, epoch: Epoch, lsn: Lsn) {
        if epoch > self.last() {
            self.list.push((epoch, lsn));
        }
    }

    /// The position that the log would have if it ended at this LSN.
    pub fn position_at(&self, end: Lsn) -> Position {
        let began = self.list.partition_point(|(_, first)| *first < end);
        let epoch = began.checked_sub(1).map_or(Epoch(0), |at| self.list[at].0);
        Position { epoch, end }
    }

    /// Returns the epoch of an entry, or `None` if the entry precedes all listed epochs. The caller must know that the
    /// log has the entry.
    pub fn of(&self, lsn: Lsn) -> Option<Epoch> {
        let began = self.list.partition_point(|(_, first)| *first <= lsn);
        Some(self.list.get(began.checked_sub(1)?)?.0)
    }

    /// First LSN of the epoch that follows this entry's epoch.
    pub fn next_start(&self, lsn: Lsn) -> Option<Lsn> {
        Some(self.list.get(self.list.partition_point(|(_, first)| *first <= lsn))?.1)
    }

    /// The epochs of the entries below this LSN.
    pub fn below(&self, end: Lsn) -> Self {
        Self { list: self.list.iter().copied().take_while(|(_, first)| *first < end).collect() }
    }

    /// Called when the entries below this LSN were dropped. Forgets their epochs, except for the epoch of the last
    /// dropped entry.
    pub fn forget_below(&mut self, lsn: Lsn) {
        let began = self.list.partition_point(|(_, first)| *first < lsn);
        self.list.drain(..began.saturating_sub(1));
    }

    pub fn images(&self) -> Vec<EpochImage> {
        let image =
            |(epoch, first): &(Epoch, Lsn)| EpochImage { epoch: epoch.0, first_lsn: first.0 };
        self.list.iter().map(image).collect()
    }

    /// Replaces the list with the one from a checkpoint or footer.
    pub fn load(&mut self, images: &[EpochImage]) {
        self.list.clear();
        self.list.extend(images.iter().map(|image| (Epoch(image.epoch), Lsn(image.first_lsn))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_of_an_lsn_is_the_last_one_that_began_at_or_before_it() {
        let mut epochs = Epochs::default();
        assert_eq!(epochs.position_at(Lsn(0)), Position::default());
        for (epoch, lsn) in [(1, 0), (1, 3), (4, 5), (6, 6)] {
            epochs.note(Epoch(epoch), Lsn(lsn));
        }
        assert_eq!(epochs.list(), [(Epoch(1), Lsn(0)), (Epoch(4), Lsn(5)), (Epoch(6), Lsn(6))]);
        let of: Vec<u64> = (0..8).map(|lsn| epochs.of(Lsn(lsn)).unwrap().0).collect();
        assert_eq!(of, [1, 1, 1, 1, 1, 4, 6, 6]);
        let at: Vec<u64> = (0..8).map(|end| epochs.position_at(Lsn(end)).epoch.0).collect();
        assert_eq!(at, [0, 1, 1, 1, 1, 1, 4, 6]);
        let mut loaded = Epochs::default();
        loaded.load(&epochs.images());
        loaded.forget_below(Lsn(6));
        assert_eq!(loaded.list(), [(Epoch(4), Lsn(5)), (Epoch(6), Lsn(6))]);
        assert_eq!(loaded.position_at(Lsn(6)).epoch, Epoch(4));
    }
}
