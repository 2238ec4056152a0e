//! Runs the operations of `corelog_admin`, and prints their results. A command only supplies the text for people.

use std::ops::Deref;

use clap::Args;
use corelog_admin::{Change, Consent, DryRun, Error, ErrorKind, Operation, Preview, Session};

use crate::context::Context;
use crate::failure::{Exit, Failure, warn};
use crate::output::{Output, lines, table_of};

// A change with the options that all changes have. A doc comment here would replace the change's help text.
#[derive(Args, Debug)]
pub struct Guarded<C: Args> {
    #[command(flatten)]
    change: C,
    /// Show what would be destroyed, without changing anything.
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
    /// Destroy data without asking for confirmation. Needed for that without a terminal.
    #[arg(long)]
    yes: bool,
}

impl Yes {
    pub fn consent(self) -> Consent {
        if self.yes { Consent::Given } else { Consent::AskAtTerminal }
    }

    /// Applies the rule for destruction to a command that shows its own progress.
    pub fn confirm(self, context: &Context, preview: Preview) -> Result<(), Failure> {
        self.consent()
            .check(|| Ok(preview))
            .map_err(|error| Subject::Cluster.failure(context, error))
    }
}

/// The thing that a command is about. Its errors name it.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    Cluster,
    Topic(&'a str),
    Group(&'a str),
    Queue(&'a corelog_admin::queue::Name),
}

impl Subject<'_> {
    pub fn failure(self, context: &Context, error: Error) -> Failure {
        match error {
            Error::Cluster(error) => match self {
                Self::Cluster => context.of_broker(&error),
                Self::Topic(topic) => context.of_topic(topic)(error),
                Self::Group(group) => crate::group::of_group(context, group)(error),
                Self::Queue(name) => crate::queue::of_queue(context, name)(error),
            },
            Error::PartlyDone(error) => {
                let mut failure = self.failure(context, error.into());
                failure.what += "; earlier partitions may be done";
                failure
            }
            Error::Unconfirmed(ref preview) => {
                Failure::new(Exit::Input, format!("{error}. The preview was:\n{preview}"))
                    .fix("use --yes to do this without confirmation")
            }
            Error::Failed { kind, message, fix } => {
                let exit = match kind {
                    ErrorKind::Input => Exit::Input,
                    ErrorKind::NotFound => Exit::NotFound,
                    ErrorKind::Refused => Exit::Refused,
                    ErrorKind::OutOfRange => Exit::Unreadable,
                    ErrorKind::Unreachable => Exit::Unreachable,
                };
                Failure::new(exit, message).fix(fix)
            }
        }
    }
}

pub struct Runner<'a> {
    pub context: &'a Context,
    pub output: &'a mut Output,
}

impl Runner<'_> {
    pub fn report<R: Operation>(
        self,
        report: &R,
        subject: Subject<'_>,
        text: impl FnOnce(&R::Output) -> String,
    ) -> Result<(), Failure> {
        let result = self.in_session(subject, |session| report.run(session))?;
        self.print(report, &result, text)
    }

    pub fn change<C: Change>(
        self,
        change: &Guarded<C>,
        subject: Subject<'_>,
        text: impl FnOnce(&C::Output) -> String,
    ) -> Result<(), Failure> {
        if change.dry_run {
            let preview =
                self.in_session(subject, |session| Change::dry_run(&change.change, session))?;
            return print_preview(self.output, preview);
        }
        let result =
            self.in_session(subject, |session| change.carry_out(session, change.yes.consent()))?;
        self.print(&change.change, &result, text)
    }

    /// Connects, does the work, and prints its warnings.
    fn in_session<T>(
        &self,
        subject: Subject<'_>,
        work: impl FnOnce(&Session) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        let session = self.context.session()?;
        let result = work(&session);
        for warning in session.take_warnings() {
            warn(self.output.json, &warning);
        }
        result.map_err(|error| subject.failure(self.context, error))
    }

    fn print<O: Operation>(
        self,
        operation: &O,
        result: &O::Output,
        text: impl FnOnce(&O::Output) -> String,
    ) -> Result<(), Failure> {
        self.output.result(result, text)?;
        self.output.flush()?;
        operation
            .check_complete(result)
            .map_err(|error| Subject::Cluster.failure(self.context, error))
    }
}

pub fn print_preview(output: &mut Output, preview: Preview) -> Result<(), Failure> {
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
