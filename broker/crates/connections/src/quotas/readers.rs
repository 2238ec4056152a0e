//! Charges disk and bucket reads to the client that causes them, and cancels the reads when that client disconnects.
//!
//! A request may read far more than it returns: a lookup by time returns no record, and a fetch may finish before its
//! load completes. The `bytes-out` quota therefore also limits the bytes that are read. A separate token bucket counts
//! these bytes, because otherwise a consumer would pay twice for each cold record. A client in debt cannot start reads,
//! but still gets what is in memory.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use corelog_api::{Caller, Subject};
use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::JobId;
use corelog_base::io::time::Monotonic;
use corelog_log::Requester;
use corelog_protocol::access::{QuotaEntity, QuotaKind};
use corelog_protocol::ids::ShardId;
use corelog_step::Cx;

use super::Metering;
use super::allowances::Rate;
use super::payers::paying_entity;

/// A client's connection, on any shard of this broker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReaderId {
    pub shard: ShardId,
    pub conn: Conn,
}

#[derive(Debug, Default)]
pub(super) struct Readers {
    /// A token for each connection. The token exists from the connection's first read until the client disconnects. The
    /// logs cancel a connection's reads when its token is dropped.
    present: BTreeMap<ReaderId, Rc<()>>,
    /// Connections that are about to close, and are not allowed to start more reads.
    leaving: BTreeSet<ReaderId>,
    /// The quota entity for each connection that is on another shard, taken from the connection's latest forwarded
    /// request.
    remote_payers: BTreeMap<ReaderId, QuotaEntity>,
    /// For each allowance with running reads, the bytes that the logs have read since the last step.
    uncharged_bytes: BTreeMap<JobId, Rc<Cell<u64>>>,
}

impl Readers {
    /// Returns the connection's token. Dropping the token cancels the connection's reads. A closing connection gets a
    /// token that is not stored, so its reads are canceled immediately.
    fn presence(&mut self, reader: ReaderId) -> Rc<()> {
        if self.leaving.contains(&reader) {
            return Rc::default();
        }
        Rc::clone(self.present.entry(reader).or_default())
    }
}

impl ReaderId {
    fn of(cx: &Cx<'_>, caller: Caller) -> Option<Self> {
        match caller {
            Caller::Shard { shard, token } => Some(Self { shard, conn: token.conn }),
            _ => caller.conn().map(|conn| Self { shard: cx.config.shard, conn }),
        }
    }
}

impl Metering<'_> {
    /// Checks that a caller may read from the disk or the bucket now, and returns the requester to use for the read. If
    /// no quota limits the caller, the read is charged to `sponsor`.
    ///
    /// # Errors
    /// The client has read more than its quota. The error is the time at which that debt is paid.
    pub fn admit_read(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        sponsor: Option<&Subject>,
    ) -> Result<Requester, Monotonic> {
        let payer = self.payer_of(cx, caller, sponsor);
        if let Some(entity) = &payer {
            self.charge_reads(cx);
            let allowances = &mut self.quotas.allowances;
            let id = allowances.open(cx, entity);
            let paid_at = allowances.get(id).paid_at(Rate::BytesRead);
            if paid_at > cx.now.monotonic {
                cx.counters.quota_pauses += 1;
                return Err(paid_at);
            }
        }
        Ok(self.requester(cx, caller, payer))
    }

    /// Returns the requester for the step that completes an admitted read, such as collecting the result of its load.
    ///
    /// The load itself may have put the client into debt. If this step waited until the debt was paid, the result would
    /// expire, and the client would pay for the same load again and again.
    pub fn continue_read(
        &mut self,
        cx: &Cx<'_>,
        caller: Caller,
        sponsor: Option<&Subject>,
    ) -> Requester {
        let payer = self.payer_of(cx, caller, sponsor);
        self.requester(cx, caller, payer)
    }

    fn requester(&mut self, cx: &Cx<'_>, caller: Caller, payer: Option<QuotaEntity>) -> Requester {
        let Some(reader) = ReaderId::of(cx, caller) else { return Requester::default() };
        let read_bytes = payer.map(|entity| {
            let allowances = &mut self.quotas.allowances;
            let id = allowances.open(cx, &entity);
            let uncharged = self.quotas.readers.uncharged_bytes.entry(id).or_insert_with(|| {
                allowances.acquire(cx, &entity);
                Rc::default()
            });
            Rc::clone(uncharged)
        });
        Requester::new(&self.quotas.readers.presence(reader), read_bytes)
    }

    fn payer_of(
        &self,
        cx: &Cx<'_>,
        caller: Caller,
        sponsor: Option<&Subject>,
    ) -> Option<QuotaEntity> {
        let own = match caller.conn() {
            Some(conn) => self.read_payer(conn),
            None => self.quotas.readers.remote_payers.get(&ReaderId::of(cx, caller)?).cloned(),
        };
        own.or_else(|| {
            // The sponsor has no connection, so it is charged as if it were a client that sends no client id.
            let Subject::User { principal, .. } = sponsor? else { return None };
            paying_entity(cx, Some(principal), "", QuotaKind::BytesOut)
        })
    }

    /// Returns a requester that is never charged. Its only purpose is to signal when the client of this open request
    /// has disconnected.
    pub fn watch_reader(&mut self, cx: &Cx<'_>, caller: Caller) -> Requester {
        let presence = ReaderId::of(cx, caller).map(|reader| self.quotas.readers.presence(reader));
        presence.map(|presence| Requester::new(&presence, None)).unwrap_or_default()
    }

    /// Charges the allowances for the bytes that the logs have read.
    #[inline]
    pub fn charge_reads(&mut self, cx: &Cx<'_>) {
        if self.quotas.readers.uncharged_bytes.is_empty() {
            return;
        }
        let allowances = &mut self.quotas.allowances;
        self.quotas.readers.uncharged_bytes.retain(|&id, bytes| {
            allowances.charge(cx, id, Rate::BytesRead, bytes.take());
            let is_reading = Rc::strong_count(bytes) > 1;
            if !is_reading {
                allowances.release(id);
            }
            is_reading
        });
        self.quotas.plan_wake();
    }

    /// The entity whose quota limits the reads of a connection on this shard.
    pub fn read_payer(&self, conn: Conn) -> Option<QuotaEntity> {
        let meter = self.sessions.get(conn)?.meter.as_ref()?;
        meter.payers.balance(&self.quotas.allowances).entity(Rate::BytesRead).cloned()
    }

    /// Called when another shard has forwarded a read from this connection.
    pub fn set_remote_payer(&mut self, reader: ReaderId, payer: Option<QuotaEntity>) {
        match payer {
            Some(entity) => self.quotas.readers.remote_payers.insert(reader, entity),
            None => self.quotas.readers.remote_payers.remove(&reader),
        };
    }

    /// Cancels the loads and searches of a connection that is about to close.
    pub fn on_reader_leaving(&mut self, reader: ReaderId) {
        self.quotas.readers.present.remove(&reader);
        self.quotas.readers.leaving.insert(reader);
    }

    /// Cancels the loads and searches of a closed connection, and forgets the connection.
    pub fn on_reader_closed(&mut self, reader: ReaderId) {
        let Readers { present, leaving, remote_payers, .. } = &mut self.quotas.readers;
        present.remove(&reader);
        leaving.remove(&reader);
        remote_payers.remove(&reader);
    }
}

impl super::Quotas {
    /// Whether the connection of this caller is about to close.
    #[inline]
    pub fn is_leaving(&self, cx: &Cx<'_>, caller: Caller) -> bool {
        let leaving = &self.readers.leaving;
        !leaving.is_empty()
            && ReaderId::of(cx, caller).is_some_and(|reader| leaving.contains(&reader))
    }
}
