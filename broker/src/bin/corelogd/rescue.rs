//! The commands that save the data of a stopped broker: `recover`, and `inspect --export`.

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use corelog_broker::{ExportedRecord, Recovery, StartError};
use serde_json::{Map, Value, json};

use crate::say;

/// Returns the exit code: 1 if it has only reported.
pub fn recover(
    recovery: Recovery,
    is_confirmed: bool,
    is_dry_run: bool,
) -> Result<i32, StartError> {
    say(&recovery.to_string());
    let question = "\nThis gives the old cluster up. There is no way back.";
    let may_run = is_confirmed || (!is_dry_run && corelog_admin::ask_at_terminal(question, "yes"));
    if !may_run {
        say("\nNothing was changed. If the other brokers are gone for good, run this again with \
             --yes. There is no way back.");
        return Ok(i32::from(!is_dry_run));
    }
    let is_secured = recovery.is_secured();
    let key = if is_secured { " Keep its [security]: the key and the users stay." } else { "" };
    recovery.carry_out()?;
    say(&format!(
        "\nThe directories now belong to a single broker, with the number 1 and a new cluster \
         id.\n1. Remove the table [cluster] from its configuration, and start it.{key}\n2. Give \
         its clients this broker's address alone, and restart them. Keep the old brokers stopped: \
         a majority of them\n   would go on as the old cluster.\n3. Get copies again with \
         `corelogd add-brokers`."
    ));
    if is_secured {
        say(
            "Before you let clients in, review `corelog user list` and `corelog acl list`. If this copy was behind,\n\
             deleted users, old passwords and revoked rights are valid again.",
        );
    }
    Ok(0)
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

/// The object that `corelog produce --format json` reads.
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

/// Bytes as text if they are UTF-8, otherwise as base64 under another name.
fn field(name: &str, bytes: Option<&[u8]>) -> (String, Value) {
    match bytes.map(std::str::from_utf8).transpose() {
        Ok(text) => (name.to_owned(), json!(text)),
        Err(_) => {
            (format!("{name}_base64"), json!(BASE64_STANDARD.encode(bytes.unwrap_or_default())))
        }
    }
}
