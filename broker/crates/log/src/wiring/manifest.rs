//! Writes the manifest, and compares it with the replica's vote. The *vote* is a file of the shard
//! with the epochs that the replica has promised and accepted. Each of the two files exposes the
//! loss of the other (I18).

use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Epoch, Lsn, Position};

use crate::Log;
use crate::step::{Io, LostFile};

impl Log {
    #[cold]
    pub(super) fn write_manifest(&mut self, io: &mut Io<'_>) {
        let content = self.manifest.next_content(
            &self.common.config,
            &self.segments,
            &self.tail,
            &self.replica,
        );
        self.manifest.write(&mut self.common, io, content);
    }

    /// Returns true once a new replica has a manifest, and begins to write it. Its vote is created only then, so that a
    /// vote without a manifest and without segments proves a loss.
    pub fn ensure_manifest(&mut self, io: &mut Io<'_>) -> bool {
        if !self.manifest.is_stored() && self.manifest.is_idle() && self.is_dormant() {
            self.write_manifest(io);
        }
        self.manifest.is_stored()
    }

    /// The replica has found its vote. If the log has neither a manifest nor segments, it has lost them. It may then have
    /// acknowledged any entry up to the promised epoch.
    pub fn on_vote_found(&mut self, promised: Epoch) {
        // No loss is to be reported if a file of the log exists, if the loss is known already, or
        // if the replica has never promised an epoch, and so has acknowledged nothing.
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

    /// The replica's vote has durably promised this epoch. The manifest repeats that, to expose an old copy of the vote.
    pub fn on_promised(&mut self, now: Monotonic, promised: Epoch) {
        self.manifest.on_promised(&self.common.config, now, promised);
    }

    /// The highest epoch that a vote of this log has promised, as far as the manifest knows. 0 if the log had one copy so far,
    /// or has come from another disk.
    pub fn promised(&self) -> Epoch {
        self.manifest.content().promised
    }

    /// True if the replica has voted more than this: its vote file is an old copy. Only for a recovered log.
    pub fn is_vote_outdated(&self, promised: Epoch, accepted: Epoch) -> bool {
        // The arguments come from the vote file. A replica promises an epoch before it accepts it,
        // and accepts it before it stores its entries. So the vote is old if the manifest or the
        // log proves a later step. A segment header may record the accepted epoch in place of the
        // vote.
        let known = self.manifest.content();
        let accepted = accepted.max(self.replica.accepted());
        promised < known.promised.max(self.replica.accepted())
            || accepted < known.accepted.max(self.tail.epochs.last())
    }

    /// The file whose loss this start has found, while it still matters: a lane with one copy has refused to start, or a
    /// replica has not copied the entries again yet.
    pub fn lost_file(&self) -> Option<LostFile> {
        let is_replaced = if self.common.config.replicated {
            self.lifecycle.is_running() && self.replica.unreplaced().is_none()
        } else {
            self.lifecycle.is_recovered()
        };
        self.manifest.lost_file().filter(|_| !is_replaced)
    }
}
