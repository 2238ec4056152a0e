//! `corelog clients`: the connections and accounts of clients, on all brokers.

use std::time::Duration;

use clap::Args;
use corelog_admin::Operation;
use corelog_admin::clients::{Account, Connection, ListClients};
use corelog_admin::units::{bytes, duration};

use crate::failure::{Failure, Result};
use crate::operation::Runner;
use crate::output::{row, table};

/// Number of accounts shown below the connection list.
const ACCOUNTS_SHOWN: usize = 10;

/// List client connections, and the accounts that use the most resources.
///
/// Each broker lists its 500 busiest connections. An account is a user or, without a login, an application at an
/// address.
#[derive(Args, Debug)]
pub struct Clients {
    #[command(flatten)]
    list: ListClients,
    /// List only the accounts, up to 100, with their memory, connections and CPU usage.
    #[arg(long)]
    accounts: bool,
}

pub fn run(runner: Runner<'_>, command: &Clients) -> Result<()> {
    let list = &command.list;
    if command.accounts {
        return runner.report(&list.accounts(), Failure::from, |all| account_table(all, all.len()));
    }
    if runner.output.json {
        return runner.report(list, Failure::from, |all| connection_table(all));
    }

    let Runner { context, output } = runner;
    let (connections, accounts) = context.in_session(output, Failure::from, |session| {
        Ok((list.run(session)?, list.accounts().run(session)?))
    })?;

    // The accounts come last, so that they stay on the screen.
    output.line(&connection_table(&connections))?;
    if !accounts.is_empty() {
        writeln!(output, "\n{}", account_table(&accounts, ACCOUNTS_SHOWN))?;
    }
    Ok(())
}

pub fn account_table(all: &[Account], rows_max: usize) -> String {
    if all.is_empty() {
        return "no account matches the filter".into();
    }
    let columns = [
        "ACCOUNT",
        ">SHARE",
        ">WORK",
        ">CONNECTIONS",
        ">REQUESTS",
        ">REPLIES",
        ">SESSIONS",
        ">GROUPS",
        ">QUEUES",
        ">TRANSACTIONS",
    ];
    let size = |size: u64| if size == 0 { String::new() } else { bytes(size) };
    let rows = all.iter().take(rows_max).map(|used| {
        row![
            used.account.escape_debug(),
            format!("{} %", used.share_percent),
            format!("{} %", used.work_percent),
            used.connections,
            size(used.request_bytes),
            size(used.reply_bytes),
            size(used.session_bytes),
            size(used.group_bytes),
            size(used.queue_bytes),
            size(used.transaction_bytes),
        ]
    });
    table(&columns, rows)
}

fn connection_table(all: &[Connection]) -> String {
    if all.is_empty() {
        return "no connection matches the filter".into();
    }
    let columns = ["ADDRESS", "SHARD", "USER", "PROTOCOL", "NAME", ">AGE", ">RECEIVED", ">SENT"];
    let rows = all.iter().map(|connection| {
        row![
            connection.address,
            format!("{}/{}", connection.broker, connection.shard),
            connection.principal.escape_debug(),
            connection.protocol,
            // The name is chosen by the client, and could contain characters that reverse or hide text.
            connection.name.escape_debug(),
            duration(Duration::from_secs(connection.age_ms / 1_000)),
            bytes(connection.bytes_in),
            bytes(connection.bytes_out),
        ]
    });
    table(&columns, rows)
}
