//! Commands for consumer group members, and delivery of their replies and timers.

use std::time::Duration;

use crate::Error;
use crate::engine::group::{GroupConfig, Member, MemberState};
use crate::engine::{ConsumerConfig, ConsumerId, Effects, Engine, Now, OutOfRange, RequestId};

impl<T> Engine<T> {
    /// Starts joining a group. [`Effect::Readable`](crate::engine::Effect::Readable) signals when the member has an
    /// event.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if a name or the subscription is out of bounds.
    pub fn join(
        &mut self,
        now: Now,
        mut config: GroupConfig,
        effects: &mut Effects<T>,
    ) -> Result<ConsumerId, Error> {
        if self.is_closed {
            return Err(Error::Closed);
        }
        config.consumer.rack = config.consumer.rack.or_else(|| self.context.config.rack.clone());
        self.context.now = now.monotonic;
        // The member resets an out-of-range position itself, because it has to report the reset.
        let reading = ConsumerConfig { out_of_range: OutOfRange::Error, ..config.consumer.clone() };
        let state = MemberState::checked(config, &mut self.context)?;

        let id = self.consumers.create(reading);
        self.members.insert(id, state);
        self.member(now, id, effects, |member| member.advance());
        Ok(id)
    }

    /// Acts on a member, then sends everything that may be sent. Returns None if the member has left, or the engine is
    /// closed.
    pub fn member<R>(
        &mut self,
        now: Now,
        id: ConsumerId,
        effects: &mut Effects<T>,
        act: impl FnOnce(&mut Member<'_, T>) -> R,
    ) -> Option<R> {
        self.context.now = now.monotonic;
        let result = self.with_member(id, effects, act);
        self.pump_all(effects);
        result
    }

    /// Number of members and queue workers, including those that are still leaving.
    #[must_use]
    pub fn member_count(&self) -> usize {
        self.members.len() + self.workers.len()
    }

    /// Makes all members leave and all workers drain. Returns one request per member or worker. Each request completes
    /// when that member has left or that worker has drained.
    pub fn dismiss_members(
        &mut self,
        now: Now,
        timeout: Duration,
        effects: &mut Effects<T>,
    ) -> Vec<RequestId> {
        // The handles of these members still exist, so a new consumer must not reuse one of their ids.
        self.consumers.stop_reusing_ids();

        let mut requests = Vec::new();
        for id in self.members.keys().chain(self.workers.keys()).copied().collect::<Vec<_>>() {
            requests.extend(self.member(now, id, effects, |member| member.leave_within(timeout)));
            requests.extend(self.worker(now, id, effects, |worker| worker.drain_within(timeout)));
        }
        requests
    }

    fn with_member<R>(
        &mut self,
        id: ConsumerId,
        effects: &mut Effects<T>,
        act: impl FnOnce(&mut Member<'_, T>) -> R,
    ) -> Option<R> {
        let Self { context: cx, consumers, members, .. } = self;
        let state = members.get_mut(&id)?;
        let result = act(&mut Member { id, state, cx, consumers, effects });
        if state.has_left() {
            members.remove(&id);
            consumers.end(id);
        }
        Some(result)
    }

    /// Delivers replies and timers to their members and queue workers.
    pub(crate) fn advance_members(&mut self, effects: &mut Effects<T>) {
        while let Some((id, answer)) = self.context.requests.for_members.pop_front() {
            if self.workers.contains_key(&id) {
                self.with_worker(id, effects, |worker| {
                    answer.map(|(request, answer)| worker.on_answer(request, answer))
                });
                continue;
            }
            self.with_member(id, effects, |member| {
                if let Some((request, answer)) = answer {
                    member.on_answer(request, answer);
                }
                member.advance();
            });
        }
    }

    pub(crate) fn close_members(&mut self, effects: &mut Effects<T>) {
        while let Some(&id) = self.members.keys().next() {
            self.with_member(id, effects, |member| member.end(Err(Error::Closed)));
        }
    }
}
