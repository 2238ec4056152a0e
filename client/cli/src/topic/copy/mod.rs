//! `corelog topic copy`: copies a topic from another cluster, usually a read-only restore, into this one.
//!
//! The source is read in order, and the n-th record copied from a partition gets offset n in the target. The command
//! therefore keeps no state: a second run derives its position from the target's end offset, and verifies that position
//! by comparing the last record. `records.rs` copies the records. This file creates the topic, and carries over the
//! progress of groups and queues.

mod records;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use corelog::group::ResetTo;
use corelog::queue::{QueueConfig, QueueSettings, QueueStart};
use corelog::{
    Admin, CleanupPolicy, ConfigChange, ErrorCode, Offset, PartitionOffsets, Position,
    TopicChanges, TopicConfig, TopicInfo, TopicSettings,
};
use corelog_admin::Session;
use corelog_admin::topic::Topic;
use corelog_admin::units::counted;
use corelog_protocol::command;
use corelog_protocol::message::PROTECTED_CONFIG;
use records::{PartitionCopy, Transfer};
use serde::Serialize;

use crate::context::{Context, load_profile};
use crate::failure::{Exit, Failure, Result, of_topic};
use crate::operation::Runner;
use crate::output::Progress;

/// Maximum wait for the source's open transactions. A restored cluster finishes them moments after startup.
const TRANSACTION_WAIT_MAX: Duration = Duration::from_secs(60);
const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Copy a topic from another cluster into this one, for example from `corelogd restore --read-only`.
///
/// Committed records keep their partitions, keys, headers and timestamps. Records get new offsets, and group offsets
/// are translated. Queues are copied without their finished jobs. If interrupted, run the same command again to
/// continue. Stop the producers, consumers and workers of the new topic first, because a group keeps any offset that it
/// has already committed in the new topic.
///
/// A new topic gets the configs of the source. The command fails if an existing topic has another policy, or if the last
/// record of one of its partitions differs from the source's record at that position.
#[derive(Args, Debug)]
pub struct CopyTopic {
    /// Name of the topic in the other cluster.
    topic: String,
    /// Addresses of the other cluster.
    #[arg(long, value_name = "HOST:PORT,...")]
    from: String,
    /// Profile for the other cluster. Default: the same credentials as for this cluster.
    #[arg(long, value_name = "FILE")]
    from_profile: Option<PathBuf>,
    /// Name of the copy. Default: the same name. The topic must be missing, empty, or an unfinished copy.
    #[arg(long, value_name = "TOPIC")]
    to: Option<String>,
    /// Skip the records that the other cluster cannot read, instead of stopping at the first one.
    #[arg(long)]
    accept_loss: bool,
}

#[derive(Serialize)]
struct Copied {
    topic: String,
    /// Number of records that this run has stored.
    records: u64,
    /// Number of records that an earlier run has stored.
    records_found: u64,
    finished_jobs_left_out: u64,
    /// Number of source offsets that `--accept-loss` has skipped.
    lost_offsets: u64,
    /// Groups for which all source offsets are now in the target.
    groups: Vec<String>,
    group_offsets_skipped: Vec<SkippedOffset>,
    queues: Vec<String>,
    /// The settings of the copy. They are reported because a restore may have removed the source topic's retention
    /// limit.
    settings: Topic,
}

/// A group offset that is not copied, because the group already has a different one in the target.
#[derive(Serialize)]
struct SkippedOffset {
    group: String,
    partition: u32,
    /// The group's offset in the target.
    kept: u64,
    /// The group's offset in the source, translated to a target offset.
    skipped: u64,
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

    // Wait for open transactions before reading the progress of groups and queues, because those transactions may still
    // commit offsets and finish jobs.
    let bounds = source.stable_bounds(output.progress()).map_err(in_source)?;
    let mut readers = Readers::of(&source).map_err(in_source)?;

    let session = context.session()?;
    let name = command.to.as_deref().unwrap_or(&command.topic);
    let target =
        Side { session: &session, info: create_target(&session.admin, name, &source.info)? };

    let mut partitions = plan_partitions(&source.info, bounds, &readers);
    let (skips_lost, progress) = (command.accept_loss, output.progress());
    let mut transfer = Transfer { source: &source, target: &target, skips_lost, progress };
    let records_found = transfer.pass_earlier_copy(&mut partitions)?;
    let records = transfer.copy(&mut partitions)?;

    copy_queues(&target, &readers.queues, &partitions)?;
    set_late_configs(&target, &source.info)?;
    let skipped = copy_groups(&target, &readers, &partitions)?;
    for SkippedOffset { group, partition, kept, skipped } in &skipped {
        output.warn(format!(
            "group {group} keeps its offset {kept} in partition {partition}; to give it the source's: \
             {command}", command = command!("corelog group reset {} {} --partition {} --to offset:{}", group, name, partition, skipped)));
        readers.groups.remove(group);
    }

    let copied = Copied {
        topic: name.into(),
        records,
        records_found,
        finished_jobs_left_out: partitions.iter().map(|copy| copy.left_out).sum(),
        lost_offsets: partitions.iter().map(|copy| copy.lost).sum(),
        groups: readers.groups.into_keys().collect(),
        group_offsets_skipped: skipped,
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
    if copied.lost_offsets > 0 {
        text += &format!("; skipped {}", counted(copied.lost_offsets, "lost offset"));
    }
    if !copied.group_offsets_skipped.is_empty() {
        let skipped = copied.group_offsets_skipped.len() as u64;
        text += &format!("; did not copy {}", counted(skipped, "group offset"));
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

/// Whether a config must be applied only after the records are copied. Such a config would change or reject the
/// records' timestamps, or keep an operator from deleting a failed copy.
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

    // With a different cleanup policy, the target would remove records that the source keeps.
    let (own, policy) = (target.settings.cleanup.policy, source.settings.cleanup.policy);
    if own != policy {
        return Err(occupied(format!(
            "topic {name} exists with the policy {own}, and the source has {policy}"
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

fn plan_partitions(
    source: &TopicInfo,
    bounds: Vec<PartitionOffsets>,
    readers: &Readers,
) -> Vec<PartitionCopy> {
    // Skip the records that all queues have finished, but only under the `queue` policy. Under other policies,
    // consumers may still want those records.
    let drops_finished =
        source.settings.cleanup.policy == CleanupPolicy::Queue && !readers.queues.is_empty();

    let plan = |(partition, bounds): (u32, PartitionOffsets)| {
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
    (0..).zip(bounds).map(plan).collect()
}

impl Side<'_> {
    fn bounds(&self) -> Result<Vec<PartitionOffsets>> {
        let partitions: Vec<u32> = (0..self.info.settings.partitions).collect();
        let bounds = self.session.admin.offsets_of(&self.info.name, &partitions, Position::End);
        bounds.map_err(of_topic(&self.info.name))
    }

    /// Waits until the currently open transactions have ended, and then returns each partition's offset range. An open
    /// transaction would hide every record from the transaction's first offset on.
    fn stable_bounds(&self, mut progress: Progress) -> Result<Vec<PartitionOffsets>> {
        let deadline = Instant::now() + TRANSACTION_WAIT_MAX;
        let mut bounds = self.bounds()?;
        let ends: Vec<Offset> = bounds.iter().map(|bounds| bounds.committed_end).collect();

        while let Some(partition) =
            bounds.iter().zip(&ends).position(|(bounds, end)| bounds.stable_end < *end)
        {
            let place = format!("topic {}, partition {partition}", self.info.name);
            if Instant::now() >= deadline {
                let message = format!(
                    "a transaction in {place} is still open after a minute, and hides the later \
                     records; nothing was copied"
                );
                return Err(Failure::new(Exit::Refused, message)
                    .fix("find it with `corelog transaction list` there, and repeat this command when it has ended"));
            }

            progress.say(format!("waiting for an open transaction in {place}"));
            std::thread::sleep(TRANSACTION_POLL_INTERVAL);
            bounds = self.bounds()?;
        }
        Ok(bounds)
    }
}

/// Creates the queues, and cancels the jobs that each queue has finished in the source.
fn copy_queues(
    target: &Side<'_>,
    queues: &[SourceQueue],
    partitions: &[PartitionCopy],
) -> Result<()> {
    let (admin, topic) = (&target.session.admin, target.info.name.as_str());

    // All queues must exist first, because the `queue` policy removes a record once the existing queues have finished
    // it.
    for queue in queues {
        let config = QueueConfig::named(topic, &queue.name).settings(queue.settings.clone());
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

/// Sets the group offsets that are missing in the target. An existing offset comes from an earlier run or from later
/// consumption. Returns the existing offsets that differ from the source's.
fn copy_groups(
    target: &Side<'_>,
    readers: &Readers,
    partitions: &[PartitionCopy],
) -> Result<Vec<SkippedOffset>> {
    let (admin, topic) = (&target.session.admin, target.info.name.as_str());
    let mut skipped = Vec::new();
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
            if let Some(kept) = reset.from.filter(|kept| *kept != reset.to) {
                skipped.push(SkippedOffset {
                    group: group.clone(),
                    partition: number,
                    kept: kept.0,
                    skipped: reset.to.0,
                });
            }
            reset.from.is_none()
        });

        admin.reset_group(group, &plan).map_err(|error| {
            Failure::from(error)
                .about(format!("the records are copied, but not the offsets of group {group}"))
                .fix("stop the group's members, and repeat the command")
        })?;
    }
    Ok(skipped)
}
