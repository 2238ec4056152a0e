//! `corelogd restore`: its options, its progress and its report.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use bytesize::ByteSize;
use corelog_base::io::time::Wall;
use corelog_broker::StartError;
use corelog_broker::restore::{
    DEFECTS_MAX, FoundTopic, Loss, Mended, Mode, OffsetJumps, PointChoice, Progress, REPORT_FILE,
    Restore, Restored, describe_defects, list_points,
};
use corelog_controller::topic::{Topic, is_internal_name};
use corelog_protocol::ids::TopicId;
use corelog_protocol::shell::quoted;

use crate::say;

/// Maximum number of topics in the report, and of partitions per topic.
const TOPICS_MAX: usize = 20;
const PARTITIONS_MAX: usize = 12;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("mode").required(true).args(["read_only", "take_over", "list"]))]
pub struct RestoreArguments {
    /// The bucket, such as s3://company/corelog or file:///mnt/archive. Credentials come from the environment.
    url: String,
    /// Empty data directory for the new broker. Repeat the option for several disks.
    #[arg(long, value_name = "DIRECTORY", required_unless_present = "list")]
    data: Vec<PathBuf>,
    /// Only lists the restore points.
    #[arg(long, conflicts_with_all = ["data", "point", "read_only", "take_over"])]
    list: bool,
    /// A restore point id, or a UTC time such as 2026-05-01T14:00:00Z. A time selects the last restore point up to that
    /// time. Default: the newest.
    #[arg(long, value_name = "ID|TIME", value_parser = parse_point)]
    point: Option<PointChoice>,
    /// Restores for a drill, or to get a topic back. The new broker never writes to the bucket, and the bucket's owner
    /// keeps running.
    #[arg(long)]
    read_only: bool,
    /// Gets this topic back after a deletion, a trim or a wrong retention. Chooses the restore point that has the most
    /// of the lost records, and lifts the topic's retention limits.
    #[arg(long, value_name = "NAME", requires = "read_only", conflicts_with = "take_over")]
    topic: Option<String>,
    /// Chooses among several topics that have had that name. Without it, the command lists their ids.
    #[arg(long, value_name = "ID", requires = "topic")]
    topic_id: Option<u32>,
    /// Makes the new broker take ownership of the bucket, for disaster recovery. If another cluster still uses the
    /// bucket, that cluster permanently loses ownership.
    #[arg(long, conflicts_with = "read_only")]
    take_over: bool,
    /// Uses the newest usable restore point, restores everything that is intact, and lists the rest.
    #[arg(long)]
    accept_loss: bool,
    /// Reuses the offsets of lost records for new ones. Consumers that track their own position will then skip records.
    #[arg(long)]
    reuse_offsets: bool,
}

fn parse_point(text: &str) -> Result<PointChoice, &'static str> {
    if let Ok(id) = text.parse() {
        return Ok(PointChoice::Exactly(id));
    }

    let time = humantime::parse_rfc3339_weak(text)
        .ok()
        .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    let time =
        time.ok_or("give an id from --list, such as 1-42, or a time such as 2026-05-01T14:00:00Z")?;
    Ok(PointChoice::NotAfter(Wall(time.as_millis() as i64)))
}

fn format_time(time: Wall) -> String {
    /// The latest time that the format can represent, in the year 9999.
    const MS_MAX: i64 = 253_402_300_799_999;
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(time.0.clamp(0, MS_MAX) as u64);
    humantime::format_rfc3339_millis(time).to_string()
}

pub fn restore(arguments: &RestoreArguments) -> Result<(), StartError> {
    if arguments.list {
        let points = list_points(&arguments.url)?;
        say("POINT         STORED");
        for point in points {
            say(&format!("{:<13} {}", point.id.to_string(), format_time(point.written_at)));
        }
        return Ok(());
    }

    let restore = Restore {
        url: arguments.url.clone(),
        directories: arguments.data.clone(),
        cluster: None,
        point: arguments.point.unwrap_or(PointChoice::Newest),
        topic: arguments.topic.clone(),
        topic_id: arguments.topic_id.map(TopicId),
        mode: if arguments.read_only { Mode::ReadOnly } else { Mode::TakeOver },
        accepts_loss: arguments.accept_loss,
        reuses_offsets: arguments.reuse_offsets,
    };
    let mut shown_at = Instant::now();
    let restored = restore.run(|progress| match progress {
        Progress::Trying => eprintln!("Checking the point before the claim."),
        Progress::Claimed { generation } => {
            eprintln!("Claimed the bucket, as generation {generation}. Its former owner stops uploading and deleting.");
        }
        Progress::Chosen { point, .. } => eprintln!("Looking up the objects of point {point}."),
        Progress::Copied { lanes, lane_count, bytes, bytes_max } => {
            if lanes == lane_count || shown_at.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("Copied {lanes} of {lane_count} lanes, {} of {}.", ByteSize(bytes), ByteSize(bytes_max));
                shown_at = Instant::now();
            }
        }
    })?;

    say(&report(&restored, restore.topic.as_deref()));
    if let Some(holder) = restore.directories.first() {
        say(&format!("{} lists all end offsets and losses.", holder.join(REPORT_FILE).display()));
    }
    say(&next_steps(&restore, &restored));
    Ok(())
}

fn report(restored: &Restored, only: Option<&str>) -> String {
    let (point, time) = (restored.point, format_time(restored.time));
    let mut lines = vec![format!(
        "Restored point {point} of {time}. The partitions end before these offsets:\n"
    )];

    let is_wanted =
        |topic: &Topic| only.map_or(!is_internal_name(&topic.name), |only| *topic.name == *only);
    let mut topics: Vec<_> =
        restored.metadata.topics().values().filter(|topic| is_wanted(topic)).collect();
    topics.sort_by_key(|topic| &topic.name);
    for topic in topics.iter().take(TOPICS_MAX) {
        let end_of = |(id, _)| {
            restored.partitions.get(&id).map_or(0, |bounds| bounds.next_offset.0).to_string()
        };
        let ends: Vec<String> = topic.partitions().take(PARTITIONS_MAX).map(end_of).collect();
        let more = if topic.settings.partitions as usize > PARTITIONS_MAX { ", ..." } else { "" };
        lines.push(format!("  {}: {}{more}", topic.name, ends.join(", ")));
    }
    if topics.len() > TOPICS_MAX {
        lines.push(format!(
            "  and {} more topics, which `corelog topic list` shows",
            topics.len() - TOPICS_MAX
        ));
    }

    lines.extend(restored.found.map(search_report));
    lines.push(mending_report(restored.mended, restored.offset_jumps));
    if let Some((newest, cause)) = restored.passed_over.first() {
        let count = restored.passed_over.len();
        lines.push(format!(
            "Later points that are unusable: {count}. The newest is {newest}: {cause}."
        ));
    }
    if !restored.defects.is_empty() {
        let list = describe_defects(&restored.defects, &restored.metadata, DEFECTS_MAX);
        lines.push(format!(
            "Readers get an error for the records of these objects:\n{list}\nA key whose latest record is lost \
             has its older value. Groups and queues that have lost state may deliver records again.\nAfter a loss in \
             __transactions, a transaction that was ending at the point may be incomplete."
        ));
    }
    lines.join("\n")
}

fn search_report(found: FoundTopic) -> String {
    let mut text = format!("\nSelected topic {found}. Override this with --point and --topic-id.");
    if let Loss::Trimmed { later_records: count @ 1.., .. } = found.loss {
        text += &format!(
            "\n{count} records that were written after this point have been removed too. Each following point has some \
             of them:\nrestore those with --point."
        );
    }
    text
}

/// Describes how a restore or a recovery affects the old cluster's clients.
pub fn mending_report(mended: Mended, jumps: OffsetJumps) -> String {
    let Mended { fenced_ids, open_transactions, offsets_cut_back } = mended;
    let offsets = jump_report(jumps);
    format!(
        "\nOpen transactions that abort: {open_transactions}. Fenced transactional ids: {fenced_ids}. Offsets of \
         groups that were beyond an end: {offsets_cut_back}.\n{offsets}"
    )
}

/// Says at which offsets the new cluster continues.
pub fn jump_report(jumps: OffsetJumps) -> String {
    match jumps.offsets() {
        0 => "New records get the next offsets, which lost records may have had.".into(),
        count => format!(
            "New records skip at least {count} offsets, so that no consumer's old position hides them."
        ),
    }
}

fn next_steps(restore: &Restore, restored: &Restored) -> String {
    let data: String = restore
        .directories
        .iter()
        .map(|path| format!(" --data {}", quoted(&path.to_string_lossy())))
        .collect();
    let key = match restored.metadata.access().is_initialized() {
        true => {
            "\n   It needs `security.key`. Deleted users, old passwords and revoked rights are valid again:\n   \
             review `corelog user list` and `corelog acl list` before you let clients in."
        }
        false => "",
    };
    let cluster = restored.cluster.0;
    let start = format!(
        "\nThe directories belong to a single broker with the new cluster id {cluster:032x}.\nOld records stay in the bucket.\n\
         1. Start it without the table [cluster], and with the bucket's credentials: corelogd{data}{key}"
    );

    match restore.mode {
        Mode::ReadOnly => format!(
            "{start}\n   Beside another broker, also give it --listen, --kafka-listen and CORELOG_ADMIN_LISTEN.\n\
             2. It only reads the bucket, whose owner deletes the objects of expired points. For long work, run\n   \
             `corelog bucket hold` on the owner.\n\
             3. `corelog topic copy` takes a topic from it to the owner."
        ),
        Mode::TakeOver => format!(
            "{start}\n\
             2. Keep the old brokers stopped, and restart all clients. Only their disks may have records after the point.\n\
             3. Each lane has one replica. Add more with `corelogd add-brokers`."
        ),
    }
}
