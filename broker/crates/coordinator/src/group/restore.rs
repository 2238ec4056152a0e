//! The changes that a restore makes to the groups in its restore point. See `restore/src/journals.rs` for the reasons.

use std::ops::Range;
use std::sync::Arc;

use corelog_api::Subject;
use corelog_base::account::Ledger;
use corelog_base::io::time::{Monotonic, Now, Wall};
use corelog_controller::State;
use corelog_protocol::ids::{Epoch, Offset, PartitionId};
use corelog_protocol::message::CommittedOffset;

use super::{Context, Coordinator, GroupSettings, Journal, Record, WorkBudget};

impl Coordinator {
    /// Removes all members and adjusts the committed offsets. If an offset is at or past its partition's restored end,
    /// it moves to the offset of the partition's first new record. If the partition's end is known, `jump_of` returns
    /// the offset jump, which is the range from that end to the first new record. Returns the number of committed
    /// offsets that were beyond the end of their partition.
    ///
    /// The groups count as used at `now`, so that the time elapsed since the restore point does not expire any offsets.
    pub fn mend_restored(
        &mut self,
        metadata: &State,
        now: Wall,
        journal: &mut Journal,
        jump_of: impl Fn(PartitionId) -> Option<Range<Offset>>,
    ) -> usize {
        let settings = GroupSettings::default();
        let cx = Context {
            now: Now { monotonic: Monotonic(0), wall: now },
            metadata,
            settings,
            interval: settings.interval(0),
            stored: Ledger::new(0),
            may_grow: false,
            classic_bytes_max: 0,
            budget: WorkBudget::default(),
            wall_trusted_ms: 0,
            clock_lead_ms: 0,
            connection: None,
            subject: &Subject::UNSECURED,
        };
        self.remove_all_members(&cx, journal);

        let mut count = 0;
        for (name, group) in &self.groups {
            for committed in group.offsets.values() {
                let Some(jump) = jump_of(committed.partition) else { continue };
                if committed.offset >= jump.start && committed.offset != jump.end {
                    let cut = CommittedOffset {
                        offset: jump.end,
                        leader_epoch: Epoch(0),
                        ..CommittedOffset::clone(committed)
                    };
                    journal.push(name, Record::Offset(Arc::new(cut)));
                    count += usize::from(committed.offset > jump.start);
                }
            }
        }
        count
    }
}
