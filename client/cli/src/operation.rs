//! Runs the operations of `corelog_admin`, and prints their results. A command only supplies the human-readable text.

use std::ops::Deref;

use clap::Args;
use corelog_admin::{Change, Consent, DryRun, Operation, Preview};

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::{Output, lines, table_of};

// A change, plus the options common to all changes. A doc comment here would replace the change's help text.
#[derive(Args, Debug)]
pub struct Guarded<C: Args> {
    #[command(flatten)]
    change: C,
    /// Show what would happen, without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub yes: Yes,
}

impl<C: Args> Deref for Guarded<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.change
    }
}

#[derive(Args, Clone, Copy, Debug)]
pub struct Yes {
    /// Do not ask for confirmation. Without a terminal, a change that destroys data needs this.
    #[arg(long)]
    yes: bool,
}

impl Yes {
    pub fn consent(self) -> Consent {
        if self.yes { Consent::Given } else { Consent::AskAtTerminal }
    }
}

/// Runs one operation. `of_cluster` converts a cluster error, and adds the command's subject to the message.
pub struct Runner<'a> {
    pub context: &'a Context,
    pub output: &'a mut Output,
}

impl Runner<'_> {
    pub fn report<R: Operation>(
        self,
        report: &R,
        of_cluster: impl Fn(corelog::Error) -> Failure,
        text: impl FnOnce(&R::Output) -> String,
    ) -> Result<()> {
        let result =
            self.context.in_session(self.output, of_cluster, |session| report.run(session))?;
        self.print(report, &result, text)
    }

    pub fn change<C: Change>(
        self,
        change: &Guarded<C>,
        of_cluster: impl Fn(corelog::Error) -> Failure,
        text: impl FnOnce(&C::Output) -> String,
    ) -> Result<()> {
        if change.dry_run {
            let preview = self.context.in_session(self.output, of_cluster, |session| {
                Change::dry_run(&change.change, session)
            })?;
            return print_preview(self.output, preview);
        }
        let result = self.context.in_session(self.output, of_cluster, |session| {
            change.carry_out(session, change.yes.consent())
        })?;
        self.print(&change.change, &result, text)
    }

    fn print<O: Operation>(
        self,
        operation: &O,
        result: &O::Output,
        text: impl FnOnce(&O::Output) -> String,
    ) -> Result<()> {
        self.output.result(result, text)?;
        self.output.flush()?;
        Ok(operation.check_complete(result)?)
    }
}

pub fn print_preview(output: &mut Output, preview: Preview) -> Result<()> {
    output.progress().say("dry run: nothing is changed".into());
    output.result(&DryRun::of(preview), |dry_run| {
        let preview = &dry_run.preview;
        let verdict = if preview.destroys.is_empty() { "Destroys nothing." } else { "" };
        lines([
            verdict.into(),
            preview.to_string(),
            table_of("partition from to", &preview.offsets),
        ])
    })
}
