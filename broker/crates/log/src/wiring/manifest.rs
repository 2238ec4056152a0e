//! Writes the manifest, and compares it with the replica's vote file. In the vote file, the shard stores the epochs
//! that the replica has promised and accepted. If one of the two files is lost, the other one reveals the loss (I18).

use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Epoch, Lsn, Position};

use crate::Log;
use crate::step::{Io, LostFile};

impl Log {
    #[cold]
    pub(super) fn write_manifest(&mut self, io: &mut Io<'_>) {
        self.manifest.on_fragments_stored(self.writer.replay_from());
        let content = self.manifest.next_content(
            &self.common.config,
            &self.segments,
            &self.tail,
            &self.replica,
        );
        self.manifest.write(&mut self.common, io, content);
    }

    /// Starts writing a new replica's manifest, and returns true once the manifest is stored. The vote file is created
    /// only after that. So if a vote file exists but there is no manifest and no segment, the log must have been lost.
    pub fn ensure_manifest(&mut self, io: &mut Io<'_>) -> bool {
        if !self.manifest.is_stored() && self.manifest.is_idle() && self.is_dormant() {
            self.write_manifest(io);
        }
        self.manifest.is_stored()
    }

    /// Called when the replica has found its vote file. If the log has neither a manifest nor segments, those files
    /// were lost. The replica may then have acknowledged any entry up to the promised epoch.
    pub fn on_vote_found(&mut self, promised: Epoch) {
        // There is no loss to report if any of the log's files exists, if the loss is already known, or if the replica
        // has never promised an epoch and so has acknowledged nothing.
        if self.manifest.is_stored()
            || self.segments.len() > 0
            || self.manifest.lost_file().is_some()
            || promised == Epoch(0)
        {
            return;
        }

        self.manifest.on_log_vanished(&mut self.common, promised);
        // The end `u64::MAX` means "unknown": the lost entries may reach to any LSN.
        self.replica.set_accepted(promised, Some(Position { epoch: promised, end: Lsn(u64::MAX) }));
    }

    /// Called when the vote file has durably recorded a promise for this epoch. The manifest stores the epoch too, so
    /// that startup can detect a stale copy of the vote file.
    pub fn on_promised(&mut self, now: Monotonic, promised: Epoch) {
        self.manifest.on_promised(&self.common.config, now, promised);
    }

    /// The highest epoch that the replica has promised, according to the manifest. Returns 0 if the lane has only ever
    /// had a single replica, or if the log was moved from another disk.
    pub fn promised(&self) -> Epoch {
        self.manifest.content().promised
    }

    /// True if the replica is known to have voted beyond these epochs. In that case its vote file is a stale copy. The
    /// result is valid only for a recovered log.
    pub fn is_vote_outdated(&self, promised: Epoch, accepted: Epoch) -> bool {
        // The arguments come from the vote file. A replica first promises an epoch, then accepts it, and only then
        // stores entries from it. So the vote file is stale if the manifest or the log shows that the replica got
        // further than the file says. A segment header may be the only record of an acceptance, so the log's accepted
        // epoch counts as part of the vote.
        let known = self.manifest.content();
        let accepted = accepted.max(self.replica.accepted());
        promised < known.promised.max(self.replica.accepted())
            || accepted < known.accepted.max(self.tail.epochs.last())
    }

    /// The lost file that this startup detected. It is returned only while the loss still matters: either a
    /// single-replica lane has refused to start, or a replica has not yet copied the entries again.
    pub fn lost_file(&self) -> Option<LostFile> {
        let is_replaced = if self.common.config.replicated {
            self.lifecycle.is_running() && self.replica.unreplaced().is_none()
        } else {
            self.lifecycle.is_recovered()
        };
        self.manifest.lost_file().filter(|_| !is_replaced)
    }
}
