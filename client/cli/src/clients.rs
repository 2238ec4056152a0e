//! `corelog clients`: the connections of clients, on all brokers.

use std::time::Duration;

use corelog_admin::clients::Connection;
use corelog_admin::units::{bytes, duration};

use crate::output::{row, table};

pub fn text(all: &[Connection]) -> String {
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
            // A client chooses its name, which could also reverse or hide text.
            connection.name.escape_debug(),
            duration(Duration::from_secs(connection.age_ms / 1_000)),
            bytes(connection.bytes_in),
            bytes(connection.bytes_out),
        ]
    });
    table(&columns, rows)
}
