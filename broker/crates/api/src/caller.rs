//! [`Caller`]: where the result of a request goes.

use std::ops::RangeInclusive;

use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::JobId;
use corelog_protocol::ids::ShardId;

use crate::{Request, RequestClass};

/// Where the result of a request goes. A handler holds on to the caller while it works, but treats it as opaque.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Caller {
    /// A client that is connected to this shard.
    Client(ClientCaller),
    /// Another shard of this broker, which forwarded the request.
    Shard { shard: ShardId, token: Token },
    /// A request on this shard that was split by shard. `part` is the index of one of its parts.
    FanOut { conn: Conn, id: JobId, part: u16 },
    /// The broker itself, which needs no result.
    Broker,
}

/// One request on a client's connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(Rust, packed(4))]
pub struct ClientCaller {
    conn: Conn,
    // The struct is packed and the ticket's fields are inlined, so that a caller takes only 24 bytes. The size matters
    // because every pending batch has a caller.
    number: u64,
    tag: u8,
    class: RequestClass,
}

/// The request details that a protocol needs in order to encode the result. Only that protocol's encoder reads them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    /// Native protocol: the correlation id.
    pub number: u64,
    /// Native protocol: the request kind, which an error reply echoes.
    pub tag: u8,
}

/// Lets the shard that forwarded a request identify that request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Token {
    /// The client's connection on that shard.
    pub conn: Conn,
    pub job: JobId,
}

/// Selects the callers whose waiting requests must be canceled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Callers {
    /// All requests of a client's connection.
    OfConnection(Conn),
    /// All requests that another shard has forwarded for one of its connections.
    ForwardedFor {
        shard: ShardId,
        conn: Conn,
    },
    One(Caller),
}

impl Caller {
    /// Creates the caller for a request that a decoder has read from a connection.
    #[inline]
    pub fn client(conn: Conn, ticket: Ticket, request: &Request) -> Self {
        let Ticket { number, tag } = ticket;
        Self::Client(ClientCaller { conn, number, tag, class: request.class() })
    }

    /// The connection on this shard that ultimately receives the result.
    pub fn conn(self) -> Option<Conn> {
        match self {
            Self::Client(ClientCaller { conn, .. }) | Self::FanOut { conn, .. } => Some(conn),
            Self::Shard { .. } | Self::Broker => None,
        }
    }

    #[inline]
    pub fn is_client(self) -> bool {
        matches!(self, Self::Client(_))
    }
}

impl ClientCaller {
    #[inline]
    pub fn conn(self) -> Conn {
        self.conn
    }

    #[inline]
    pub fn ticket(self) -> Ticket {
        Ticket { number: self.number, tag: self.tag }
    }

    /// The per-connection limit that the request counts against.
    #[inline]
    pub fn class(self) -> RequestClass {
        self.class
    }
}

impl Callers {
    pub fn contains(self, caller: Caller) -> bool {
        self.range().contains(&caller)
    }

    /// These callers as a key range, for searching a sorted collection.
    pub fn range(self) -> RangeInclusive<Caller> {
        match self {
            Self::One(caller) => caller..=caller,
            Self::ForwardedFor { shard, conn } => {
                let caller = |job| Caller::Shard { shard, token: Token { conn, job } };
                caller(JobId::MIN)..=caller(JobId::MAX)
            }
            Self::OfConnection(conn) => {
                let [lowest, .., highest] = RequestClass::ALL;
                let first = ClientCaller { conn, number: 0, tag: 0, class: lowest };
                let last = ClientCaller { conn, number: u64::MAX, tag: u8::MAX, class: highest };
                Caller::Client(first)..=Caller::Client(last)
            }
        }
    }
}

const _: () = assert!(size_of::<Option<Caller>>() == 24);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_of_a_connection_are_all_its_requests_and_no_others() {
        let conn = Conn { index: 3, generation: 1 };
        let callers = Callers::OfConnection(conn);
        for class in RequestClass::ALL {
            for (number, tag) in [(0, 0), (7, 3), (u64::MAX, u8::MAX)] {
                let on = |conn| Caller::Client(ClientCaller { conn, number, tag, class });
                assert!(callers.contains(on(conn)));
                assert!(!callers.contains(on(Conn { generation: 2, ..conn })));
                assert!(!callers.contains(on(Conn { index: 2, ..conn })));
            }
        }
        let token = Token { conn, job: JobId { index: 3, generation: 0 } };
        let forwarded = Caller::Shard { shard: ShardId(1), token };
        assert!(!callers.contains(forwarded));
        assert!(Callers::ForwardedFor { shard: ShardId(1), conn }.contains(forwarded));
        assert!(!Callers::ForwardedFor { shard: ShardId(2), conn }.contains(forwarded));
    }
}
