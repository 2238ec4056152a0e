//! Implements the queries that a replica makes on its log.

use corelog_base::io::disk::OpId;
use corelog_base::lane_log::{DiskState, EpochList, LaneLog};
use corelog_protocol::ids::{Epoch, Lsn, Position};

use crate::Log;

impl LaneLog for Log {
    fn readable_end(&self) -> Position {
        Log::readable_end(self)
    }

    fn durable_from(&self, committed: Lsn) -> Lsn {
        Log::durable_from(self, committed)
    }

    fn unreadable_end(&self) -> Option<Lsn> {
        Log::unreadable_end(self)
    }

    fn is_damaged(&self) -> bool {
        Log::is_damaged(self)
    }

    fn ends_at_corruption(&self) -> bool {
        Log::ends_at_corruption(self)
    }

    fn is_repairing(&self) -> bool {
        Log::is_repairing(self)
    }

    fn accepted(&self) -> Epoch {
        Log::accepted(self)
    }

    fn next_lsn(&self) -> Lsn {
        Log::next_lsn(self)
    }

    fn is_dormant(&self) -> bool {
        Log::is_dormant(self)
    }

    fn epoch_list(&self) -> &EpochList {
        self.epoch_list()
    }

    fn has_refused_records(&self) -> bool {
        self.refused.has_refused_records()
    }

    fn disk_state(&self) -> DiskState {
        Log::disk_state(self)
    }

    fn awaited_request(&self) -> Option<OpId> {
        Log::awaited_request(self)
    }

    fn has_compaction(&self) -> bool {
        Log::has_compaction(self)
    }

    fn has_lost_files(&self) -> bool {
        self.is_dormant() && self.manifest.lost_file().is_some()
    }

    fn accepts_lost_files(&self) -> bool {
        self.config().accepts_lost_files
    }
}
