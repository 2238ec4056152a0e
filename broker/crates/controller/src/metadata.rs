//! This broker's metadata state, and the views of that state that its shards receive.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_base::limits::CLUSTER_VERSION;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, TopicId};

use super::command::Command;
use super::deleted::Purge;
use super::moves::Move;
use super::raft::{LogReplay, Payload, Recovered};
use super::state::{Outcome, State};
use super::view::View;

#[derive(Debug)]
pub struct Metadata {
    me: BrokerId,
    state: State,
    /// True if part of the metadata could not be read, or if the metadata's data directory has failed. The metadata is
    /// then served as is, and never changes.
    is_failed: bool,
    /// Whether this broker was removed from the cluster and has left the Raft group. `is_failed` may have been set
    /// before the removal.
    is_removed: bool,
    /// Whether the state has changed since the last view.
    has_changed: bool,
    changed_topics: Vec<TopicId>,
    /// Version of the last view.
    published_version: u64,
    /// See [`View::may_have_stale_placement`].
    placement_version_min: u64,
    /// See [`View::last_epoch_led_elsewhere`].
    led_elsewhere: Arc<BTreeMap<LaneId, Epoch>>,
}

impl Metadata {
    pub fn new(me: BrokerId) -> Self {
        Self {
            me,
            state: State::default(),
            is_failed: false,
            is_removed: false,
            has_changed: false,
            changed_topics: Vec::new(),
            published_version: 0,
            placement_version_min: 0,
            led_elsewhere: Arc::default(),
        }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn is_failed(&self) -> bool {
        self.is_failed
    }

    pub fn is_removed(&self) -> bool {
        self.is_removed
    }

    pub fn fail(&mut self) {
        self.is_failed = true;
    }

    /// Marks this broker as removed. Returns false if it already was.
    pub fn remove_self(&mut self) -> bool {
        !std::mem::replace(&mut self.is_removed, true)
    }

    /// Starts from the state in a recovered snapshot. If there is no snapshot, this broker has not joined yet.
    pub fn recover(&mut self, recovered: &Recovered) {
        let image = recovered.snapshot.as_ref().map(|snapshot| &snapshot.image[..]);
        match image.map_or(Ok(State::default()), State::from_image) {
            Ok(state) => self.state = state,
            Err(_) => self.is_failed = true,
        }
        self.placement_version_min = self.last_uncommitted_placement(recovered);
    }

    /// Looks at the recovered commands that are not known to be committed, and returns the version of the last one that
    /// changes this broker's replicas, or a move of partitions between them. Returns 0 if there is none.
    fn last_uncommitted_placement(&self, recovered: &Recovered) -> u64 {
        let placements = |state: &State| {
            let placement = |lane| Some((lane, state.lane(lane)?.placement(self.me)?));
            let replicas =
                Vec::from_iter(state.lanes().iter().filter_map(|lane| placement(lane.id)));

            // A single-replica lane has no election that would bring its view up to date, so it could forget a seal.
            let is_here =
                |it: &&Move| placement(it.route.source).or(placement(it.route.target)).is_some();
            let is_relevant = |it: &&Move| is_here(it) && !is_planted(Bug::SealForgottenAtRestart);
            (replicas, Vec::from_iter(state.moves().started().filter(is_relevant).cloned()))
        };
        let (mut state, mut version) = (self.state.clone(), 0);
        for entry in &recovered.log {
            let Payload::Command(command) = &entry.payload else { continue };
            let Ok(command) = Command::decode(command) else { break };
            let before = (entry.index > recovered.hard.commit).then(|| placements(&state));
            state.apply(&command);
            if before.is_some_and(|before| before != placements(&state)) {
                version = state.version();
            }
        }
        version
    }

    /// Starts from corrupt records, recovering everything that can be read.
    pub fn salvage(&mut self, replay: &LogReplay) {
        self.is_failed = true;
        let (snapshot, entries) = replay.salvage();
        let image = snapshot.and_then(|snapshot| State::from_image(&snapshot.image).ok());
        self.state = image.unwrap_or_default();
        for entry in entries {
            if let Payload::Command(command) = &entry.payload
                && let Ok(command) = Command::decode(command)
            {
                self.state.apply(&command);
            }
        }
    }

    /// Applies a committed command, and returns its outcome and the purges that it has caused. Returns `None` if a newer
    /// release wrote the command, because this release cannot know the command's effect.
    pub fn apply(&mut self, command: &[u8]) -> Option<(Outcome, Vec<Purge>)> {
        let Ok(command) = Command::decode(command) else {
            self.is_failed = true;
            return None;
        };
        let mut purges = Vec::new();
        let moves = self.state.moves().clone();
        let outcome = self.state.apply_and_list_purges(&command, &mut purges);
        self.has_changed = true;
        if let Outcome::Done(topic) = outcome {
            self.changed_topics.push(topic);
        }
        self.changed_topics.extend(purges.iter().map(|purge| purge.deleted.topic.id));
        let started = self.state.moves().started_except(&moves);
        for changed in started.chain(moves.started_except(self.state.moves())) {
            self.changed_topics.extend(self.state.topics_of(&changed.route));
        }

        // Check the state rather than the command, because the appointment may have been rejected.
        if let Command::LaneLeader { lane, .. } = command
            && let Some(lane) = self.state.lane(lane)
            && lane.leader_id().is_some_and(|leader| leader != self.me)
        {
            Arc::make_mut(&mut self.led_elsewhere).insert(lane.id, lane.epoch);
        }
        Some((outcome, purges))
    }

    /// Replaces the state with a snapshot from the leader. Returns false if this release cannot read the snapshot.
    pub fn install(&mut self, image: &[u8]) -> bool {
        let Ok(state) = State::from_image(image) else {
            self.is_failed = true;
            return false;
        };

        for lane in state.lanes() {
            let Some(before) = self.state.lane(lane.id) else { continue };
            let new_leader = lane.leader_id().filter(|leader| before.leader_id() != Some(*leader));

            // A snapshot does not say who led the epochs that it skips, so assume that another broker led them.
            if before.epoch != lane.epoch || new_leader.is_some_and(|leader| leader != self.me) {
                Arc::make_mut(&mut self.led_elsewhere).insert(lane.id, lane.epoch);
            }
        }

        self.state = state;
        self.has_changed = true;
        // It is unknown which topics changed, so the next view cannot be treated as the successor of an earlier one.
        self.published_version = u64::MAX;
        true
    }

    /// Returns true once after each state change.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Creates the next view for all shards.
    pub fn next_view(&mut self) -> View {
        if self.state.settings().version > CLUSTER_VERSION {
            self.is_failed = true;
        }
        let state = self.state.clone();
        let previous = std::mem::replace(&mut self.published_version, state.version());
        let changed = std::mem::take(&mut self.changed_topics);
        match (self.is_removed, self.is_failed) {
            (true, _) => View::removed(self.me, state),
            (false, true) => View::incomplete(self.me, state),
            (false, false) => View::new(self.me, state, previous, changed)
                .with_placement_version_min(self.placement_version_min)
                .with_led_elsewhere(Arc::clone(&self.led_elsewhere)),
        }
    }
}
