//! The connections of clients, on all brokers.

use std::cmp::Reverse;

use corelog::{BrokerId, ClientConnection, ClientListReply};

use crate::{Operation, Result, Session, input, results};

input! {
    /// List the connections of clients, those with the most traffic first.
    ///
    /// Each broker lists at most 500. A client has a connection to each shard that it uses.
    pub struct ListClients {
        /// Only connections whose address, user, name or software contains this text.
        filter: Option<String>,
    }
}

results! {
    struct Connection(broker: BrokerId, connection: ClientConnection) {
        broker: u32 = broker.0,
        shard: u16 = connection.shard.0,
        address: String = connection.address,
        principal: String = connection.principal,
        protocol: &'static str = if connection.is_kafka { "kafka" } else { "native" },
        name: String = connection.name,
        software: String = connection.software,
        age_ms: u64 = connection.age_ms,
        bytes_in: u64 = connection.bytes_in,
        bytes_out: u64 = connection.bytes_out,
    }
}

impl Operation for ListClients {
    type Output = Vec<Connection>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let filter = self.filter.as_deref().unwrap_or_default();
        let replies = session.ask_each(|admin| admin.list_clients(filter))?.replies;
        for (broker, ClientListReply { total, connections, .. }) in &replies {
            let listed = connections.len();
            if *total as usize > listed {
                session.warn(format!(
                    "broker {broker} lists {listed} of {total} connections: give a filter"
                ));
            }
        }
        Ok(busiest_first(replies))
    }
}

pub fn busiest_first(replies: Vec<(BrokerId, ClientListReply)>) -> Vec<Connection> {
    let mut all = Vec::new();
    for (broker, reply) in replies {
        all.extend(
            reply.connections.into_iter().map(|connection| Connection::of(broker, connection)),
        );
    }
    all.sort_by_key(|connection| Reverse(connection.bytes_in.saturating_add(connection.bytes_out)));
    all
}
