//! `corelog`: the command-line client. Each command has a file. `arguments.rs` defines the arguments and help texts,
//! `failure.rs` the errors and exit codes, `context.rs` the connection to the cluster. Most commands are
//! operations of `corelog_admin`, which `operation.rs` runs.
//!
//! Results go to stdout, as text or as JSON. Everything else goes to stderr.

mod access;
mod arguments;
mod audit;
mod clients;
mod cluster;
mod consume;
mod context;
mod diagnosis;
mod failure;
mod group;
mod operation;
mod output;
mod produce;
mod queue;
mod space;
mod status;
mod top;
mod topic;
mod transaction;
mod why_slow;

use std::process::ExitCode;
use std::time::Duration;

use arguments::{Arguments, Command};
use clap::{CommandFactory, Parser};
use context::Context;
use corelog::access::Operation;
use failure::{Exit, Failure};
use operation::{Runner, Subject};
use output::Output;

fn main() -> ExitCode {
    corelog_manual::write_if_asked(Arguments::command);
    let arguments = match Arguments::try_parse() {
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

fn run(arguments: Arguments) -> Result<(), Failure> {
    let Arguments { broker, profile, cluster_key, json, timeout, command } = arguments;
    let profile = context::load_profile(profile.as_deref(), cluster_key.as_deref(), json)?;
    let context = Context {
        broker: broker.unwrap_or_else(|| context::default_addresses(profile.as_ref())),
        profile,
        timeout: timeout.unwrap_or(Duration::from_secs(10)),
        delivery_timeout: timeout,
    };
    // A warning would garble the screen of `top`.
    if !matches!(command, Command::Top(_)) {
        diagnosis::start(context.builder(), json);
    }
    let mut output = Output::new(json);
    let runner = Runner { context: &context, output: &mut output };
    match command {
        Command::Topic { command } => topic::run(runner, &command)?,
        Command::Produce(command) => produce::run(&context, &mut output, &command)
            .map_err(|failure| failure.needing(Operation::Write))?,
        Command::Consume(command) => consume::run(&context, &mut output, &command)
            .map_err(|failure| failure.needing(Operation::Read))?,
        Command::Group { command } => group::run(runner, &command)?,
        Command::Queue { command } => queue::run(&context, &mut output, command)?,
        Command::Transaction { command } => transaction::run(runner, &command)?,
        Command::Status(command) => status::run(&context, &mut output, &command)?,
        Command::Top(command) => top::run(&context, &mut output, &command)?,
        Command::Clients(command) => {
            runner.report(&command, Subject::Cluster, |all| clients::text(all))?
        }
        Command::WhySlow(command) => why_slow::run(&context, &mut output, &command)?,
        Command::Cleaner { action } => space::cleaner(&context, &mut output, action)?,
        Command::Cluster { command } => cluster::run(&context, &mut output, command)?,
        Command::User { command } => access::user(&context, &mut output, command)?,
        Command::Grant(change) => access::grant(&context, &mut output, &change)?,
        Command::Revoke(change) => access::revoke(&context, &mut output, &change)?,
        Command::Role { command } => access::role(&context, &mut output, &command)?,
        Command::Acl { command } => access::acl(runner, command)?,
        Command::Quota { command } => access::quota(&context, &mut output, command)?,
        Command::Audit(command) => audit::run(&context, &mut output, &command)?,
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "corelog", &mut script);
            output.bytes(&script)?;
        }
    }
    output.flush()
}
