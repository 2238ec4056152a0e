//! The resources that the shard lends to the log for one step: the time, the memory pool, the disk queue and request
//! ids. The log keeps none of them between steps.

use corelog_base::io::disk::{DiskQueue, DiskRequest, FileId, OpId};
use corelog_base::io::memory::Memory;
use corelog_base::io::time::Now;

/// Issues ids for disk requests and files. The ids are unique within a shard. The top 16 bits identify the owner,
/// usually a log, so that a completion can be routed to its owner without a map.
#[derive(Clone, Debug, Default)]
pub struct OpIds {
    issued: u64,
}

impl OpIds {
    const OWNER_SHIFT: u32 = 48;

    pub fn next(&mut self, owner: u16) -> OpId {
        self.issued += 1;
        assert!(self.issued < 1 << Self::OWNER_SHIFT);
        OpId(u64::from(owner) << Self::OWNER_SHIFT | self.issued)
    }

    pub fn next_file(&mut self, owner: u16) -> FileId {
        FileId(self.next(owner).0)
    }

    /// The owner of this disk request.
    pub fn owner(op: OpId) -> u16 {
        (op.0 >> Self::OWNER_SHIFT) as u16
    }
}

/// The resources that the shard lends to the log for one step.
pub struct Io<'a> {
    pub now: Now,
    pub memory: &'a mut dyn Memory,
    /// The queue for disk requests. It is called once per request, so the cost of dynamic dispatch is negligible.
    pub disk_queue: &'a mut dyn DiskQueue,
    pub ops: &'a mut OpIds,
}

impl Io<'_> {
    /// Submits a disk request.
    pub(crate) fn disk(&mut self, owner: u16, request: DiskRequest) -> OpId {
        let op = self.ops.next(owner);
        self.disk_queue.push_disk_request(op, request);
        op
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_number_contains_its_owner_and_is_unique() {
        let mut ops = OpIds::default();
        let first = ops.next(7);
        let second = ops.next(65_535);
        assert_eq!(OpIds::owner(first), 7);
        assert_eq!(OpIds::owner(second), 65_535);
        assert_ne!(first, ops.next(7));
    }
}
