//! `corelog clients`: the connections of clients, on all brokers.

use std::cmp::Reverse;
use std::time::Duration;

use clap::Args;
use corelog::{BrokerId, ClientConnection};
use corelog_admin::clients::{connection_json, protocol_name};
use corelog_admin::units::{bytes, duration};

use crate::context::Context;
use crate::failure::{Failure, warn};
use crate::output::{Column, Output};
use crate::space::ask_each;

/// List the connections of clients, those with the most traffic first.
///
/// Each broker lists at most 500. A client has a connection to each shard that it uses.
#[derive(Args, Debug)]
pub struct Clients {
    /// Only connections whose address, user, name or software contains this text.
    #[arg(default_value = "", hide_default_value = true)]
    filter: String,
}

pub fn run(context: &Context, output: &mut Output, command: &Clients) -> Result<(), Failure> {
    let client = context.connect()?;
    let (answers, mut failures) =
        ask_each(context, &context.admin(&client), |admin| admin.list_clients(&command.filter))?;
    if answers.is_empty()
        && let Some(failure) = failures.pop()
    {
        return Err(failure);
    }
    for failure in failures {
        warn(output.json, &format!("the list is incomplete: {}", failure.what));
    }
    let mut all = Vec::new();
    for (broker, reply) in answers {
        let (total, listed) = (reply.total, reply.connections.len());
        if total as usize > listed {
            warn(
                output.json,
                &format!("broker {broker} lists {listed} of {total} connections: give a filter"),
            );
        }
        all.extend(reply.connections.into_iter().map(|connection| (broker, connection)));
    }
    all.sort_by_key(|(_, connection)| Reverse(connection.traffic()));
    if output.json {
        let objects = all.iter().map(|(broker, connection)| connection_json(*broker, connection));
        return output.json(&objects.collect::<Vec<_>>());
    }
    if all.is_empty() {
        return output.line("no connection matches the filter");
    }
    let columns = [
        ("ADDRESS", Column::Text),
        ("SHARD", Column::Text),
        ("USER", Column::Text),
        ("PROTOCOL", Column::Text),
        ("NAME", Column::Text),
        ("AGE", Column::Number),
        ("RECEIVED", Column::Number),
        ("SENT", Column::Number),
    ];
    output.table(&columns, all.iter().map(|(broker, connection)| row(*broker, connection)))
}

fn row(broker: BrokerId, connection: &ClientConnection) -> Vec<String> {
    // A client chooses its name, which must not control the operator's terminal.
    let shown =
        |text: &str| if text.is_empty() { "-".into() } else { text.escape_debug().to_string() };
    vec![
        shown(&connection.address),
        format!("{broker}/{}", connection.shard),
        shown(&connection.principal),
        protocol_name(connection).into(),
        shown(&connection.name),
        duration(Duration::from_secs(connection.age_ms / 1_000)),
        bytes(Some(connection.bytes_in)),
        bytes(Some(connection.bytes_out)),
    ]
}
