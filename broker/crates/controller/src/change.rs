//! The request with which any broker asks the controller leader to change the metadata, and the leader's reply.
//!
//! ```text
//! crc32c u32 (of all that follows) | format u8 = 3 | tag u8 | 0 u16 | token u64 | fields
//! tag 1 TopicCreate:    name, partitions u32, configs
//! tag 2 TopicDelete:    name
//! tag 3 TopicAlter:     name, changes, edits
//! tag 4 BrokerRegister: broker
//! tag 5 Transfer:       check_only u8, lane u32, broker u32
//! tag 6 Drain:          check_only u8, broker u32
//! tag 7 Undrain:        check_only u8, broker u32
//! tag 8 Replace:        check_only u8, lane u32, count u32, count x broker u32
//! tag 9 Remove:         check_only u8, broker u32
//! tag 10 AddLanes:      check_only u8, lane u32, broker u32
//! tag 11 TopicExtend:   name, lane u32
//! tag 12 TopicSetOrdered: topic u32, is_ordered u8
//! tag 13 TopicDeleteById: topic u32
//! tag 14 Access:        now i64, count u32, count x edit
//! tag 15, tag 18:       as tag 1 and tag 11, then the creator
//! tag 16 decided:       version u64, outcome u8, topic u32 (only for outcome 0, else 0), precondition (only for outcome 8)
//! tag 17 refused:       code u16, retry_after_ms u32
//! tag 19 TopicSetQueues: topic u32, digest u32
//! tag 20 GroupAlter:    group, count u32, count x edit
//! tag 21 TopicCreate beside another: as tag 1, then that topic u32, has_creator u8, and the creator
//! tags 30 to 34:        check_only u8, then the fields of SetReplicas, MoveReplica, Erase, SetCopyRate and Upgrade
//! tag 40 Charged:       account, tag u8 (1, 3, 11, 15, 18, 20, 21 or 41), the fields of that tag
//! tag 41 InLanes:       count u32, count x lane u32, tag u8 (1, 3 or 15), the fields of that tag
//! tag 45:               as tag 19, then count u32, count x mark u64
//! tag 55 BrokerAdmit:   broker u32, incarnation u64, accepts_loss u8
//! tag 60 PauseHealing:  check_only u8, is_paused u8
//! tag 65 Bucket:        a change, see `bucket.rs`
//! tag 85, tag 86:       as tag 2 and tag 13, then grace_ms u64
//! tag 87 TopicUndelete: topic u32, name
//! tag 88 TopicsPurge:   count u32, count x topic u32
//! tag 89 TopicsRead:    count u32, count x (topic u32, end u64), now i64
//! tag 90 MovesPlan:     a selection, see `moves/plan.rs`
//! tag 91 MoveStep:      move u64, step
//! outcomes: 0 done, 1 applied, 2 topic exists, 3 unknown topic, 4 invalid, 5 fewer partitions, 6 limit reached,
//!           7 dry run succeeded, 8 failed precondition, 9 to 11 keys would move, 12 quorum too small,
//!           13 refused change of access, with its reason as u8, 14 share used up, 15 protected
//! precondition: number u8, lane u32, broker u32, entries u64, as in an OperateReply
//! ```
//! Names, configs, changes and brokers are encoded as in commands, see `command.rs`.

use corelog_base::account::Account;
use corelog_base::codec::{
    self, DecodeError, Field, Reader, Variants, Writer, read_some, variants, write_optional,
    write_some,
};
use corelog_base::io::time::Wall;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Principal;
use corelog_protocol::ids::{BrokerId, Incarnation, LaneId, Offset, TopicId};
use corelog_protocol::message::{AccessEdit, FailedPrecondition, Operation};

use super::admission;
use super::broker::BrokerRecord;
use super::bucket::BucketChange;
use super::command::{Command, read_creator, read_group, read_marks, read_name};
use super::config::{ConfigEdit, TopicConfigs};
use super::deleted::PurgeReason;
use super::group_configs::GroupConfigEdit;
use super::operation::{self, Observed};
use super::state::{Outcome, State};
use super::topic::{KeyConflict, Topic, TopicChanges};
use crate::moves::{MoveStep, Selection};

const FORMAT: u8 = 3;

/// A change that a user, an operator or a broker requests. The leader turns it into a [`Command`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    TopicCreate {
        name: Box<str>,
        partitions: u32,
        configs: TopicConfigs,
        /// The principal whose quota is charged for the partitions. `None` for a broker, or for a client without a
        /// principal.
        creator: Option<Principal>,
        /// If set, the new partitions go into the same lanes as this topic's partitions.
        beside: Option<TopicId>,
    },
    TopicDelete {
        name: Box<str>,
        /// The grace period. 0 purges the topic at once, and is the only valid value before cluster version 5.
        grace_ms: u64,
    },
    /// Deletes a topic by id, so that a newer topic of the same name is never deleted.
    TopicDeleteById {
        topic: TopicId,
        grace_ms: u64,
    },
    TopicUndelete {
        topic: TopicId,
        name: Box<str>,
    },
    /// Ends the grace period of deleted topics at an operator's request.
    TopicsPurge {
        topics: Vec<TopicId>,
    },
    TopicAlter {
        name: Box<str>,
        changes: TopicChanges,
        edits: Vec<ConfigEdit>,
    },
    /// Reports that Kafka consumers read these topics, each with a partition's end.
    TopicsRead {
        ends: Vec<(TopicId, Offset)>,
        now: Wall,
    },
    /// Chooses target lanes for some partitions, and records their moves.
    MovesPlan {
        selection: Selection,
    },
    MoveStep {
        id: u64,
        step: MoveStep,
    },
    /// Gives a dead-letter topic a partition in this lane, and creates the topic if necessary.
    TopicExtend {
        name: Box<str>,
        lane: LaneId,
        /// The owner of the queue. If the topic has to be created, this principal becomes its creator.
        creator: Option<Principal>,
    },
    /// Records whether any of the topic's queues delivers records in order by key.
    TopicSetOrdered {
        topic: TopicId,
        is_ordered: bool,
    },
    /// Records which queues the topic has: see `Topic::queues_digest`.
    TopicSetQueues {
        topic: TopicId,
        digest: u32,
        marks: Vec<u64>,
    },
    /// Sets or deletes configs of a group.
    GroupAlter {
        group: Box<str>,
        edits: Vec<GroupConfigEdit>,
    },
    /// Creates, extends or alters a topic, or alters a group. The change must stay within the account's share.
    Charged {
        account: Account,
        change: Box<Change>,
    },
    /// Creates or alters a topic, and puts its new partitions into these lanes, one lane per partition.
    InLanes {
        lanes: Vec<LaneId>,
        change: Box<Change>,
    },
    /// Registers a broker or updates its record.
    BrokerRegister {
        record: BrokerRecord,
    },
    /// A broker with empty data directories asks to replace its previous ones: see `admission.rs`.
    BrokerAdmit {
        id: BrokerId,
        incarnation: Incarnation,
        /// Whether the operator accepts losing the records that only the previous directories had.
        accepts_loss: bool,
    },
    /// An operator's command, or a dry run of that command if `check_only` is set. See `operation.rs`.
    Operate {
        operation: Operation,
        check_only: bool,
    },
    /// Changes users, roles and ACL rules, as [`Command::Access`] describes.
    Access {
        now: Wall,
        edits: Vec<AccessEdit>,
    },
    /// An operator's request about the bucket.
    Bucket {
        change: BucketChange,
    },
}

/// A change sent to the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeRequest {
    /// A value that the sender chooses in order to match the reply to the request. 0 if no reply is wanted.
    pub token: u64,
    pub change: Change,
}

/// The leader's reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangeReply {
    pub token: u64,
    pub result: ChangeResult,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeResult {
    /// The result, together with the state version in which the change takes effect.
    Decided { outcome: Outcome, version: u64 },
    /// The change was not proposed, or its outcome is unknown. `code` says which.
    Refused { code: ErrorCode, retry_after_ms: u32 },
}

impl Change {
    /// Returns the change itself, without the wrappers that name the paying account and the client's chosen lanes.
    pub fn innermost(&self) -> &Self {
        match self {
            Self::Charged { change, .. } | Self::InLanes { change, .. } => change.innermost(),
            change => change,
        }
    }

    /// Builds the command for this change. Only an operator's command and an admission need `observed`.
    ///
    /// # Errors
    /// The outcome, if it is already known without proposing a command.
    pub fn command(
        &self,
        state: &State,
        observed: Option<Observed<'_>>,
    ) -> Result<Command, Outcome> {
        match self {
            Self::TopicCreate { name, partitions, configs, creator, beside } => {
                let mut command = state.topic_create_with(name, *partitions, configs.clone())?;
                if let (Command::TopicCreate { lanes, .. }, Some(other)) = (&mut command, beside) {
                    let other = state.topic_with_id(*other).ok_or(Outcome::UnknownTopic)?;
                    let of_other = other.assignments.iter().map(|assignment| assignment.lane);
                    *lanes = of_other.cycle().take(lanes.len()).collect();
                }
                Ok(command.with_creator(creator.as_ref()))
            }
            Self::TopicDelete { name, grace_ms } => {
                Ok(deletion(state.topic(name).ok_or(Outcome::UnknownTopic)?, *grace_ms))
            }
            &Self::TopicDeleteById { topic, grace_ms } => {
                Ok(deletion(state.topic_with_id(topic).ok_or(Outcome::UnknownTopic)?, grace_ms))
            }
            Self::TopicUndelete { topic, name } => {
                state.deleted_topics().get(*topic).ok_or(Outcome::UnknownTopic)?;
                if state.topic(name).is_some() {
                    return Err(Outcome::TopicExists);
                }
                Ok(Command::TopicUndelete { topic: *topic, name: name.clone() })
            }
            Self::TopicsPurge { topics } => {
                if topics.iter().all(|id| state.deleted_topics().get(*id).is_none()) {
                    return Err(Outcome::UnknownTopic);
                }
                Ok(state.topics_purge(topics.clone(), PurgeReason::Requested))
            }
            Self::TopicsRead { ends, now } => state.topics_read(ends, *now),
            Self::MovesPlan { selection } => {
                Ok(Command::MovesPlan { routes: selection.plan(state).or(Err(Outcome::Invalid))? })
            }
            &Self::MoveStep { id, step } => Ok(Command::MoveStep { id, step }),
            Self::TopicAlter { name, changes, edits } => state.topic_alter(name, *changes, edits),
            Self::TopicExtend { name, lane, creator } => {
                let command = state.topic_extend(name, *lane)?.with_creator(creator.as_ref());
                // Try the command on a copy of the state first. The sender retries its request, so proposing commands
                // that a quota rejects would fill the log.
                match state.clone().apply(&command) {
                    refused @ Outcome::AccessRefused(_) => Err(refused),
                    _ => Ok(command),
                }
            }
            &Self::TopicSetOrdered { topic, is_ordered } => match state.topic_with_id(topic) {
                None => Err(Outcome::UnknownTopic),
                // Nothing to propose. This is common, because the sender retries its request until the change appears
                // in its own view.
                Some(found) if found.has_ordered_queue == is_ordered => Err(Outcome::Done(topic)),
                Some(_) => Ok(Command::TopicSetOrdered { topic, is_ordered }),
            },
            &Self::TopicSetQueues { topic, digest, ref marks } => {
                state.topic_set_queues(topic, digest, marks)
            }
            Self::GroupAlter { group, edits } => {
                Ok(Command::GroupAlter { group: group.clone(), edits: edits.clone() })
            }
            Self::Charged { account, change } => {
                let command = Box::new(change.command(state, observed)?);
                let charged = Command::Charged { account: account.clone(), command };
                // Try the command on a copy of the state first. The account may retry its request indefinitely, and
                // rejected commands would fill the log.
                match state.clone().apply(&charged) {
                    Outcome::ShareUsedUp => Err(Outcome::ShareUsedUp),
                    _ => Ok(charged),
                }
            }
            Self::InLanes { lanes: chosen, change } => {
                change.command(state, observed)?.in_lanes(chosen).ok_or(Outcome::Invalid)
            }
            Self::BrokerRegister { record } => state.broker_register(record),
            &Self::BrokerAdmit { id, incarnation, accepts_loss } => {
                let cluster =
                    observed.and_then(|observed| observed.cluster).ok_or(Outcome::Invalid)?;
                admission::command(state, id, incarnation, accepts_loss, cluster)
            }
            Self::Access { now, edits } => match state.access().edited(edits, *now) {
                Ok(_) => Ok(Command::Access { now: *now, edits: edits.clone() }),
                Err(error) => Err(Outcome::AccessRefused(error)),
            },
            Self::Bucket { change } => Ok(Command::Bucket { change: change.clone() }),
            Self::Operate { operation, check_only } => {
                match operation::command(operation, state, observed) {
                    Err(precondition) => Err(Outcome::PreconditionFailed(precondition)),
                    Ok(_) if *check_only => Err(Outcome::CheckPassed),
                    Ok(command) => Ok(command),
                }
            }
        }
    }
}

fn deletion(topic: &Topic, grace_ms: u64) -> Command {
    if grace_ms == 0 {
        // Deleting by name is safe here. A creation or an undelete is proposed only while its name is free, so no other
        // topic can take this name before the command applies.
        return Command::TopicDeleteAndPurge { name: topic.name.clone() };
    }
    Command::TopicDelete { topic: topic.id, deleted_at: Wall(0), grace_ms }
}

impl ChangeRequest {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, &self.token, &self.change)
    }

    /// # Errors
    /// If the bytes are not valid output of `encode`.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(FORMAT, bytes).map(|(token, change)| Self { token, change })
    }
}

variants!(Change {
    1 => TopicCreate { name(read_name), partitions, configs } without { creator, beside },
    15 => TopicCreate { name(read_name), partitions, configs, creator(read_some_creator, write_some) } without { beside },
    21 => TopicCreate {
        name(read_name), partitions, configs, beside(read_some, write_some), creator(read_optional_creator, write_optional)
    },
    2 => TopicDelete { name(read_name) } without { grace_ms },
    85 => TopicDelete { name(read_name), grace_ms(read_grace) },
    3 => TopicAlter { name(read_name), changes, edits },
    4 => BrokerRegister { record },
    11 => TopicExtend { name(read_name), lane } without { creator },
    18 => TopicExtend { name(read_name), lane, creator(read_some_creator, write_some) },
    12 => TopicSetOrdered { topic, is_ordered },
    13 => TopicDeleteById { topic } without { grace_ms },
    86 => TopicDeleteById { topic, grace_ms(read_grace) },
    14 => Access { now, edits },
    19 => TopicSetQueues { topic, digest } without { marks },
    45 => TopicSetQueues { topic, digest, marks(read_marks) },
    20 => GroupAlter { group(read_group), edits },
    40 => Charged { account, change(read_charged, write_nested) },
    41 => InLanes { lanes, change(read_in_lanes, write_nested) },
    55 => BrokerAdmit { id, incarnation, accepts_loss },
    65 => Bucket { change },
    87 => TopicUndelete { topic, name(read_name) },
    88 => TopicsPurge { topics },
    89 => TopicsRead { ends, now },
    90 => MovesPlan { selection },
    91 => MoveStep { id, step },
    _ => Operate { check_only, ..operation },
});

fn read_some_creator(reader: &mut Reader<'_>) -> Result<Option<Principal>, DecodeError> {
    read_creator(reader).map(Some)
}

fn read_optional_creator(reader: &mut Reader<'_>) -> Result<Option<Principal>, DecodeError> {
    reader.get::<bool>()?.then(|| read_creator(reader)).transpose()
}

fn read_grace(reader: &mut Reader<'_>) -> Result<u64, DecodeError> {
    reader.get_if(|grace_ms: &u64| *grace_ms > 0)
}

fn read_charged(reader: &mut Reader<'_>) -> Result<Box<Change>, DecodeError> {
    let tag = reader.get_if(|tag: &u8| matches!(tag, 1 | 3 | 11 | 15 | 18 | 20 | 21 | 41))?;
    Change::read_fields(tag, reader).map(Box::new)
}

fn read_in_lanes(reader: &mut Reader<'_>) -> Result<Box<Change>, DecodeError> {
    let tag = reader.get_if(|tag: &u8| matches!(tag, 1 | 3 | 15))?;
    Change::read_fields(tag, reader).map(Box::new)
}

fn write_nested(writer: &mut Writer, change: &Change) {
    writer.put(change);
}

impl ChangeReply {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, &self.token, &self.result)
    }

    /// # Errors
    /// If the bytes are not valid output of `encode`.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(FORMAT, bytes).map(|(token, result)| Self { token, result })
    }
}

variants!(ChangeResult {
    16 => Decided { version, outcome },
    17 => Refused { code, retry_after_ms },
});

impl Field for Outcome {
    fn write(&self, writer: &mut Writer) {
        let (number, topic) = match *self {
            Outcome::Done(topic) => (0, topic.0),
            Outcome::Applied => (1, 0),
            Outcome::TopicExists => (2, 0),
            Outcome::UnknownTopic => (3, 0),
            Outcome::Invalid => (4, 0),
            Outcome::FewerPartitions => (5, 0),
            Outcome::LimitReached => (6, 0),
            Outcome::CheckPassed => (7, 0),
            Outcome::PreconditionFailed(_) => (8, 0),
            Outcome::KeysWouldMove(KeyConflict::Compacted) => (9, 0),
            Outcome::KeysWouldMove(KeyConflict::OrderedQueue) => (10, 0),
            Outcome::KeysWouldMove(KeyConflict::AlreadyMoved) => (11, 0),
            Outcome::QuorumTooSmall => (12, 0),
            Outcome::AccessRefused(_) => (13, 0),
            Outcome::ShareUsedUp => (14, 0),
            Outcome::Protected => (15, 0),
        };
        writer.u8(number);
        writer.u32(topic);
        if let Outcome::PreconditionFailed(precondition) = *self {
            let (number, lane, broker, entries) = precondition.to_wire();
            writer.u8(number);
            writer.u32(lane);
            writer.u32(broker);
            writer.u64(entries);
        }
        if let Outcome::AccessRefused(error) = self {
            writer.put(error);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match (reader.u8()?, reader.u32()?) {
            (0, topic) => Outcome::Done(TopicId(topic)),
            (1, 0) => Outcome::Applied,
            (2, 0) => Outcome::TopicExists,
            (3, 0) => Outcome::UnknownTopic,
            (4, 0) => Outcome::Invalid,
            (5, 0) => Outcome::FewerPartitions,
            (6, 0) => Outcome::LimitReached,
            (7, 0) => Outcome::CheckPassed,
            (8, 0) => {
                let number = reader.u8()?;
                let (lane, broker) = (reader.u32()?, reader.u32()?);
                let precondition =
                    FailedPrecondition::from_wire(number, lane, broker, reader.u64()?);
                Outcome::PreconditionFailed(precondition.map_err(|_| DecodeError)?)
            }
            (9, 0) => Outcome::KeysWouldMove(KeyConflict::Compacted),
            (10, 0) => Outcome::KeysWouldMove(KeyConflict::OrderedQueue),
            (11, 0) => Outcome::KeysWouldMove(KeyConflict::AlreadyMoved),
            (12, 0) => Outcome::QuorumTooSmall,
            (13, 0) => Outcome::AccessRefused(reader.get()?),
            (14, 0) => Outcome::ShareUsedUp,
            (15, 0) => Outcome::Protected,
            _ => return Err(DecodeError),
        })
    }
}

#[cfg(test)]
mod tests {
    use corelog_protocol::ids::BrokerId;

    use super::*;
    use crate::config::tests::{configs, set};

    fn asked() -> Vec<ChangeRequest> {
        let configs = configs(&[("retention.ms", "5")]);
        let edits = vec![set("segment.ms", "7")];
        let changes =
            TopicChanges { retention_ms: Some(0), retention_bytes: Some(9), ..Default::default() };
        let record = BrokerRecord { rack: "r1".into(), ..BrokerRecord::for_test(BrokerId(4), 2) };
        let operate = |operation| Change::Operate { operation, check_only: true };
        let changes = vec![
            Change::TopicCreate {
                name: "a".into(),
                partitions: 3,
                configs: configs.clone(),
                creator: None,
                beside: None,
            },
            Change::TopicCreate {
                name: "a".into(),
                partitions: 3,
                configs,
                creator: Principal::user("shop").ok(),
                beside: None,
            },
            Change::TopicExtend {
                name: "a".into(),
                lane: LaneId(3),
                creator: Principal::user("shop").ok(),
            },
            Change::TopicDeleteById { topic: TopicId(3), grace_ms: 0 },
            Change::Charged {
                account: Account::of_client([10, 0, 0, 1].into(), "shop"),
                change: Box::new(Change::GroupAlter { group: "mails".into(), edits: Vec::new() }),
            },
            Change::TopicDelete { name: "orders".into(), grace_ms: 0 },
            Change::TopicDelete { name: "orders".into(), grace_ms: 9 },
            Change::TopicDeleteById { topic: TopicId(4), grace_ms: 9 },
            Change::TopicUndelete { topic: TopicId(4), name: "orders".into() },
            Change::TopicsPurge { topics: vec![TopicId(4)] },
            Change::TopicsRead { ends: vec![(TopicId(3), Offset(7))], now: Wall(9) },
            Change::InLanes {
                lanes: vec![LaneId(2), LaneId(1)],
                change: Box::new(Change::TopicAlter { name: "a".into(), changes, edits: vec![] }),
            },
            Change::TopicAlter { name: "orders".into(), changes, edits },
            Change::BrokerRegister { record },
            Change::TopicSetOrdered { topic: TopicId(3), is_ordered: true },
            Change::TopicSetQueues { topic: TopicId(3), digest: 64, marks: Vec::new() },
            Change::TopicSetQueues { topic: TopicId(3), digest: 64, marks: vec![5, 6] },
            Change::GroupAlter { group: "mails".into(), edits: Vec::new() },
            Change::Access {
                now: Wall(5),
                edits: vec![AccessEdit::DeleteUser { name: "a".into() }],
            },
            operate(Operation::Transfer { lane: LaneId(3), to: BrokerId(2) }),
            operate(Operation::Drain { broker: BrokerId(2) }),
            operate(Operation::Undrain { broker: BrokerId(2) }),
            operate(Operation::Replace {
                lane: LaneId(3),
                replicas: vec![BrokerId(2), BrokerId(4)],
            }),
            operate(Operation::Remove { broker: BrokerId(2) }),
            operate(Operation::AddLanes { broker: BrokerId(2), up_to: LaneId(3) }),
        ];
        (7..).zip(changes).map(|(token, change)| ChangeRequest { token, change }).collect()
    }

    fn replies() -> Vec<ChangeReply> {
        let decided = |outcome| ChangeResult::Decided { outcome, version: 1 << 40 };
        let (lane, broker) = (LaneId(3), BrokerId(2));
        let results = [
            decided(Outcome::Done(TopicId(6))),
            decided(Outcome::Applied),
            decided(Outcome::TopicExists),
            decided(Outcome::UnknownTopic),
            decided(Outcome::Invalid),
            decided(Outcome::FewerPartitions),
            decided(Outcome::LimitReached),
            decided(Outcome::ShareUsedUp),
            decided(Outcome::Protected),
            decided(Outcome::QuorumTooSmall),
            decided(Outcome::AccessRefused(crate::access::AccessError::LastAdmin)),
            decided(Outcome::CheckPassed),
            decided(Outcome::KeysWouldMove(KeyConflict::OrderedQueue)),
            decided(Outcome::PreconditionFailed(FailedPrecondition::Behind {
                lane,
                broker,
                entries: 1 << 40,
            })),
            decided(Outcome::PreconditionFailed(FailedPrecondition::HasReplicas { lane, broker })),
            ChangeResult::Refused { code: ErrorCode::NotLeader, retry_after_ms: 50 },
        ];
        results.into_iter().map(|result| ChangeReply { token: 3, result }).collect()
    }

    #[test]
    fn requests_and_replies_round_trip_and_corrupt_ones_are_refused() {
        for asked in asked() {
            let bytes = asked.encode();
            assert_eq!(ChangeRequest::decode(&bytes), Ok(asked));
            assert_eq!(ChangeReply::decode(&bytes), Err(DecodeError));
            corelog_testkit::assert_rejects_damage(&bytes, ChangeRequest::decode);
        }
        for reply in replies() {
            let bytes = reply.encode();
            assert_eq!(ChangeReply::decode(&bytes), Ok(reply));
            assert_eq!(ChangeRequest::decode(&bytes), Err(DecodeError));
            corelog_testkit::assert_rejects_damage(&bytes, ChangeReply::decode);
        }
    }

    #[test]
    fn request_with_invalid_topic_name_is_refused() {
        let change = Change::TopicDelete { name: "a b".into(), grace_ms: 0 };
        let bytes = ChangeRequest { token: 1, change }.encode();
        assert_eq!(ChangeRequest::decode(&bytes), Err(DecodeError));
    }
}
