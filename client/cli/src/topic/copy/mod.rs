//! `corelog topic copy`: brings a topic from another cluster, usually a read-only restore, into this one.
//!
//! The *source* is read in order, and its n-th copied record of a partition gets the offset n in the *target*. So the
//! command keeps no state: a second run finds its place from the target's end, and proves it by comparing the last record.
//! `records.rs` does that. This file creates the topic, and carries the progress of groups and queues over.

mod records;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use clap::Args;
use corelog::group::ResetTo;
use corelog::queue::{QueueConfig, QueueSettings, QueueStart};
use corelog::{
    Admin, CleanupPolicy, ConfigChange, ErrorCode, Offset, Position, TopicChanges, TopicConfig,
    TopicInfo, TopicSettings,
};
use corelog_admin::Session;
use corelog_admin::topic::Topic;
use corelog_admin::units::counted;
use corelog_protocol::message::PROTECTED_CONFIG;
use records::{PartitionCopy, Transfer};
use serde::Serialize;

use crate::context::{Context, load_profile};
use crate::failure::{Exit, Failure, Result, of_topic};
use crate::operation::Runner;

/// Copy a topic from another cluster into this one, for example from `corelogd restore --read-only`.
///
/// Committed records keep their partitions, keys, headers and timestamps. Offsets are new, and those of groups are
/// translated. Queues are copied without their finished jobs. After an interruption, the same command continues.
/// No producer may write to the new topic meanwhile.
#[derive(Args, Debug)]
pub struct CopyTopic {
    /// Name of the topic in the other cluster.
    topic: String,
    /// Addresses of the other cluster.
    #[arg(long, value_name = "HOST:PORT,...")]
    from: String,
    /// Profile for the other cluster. Default: the same credentials as for this one.
    #[arg(long, value_name = "FILE")]
    from_profile: Option<PathBuf>,
    /// Name of the copy. Default: the same name. The topic must be missing, empty, or an unfinished copy.
    #[arg(long, value_name = "TOPIC")]
    to: Option<String>,
}

#[derive(Serialize)]
struct Copied {
    topic: String,
    /// Records that this run has stored.
    records: u64,
    /// Records that an earlier run has stored.
    records_found: u64,
    finished_jobs_left_out: u64,
    groups: Vec<String>,
    queues: Vec<String>,
    /// The settings of the copy. A restore may have lifted the retention.
    settings: Topic,
}

/// A topic in one of the two clusters.
struct Side<'a> {
    session: &'a Session,
    info: TopicInfo,
}

/// The progress of the topic's readers in the source.
#[derive(Default)]
struct Readers {
    /// The committed offsets of each group, by partition.
    groups: BTreeMap<String, BTreeMap<u32, Offset>>,
    queues: Vec<SourceQueue>,
}

struct SourceQueue {
    name: String,
    settings: QueueSettings,
    /// The unfinished offsets of each partition, as ascending ranges.
    unfinished: Vec<Vec<Range<Offset>>>,
}

pub fn run(Runner { context, output }: Runner<'_>, command: &CopyTopic) -> Result<()> {
    let own_profile = load_profile(command.from_profile.as_deref(), None, output.json)?;
    let profile = own_profile.or_else(|| context.profile.clone());
    let in_source = |failure: Failure| failure.about(format!("the source at {}", command.from));
    let source_session =
        Context { profile, ..context.at(&command.from) }.session().map_err(in_source)?;
    let described = source_session.admin.describe_topic(&command.topic);
    let info = described.map_err(of_topic(&command.topic)).map_err(in_source)?;
    let source = Side { session: &source_session, info };
    let readers = Readers::of(&source).map_err(in_source)?;

    let session = context.session()?;
    let name = command.to.as_deref().unwrap_or(&command.topic);
    let target =
        Side { session: &session, info: create_target(&session.admin, name, &source.info)? };

    let mut partitions = plan_partitions(&source, &readers).map_err(in_source)?;
    let mut transfer = Transfer::new(&source, &target, output.progress());
    let records_found = transfer.pass_earlier_copy(&mut partitions)?;
    let records = transfer.copy(&mut partitions)?;

    copy_queues(&target, &readers.queues, &partitions)?;
    set_late_configs(&target, &source.info)?;
    copy_groups(&target, &readers, &partitions)?;

    let copied = Copied {
        topic: name.into(),
        records,
        records_found,
        finished_jobs_left_out: partitions.iter().map(PartitionCopy::left_out).sum(),
        groups: readers.groups.into_keys().collect(),
        queues: readers.queues.into_iter().map(|queue| queue.name).collect(),
        settings: Topic::from(&session.admin.describe_topic(name)?),
    };
    output.result(&copied, copied_text)
}

fn copied_text(copied: &Copied) -> String {
    let mut text = format!(
        "copied {} to topic {}, with {} and {}",
        counted(copied.records, "record"),
        copied.topic,
        counted(copied.groups.len() as u64, "group"),
        counted(copied.queues.len() as u64, "queue"),
    );
    if copied.records_found > 0 {
        text += &format!("; an earlier run had copied {}", counted(copied.records_found, "record"));
    }
    if copied.finished_jobs_left_out > 0 {
        text += &format!("; left out {}", counted(copied.finished_jobs_left_out, "finished job"));
    }
    format!("{text}\ntopic {} has {}", copied.topic, super::settings_text(&copied.settings))
}

impl Readers {
    fn of(source: &Side<'_>) -> Result<Self> {
        let (admin, topic) = (&source.session.admin, source.info.name.as_str());
        let mut readers = Self::default();

        for group in admin.list_groups()? {
            let partitions = admin.group_offsets(&group.name)?.into_iter();
            let own = partitions.filter(|partition| partition.topic == topic);
            let offsets: BTreeMap<_, _> = own
                .filter_map(|partition| Some((partition.index, partition.committed?.offset)))
                .collect();
            if !offsets.is_empty() {
                readers.groups.insert(group.name, offsets);
            }
        }

        for name in admin.list_queues(topic)? {
            let settings = admin.queue_settings(topic, &name)?;
            let unfinished = (0..source.info.settings.partitions)
                .map(|partition| admin.unfinished_jobs(topic, &name, partition))
                .collect::<Result<_, _>>()?;
            readers.queues.push(SourceQueue { name, settings, unfinished });
        }
        Ok(readers)
    }
}

/// Whether a config is set only after the records. It would change or refuse their timestamps, or keep an operator from
/// deleting a copy that has failed.
fn is_late(config: &TopicConfig) -> bool {
    config.name.starts_with("message.timestamp.") || config.name == PROTECTED_CONFIG
}

fn create_target(admin: &Admin, name: &str, source: &TopicInfo) -> Result<TopicInfo> {
    let partitions = source.settings.partitions;
    let configs: Vec<_> =
        source.configs.iter().filter(|config| !is_late(config)).cloned().collect();
    let created =
        match admin.create_topic_with_configs(name, TopicSettings::new(partitions), &configs) {
            Err(error) if error.code() == Some(ErrorCode::TopicExists) => {
                admin.describe_topic(name)
            }
            created => created,
        };

    let target = created.map_err(of_topic(name))?;
    if target.settings.partitions != partitions {
        let own = counted(target.settings.partitions.into(), "partition");
        return Err(occupied(format!(
            "topic {name} exists with {own}, and the source has {partitions}"
        )));
    }
    Ok(target)
}

fn occupied(message: String) -> Failure {
    Failure::new(Exit::Exists, message)
        .fix("give the copy another name with --to, or delete that topic")
}

fn set_late_configs(target: &Side<'_>, source: &TopicInfo) -> Result<()> {
    let late = source.configs.iter().filter(|config| is_late(config));
    let changes: Vec<_> =
        late.map(|config| ConfigChange::set(&config.name, &config.value)).collect();
    if !changes.is_empty() {
        target.session.admin.alter_topic_with_configs(
            &target.info.name,
            TopicChanges::default(),
            &changes,
        )?;
    }
    Ok(())
}

fn plan_partitions(source: &Side<'_>, readers: &Readers) -> Result<Vec<PartitionCopy>> {
    // Under other policies, consumers may want the records that all queues have finished.
    let drops_finished =
        source.info.settings.cleanup.policy == CleanupPolicy::Queue && !readers.queues.is_empty();

    let plan = |(partition, bounds): (u32, corelog::engine::PartitionOffsets)| {
        let queues =
            readers.queues.iter().filter_map(|queue| queue.unfinished.get(partition as usize));
        let committed =
            readers.groups.values().filter_map(|offsets| offsets.get(&partition).copied());
        let edges = queues.clone().flatten().flat_map(|range| [range.start, range.end]);

        let wanted = drops_finished.then(|| queues.flatten().cloned().collect());
        PartitionCopy::new(
            bounds.log_start..bounds.stable_end,
            wanted,
            committed.chain(edges).collect(),
        )
    };
    Ok((0..).zip(source.bounds()?).map(plan).collect())
}

impl Side<'_> {
    fn bounds(&self) -> Result<Vec<corelog::engine::PartitionOffsets>> {
        let partitions: Vec<u32> = (0..self.info.settings.partitions).collect();
        let bounds = self.session.admin.offsets_of(&self.info.name, &partitions, Position::End);
        bounds.map_err(of_topic(&self.info.name))
    }
}

/// Creates the queues, and cancels the jobs that each has finished in the source.
fn copy_queues(
    target: &Side<'_>,
    queues: &[SourceQueue],
    partitions: &[PartitionCopy],
) -> Result<()> {
    let (admin, topic) = (&target.session.admin, target.info.name.as_str());

    // All queues must exist first: the policy `queue` removes a record that the existing ones have finished.
    for queue in queues {
        let config = QueueConfig {
            settings: queue.settings.clone(),
            ..QueueConfig::named(topic, &queue.name)
        };
        admin.create_queue(&config, QueueStart::Beginning)?;
    }

    for queue in queues {
        for ((number, partition), unfinished) in (0..).zip(partitions).zip(&queue.unfinished) {
            let mut finished_from = Offset(0);
            let last = Offset(u64::MAX)..Offset(u64::MAX);
            for range in unfinished.iter().chain([&last]) {
                let finished = finished_from..partition.translate(range.start);
                if !finished.is_empty() {
                    admin.cancel_jobs(topic, &queue.name, number, finished)?;
                }
                finished_from = partition.translate(range.end);
            }
        }
    }
    Ok(())
}

/// Sets the offsets that the groups lack in the target. One that exists is from an earlier run, or from later work.
fn copy_groups(target: &Side<'_>, readers: &Readers, partitions: &[PartitionCopy]) -> Result<()> {
    let (admin, topic) = (&target.session.admin, target.info.name.as_str());
    for (group, offsets) in &readers.groups {
        let mut plan = admin.plan_reset(group, topic, ResetTo::Position(Position::Beginning))?;
        plan.retain_mut(|reset| {
            let number = reset.partition.partition;
            let Some((offset, partition)) =
                offsets.get(&number).zip(partitions.get(number as usize))
            else {
                return false;
            };
            reset.to = partition.translate(*offset);
            reset.from.is_none()
        });

        admin.reset_group(group, &plan).map_err(|error| {
            Failure::from(error)
                .about(format!("the records are copied, but not the offsets of group {group}"))
                .fix("stop the group's members, and repeat the command")
        })?;
    }
    Ok(())
}
