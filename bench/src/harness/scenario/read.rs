//! Reads a scenario from a file, or a shipped one by its name. Error messages name the file and the key.

use std::path::Path;

use anyhow::{Context, Result};
use corelog_rig::scenario::Scenario;
use corelog_rig::schedule::{Plan, parse_trace};

use super::shipped;

/// `name`: of a shipped scenario, or the path of a file.
pub fn read(name: &str) -> Result<Scenario> {
    if let Some(scenario) = shipped::by_name(name) {
        return Ok(scenario);
    }
    let path = Path::new(name);
    let text = std::fs::read_to_string(path).with_context(|| {
        format!("{name} is no shipped scenario (see `corelog-bench scenarios`) and no file that can be read")
    })?;
    let folder = path.parent().unwrap_or(Path::new("."));
    parse(&text, |file| Ok(std::fs::read_to_string(folder.join(file))?)).context(name.to_owned())
}

/// `open`: gives the text of a file that the scenario names.
pub fn parse(text: &str, open: impl Fn(&str) -> Result<String>) -> Result<Scenario> {
    let mut scenario: Scenario = toml::from_str(text)?;
    if let Plan::Trace { file } = &scenario.schedule {
        let trace = open(file).and_then(|text| parse_trace(&text));
        scenario.trace = trace.with_context(|| format!("`schedule.file` {file}"))?;
    }
    scenario.check()?;
    Ok(scenario)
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
        let text = error("[schedule]\nkind = 'constant'\nper_second = 1\n[messages]\nbites = 9\n");
        assert!(text.contains("unknown field `bites`") && text.contains("`bytes`"), "{text}");
        let text = error("[schedule]\nkind = 'constant'\nper_secnd = 1\n");
        assert!(text.contains("per_secnd") || text.contains("per_second"), "{text}");
        let text = error("[schedule]\nkind = 'sometimes'\n");
        assert!(text.contains("sometimes") && text.contains("poisson"), "{text}");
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
        assert!(read("no-such-scenario").unwrap_err().to_string().contains("no shipped scenario"));
    }

    #[test]
    fn a_value_out_of_bounds_is_reported_with_its_key() {
        let mut scenario = read("single-durable").unwrap();
        scenario.messages.bytes = 3;
        let error = scenario.check().unwrap_err().to_string();
        assert_eq!(error, "`messages.bytes` is 3: choose a value from 24 to 900000");
    }
}
