//! A result folder: `result.json`, `samples.json`, `scenario.toml` with its files, HDR logs and `report.html`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use corelog_rig::results::Samples;
use corelog_rig::scenario::Payload;
use corelog_rig::schedule::Plan;
use serde::Serialize;

use super::outcome::Outcome;
use super::{hlog, page, scenario, text};

const SAMPLES: &str = "samples.json";
const SCENARIO: &str = "scenario.toml";
const TRACE: &str = "trace.txt";
const PAYLOAD: &str = "payload.bin";

/// The contents of a result folder.
pub struct Stored {
    pub outcome: Outcome,
    pub samples: Samples,
}

impl Stored {
    /// Writes the folder, and prints the report.
    pub fn publish(&self, folder: &Path) -> Result<()> {
        // Attempt both steps, writing the folder and printing the report, even if one fails. That way, an unwritable
        // folder or a closed stdout does not cost us the whole run's results.
        let written = self.write(folder);
        println!("{}", text::render(&self.outcome));
        written.with_context(|| format!("cannot write {}", folder.display()))?;
        println!("{}", folder.join("report.html").display());
        Ok(())
    }

    fn write(&self, folder: &Path) -> Result<()> {
        let mut outcome = self.outcome.clone();
        fs::create_dir_all(folder)?;

        // Point the scenario at copies of its files, so that the folder can be moved and reveals no local paths.
        let scenario = &mut outcome.scenario;
        if let Plan::Trace { file } = &mut scenario.schedule {
            TRACE.clone_into(file);
            let times = scenario.trace.iter().map(|time| format!("{:.9}\n", *time as f64 / 1e9));
            fs::write(folder.join(TRACE), times.collect::<String>())?;
        }
        if let Some(Payload::File { file }) = &mut scenario.records.payload {
            PAYLOAD.clone_into(file);
            fs::write(folder.join(PAYLOAD), &scenario.payload)?;
        }
        fs::write(folder.join(SCENARIO), toml::to_string(scenario)?)?;
        fs::write(folder.join(SAMPLES), serde_json::to_vec(&self.samples)?)?;
        write_report(folder, "result.json", &outcome, &page::render(&outcome))?;

        let series = &self.samples.series;
        let began = outcome.began_unix_seconds;
        hlog::write(folder, "service", series, began, |interval| &interval.service)?;
        if outcome.is_open_loop {
            hlog::write(folder, "response", series, began, |interval| &interval.response)?;
            hlog::write(folder, "end-to-end", series, began, |interval| &interval.end_to_end)?;
        }
        Ok(())
    }

    pub fn read(folder: &Path) -> Result<Self> {
        let mut outcome = Outcome::read(folder)?;
        ensure!(!outcome.is_interrupted, "{} was interrupted: measure it again", folder.display());
        scenario::load_files(&mut outcome.scenario, |file| Ok(fs::read(folder.join(file))?))
            .with_context(|| folder.display().to_string())?;

        let path = folder.join(SAMPLES);
        let bytes = fs::read(&path).with_context(|| {
            format!("{} is needed; a result of release 0.4.0 must be measured again from its {SCENARIO}", path.display())
        })?;
        let samples = serde_json::from_slice(&bytes).with_context(|| path.display().to_string())?;
        Ok(Self { outcome, samples })
    }
}

/// Writes a result as JSON and as an HTML page.
pub fn write_report(folder: &Path, name: &str, json: &impl Serialize, page: &str) -> Result<()> {
    fs::create_dir_all(folder)?;
    let json = serde_json::to_string_pretty(json)?;
    fs::write(folder.join(name), json + "\n")?;
    Ok(fs::write(folder.join("report.html"), page)?)
}
