//! A client's connection, as JSON.

use corelog::{BrokerId, ClientConnection};
use serde_json::{Value, json};

pub fn protocol_name(connection: &ClientConnection) -> &'static str {
    if connection.is_kafka { "kafka" } else { "native" }
}

pub fn connection_json(broker: BrokerId, connection: &ClientConnection) -> Value {
    json!({
        "broker": broker.0, "shard": connection.shard.0, "address": connection.address,
        "principal": connection.principal, "protocol": protocol_name(connection),
        "name": connection.name, "software": connection.software, "age_ms": connection.age_ms,
        "bytes_in": connection.bytes_in, "bytes_out": connection.bytes_out,
    })
}
