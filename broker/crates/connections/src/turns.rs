//! Decides when a connection may handle its bytes.
//!
//! New bytes are normally handled immediately. There are two exceptions: the account has used up its time slice for
//! this pass, or the account is busy while another account is competing with it. In both cases the connection waits for
//! a turn, and is not read in the meantime. As a result, 500 busy connections from one account delay another account no
//! more than a single connection would.

use std::rc::Rc;

use corelog_api::Caller;
use corelog_base::account::Account;
use corelog_base::io::connection::Conn;
use corelog_base::limits::{BLOCK_BYTES, SLICE_WORK, SLOT_BYTES_MIN};
use corelog_step::Cx;
use corelog_step::work::{Inflow, Payer};

use super::session::table::Sessions;
use super::session::{Role, Session, Wait};

/// Amount of work that one connection may cause in its turn. The amount is small enough that several of an account's
/// connections can have their turns within one slice.
const TURN_WORK: u64 = SLICE_WORK / 4;

/// A session's scheduling state.
#[derive(Debug, Default)]
pub struct SessionWork {
    payer: Option<Rc<Payer>>,
    /// The session stops when the shard's total work reaches this.
    stop_at: u64,
    inflow: Inflow,
}

impl SessionWork {
    #[inline]
    pub(super) fn is_turn_over(&self, total_work: u64) -> bool {
        total_work >= self.stop_at
    }

    pub(super) fn begin_turn(&mut self, cx: &Cx<'_>) {
        self.stop_at = cx.work.total() + TURN_WORK;
    }
}

impl Session {
    pub(super) fn paying_account(&self) -> Account {
        match self.role {
            Role::Client => self.borrowed.loan().account().clone(),
            Role::Peer { .. } | Role::Dialed { .. } => Account::Reserve,
        }
    }

    /// Sets the amount of work that may be spent immediately on newly arrived bytes. `is_held` means that the bytes are
    /// in the session's own buffer.
    #[inline]
    pub(super) fn admit_work(&mut self, cx: &mut Cx<'_>, bytes: u32, is_held: bool) {
        if self.role != Role::Client {
            self.work.stop_at = cx.work.total() + SLICE_WORK;
            return;
        }

        // Drop the cached payer if the account has changed, as happens after a hello or a login.
        let account = self.borrowed.loan().account();
        self.work.payer.take_if(|payer| payer.account() != account);
        let payer = self.work.payer.get_or_insert_with(|| cx.work.payer(account));

        let now = cx.now.monotonic;
        payer.inflow().add(now, bytes);
        self.work.inflow.add(now, bytes);

        // Bytes that wait for a turn must be copied into a buffer. When memory is short, it is better to handle them
        // now, even beyond the account's slice, up to the limit of `may_overdraw`. Past that limit the bytes wait, and
        // `limit_paused_bytes` bounds their memory.
        let mut allowed = cx.work.admit(now, payer);
        let needs_buffer = !is_held && bytes as usize > SLOT_BYTES_MIN;
        if allowed < TURN_WORK
            && needs_buffer
            && cx.is_memory_short()
            && cx.work.may_overdraw(payer)
        {
            allowed = TURN_WORK;
        }
        self.work.stop_at = cx.work.total().saturating_add(allowed);
    }
}

impl Sessions {
    /// Charges work that a connection has caused outside of a turn.
    #[inline]
    pub fn charge_work(&self, cx: &mut Cx<'_>, conn: Conn, work: u64) {
        let payer = self.get(conn).and_then(|session| session.work.payer.as_ref());
        if let Some(payer) = payer {
            cx.work.charge(cx.now.monotonic, payer, work);
        }
    }

    pub fn paying_account(&self, conn: Conn) -> Account {
        self.get(conn).map(Session::paying_account).unwrap_or_default()
    }

    /// Whether a batch is part of a bulk load. A small batch on a quiet connection never counts as bulk, regardless of
    /// what else the account sends.
    #[inline]
    pub fn is_bulk(&self, cx: &Cx<'_>, caller: Caller, batch_bytes: u32) -> bool {
        let Some(session) = caller.conn().and_then(|conn| self.get(conn)) else {
            return false;
        };
        let now = cx.now.monotonic;
        let SessionWork { payer, inflow, .. } = &session.work;
        let is_account_bulk = payer.as_ref().is_some_and(|payer| payer.inflow().is_bulk(now));
        inflow.is_bulk(now) || is_account_bulk && batch_bytes as usize > BLOCK_BYTES
    }

    /// Whether a connection is still waiting for the reason given by `wait`.
    pub fn is_waiting(&self, conn: Conn, wait: Wait) -> bool {
        self.get(conn).is_some_and(|session| !session.is_closing() && session.wait == wait)
    }

    /// Called when the helper thread has inspected one of this connection's batches.
    pub fn on_inspected(&mut self, conn: Conn) {
        if let Some(session) = self.answerable(conn)
            && session.wait == Wait::Inspection
        {
            session.wait = Wait::Turn;
            self.queue_turn(conn);
        }
    }
}
