//! Whether a log may write to its shard's redo journal.
//!
//! ```text
//! Detached ─ Attaching ─ Attached ─ Draining ─ Detaching ─ Detached
//!            manifest    fragments  write-back manifest
//! ```
//! A log writes fragments only while its durable manifest says that the journal is needed. A lost journal is therefore
//! never mistaken for one that the log did not use (I18).

use crate::format::manifest::JournalMark;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Stage {
    #[default]
    Detached,
    Attaching,
    Attached,
    /// The log writes no more fragments, and is waiting for their write groups to be stored.
    Draining,
    Detaching,
}

#[derive(Default, Debug)]
pub struct Attachment {
    stage: Stage,
    /// The mark for the next manifest.
    mark: JournalMark,
}

impl Attachment {
    /// The state of a log whose manifest had this mark at startup.
    pub fn after_start(mark: JournalMark) -> Self {
        Self { stage: Stage::Detached, mark: JournalMark { is_needed: false, ..mark } }
    }

    pub fn mark(&self) -> JournalMark {
        self.mark
    }

    #[inline]
    pub fn is_attached(&self) -> bool {
        self.stage == Stage::Attached
    }

    /// True if a replay would leave this log alone.
    #[inline]
    pub fn is_detached(&self) -> bool {
        self.stage == Stage::Detached
    }

    pub fn is_draining(&self) -> bool {
        self.stage == Stage::Draining
    }

    /// Begins to use the journal with this id. The caller writes the manifest.
    pub fn attach(&mut self, journal_id: u64, is_single_replica: bool) {
        assert!(self.is_detached());
        // A journal that the log has used before still has its earlier fragments, which must stay excluded.
        let replay_from =
            if self.mark.journal_id == journal_id { self.mark.replay_from } else { 0 };
        self.mark = JournalMark { journal_id, replay_from, is_needed: true, is_single_replica };
        self.stage = Stage::Attaching;
    }

    /// Records that the fragments before this journal position are stored. A replay then also notices if the journal is
    /// an old copy that ends before this position.
    pub fn on_fragments_stored(&mut self, replay_from: u64) {
        if self.is_attached() {
            self.mark.replay_from = self.mark.replay_from.max(replay_from);
        }
    }

    pub fn drain(&mut self) {
        if matches!(self.stage, Stage::Attaching | Stage::Attached) {
            self.stage = Stage::Draining;
        }
    }

    /// Called when all fragments are stored. They are before the journal position `end`. The caller writes the manifest.
    pub fn detach(&mut self, end: u64) {
        assert!(self.is_draining());
        self.mark.replay_from = self.mark.replay_from.max(end);
        self.mark.is_needed = false;
        self.stage = Stage::Detaching;
    }

    /// Called when a manifest with this mark is durable.
    pub fn on_manifest_stored(&mut self, stored: JournalMark) {
        self.stage = match self.stage {
            Stage::Attaching if stored == self.mark => Stage::Attached,
            Stage::Detaching if stored == self.mark => Stage::Detached,
            stage => stage,
        };
    }
}
