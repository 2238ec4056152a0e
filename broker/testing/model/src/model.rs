//! The protocol as a [`stateright::Model`]: the steps that are possible in a state, and their effects.

use stateright::{Model, Property};

use crate::action::Action;
use crate::config::Config;
use crate::log::Slot;
use crate::state::{Role, State};
use crate::{authority, faults, incarnations, leader, properties, repair, replica};

/// A lane within given bounds.
#[derive(Clone, Copy, Debug)]
pub struct Lane(pub Config);

impl Model for Lane {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::first(&self.0)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.violation.is_some() {
            return;
        }
        let count = state.replicas.len();
        if authority::may_enter(state, &self.0) {
            actions.push(Action::Enter);
        }
        if state.changes > 0 {
            let sets =
                (0..1 << count).filter(|members| authority::may_change(state, &self.0, *members));
            actions.extend(sets.map(|members| Action::Change { members }));
        }
        if authority::may_finish_change(state) {
            actions.push(Action::FinishChange);
        }
        for id in 0..count {
            self.steps_in_a_fence(state, id, actions);
            self.steps_in_an_epoch(state, id, actions);
            self.faults(state, id, actions);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let config = &self.0;
        let mut next = last.clone();
        let state = &mut next;
        match action {
            Action::Enter => authority::enter(state),
            Action::Change { members } => authority::change(state, config, members),
            Action::Promise { id, epoch } => replica::promise(state, config, id, epoch),
            Action::Answer { id } => {
                let answer = replica::answer(state, config, id)?;
                replica::send_answer(state, id, answer);
            }
            Action::Appoint { id, position } => authority::appoint(state, config, id, position),
            Action::FinishChange => authority::finish_change(state),
            Action::Begin { id } => leader::begin(state, config, id),
            Action::Append { id } => leader::append(state, id),
            Action::Match { id } => replica::match_leader(state, config, id),
            Action::Receive { id } => replica::receive(state, id),
            Action::Flush { id } => replica::flush(state, config, id),
            Action::SyncTruncation { id } => replica::sync_truncation(state, config, id),
            Action::Repair { id, lsn } => repair::repair(state, config, id, lsn),
            Action::Fetch { id, from } => repair::fetch(state, config, id, from),
            Action::Fill { id, from } => repair::fill(state, id, from),
            Action::Crash { id, left } => faults::crash(state, config, id, left),
            Action::Corrupt { id, lsn } => faults::rot(state, id, lsn),
            Action::LoseDisk { id } => faults::wipe(state, config, id),
            Action::Retire { id } => incarnations::retire(state, id),
            Action::Admit { id } => incarnations::admit(state, config, id),
            Action::RetiredAck { id } => incarnations::acknowledge_as_retired(state, config, id),
        }
        next.tidy();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Lane>> {
        properties::all(&self.0)
    }
}

impl Lane {
    fn steps_in_a_fence(&self, state: &State, id: usize, actions: &mut Vec<Action>) {
        let config = &self.0;
        for epoch in 1..=state.epoch {
            if replica::may_promise(state, config, id, epoch) {
                actions.push(Action::Promise { id, epoch });
            }
        }
        if let Some(answer) = replica::answer(state, config, id)
            && !state.replicas[id].answers.contains(&answer)
        {
            actions.push(Action::Answer { id });
        }
        let mut last = None;
        for answer in &state.replicas[id].answers {
            if last != Some(answer.readable_end)
                && authority::may_appoint(state, config, id, answer.readable_end)
            {
                actions.push(Action::Appoint { id, position: answer.readable_end });
            }
            last = Some(answer.readable_end);
        }
        for from in (0..state.replicas.len()).filter(|&from| from != id) {
            if repair::may_fetch(state, config, id, from) {
                actions.push(Action::Fetch { id, from });
            }
            if repair::may_fill(state, id, from).is_some() {
                actions.push(Action::Fill { id, from });
            }
        }
    }

    fn steps_in_an_epoch(&self, state: &State, id: usize, actions: &mut Vec<Action>) {
        let log = &state.replicas[id].log;
        if leader::may_begin(state, &self.0, id) {
            actions.push(Action::Begin { id });
        }
        if leader::may_append(state, &self.0, id) {
            actions.push(Action::Append { id });
        }
        if replica::may_match(state, id) {
            actions.push(Action::Match { id });
        }
        if replica::may_receive(state, id) {
            actions.push(Action::Receive { id });
        }
        if log.iter().any(Slot::is_volatile) {
            actions.push(Action::Flush { id });
        }
        if state.replicas[id].before_truncation.is_some() {
            actions.push(Action::SyncTruncation { id });
        }
        for lsn in 1..=log.len() {
            if repair::replacement(state, id, lsn).is_some() {
                actions.push(Action::Repair { id, lsn });
            }
        }
    }

    fn faults(&self, state: &State, id: usize, actions: &mut Vec<Action>) {
        let replica = &state.replicas[id];
        let may_lose = replica.role != Role::Waiting
            || replica.before_truncation.is_some()
            || replica.promised != replica.promised_durably
            || replica.log.iter().any(Slot::is_volatile);
        if state.crashes > 0 && may_lose {
            let left = faults::logs_after_crash(replica, &self.0);
            actions.extend(left.into_iter().map(|left| Action::Crash { id, left }));
        }
        if state.rots > 0 {
            let durable = (1..=replica.log.len())
                .filter(|&lsn| matches!(replica.log.at(lsn), Slot::Durable(_)));
            actions.extend(durable.map(|lsn| Action::Corrupt { id, lsn }));
        }
        if state.wipes > 0 && !replica.has_lost_disk && !replica.log.is_empty() {
            actions.push(Action::LoseDisk { id });
        }

        if incarnations::may_retire(state, &self.0, id) {
            actions.push(Action::Retire { id });
        }
        if self.0.retirements > 0 && replica.has_lost_disk {
            actions.push(Action::Admit { id });
        }
        if incarnations::epoch_of_retired_ack(state, id).is_some() {
            actions.push(Action::RetiredAck { id });
        }
    }
}
