//! `corelog clients`: the connections of clients, on all brokers.

use std::time::Duration;

use corelog_admin::clients::Connection;
use corelog_admin::units::{bytes, duration};

use crate::output::{lines, table_lines};

pub fn text(all: &[Connection]) -> String {
    if all.is_empty() {
        return "no connection matches the filter".into();
    }
    let columns = ["ADDRESS", "SHARD", "USER", "PROTOCOL", "NAME", ">AGE", ">RECEIVED", ">SENT"];
    lines(table_lines(&columns, all.iter().map(row)))
}

fn row(connection: &Connection) -> Vec<String> {
    // A client chooses its name, which must not control the operator's terminal.
    let shown =
        |text: &str| if text.is_empty() { "-".into() } else { text.escape_debug().to_string() };
    vec![
        shown(&connection.address),
        format!("{}/{}", connection.broker, connection.shard),
        shown(&connection.principal),
        connection.protocol.into(),
        shown(&connection.name),
        duration(Duration::from_secs(connection.age_ms / 1_000)),
        bytes(connection.bytes_in),
        bytes(connection.bytes_out),
    ]
}
