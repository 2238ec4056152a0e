//! The health part of `corelog cluster status`: its first lines and its exit code.

use std::env;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use corelog::BrokerId;
use corelog::cluster::{Finding, HealthReply, Severity};
use corelog_admin::cluster::finding_page;

use crate::context::Context;
use crate::failure::{Exit, Failure, Result};
use crate::output::Output;

/// `silent` lists the brokers that did not respond.
pub fn print(output: &mut Output, health: &HealthReply, silent: &[BrokerId]) -> Result<()> {
    print_findings(output, health, silent)?;
    if health.uneven_load.is_empty() {
        return Ok(());
    }
    writeln!(output, "the load is uneven: {}", health.uneven_load)
}

fn print_findings(output: &mut Output, health: &HealthReply, silent: &[BrokerId]) -> Result<()> {
    let unasked = match silent {
        [] => String::new(),
        _ => format!("; no answer from {}", super::listed("broker", silent)),
    };
    if health.findings.is_empty() {
        return writeln!(
            output,
            "healthy: broker {} sees no problem in the cluster{unasked}",
            health.broker
        );
    }
    output.line(&health.headline())?;
    let documents = installed_documents().unwrap_or_default();
    for Finding { condition, severity, summary, advice, since_ms, .. } in &health.findings {
        let since = jiff::Timestamp::from_second(since_ms / 1_000).unwrap_or_default();
        writeln!(
            output,
            "\n{condition} ({}, since {since})\n  {summary}\n  next: {advice}\n  book: {}",
            severity.name(),
            documents.join(finding_page(condition)).display()
        )?;
    }
    writeln!(output, "\nas seen by broker {}{unasked}", health.broker)
}

/// The directory in which the Debian package or the archive has put the documents, if this program came with either.
fn installed_documents() -> Option<PathBuf> {
    let program = env::current_exe().ok()?;
    let documents = program.parent()?.parent()?.join("share/doc/corelog");
    documents.is_dir().then_some(documents)
}

/// Warns if a cluster at a non-loopback address responded without a login. Only brokers with `--insecure` do that. The
/// operator chose to run without security, so this is not a health problem, and it affects neither the exit code nor
/// the probes.
pub fn warn_if_insecure(context: &Context, output: &Output, health: &HealthReply) {
    if context
        .profile
        .as_ref()
        .is_some_and(|profile| profile.tls.is_some() || profile.login.is_some())
    {
        return;
    }
    let peers = health.peers.iter().map(|peer| peer.address.as_str());
    if let Some(address) = first_beyond_loopback(context.broker.split(',').chain(peers)) {
        let message = format!(
            "insecure: anybody who reaches {address} can read and delete everything; secure the \
             cluster with `corelogd init --config FILE`"
        );
        output.warn(message);
    }
}

fn first_beyond_loopback<'a>(addresses: impl Iterator<Item = &'a str>) -> Option<SocketAddr> {
    let resolved = addresses.filter_map(|address| address.trim().to_socket_addrs().ok());
    resolved.flatten().find(|address| !address.ip().to_canonical().is_loopback())
}

/// Sets the exit code without a message, because the output already describes the problems.
pub fn outcome(health: &HealthReply) -> Result<()> {
    match health.severity() {
        None => Ok(()),
        Some(Severity::Degraded) => Err(Failure::new(Exit::Degraded, "")),
        Some(Severity::Critical) => Err(Failure::new(Exit::Critical, "")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_beyond_loopback_counts_as_insecure() {
        let first =
            |list: &str| first_beyond_loopback(list.split(',')).map(|found| found.to_string());
        assert_eq!(first("127.0.0.1:1,[::1]:2,"), None);
        assert_eq!(first("127.0.0.1:1, 10.0.0.2:2").as_deref(), Some("10.0.0.2:2"));
    }
}
