//! Consumer groups: members, their partitions, and committed offsets.
//!
//! A group lives in one partition of an internal topic, its *home*. The leader of that partition runs a [`Coordinator`],
//! whose state is a fold over the partition's records. The coordinator knows neither log nor connection: `shard/groups`
//! replays the partition, appends the [`Journal`], and holds each answer back until the journal is committed.
//!
//! | To read about | see |
//! | --- | --- |
//! | the state and its records | `state`, `record` |
//! | joining, leaving, moving partitions | `heartbeat`; `assign` for the targets |
//! | deadlines, commits, resets | `handler` |
//!
//! A *snapshot* writes all groups again, a few at a time between other records. Once it is committed, the records before
//! its start are no longer needed.

mod assign;
mod describe;
mod handler;
mod heartbeat;
mod record;
mod settings;
mod state;
#[cfg(test)]
mod tests;
mod topics;
mod wall_watch;

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;

use corelog_base::codec::DecodeError;
use corelog_base::io::time::{Nanos, Now};
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::State;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::BatchView;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{
    GroupChanged, GroupListReply, GroupReply, GroupRequest, GroupState, GroupSummary,
};
use handler::{GroupHandler, UNKNOWN_GROUP};
use record::Record;
pub use settings::GroupSettings;
use state::Group;
pub use wall_watch::WallWatch;

/// Groups or partitions in one answer. With the longest texts that is about 1 MiB.
const PAGE: usize = 200;
/// Idle groups that one sweep looks at.
const SWEPT_GROUPS: usize = 16;
/// A snapshot pauses while the journal has so many records.
const SNAPSHOT_BACKLOG: usize = 256;

/// The changes that a coordinator has not appended to its home yet.
pub type Journal = crate::journal::Journal<Record>;

/// Why a request was refused, with an explanation for people.
pub type GroupError = (ErrorCode, &'static str);

/// The surroundings of a coordinator during one call.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    pub now: Now,
    pub metadata: &'a State,
    pub settings: GroupSettings,
    /// Heartbeat interval of a stable group.
    pub interval: Nanos,
    pub room: Room,
    /// Whether offsets may expire, see [`WallWatch`].
    pub is_wall_trusted: bool,
}

/// How the state may still grow. New groups are refused first, so that existing ones can still replace their members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Room {
    Plenty,
    ForExistingGroups,
    None,
}

/// The size of a coordinator's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    pub groups: usize,
    pub members: usize,
    /// Estimate of heap bytes.
    pub bytes: usize,
}

/// The groups of one home.
#[derive(Debug, Default)]
pub struct Coordinator {
    groups: BTreeMap<Arc<str>, Group>,
    pub journal: Journal,
    usage: Usage,
    /// Name of the last group that the sweep has looked at.
    swept: Arc<str>,
    /// The snapshot in progress: its first offset, and the last group that it has written.
    snapshot: Option<(Offset, Arc<str>)>,
}

impl Coordinator {
    /// Applies a committed batch of the home partition.
    pub fn replay(&mut self, batch: &BatchView<'_>) -> Result<(), DecodeError> {
        self.journal.log_bytes += batch.bytes().len();
        for stored in batch.records() {
            let stored = stored.map_err(|_| DecodeError)?;
            let name = stored.key.and_then(|key| str::from_utf8(key).ok()).ok_or(DecodeError)?;
            match Record::decode(stored.value.ok_or(DecodeError)?)? {
                Record::Ownership(..) if is_planted(Bug::OwnersNotReplayed) => {}
                Record::Offset(_) if is_planted(Bug::OffsetsNotReplayed) => {}
                record => self.change(name, |group, _| group.apply(&record)),
            }
        }
        Ok(())
    }

    /// Ends the replay at this offset. Every member gets a whole session and `grace` to find its new coordinator.
    pub fn start(&mut self, cx: &Context<'_>, end: Offset, grace: Nanos) {
        self.journal.start_at(end);
        for member in self.groups.values_mut().flat_map(|group| group.members.values_mut()) {
            member.session_deadline = cx.now.monotonic + cx.settings.session_timeout() + grace;
            member.late_at = Some(cx.now.monotonic + cx.interval + grace);
        }
    }

    /// The replay has skipped lost records, so two members may seem to own one partition. All members must join again.
    pub fn recover_from_loss(&mut self, cx: &Context<'_>) {
        for name in self.names_after("", usize::MAX) {
            self.change(&name, |group, journal| {
                let members: Vec<_> = group.members.keys().cloned().collect();
                let mut handler = GroupHandler { group, journal, cx };
                handler.mark_used();
                members.into_iter().for_each(|id| handler.remove_member(id));
            });
        }
        self.snapshot = Some((self.journal.end(), Arc::default()));
    }

    /// Executes a request. The answer is true only once the journal is committed, even if it is an error.
    pub fn handle(
        &mut self,
        cx: &Context<'_>,
        request: GroupRequest,
    ) -> Result<GroupReply, GroupError> {
        if let GroupRequest::List(list) = &request {
            let names = self.names_after(&list.after, PAGE + 1);
            let groups = names.iter().take(PAGE).map(|it| self.groups[it].summary(cx)).collect();
            return Ok(GroupReply::List(GroupListReply { groups, more: names.len() > PAGE }));
        }
        let name = request.group().to_owned();
        self.change(&name, |group, journal| {
            let mut handler = GroupHandler { group, journal, cx };
            handler.refresh();
            let changed = GroupReply::Changed(GroupChanged { epoch: handler.group.header.epoch });
            match request {
                GroupRequest::Heartbeat(it) => handler.heartbeat(it).map(GroupReply::Heartbeat),
                GroupRequest::Commit(commit) => handler.commit(commit).map(|()| changed),
                GroupRequest::Reset(reset) => handler.reset(reset.offsets).map(|()| changed),
                _ if handler.group.is_void() => Err(UNKNOWN_GROUP),
                GroupRequest::Delete(_) => handler.delete().map(|()| changed),
                GroupRequest::Offsets(it) => {
                    Ok(GroupReply::Offsets(group.partitions_from(cx, it.first)))
                }
                GroupRequest::Describe(_) => Ok(GroupReply::Describe(group.describe(cx))),
                GroupRequest::List(_) => unreachable!("answered above"),
            }
        })
    }

    /// Expires members and offsets of the next few groups. Groups that get requests need no sweep.
    pub fn sweep(&mut self, cx: &Context<'_>) {
        let names = self.names_after(&self.swept, SWEPT_GROUPS);
        self.swept = names.get(SWEPT_GROUPS - 1).cloned().unwrap_or_default();
        for name in names {
            self.change(&name, |group, journal| GroupHandler { group, journal, cx }.refresh());
        }
    }

    /// Begins a snapshot if one is due, and continues it. Returns its offsets when its last record is in the journal.
    pub fn advance_snapshot(&mut self, settings: &GroupSettings) -> Option<Range<Offset>> {
        if self.journal.log_bytes > self.usage.bytes.max(settings.snapshot_bytes as usize) {
            self.snapshot.get_or_insert_with(|| (self.journal.end(), Arc::default()));
        }
        let (start, last) = self.snapshot.as_mut()?;
        let after = Arc::clone(last);
        for (name, group) in self.groups.range((Bound::Excluded(after), Bound::Unbounded)) {
            if self.journal.backlog() >= SNAPSHOT_BACKLOG {
                return None;
            }
            group.snapshot().for_each(|record| self.journal.push(name, record));
            *last = Arc::clone(name);
        }
        // The snapshot's own bytes must not make the next one due.
        if self.journal.backlog() > 0 {
            return None;
        }
        let offsets = *start..self.journal.end();
        (self.snapshot, self.journal.log_bytes) = (None, 0);
        Some(offsets)
    }

    /// The groups in the wanted states, by name.
    pub fn summaries(
        &self,
        cx: &Context<'_>,
        is_wanted: fn(GroupState) -> bool,
    ) -> impl Iterator<Item = GroupSummary> {
        self.groups.values().filter(move |it| is_wanted(it.state(cx))).map(|it| it.summary(cx))
    }

    pub fn usage(&self) -> Usage {
        Usage { groups: self.groups.len(), ..self.usage }
    }

    fn names_after(&self, name: &str, count: usize) -> Vec<Arc<str>> {
        let after = self.groups.range::<str, _>((Bound::Excluded(name), Bound::Unbounded));
        after.take(count).map(|(name, _)| Arc::clone(name)).collect()
    }

    /// Changes a group, which is void if it does not exist, and keeps the usage up to date.
    fn change<R>(&mut self, name: &str, change: impl FnOnce(&mut Group, &mut Journal) -> R) -> R {
        let group = match self.groups.get_mut(name) {
            Some(group) => {
                self.usage.members -= group.members.len();
                self.usage.bytes -= group.bytes;
                group
            }
            None => self.groups.entry(name.into()).or_insert_with_key(|it| Group::new(it.clone())),
        };
        let result = change(group, &mut self.journal);
        if group.is_void() {
            self.groups.remove(name);
        } else {
            self.usage.members += group.members.len();
            self.usage.bytes += group.bytes;
        }
        result
    }
}
