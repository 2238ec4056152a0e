//! Snapshots all groups by rewriting their records a few at a time. Once the snapshot is committed, the records that
//! precede it are no longer needed.
//!
//! A group may change between two slices. That is safe because each record holds the value that was current when the
//! record was written, and every later change is written as a later record. Only the first part of each group
//! (`Part::Head`) is written in one go, because its records refer to each other.

use std::ops::Bound;
use std::sync::Arc;

use corelog_base::account::Account;
use corelog_protocol::ids::PartitionId;

use super::record::Record;
use super::state::Group;
use super::subscriptions::member_records;
use super::{Coordinator, Journal};

/// A snapshot pauses while this many records are queued in the journal.
pub const SNAPSHOT_BACKLOG: usize = 256;

/// The position at which a snapshot resumes. The default is the beginning.
#[derive(Debug, Default)]
pub struct SnapshotCursor {
    group: Arc<str>,
    part: Part,
}

/// The parts of a group, in the order in which they are written.
#[derive(Debug, Default)]
enum Part {
    #[default]
    Head,
    Owners {
        member: Arc<str>,
        first: PartitionId,
    },
    Offsets {
        first: PartitionId,
    },
}

impl Coordinator {
    /// Adds the next records of a snapshot to the journal. Returns true when the last group is written.
    pub fn continue_snapshot(&mut self, journal: &mut Journal) -> bool {
        let mut cursor = std::mem::take(&mut self.snapshot);
        let rest = (Bound::Included(&*cursor.group), Bound::Unbounded);
        for (name, group) in self.groups.range::<str, _>(rest) {
            let part =
                if *name == cursor.group { std::mem::take(&mut cursor.part) } else { Part::Head };
            if let Some(part) = group.write_snapshot(journal, part) {
                self.snapshot = SnapshotCursor { group: Arc::clone(name), part };
                return false;
            }
        }
        true
    }
}

impl Group {
    /// Writes the group's records, starting at this part. If the snapshot has to pause, returns the position at which
    /// to resume.
    fn write_snapshot(&self, journal: &mut Journal, mut part: Part) -> Option<Part> {
        while journal.backlog() < SNAPSHOT_BACKLOG {
            part = match part {
                Part::Head => {
                    self.write_head(journal);
                    Part::Owners { member: Arc::default(), first: PartitionId(0) }
                }
                Part::Owners { member, first } => self.write_owners(journal, &member, first),
                Part::Offsets { first } => {
                    Part::Offsets { first: self.write_offsets(journal, first)? }
                }
            };
        }
        Some(part)
    }

    fn write_head(&self, journal: &mut Journal) {
        let mut write = |record| journal.push(&self.name, record);
        write(Record::Header(self.header));
        if self.stored_account != Account::Unknown {
            write(Record::Account(self.stored_account.clone()));
        }

        for (id, member) in &self.members {
            let first = self.first_member_with(&member.registration.subscription);
            let like = first.filter(|first| *first != id);
            member_records(id, &member.registration, like).into_iter().for_each(&mut write);
        }
        self.classic.image().into_iter().for_each(&mut write);

        for ((_, producer), staged) in &self.staged {
            write(Record::Staged(*producer, Arc::clone(staged)));
        }
        for &topic in &self.share_topics {
            write(Record::ShareTopic { topic, is_used: true });
        }
    }

    /// Returns the part that follows the written records.
    fn write_owners(&self, journal: &mut Journal, first_member: &str, first: PartitionId) -> Part {
        for (id, member) in
            self.members.range::<str, _>((Bound::Included(first_member), Bound::Unbounded))
        {
            let first = if **id == *first_member { first } else { PartitionId(0) };
            for (&partition, &ownership) in member.owned.range(first..) {
                if journal.backlog() >= SNAPSHOT_BACKLOG {
                    return Part::Owners { member: Arc::clone(id), first: partition };
                }
                journal.push(
                    &self.name,
                    Record::Ownership(Arc::clone(id), partition, Some(ownership)),
                );
            }
        }
        Part::Offsets { first: PartitionId(0) }
    }

    /// Returns the first partition whose offset is still to be written.
    fn write_offsets(&self, journal: &mut Journal, first: PartitionId) -> Option<PartitionId> {
        for (&partition, offset) in self.offsets.range(first..) {
            if journal.backlog() >= SNAPSHOT_BACKLOG {
                return Some(partition);
            }
            journal.push(&self.name, Record::Offset(Arc::clone(offset)));
        }
        None
    }
}
