//! The commands that rescue data from stopped brokers: `recover` and `inspect --export`.

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use corelog_broker::{ExportedRecord, NewBroker, Recovery, StartError, Survey, Survivors};
use corelog_protocol::command;
use serde_json::{Map, Value, json};

use crate::restore::{jump_report, mending_report};
use crate::say;

#[derive(clap::Args)]
pub struct RecoverArguments {
    /// All data directories of the brokers on this host.
    #[arg(required = true, value_name = "DIRECTORY")]
    directories: Vec<PathBuf>,
    /// Only writes each broker's survey into this folder. A survey is a small file that lists what the broker stores.
    #[arg(long, value_name = "FOLDER", conflicts_with_all = ["surveys", "yes", "dry_run"])]
    write_survey: Option<PathBuf>,
    /// The surveys of all brokers in the new cluster, including those on this host.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    surveys: Vec<PathBuf>,
    /// Takes the directories out of their old cluster. This cannot be undone.
    #[arg(long)]
    yes: bool,
    /// Only shows what the new cluster would contain and what would be missing.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Accepts the loss of missing files, and of records that only a damaged replica has. If one of a broker's
    /// directories is not listed, also accepts the loss of that directory and its lanes.
    #[arg(long, alias = "accept-lost-files")]
    accept_loss: bool,
    /// Continues even if the cluster's bucket has more data than these directories, or cannot be read.
    #[arg(long)]
    ignore_bucket: bool,
    /// Reuses the offsets of lost records for new ones. Consumers that track their own position will then skip records.
    #[arg(long)]
    reuse_offsets: bool,
}

/// Returns the exit code, which is 1 if the command only printed a report.
pub fn recover(arguments: &RecoverArguments) -> Result<i32, StartError> {
    // Reading the directories is slow, so detect a bad survey file first.
    let surveys = arguments.surveys.iter().map(|file| Survey::read(file));
    let surveys = surveys.collect::<Result<Vec<_>, _>>()?;
    let survivors = Survivors::read(&arguments.directories, arguments.accept_loss)?;
    if let Some(folder) = &arguments.write_survey {
        let files = survivors.write_surveys(folder)?;
        say(&format!(
            "{survivors}Wrote {}. Keep it secret: it contains the users.\nCopy the surveys of all \
             brokers to each host, and run this again with --surveys FILE...",
            list(&files)
        ));
        return Ok(0);
    }

    let mut recovery = Recovery::prepare(survivors, surveys)?;
    say(&recovery.to_string());
    if !arguments.ignore_bucket
        && let Some(sentence) = recovery.compare_with_bucket()?
    {
        say(&sentence);
    }
    if arguments.reuse_offsets {
        recovery.reuse_offsets();
    }
    if arguments.dry_run {
        say(&jump_report(recovery.jumps()));
    }

    let warning = "This takes the directories out of their old cluster. This cannot be undone.";
    let ask = || corelog_admin::ask_at_terminal(format!("\n{warning}"), "yes");
    let may_run = arguments.yes || (!arguments.dry_run && ask());
    if !may_run {
        say(&format!("\nNothing was changed. To proceed, run this again with --yes. {warning}"));
        return Ok(i32::from(!arguments.dry_run));
    }

    let is_secured = recovery.is_secured();
    let mut steps = next_steps(&recovery.brokers(), &recovery.cluster_id(), is_secured);
    if let Some(url) = recovery.bucket_url() {
        steps += &format!(
            "\n4. The cluster only reads its bucket. Unless another cluster should own the bucket, run\n   \
             {command}.",
            command = command!("corelog bucket attach {} --take-over", url)
        );
    }
    let jumps = recovery.jumps();
    say(&mending_report(recovery.carry_out()?, jumps));
    say(&steps);
    if is_secured {
        say(
            "Before you let clients in, review `corelog user list` and `corelog acl list`. If this replica was \
             behind,\ndeleted users, old passwords and revoked rights are valid again.",
        );
    }
    Ok(0)
}

fn next_steps(brokers: &[NewBroker], cluster_id: &str, is_secured: bool) -> String {
    let key = if is_secured { " Keep [security]: the key and the users stay." } else { "" };
    let clients = "Give clients only the new addresses, and restart them. If this replaces the old \
                   cluster, keep its brokers stopped:\n   a majority of them would keep the old cluster running.";
    if brokers.len() == 1 {
        return format!(
            "\nThe directories now belong to a single broker, with the number 1 and a new cluster \
             id.\n1. Remove the table [cluster] from its configuration, and start it.{key}\n\
             2. {clients}\n3. Restore replication with `corelogd add-brokers`."
        );
    }

    let mut places = String::new();
    for NewBroker { number, old_number, directories } in brokers {
        let place = match directories.is_empty() {
            true => format!("the former broker {old_number}; recover it with the same surveys"),
            false => list(directories),
        };
        places += &format!("\n   broker {number}: {place}");
    }
    let entries: Vec<String> =
        brokers.iter().map(|broker| format!("\"{}@HOST:7420\"", broker.number)).collect();
    let copies = match brokers.len() {
        2 => "`corelogd add-brokers`",
        _ => "`corelog cluster replicas 3`, then `corelog cluster balance`",
    };
    format!(
        "\nThe directories now belong to a new cluster:{places}\n\
         1. Write its id and its addresses into [cluster] on each host, and start the brokers.{key}\n   \
         id = \"{cluster_id}\"\n   brokers = [{}]\n\
         2. {clients}\n3. Each lane has one replica. Add more with {copies}.",
        entries.join(", ")
    )
}

fn list(paths: &[PathBuf]) -> String {
    let names: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
    names.join(", ")
}

/// Writes one JSON object per record to stdout. Returns the exit code: 1 if records may be missing.
pub fn export(directories: &[PathBuf], topic: &str) -> Result<i32, StartError> {
    let mut out = BufWriter::new(io::stdout().lock());
    let problems = corelog_broker::export(directories, topic, |record| {
        writeln!(out, "{}", to_json(topic, &record))
    })?;
    out.flush().map_err(|error| StartError::Runtime {
        sentence: format!("Cannot write the records ({error})."),
    })?;
    problems.iter().for_each(|sentence| eprintln!("{sentence}"));
    Ok(i32::from(!problems.is_empty()))
}

/// Converts a record to the JSON object that `corelog produce --format json` reads.
fn to_json(
    topic: &str,
    ExportedRecord { partition, offset, record }: &ExportedRecord<'_>,
) -> Value {
    let mut headers = Vec::new();
    for header in record.headers() {
        let name = ("name".to_owned(), json!(header.name));
        headers.push(Map::from_iter([name, field("value", header.value)]));
    }
    let mut object = json!({
        "topic": topic, "partition": partition, "offset": offset.0,
        "timestamp_ms": record.timestamp, "headers": headers,
    });
    for (name, value) in [field("key", record.key), field("value", record.value)] {
        object[name] = value;
    }
    object
}

/// Encodes bytes as text if they are UTF-8, and otherwise as base64 under a different field name.
fn field(name: &str, bytes: Option<&[u8]>) -> (String, Value) {
    match bytes.map(std::str::from_utf8).transpose() {
        Ok(text) => (name.to_owned(), json!(text)),
        Err(_) => {
            (format!("{name}_base64"), json!(BASE64_STANDARD.encode(bytes.unwrap_or_default())))
        }
    }
}
