//! Reads a scenario from a file, or looks up a shipped scenario by name. Error messages name the file and the key.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use corelog_protocol::random::Random;
use corelog_protocol::text_file;
use corelog_rig::scenario::{Payload, Scenario};
use corelog_rig::schedule::{Plan, parse_trace};

use super::{open_messaging, shipped};

const PAYLOAD_BYTES_MAX: usize = 1 << 30;

/// Reads a scenario. `name` is the name of a shipped scenario, or the path of a file.
pub fn read(name: &str) -> Result<Scenario> {
    read_with_pace(name, false)
}

/// Like `read`. If `has_pace` is true, the caller overrides the schedule, so the file need not specify a rate.
pub fn read_with_pace(name: &str, has_pace: bool) -> Result<Scenario> {
    if let Some(scenario) = shipped::by_name(name) {
        return Ok(scenario);
    }
    let path = Path::new(name);
    let text = text_file::read(path).with_context(|| {
        format!("{name} is neither a shipped scenario (see `corelog-bench scenarios`) nor a readable file")
    })?;
    let folder = path.parent().unwrap_or(Path::new("."));
    if path
        .extension()
        .is_some_and(|it| it.eq_ignore_ascii_case("yaml") || it.eq_ignore_ascii_case("yml"))
    {
        return open_messaging::parse(&text, folder, has_pace).context(name.to_owned());
    }
    parse(&text, |file| Ok(std::fs::read(folder.join(file))?)).context(name.to_owned())
}

/// Parses a scenario. `open` returns the contents of a file that the scenario refers to.
pub fn parse(text: &str, open: impl Fn(&str) -> Result<Vec<u8>>) -> Result<Scenario> {
    // Only an error from the text itself has a line number.
    let mut scenario: Scenario =
        toml::from_str(text).or_else(|error| with_lowercase_kinds(text).ok_or(error))?;
    scenario.check()?;
    load_files(&mut scenario, open)?;
    Ok(scenario)
}

/// Parses a scenario, ignoring the letter case of the kinds of its schedule and its faults.
fn with_lowercase_kinds(text: &str) -> Option<Scenario> {
    let mut table: toml::Table = toml::from_str(text).ok()?;
    let lower = |value: Option<&mut toml::Value>| {
        if let Some(toml::Value::String(word)) = value {
            *word = word.trim().to_lowercase();
        }
    };
    lower(table.get_mut("schedule")?.get_mut("kind"));
    let faults = table.get_mut("faults").and_then(toml::Value::as_array_mut);
    faults.into_iter().flatten().for_each(|fault| lower(fault.get_mut("what")));
    table.try_into().ok()
}

/// Loads a scenario's trace and payload.
pub fn load_files(scenario: &mut Scenario, open: impl Fn(&str) -> Result<Vec<u8>>) -> Result<()> {
    if let Plan::Trace { file } = &scenario.schedule {
        let trace = open(file).and_then(|bytes| parse_trace(&text_file::decode(&bytes)?));
        scenario.trace = trace.with_context(|| format!("`schedule.file` {file}"))?;
    }
    load_payload(scenario, open)
}

pub fn load_payload(scenario: &mut Scenario, open: impl Fn(&str) -> Result<Vec<u8>>) -> Result<()> {
    let payload = match &scenario.records.payload {
        None => return Ok(()),
        Some(Payload::File { file }) => open(file).with_context(|| format!("payload {file}"))?,
        &Some(Payload::Mixed { random_share, variants }) => {
            mixed_values(scenario.records.bytes, random_share, variants)?
        }
    };
    ensure!(!payload.is_empty(), "the payload is empty");
    scenario.payload = payload.into();
    Ok(())
}

fn mixed_values(bytes: usize, random_share: f64, variants: u32) -> Result<Vec<u8>> {
    ensure!(
        (0.0..=1.0).contains(&random_share),
        "the payload's share of random bytes must be from 0 to 1"
    );
    let len = bytes.saturating_mul(variants as usize);
    ensure!(
        (1..=PAYLOAD_BYTES_MAX).contains(&len),
        "the payload's variants must take from 1 byte to 1 GiB"
    );

    let mut random = Random::new(1);
    let mut values = vec![0; len];
    for value in values.chunks_mut(bytes) {
        value[..(bytes as f64 * random_share) as usize].fill_with(|| random.next_u64() as u8);
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(text: &str) -> String {
        let text = format!("title = 't'\nseconds = 1\n{text}");
        format!("{:#}", parse(&text, |_| Err(anyhow::Error::msg("not found"))).unwrap_err())
    }

    #[test]
    fn a_key_that_does_not_exist_is_named_with_those_that_do() {
        let text = error("[schedule]\nkind = 'constant'\nper_second = 1\n[records]\nbites = 9\n");
        assert!(text.contains("unknown field `bites`") && text.contains("`bytes`"), "{text}");
        let text = error("[schedule]\nkind = 'constant'\nper_secnd = 1\n");
        assert!(text.contains("per_secnd") || text.contains("per_second"), "{text}");
        let text = error("[schedule]\nkind = 'sometimes'\n");
        assert!(text.contains("sometimes") && text.contains("poisson"), "{text}");
    }

    #[test]
    fn letter_case_of_a_kind_does_not_matter() {
        let read = |kind, what| {
            let text = format!(
                "title = 't'\nseconds = 12\nschedule = {{ kind = '{kind}', per_second = 10 }}\n\
                 faults = [{{ what = '{what}', at_seconds = 5, for_seconds = 3 }}]"
            );
            toml::to_string(&parse(&text, |_| unreachable!()).unwrap()).unwrap()
        };
        assert_eq!(read("CONSTANT", "Freeze"), read("constant", "freeze"));
    }

    #[test]
    fn a_trace_that_cannot_be_read_is_named() {
        let text = error("[schedule]\nkind = 'trace'\nfile = 'gone.txt'\n");
        assert!(text.starts_with("`schedule.file` gone.txt: "), "{text}");
    }

    #[test]
    fn an_error_message_names_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("mine.toml");
        std::fs::write(&path, "title = 't'\nsecnds = 3\n").unwrap();
        let name = path.to_str().unwrap();
        let text = format!("{:#}", read(name).unwrap_err());
        assert!(text.starts_with(name) && text.contains("secnds"), "{text}");
        assert!(
            read("no-such-scenario")
                .unwrap_err()
                .to_string()
                .contains("neither a shipped scenario")
        );
    }

    #[test]
    fn a_value_out_of_bounds_is_reported_with_its_key() {
        let mut scenario = read("single-durable").unwrap();
        scenario.records.bytes = 3;
        let error = scenario.check().unwrap_err().to_string();
        assert_eq!(error, "`records.bytes` is 3: choose a value from 24 to 900000");
    }
}
