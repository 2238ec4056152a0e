//! Plans the new cluster from a set of surveys. The plan depends on nothing else, so every host computes the same plan.
//!
//! The newest metadata is kept. Each lane stays on the survivor whose intact log is the most up to date according to
//! Raft's comparison rule. That log contains every committed entry from the other intact logs. A damaged log is kept
//! only if no intact log exists.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use corelog_base::io::time::Wall;
use corelog_controller::moves::Route;
use corelog_controller::{BrokerRecord, LaneReplica, State};
use corelog_protocol::ids::{BrokerId, ClusterId, LaneId, PartitionId};
use corelog_restore::NewestPoint;

use super::survey::{LaneCopy, PartitionCopy, Survey};
use crate::ConfigError;

/// The most partitions that the report lists per lane.
const NAMES_MAX: usize = 20;

/// The new cluster's members, metadata and lane placement. `Display` reports the losses to the operator.
#[derive(Debug)]
pub(super) struct Plan {
    /// The surveys, sorted by old broker number. The brokers get new numbers in this order, starting at 1.
    surveys: Vec<Survey>,
    /// The placement of each lane, in lane order.
    choices: Vec<Choice>,
    metadata: State,
    /// The first partition id that is unknown to the metadata of all survivors. The lanes may still contain partitions
    /// with this id or higher.
    known_partition_end: PartitionId,
    /// The partitions whose longest copy is in another lane than the old metadata says.
    moved: Vec<PartitionCopy>,
}

/// The placement of one lane.
#[derive(Debug)]
struct Choice {
    lane: LaneId,
    replica: LaneReplica,
    /// The chosen replica. `None` if no survivor has the lane, in which case the lane starts empty.
    copy: Option<LaneCopy>,
}

impl Plan {
    pub fn new(mut surveys: Vec<Survey>) -> Result<Self, ConfigError> {
        surveys.sort_by_key(|survey| (survey.number, survey.incarnation.0));
        for (one, next) in surveys.iter().zip(surveys.iter().skip(1)) {
            let (first, second) = (one.number, next.number);
            if one.cluster != next.cluster {
                return Err(ConfigError(format!(
                    "Brokers {first} and {second} belong to different clusters: name the survivors of only one."
                )));
            }
            if one.incarnation == next.incarnation {
                return Err(ConfigError(format!(
                    "Two surveys describe broker {first}: name only the newer one."
                )));
            }
        }

        let newest = surveys.iter().map(|survey| &survey.metadata).max_by_key(|old| old.version());
        let Some(old) = newest else {
            return Err(ConfigError("Name the data directories of a stopped broker.".into()));
        };
        let mut choices = Vec::new();
        for lane in old.lanes() {
            choices.extend(choose(&surveys, lane.id, &choices));
        }

        // A sole survivor becomes a standalone broker, which is not registered in the metadata.
        let record = |(number, survey): (u32, &Survey)| {
            let (directories, version) = (survey.directories[..].into(), old.settings().version);
            BrokerRecord::awaited(BrokerId(number), survey.incarnation, directories, version)
        };
        let brokers = (1..).zip(&surveys).filter(|_| surveys.len() > 1).map(record).collect();
        let mut metadata = old.recovered(brokers, choices.iter().map(|choice| choice.replica));

        let partition_end = surveys.iter().map(|survey| survey.partition_end).max();
        let partition_end = partition_end.unwrap_or(old.next_partition());
        let known_partition_end = old.next_partition();
        metadata.give_up_partitions_below(partition_end);

        let moved = moved_partitions(&surveys, &choices, old);
        for &PartitionCopy { partition, lane: target, .. } in &moved {
            let Some(source) = old.topic_of(partition).and_then(|it| it.assignment(partition))
            else {
                continue;
            };
            let copy =
                choices.iter().find(|choice| choice.lane == source.lane).and_then(|it| it.copy);
            let route = Route { source: source.lane, target, partitions: vec![partition] };
            metadata.switch_lanes(&route, copy.map(|copy| copy.position.epoch).unwrap_or_default());
        }
        Ok(Self { surveys, choices, metadata, known_partition_end, moved })
    }

    /// Fails if the plan discards readable records, unless the operator accepts that.
    pub fn check_discards(&self, accepts_loss: bool) -> Result<(), ConfigError> {
        match self.discards() {
            lines if lines.is_empty() || accepts_loss => Ok(()),
            lines => {
                Err(ConfigError(lines + "Nothing was changed. To proceed, add --accept-loss."))
            }
        }
    }

    pub fn cluster(&self) -> ClusterId {
        ClusterId(self.surveys.iter().map(|survey| survey.nonce.0).fold(0, u128::wrapping_add))
    }

    pub fn metadata(&self) -> &State {
        &self.metadata
    }

    /// When any survivor last appended to a lane.
    pub fn append_time(&self) -> Wall {
        self.surveys.iter().map(|survey| survey.append_time).max().unwrap_or_default()
    }

    /// The survivors with their new numbers.
    pub fn members(&self) -> impl Iterator<Item = (u32, &Survey)> {
        (1..).zip(&self.surveys)
    }

    pub fn places(&self) -> impl Iterator<Item = (LaneId, LaneReplica)> {
        self.choices.iter().map(|choice| (choice.lane, choice.replica))
    }

    pub fn starts_empty(&self, lane: LaneId) -> bool {
        self.choices.iter().any(|choice| choice.lane == lane && choice.copy.is_none())
    }

    /// Returns one line for each lane in which the restore point has entries that the chosen replica lacks.
    pub fn shortfalls(&self, point: &NewestPoint) -> Vec<String> {
        let mut lines = Vec::new();
        if self.known_partition_end < point.next_partition {
            lines.push("  The survivors' metadata lacks topics or partitions.".into());
        }
        for &(lane, cut) in &point.cuts {
            let choice = self.choices.iter().find(|choice| choice.lane == lane);
            let flaw = match choice.and_then(|choice| choice.copy) {
                None => "is not on any survivor",
                Some(copy) if copy.position < cut || copy.position.end < cut.end => {
                    "is older than the point"
                }
                Some(copy) if copy.is_damaged => "is damaged",
                Some(_) => continue,
            };
            lines.push(format!("  Lane {lane} {flaw}: {}.", self.partitions_in(lane)));
        }
        lines
    }

    /// The partitions in a lane, as `topic/number`.
    fn partitions_in(&self, lane: LaneId) -> String {
        let mut names = Vec::new();
        for topic in self.metadata.stored_topics() {
            let numbered = topic
                .partitions()
                .enumerate()
                .filter(|(_, (_, assignment))| assignment.lane == lane);
            names.extend(numbered.map(|(number, _)| format!("{}/{number}", topic.name)));
        }
        let more = names.len().saturating_sub(NAMES_MAX);
        names.truncate(NAMES_MAX);
        match (names.is_empty(), more) {
            (true, _) => "no partitions".into(),
            (false, 0) => names.join(", "),
            (false, more) => format!("{}, and {more} more", names.join(", ")),
        }
    }

    fn write_members(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, survey) in self.members() {
            let own = self.choices.iter().filter(|choice| choice.replica.broker.0 == number);
            let lanes: Vec<String> = own.map(|choice| choice.lane.to_string()).collect();
            let lanes = if lanes.is_empty() { "none".into() } else { lanes.join(", ") };
            writeln!(f, "Broker {} becomes broker {number}. Its lanes: {lanes}.", survey.number)?;
        }
        writeln!(f, "Each lane keeps its newest intact replica. The brokers delete the others.")
    }

    /// Returns one line for each lane in which a replica that is not kept has newer records than the one that is.
    fn discards(&self) -> String {
        let mut lines = String::new();
        for Choice { lane, copy, .. } in &self.choices {
            let is_longer =
                |other: &LaneCopy| copy.is_some_and(|kept| other.position > kept.position);
            let passed_over =
                self.surveys.iter().find(|it| it.copy_of(*lane).is_some_and(is_longer));
            if let Some(Survey { number, .. }) = passed_over {
                lines += &format!(
                    "Lane {lane} has newer records on broker {number}, whose replica is damaged or \
                     incomplete. The recovery discards them, so first save them with `corelogd inspect \
                     --export`: {}.\n",
                    self.partitions_in(*lane)
                );
            }
        }
        lines
    }

    /// Writes a line for each lane that is missing, damaged or incomplete. Returns whether every lane is intact.
    fn write_flaws(&self, f: &mut fmt::Formatter<'_>) -> Result<bool, fmt::Error> {
        let discards = self.discards();
        f.write_str(&discards)?;
        let mut is_whole = discards.is_empty();
        for Choice { lane, copy, .. } in &self.choices {
            let flaw = match copy {
                None => "is not on any survivor. It starts empty",
                Some(copy) if copy.is_damaged => {
                    "has damaged files, which `corelogd inspect` names. The recovery may need \
                     --accept-loss"
                }
                Some(copy) if !copy.is_complete => {
                    "was being copied or had been removed, and may lack its newer records"
                }
                Some(_) => continue,
            };
            is_whole = false;
            writeln!(f, "Lane {lane} {flaw}: {}.", self.partitions_in(*lane))?;
        }
        Ok(is_whole)
    }
}

/// Finds the partitions whose copy in the target lane of a move is at least as long as the one in their assigned lane.
/// The survivors' metadata may be older than the switch, and the target would then drop records that clients have written to it since.
fn moved_partitions(surveys: &[Survey], choices: &[Choice], old: &State) -> Vec<PartitionCopy> {
    let assigned_lane = |id| Some(old.topic_of(id)?.assignment(id)?.lane);
    let mut longest: BTreeMap<PartitionId, PartitionCopy> = BTreeMap::new();
    for (number, survey) in (1..).zip(surveys) {
        let is_kept = |copy: &&PartitionCopy| {
            let choice = (copy.lane.0 as usize).checked_sub(1).and_then(|at| choices.get(at));
            choice.is_some_and(|choice| choice.replica.broker.0 == number)
                && !old.is_former_lane(copy.partition, copy.lane)
        };
        for copy in survey.partitions.iter().filter(is_kept) {
            // If the copies are equal, the source may already have begun to delete its own.
            let rank =
                |it: &PartitionCopy| (it.length, assigned_lane(it.partition) != Some(it.lane));
            let known = longest.entry(copy.partition).or_insert(*copy);
            *known = std::cmp::max_by_key(*known, *copy, rank);
        }
    }
    let has_moved =
        |copy: &PartitionCopy| assigned_lane(copy.partition).is_some_and(|it| it != copy.lane);
    longest.into_values().filter(has_moved).collect()
}

/// Chooses the survivor for a lane, breaking ties in favor of the one with the fewest lanes so far. Returns `None` if
/// there are no survivors.
fn choose(surveys: &[Survey], lane: LaneId, earlier: &[Choice]) -> Option<Choice> {
    let rank = |(broker, survey): &(BrokerId, &Survey)| {
        let copy = survey.copy_of(lane);
        let quality = copy.map(|copy| (copy.is_complete && !copy.is_damaged, copy.position));
        let load = earlier.iter().filter(|choice| choice.replica.broker == *broker).count();
        (Reverse(quality), load)
    };
    let (broker, survey) = (1..).map(BrokerId).zip(surveys).min_by_key(rank)?;

    let copy = survey.copy_of(lane).copied();
    let directory = copy.map_or(survey.metadata_directory, |copy| copy.directory);
    Some(Choice { lane, replica: LaneReplica { broker, directory }, copy })
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.surveys.len() > 1 {
            self.write_members(f)?;
        }

        match self.write_flaws(f)? {
            true => writeln!(f, "No lane is missing, and no file is damaged.")?,
            false => writeln!(
                f,
                "Groups whose offsets were in such a lane are rewound, and transactions lose their records in it."
            )?,
        }
        for PartitionCopy { partition, lane, .. } in &self.moved {
            let Some(topic) = self.metadata.topic_of(*partition) else { continue };
            let (name, number) = (&topic.name, topic.index_of(*partition).unwrap_or(0));
            writeln!(
                f,
                "{name}/{number} was being moved. It keeps its longest copy, which is in lane {lane}."
            )?;
        }
        if self.metadata.next_partition() > self.known_partition_end {
            writeln!(
                f,
                "Some partitions are newer than the metadata, which has no topic for them. They \
                 count as deleted."
            )?;
        }

        write!(
            f,
            "Unknown: whether the old cluster acknowledged records, commits or changes of topics \
             and users that no survivor had received yet.\nThose are lost. \
             Records that were never acknowledged may appear."
        )
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::disk::DirectoryId;
    use corelog_controller::Command;
    use corelog_controller::boot::boot_command;
    use corelog_protocol::ids::{Epoch, Incarnation, Lsn, Position};

    use super::*;

    /// A survivor of a cluster with four lanes. `logs` lists the lane, epoch and log end for each of the survivor's
    /// replicas.
    fn survey(number: u32, logs: &[(u32, u64, u64)]) -> Survey {
        let mut metadata = State::default();
        metadata.apply(&boot_command(&[&BrokerRecord::for_test(BrokerId(1), 1)], 4, 1));
        let copy = |&(lane, epoch, end): &(u32, u64, u64)| LaneCopy {
            lane: LaneId(lane),
            directory: DirectoryId(0),
            position: Position { epoch: Epoch(epoch), end: Lsn(end) },
            is_complete: true,
            is_damaged: false,
        };
        Survey {
            nonce: ClusterId(u128::from(number) << 100),
            cluster: ClusterId(7),
            number: BrokerId(number),
            incarnation: Incarnation(number.into()),
            directories: vec![DirectoryId(0)],
            metadata_directory: DirectoryId(0),
            metadata,
            partition_end: PartitionId(0),
            append_time: Wall(0),
            lanes: logs.iter().map(copy).collect(),
            partitions: Vec::new(),
        }
    }

    fn leaders(plan: &Plan) -> Vec<u32> {
        plan.metadata().lanes().iter().map(|lane| lane.preferred_leader().0).collect()
    }

    #[test]
    fn each_lane_keeps_its_newest_log_and_a_missing_one_is_reported() {
        // Broker 2 has a longer log in lane 1, but its extra entries are from an older epoch and were never committed.
        let second = survey(2, &[(1, 3, 90), (2, 3, 10)]);
        let mut fifth = survey(5, &[(1, 4, 50), (2, 3, 9), (3, 1, 1)]);
        fifth.metadata.apply(&Command::Upgrade { version: 2 });
        let plan = Plan::new(vec![fifth.clone(), second.clone()]).unwrap();

        assert_eq!(leaders(&plan), [2, 1, 2, 1]);
        assert_eq!(plan.metadata().version(), fifth.metadata.version());
        assert!(plan.to_string().contains("Lane 4 is not on any survivor"), "{plan}");
        assert_eq!(State::from_image(&plan.metadata().image()).as_ref(), Ok(plan.metadata()));

        let other_host = Plan::new(vec![second, fifth]).unwrap();
        assert_eq!(
            (other_host.cluster(), other_host.metadata()),
            (plan.cluster(), plan.metadata())
        );
    }

    #[test]
    fn equal_logs_are_spread_and_a_longer_damaged_one_is_discarded_only_with_consent() {
        let logs = [1, 2, 3, 4].map(|lane| (lane, 1, 5));
        let mut surveys = vec![survey(1, &logs), survey(2, &logs)];
        assert_eq!(leaders(&Plan::new(surveys.clone()).unwrap()), [1, 2, 1, 2]);

        surveys[0].lanes[0].is_damaged = true;
        surveys[0].lanes[0].position.end = Lsn(6);
        let plan = Plan::new(surveys).unwrap();
        assert!(plan.check_discards(false).unwrap_err().0.contains("--accept-loss"));
        assert!(plan.check_discards(true).is_ok());
        assert_eq!(leaders(&plan), [2, 1, 1, 2]);
        assert!(plan.to_string().contains("Lane 1 has newer records on broker 1"), "{plan}");
    }

    #[test]
    fn partition_keeps_its_longer_copy_even_if_the_metadata_is_older_than_its_move() {
        let lane_with_target_length = |length| {
            let mut survey = survey(1, &[(1, 1, 5), (2, 1, 5)]);
            let settings = corelog_controller::TopicSettings::unlimited(1);
            survey.metadata.apply(&survey.metadata.topic_create("orders", settings).unwrap());
            let copy = |lane, length| PartitionCopy {
                partition: PartitionId(1),
                lane: LaneId(lane),
                length,
            };
            survey.partitions = vec![copy(1, 100), copy(2, length)];

            let plan = Plan::new(vec![survey]).unwrap();
            assert_eq!(State::from_image(&plan.metadata().image()).as_ref(), Ok(plan.metadata()));
            plan.metadata().topic("orders").unwrap().assignments[0].lane.0
        };
        assert_eq!([99, 100, 130].map(lane_with_target_length), [1, 2, 2]);
    }

    #[test]
    fn surveys_of_two_clusters_or_two_of_one_broker_are_refused() {
        let foreign = Survey { cluster: ClusterId(8), ..survey(2, &[]) };
        let error = Plan::new(vec![survey(1, &[]), foreign]).unwrap_err();
        assert!(error.0.contains("different clusters"), "{error}");

        let error = Plan::new(vec![survey(1, &[]), survey(1, &[])]).unwrap_err();
        assert!(error.0.contains("Two surveys"), "{error}");
    }
}
