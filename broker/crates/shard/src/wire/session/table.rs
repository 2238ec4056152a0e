//! All sessions of a shard, by the driver's connection index, with the number of clients for each IP address.

use std::collections::BTreeMap;

use corelog_base::io::connection::{Conn, RemoteAddr};

use super::{Phase, Role, Session};

#[derive(Debug, Default)]
pub struct Sessions {
    slots: Vec<Option<Box<Session>>>,
    count: u32,
    /// Sessions that count against the connection limits: see [`Self::count_as_client`].
    clients: u32,
    by_address: BTreeMap<[u8; 16], u32>,
}

impl Sessions {
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Number of client sessions. Connection limits do not apply to brokers.
    pub fn client_count(&self) -> u32 {
        self.clients
    }

    pub fn count_from(&self, peer: RemoteAddr) -> u32 {
        self.by_address.get(&peer.address).copied().unwrap_or(0)
    }

    /// # Panics
    /// If the driver has given the index to two connections at once.
    pub fn insert(&mut self, session: Session) {
        let at = session.conn.index as usize;
        if self.slots.len() <= at {
            self.slots.resize_with(at + 1, || None);
        }
        assert!(self.slots[at].is_none(), "{:?} is in use", session.conn);
        self.count += 1;
        self.slots[at] = Some(Box::new(session));
    }

    /// Counts a session against the connection limits from now on. With a cluster key that begins at its login, so that
    /// strangers cannot take the places of users.
    pub fn count_as_client(&mut self, conn: Conn) {
        let Some(session) = self.get_mut(conn).filter(|session| !session.is_counted) else {
            return;
        };
        session.is_counted = true;
        let address = session.peer.address;
        self.clients += 1;
        *self.by_address.entry(address).or_insert(0) += 1;
    }

    pub fn remove(&mut self, conn: Conn) -> Option<Box<Session>> {
        self.get(conn)?;
        let session = self.slots[conn.index as usize].take()?;
        self.count -= 1;
        if session.is_counted {
            self.forget_client(session.peer);
        }
        Some(session)
    }

    /// Marks a session as that of another broker, so that the client limits do not apply to it.
    pub fn set_role(&mut self, conn: Conn, role: Role) {
        let Some(session) = self.get_mut(conn) else { return };
        session.role = role;
        let peer = session.peer;
        if role != Role::Client && std::mem::take(&mut session.is_counted) {
            self.forget_client(peer);
        }
    }

    fn forget_client(&mut self, peer: RemoteAddr) {
        self.clients -= 1;
        let count = self.by_address.get_mut(&peer.address).expect("counted when it came");
        *count -= 1;
        if *count == 0 {
            self.by_address.remove(&peer.address);
        }
    }

    /// The session of this connection. `None` if it is closed, even if a new connection has the same index.
    #[inline]
    pub fn get(&self, conn: Conn) -> Option<&Session> {
        let session = self.slots.get(conn.index as usize)?.as_deref()?;
        (session.conn == conn).then_some(session)
    }

    #[inline]
    pub fn get_mut(&mut self, conn: Conn) -> Option<&mut Session> {
        let session = self.slots.get_mut(conn.index as usize)?.as_deref_mut()?;
        (session.conn == conn).then_some(session)
    }

    /// All connection indexes in use are below this number.
    pub fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// The session that has this connection index now.
    pub fn at_index(&self, index: usize) -> Option<&Session> {
        self.slots.get(index)?.as_deref()
    }

    /// The session, unless it is closing.
    #[inline]
    pub fn answerable(&mut self, conn: Conn) -> Option<&mut Session> {
        self.get_mut(conn).filter(|session| session.phase != Phase::Closing)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Session> {
        self.slots.iter().flatten().map(|session| &**session)
    }
}
