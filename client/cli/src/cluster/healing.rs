//! `corelog cluster healing`: shows, pauses and resumes self-healing.

use clap::Subcommand;
use corelog_admin::cluster::{PauseHealing, ResumeHealing, ShowHealing};

use crate::failure::{Failure, Result};
use crate::operation::{Guarded, Runner};
use crate::output::{lines, table_of};

#[derive(Subcommand, Debug)]
pub enum HealingCommand {
    Status(ShowHealing),
    Pause(Guarded<PauseHealing>),
    Resume(Guarded<ResumeHealing>),
}

pub fn run(runner: Runner<'_>, command: &HealingCommand) -> Result<()> {
    match command {
        HealingCommand::Status(show) => runner.report(show, Failure::from, |healing| {
            let copies = table_of("lane to_broker copied_bytes total_bytes", &healing.copies);
            lines([healing.summary.clone(), copies])
        }),
        HealingCommand::Pause(pause) => runner.change(pause, Failure::from, |_| {
            "healing is paused until `corelog cluster healing resume`; copies in progress continue".into()
        }),
        HealingCommand::Resume(resume) => {
            runner.change(resume, Failure::from, |_| "healing is resumed".into())
        }
    }
}
