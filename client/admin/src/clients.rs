//! The connections and accounts of clients, on all brokers.

use std::cmp::Reverse;

use corelog::{AccountUse, BrokerId, ClientConnection, ClientListReply};

use crate::{Operation, Result, Session, input, results};

input! {
    /// List client connections, busiest first.
    ///
    /// Each broker lists at most 500. A client has a connection to each shard that it uses.
    pub struct ListClients {
        /// List only connections whose address, account, name or software contains this text.
        filter: Option<String>,
    }
}

input! {
    /// List the accounts that use the most memory, connections and CPU time.
    ///
    /// An account is a user or, without a login, an application at an address. At most 100 are listed.
    #[derive(Default)]
    pub struct ListAccounts {
        /// List only accounts whose name contains this text, or that have a matching connection.
        filter: Option<String>,
    }
}

results! {
    /// One account's resource usage across all brokers.
    struct Account(used: AccountUse) {
        account: String = used.account,
        /// Percentage of the account's share that is in use. This is the maximum over all resources and shards. At 100,
        /// the account's requests wait or are refused.
        share_percent: u8 = used.share_percent,
        /// Estimated CPU usage over the last few seconds. 100 is one core.
        work_percent: u32 = used.work_percent,
        connections: u64 = used.connections,
        request_bytes: u64 = used.request_bytes,
        reply_bytes: u64 = used.reply_bytes,
        session_bytes: u64 = used.session_bytes,
        group_bytes: u64 = used.group_bytes,
        queue_bytes: u64 = used.queue_bytes,
        transaction_bytes: u64 = used.transaction_bytes,
    }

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

impl ListClients {
    /// The list of accounts with the same filter.
    pub fn accounts(&self) -> ListAccounts {
        ListAccounts { filter: self.filter.clone() }
    }
}

impl Operation for ListAccounts {
    type Output = Vec<Account>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let filter = self.filter.as_deref().unwrap_or_default();
        let replies = session.ask_each(|admin| admin.list_clients(filter))?.replies;
        for (broker, _) in replies.iter().filter(|(_, reply)| reply.accounts.is_none()) {
            session.warn(format!("broker {broker} runs a release without accounts"));
        }
        Ok(largest_accounts(&replies))
    }
}

pub fn largest_accounts(replies: &[(BrokerId, ClientListReply)]) -> Vec<Account> {
    let parts = replies.iter().flat_map(|(_, reply)| reply.accounts.iter().flatten());
    AccountUse::join(parts.cloned()).into_iter().map(Account::of).collect()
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
