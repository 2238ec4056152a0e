//! Ends a transaction in a lane: `End`, a marker for each partition, the outcome in each enlisted journal, and `Done`.

use corelog_api::transaction::CommitMessage;
use corelog_api::{Caller, Refusal, Subject};
use corelog_connections::route::unknown_partition;
use corelog_lanes::own_batch::append_for_transaction;
use corelog_log::{AppendError, LaneTransaction, TransactionEntry, TransactionNumber};
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    TransactionProducers, TransactionProducersReply, TransactionReply,
};
use corelog_step::{Cx, LaneIndex};

use super::joining::queues_of;
use super::{
    Answer, Halt, Journals, Participant, ParticipantHandler, append_entry, halt_unless_appended,
};

/// The outcome of a transaction, from its coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Decision {
    pub producer: ProducerId,
    pub number: Offset,
    pub outcome: TransactionOutcome,
    pub decided_end: Offset,
}

impl Participant {
    pub(super) fn on_decision(&mut self, decision: Decision) {
        if !self.decisions.contains(&decision) {
            self.decisions.push_back(decision);
        }
    }
}

impl ParticipantHandler<'_> {
    /// Lists the producers of a partition, and asks the coordinator to abort the transaction in `request.abort`. The
    /// caller has confirmed the leadership.
    pub fn on_producers(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        request: &TransactionProducers,
    ) {
        let result = self
            .describe_producers(cx, request)
            .map(|reply| TransactionReply::Producers(reply).into());
        self.connections.reply(cx, caller, result);
    }

    fn describe_producers(
        &mut self,
        cx: &Cx<'_>,
        request: &TransactionProducers,
    ) -> Result<TransactionProducersReply, Refusal> {
        let partition = self
            .partitions
            .get(request.partition)
            .ok_or_else(|| unknown_partition(cx, request.partition))?;
        let lane = &self.lanes[partition.lane()];
        if let Some(code) = lane.read_error() {
            return Err(Refusal::retry_soon(code, "this broker cannot serve the partition now"));
        }

        // Only the coordinator may abort, so that an operator cannot break a transaction's atomicity.
        let open = lane
            .log()
            .transactions()
            .get(request.abort)
            .filter(|transaction| transaction.outcome.is_none());
        let number = open.and_then(|open| match open.number {
            TransactionNumber::Coordinated(number) => Some(number),
            TransactionNumber::Unknown => Some(Offset(0)),
            TransactionNumber::Atomic(_) => None,
        });
        self.out.extend(number.map(|number| CommitMessage::Abort {
            producer: request.abort,
            lane: lane.id(),
            number,
        }));
        Ok(TransactionProducersReply {
            producers: lane
                .log()
                .transactions()
                .describe_producers(lane.log().producers(), request.partition),
        })
    }

    /// Takes over the unfinished work of an earlier leader or of an abandoned write.
    pub(super) fn adopt_unfinished(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        participant: &mut Participant,
    ) {
        let mut torn = Vec::new();
        for transaction in self.lanes[lane].log().transactions().unfinished() {
            let (producer, number) = (transaction.producer.id, transaction.number);
            let has_job = || {
                queues_of(&participant.queues, producer).any(|(_, queue)| queue.has_begun_atomic())
            };
            if transaction.outcome.is_some() {
                participant.endings.entry(producer).or_default();
            } else if matches!(number, TransactionNumber::Atomic(_)) && !has_job() {
                torn.push((producer, number));
            }
        }
        let outcome = TransactionOutcome::Abort;
        for (producer, number) in torn {
            let end = TransactionEntry::End { producer, number, outcome, decided_end: Offset(0) };
            if append_entry(cx, &mut self.lanes[lane], &end).is_ok() {
                participant.endings.entry(producer).or_default();
            }
        }
    }

    pub(super) fn advance_endings(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        participant: &mut Participant,
    ) {
        while let Some(&decision) = participant.decisions.front()
            && self.append_end(cx, lane, participant, decision).is_ok()
        {
            participant.decisions.pop_front();
        }
        for producer in participant.endings.keys().copied().collect::<Vec<_>>() {
            self.advance_ending(cx, lane, participant, producer);
        }
    }

    fn append_end(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        participant: &mut Participant,
        decision: Decision,
    ) -> Result<(), Halt> {
        let Decision { producer, outcome, decided_end, .. } = decision;
        let lane = &mut self.lanes[lane];
        let number = TransactionNumber::Coordinated(decision.number);
        // Rule 3: match on the transaction number, so that a decision that is delivered twice cannot end the producer's
        // next transaction.
        let transaction = lane
            .log()
            .transactions()
            .get(producer)
            .filter(|transaction| transaction.has_number(number));
        let is_here = transaction.is_some();
        let has_end = transaction.is_some_and(|found| found.outcome.is_some());

        // Rule 2: append `End` even if no transaction is open here. This leader may have been deposed, and its
        // successor may have records of the transaction. This replica can prove that it is still the leader only by
        // committing an entry.
        if !has_end {
            append_entry(
                cx,
                lane,
                &TransactionEntry::End { producer, number, outcome, decided_end },
            )?;
        }

        if is_here {
            participant.endings.entry(producer).or_default();
        } else {
            let confirmation =
                CommitMessage::Confirm { producer, lane: lane.id(), number: decision.number };
            participant.hold(cx, lane, Answer::Confirm(confirmation));
        }
        Ok(())
    }

    /// Continues a transaction whose `End` has been appended. The transaction is removed from `endings` when its `Done`
    /// is appended.
    pub(super) fn advance_ending(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        participant: &mut Participant,
        producer: ProducerId,
    ) {
        let Some(mut journals) = participant.endings.remove(&producer) else { return };
        let Some(transaction) = self.lanes[lane].log().transactions().get(producer).cloned() else {
            return;
        };
        let Some(outcome) = transaction.outcome else { return };
        if self.finish(cx, lane, &transaction, outcome, &mut journals).is_err() {
            participant.endings.insert(producer, journals);
            return;
        }
        if let TransactionNumber::Coordinated(number) = transaction.number {
            let confirmation =
                CommitMessage::Confirm { producer, lane: self.lanes[lane].id(), number };
            participant.hold(cx, &self.lanes[lane], Answer::Confirm(confirmation));
        }
        let waiting = queues_of(&participant.queues, producer).map(|(writer, _)| writer.clone());
        participant.ready.extend(waiting);
    }

    fn finish(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        transaction: &LaneTransaction,
        outcome: TransactionOutcome,
        journals: &mut Journals,
    ) -> Result<(), Halt> {
        for &(partition, _) in &transaction.spans {
            let lane = &mut self.lanes[lane];
            let result = append_for_transaction(lane, |log| {
                log.append_marker(&mut cx.io(), partition, transaction.producer, outcome)
            });
            // A purged partition needs no marker. A deleted one gets it, because it may be undeleted.
            if !matches!(result, Err(AppendError::UnknownPartition)) {
                // The marker makes the whole transaction readable, so every long poll completes.
                lane.push_own_batch(
                    partition,
                    &halt_unless_appended(result)?,
                    1,
                    u32::MAX,
                    cx.now.monotonic,
                );
            }
        }

        // This function is called again after each halt. `journals` lists the journals that already have the outcome.
        for &state in &transaction.states {
            if !journals.0.contains_key(&state)
                && !cx.view.state().is_purged(state.without_queue_state())
            {
                journals.0.insert(
                    state,
                    self.end_in_journal(cx, state, transaction.producer.id, outcome)?,
                );
            }
        }

        // `Done` comes last: a new leader that finds it does nothing more for this transaction.
        if !journals.are_appended(self.lanes[lane].log()) {
            return Err(Halt::Blocked);
        }
        append_entry(
            cx,
            &mut self.lanes[lane],
            &TransactionEntry::Done { producer: transaction.producer.id },
        )
    }

    /// Applies the outcome to the groups or queues of a state partition. Returns the end offset of its journal.
    fn end_in_journal(
        &mut self,
        cx: &mut Cx<'_>,
        state: PartitionId,
        producer: ProducerId,
        outcome: TransactionOutcome,
    ) -> Result<Offset, Refusal> {
        if state == state.queue_state() {
            return self.queues().change_for_transaction(
                cx,
                state.without_queue_state(),
                true,
                |queue, context| queue.end_transaction(context, producer, outcome),
            );
        }
        self.groups().change_for_transaction(
            cx,
            state,
            &Subject::Unauthenticated,
            true,
            |coordinator, context, journal| {
                coordinator.end_transaction(context, journal, producer, outcome);
                Ok(())
            },
        )
    }
}
