//! The folder of a result: `result.json`, `scenario.toml` with its trace, HDR logs, `report.html`.

use std::fs;
use std::path::Path;

use anyhow::Result;
use corelog_rig::results::Series;
use corelog_rig::schedule::Plan;
use serde::Serialize;

use super::outcome::Outcome;
use super::{hlog, page};

const TRACE: &str = "trace.txt";

pub fn write(folder: &Path, outcome: &Outcome, series: &Series) -> Result<()> {
    let mut outcome = outcome.clone();
    fs::create_dir_all(folder)?;
    if let Plan::Trace { file } = &mut outcome.scenario.schedule {
        TRACE.clone_into(file);
        let times =
            outcome.scenario.trace.iter().map(|time| format!("{:.9}\n", *time as f64 / 1e9));
        fs::write(folder.join(TRACE), times.collect::<String>())?;
    }
    let scenario = toml::to_string(&outcome.scenario)?;
    fs::write(folder.join("scenario.toml"), scenario)?;
    write_report(folder, "result.json", &outcome, &page::render(&outcome))?;
    let began = outcome.began_unix_seconds;
    hlog::write(folder, "service", series, began, |interval| &interval.service)?;
    if outcome.is_open_loop {
        hlog::write(folder, "response", series, began, |interval| &interval.response)?;
        hlog::write(folder, "end-to-end", series, began, |interval| &interval.end_to_end)?;
    }
    Ok(())
}

/// Writes a result as JSON, and its page.
pub fn write_report(folder: &Path, name: &str, json: &impl Serialize, page: &str) -> Result<()> {
    fs::create_dir_all(folder)?;
    let json = serde_json::to_string_pretty(json)?;
    fs::write(folder.join(name), json + "\n")?;
    Ok(fs::write(folder.join("report.html"), page)?)
}
