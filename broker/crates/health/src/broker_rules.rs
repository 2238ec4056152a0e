//! Health checks on one broker's report: its disks, its data and its clients.

use bytesize::ByteSize;
use corelog_base::io::time::Nanos;
use corelog_protocol::command;
use corelog_protocol::ids::{BrokerId, LaneId, Offset, PartitionId};
use corelog_protocol::message::CleanupPolicy;

use super::Condition;
use super::evaluation::Evaluation;
use super::holds::Symptom;
use super::report::{BrokerReport, CrowdingCause, Disk, Fault};
use super::wording::duration;

/// A disk counts as nearly full if it will fill up within this time and its usage has been growing for `GROWTH`.
const FULL_SOON_SECONDS: u64 = 3_600;
const GROWTH: Nanos = Nanos::from_secs(120);
/// It is a critical problem if a certificate expires within this time.
const CERTIFICATE_CRITICAL_SECONDS: u64 = 86_400;

pub fn apply(cx: &mut Evaluation<'_>) {
    // A disk's problems persist when its broker becomes unreachable, so old reports count here.
    for (id, report) in
        cx.brokers.iter().filter_map(|(id, broker)| Some((*id, broker.report.as_ref()?)))
    {
        for (directory, disk) in (0..=u16::MAX).zip(&report.disks) {
            check_disk(cx, id, report, directory, disk);
        }
        check_data(cx, id, report);
    }
    for (id, report) in cx.reports() {
        report.faults.iter().for_each(|fault| check_activity(cx, id, fault));
        report.faults.iter().for_each(|fault| check_keys(cx, id, fault));
    }
}

fn check_disk(
    cx: &mut Evaluation<'_>,
    id: BrokerId,
    report: &BrokerReport,
    directory: u16,
    disk: &Disk,
) {
    let failed = report.faults.iter().filter_map(|fault| match *fault {
        Fault::LogFailed { lane, directory: of }
            if of == directory && !report.has_lost_file(lane) =>
        {
            Some(lane)
        }
        _ => None,
    });
    let failed: Vec<_> = failed.collect();

    let rebuild = format!(
        "move its replicas to the other disks with `corelog cluster drain {id} --disk {directory}`"
    );
    if disk.path.is_empty() {
        if !failed.is_empty() {
            let summary = format!(
                "disk {directory} of {} is missing, with {}",
                cx.broker(id),
                cx.lanes(&failed)
            );
            let advice = format!("put it back into `data` and restart the broker, or {rebuild}");
            cx.add(Condition::DirectoryFailed, format!("{id}/{directory}"), summary, &advice);
        }
        return;
    }

    let repair = "check the disk and the broker's log, save the records that only this broker \
        has, then restart or replace it";
    let repair =
        if report.disks.len() > 1 { format!("{repair}; or {rebuild}") } else { repair.into() };

    // Free space counts as low if it is less than a tenth of the used and free space together, or less than the size of
    // the reserve.
    let low_bytes = (disk.used_bytes.saturating_add(disk.free_bytes) / 10).max(disk.reserve_bytes);
    let seconds = disk.seconds_until_full.unwrap_or(u64::MAX);
    let holds = &mut *cx.holds;
    let is_low = holds.has_been_below(
        Symptom::LowSpace(id, directory),
        disk.free_bytes,
        low_bytes,
        Nanos(0),
    );
    let is_filling = holds.has_been_below(
        Symptom::FastGrowth(id, directory),
        seconds,
        FULL_SOON_SECONDS,
        GROWTH,
    );

    // Report only the most severe problem for each disk.
    let (condition, state, advice) = if !failed.is_empty() {
        let state = format!("has failed, and accepts no writes for {}", cx.lanes(&failed));
        (Condition::DirectoryFailed, state, repair.as_str())
    } else if disk.free_bytes == 0 || report.faults.contains(&Fault::LogFull { directory }) {
        let lanes = cx.facts.view.state().lanes().iter();
        let lanes = lanes.filter(|lane| {
            lane.replica(id).is_some_and(|replica| replica.directory.0 == directory)
        });
        let lanes: Vec<_> = lanes.map(|lane| lane.id).collect();
        (
            Condition::DiskFull,
            format!("is full, which affects {}", cx.lanes(&lanes)),
            space_advice(disk),
        )
    } else if is_low || is_filling {
        let outlook = disk.seconds_until_full.map_or("not expected to fill up".into(), |seconds| {
            format!("full in about {}", duration(seconds))
        });
        let state = format!("is nearly full: {} left, {outlook}", ByteSize(disk.free_bytes));
        (Condition::DiskNearlyFull, state, space_advice(disk))
    } else {
        return;
    };

    let summary = format!("directory {} of {} {state}", disk.path.escape_debug(), cx.broker(id));
    cx.add(condition, format!("{id}/{directory}"), summary, advice);
}

/// Returns advice on how to free disk space. The advice suggests trimming topics only if their records take up a
/// significant part of the disk.
fn space_advice(disk: &Disk) -> &'static str {
    if disk.live_bytes >= disk.used_bytes.saturating_add(disk.free_bytes) / 4 {
        "add a disk to `data`, or find large topics with `corelog topic list` and trim them or shorten their retention"
    } else {
        "records use little of this disk: run `corelog cleaner` to check for dead bytes that await cleaning; \
         otherwise add space, remove other files, or lower `free_bytes_min` and \
         `log.segment_bytes`"
    }
}

fn check_data(cx: &mut Evaluation<'_>, id: BrokerId, report: &BrokerReport) {
    let mut corrupt = Vec::new();
    for fault in &report.faults {
        match *fault {
            Fault::RecordsLost { partition, first, last } => {
                add_lost_records(cx, partition, first, last)
            }
            Fault::LogCorrupt { lane } => corrupt.push(lane),
            Fault::FileLost { lane, directory, ref problem } => {
                let path = report.disks.get(usize::from(directory)).map_or(".", |disk| &disk.path);
                add_lost_file(cx, id, lane, &format!("{path}/{problem}"));
            }
            _ => {}
        }
    }

    // A lane can be repaired only if it has other replicas to copy from.
    let is_replicated =
        |lane: &LaneId| cx.facts.view.lane(*lane).is_some_and(|record| record.is_replicated());
    let (repairable, lost): (Vec<_>, Vec<_>) = corrupt.into_iter().partition(is_replicated);
    if !repairable.is_empty() {
        let summary =
            format!("{} is repairing corrupt entries of {}", cx.broker(id), cx.lanes(&repairable));
        cx.add(
            Condition::DataRepairing,
            id,
            summary,
            "keep the other replicas running, and check the disk",
        );
    }
    if !lost.is_empty() {
        let summary =
            format!("{} cannot repair corrupt entries of {}", cx.broker(id), cx.lanes(&lost));
        let advice = "check the disk; the broker's log names the segment, which is deleted once all its \
            records have expired or been trimmed";
        // If the bucket lacks such a record too, that loss is reported with its offsets.
        if cx.facts.view.state().bucket().is_some_and(|record| record.points.newest.is_some()) {
            let summary = format!("{summary} on its disk, and reads them from the bucket");
            cx.add(Condition::DataRepairing, format!("{id}/bucket"), summary, advice);
        } else {
            cx.add(Condition::DataLost, id, summary, advice);
        }
    }
}

/// Reports a lost file. `problem` is a sentence that begins with the file's path.
fn add_lost_file(cx: &mut Evaluation<'_>, id: BrokerId, lane: LaneId, problem: &str) {
    let (condition, state, advice) = match cx.facts.view.lane(lane) {
        Some(record) if record.is_replicated() => (
            Condition::DataRepairing,
            "is waiting for the other replicas to restore",
            "keep the other replicas running, and find out what changed the file; if most replicas have lost files, \
             restart them once with `--accept-loss`",
        ),
        Some(_) => (
            Condition::DataLost,
            "does not serve",
            "put the file back and restart the broker, or start it once with \
             `--accept-loss` to give the records up",
        ),
        None => (
            Condition::DataLost,
            "has lost part of",
            "put the file back and restart the broker, or save the topics that are still known \
             and start with an empty data directory",
        ),
    };
    let broker = cx.broker(id);
    let lanes = cx.lanes(&[lane]);
    let summary = format!("{broker} {state} {lanes}: {}", problem.escape_debug());
    cx.add(condition, format!("{id}/{lane}"), summary, advice);
}

fn add_lost_records(cx: &mut Evaluation<'_>, partition: PartitionId, first: Offset, last: Offset) {
    let owner = partition.without_queue_state();
    let Some(topic) = cx.facts.view.state().topic_of(owner) else { return };
    let (name, index) = (&topic.name, topic.index_of(owner).unwrap_or(0));
    if partition != owner {
        let summary = format!(
            "topic {name}, partition {index}, has lost queue state: finished records may be delivered again"
        );
        let advice = "check the disks, and create the topic's queues again if they are missing";
        return cx.add(Condition::DataLost, format!("{name}/{index}/queues"), summary, advice);
    }
    let summary = format!(
        "topic {name}, partition {index}, has lost records in offsets {first} to {last}: no replica can read them"
    );
    let has_bucket = cx.facts.view.state().bucket().is_some();
    let places = if has_bucket { "disks and the bucket" } else { "disks" };
    let ending = if topic.settings.cleanup.policy == CleanupPolicy::Compact {
        "compaction never removes these offsets: produce the current value of every key again, and \
         only then remove them with `corelog topic trim`"
    } else {
        "this clears when retention or `corelog topic trim` removes these offsets"
    };
    let backup = match has_bucket && topic.settings.cleanup.policy != CleanupPolicy::Delete {
        true => {
            "a restore point may have them, so first try `corelogd restore --topic`; otherwise "
        }
        false => "",
    };
    let advice = format!(
        "{backup}check the {places}, and move consumers on to offset {}; {ending}, but a trim also deletes \
         the intact records before them",
        last.0.saturating_add(1)
    );
    cx.add(Condition::DataLost, format!("{name}/{index}"), summary, &advice);
}

fn check_keys(cx: &mut Evaluation<'_>, id: BrokerId, fault: &Fault) {
    match fault {
        Fault::CertificateEnds { setting, seconds_left } => {
            let condition = match *seconds_left {
                ..=CERTIFICATE_CRITICAL_SECONDS => Condition::CertificateExpired,
                _ => Condition::CertificateExpiring,
            };
            let state = match *seconds_left {
                0 => "has expired".to_owned(),
                seconds => format!("expires in {}", duration(seconds)),
            };
            let summary = format!("a certificate in `{setting}` of {} {state}", cx.broker(id));
            let advice = match &**setting {
                "security.key" => "replace the authority with `corelogd rotate-key`",
                _ => "replace it in the file; the broker needs no restart",
            };
            cx.add(condition, format!("{id}/{setting}"), summary, advice);
        }
        Fault::KeysNotReloaded { problem } => {
            let problem = problem.trim_end_matches('.');
            let summary =
                format!("{} has a problem with keys or certificates: {problem}", cx.broker(id));
            let advice = "fix it before the broker restarts, since a restart drops any former keys";
            cx.add(Condition::KeysNotReloaded, id, summary, advice);
        }
        _ => {}
    }
}

fn check_activity(cx: &mut Evaluation<'_>, id: BrokerId, fault: &Fault) {
    match fault {
        Fault::RecentlyRepaired => {
            let summary = format!("{} has just repaired corrupt entries", cx.broker(id));
            cx.add(
                Condition::DataRepairing,
                id,
                summary,
                "check the disk; the broker's log names the files",
            );
        }
        Fault::PoolForwarded { pool } => super::pool_rules::on_forwarded(cx, id, *pool),
        Fault::RecentlyRefusedConnections => {
            let summary = format!("{} is refusing connections above its limit", cx.broker(id));
            let advice = "close idle clients, or raise `network.connections_max` or \
                `network.connections_per_address_max`";
            cx.add(Condition::ConnectionsRefused, id, summary, advice);
        }
        Fault::AuditDropped { dropped, unstored } => {
            let summary = format!(
                "{} is dropping audit events: {dropped} lost since it started, and \
                 {unstored} are only in its own log",
                cx.broker(id)
            );
            let advice = "find the flood with `corelog audit --since -10m` and block its \
                addresses, or make the topic __audit writable again";
            cx.add(Condition::AuditDropped, id, summary, advice);
        }
        Fault::LogLinesDropped { lines } => {
            let summary =
                format!("{} is dropping log lines: {lines} lost since it started", cx.broker(id));
            let advice = "check the program that reads its stderr, such as journald or the \
                container's logging driver, and the disk behind it";
            cx.add(Condition::LogLinesDropped, id, summary, advice);
        }
        Fault::DiskThrottled { directory, iops } => {
            let disks = cx.brokers.get(&id).and_then(|broker| Some(&broker.report.as_ref()?.disks));
            let disk = disks.and_then(|disks| disks.get(usize::from(*directory)));
            let summary = format!(
                "the disk of directory {} of {} throttles writes at about {iops} operations per second",
                disk.map_or("", |disk| &disk.path).escape_debug(),
                cx.broker(id)
            );
            let advice = format!("set `log.disk_iops = {iops}` and restart the broker");
            cx.add(Condition::DiskThrottled, format!("{id}/{directory}"), summary, &advice);
        }
        Fault::OpenFilesScarce { files, files_max } => {
            let summary =
                format!("{} has {files} files open, and its limit is {files_max}", cx.broker(id));
            let advice = "raise the open file limit (`LimitNOFILE`, `ulimit -n`) and restart \
                the broker, before disk requests and new connections have to wait";
            cx.add(Condition::OpenFilesScarce, id, summary, advice);
        }
        Fault::MoveInterrupted { topic } => {
            let topic = topic.escape_debug();
            let summary = format!("the move of topic {topic} to another lane was interrupted");
            let advice = format!(
                "run {command}, or `--cancel` to give up its target lane for good; until then its \
                 partitions are served as before, but keep their tombstones",
                command = command!("corelog topic move {} --resume", topic)
            );
            cx.add(Condition::MoveInterrupted, topic.to_string(), summary, &advice);
        }
        Fault::PurgedEarly { count, topic, cause } => {
            let others = match count {
                0 | 1 => String::new(),
                _ => format!(" ({} more before it)", count - 1),
            };
            let summary = format!(
                "the deleted topic {topic:?} was purged before its grace period ended{others}, because {}",
                cause.escape_debug()
            );
            let advice = "undelete what you still need from `corelog topic list --deleted`; to keep the full \
                grace period, add disk space, or delete temporary topics with `--purge`";
            cx.add(Condition::FreedEarly, id, summary, advice);
        }
        Fault::FreedEarly { partition, first, last } => {
            let Some(topic) = cx.facts.view.state().stored_topic_of(*partition) else { return };
            let summary = format!(
                "offsets {first} to {last} of topic {}, partition {}, were trimmed or have expired, and were freed \
                 before the next restore point because a disk is low on space",
                topic.name,
                topic.index_of(*partition).unwrap_or(0),
            );
            let advice = "no action is needed if the records were meant to go; otherwise only earlier restore points \
                have some of them: see broker/docs/topics.md";
            cx.add(Condition::FreedEarly, format!("partition {partition}"), summary, advice);
        }
        _ => check_producers(cx, id, fault),
    }
}

fn check_producers(cx: &mut Evaluation<'_>, id: BrokerId, fault: &Fault) {
    match fault {
        Fault::ProducersOfAccountEvicted { lane, account } => {
            let summary = format!(
                "the producer table is full in {}: new producers of {account:?} may have to wait, \
                 and its idle ones are forgotten early",
                cx.lanes(&[*lane])
            );
            let advice = "let that application reuse its producers, or slow it down with `corelog \
                quota set --producer-ids`";
            cx.add(Condition::ProducersEvicted, lane, summary, advice);
        }
        Fault::TransactionsCrowd { lane, account, topic, cause } => {
            add_crowding(cx, *lane, account, topic, *cause)
        }
        Fault::ProducersEvicted { lane } => {
            let summary = format!(
                "the producer table is full in {}: new producers may have to wait, and idle ones \
                 are forgotten early",
                cx.lanes(&[*lane])
            );
            let advice = "reuse producers instead of creating new ones, add lanes, or raise \
                `log.segment_bytes` and `memory.shard_bytes` if `producers_max` is low";
            cx.add(Condition::ProducersEvicted, lane, summary, advice);
        }
        Fault::TransactionOverdue { producer, topic, index } => {
            let producer = producer.0;
            let summary = format!(
                "a transaction of producer {producer} is still open long after its timeout, and blocks consumers \
                 of topic {topic}, partition {index}"
            );
            let advice = format!(
                "bring back the lanes of `__transactions`; if they are available, run {command}",
                command = command!(
                    "corelog transaction abort --topic {} --partition {} --producer {}",
                    topic,
                    index,
                    producer
                )
            );
            cx.add(Condition::TransactionStuck, topic, summary, &advice);
        }
        _ => check_group(cx, id, fault),
    }
}

fn add_crowding(
    cx: &mut Evaluation<'_>,
    lane: LaneId,
    account: &str,
    topic: &str,
    cause: CrowdingCause,
) {
    let kind = if cause == CrowdingCause::Open { "open" } else { "aborted" };
    let place = if topic.is_empty() { String::new() } else { format!(" in topic {topic}") };
    let summary = format!(
        "the {kind} transactions of {account:?}{place} fill its share of lane {}, or nearly: its \
         further transactions there will wait",
        lane.0
    );

    let advice = match cause {
        CrowdingCause::Open => "find them with `corelog transaction list`, and end them with \
            `corelog transaction abort`"
            .to_string(),
        CrowdingCause::CompactionLag => format!(
            "the topic's compaction lag delays their purge: lower it with {command}, and stop the program that aborts",
            command = command!("corelog topic alter {} --config min.compaction.lag.ms=0", topic)
        ),
        CrowdingCause::Purge => "their purge needs all replicas of the lane: bring back absent \
            brokers, resume the cleaner if it is paused, and stop the program that aborts"
            .to_string(),
    };
    cx.add(Condition::TransactionStuck, format!("lane {}", lane.0), summary, &advice);
}

fn check_group(cx: &mut Evaluation<'_>, id: BrokerId, fault: &Fault) {
    match fault {
        Fault::GroupStuck { name } => {
            let summary =
                format!("group {name:?} is stuck in a rebalance, coordinated by {}", cx.broker(id));
            let advice = "find the member that is still revoking with `corelog group describe`, \
                and restart its program";
            cx.add(Condition::GroupStuck, name, summary, advice);
        }
        Fault::GroupUnowned { name, partitions } => {
            let summary =
                format!("group {name:?} is stuck: no member reads {partitions} of its partitions");
            let advice = "find the partitions without an owner with `corelog group lag`; add or \
                restart members, upgrade their client, or raise `memory.shard_bytes`";
            cx.add(Condition::GroupStuck, name, summary, advice);
        }
        Fault::GroupStandstill { name, topic, index, offset, removals: 0, reason } => {
            let summary = format!(
                "group {name:?} cannot commit past offset {offset} of topic {topic}, partition {index}: {reason}"
            );
            let advice = "look in the application for a task that hangs, or that has dropped the record without \
                `done`; a restart of that member processes all later records again";
            cx.add(Condition::GroupStuck, name, summary, advice);
        }
        Fault::GroupStandstill { name, topic, index, offset, removals, reason } => {
            let summary = format!(
                "group {name:?} cannot get past offset {offset} of topic {topic}, partition \
                 {index}: {removals} members were removed there ({reason})"
            );
            let advice = "check the application's log; raise `processing_max` for slow \
                records, or stop the members and skip the record with `corelog group reset`";
            cx.add(Condition::GroupStuck, name, summary, advice);
        }
        Fault::GroupLostRecords { name, topic, index, records } => {
            let summary = format!(
                "group {name:?} has lost {records} records that retention or a trim deleted \
                 before it read them, most recently in topic {topic}, partition {index}"
            );
            let advice = "see `corelog group lag`; raise the topic's retention, or add members; \
                this clears after 10 minutes without a loss";
            cx.add(Condition::GroupLostRecords, name, summary, advice);
        }
        Fault::GroupSkippedRecords { name, topic, index, records } => {
            let summary = format!(
                "group {name:?} has skipped {records} retained records after its position was deleted, \
                 first in topic {topic}, partition {index}"
            );
            let advice = "see `corelog group lag`; stop the group's members, and go back to the records \
                with `corelog group reset GROUP TOPIC --skipped`, or give them up with `--shift 0`";
            cx.add(Condition::GroupSkippedRecords, name, summary, advice);
        }
        _ => check_queue(cx, fault),
    }
}

fn check_queue(cx: &mut Evaluation<'_>, fault: &Fault) {
    match fault {
        Fault::QueueOutOfMemory { name, topic, index }
        | Fault::QueueHoldsBack { name, topic, index, .. } => {
            let jobs = match fault {
                Fault::QueueHoldsBack { records, .. } => {
                    format!("up to {records} of its newest jobs")
                }
                _ => "jobs".into(),
            };
            let summary = format!(
                "queue {name:?} of topic {topic} is holding back {jobs} in partition {index}: its \
                 retries, delays and keys fill 32 MiB, or its part of its account's memory"
            );
            // The advice suggests neither a setting nor more partitions, because the 32 MiB limit is fixed and new
            // partitions would not take over any waiting jobs.
            let advice = "see `corelog queue describe`; retry failed jobs now with `corelog queue release`, \
                or remove waiting ones with `corelog queue cancel`";
            cx.add(Condition::QueueStuck, format!("{topic}/{name}"), summary, advice);
        }
        Fault::QueueHoldsRetention { name, topic, index } => {
            let queue = if name.is_empty() { "a queue".into() } else { format!("queue {name:?}") };
            let summary = format!(
                "{queue} of topic {topic} has unfinished or unreadable jobs that are older than \
                 the topic's retention, so partition {index} keeps all records from them on"
            );
            let advice = "see `corelog queue peek`; start workers, remove the jobs with \
                `corelog queue purge`, or delete an unused queue with `corelog queue delete`; \
                remove unreadable jobs with `corelog topic trim`, after resubmitting any that you can";
            cx.add(Condition::QueueStuck, format!("{topic}/{name}/retention"), summary, advice);
        }
        Fault::DeadLettersStalled { name, topic, index } => {
            let summary = format!(
                "queue {name:?} of topic {topic} cannot write the dead letters of partition {index}"
            );
            let advice = "the log of the partition's leader names the cause; fix the dead-letter \
                topic, or choose another with `corelog queue alter`";
            cx.add(Condition::QueueStuck, format!("{topic}/{name}/dead"), summary, advice);
        }
        Fault::WorkerFailing { name, topic, worker, account, records } => {
            let summary = format!(
                "worker {worker:016x} of {account} has failed {records} jobs in a row in queue \
                 {name:?} of topic {topic}, and is slowed down"
            );
            let advice = "check that worker's log, and fix or stop it; if all workers fail, \
                inspect the jobs with `corelog queue peek`; this clears when it accepts a job";
            let subject = format!("{topic}/{name}/{worker:016x}");
            cx.add(Condition::WorkerFailing, subject, summary, advice);
        }
        Fault::QueueLostJobs { name, topic, index, records } => {
            let summary = format!(
                "queue {name:?} of topic {topic} has lost {records} unfinished jobs of partition \
                 {index} to retention or a trim, or because they are unreadable"
            );
            let advice = "raise the topic's retention, add workers, or delete the queue if it is \
                unused; the status of the queue counts unreadable jobs; this clears after 10 minutes \
                without a loss";
            cx.add(Condition::QueueLostJobs, format!("{topic}/{name}"), summary, advice);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_to_trim_topics_is_given_only_if_records_take_the_space() {
        let advice = |live_bytes| {
            space_advice(&Disk { used_bytes: 600, live_bytes, free_bytes: 50, ..Disk::default() })
        };
        assert!(advice(400).contains("trim"));
        assert!(!advice(8).contains("trim"));
    }
}
