//! `corelog`: the command-line client. Each command has its own file. `arguments.rs` defines the arguments and help
//! texts, `failure.rs` the errors and exit codes, `context.rs` the connection to the cluster. Most commands are
//! operations of `corelog_admin`, which `operation.rs` runs.
//!
//! Results go to stdout, as text or as JSON. Everything else goes to stderr.

mod access;
mod arguments;
mod audit;
mod bucket;
mod clients;
mod cluster;
mod consume;
mod context;
mod degraded;
mod diagnosis;
mod failure;
mod group;
mod operation;
mod output;
mod produce;
mod queue;
#[cfg(test)]
mod reference;
mod space;
mod status;
mod top;
mod topic;
mod transaction;
mod why_slow;

use std::process::ExitCode;
use std::time::Duration;

use arguments::{Arguments, Command};
use clap::CommandFactory;
use context::Context;
use corelog::access::Operation;
use failure::{Exit, Failure, Result};
use operation::Runner;
use output::Output;

fn main() -> ExitCode {
    queue::guard::serve_if_asked();
    corelog_manual::write_if_asked(Arguments::command);
    let arguments = match corelog_manual::parse_arguments::<Arguments>() {
        Ok(arguments) => arguments,
        Err(error) if error.use_stderr() && std::env::args_os().any(|it| it == "--json") => {
            let failure = Failure::new(Exit::Input, error.to_string().trim_end());
            failure.report(true);
            return failure.exit.into();
        }
        Err(error) => error.exit(),
    };
    let json = arguments.json;
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        // The reader of the output has closed the pipe: `corelog consume … | head`.
        Err(Failure { is_quiet: true, .. }) => ExitCode::SUCCESS,
        Err(Failure { exit: exit @ (Exit::Degraded | Exit::Critical), .. }) => exit.into(),
        Err(failure) => {
            failure.report(json);
            failure.exit.into()
        }
    }
}

fn run(arguments: Arguments) -> Result<()> {
    let Arguments { broker, profile, cluster_key, json, timeout, command } = arguments;
    let profile = context::load_profile(profile.as_deref(), cluster_key.as_deref(), json)?;
    let context = Context {
        broker: broker.unwrap_or_else(|| context::default_addresses(profile.as_ref())),
        profile,
        timeout: timeout.unwrap_or(Duration::from_secs(10)),
        delivery_timeout: timeout,
    };

    let is_diagnosed = match command {
        // Skip the diagnosis for `top`, because a warning would garble the screen.
        Command::Top(_) => false,
        // The diagnosis queries the cluster status, and an application's user usually lacks the permission for that.
        // Skip the diagnosis if a profile is in use, or the audit log would record a denial for every slow command.
        Command::Produce(_) | Command::Consume(_) | Command::Queue(_) => context.profile.is_none(),
        _ => true,
    };
    if is_diagnosed {
        diagnosis::start(context.clone(), json);
    }

    dispatch(&context, &mut Output::new(json), command).map_err(|failure| {
        if failure.lacks_address { failure.about(&context.broker) } else { failure }
    })
}

fn dispatch(context: &Context, output: &mut Output, command: Command) -> Result<()> {
    let runner = Runner { context, output };
    match command {
        Command::Topic(command) => topic::run(runner, &command)?,
        Command::Produce(command) => produce::run(context, output, &command)
            .map_err(|failure| failure.needing(Operation::Write))?,
        Command::Consume(command) => consume::run(context, output, &command)
            .map_err(|failure| failure.needing(Operation::Read))?,
        Command::Group(command) => group::run(runner, &command)?,
        Command::Queue(command) => queue::run(context, output, command)?,
        Command::Transaction(command) => transaction::run(runner, &command)?,
        Command::Status(command) => status::run(context, output, &command)?,
        Command::Top(command) => top::run(context, output, &command)?,
        Command::Clients(command) => clients::run(runner, &command)?,
        Command::WhySlow(command) => why_slow::run(context, output, &command)?,
        Command::Cleaner { action } => space::cleaner(context, output, action)?,
        Command::Cluster(command) => cluster::run(context, output, command)?,
        Command::Bucket(command) => bucket::run(runner, &command)?,
        Command::User(command) => access::user(context, output, command)?,
        Command::Grant(change) => access::grant(context, output, &change)?,
        Command::Revoke(change) => access::revoke(context, output, &change)?,
        Command::Role(command) => access::role(context, output, &command)?,
        Command::Acl(command) => access::acl(runner, command)?,
        Command::Quota(command) => access::quota(context, output, command)?,
        Command::Audit(command) => audit::run(context, output, &command)?,
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "corelog", &mut script);
            output.bytes(&script)?;
        }
    }
    output.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_of_commands_is_current() {
        corelog_manual::reference::assert_commands(Arguments::command());
    }
}
